//! What the voters do about VMs whose lease has ended.
//!
//! With automatic failover, a voter takes the VM from its host. With manual failover, the host keeps the VM, so a voter
//! records the end of the lease in the document. The record goes when the lease is renewed or released after all.
//! Either way, the other members learn of the end through a write, and never have to ask.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::document::collections::VM_LEASE_ENDED;
use folkmoot_core::document::{Edit, Write};
use folkmoot_core::engine::paxos::Take;
use serde_json::json;

use super::running::{address, document_name};
use super::{COLLECTION, Vm, VmError, Vms};
use crate::deciding::decide;
use crate::host::Host;
use crate::leases::{LeaseEnd, expired_leases, lease_end, read_lock};

/// The maximum number of VMs about which a voter asks a quorum in one round.
const TIDIED_MAX: usize = 64;

impl<H: Host> Vms<H> {
    /// One round of a voter's work on the leases of VMs. At other members, it does nothing. `quorum_for` says how long
    /// this node has had a quorum. Without a quorum, no host can renew its lease. So each host gets a full lease period
    /// after the quorum returns.
    pub async fn handle_expired_leases(&self, quorum_for: Duration) {
        let mut asked = 0;
        for (id, has_lapsed) in self.leases_to_check(quorum_for) {
            // Each VM is read only when its turn comes, because another voter may have been faster.
            let Ok(vm) = self.get(&id) else { continue };
            let is_taken_back = has_lapsed && vm.failover.is_auto();
            let is_recorded = vm.lease_ended.is_some() && self.lease_end(&vm) == vm.lease_ended;
            // Somebody may hold a lock with this name without running the VM.
            let is_concerned = if has_lapsed { vm.host.is_some() } else { vm.lease_ended.is_some() };
            if !is_concerned || is_recorded && !is_taken_back {
                continue;
            }
            let outcome =
                if is_taken_back { self.take_back(&id).await.map(drop) } else { self.record_lease(&id).await };
            // The host may have renewed in time.
            if let Err(error) = outcome {
                tracing::debug!(vm = id, %error, "left as it is");
            }
            asked += 1;
            if asked == TIDIED_MAX {
                break;
            }
        }
    }

    /// The VMs whose lease has lapsed, each with `true`, and then those that record the end of a lease.
    fn leases_to_check(&self, quorum_for: Duration) -> Vec<(String, bool)> {
        let recorded: Option<Vec<Arc<str>>> = self.host.read_replica(|replica| {
            let may_act = replica.consensus().is_voter(&replica.id().node) && replica.membership().has_quorum();
            may_act.then(|| replica.vms().with_ended_lease().cloned().collect())
        });
        let Some(recorded) = recorded else { return Vec::new() };
        let due = expired_leases(&self.host, COLLECTION).into_iter().filter(|(_, lease)| *lease < quorum_for);
        let mut ids: Vec<(String, bool)> = due.map(|(id, _)| (id, true)).collect();
        ids.extend(recorded.iter().filter_map(|name| Some((name.split_once('/')?.1.to_owned(), false))));
        ids
    }

    /// Takes the VM from its host if this node has seen that the lease expired. If no host runs the VM, returns false
    /// and leaves the lock unchanged, because somebody else may hold it.
    pub async fn take_back(&self, id: &str) -> Result<bool, VmError> {
        let holder = self.host.read_replica(|replica| replica.id().node.to_string());
        let take = Take { holder, lease: Duration::from_secs(1), request: self.host.new_request_id() };
        let Some(decision) = self.get(id)?.lapse(take) else { return Ok(false) };
        decide(&self.host, self.host.new_request_id(), &address(id)?, &decision).await?;
        tracing::warn!(vm = id, "the lease of the VM's host ran out: another worker can run the VM");
        Ok(true)
    }

    /// Writes or removes the record of an ended lease. It asks a quorum first, because this voter may have missed a
    /// renewal. Otherwise two voters could undo each other's writes forever.
    async fn record_lease(&self, id: &str) -> Result<(), VmError> {
        let address = address(id)?;
        let field = VM_LEASE_ENDED.to_owned();
        read_lock(&self.host, address.as_str()).await?;
        let edit = match self.lease_end(&self.get(id)?) {
            Some(end) => Edit::Set { field, value: json!(end) },
            None => Edit::Unset { field },
        };
        Ok(self.host.write_with(|_| vec![(address, Write::Edits(vec![edit]))])?)
    }

    /// Like [`lease_end`], for a VM.
    pub(super) fn lease_end(&self, vm: &Vm) -> Option<LeaseEnd> {
        let now_us = self.host.now().mono_us;
        self.host.read_replica(|replica| lease_end(replica, &document_name(&vm.id), vm.lease_ended, now_us))
    }
}
