//! Workflows and upkeep on simulated hosts. A real node runs the same code. The simulator polls them in virtual time,
//! and drops them when their process dies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use folkmoot_core::clock::HybridTime;
use folkmoot_core::document::plan::Write;
use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::members::member;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{QuorumRequest, QuorumRequestId, QuorumResult};
use folkmoot_core::engine::{AwaitedDurability, Now, Replica, write};
use folkmoot_fleet::Host;
use folkmoot_fleet::capacity::EscrowAccounts;
use folkmoot_fleet::host::{FellBehind, locked};
use folkmoot_fleet::tasks::offline::OfflineState;
use folkmoot_fleet::tasks::queue_index::QueueIndex;
use folkmoot_fleet::upkeep::{StateFile, UpkeepHost, UpkeepState};
use folkmoot_fleet::write::WriteError;

use super::driver::Driver;
use super::knowledge;
use super::oracle::Violation;
use super::oracle::ledger::{Ledger, copies};
use super::probe::Probe;
use super::programs::Programs;

use super::quorum_requests;
use super::tasks;
use super::trace::What;
use super::world::{Due, World};

/// The workflows of all hosts.
#[derive(Debug, Default)]
pub struct Flows {
    /// The running workflows, sorted first by host and then by start order.
    running: BTreeMap<(usize, u64), Flow>,
    begun: u64,
}

struct Flow {
    /// The client, placement or VM that the workflow is about, or the name of a task of the upkeep. A host runs one
    /// workflow per subject at a time.
    subject: Option<String>,
    waker: Waker,
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl fmt::Debug for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flow").field("subject", &self.subject).finish_non_exhaustive()
    }
}

/// A message from a workflow to its program, such as an event that the oracles have to know.
type Report = Box<dyn FnOnce(&mut Programs, &mut World) + Send>;

/// A process, as its workflows see it.
#[derive(Clone)]
pub struct SimHost(Arc<HostState>);

#[derive(Default)]
struct HostState {
    host: usize,
    generation: u64,
    now: Mutex<Now>,
    /// `None` unless a workflow is polled.
    loan: Mutex<Option<Loan>>,
    /// Workflows that can continue.
    ready: Arc<Mutex<BTreeSet<u64>>>,
    answers: Mutex<BTreeMap<QuorumRequestId, Answer>>,
    timers: Mutex<BTreeMap<Duration, Vec<Waker>>>,
    /// Workflows that wait for the disk.
    disk: Mutex<Vec<Waker>>,
    changed: Mutex<Changed>,
    /// The number of changes of the members, and the workflows that wait for the next one.
    members: Mutex<(u64, Vec<Waker>)>,
    is_disk_failing: Mutex<bool>,
    is_leaving: Mutex<bool>,
    tables: UpkeepState,
    notes: Notes,
    /// Reports that the world has not received yet.
    reports: Mutex<Vec<Report>>,
    /// VMs that must be stopped, and the workflows that wait for a request to stop a VM.
    orders: Mutex<(BTreeSet<usize>, Vec<Waker>)>,
    /// VMs that a workflow of this host has reserved.
    taken_up: Mutex<BTreeSet<usize>>,
    drawn: Mutex<u64>,
    queue_index: Mutex<QueueIndex>,
    offline: Mutex<OfflineState>,
    accounts: EscrowAccounts<Duration>,
}

/// Names of the changed documents, in order, and the workflows that wait for the next change below a prefix.
type Changed = (Vec<Arc<str>>, BTreeMap<String, Vec<Waker>>);

/// The notes on the disk of a host.
pub type Notes = Arc<Mutex<BTreeMap<StateFile, Vec<u8>>>>;

/// What a workflow borrows while it is polled, and what it has done with that.
struct Loan {
    replica: Box<Replica>,
    ledger: Ledger,
    subject: Option<String>,
    /// See [`World::measured_us`].
    at_us: u64,
    /// The documents that it may have written. `None` if it has only read.
    written: Option<Vec<String>>,
    violation: Option<Violation>,
}

/// The documents that a workflow may have written, in the ops after `from`.
struct Written {
    from: u64,
    documents: Vec<String>,
}

fn register(wakers: &mut Vec<Waker>, context: &Context<'_>) {
    if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
        wakers.push(context.waker().clone());
    }
}

