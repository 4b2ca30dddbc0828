//! Computes the status of VMs for the API. It combines the document of each VM with the reachability of its hosts into
//! a *condition*, such as running, unreachable or split.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use folkmoot_contract::{Vm, VmCondition, VmFault, VmState, VmSummary};
use folkmoot_fleet::presence::PresenceFields;
use folkmoot_fleet::vms::Power;
use folkmoot_fleet::{Host, vms, workers};

use crate::cluster::lag::silent_since_ms;
use crate::data::DataNode;
use crate::data::read::paginate;
use crate::fleet::workers::Workers;
use crate::{Error, Vms};

/// A summary has this many examples. Its counts are complete.
const FAILING_MAX: usize = 5;

impl Vms {
    /// The VM as this node knows it.
    pub fn get(&self, id: &str) -> Result<Vm, Error> {
        Ok(VmStatusReader::of(&self.0.host).status(self.0.get(id)?))
    }

    /// Lists the VMs that this node knows, sorted by id. Starts after the id `after`, and also returns the value of
    /// `after` for the next page.
    pub fn list(&self, after: Option<&str>, limit: usize) -> Result<(Vec<Vm>, Option<String>), Error> {
        self.statuses(|_| true, after, limit)
    }

    /// Like [`Vms::list`], for the VMs that pass a test.
    #[doc(hidden)]
    pub fn statuses(
        &self,
        is_wanted: impl Fn(&Vm) -> bool,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Vm>, Option<String>), Error> {
        Ok(self.0.host.if_intact(|| paginate(self.all_statuses(after).filter(is_wanted), limit, |vm| &vm.id))?)
    }

    /// Counts the VMs by their conditions and faults. This call visits every VM.
    pub fn summary(&self) -> Result<VmSummary, Error> {
        Ok(self.0.host.if_intact(|| {
            let mut summary = VmSummary::default();
            for vm in self.all_statuses(None) {
                match vm.fault {
                    Some(fault) => *summary.faults.entry(fault).or_default() += 1,
                    None => *summary.counts.entry(vm.condition).or_default() += 1,
                }
                if vm.fault.is_some() || vm.condition.is_failing() {
                    summary.failing.push(vm);
                    // Like a split, a stray can damage the disks.
                    summary.failing.sort_by_key(|vm| (!vm.split, vm.strays.is_empty(), vm.fault, vm.condition));
                    summary.failing.truncate(FAILING_MAX);
                }
            }
            summary
        })?)
    }

    /// The VMs with these ids, unless they are gone.
    pub(crate) fn statuses_of(&self, ids: &[String]) -> Vec<Vm> {
        let mut hosts = LazyCell::new(|| VmStatusReader::of(&self.0.host));
        ids.iter().filter_map(|id| Some(hosts.status(self.0.get(id).ok()?))).collect()
    }

    fn all_statuses(&self, after: Option<&str>) -> impl Iterator<Item = Vm> {
        let mut hosts = VmStatusReader::of(&self.0.host);
        let documents = self.0.host.documents(vms::COLLECTION, after);
        documents.map(move |(id, resolved)| hosts.status(self.0.parse_vm(&id, &resolved.view.fields, resolved.stale)))
    }
}

/// Computes the status of VMs for one request. It caches whether each host is unreachable, because many VMs share a
/// host.
struct VmStatusReader<'a> {
    node: &'a DataNode,
    unreachable: BTreeMap<String, bool>,
}

impl<'a> VmStatusReader<'a> {
    fn of(node: &'a DataNode) -> Self {
        let replica = node.inner.replica.read();
        let mut unreachable = BTreeMap::new();
        // The worker of a host has the name of its node. A reinstalled host can be two members for a while.
        for (id, member) in replica.members().present_entries() {
            *unreachable.entry(member.name.clone()).or_insert(true) &= replica.membership().unreachable().contains(id);
        }
        Self { node, unreachable }
    }

    fn status(&mut self, vm: vms::Vm) -> Vm {
        // With manual failover, a person may report the stop once the supervisor is silent, even within a long lease.
        let is_manual = !vm.failover.is_auto();
        let workers = Workers::of(self.node);
        let is_silent = |host: &String| {
            is_manual && vm.supervised_on.contains(host) && workers.get(host).is_ok_and(|worker| !worker.alive)
        };
        let hosts = vm.host.iter().chain(&vm.running_on);
        let unreachable = hosts.filter(|host| self.is_unreachable(host) || is_silent(host)).cloned().collect();
        let former = vm.running_on.iter().filter(|worker| vm.host.iter().any(|host| host != *worker));
        let unconfirmed = former.filter_map(|worker| self.silence(&vm, worker)).collect();
        let crashes = vm.crash_loop(self.node.wall_ms()).cloned();
        let fault = fault_of(&vm, self.node.wall_ms());
        let status = status_of(vm, unreachable, unconfirmed);
        let is_most_urgent = |fault: &VmFault| match fault {
            VmFault::Stray => !status.split,
            VmFault::Crashing | VmFault::Down => !status.condition.is_failing(),
        };
        let fault = fault.filter(is_most_urgent);
        Vm { crashes, fault, ..status }
    }

