//! Workflows on simulated hosts. A real node runs the same code. The simulator polls the workflows in virtual time, and
//! drops them when their process dies.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use folkmoot_core::document::plan::Write;
use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::lock::RequestId;
use folkmoot_core::engine::paxos::{QuorumRequest, QuorumRequestId, QuorumResult};
use folkmoot_core::engine::{Awaited, Now, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::capacity::Accounts;
use folkmoot_fleet::host::{FellBehind, locked};
use folkmoot_fleet::tasks::queue_index::QueueIndex;
use folkmoot_fleet::write::WriteError;

use super::driver::Driver;
use super::host::Lent;
use super::probe::Probe;
use super::programs::Programs;
use super::quorum_requests::Question;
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
    /// The client, placement or VM that the workflow is about. A host runs one workflow per subject at a time.
    subject: Option<String>,
    /// The documents that the workflow may write to.
    documents: Vec<String>,
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl fmt::Debug for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flow").field("documents", &self.documents).finish_non_exhaustive()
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
    /// Holds the replica while a workflow is polled. It is `None` at all other times.
    lent: Mutex<Option<Box<Replica>>>,
    /// Workflows that can continue.
    ready: Arc<Mutex<BTreeSet<u64>>>,
    answers: Mutex<BTreeMap<QuorumRequestId, Answer>>,
    timers: Mutex<BTreeMap<Duration, Vec<Waker>>>,
    /// Workflows that wait for the disk.
    disk: Mutex<Vec<Waker>>,
    changed: Mutex<Changed>,
    /// Reports that the world has not received yet.
    reports: Mutex<Vec<Report>>,
    /// VMs that must be stopped, and the workflows that wait for a request to stop a VM.
    orders: Mutex<(BTreeSet<usize>, Vec<Waker>)>,
    /// VMs that a workflow of this host has reserved.
    taken_up: Mutex<BTreeSet<usize>>,
    drawn: Mutex<u64>,
    queue_index: Mutex<QueueIndex>,
    accounts: Accounts<Duration>,
}

