//! The Rust API for virtual machines. A quorum decides which host runs a VM. See [`folkmoot_fleet::vms`].
//!
//! # Known limits
//!
//! - During the join of a large catch-up, the stop report of a VM frees the VM at once, but is answered only when the
//!   join is on the disk.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use folkmoot_contract::VmStopped;
use folkmoot_contract::base::lock::FencingToken;
use folkmoot_core::document::Edit;
use folkmoot_fleet::deciding::{DecideError, read_decided};
pub use folkmoot_fleet::vms::VmStop;
use folkmoot_fleet::vms::running::address;
use folkmoot_fleet::vms::{FailoverMode, Migration, Vm, VmCaller, VmError, VmRenewer, VmSpec};
use folkmoot_fleet::{Host, vms};
use tokio::sync::oneshot;

use crate::Error;
use crate::cluster::lock::{Grant, VmGuard, spawn_renewal};
use crate::data::DataNode;
use crate::data::write::{DocumentWrite, Durability, Receipt};
use crate::fleet::workers::Workers;

/// A creation needs no quorum, so it waits only this long for the voters.
const OLD_STOP_WAIT: Duration = Duration::from_secs(1);

/// A handle to the virtual machines of the cluster. It creates, runs, stops and migrates them.
#[derive(Clone, Debug)]
pub struct Vms(pub(crate) vms::Vms<DataNode>);

/// The right of a host to run a VM, with its fencing token and its lease.
pub type VmRun = vms::VmRun<Instant>;