enum Answer {
    OpenRequest(Waker),
    Received(Box<QuorumResult>),
}

struct Ready {
    flow: u64,
    ready: Arc<Mutex<BTreeSet<u64>>>,
}

impl Wake for Ready {
    fn wake(self: Arc<Self>) {
        locked(&self.ready).insert(self.flow);
    }
}

impl fmt::Debug for SimHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SimHost({})", self.0.host)
    }
}

/// A question of a workflow. Dropping this value removes the question from `answers`, so a cancelled workflow leaks no
/// memory.
struct OpenRequest(SimHost, QuorumRequestId);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        locked(&self.0.0.answers).remove(&self.1);
    }
}

impl SimHost {
    pub(super) fn new(host: usize, generation: u64, notes: Notes) -> Self {
        Self(Arc::new(HostState { host, generation, notes, ..HostState::default() }))
    }

    pub(super) fn index(&self) -> usize {
        self.0.host
    }

    /// Sends a report to the world, which receives it before the node does anything else.
    pub(super) fn report(&self, report: impl FnOnce(&mut Programs, &mut World) + Send + 'static) {
        locked(&self.0.reports).push(Box::new(report));
    }

    /// Asks the program of this workflow, and waits 1 ms for the answer.
    pub(super) async fn query<T: Send + 'static>(
        &self,
        answer: impl FnOnce(&mut Programs, &mut World) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let slot = Arc::new(Mutex::new(None));
        let filled = slot.clone();
        self.report(move |programs, world| *locked(&filled) = answer(programs, world));
        // The world receives the report as soon as this workflow waits.
        self.sleep(Duration::from_millis(1)).await;
        locked(&slot).take()
    }

    pub(super) fn reached(&self, probe: Probe) {
        let host = self.index();
        self.report(move |_, world| {
            world.note(host, None, What::Write, || probe.name().to_owned());
            world.probes.reached(probe);
        });
    }

    /// Writes as a client does: also the values that are unchanged.
    pub(super) fn write(&self, writes: &[(Address, Write)]) -> Result<(), WriteError> {
        self.write_awaiting(writes, AwaitedDurability::Here)
    }

    fn write_awaiting(&self, writes: &[(Address, Write)], awaited: AwaitedDurability) -> Result<(), WriteError> {
        let documents = writes.iter().map(|(address, _)| address.to_string()).collect();
        let written = self.step(documents, |replica, now| replica.write(writes, awaited, now));
        written.map(drop).map_err(|error| WriteError::of(writes, error))
    }

    /// Writes the node's own member document, unless the node has left on purpose.
    pub(super) fn announce(&self) {
        if !*locked(&self.0.is_leaving) {
            let (own, is_back) =
                self.read_replica(|it| (member::name(it.id().node), it.membership().is_marked_as_left()));
            if self.step(vec![own], |replica, now| replica.announce_self(&[], "", now)).is_ok() && is_back {
                self.reached(Probe::CameBack);
            }
        }
    }

    pub(super) fn leave(&self) {
        *locked(&self.0.is_leaving) = true;
    }

    pub(super) fn set_disk_failing(&self, is_failing: bool) {
        *locked(&self.0.is_disk_failing) = is_failing;
    }

    /// Changes the replica, and records what that writes to these documents.
    pub(super) fn step<R>(&self, documents: Vec<String>, act: impl FnOnce(&mut Replica, Now) -> R) -> R {
        let mut loan = locked(&self.0.loan);
        let loan = loan.as_mut().expect("a workflow changes the replica only while it is polled");
        let before = copies(&loan.replica, &documents);
        let from = loan.replica.own_seq();
        let result = act(&mut loan.replica, self.now());
        let verdict = loan.ledger.record(&loan.replica, from, &before, loan.at_us);
        loan.violation = loan.violation.take().or(verdict.err());
        loan.written.get_or_insert_default().extend(documents);
        result
    }

    pub(super) fn subject(&self) -> String {
        locked(&self.0.loan).as_ref().and_then(|loan| loan.subject.clone()).unwrap_or_default()
    }

    /// Reserves the VM for one workflow of this host, until `releases_vm`. Returns false if another workflow has it.
    pub(super) fn reserves_vm(&self, vm: usize) -> bool {
        locked(&self.0.taken_up).insert(vm)
    }

    pub(super) fn releases_vm(&self, vm: usize) {
        locked(&self.0.taken_up).remove(&vm);
    }

    /// Records an operator's request to stop the VM.
    pub(super) fn order_stop(&self, vm: usize) {
        let mut orders = locked(&self.0.orders);
        orders.0.insert(vm);
        std::mem::take(&mut orders.1).into_iter().for_each(Waker::wake);
    }

    /// Waits until an operator asks to stop the VM.
    pub(super) fn stop_ordered(&self, vm: usize) -> impl Future<Output = ()> + Send {
        poll_fn(move |context| {
            let mut orders = locked(&self.0.orders);
            if orders.0.remove(&vm) {
                return Poll::Ready(());
            }
            orders.1.push(context.waker().clone());
            Poll::Pending
        })
    }

    pub(super) fn answered(&self, id: QuorumRequestId, outcome: QuorumResult) {
        let mut answers = locked(&self.0.answers);
        // The workflow that asked may be gone.
        if let Some(answer) = answers.get_mut(&id)
            && let Answer::OpenRequest(waker) = std::mem::replace(answer, Answer::Received(Box::new(outcome)))
        {
            waker.wake();
        }
    }

    pub(super) fn disk_moved(&self) {
        std::mem::take(&mut *locked(&self.0.disk)).into_iter().for_each(Waker::wake);
    }

    pub(super) fn changed(&self, names: &[Arc<str>]) {
        let (changed, waiting) = &mut *locked(&self.0.changed);
        changed.extend(names.iter().cloned());
        let concerned = waiting.iter_mut().filter(|(prefix, _)| names.iter().any(|name| name.starts_with(*prefix)));
        concerned.flat_map(|(_, wakers)| wakers.drain(..)).for_each(Waker::wake);
    }

    pub(super) fn members_changed(&self) {
        let (changes, waiting) = &mut *locked(&self.0.members);
        *changes += 1;
        waiting.drain(..).for_each(Waker::wake);
    }

    /// Wakes the workflows whose timers have expired.
    fn ring(&self, now: Duration) {
        let mut timers = locked(&self.0.timers);
        while timers.first_key_value().is_some_and(|(at, _)| *at <= now) {
            timers.pop_first().into_iter().flat_map(|(_, wakers)| wakers).for_each(Waker::wake);
        }
    }
}

