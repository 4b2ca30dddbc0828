//! Ends the orders for a VM [before it is deleted](crate::deletion), so that the next VM with its id has none.
//!
//! A node that has not heard of the deletion could then start the old VM, although an operator had stopped or pinned
//! it. So the same decision names the creations of the old VM in the field `deleted_creations`. Each claim tests that
//! field, and the first claim of the next VM removes it.

use std::time::Duration;

use folkmoot_core::document::collections::VM_FAILOVER;
use folkmoot_core::document::view::EXISTENCE_KEY;
use folkmoot_core::document::{Address, EntryRef};
use folkmoot_core::engine::paxos::{Decision, Take};
use serde_json::{Map, Value as Json};

use super::VmError;
use super::failover::PINNED_TO;
use super::namesakes::ORIGIN;
use crate::host::Host;

/// The decided field that tells a deleted VM from a later one with its id.
pub(super) const DELETED_CREATIONS: &str = "deleted_creations";

/// The decided fields that say whether and where a VM may run.
const ORDERS: [&str; 5] = ["host", "migration", "keep_stopped", VM_FAILOVER, PINNED_TO];

/// The decision before the deletion of a VM with these fields. A VM without orders needs none, and so no quorum.
pub(crate) fn last_decision<H: Host>(host: &H, address: &Address, fields: &Map<String, Json>) -> Option<Decision> {
    if !ORDERS.iter().any(|field| fields.contains_key(*field)) {
        return None;
    }
    let tests = ORDERS.map(|field| (field.to_owned(), fields.get(field).cloned())).into();
    let mut set = Vec::from_iter(ORDERS.into_iter().chain([ORIGIN]).map(|field| (field.to_owned(), None)));
    set.push((DELETED_CREATIONS.to_owned(), Some(creations(host, address).into())));
    // Taking the lock proves that no worker has a lease.
    let holder = host.read_replica(|replica| replica.id().node.to_string());
    let take = Take { holder, lease: Duration::from_secs(1), request: host.new_request_id() };
    Some(Decision { tests, set, take: Some(take), release: true, ..Decision::default() })
}

/// Makes a claim fail if this node's VM has been deleted. `fields` are the latest decided fields that the node knows.
pub(super) fn guard_claim<H: Host>(
    host: &H,
    address: &Address,
    fields: &Map<String, Json>,
    claim: &mut Decision,
) -> Result<(), VmError> {
    let deleted = fields.get(DELETED_CREATIONS);
    if let Some(Json::Array(deleted)) = deleted
        && creations(host, address).iter().all(|creation| deleted.contains(creation))
    {
        return Err(VmError::Deleted(address.id().to_owned()));
    }
    claim.tests.push((DELETED_CREATIONS.to_owned(), deleted.cloned()));
    claim.set.push((DELETED_CREATIONS.to_owned(), None));
    Ok(())
}

/// Names each write that has created the VM at this node, by the key of its replica and its seq.
fn creations<H: Host>(host: &H, address: &Address) -> Vec<Json> {
    host.read_replica(|replica| {
        let state = replica.state();
        let name = |entry: EntryRef<'_>| {
            let key = state.replica_table().id(entry.dot.slot()).key();
            Json::from(format!("{key:016x}:{}", entry.dot.seq()))
        };
        let existence = state.document(address.as_str()).and_then(|document| document.cell(EXISTENCE_KEY));
        existence.iter().flat_map(|cell| cell.live_entries()).map(name).collect()
    })
}
