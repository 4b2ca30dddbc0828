//! Runs each VM on one worker at a time.
//!
//! To start a VM, the workflow reserves capacity, gets the lock from a quorum, and marks the VM as running. To stop a
//! VM, it marks the VM as stopped, and then releases the capacity and the lock.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use folkmoot_core::document::{Address, AddressError, Edit};
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::paxos::{Decision, Lock, QuorumError, Take};
use serde_json::{Map, Value as Json};

use super::deletion::guard_claim;
use super::failover::{free_and_pin, mode_in, pin_field};
use super::namesakes::{MACHINE_BYTES_MAX, ON_MACHINE, RUNNING_FROM, origin_field};
use super::supervision::end_of_stray;
use super::{
    COLLECTION, FailoverMode, Migration, Origin, Stray, Vm, VmError, check_worker, migration_decision, started, stopped,
};
use crate::arrival::wait_for_earlier_writes;
use crate::capacity::Capacities;
use crate::deciding::{DecideError, Decided, decide, read_decided};
use crate::host::{Host, either, read_fields};
use crate::leases::{Grant, lease_state, read_lock, renew};
use crate::workers::admit;
use crate::write::{WriteError, check_fence};

/// The interval at which a waiting request reads the local document of the VM.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a waiting request asks the voters, while the VM's document names the same host.
const QUORUM_READ_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time that a request waits for a VM.
pub const WAIT_MAX: Duration = Duration::from_secs(600);
/// An order is repeated if the VM changes its host at the same moment. That rarely happens twice in a row.
pub(super) const ORDER_ATTEMPTS_MAX: usize = 4;

/// Says whether a request to start a VM, or the report of its stop, comes from the program that supervises the VM or
/// from somebody else. The difference matters, because only the supervisor knows for sure that the VM has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VmCaller {
    /// A program that follows `keep_stopped` and `migration`, as `folkmoot vm run ID -- COMMAND` does. While it has the
    /// lease, only its own report releases the VM. With manual failover, the VM then stays pinned to its worker.
    Supervisor,
    /// An operator, or any other program.
    Other,
}

/// A handle to the virtual machines of the cluster. It runs, stops and migrates them, and a quorum ensures that one
/// worker at a time holds each VM.
#[derive(Clone, Debug)]
pub struct Vms<H> {
    /// The real or simulated node that runs the operations.
    pub host: H,
    /// The address of the caller, unless it runs on the host of this node.
    remote: Option<String>,
    /// The hardware of the caller, if it has named that.
    machine: Option<String>,
}

/// The permission for a worker to run a VM, with its lease and its fencing token. Pass the token to each resource that
/// the VM writes to, such as a disk. The resource must refuse lower tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VmRun<T> {
    /// The name of the VM.
    pub id: String,
    /// The worker that runs the VM.
    pub worker: String,
    /// The length of the lease.
    pub lease: Duration,
    /// The fencing token, and the time for which it is valid.
    pub grant: Grant<T>,
    /// The mode that a supervisor follows until its first renewal. For other callers, it is always `Auto`.
    pub failover: FailoverMode,
}

/// The result of stopping a VM. It tells whether the voters have also released the VM's lock, so that another worker
/// can run it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VmStop {
    /// The reason why the voters did not release the VM, or `None` if they released it. An unreleased VM becomes free
    /// when its lease ends, or when its supervisor has stopped it.
    pub unreleased: Option<DecideError>,
}

impl<H: Host> Vms<H> {
    /// Makes a handle whose operations run on `host`.
    pub fn on(host: H) -> Self {
        Self { host, remote: None, machine: None }
    }

    /// Makes a handle for a caller on another host, which has this address.
    pub fn for_remote(self, remote: Option<String>) -> Self {
        Self { remote, ..self }
    }

