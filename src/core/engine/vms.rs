//! An index that finds the VMs of a worker without scanning all VMs. Each reservation of capacity needs this lookup,
//! and so does each expiry of a member.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value as Json;

use super::schemas::Schemas;
use super::state::State;
use crate::document::DocumentView;
use crate::document::collections::VM_LEASE_ENDED;

pub(super) const COLLECTION: &str = "vms";
const FIELDS: [&str; 3] = ["host", "running_on", VM_LEASE_ENDED];

/// Maps each VM to the workers on which it may be running, and each worker to these VMs. A VM may be running on its
/// assigned host, and on every worker that has not yet reported that it stopped the VM.
#[derive(Debug, Default)]
pub struct VmIndex {
    by_worker: BTreeMap<Arc<str>, BTreeSet<Arc<str>>>,
    by_vm: BTreeMap<Arc<str>, Box<[Arc<str>]>>,
    with_ended_lease: BTreeSet<Arc<str>>,
    /// A VM has no host between two runs, so its document does not show a move.
    last_hosts: BTreeMap<Arc<str>, Arc<str>>,
}

/// A change of a VM's host from one worker to another. The index detects it, and the audit records it.
#[derive(Debug)]
pub(super) struct VmMove {
    pub from: Arc<str>,
    pub to: Arc<str>,
    /// False if the old host still reports that it runs the VM.
    pub is_stop_confirmed: bool,
}

impl VmIndex {
    /// The names of the documents of the VMs that may run on this worker.
    pub fn vms_on(&self, worker: &str) -> impl Iterator<Item = &Arc<str>> {
        self.by_worker.get(worker).into_iter().flatten()
    }

    /// True if the VM with this document has a host, or a worker that has not reported its stop.
    pub fn may_run(&self, vm: &str) -> bool {
        self.by_vm.contains_key(vm)
    }

    /// The names of the documents that record the end of a lease.
    pub fn with_ended_lease(&self) -> impl Iterator<Item = &Arc<str>> {
        self.with_ended_lease.iter()
    }

    /// The names of the workers and the hosts on which a VM may run.
    pub(super) fn hosts(&self, state: &State, schemas: &Schemas) -> BTreeSet<String> {
        let node_of = |worker: &str| {
            let document = state.document(&format!("workers/{worker}"))?;
            let schema = schemas.of("workers").0;
            let view = DocumentView::of_fields(document, schema, state.replica_table(), &|it| it == "automatic")?;
            view.fields.get("automatic")?["node"].as_str().map(str::to_owned)
        };
        let workers = || self.by_worker.keys().map(|worker| &**worker);
        workers().map(str::to_owned).chain(workers().filter_map(node_of)).collect()
    }

    /// Call this after the document of a VM has changed.
    pub(super) fn update(&mut self, vm: &Arc<str>, state: &State, schemas: &Schemas) -> Option<VmMove> {
        let schema = schemas.of(COLLECTION).0;
        let is_wanted = |field: &str| FIELDS.contains(&field);
        let mut view =
            state.document(vm).and_then(|it| DocumentView::of_fields(it, schema, state.replica_table(), &is_wanted));
        if view.as_mut().and_then(|view| view.fields.remove(VM_LEASE_ENDED)).is_some() {
            self.with_ended_lease.insert(vm.clone());
        } else {
            self.with_ended_lease.remove(vm);
        }
        let moved = self.follow_host(vm, view.as_ref());
        let values = view.iter().flat_map(|view| view.fields.values());
        let values = values.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
        let workers: BTreeSet<&str> = values.filter_map(Json::as_str).collect();
        if self.by_vm.get(vm).into_iter().flatten().map(|worker| &**worker).eq(workers.iter().copied()) {
            return moved;
        }
        for worker in self.by_vm.remove(vm).unwrap_or_default() {
            if self.by_worker.get_mut(&worker).is_some_and(|vms| vms.remove(vm) && vms.is_empty()) {
                self.by_worker.remove(&worker);
            }
        }
        let enter = |worker: &str| {
            let entry = self.by_worker.entry(worker.into());
            let shared = entry.key().clone();
            entry.or_default().insert(vm.clone());
            shared
        };
        let workers: Box<[_]> = workers.into_iter().map(enter).collect();
        self.by_vm.extend((!workers.is_empty()).then(|| (vm.clone(), workers)));
        moved
    }

    fn follow_host(&mut self, vm: &Arc<str>, view: Option<&DocumentView>) -> Option<VmMove> {
        let Some(DocumentView { fields, .. }) = view else { return self.last_hosts.remove(vm).and(None) };
        let mut running_on = fields.get("running_on").and_then(Json::as_array).into_iter().flatten();
        let last = self.last_hosts.get(vm);
        let host = fields.get("host").and_then(Json::as_str);
        // After a start of this node, a VM whose lease has ended still names its last host.
        let to = host.or_else(|| running_on.clone().next().filter(|_| last.is_none())?.as_str());
        let to: Arc<str> = to.filter(|to| last.is_none_or(|last| **last != **to))?.into();
        let from = self.last_hosts.insert(vm.clone(), to.clone())?;
        Some(VmMove { is_stop_confirmed: !running_on.any(|worker| worker.as_str() == Some(&from)), from, to })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::document::{Edit, Write};
    use crate::engine::test_cluster::TestCluster;

    #[test]
    fn the_index_follows_moves_deletions_catch_ups_and_restarts() {
        let mut world = TestCluster::new(2);
        let on = |world: &TestCluster, node, worker| {
            Vec::from_iter(world.replica(node).vms().vms_on(worker).map(ToString::to_string)).join(" ")
        };
        world.partition(&[0], &[1]);
        for (vm, workers) in [("a", json!(["ash"])), ("b", json!(["ash", "oak"])), ("c", json!(["elm"]))] {
            world.put(0, &format!("vms/{vm}"), json!({ "running_on": workers, "note": "fir", "lease_ended": "yew" }));
        }
        world.edit(0, "vms/a", Edit::Unset { field: "lease_ended".into() });
        world.edit(0, "vms/b", Edit::Remove { field: "running_on".into(), value: json!("ash") });
        world.write(0, "vms/c", Write::Delete);
        world.heal();
        world.settle();
        for round in 0..2 {
            for node in 0..2 {
                assert_eq!(["ash", "oak"].map(|worker| on(&world, node, worker)), ["vms/a", "vms/b"], "{round}");
                assert_eq!(Vec::from_iter(world.replica(node).vms().by_worker.keys().map(|it| &**it)), ["ash", "oak"]);
                assert_eq!(Vec::from_iter(world.replica(node).vms().with_ended_lease().map(|it| &**it)), ["vms/b"]);
                world.restart(node, None);
            }
        }
    }
}
