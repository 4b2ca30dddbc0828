//! Compares the workers that could take a VM by the room that they have for it.

use std::cmp::Reverse;

use folkmoot_contract::{VmStandby, VmStandbys};
use folkmoot_fleet::Host;
use folkmoot_fleet::vms::{COLLECTION, Vm, VmError};
use folkmoot_fleet::workers::{Resources, Worker};

use crate::fleet::capacity::Capacities;
use crate::fleet::vms::Vms;
use crate::fleet::workers::{Workers, resources_of};

impl Vms {
    /// The standbys that are alive and have room for the VM, the one with the most free memory first.
    #[doc(hidden)]
    pub fn standbys(&self, id: &str) -> Result<VmStandbys, VmError> {
        let vm = self.0.get(id)?;
        let workers = Workers::of(&self.0.host);
        let waiting = vm.standbys.iter().filter(|worker| vm.host.as_ref() != Some(worker));
        let active = waiting.filter_map(|worker| workers.get(worker).ok()).filter(Worker::is_active);
        let mut standbys = Vec::from_iter(active.map(|worker| self.room_on(&worker, &vm)));
        standbys.retain(|standby| vm.size.and_then(|size| standby.lacks(size)).is_none());
        standbys.sort_by_key(|standby| Reverse(standby.room_mb));
        Ok(VmStandbys { standbys })
    }

    /// Fails if the VM would not fit on the worker, after all VMs that are on their way there.
    pub(super) fn check_room(&self, vm: &Vm, to: &str) -> Result<(), VmError> {
        let (Some(size), Ok(worker)) = (vm.size, Workers::of(&self.0.host).without_figures(to)) else { return Ok(()) };
        let mut room = self.room_on(&worker, vm);
        for (id, resolved) in self.0.host.documents(COLLECTION, None).filter(|(id, _)| *id != vm.id) {
            let other = Vm::of(&id, &resolved.view.fields, Vec::new());
            if other.migration.is_some_and(|migration| migration.to == to) {
                room.take(&other.size.map(Resources::from).unwrap_or_default());
            }
        }
        let Some(resource) = room.lacks(size) else { return Ok(()) };
        Err(VmError::NoRoom {
            id: vm.id.clone(),
            worker: to.to_owned(),
            resource: resource.to_owned(),
            needed: Resources::from(size).get(resource),
            free: room.free.get(resource),
        })
    }

    /// What the other VMs and the reservations leave of a worker.
    fn room_on(&self, worker: &Worker, vm: &Vm) -> VmStandby {
        let measured_mb = || Some(worker.figures.get("memory_total_bytes")?.as_u64()? >> 20);
        let total_mb = worker.capacity.0.get("memory_mb").copied().or_else(measured_mb).unwrap_or_default();
        let room_mb = i64::try_from(total_mb).unwrap_or(i64::MAX);
        let mut room = VmStandby { worker: worker.id.clone(), room_mb, free: worker.capacity.clone() };
        let names = self.0.host.read_replica(|replica| Vec::from_iter(replica.vms().vms_on(&worker.id).cloned()));
        for id in names.iter().filter_map(|name| Some(name.split_once('/')?.1)).filter(|id| *id != vm.id) {
            room.take(&self.0.get(id).ok().and_then(|other| other.size).map(Resources::from).unwrap_or_default());
        }
        let placements = Capacities::of(&self.0.host).read(&worker.id).map(|capacity| capacity.placements().0);
        for placed in placements.iter().flatten().filter(|placed| !placed.thing.starts_with("vms/")) {
            room.take(&resources_of(&placed.amounts));
        }
        room
    }
}