impl Host for SimHost {
    type Time = Duration;

    fn monotonic_now(&self) -> Duration {
        Duration::from_micros(self.now().mono_us)
    }

    fn now(&self) -> Now {
        *locked(&self.0.now)
    }

    fn sleep_until(&self, at: Duration) -> impl Future<Output = ()> + Send {
        poll_fn(move |context| {
            if self.monotonic_now() >= at {
                return Poll::Ready(());
            }
            register(locked(&self.0.timers).entry(at).or_default(), context);
            Poll::Pending
        })
    }

    fn new_request_id(&self) -> RequestId {
        let mut drawn = locked(&self.0.drawn);
        *drawn += 1;
        // Clients count their request ids from 1. The ids of workflows have the host in their upper bits, so they never
        // equal the id of a client's request.
        RequestId((self.0.host as u128 + 1) << 96 | u128::from(self.0.generation) << 64 | u128::from(*drawn))
    }

    fn read_replica<R>(&self, look: impl FnOnce(&Replica) -> R) -> R {
        look(&locked(&self.0.loan).as_ref().expect("a workflow looks at the replica only while it is polled").replica)
    }

    async fn propose(&self, name: &str, request: QuorumRequest) -> QuorumResult {
        tasks::check_deletion(self, name);
        let id = self.step(vec![name.to_owned()], |replica, now| replica.propose(name, request.clone(), now));
        let host = self.index();
        let name = name.to_owned();
        let subject = self.subject();
        let _awaited = OpenRequest(self.clone(), id);
        self.report(move |programs, world| {
            let question = programs.question(world, host, subject, name, request);
            quorum_requests::record_question(world, host, id, question);
        });
        poll_fn(|context| {
            let mut answers = locked(&self.0.answers);
            if let Some(Answer::Received(outcome)) = answers.remove(&id) {
                return Poll::Ready(*outcome);
            }
            answers.insert(id, Answer::OpenRequest(context.waker().clone()));
            Poll::Pending
        })
        .await
    }

