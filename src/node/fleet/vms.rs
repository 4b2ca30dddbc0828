//! The Rust API for virtual machines. A quorum decides which host runs a VM. See [`folkmoot_fleet::vms`].

use std::time::{Duration, Instant};

use folkmoot_core::document::Edit;
use folkmoot_fleet::deciding::read_decided;
pub use folkmoot_fleet::vms::VmStop;
use folkmoot_fleet::vms::running::address;
use folkmoot_fleet::vms::{COLLECTION, FailoverMode, Migration, Vm, VmCaller, VmError, VmSpec};
use folkmoot_fleet::{Host, vms};

use crate::cluster::ballots::Quorum;
use crate::cluster::lock::{Grant, LockGuard, keep};
use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, Receipt};
use crate::fleet::workers::Workers;

/// The maximum number of VMs that a voter takes away from their hosts in one round.
const TIDIED_MAX: usize = 64;
/// A creation needs no quorum, so it waits only this long for the voters.
const OLD_STOP_WAIT: Duration = Duration::from_secs(1);

/// The VMs of the cluster.
#[derive(Clone, Debug)]
pub struct Vms(pub(crate) vms::Vms<DataNode>);

/// The right of a host to run a VM, with its fencing token and its lease.
pub type VmRun = vms::VmRun<Instant>;

impl Vms {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self(vms::Vms::on(node.clone()))
    }

    /// Creates a VM that no host runs yet. This needs no quorum, unless its failover is manual.
    pub async fn create(&self, id: &str, spec: &VmSpec) -> Result<Receipt, VmError> {
        let (fields, is_manual) = (vms::fields_of(spec)?, spec.failover == FailoverMode::Manual);
        if is_manual {
            self.0.check_quorum()?;
        }
        let receipt = self.0.host.create(address(id)?, fields).await?.ok_or_else(|| VmError::Exists(id.to_owned()))?;
        // After a failure, `vm run` names the old stop, and `vm start` ends it.
        let _ = tokio::time::timeout(OLD_STOP_WAIT, self.end_old_orders(id)).await;
        if is_manual {
            self.set_failover(id, spec.failover).await?;
        }
        Ok(receipt)
    }

    /// The voters may still have the stop and the mode of a deleted VM with this id. A node that is behind leaves them,
    /// because that VM may still exist.
    async fn end_old_orders(&self, id: &str) -> Result<(), VmError> {
        let now = self.0.host.now();
        if !self.0.host.look(|replica| replica.membership().has_quorum() && replica.membership().is_up_to_date(now)) {
            return Ok(());
        }
        let old = Vm::of(id, &read_decided(&self.0.host, &address(id)?).await?.fields, Vec::new());
        if old.keep_stopped {
            self.keep_stopped(id, false).await?;
        }
        if !old.failover.is_auto() && old.host.is_none() {
            self.set_failover(id, FailoverMode::Auto).await?;
        }
        Ok(())
    }

    /// Lists the VMs that this node knows, sorted by id. Starts after the id `after`.
    pub fn list(&self, after: Option<&str>, limit: usize) -> Result<(Vec<Vm>, Option<String>), VmError> {
        let (items, next) = self.0.host.list(COLLECTION, "", after, limit)?;
        Ok((
            items.into_iter().map(|(id, resolved)| self.0.vm(&id, &resolved.view.fields, resolved.stale)).collect(),
            next,
        ))
    }

    /// Renews the lease until the returned guard is dropped. The guard reports when the VM must stop.
    pub fn keep(&self, run: &VmRun) -> LockGuard {
        keep(&self.0.host, &run.grant, run.lease)
    }

    /// Takes a VM away from its host if this voter saw that the lease ended. `quorum_for` says how long this node has
    /// had a quorum. Without a quorum, no host can renew its lease. So each host gets a full lease period after the
    /// quorum returns.
    pub(crate) async fn tidy(&self, quorum_for: Duration) {
        let is_due = |lease_ms: Option<u64>| lease_ms.is_some_and(|ms| Duration::from_millis(ms) < quorum_for);
        let lapsed = Quorum::of(&self.0.host).lapsed(COLLECTION).into_iter().filter(|(_, lease_ms)| is_due(*lease_ms));
        let lapsed = lapsed.filter(|(id, _)| !self.get(id).is_ok_and(|vm| !vm.failover.is_auto()));
        for (id, _) in lapsed.take(TIDIED_MAX) {
            match self.0.take_back(&id).await {
                Ok(true) => {
                    tracing::warn!(vm = id, "the lease of the VM's host ran out: another worker can run the VM")
                }
                Ok(false) => {}
                // The host renewed in time, or another voter was faster.
                Err(error) => tracing::debug!(vm = id, %error, "left as it is"),
            }
        }
    }

    /// Creates a disk, or makes it larger.
    pub async fn grow_disk(&self, id: &str, disk: &str, mb: u64) -> Result<Receipt, VmError> {
        self.edit(id, self.get(id)?.grow(disk, mb)?).await
    }

    /// Records that the VM has a snapshot with this name.
    pub async fn snapshot(&self, id: &str, name: &str) -> Result<Receipt, VmError> {
        self.edit(id, self.get(id)?.snapshot(name)?).await
    }

    /// Hides a snapshot. It is not removed, because somebody may be restoring it.
    pub async fn hide_snapshot(&self, id: &str, name: &str) -> Result<Receipt, VmError> {
        self.edit(id, self.get(id)?.hide_snapshot(name)?).await
    }

    async fn edit(&self, id: &str, edits: Vec<Edit>) -> Result<Receipt, VmError> {
        Ok(self.0.host.keep_up(vec![DocumentWrite::edit(address(id)?, edits)], Durability::Local).await?)
    }
}