    /// The worker with the beginning of its silence, unless something suggests that it still runs the VM.
    fn silence(&mut self, vm: &vms::Vm, worker: &str) -> Option<(String, Option<u64>)> {
        let known = Workers::of(self.node).without_figures(worker).ok();
        let (is_lost, since_ms) = self.node.read_replica(|replica| {
            let holders =
                PresenceFields::WORKER.heartbeat_receivers(replica, &format!("{}/{worker}", workers::COLLECTION));
            let members =
                replica.members().present_entries().filter(|(_, member)| member.name == worker).map(|(id, _)| *id);
            let nodes = holders.iter().map(|holder| holder.node).chain(members);
            let lost = Vec::from_iter(nodes.filter(|node| !replica.membership().is_reached(node)));
            // While a node gets the heartbeats, the document has only the time of the first one.
            let last_beat_ms = known.as_ref().filter(|_| holders.is_empty()).and_then(|known| known.heartbeat_ms);
            let since_ms = lost.iter().filter_map(|node| silent_since_ms(replica, node, self.node.now())).max();
            (!lost.is_empty(), since_ms.or(last_beat_ms))
        });
        // A supervisor sends heartbeats. Another program need not, so only the loss of its node counts.
        let has_no_beat = (is_lost || vm.supervised_on.contains(worker)) && !known.is_some_and(|known| known.alive);
        (has_no_beat || self.is_unreachable(worker)).then(|| (worker.to_owned(), since_ms))
    }

    /// A worker that never registered sends no heartbeats for its VMs. Only its lease shows that it is gone.
    fn is_unreachable(&mut self, host: &str) -> bool {
        let is_silent =
            || Workers::of(self.node).without_figures(host).is_ok_and(|worker| !worker.alive && !worker.automatic);
        *self.unreachable.entry(host.to_owned()).or_insert_with(is_silent)
    }
}

/// The alerts and the status of a VM both use this, so that they cannot disagree.
pub(crate) fn fault_of(vm: &vms::Vm, wall_ms: u64) -> Option<VmFault> {
    if !vm.strays.is_empty() {
        return Some(VmFault::Stray);
    }
    if vm.is_expired() {
        return None;
    }
    // A VM in a crash loop is down between its runs, which is no news.
    if vm.crash_loop(wall_ms).is_some() {
        return Some(VmFault::Crashing);
    }
    // A VM without a supervisor is paused because a client has said so.
    let is_paused = vm.power == Power::Paused && vm.host.as_ref().is_some_and(|host| vm.supervised_on.contains(host));
    (is_paused || vm.is_down()).then_some(VmFault::Down)
}

/// Converts a VM to its API form.
fn status_of(vm: vms::Vm, unreachable_hosts: BTreeSet<String>, unconfirmed: BTreeMap<String, Option<u64>>) -> Vm {
    let split = vm.running_on.len() - unconfirmed.len() > 1;
    let is_expired = vm.is_expired();
    let vms::Vm { id, power, host, migration, size, disks, network, snapshots, hidden_snapshots, pinned_to, .. } = vm;
    let vms::Vm { restarts, running_on, running_under, supervised_on, keep_stopped, failover, lease, stale, .. } = vm;
    let power = match power {
        _ if is_expired => VmState::Expired,
        Power::Running => VmState::Running,
        Power::Paused => VmState::Paused,
        // A node that had not heard of the start may have accepted this write.
        Power::Stopped if host.as_ref().is_some_and(|host| running_on.contains(host)) => VmState::Running,
        Power::Stopped => VmState::Stopped,
    };
    let condition = match power {
        _ if split => VmCondition::Split,
        VmState::Expired => VmCondition::Expired,
        _ if unreachable_hosts.iter().any(|host| !unconfirmed.contains_key(host)) => VmCondition::Unreachable,
        _ if migration.is_some() => VmCondition::Migrating,
        VmState::Running => VmCondition::Running,
        VmState::Paused => VmCondition::Paused,
        VmState::Stopped => VmCondition::Stopped,
    };
    Vm {
        id,
        power,
        host,
        migration,
        keep_stopped,
        failover,
        pinned_to,
        size,
        disks,
        network,
        snapshots,
        hidden_snapshots,
        restarts,
        crashes: None,
        strays: vm.strays,
        running_on,
        running_under,
        supervised_on,
        lease,
        split,
        unconfirmed,
        unreachable_hosts,
        condition,
        fault: None,
        stale,
    }
}