    /// Makes a handle for a caller that names its hardware. Fails unless the name consists of ids of letters and
    /// digits with `-` between them, and has at most 256 bytes.
    pub fn for_machine(self, machine: Option<String>) -> Result<Self, VmError> {
        let is_id = |id: &str| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let is_valid = |name: &String| name.len() <= MACHINE_BYTES_MAX && name.split('-').all(is_id);
        if machine.as_ref().is_none_or(is_valid) { Ok(Self { machine, ..self }) } else { Err(VmError::Machine) }
    }

    pub(super) fn origin_of(&self, worker: &str) -> Origin {
        let mut host = match &self.remote {
            Some(address) => format!("address {address}"),
            None => format!("node {}", self.host.read_replica(|replica| replica.id().node)),
        };
        if let Some(machine) = &self.machine {
            host.extend([ON_MACHINE, machine]);
        }
        Origin { worker: worker.to_owned(), host }
    }

    /// Asks a quorum to let this worker run the VM for the duration `lease`. If another worker runs the VM, the call
    /// waits, with `wait` as its timeout. Start the VM only after the call returns. Before the lease ends, either renew
    /// the lease or stop the VM.
    ///
    /// If the worker has a capacity limit, the VM must fit into the free capacity. The VM keeps its reservation until
    /// it is stopped.
    pub async fn run(
        &self,
        id: &str,
        worker: &str,
        lease: Duration,
        wait: Duration,
    ) -> Result<VmRun<H::Time>, VmError> {
        self.run_as(VmCaller::Other, id, worker, lease, wait).await
    }

    /// Like [`Vms::run`], and records whether a supervisor runs the VM.
    pub async fn run_as(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        lease: Duration,
        wait: Duration,
    ) -> Result<VmRun<H::Time>, VmError> {
        self.run_unless(caller, id, worker, lease, wait, pending()).await
    }