/// The workflows that the simulator runs too.
impl Vms {
    /// The VM as this node knows it.
    pub fn get(&self, id: &str) -> Result<Vm, VmError> {
        self.0.get(id)
    }

    /// Asks a quorum to let this worker run the VM for the duration `lease`. If another worker runs the VM, the call
    /// waits, with `wait` as its timeout. Start the VM only after the call returns. Before the lease ends, either renew
    /// the lease or stop the VM.
    ///
    /// If the worker has a capacity limit, the VM must fit into the free capacity. The VM keeps its reservation until
    /// it is stopped.
    pub async fn run(&self, id: &str, worker: &str, lease: Duration, wait: Duration) -> Result<VmRun, VmError> {
        self.0.run(id, worker, lease, wait).await
    }

    /// Like [`Vms::run`], and records whether a supervisor runs the VM.
    pub async fn run_as(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        lease: Duration,
        wait: Duration,
    ) -> Result<VmRun, VmError> {
        self.0.run_as(caller, id, worker, lease, wait).await
    }

    /// Extends the lease of the worker that runs the VM under this fencing token.
    pub async fn renew(&self, id: &str, token: u64) -> Result<Grant, VmError> {
        self.0.renew(id, token).await
    }

    /// Like [`Vms::renew`], for a supervisor. `followed` is the mode that the previous call has returned, or `Auto` at
    /// first. Only while that is `Manual` may the VM run beyond its lease. Make one call at a time.
    pub async fn renew_following(
        &self,
        id: &str,
        token: u64,
        followed: FailoverMode,
    ) -> Result<(Grant, FailoverMode), VmError> {
        self.0.renew_following(id, token, followed).await
    }

    /// Asks a quorum to change the mode, also while the VM runs. Returns the decided mode, which is
    /// [`FailoverMode::BecomingAuto`] until a supervisor has confirmed the end of manual failover.
    pub async fn set_failover(&self, id: &str, mode: FailoverMode) -> Result<FailoverMode, VmError> {
        self.0.set_failover(id, mode).await
    }

    /// Shows that a standby on this worker waits for the VM. Call this every second, or a supervised VM cannot migrate
    /// to the worker. A waiting [`Vms::run`] does it too.
    pub fn stand_by(&self, id: &str, worker: &str) {
        self.0.answer_call(id, worker);
    }

    /// Reports that the worker has stopped the VM, and releases the VM for others. The release needs a quorum. Pass the
    /// token under which this worker ran the VM, even if another worker runs the VM now.
    ///
    /// If a supervisor still has the lease, the VM may still run. Then this call only orders the stop, like
    /// [`Vms::keep_stopped`]. A migration that is already ordered goes on. With manual failover, this call is the way
    /// to release the VM from an unreachable worker.
    pub async fn stop(&self, id: &str, worker: &str, token: u64) -> Result<VmStop, VmError> {
        self.stop_as(VmCaller::Other, id, worker, token).await
    }

    /// Like [`Vms::stop`]. A supervisor calls this when no process of the VM is left.
    pub async fn stop_as(&self, caller: VmCaller, id: &str, worker: &str, token: u64) -> Result<VmStop, VmError> {
        // Nobody takes such a VM back, so the word of a person stands in for that of a silent supervisor.
        let is_its_run = |vm: &Vm| vm.supervised_on.contains(worker) && vm.runs_under(worker, token) == Some(true);
        let is_answering = || Workers::of(&self.0.host).get(worker).is_ok_and(|worker| worker.alive);
        let caller = match self.get(id).ok().filter(|vm| caller == VmCaller::Other && !vm.failover.is_auto()) {
            Some(vm) if !is_its_run(&vm) || vm.host.as_deref() != Some(worker) => caller,
            Some(vm) if vm.is_expired() || !is_answering() => VmCaller::Supervisor,
            Some(_) => return Err(VmError::NotSilent { id: id.to_owned(), worker: worker.to_owned() }),
            None => caller,
        };
        self.0.stop_as(caller, id, worker, token).await
    }

    /// With `true`, orders the supervisor to stop the VM, and lets no worker run it. With `false`, ends this order.
    /// Needs a quorum. The call does not wait for the VM.
    pub async fn keep_stopped(&self, id: &str, is_stopped: bool) -> Result<(), VmError> {
        self.0.keep_stopped(id, is_stopped).await
    }