impl Vms {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self(vms::Vms::on(node.clone()))
    }

    /// The workflows for a client of the API. `remote` is its address, unless it runs on the host of this node.
    #[doc(hidden)]
    pub fn for_client(self, remote: Option<IpAddr>) -> vms::Vms<DataNode> {
        self.0.for_remote(remote.map(|address| address.to_string()))
    }

    /// Creates a VM that no host runs yet. This needs no quorum, unless its failover is manual.
    pub async fn create(&self, id: &str, spec: &VmSpec) -> Result<Receipt, Error> {
        let fields = vms::fields_of(spec)?;
        let is_manual = spec.failover == FailoverMode::Manual;
        if is_manual {
            self.0.check_quorum()?;
        }
        let receipt =
            self.0.host.create_if_absent(address(id)?, fields).await?.ok_or_else(|| VmError::Exists(id.to_owned()))?;
        // After a failure, `vm run` names the old stop, and `vm start` ends it.
        let _ = tokio::time::timeout(OLD_STOP_WAIT, self.end_old_orders(id)).await;
        if is_manual {
            self.set_failover(id, spec.failover).await?;
        }
        Ok(receipt)
    }

    /// Ends the order to stay stopped, and the manual failover, that the voters may still have from a deleted VM with
    /// this id. A node that is behind leaves them, because that VM may still exist.
    async fn end_old_orders(&self, id: &str) -> Result<(), Error> {
        let now = self.0.host.now();
        if !self.0.host.read_replica(|replica| replica.membership().is_up_to_date_with_quorum(now)) {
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

    /// Renews the lease until the returned guard is dropped. The guard reports when the VM must stop. For a supervisor,
    /// it follows the failover: with `Manual`, the VM need not stop when its lease ends.
    pub fn keep(&self, run: &VmRun) -> VmGuard {
        spawn_renewal(VmRenewer::new(self.0.clone(), run.failover), &run.grant, run.lease)
    }

    /// Creates a disk, or makes it larger.
    pub async fn grow_disk(&self, id: &str, disk: &str, mb: u64) -> Result<Receipt, Error> {
        self.edit(id, self.0.get(id)?.grow(disk, mb)?).await
    }

    /// Records that the VM has a snapshot with this name.
    pub async fn snapshot(&self, id: &str, name: &str) -> Result<Receipt, Error> {
        self.edit(id, self.0.get(id)?.snapshot(name)?).await
    }

    /// Hides a snapshot. It is not removed, because somebody may be restoring it.
    pub async fn hide_snapshot(&self, id: &str, name: &str) -> Result<Receipt, Error> {
        self.edit(id, self.0.get(id)?.hide_snapshot(name)?).await
    }

    async fn edit(&self, id: &str, edits: Vec<Edit>) -> Result<Receipt, Error> {
        Ok(self.0.host.write_differences(vec![DocumentWrite::edit(address(id)?, edits)], Durability::Local).await?)
    }
}

/// The workflows that the simulator runs too.
impl Vms {
    /// Asks a quorum to let this worker run the VM for the duration `lease`. If another worker runs the VM, the call
    /// waits, with `wait` as its timeout. Start the VM only after the call returns. Before the lease ends, either renew
    /// the lease or stop the VM.
    ///
    /// If the worker has a capacity limit, the VM must fit into the free capacity. The VM keeps its reservation until
    /// it is stopped. If you drop the future, a grant that is already on its way is given back.
    pub async fn run(&self, id: &str, worker: &str, lease: Duration, wait: Duration) -> Result<VmRun, Error> {
        let wait = self.0.host.inner.wait_for_first_quorum(wait).await;
        Ok(self.run_as(VmCaller::Other, id, worker, lease, wait).await?)
    }

    /// Like [`Vms::run`], and records whether a supervisor runs the VM.
    #[doc(hidden)]
    pub async fn run_as(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        lease: Duration,
        wait: Duration,
    ) -> Result<VmRun, VmError> {
        let (mut answer, answered) = oneshot::channel();
        let (receipt, received) = oneshot::channel();
        let vms = self.clone();
        let id = id.to_owned();
        let worker = worker.to_owned();
        tokio::spawn(async move {
            let run = vms.0.run_unless(caller, &id, &worker, lease, wait, answer.closed()).await;
            let token = run.as_ref().ok().map(|run| run.grant.fencing_token());
            let _ = answer.send(run);
            if let Some(token) = token
                && received.await.is_err()
            {
                // No person reports this stop, so a VM with manual failover must stay with the worker.
                let _ = vms.stop_as(VmCaller::Supervisor, &id, &worker, token).await;
            }
        });
        let run = answered.await.map_err(|_| DecideError::ShuttingDown)?;
        let _ = receipt.send(());
        run
    }

    /// Extends the lease of the worker that runs the VM under this fencing token.
    pub async fn renew(&self, id: &str, token: FencingToken) -> Result<Grant, Error> {
        Ok(self.0.renew(id, token.get()).await?)
    }

    /// Like [`Vms::renew`], for a supervisor. `followed` is the mode that the previous call has returned, or at first
    /// the mode of the run. Only while that is `Manual` may the VM run beyond its lease. Make one call at a time.
    #[doc(hidden)]
    pub async fn renew_following(
        &self,
        id: &str,
        token: FencingToken,
        followed: FailoverMode,
    ) -> Result<(Grant, FailoverMode), Error> {
        Ok(self.0.renew_supervised(id, token.get(), followed).await?)
    }

    /// Asks a quorum to change the mode, also while the VM runs. Returns the decided mode, which is
    /// [`FailoverMode::BecomingAuto`] until a supervisor has confirmed the end of manual failover.
    pub async fn set_failover(&self, id: &str, mode: FailoverMode) -> Result<FailoverMode, Error> {
        Ok(self.0.set_failover(id, mode).await?)
    }

    /// Shows that a standby on this worker waits for the VM. Call this every second, or a supervised VM cannot migrate
    /// to the worker. A waiting [`Vms::run`] does it too.
    pub fn stand_by(&self, id: &str, worker: &str) {
        self.0.answer_standby_ping(id, worker);
    }

    /// Reports that the worker has stopped the VM, and releases the VM for others. The release needs a quorum. Pass the
    /// token under which this worker ran the VM, even if another worker runs the VM now.
    ///
    /// If a supervisor still has the lease, the VM may still run. Then this call only orders the stop, like
    /// [`Vms::keep_stopped`]. A migration that is already ordered goes on. With manual failover, this call is the way
    /// to release the VM from an unreachable worker.
    pub async fn stop(&self, id: &str, worker: &str, token: FencingToken) -> Result<VmStopped, Error> {
        let stop = self.stop_as(VmCaller::Other, id, worker, token).await?;
        let cause = stop.unreleased.map(|cause| cause.to_string());
        Ok(VmStopped { released: cause.is_none(), cause })
    }

    /// Like [`Vms::stop`]. A supervisor calls this when no process of the VM is left. With manual failover, only its
    /// own worker can then start the VM again, unless a migration is ordered.
    #[doc(hidden)]
    pub async fn stop_as(
        &self,
        caller: VmCaller,
        id: &str,
        worker: &str,
        token: FencingToken,
    ) -> Result<VmStop, VmError> {
        let is_silent = !Workers::of(&self.0.host).without_figures(worker).is_ok_and(|worker| worker.alive);
        self.0.report_stop(caller, id, worker, token.get(), is_silent).await
    }

    /// With `true`, orders the supervisor to stop the VM, and lets no worker run it. With `false`, ends this order.
    /// Needs a quorum. The call does not wait for the VM.
    pub async fn keep_stopped(&self, id: &str, is_stopped: bool) -> Result<(), Error> {
        Ok(self.0.keep_stopped(id, is_stopped).await?)
    }

    /// Sets the migration target. The worker `to` can run the VM after the current worker has stopped it.
    /// If a supervisor runs the VM, a standby on `to` must wait for it. With the token 0, moves the pin of a VM that no
    /// worker runs.
    pub async fn migrate(&self, id: &str, token: FencingToken, to: &str) -> Result<Migration, Error> {
        let vm = self.0.get(id)?;
        let from = vm.migrate(to).map(|migration| migration.from).unwrap_or_default();
        if vm.keep_stopped && vm.host.is_some() {
            return Err(VmError::KeptStopped(id.to_owned()).into());
        }
        // No worker could start the VM again.
        vm.check_strays(|_, _| true)?;
        self.check_room(&vm, to)?;
        if vm.supervised_on.contains(&from) {
            let workers = Workers::of(&self.0.host);
            if !workers.get(to).is_ok_and(|worker| worker.alive) {
                return Err(VmError::NoStandby(to.to_owned()).into());
            }
            if workers.withheld(to).is_none() {
                self.0.ping_standby(id, to).await?;
            }
        }
        Ok(self.0.migrate(id, token.get(), to).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;
    use crate::data::write::{WriteBody, WriteError};
    use crate::testing::TestCluster;

    const LEASE: Duration = Duration::from_millis(400);
    /// No test lasts so long.
    const LONG: Duration = Duration::from_secs(600);

    fn manual() -> VmSpec {
        VmSpec { cpus: 1, memory_mb: 1, failover: FailoverMode::Manual, ..VmSpec::default() }
    }

    async fn supervise(vms: &Vms, worker: &str, lease: Duration) -> Result<VmRun, VmError> {
        vms.run_as(VmCaller::Supervisor, "db", worker, lease, Duration::ZERO).await
    }

    async fn report(vms: &Vms, caller: VmCaller, run: &VmRun) {
        assert_eq!(vms.stop_as(caller, "db", &run.worker, run.grant.fencing_token()).await.unwrap().unreleased, None);
    }

    async fn until(vms: &Vms, holds: impl Fn(&Vm) -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !vms.0.get("db").is_ok_and(|vm| holds(&vm)) {
            assert!(Instant::now() < deadline, "{:?}", vms.0.get("db"));
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    #[tokio::test]
    async fn after_its_process_has_ended_only_a_person_moves_a_vm_with_manual_failover() {
        let node = Node::builder().start().await.unwrap();
        let vms = node.vms();
        let only = |worker: &str| Err(VmError::Pinned { id: "db".into(), worker: worker.into() });
        vms.create("db", &manual()).await.unwrap();
        report(&vms, VmCaller::Supervisor, &supervise(&vms, "ash", LONG).await.unwrap()).await;
        assert_eq!(supervise(&vms, "oak", LONG).await, only("ash"));
        assert!(vms.0.get("db").unwrap().is_down());

        // A stop and a start are no order to move.
        let run = supervise(&vms, "ash", LONG).await.unwrap();
        vms.keep_stopped("db", true).await.unwrap();
        report(&vms, VmCaller::Supervisor, &run).await;
        vms.keep_stopped("db", false).await.unwrap();
        assert_eq!(vms.0.run("db", "oak", LONG, Duration::ZERO).await, only("ash"));

        let run = supervise(&vms, "ash", LONG).await.unwrap();
        vms.0.migrate("db", run.grant.token, "oak").await.unwrap();
        report(&vms, VmCaller::Supervisor, &run).await;
        assert_eq!(supervise(&vms, "elm", LONG).await, only("oak"));
        assert!(
            vms.migrate("db", run.grant.fencing_token(), "elm").await.is_err(),
            "the VM no longer runs under this token"
        );
        vms.migrate("db", FencingToken::new(0), "elm").await.unwrap();
        assert_eq!(supervise(&vms, "oak", LONG).await, only("elm"));

        // The report of a person frees the VM for all, and so does automatic failover.
        report(&vms, VmCaller::Other, &supervise(&vms, "elm", LONG).await.unwrap()).await;
        report(&vms, VmCaller::Supervisor, &supervise(&vms, "ash", LONG).await.unwrap()).await;
        vms.set_failover("db", FailoverMode::Auto).await.unwrap();
        report(&vms, VmCaller::Supervisor, &supervise(&vms, "oak", LONG).await.unwrap()).await;
        supervise(&vms, "elm", LONG).await.unwrap();
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_member_that_does_not_vote_follows_the_end_and_the_renewal_of_a_lease() {
        let cluster = TestCluster::start_with(2, |index, builder| builder.vote(index == 0)).await.unwrap();
        let voter = cluster.nodes()[0].vms();
        let other = cluster.nodes()[1].vms();
        voter.create("db", &manual()).await.unwrap();
        let run = supervise(&voter, "ash", Duration::from_secs(2)).await.unwrap();
        until(&other, Vm::is_expired).await;
        let kept = voter.keep(&run);
        until(&other, |vm| vm.lease_ended.is_none() && vm.lease.is_some() && vm.state() == "running").await;
        let early = other.0.stop("db", "ash", run.grant.token).await;
        assert!(matches!(early, Err(VmError::NotSilent { .. })), "{early:?}");

        drop(kept);
        until(&other, Vm::is_expired).await;
        assert_eq!(other.0.stop("db", "ash", run.grant.token).await.unwrap().unreleased, None);
        until(&other, |vm| vm.host.is_none() && vm.lease_ended.is_none()).await;
        cluster.shutdown().await;
    }

    #[tokio::test]
    async fn a_supervisor_knows_of_manual_failover_before_its_first_renewal() {
        let cluster = TestCluster::start_with(2, |index, builder| builder.vote(index == 0)).await.unwrap();
        let host = &cluster.nodes()[1];
        let vms = cluster.nodes()[1].vms();
        vms.create("db", &manual()).await.unwrap();
        let run = supervise(&vms, "ash", LEASE).await.unwrap();
        let cut = cluster.partition(&[&[host]]);
        let mut kept = vms.keep(&run);
        let lost = tokio::time::timeout(4 * LEASE, kept.lost()).await;
        assert!(lost.is_err(), "{lost:?}");
        drop((kept, cut));
        cluster.shutdown().await;
    }

    #[tokio::test]
    async fn a_dropped_request_gives_the_vm_back() {
        let node = Node::builder().start().await.unwrap();
        let vms = node.vms();
        vms.create("db", &VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() }).await.unwrap();
        let mut request = Box::pin(vms.run("db", "ash", LONG, Duration::ZERO));
        assert!(futures::poll!(&mut request).is_pending());
        until(&vms, |vm| vm.running_on.contains("ash")).await;
        drop(request);
        until(&vms, |vm| vm.host.is_none() && vm.running_on.is_empty()).await;
        node.shutdown().await.unwrap();
    }

    /// The runtime has one thread, so the deletion is already waiting for its turn when the VM starts.
    #[tokio::test]
    async fn a_deletion_that_waited_does_not_delete_a_vm_that_started_meanwhile() {
        let node = Node::builder().start().await.unwrap();
        node.vms().create("7", &VmSpec { cpus: 1, memory_mb: 1, ..VmSpec::default() }).await.unwrap();
        let turn = node.data().state.plan_queues.acquire(0, 0, false).await.unwrap();
        let other = node.clone();
        let delete = DocumentWrite::new(address("7").unwrap(), WriteBody::Delete);
        let deletion = tokio::spawn(async move { other.write(vec![delete], Durability::Memory).await });
        tokio::task::yield_now().await;
        node.vms().run("7", "ash", LONG, Duration::ZERO).await.unwrap();
        drop(turn);
        let refused = deletion.await.unwrap().unwrap_err();
        assert!(matches!(refused.downcast_ref(), Some(WriteError::Runs { .. })), "{refused}");
        assert_eq!(node.vms().0.get("7").unwrap().host.as_deref(), Some("ash"));
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_vm_needs_free_capacity_and_releases_it_when_it_stops() {
        let node = Node::builder().start().await.unwrap();
        let vms = node.vms();
        let capacity = node.capacity();
        capacity.set_limits("ash", &[("memory_mb", 600)].into_iter().collect()).await.unwrap();
        for (id, memory_mb) in [("7", 512), ("8", 100)] {
            vms.create(id, &VmSpec { cpus: 1, memory_mb, ..VmSpec::default() }).await.unwrap();
        }
        let run = vms.run("7", "ash", LONG, Duration::ZERO).await.unwrap();
        assert!(matches!(vms.0.run("7", "ash", LONG, Duration::ZERO).await, Err(VmError::Runs { .. })));
        let refused = vms.run("8", "ash", LONG, Duration::ZERO).await.unwrap_err();
        assert!(refused.to_string().contains("needs 100 more of `memory_mb`, but only 88 are free"), "{refused}");
        assert_eq!(capacity.read("ash").unwrap().placements().0.len(), 1, "a running VM keeps its capacity");
        vms.stop("7", "ash", run.grant.fencing_token()).await.unwrap();
        let again = vms.run("7", "ash", LONG, Duration::ZERO).await.unwrap();
        for (worker, token) in [
            ("ash", run.grant.fencing_token()),
            ("oak", again.grant.fencing_token()),
            ("oak", run.grant.fencing_token()),
        ] {
            let refused = vms.stop("7", worker, token).await.unwrap_err();
            assert!(matches!(refused.downcast_ref(), Some(VmError::NotRunBy { .. })), "{worker}: {refused}");
        }
        assert_eq!(capacity.read("ash").unwrap().placements().0.len(), 1, "a wrong token frees no capacity");
        vms.stop("7", "ash", again.grant.fencing_token()).await.unwrap();
        vms.run("8", "ash", LONG, Duration::ZERO).await.unwrap();
        assert_eq!(capacity.read("ash").unwrap().placements().0[0].thing, "vms/8");
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_vm_that_ran_before_the_capacity_was_set_counts_until_it_stops() {
        let node = Node::builder().start().await.unwrap();
        let vms = node.vms();
        let capacity = node.capacity();
        let lease = Duration::from_secs(600);
        for (id, cpus) in [("old", 6), ("large", 3), ("small", 2)] {
            vms.create(id, &VmSpec { cpus, memory_mb: 1, ..VmSpec::default() }).await.unwrap();
        }
        let old = vms.run("old", "ash", lease, Duration::ZERO).await.unwrap();
        capacity.set_limits("ash", &[("cpus", 8)].into_iter().collect()).await.unwrap();
        let refused = vms.run("large", "ash", lease, Duration::ZERO).await.unwrap_err();
        assert!(refused.to_string().contains("needs 3 more of `cpus`, but only 2 are free"), "{refused}");
        vms.run("small", "ash", lease, Duration::ZERO).await.unwrap();
        assert_eq!(capacity.read("ash").unwrap().escrow.allotted().get("cpus"), 2, "no right covers the old VM");
        vms.stop("old", "ash", old.grant.fencing_token()).await.unwrap();
        vms.run("large", "ash", lease, Duration::ZERO).await.unwrap();
        node.shutdown().await.unwrap();
    }
}
