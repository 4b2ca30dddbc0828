//! The capacity that the run of a VM reserves on its worker.
//!
//! The report of the stop releases it. But a run can also end without one: its start may fail half-way, or the VM may
//! be deleted while its worker is cut off. So each host keeps comparing the reservations that it has made for runs with
//! the VMs. It never touches a reservation that somebody has made by hand.

use folkmoot_core::engine::hooks::Mutant;
use serde_json::{Map, Value as Json};

use super::failover::mode_in;
use super::running::{address, document_name};
use super::{COLLECTION, Vm, VmError, Vms};
use crate::capacity::{Amounts, Capacities, Capacity, CapacityError, Placed};
use crate::deciding::read_decided;
use crate::host::{Host, read_fields};
use crate::leases::{lease_end, read_lock};

/// Whether a run still needs its reservation.
enum Usage {
    /// It does, until a document changes or a quorum returns.
    Used,
    /// It does, but that can end without a change of any document.
    Temporary,
    Unused,
}

impl<H: Host> Vms<H> {
    /// Reserves capacity for the VM on the worker. Returns the reservation only if it is new.
    pub(super) async fn reserve_capacity(&self, vm: &Vm, worker: &str) -> Result<Option<Placed>, VmError> {
        let capacity = Capacities::on(self.host.clone());
        let read = match capacity.read_enforced(worker).await {
            Err(CapacityError::NoWorker(_)) => return Ok(None),
            read => read?,
        };
        let has_size = |(fields, _): (Map<String, Json>, _)| fields.get("size").is_some_and(|size| !size.is_null());
        if vm.size.is_none() && read_fields(&self.host, &address(&vm.id)?).is_some_and(has_size) {
            return Err(VmError::UnknownSize);
        }
        let size =
            vm.size.map_or_else(Vec::new, |size| vec![("cpus", u64::from(size.cpus)), ("memory_mb", size.memory_mb)]);
        let wanted: Amounts = size.into_iter().filter(|(resource, _)| read.escrow.limits.has(resource)).collect();
        if wanted.is_nothing() {
            return Ok(None);
        }
        let placed = capacity.place_for_run(worker, &document_name(&vm.id), &wanted).await?;
        let was_there = |before: &Placed| before.thing == placed.thing && before.by == placed.by;
        let is_new = !read.placements().0.iter().any(was_there);
        Ok(Some(placed).filter(|_| is_new))
    }

    /// Releases the reservation of a VM. After a failure, the VM still counts as stopped, and the node that has made
    /// the reservation releases it later.
    pub(super) async fn release_capacity(&self, id: &str, worker: &str) {
        match Capacities::on(self.host.clone()).release_in_memory(worker, &document_name(id)).await {
            Ok(_) | Err(CapacityError::NoWorker(_)) => {}
            Err(error) => tracing::warn!(id, worker, %error, "cannot release the room of a stopped VM"),
        }
    }

    /// Releases what this host has reserved for runs that never began, or that have ended without a report. Returns
    /// false if the call must be repeated even if no document changes.
    pub async fn release_unused_capacity(&self, read: &Capacity) -> Result<bool, CapacityError> {
        let capacity = Capacities::on(self.host.clone());
        let is_starting = |placed: &Placed| self.host.escrow_accounts().is_starting(&placed.thing);
        let is_for_run = |placed: &Placed| placed.for_run || self.host.planted(Mutant::AnyRoomFreed);
        let mut is_complete = true;
        for placed in read.placements().0.iter().filter(|it| is_for_run(it) && capacity.is_of_this_host(it)) {
            let usage = if is_starting(placed) { Usage::Temporary } else { self.usage(placed, &read.worker).await? };
            match usage {
                Usage::Used => {}
                _ if self.host.planted(Mutant::RoomNotFreed) => {}
                // A start may have begun while the voters were asked.
                Usage::Unused if !is_starting(placed) => capacity.release_own(&read.worker, placed).await?,
                Usage::Unused | Usage::Temporary => is_complete = false,
            }
        }
        Ok(is_complete)
    }

    /// Checks the local document first, and then asks a quorum.
    async fn usage(&self, placed: &Placed, worker: &str) -> Result<Usage, CapacityError> {
        let Some((COLLECTION, id)) = placed.thing.split_once('/') else { return Ok(Usage::Used) };
        if self.host.planted(Mutant::RoomFreedEarly) {
            return Ok(Usage::Unused);
        }
        let runs = self.get(id).is_ok_and(|vm| vm.running_on.contains(worker));
        if runs || !self.host.read_replica(|replica| replica.membership().has_quorum()) {
            return Ok(Usage::Used);
        }
        // A process may have got the lock, and then died before it marked the VM as running.
        let decided = read_decided(&self.host, &address(id)?).await?;
        if decided.fields.get("host").and_then(Json::as_str) != Some(worker) {
            return Ok(Usage::Unused);
        }
        let is_deleted = matches!(self.get(id), Err(VmError::NotFound(_)));
        // With manual failover, a VM may outlive its lease.
        if !is_deleted || !mode_in(&decided.fields).is_auto() {
            return Ok(Usage::Used);
        }
        // The voters never take a deleted VM from its host, so only the lease tells whether it may still run.
        Ok(if self.has_lease_ended(&placed.thing).await { Usage::Unused } else { Usage::Temporary })
    }

    async fn has_lease_ended(&self, name: &str) -> bool {
        let Ok(lock) = read_lock(&self.host, name).await else { return false };
        let now_us = self.host.now().mono_us;
        lock.held.is_none() || self.host.read_replica(|replica| lease_end(replica, name, None, now_us).is_some())
    }
}