    fn prepare_ahead(&self, names: Vec<String>) {
        self.step(Vec::new(), |replica, now| replica.prepare_ahead(&names, now));
    }

    fn request_clock_reports(&self, at: HybridTime) {
        self.step(Vec::new(), |replica, now| replica.request_clock_reports(at, now));
    }

    fn edit_before_next_commit(
        &self,
        address: &Address,
        edits: impl FnOnce(&Replica) -> Vec<Edit>,
    ) -> Result<(), WriteError> {
        let write = Write::Edits(self.read_replica(edits)).skip_unchanged_edits();
        self.write_awaiting(&[(address.clone(), write)], AwaitedDurability::No)
    }

    fn commit_now(&self) {
        self.step(Vec::new(), Replica::commit_own_writes);
    }

    fn edit_with(&self, address: &Address, edits: impl FnOnce(&Replica) -> Vec<Edit>) -> Result<(), WriteError> {
        self.write_with(|replica| vec![(address.clone(), Write::Edits(edits(replica)))])
    }

    fn write_with(&self, writes: impl FnOnce(&Replica) -> Vec<(Address, Write)>) -> Result<(), WriteError> {
        let writes = self.read_replica(writes);
        if self.subject() == knowledge::TASK {
            knowledge::check_removal(self, &writes);
        }
        writes.iter().for_each(|(address, _)| tasks::check_deletion(self, address.as_str()));
        let writes = writes.into_iter().map(|(address, write)| (address, write.skip_unchanged_edits()));
        self.write(&writes.collect::<Vec<_>>())
    }

