//! Accounts for VMs that use a worker's resources without a reservation, because they started before the worker got a
//! limit.
//!
//! Such a VM gets no reservation later, because that could fail, or could race with its stop. Instead, a node subtracts
//! the VM's size from the free capacity whenever it asks for a share of the capacity or makes a reservation. Tasks have
//! no reservations either, and are subtracted in the same way.

use folkmoot_core::engine::Replica;

use super::{Amounts, Capacity, CapacityError, Placed};
use crate::vms::Vm;
use crate::workers::Resources;

/// The limited resources that running VMs use without a reservation. The VM `thing` is left out.
pub(super) fn unreserved_usage(replica: &Replica, capacity: &Capacity, thing: &str) -> Amounts {
    usage_beyond(replica, &capacity.worker, &capacity.escrow.limits, &capacity.placements().0, thing)
}

fn usage_beyond(replica: &Replica, worker: &str, limits: &Amounts, placements: &[Placed], thing: &str) -> Amounts {
    let mut sum = Amounts::default();
    for name in replica.vms().vms_on(worker).filter(|name| ***name != *thing) {
        let vm = replica.view(name).map(|view| Vm::of(name, &view.fields, Vec::new()));
        let Some(size) = vm.filter(|vm| vm.running_on.contains(worker)).and_then(|vm| vm.size) else {
            continue;
        };
        let is_reserved = |resource| placements.iter().any(|it| it.thing == **name && it.amounts.has(resource));
        let used = [("cpus", u64::from(size.cpus)), ("memory_mb", size.memory_mb)].into_iter();
        let used = used.filter(|(resource, _)| limits.has(resource) && !is_reserved(*resource));
        sum = sum.plus(&used.collect());
    }
    sum
}

/// The capacity of a worker, and the part of it that reservations and VMs leave to tasks. What the worker has `declared`
/// counts until it has limits.
pub fn room_for_tasks(
    replica: &Replica,
    worker: &str,
    declared: Resources,
    capacity: Option<Capacity>,
) -> (Resources, Resources) {
    let capacity = capacity.filter(|capacity| capacity.escrow.limits.iter().next().is_some());
    let limits = capacity.as_ref().map_or_else(|| declared.0.into_iter().collect(), |it| it.escrow.limits.clone());
    let placements = capacity.map(|capacity| capacity.placements().0).unwrap_or_default();
    let reserved: Amounts = placements.iter().map(|placed| &placed.amounts).sum();
    let room = limits.minus(&reserved).minus(&usage_beyond(replica, worker, &limits, &placements, ""));
    [limits, room].map(|it| Resources(it.iter().map(|(name, amount)| (name.to_owned(), amount)).collect())).into()
}

/// Fails if the placement needs resources that VMs use without a reservation, or that `tasks` use. A thing can always shrink.
pub(super) fn check_room(
    replica: &Replica,
    capacity: &Capacity,
    thing: &str,
    amounts: &Amounts,
    tasks: &Resources,
) -> Result<(), CapacityError> {
    let of_tasks = tasks.0.clone().into_iter().filter(|(resource, _)| capacity.escrow.limits.has(resource));
    let occupied = unreserved_usage(replica, capacity, thing).plus(&of_tasks.collect());
    if occupied.is_nothing() {
        return Ok(());
    }
    let placed: Amounts = capacity.placements().0.iter().filter(|it| it.thing == thing).map(|it| &it.amounts).sum();
    let needed = amounts.minus(&placed);
    let free = capacity.escrow.limits.minus(&capacity.used()).minus(&occupied);
    match occupied.iter().find(|(resource, _)| needed.get(resource) > free.get(resource)) {
        Some((resource, occupied)) => {
            let needed = needed.get(resource);
            let free = free.get(resource);
            Err(CapacityError::Occupied { resource: resource.to_owned(), needed, free, occupied })
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::engine::test_cluster::TestCluster;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_running_vm_without_a_reservation_takes_room_on_its_worker() {
        let mut net = TestCluster::new(1);
        for (id, cpus, worker, runs) in
            [("old", 5, "ash", true), ("reserved", 1, "ash", true), ("ended", 2, "ash", false), ("far", 2, "oak", true)]
        {
            let size = json!({ "cpus": cpus, "memory_mb": 9 });
            let running_on = Vec::from_iter(runs.then_some(worker));
            let fields = json!({ "size": size, "running_on": running_on, "running_under": { worker: 1 } });
            net.put(0, &format!("vms/{id}"), fields);
        }
        let settled = json!({ "a/b": { "vms/reserved": { "n": 1, "amounts": { "cpus": 1 } } } });
        let fields = json!({ "escrow": { "limits": { "cpus": 8 }, "settled": settled } });
        let capacity = Capacity::of("ash", fields.as_object().unwrap(), false).unwrap();
        let check = |thing, cpus| {
            check_room(net.replica(0), &capacity, thing, &[("cpus", cpus)].into_iter().collect(), &Resources::default())
        };
        assert_eq!([check("job", 2), check("vms/old", 5), check("vms/reserved", 3)], [Ok(()), Ok(()), Ok(())]);
        let refused = CapacityError::Occupied { resource: "cpus".into(), needed: 3, free: 2, occupied: 5 };
        assert_eq!(check("job", 3), Err(refused));
    }
}
