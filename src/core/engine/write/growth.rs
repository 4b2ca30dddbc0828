//! Refuses local writes that would make the state larger than the node's memory allows.
//!
//! The writes of peers and the decisions of the voters are never refused.

use super::WriteError;
use crate::crdt::cell::is_removed_shares;
use crate::crdt::creation;
use crate::document::collections::{self, CollectionProperty, MAILBOXES};
use crate::document::{Address, PlannedOp};
use crate::engine::state::State;

/// A smaller value counts as this size. So a full node still takes the next value of a number or of a short status.
const VALUE_BYTES_MIN: usize = 32;

/// Fails if the ops would grow the state by more than `room` [bytes](State::bytes).
pub(super) fn check(planned: &[(&Address, PlannedOp)], state: &State, room: usize) -> Result<(), WriteError> {
    let added = |(_, op): &(&Address, PlannedOp)| op.value.as_ref().map_or(0, |value| size(&op.key, value));
    if planned.iter().map(added).sum::<usize>() <= room {
        return Ok(());
    }
    // A removal must always work, and its copies of shares are freed soon.
    let counted =
        || planned.iter().filter(|(address, op)| !is_essential(address, state) && !is_removed_shares(&op.key));
    let freed: usize = counted().map(|(address, op)| freed_by(address, op, state)).sum();
    if counted().map(added).sum::<usize>() <= room + freed { Ok(()) } else { Err(WriteError::MemoryFull) }
}

fn freed_by(address: &Address, op: &PlannedOp, state: &State) -> usize {
    let cell = state.document(address.as_str()).and_then(|document| document.cell(&op.key));
    let entries = cell.into_iter().flat_map(|cell| cell.entries());
    let replaced = entries.filter(|entry| op.supersedes.contains(&entry.dot));
    replaced.filter_map(|entry| entry.value).map(|value| size(&op.key, value)).sum()
}

/// True if the cluster needs this document to keep running, or to finish the work that it has accepted.
fn is_essential(address: &Address, state: &State) -> bool {
    match address.collection() {
        // A receiver that cannot acknowledge would get the same messages again.
        MAILBOXES if address.id().starts_with("acknowledged/") => true,
        collection if CollectionProperty::Bulk.holds_for(collection) => state.is_visible(address.as_str()),
        collection => collections::find(collection).is_some(),
    }
}

fn size(key: &[u8], value: &[u8]) -> usize {
    // The ids of an edit do not count, so that it can replace a value of the same size.
    key.len() + creation::split_creation_ids(key, value).1.len().max(VALUE_BYTES_MIN)
}