    async fn wait_durable(&self) -> Result<(), WriteError> {
        let seq = self.read_replica(Replica::own_seq);
        poll_fn(|context| {
            let own = |replica: &Replica| replica.state().replica_table().slot(&replica.id());
            if self.read_replica(|replica| own(replica).map_or(0, |own| replica.disk().durable().get(own))) >= seq {
                return Poll::Ready(Ok(()));
            }
            locked(&self.0.disk).push(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    async fn wait_state_durable(&self) -> Result<(), WriteError> {
        self.step(Vec::new(), Replica::commit_now);
        let clock = self.read_replica(|replica| replica.state().clock().clone());
        poll_fn(|context| {
            if self.read_replica(|replica| replica.disk().durable().covers_all(&clock)) {
                return Poll::Ready(Ok(()));
            }
            locked(&self.0.disk).push(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn change_count(&self) -> u64 {
        locked(&self.0.changed).0.len() as u64
    }

    fn wait_for_change(&self, changes: u64) -> impl Future<Output = ()> + Send {
        self.wait_for_change_in(changes, "")
    }

    fn wait_for_change_in(&self, mut changes: u64, prefix: &str) -> impl Future<Output = ()> + Send {
        poll_fn(move |context| {
            if self.next_changed(&mut changes, prefix) != Ok(None) {
                return Poll::Ready(());
            }
            register(locked(&self.0.changed).1.entry(prefix.to_owned()).or_default(), context);
            Poll::Pending
        })
    }

    fn next_changed(&self, changes: &mut u64, prefix: &str) -> Result<Option<Arc<str>>, FellBehind> {
        let changed = locked(&self.0.changed);
        let rest = changed.0.iter().skip(*changes as usize);
        let next = rest.enumerate().find(|(_, name)| name.starts_with(prefix));
        *changes = next.as_ref().map_or(changed.0.len() as u64, |(at, _)| *changes + *at as u64 + 1);
        Ok(next.map(|(_, name)| name.clone()))
    }

    fn queue_index(&self) -> &Mutex<QueueIndex> {
        &self.0.queue_index
    }

    fn offline_state(&self) -> &Mutex<OfflineState> {
        &self.0.offline
    }

    fn escrow_accounts(&self) -> &EscrowAccounts<Duration> {
        &self.0.accounts
    }

    async fn run_to_completion<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        work.await
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn planted(&self, mutant: Mutant) -> bool {
        self.read_replica(|replica| replica.config().hooks.planted(mutant))
    }
}

impl UpkeepHost for SimHost {
    fn upkeep_state(&self) -> &UpkeepState {
        &self.0.tables
    }

    fn member_change_count(&self) -> u64 {
        locked(&self.0.members).0
    }

    fn wait_for_member_change(&self, changes: u64) -> impl Future<Output = ()> + Send {
        poll_fn(move |context| {
            let (now, waiting) = &mut *locked(&self.0.members);
            if *now != changes {
                return Poll::Ready(());
            }
            register(waiting, context);
            Poll::Pending
        })
    }

    fn can_write(&self) -> bool {
        !*locked(&self.0.is_disk_failing)
    }

    fn with_replica<R>(&self, step: impl FnOnce(&mut Replica, Now) -> R) -> Option<R> {
        Some(self.step(Vec::new(), step))
    }

    fn remove_with(
        &self,
        select: impl FnOnce(&mut Replica, Now) -> Vec<Address>,
        remove: impl FnOnce(&mut Replica, &[Address], Now) -> Result<(), write::WriteError>,
    ) -> Result<(), WriteError> {
        let selected = self.step(Vec::new(), select);
        let documents: Vec<String> = selected.iter().map(Address::to_string).collect();
        let host = self.index();
        let task = self.subject();
        let before = self.read_replica(|replica| copies(replica, &documents));
        self.step(documents, |replica, now| remove(replica, &selected, now))
            .map_err(|error| WriteError::of(&[], error))?;
        self.report(move |programs, world| programs.retention.on_removed(world, host, &task, &before));
        Ok(())
    }

    fn load(&self, note: StateFile) -> Option<Vec<u8>> {
        locked(&self.0.notes).get(&note).cloned()
    }

    async fn save(&self, note: StateFile, bytes: Vec<u8>) -> Result<(), String> {
        locked(&self.0.notes).insert(note, bytes);
        Ok(())
    }
}

impl Flows {
    /// Drops all workflows of a host, because its process has stopped.
    pub fn host_stops(&mut self, host: usize) {
        self.running.retain(|(at, _), _| *at != host);
    }

    /// True if a host has a workflow on this subject.
    pub fn is_busy(&self, host: usize, subject: &str) -> bool {
        let mut here = self.running.range((host, 0)..(host + 1, 0));
        here.any(|(_, flow)| flow.subject.as_deref() == Some(subject))
    }

    /// True if any host has a workflow on a subject in this collection.
    pub fn is_any_busy(&self, collection: &str) -> bool {
        let mut subjects = self.running.values().filter_map(|flow| flow.subject.as_ref());
        subjects.any(|subject| subject.starts_with(collection))
    }
}

impl World {
    /// Starts a workflow at a host. Does nothing if the host already runs a workflow on `subject`.
    pub(super) fn begin_flow<F>(&mut self, host: usize, subject: Option<String>, flow: impl FnOnce(SimHost) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(process) = &self.hosts[host].process else { return };
        if subject.as_ref().is_some_and(|subject| self.flows.is_busy(host, subject)) {
            return;
        }
        let sim_host = process.sim_host.clone();
        self.flows.begun += 1;
        let id = self.flows.begun;
        locked(&sim_host.0.ready).insert(id);
        let waker = Arc::new(Ready { flow: id, ready: sim_host.0.ready.clone() }).into();
        self.flows.running.insert((host, id), Flow { subject, waker, future: Box::pin(flow(sim_host)) });
        self.due_at(host, self.now_us, Due::Workflows);
    }

    /// Notifies the host's workflows of a change. Schedules the workflows that can now continue.
    pub(super) fn notify_flows(&mut self, host: usize, moved: impl FnOnce(&SimHost)) {
        let Some(process) = &self.hosts[host].process else { return };
        moved(&process.sim_host);
        if !locked(&process.sim_host.0.ready).is_empty() {
            self.due_at(host, self.now_us, Due::Workflows);
        }
    }

    /// Reads from a host with code that is written for workflows. Returns `None` if the host is off.
    pub(super) fn read_as_workflow<R>(&mut self, host: usize, read: impl FnOnce(&SimHost) -> R) -> Option<R> {
        let (result, written) = self.lend_replica(host, None, read)?;
        assert!(written.is_none(), "only the driver can carry out what a write causes");
        Some(result)
    }

    fn lend_replica<R>(
        &mut self,
        host: usize,
        subject: Option<String>,
        act: impl FnOnce(&SimHost) -> R,
    ) -> Option<(R, Option<Written>)> {
        let now = self.now(host);
        let at_us = self.measured_us();
        let process = self.hosts[host].process.as_mut()?;
        let replica = process.replica.take()?;
        let ledger = std::mem::take(&mut self.ledger);
        let state = &process.sim_host.0;
        let from = replica.own_seq();
        *locked(&state.now) = now;
        *locked(&state.loan) = Some(Loan { replica, ledger, subject, at_us, written: None, violation: None });
        let result = act(&process.sim_host);
        let Loan { replica, ledger, subject, written, violation, .. } = locked(&state.loan).take()?;
        process.replica.give_back(replica);
        self.ledger = ledger;
        self.record_verdict(host, violation.map_or(Ok(()), Err));
        // These two tasks delete with plain writes.
        let has_written = self.hosts[host].replica().is_some_and(|replica| replica.own_seq() > from);
        self.probes.reached_if(Probe::CacheCopyDeleted, has_written && subject.as_deref() == Some("cache"));
        self.probes.reached_if(Probe::TaskDeleted, has_written && subject.as_deref() == Some("retention"));
        Some((result, written.map(|documents| Written { from, documents })))
    }

    /// Schedules the host's workflows to run when its clock reaches `at`.
    fn wake_at(&mut self, host: usize, at: Duration) {
        // Round up, because a third of a lease can end between two microseconds.
        let at_us = self.now_us + at.saturating_sub(self.clock(host)).as_nanos().div_ceil(1_000) as u64;
        let Some(process) = &mut self.hosts[host].process else { return };
        if process.wakes_us <= self.now_us || at_us < process.wakes_us {
            process.wakes_us = at_us;
            self.due_at(host, at_us, Due::Workflows);
        }
    }
}

impl Driver {
    /// Polls the host's workflows until none of them can continue.
    pub(super) fn run_flows(&mut self, host: usize) {
        while let Some(process) = &self.world.hosts[host].process {
            let sim_host = process.sim_host.clone();
            *locked(&sim_host.0.now) = self.world.now(host);
            sim_host.ring(self.world.clock(host));
            let Some(flow) = locked(&sim_host.0.ready).pop_first() else {
                let next = locked(&sim_host.0.timers).first_key_value().map(|(at, _)| *at);
                return next.into_iter().for_each(|at| self.world.wake_at(host, at));
            };
            self.poll_flow(&sim_host, flow);
        }
    }

    fn poll_flow(&mut self, sim_host: &SimHost, id: u64) {
        let host = sim_host.index();
        let Some(mut flow) = self.world.flows.running.remove(&(host, id)) else { return };
        let poll = |_: &SimHost| flow.future.as_mut().poll(&mut Context::from_waker(&flow.waker));
        let is_done = self.lend(host, flow.subject.clone(), poll).is_none_or(|poll| poll.is_ready());
        if !is_done && self.world.hosts[host].generation == sim_host.0.generation {
            self.world.flows.running.insert((host, id), flow);
        }
    }

    /// Lends the replica of a host to code that is written for workflows. Returns `None` if the host is off.
    pub(super) fn lend<R>(
        &mut self,
        host: usize,
        subject: Option<String>,
        act: impl FnOnce(&SimHost) -> R,
    ) -> Option<R> {
        let (result, written) = self.world.lend_replica(host, subject, act)?;
        match written {
            Some(Written { from, documents }) => self.after_writes(host, from, &documents),
            None => self.receive_reports(host),
        }
        Some(result)
    }

    /// Receives the reports of the workflows of a host. Their questions are recorded before an answer comes.
    pub(super) fn receive_reports(&mut self, host: usize) {
        let Some(process) = &self.world.hosts[host].process else { return };
        let reports = std::mem::take(&mut *locked(&process.sim_host.0.reports));
        reports.into_iter().for_each(|report| report(&mut self.programs, &mut self.world));
    }
}