/// Names of the changed documents, in order, and the workflows that wait for the next change.
type Changed = (Vec<Arc<str>>, Vec<Waker>);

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
    pub(super) fn new(host: usize, generation: u64, now: Now) -> Self {
        Self(Arc::new(HostState { host, generation, now: Mutex::new(now), ..HostState::default() }))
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
        let mut lent = locked(&self.0.lent);
        let replica = lent.as_deref_mut().expect("a workflow writes only while it is polled");
        replica.write(writes, Awaited::Here, self.now()).map(drop).map_err(|error| WriteError::of(writes, error))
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

    fn waker(&self, flow: u64) -> Waker {
        Arc::new(Ready { flow, ready: self.0.ready.clone() }).into()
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
        let mut changed = locked(&self.0.changed);
        changed.0.extend(names.iter().cloned());
        std::mem::take(&mut changed.1).into_iter().for_each(Waker::wake);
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

    fn clock(&self) -> Duration {
        Duration::from_micros(self.now().mono_us)
    }

    fn now(&self) -> Now {
        *locked(&self.0.now)
    }

    fn sleep_until(&self, at: Duration) -> impl Future<Output = ()> + Send {
        poll_fn(move |context| {
            if self.clock() >= at {
                return Poll::Ready(());
            }
            let mut timers = locked(&self.0.timers);
            let wakers = timers.entry(at).or_default();
            if !wakers.iter().any(|waker| waker.will_wake(context.waker())) {
                wakers.push(context.waker().clone());
            }
            Poll::Pending
        })
    }

    fn draw(&self) -> RequestId {
        let mut drawn = locked(&self.0.drawn);
        *drawn += 1;
        // Clients count their request ids from 1. The ids of workflows have the host in their upper bits, so they never
        // equal the id of a client's request.
        RequestId((self.0.host as u128 + 1) << 96 | u128::from(self.0.generation) << 64 | u128::from(*drawn))
    }

    fn look<R>(&self, look: impl FnOnce(&Replica) -> R) -> R {
        let lent = locked(&self.0.lent);
        look(lent.as_deref().expect("a workflow looks at the replica only while it is polled"))
    }

    async fn ask(&self, name: &str, request: QuorumRequest) -> QuorumResult {
        let id = {
            let mut lent = locked(&self.0.lent);
            let replica = lent.as_deref_mut().expect("a workflow asks only while it is polled");
            replica.ask_about(name, request.clone(), self.now())
        };
        let (host, name, _awaited) = (self.index(), name.to_owned(), OpenRequest(self.clone(), id));
        self.report(move |_, world| world.record_flow_question(host, id, name, request));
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

    fn edit_by(&self, address: &Address, edits: impl FnOnce(&Replica) -> Vec<Edit>) -> Result<(), WriteError> {
        self.write_by(|replica| vec![(address.clone(), Write::Edits(edits(replica)))])
    }

    fn write_by(&self, writes: impl FnOnce(&Replica) -> Vec<(Address, Write)>) -> Result<(), WriteError> {
        let writes = self.look(writes).into_iter().map(|(address, write)| (address, write.of_upkeep()));
        self.write(&writes.collect::<Vec<_>>())
    }

    async fn durable(&self) -> Result<(), WriteError> {
        let seq = self.look(Replica::own_seq);
        poll_fn(|context| {
            let own = |replica: &Replica| replica.state().replica_table().slot(&replica.id());
            if self.look(|replica| own(replica).map_or(0, |own| replica.disk().durable().get(own))) >= seq {
                return Poll::Ready(Ok(()));
            }
            locked(&self.0.disk).push(context.waker().clone());
            Poll::Pending
        })
        .await
    }

    fn changes(&self) -> u64 {
        locked(&self.0.changed).0.len() as u64
    }

    fn changed_since(&self, changes: u64) -> impl Future<Output = ()> + Send {
        poll_fn(move |context| {
            let mut changed = locked(&self.0.changed);
            if changed.0.len() as u64 != changes {
                return Poll::Ready(());
            }
            changed.1.push(context.waker().clone());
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

    fn accounts(&self) -> &Accounts<Duration> {
        &self.0.accounts
    }

    async fn to_end<T: Send + 'static>(&self, work: impl Future<Output = T> + Send + 'static) -> T {
        work.await
    }

    fn is_stopping(&self) -> bool {
        false
    }

    fn planted(&self, mutant: Mutant) -> bool {
        self.look(|replica| replica.config().hooks.planted(mutant))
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
    /// Starts a workflow at a host. The workflow may write to `documents`. Does nothing if the host already runs a
    /// workflow on `subject`.
    pub(super) fn begin_flow<F>(
        &mut self,
        host: usize,
        subject: Option<String>,
        documents: Vec<String>,
        flow: impl FnOnce(SimHost) -> F,
    ) where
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
        self.flows.running.insert((host, id), Flow { subject, documents, future: Box::pin(flow(sim_host)) });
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

    fn record_flow_question(&mut self, host: usize, id: QuorumRequestId, name: String, request: QuorumRequest) {
        let asked = match request {
            QuorumRequest::Fields(change) => Some(self.decided.asks(&name, change).into()),
            _ => None,
        };
        self.record_question(host, id, Question::Flow(name, asked));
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
        let (waker, mut is_done) = (sim_host.waker(id), false);
        self.lend(host, &flow.documents, |lent: &mut Lent, _| {
            *locked(&sim_host.0.lent) = lent.take();
            is_done = flow.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();
            lent.give_back(locked(&sim_host.0.lent).take());
        });
        if !is_done && self.world.hosts[host].generation == sim_host.0.generation {
            self.world.flows.running.insert((host, id), flow);
        }
    }

    /// Receives the reports of the workflows of a host. Their questions are recorded before an answer comes.
    pub(super) fn receive_reports(&mut self, host: usize) {
        let Some(process) = &self.world.hosts[host].process else { return };
        let reports = std::mem::take(&mut *locked(&process.sim_host.0.reports));
        reports.into_iter().for_each(|report| report(&mut self.programs, &mut self.world));
    }
}
