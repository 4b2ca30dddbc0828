//! Shows VMs together with the state of their hosts.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_contract::{Vm, VmCondition, VmState, VmSummary};
use folkmoot_fleet::vms::{Power, VmError};
use folkmoot_fleet::{Host, vms};

use crate::Vms;
use crate::data::DataNode;
use crate::data::read::page;
use crate::fleet::workers::Workers;

/// A summary has this many examples. Its counts are complete.
const FAILING_MAX: usize = 5;

impl Vms {
    /// A VM with its condition.
    pub fn status(&self, id: &str) -> Result<Vm, VmError> {
        Ok(Hosts::of(&self.0.host).status(self.get(id)?))
    }

    /// Lists the wanted VMs with their conditions, sorted by id. Starts after the id `after`.
    pub fn statuses(
        &self,
        is_wanted: impl Fn(&Vm) -> bool,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Vm>, Option<String>), VmError> {
        Ok(self.0.host.if_intact(|| page(self.all_statuses(after).filter(is_wanted), limit, |vm| &vm.id))?)
    }

    /// Counts the VMs by their conditions. This call visits every VM.
    pub fn summary(&self) -> Result<VmSummary, VmError> {
        Ok(self.0.host.if_intact(|| {
            let mut summary = VmSummary::default();
            for vm in self.all_statuses(None) {
                *summary.counts.entry(vm.condition).or_default() += 1;
                if vm.condition.is_failing() {
                    summary.failing.push(vm);
                    summary.failing.sort_by_key(|vm| vm.condition);
                    summary.failing.truncate(FAILING_MAX);
                }
            }
            summary
        })?)
    }

    fn all_statuses(&self, after: Option<&str>) -> impl Iterator<Item = Vm> {
        let mut hosts = Hosts::of(&self.0.host);
        let documents = self.0.host.documents(vms::COLLECTION, after);
        documents.map(move |(id, resolved)| hosts.status(self.0.vm(&id, &resolved.view.fields, resolved.stale)))
    }
}

/// Looks at each host only once, because many VMs share it.
struct Hosts<'a> {
    node: &'a DataNode,
    unreachable: BTreeMap<String, bool>,
}

impl<'a> Hosts<'a> {
    fn of(node: &'a DataNode) -> Self {
        let (replica, mut unreachable) = (node.inner.replica.read(), BTreeMap::new());
        // The worker of a host has the name of its node. A reinstalled host can be two members for a while.
        for (id, member) in replica.members().current() {
            *unreachable.entry(member.name.clone()).or_insert(true) &= replica.membership().unreachable().contains(id);
        }
        Self { node, unreachable }
    }

    fn status(&mut self, vm: vms::Vm) -> Vm {
        // With manual failover, a person may report the stop once the supervisor is silent, even within a long lease.
        let (is_manual, workers) = (!vm.failover.is_auto(), Workers::of(self.node));
        let is_silent = |host: &String| {
            is_manual && vm.supervised_on.contains(host) && workers.get(host).is_ok_and(|worker| !worker.alive)
        };
        let hosts = vm.host.iter().chain(&vm.running_on);
        let unreachable = hosts.filter(|host| self.is_unreachable(host) || is_silent(host)).cloned().collect();
        status_of(vm, unreachable)
    }

    /// A worker that never registered sends no heartbeats for its VMs. Only its lease shows that it is gone.
    fn is_unreachable(&mut self, host: &str) -> bool {
        let is_silent = || Workers::of(self.node).get(host).is_ok_and(|worker| !worker.alive && !worker.automatic);
        *self.unreachable.entry(host.to_owned()).or_insert_with(is_silent)
    }
}

/// Converts a VM to its API form.
fn status_of(vm: vms::Vm, unreachable_hosts: BTreeSet<String>) -> Vm {
    let (split, is_expired) = (vm.is_split(), vm.is_expired());
    let vms::Vm { id, power, host, migration, size, disks, network, snapshots, hidden_snapshots, pinned_to, .. } = vm;
    let vms::Vm { restarts, running_on, running_under, supervised_on, keep_stopped, failover, lease, stale, .. } = vm;
    let power = match power {
        _ if is_expired => VmState::Expired,
        Power::Running => VmState::Running,
        Power::Paused => VmState::Paused,
        Power::Stopped => VmState::Stopped,
    };
    let condition = match power {
        _ if split => VmCondition::Split,
        VmState::Expired => VmCondition::Expired,
        _ if !unreachable_hosts.is_empty() => VmCondition::Unreachable,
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
        running_on,
        running_under,
        supervised_on,
        lease,
        split,
        unreachable_hosts,
        condition,
        stale,
    }
}