    /// Like [`Vms::run_as`], but stops waiting when `stop` completes. If you drop the future instead, the voters may
    /// still grant the VM, which then stays taken.
    pub async fn run_unless(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        lease: Duration,
        wait: Duration,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<VmRun<H::Time>, VmError> {
        let mut stop = pin!(stop);
        check_worker(worker)?;
        let deadline = self.host.monotonic_now() + wait.min(WAIT_MAX);
        loop {
            // The attempt finishes even if the caller stops waiting. An aborted attempt could leak a reservation.
            let vms = self.clone();
            let vm = id.to_owned();
            let taker = worker.to_owned();
            let attempt =
                self.host.run_to_completion(async move { vms.attempt(caller, &vm, &taker, lease).await }).await;
            match attempt {
                Err(VmError::Runs { .. } | VmError::Manual { .. } | VmError::Pinned { .. })
                    if self.host.monotonic_now() < deadline =>
                {
                    if either(&mut stop, self.await_free(&address(id)?, worker, deadline)).await.is_ok() {
                        return attempt;
                    }
                }
                ended => return ended,
            }
        }
    }

    /// Waits until the VM appears to be free, or until the deadline.
    async fn await_free(&self, address: &Address, worker: &str, deadline: H::Time) {
        let name = address.as_str();
        let host = || self.get(address.id()).ok().and_then(|vm| vm.host);
        let mut known = host();
        let mut asked = self.host.monotonic_now();
        loop {
            self.host.sleep_until((self.host.monotonic_now() + POLL_INTERVAL).min(deadline)).await;
            self.answer_standby_ping(address.id(), worker);
            let before = std::mem::replace(&mut known, host());
            let is_pinned = self.get(address.id()).is_ok_and(|vm| vm.pinned_to.is_some_and(|other| other != worker));
            let mut is_held = true;
            if !is_pinned && (known != before || self.host.monotonic_now() >= asked + QUORUM_READ_INTERVAL) {
                is_held = read_lock(&self.host, name).await.is_ok_and(|lock| lock.held.is_some());
                asked = self.host.monotonic_now();
            }
            let now_us = self.host.now().mono_us;
            let ran_out =
                self.host.read_replica(|replica| replica.consensus().lease_timers().expired(name, now_us).is_some());
            let may_follow = |vm: Vm| vm.failover.is_auto() || vm.host.as_deref() == Some(worker);
            if !is_held
                || ran_out && self.get(address.id()).is_ok_and(may_follow)
                || self.host.monotonic_now() >= deadline
                || self.host.is_stopping()
            {
                return;
            }
        }
    }

    async fn attempt(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        lease: Duration,
    ) -> Result<VmRun<H::Time>, VmError> {
        admit(&self.host, worker).await?;
        let _moving = self.host.escrow_accounts().mark_starting(&document_name(id));
        let vm = self.get(id)?;
        vm.check_strays(|other, stray| other != worker || stray == Stray::Duplicate)?;
        vm.check_origin(caller, &self.origin_of(worker))?;
        let placed = self.reserve_capacity(&vm, worker).await?;
        let run = self.take(caller, id, worker, lease).await;
        let (Err(error), Some(placed)) = (&run, placed) else { return run };
        let runs_there = matches!(error, VmError::Runs { worker: holder, .. } if holder == worker);
        // If another request has started the VM on this worker, it may be using this reservation.
        let may_be_used = runs_there && !vm.running_on.contains(worker);
        // The upkeep would release it too, but the caller may want the room for its next request.
        if !may_be_used && let Err(error) = Capacities::on(self.host.clone()).release_own(worker, &placed).await {
            tracing::warn!(id, worker, %error, "cannot release the room of a VM that did not start; trying again later");
        }
        run
    }

    async fn take(&self, caller: VmCaller, id: &str, worker: &str, lease: Duration) -> Result<VmRun<H::Time>, VmError> {
        let address = address(id)?;
        check_fence(&self.host)?;
        if self.host.planted(Mutant::StateBeforeLock) {
            self.write(&address, started(&self.get(id)?, worker, 0)).await?;
        }
        let decided = self.claim(caller, &address, worker, lease).await?;
        let grant = decided.grant.ok_or(DecideError::Quorum(QuorumError::Unknown))?;
        let mut edits = started(&self.get(id)?, worker, grant.token);
        let Origin { worker: key, host } = self.origin_of(worker);
        edits.push(Edit::SetKey { field: RUNNING_FROM.into(), key, value: host.into() });
        if caller == VmCaller::Supervisor {
            let key = worker.to_owned();
            let value = grant.token.into();
            edits.push(Edit::SetKey { field: "supervised_under".into(), key, value });
        }
        let written = self.write(&address, edits).await;
        // If the write failed, the worker does not start the VM. So release the VM, as after a crash. `NotDurable` is
        // an exception: other nodes already see the VM as running, so they must wait until the lease ends.
        if written.as_ref().is_err_and(|error| !matches!(error, WriteError::NotDurable(_))) {
            let _ = self.release(VmCaller::Supervisor, &address, worker, grant.token).await;
        }
        written?;
        let failover = if caller == VmCaller::Supervisor { mode_in(&decided.fields) } else { FailoverMode::Auto };
        Ok(VmRun { id: id.to_owned(), worker: worker.to_owned(), lease, grant, failover })
    }

    async fn claim(
        &self,
        caller: VmCaller,
        address: &Address,
        worker: &str,
        lease: Duration,
    ) -> Result<Decided<H::Time>, VmError> {
        let id = address.id().to_owned();
        let origin = self.origin_of(worker);
        let mut vm = self.get(address.id())?;
        let (mut fields, _) = read_fields(&self.host, address).unwrap_or_default();
        for _ in 0..ORDER_ATTEMPTS_MAX {
            let mut claim = vm.claim(Take { holder: worker.to_owned(), lease, request: self.host.new_request_id() });
            claim.set.push(origin_field(Some(&origin)));
            // This node may not have heard that another host has got the VM under this name.
            claim.tests.extend((!vm.failover.is_auto()).then(|| origin_field(vm.origin.as_ref())));
            guard_claim(&self.host, address, &fields, &mut claim)?;
            claim.tests.truncate(if self.host.planted(Mutant::ManualTakenOver) { 1 } else { usize::MAX });
            match decide(&self.host, self.host.new_request_id(), address, &claim).await {
                Err(DecideError::Held { holder, token, .. }) => {
                    return Err(VmError::Runs { id, worker: holder, token });
                }
                Err(DecideError::Differs { field, .. }) if field == "keep_stopped" => {
                    return Err(VmError::KeptStopped(id));
                }
                Err(DecideError::Differs { .. }) => {}
                decided => return Ok(decided?),
            }
            fields = read_decided(&self.host, address).await?.fields;
            vm = Vm::of(&id, &fields, Vec::new());
            vm.check_origin(caller, &origin)?;
            if let Some(host) = vm.host.clone().filter(|host| host != worker && !vm.failover.is_auto()) {
                let token = read_lock(&self.host, address.as_str()).await?.token;
                return Err(VmError::Manual { id, worker: host, token });
            }
            if let Some(other) = vm.pinned_to.clone().filter(|other| other != worker) {
                return Err(VmError::Pinned { id, worker: other });
            }
        }
        Err(DecideError::Quorum(QuorumError::Unknown).into())
    }

    /// Extends the lease of the worker that runs the VM under this fencing token.
    pub async fn renew(&self, id: &str, token: u64) -> Result<Grant<H::Time>, VmError> {
        Ok(renew(&self.host, address(id)?.as_str(), token).await?)
    }

    /// Reports that the worker has stopped the VM, and releases the VM for others. The release needs a quorum. Pass the
    /// token under which this worker ran the VM, even if another worker runs the VM now.
    ///
    /// If a supervisor still has the lease, the VM may still run. Then this call only orders the stop, like
    /// [`Vms::keep_stopped`]. A migration that is already ordered goes on. With manual failover, the call fails
    /// instead, until the lease has ended.
    pub async fn stop(&self, id: &str, worker: &str, token: u64) -> Result<VmStop, VmError> {
        self.stop_as(VmCaller::Other, id, worker, token).await
    }

    /// Like [`Vms::stop`]. A supervisor calls this when no process of the VM is left.
    pub async fn stop_as(&self, caller: VmCaller, id: &str, worker: &str, token: u64) -> Result<VmStop, VmError> {
        self.report_stop(caller, id, worker, token, false).await
    }

    /// Like [`Vms::stop_as`]. `is_silent` says that the worker sends no heartbeats. With manual failover, the report
    /// of a person then counts even before the lease has ended.
    pub async fn report_stop(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        token: u64,
        is_silent: bool,
    ) -> Result<VmStop, VmError> {
        check_worker(worker)?;
        let vms = self.clone();
        let id = id.to_owned();
        let worker = worker.to_owned();
        self.host.run_to_completion(async move { vms.end(caller, &id, &worker, token, is_silent).await }).await
    }

    async fn end(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        token: u64,
        is_silent: bool,
    ) -> Result<VmStop, VmError> {
        let address = address(id)?;
        let known = self.get(id)?;
        // A copy that nobody has started under a lease has no token, and no lock to release.
        if let Some(edit) = end_of_stray(&known, worker).filter(|_| !known.running_on.contains(worker)) {
            self.write(&address, vec![edit]).await?;
            return Ok(VmStop { unreleased: None });
        }
        let mut lock = read_lock(&self.host, address.as_str()).await;
        let holder = |lock: &Lock| lock.held.as_ref().map(|held| held.holder.clone());
        let is_current = lock.as_ref().is_ok_and(|lock| holder(lock).as_deref() == Some(worker) && lock.token == token);
        // The stop can remove only those marks of the start that have arrived from the node that made them.
        if is_current && self.get(id)?.runs_under(worker, token) != Some(true) {
            wait_for_earlier_writes(&self.host).await;
            // The next run may have begun meanwhile.
            lock = read_lock(&self.host, address.as_str()).await;
        }
        let vm = self.get(id)?;
        let may_stop = match (&lock, vm.runs_under(worker, token)) {
            (Ok(lock), _) if holder(lock).as_deref() == Some(worker) => lock.token == token,
            (_, Some(is_so)) => is_so,
            // A direct write to `running_on` records no token. Accept any token that was issued before.
            (Ok(lock), None) => (1..lock.token + u64::from(lock.held.is_none())).contains(&token),
            (Err(error), None) => return Err(error.clone().into()),
        };
        if !may_stop && !self.host.planted(Mutant::AnyTokenStops) {
            return Err(VmError::NotRunBy { id: id.to_owned(), worker: worker.to_owned(), token });
        }
        let is_host = lock.as_ref().map_or_else(|_| vm.host.clone(), holder).as_deref() == Some(worker);
        let is_for_supervisor = caller == VmCaller::Other && is_host && vm.supervised_on.contains(worker);
        if is_for_supervisor && vm.failover.is_auto() {
            // A release would let a standby start the VM while it still runs here.
            let order =
                Decision { tests: vec![("migration".to_owned(), None)], ..keep_stopped_decision(Some(token), true) };
            return match decide(&self.host, self.host.new_request_id(), &address, &order).await {
                Ok(_) | Err(DecideError::Differs { .. }) => {
                    Ok(VmStop { unreleased: Some(DecideError::Held { address, holder: worker.to_owned(), token }) })
                }
                Err(error) => Err(error.into()),
            };
        }
        // Nobody takes a VM with manual failover back, so the word of a person stands in for that of a lost supervisor.
        if is_for_supervisor && !is_silent {
            // Only the voters can tell whether the lease has ended.
            lock?;
            if self.lease_end(&vm).is_none() {
                return Err(VmError::NotSilent { id: id.to_owned(), worker: worker.to_owned() });
            }
        }
        self.host.edit(&address, stopped(&vm, worker))?;
        self.wait_durable_unless_joining().await?;
        if !self.host.planted(Mutant::RoomNotFreed) {
            self.release_capacity(id, worker).await;
            self.wait_durable_unless_joining().await?;
        }
        let released = self.release(caller, &address, worker, token).await;
        self.host.wait_durable().await?;
        match released {
            Ok(()) => Ok(VmStop { unreleased: None }),
            Err(error @ (DecideError::Quorum(_) | DecideError::NotHolder { .. } | DecideError::Differs { .. })) => {
                Ok(VmStop { unreleased: Some(error) })
            }
            Err(error) => Err(error.into()),
        }
    }

    /// During the join of a large catch-up, a write can take seconds to reach the disk, but a vote does not. The next
    /// worker must not wait for that. If a crash then loses the mark of the stop, the report has had no answer either.
    async fn wait_durable_unless_joining(&self) -> Result<(), WriteError> {
        if self.host.read_replica(|replica| replica.state().join_stage().is_some()) {
            return Ok(());
        }
        self.host.wait_durable().await
    }

    /// Gives up the lock. The voters refuse if this node has missed a change of the mode, or a migration.
    async fn release(&self, caller: VmCaller, address: &Address, worker: &str, token: u64) -> Result<(), DecideError> {
        let caller = if self.host.planted(Mutant::ManualMovesAfterCrash) { VmCaller::Other } else { caller };
        let mut known = read_fields(&self.host, address).unwrap_or_default().0;
        for _ in 0..ORDER_ATTEMPTS_MAX {
            let decision = free_and_pin(&known, caller, worker, token);
            match decide(&self.host, self.host.new_request_id(), address, &decision).await {
                Err(DecideError::Differs { field, .. }) if field != "host" => {}
                decided => return decided.map(drop),
            }
            known = read_decided(&self.host, address).await?.fields;
        }
        Err(QuorumError::Unknown.into())
    }

    /// With `true`, orders the supervisor to stop the VM, and lets no worker run it. With `false`, ends this order.
    /// Needs a quorum. The call does not wait for the VM.
    pub async fn keep_stopped(&self, id: &str, is_stopped: bool) -> Result<(), VmError> {
        self.get(id)?.check_strays(|_, stray| !is_stopped && stray == Stray::Detached)?;
        let address = address(id)?;
        for _ in 0..ORDER_ATTEMPTS_MAX {
            let lock = read_lock(&self.host, address.as_str()).await?;
            let order = keep_stopped_decision(lock.held.is_some().then_some(lock.token), is_stopped);
            match decide(&self.host, self.host.new_request_id(), &address, &order).await {
                Ok(_) => return self.forget_crashes(id),
                Err(DecideError::Held { .. } | DecideError::NotHolder { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(DecideError::Quorum(QuorumError::Unknown).into())
    }

    /// Sets the migration target. The worker `to` can run the VM after the current worker has stopped it. With
    /// the token 0, moves the pin of a VM that no worker runs.
    pub async fn migrate(&self, id: &str, token: u64, to: &str) -> Result<Migration, VmError> {
        admit(&self.host, to).await?;
        let vm = self.get(id)?;
        let migration = vm.migrate(to)?;
        let decision = match (&vm.pinned_to, token) {
            // Without a token, the voters refuse if a worker has got the VM meanwhile.
            (Some(_), 0) => {
                let set = vec![pin_field(Some(to)), ("migration".to_owned(), None), origin_field(None)];
                Decision { set, ..Decision::default() }
            }
            _ => migration_decision(&migration, token),
        };
        decide(&self.host, self.host.new_request_id(), &address(id)?, &decision).await?;
        Ok(migration)
    }

    /// The VM as this node knows it.
    pub fn get(&self, id: &str) -> Result<Vm, VmError> {
        let address = address(id)?;
        let shown = self.host.if_intact(|| read_fields(&self.host, &address)).map_err(WriteError::from)?;
        let (fields, stale) = shown.ok_or_else(|| VmError::NotFound(id.to_owned()))?;
        Ok(self.parse_vm(id, &fields, stale))
    }

    /// Reads a VM from the fields of its document.
    pub fn parse_vm(&self, id: &str, fields: &Map<String, Json>, stale: Vec<String>) -> Vm {
        let mut vm = Vm::of(id, fields, stale);
        // For a moment, the record can outlast its run or the manual failover.
        let started = vm.host.as_ref().and_then(|host| vm.running_under.get(host)).copied().unwrap_or_default();
        let recorded = vm.lease_ended.filter(|end| end.token >= started && !vm.failover.is_auto());
        vm.lease = vm.host.as_ref().map(|_| lease_state(&self.host, &document_name(id), recorded));
        vm
    }

    async fn write(&self, address: &Address, edits: Vec<Edit>) -> Result<(), WriteError> {
        self.host.edit(address, edits)?;
        self.host.wait_durable().await
    }
}

/// Sets or clears `keep_stopped`. A stop also cancels a migration. `token` is that of the current host, if any.
pub(super) fn keep_stopped_decision(token: Option<u64>, is_stopped: bool) -> Decision {
    let mut set = vec![("keep_stopped".to_owned(), is_stopped.then_some(Json::Bool(true)))];
    set.extend(is_stopped.then(|| ("migration".to_owned(), None)));
    Decision { token, set, ..Decision::default() }
}

/// The name of a VM's document and lock. The VM also reserves capacity under this name.
pub(super) fn document_name(id: &str) -> String {
    format!("{COLLECTION}/{id}")
}

/// The address of a VM's document.
pub fn address(id: &str) -> Result<Address, AddressError> {
    Address::new(COLLECTION, id)
}
