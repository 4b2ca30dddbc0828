//! Hides the documents that `ttl_delete` has expired from requests, before a sweep finds them. A request that meets
//! such a document writes its mark, so that the document stays away after a restart, and at other nodes.

use folkmoot_core::document::Address;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::upkeep::UpkeepHost;
use folkmoot_fleet::upkeep::expiry::RequestExpiry;

use super::DataNode;
use super::snapshot::DocumentCopy;
use super::write::{DocumentWrite, WriteError};

/// Marking this many documents holds the replica's lock for about a millisecond.
const MARKS_AT_ONCE: usize = 128;

/// True if the time to live of this document has ended, and no mark hides it yet.
pub(super) fn is_due(node: &DataNode, replica: &Replica, name: &str) -> bool {
    if !replica.schemas().of(collection_of(name)).0.ttl_delete {
        return false;
    }
    let Some(document) = replica.state().document(name) else { return false };
    RequestExpiry::now(node, replica).is_some_and(|expiry| expiry.is_due(replica, name, document))
}

/// The test for the documents whose names start with `scope`. `None` if none of them can expire now.
pub(super) fn of_scope(node: &DataNode, replica: &Replica, scope: &str) -> Option<RequestExpiry> {
    let schemas = replica.schemas();
    let has_ttl_delete = match scope.split_once('/') {
        Some((collection, _)) => schemas.of(collection).0.ttl_delete,
        None => schemas.active().any(|(collection, schema)| schema.ttl_delete && collection.starts_with(scope)),
    };
    if has_ttl_delete { RequestExpiry::now(node, replica) } else { None }
}

/// Takes the copies of expired documents out of `copies`, and marks these documents.
pub(super) fn remove_due(node: &DataNode, expiry: &RequestExpiry, copies: &mut Vec<DocumentCopy>) {
    let mut unchecked = std::mem::take(copies).into_iter();
    while unchecked.len() > 0 {
        let replica = node.inner.replica.read();
        let mut due = Vec::new();
        for (name, document) in unchecked.by_ref().take(MARKS_AT_ONCE) {
            if expiry.is_due(&replica, &name, &document) {
                due.extend(Address::parse(&name));
            } else {
                copies.push((name, document));
            }
        }
        drop(replica);
        mark(node, due);
    }
}

/// Marks these documents, unless they were renewed meanwhile. A node that cannot write marks nothing, but its readers
/// still hide the documents.
pub(super) fn mark(node: &DataNode, mut addresses: Vec<Address>) {
    if addresses.is_empty() || !node.can_write() {
        return;
    }
    let still_due = |replica: &mut Replica, _| {
        addresses.retain(|address| is_due(node, replica, address.as_str()));
        addresses
    };
    if let Err(error) = node.remove_with(still_due, Replica::expire) {
        tracing::debug!(%error, "expired documents have no mark yet");
    }
}

/// The expired documents among those that `writes` change.
pub(super) fn due_for(node: &DataNode, replica: &Replica, writes: &[DocumentWrite]) -> Vec<Address> {
    let mut due = Vec::new();
    for DocumentWrite { address, .. } in writes {
        if is_due(node, replica, address.as_str()) {
            due.push(address.clone());
        }
    }
    // A transaction may write a document twice.
    due.sort_unstable_by(|a, b| a.as_str().cmp(b.as_str()));
    due.dedup();
    due
}

/// Marks the expired documents among those that `writes` change, so that the writes and their conditions find none.
pub(super) fn mark_before(
    node: &DataNode,
    replica: &mut Replica,
    writes: &[DocumentWrite],
    now: Now,
) -> Result<(), WriteError> {
    let due = due_for(node, replica, writes);
    replica.expire(&due, now).map_err(|error| WriteError::of(&[], error))
}