    /// Sets the migration target. The worker `to` can run the VM after the current worker has stopped it.
    /// If a supervisor runs the VM, a standby on `to` must wait for it.
    pub async fn migrate(&self, id: &str, token: u64, to: &str) -> Result<Migration, VmError> {
        let vm = self.get(id)?;
        if vm.supervised_on.contains(&vm.migrate(to).map(|migration| migration.from).unwrap_or_default()) {
            let workers = Workers::of(&self.0.host);
            if !workers.get(to).is_ok_and(|worker| worker.alive) {
                return Err(VmError::NoStandby(to.to_owned()));
            }
            if workers.withheld(to).is_none() {
                self.0.call_standby(id, to).await?;
            }
        }
        self.0.migrate(id, token, to).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use crate::data::write::{WriteBody, WriteError};

    const LEASE: Duration = Duration::from_millis(400);

    /// The runtime has one thread, so the deletion is already waiting for its turn when the VM starts.
    #[tokio::test]
    async fn a_deletion_that_waited_does_not_delete_a_vm_that_started_meanwhile() {
        let node = Node::builder().start().await.unwrap();
        node.vms().create("7", &VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() }).await.unwrap();
        let turn = node.data().state.drafting.turn(0, 0, false).await.unwrap();
        let (other, delete) = (node.clone(), DocumentWrite::new(address("7").unwrap(), WriteBody::Delete));
        let deletion = tokio::spawn(async move { other.write(vec![delete], Durability::Memory).await });
        tokio::task::yield_now().await;
        node.vms().run("7", "ash", LEASE, Duration::ZERO).await.unwrap();
        drop(turn);
        let refused = deletion.await.unwrap().unwrap_err();
        assert!(matches!(refused, WriteError::Runs { .. }), "{refused}");
        assert_eq!(node.vms().get("7").unwrap().host.as_deref(), Some("ash"));
        node.shutdown().await;
    }

    #[tokio::test]
    async fn a_vm_needs_free_capacity_and_releases_it_when_it_stops() {
        let node = Node::builder().start().await.unwrap();
        let (vms, capacity) = (node.vms(), node.capacity());
        capacity.set_limits("ash", &[("memory_mb", 600)].into_iter().collect()).await.unwrap();
        for (id, memory_mb) in [("7", 512), ("8", 100)] {
            vms.create(id, &VmSpec { cpus: 1, memory_mb, ..VmSpec::default() }).await.unwrap();
        }
        let run = vms.run("7", "ash", Duration::from_secs(9), Duration::ZERO).await.unwrap();
        assert!(matches!(vms.run("7", "ash", LEASE, Duration::ZERO).await, Err(VmError::Runs { .. })));
        let refused = vms.run("8", "ash", LEASE, Duration::ZERO).await.unwrap_err();
        assert!(refused.to_string().contains("needs 100 more of `memory_mb`, but only 88 are free"), "{refused}");
        assert_eq!(capacity.read("ash").unwrap().placements().0.len(), 1, "a running VM keeps its capacity");
        vms.stop("7", "ash", run.grant.token).await.unwrap();
        let again = vms.run("7", "ash", Duration::from_secs(9), Duration::ZERO).await.unwrap();
        for (worker, token) in [("ash", run.grant.token), ("oak", again.grant.token), ("oak", run.grant.token)] {
            let refused = vms.stop("7", worker, token).await.unwrap_err();
            assert!(matches!(refused, VmError::NotRunBy { .. }), "{worker}: {refused}");
        }
        assert_eq!(capacity.read("ash").unwrap().placements().0.len(), 1, "a wrong token frees no capacity");
        vms.stop("7", "ash", again.grant.token).await.unwrap();
        vms.run("8", "ash", LEASE, Duration::ZERO).await.unwrap();
        assert_eq!(capacity.read("ash").unwrap().placements().0[0].thing, "vms/8");
        node.shutdown().await;
    }

    #[tokio::test]
    async fn a_vm_that_ran_before_the_capacity_was_set_counts_until_it_stops() {
        let node = Node::builder().start().await.unwrap();
        let (vms, capacity, lease) = (node.vms(), node.capacity(), Duration::from_secs(600));
        for (id, cpus) in [("old", 6), ("large", 3), ("small", 2)] {
            vms.create(id, &VmSpec { cpus, memory_mb: 1, ..VmSpec::default() }).await.unwrap();
        }
        let old = vms.run("old", "ash", lease, Duration::ZERO).await.unwrap();
        capacity.set_limits("ash", &[("cpus", 8)].into_iter().collect()).await.unwrap();
        let refused = vms.run("large", "ash", lease, Duration::ZERO).await.unwrap_err();
        assert!(refused.to_string().contains("needs 3 more of `cpus`, but only 2 are free"), "{refused}");
        vms.run("small", "ash", lease, Duration::ZERO).await.unwrap();
        assert_eq!(capacity.read("ash").unwrap().escrow.allotted().get("cpus"), 2, "no right covers the old VM");
        vms.stop("old", "ash", old.grant.token).await.unwrap();
        vms.run("large", "ash", lease, Duration::ZERO).await.unwrap();
        node.shutdown().await;
    }
}
