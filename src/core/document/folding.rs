//! Plans the compaction of all counters in a document. In each counter, the shares (the counts of single replicas) of
//! forgotten members and of starts that have ended are [folded](fold) into one entry. A share that comes
//! back after that is [taken over](late).

use super::view::{EXISTENCE_KEY, exists, for_each_field};
use super::{Document, PlannedOp, Schema, reading};
use crate::clock::{ReplicaId, ReplicaTable};
use crate::crdt::counter::fold::{self, FinalShares};
use crate::crdt::counter::late::{self, UnsentShare};
use crate::crdt::{FieldKind, map};

/// The ops for each counter that has something to fold. Those of one counter belong in one transaction.
pub fn plan_folds(
    document: &Document,
    schema: &Schema,
    table: &ReplicaTable,
    until: FinalShares<'_>,
) -> Vec<Vec<PlannedOp>> {
    let mut plans = Vec::new();
    if !exists(document) {
        return plans;
    }
    for_each_field(document, table, |field, seen| {
        // A fold is a write, so it would renew a time to live.
        let has_ttl = schema.field(schema.current_name(field)).is_some_and(|declared| declared.ttl_ms.is_some());
        // Readers see the cells under all names of a renamed field as one counter.
        if has_ttl || schema.names(field).any(|name| name != field && document.cells_of(name).next().is_some()) {
            return;
        }
        if seen.iter().all(|cell| cell.kind == FieldKind::Map) {
            plans.extend(
                map::keys(&seen).iter().map(|(key, seen)| fold::plan(document, (field, Some(key)), seen, until)),
            );
        } else {
            plans.push(fold::plan(document, (field, None), &seen, until));
        }
    });
    plans.retain(|ops| !ops.is_empty());
    // No node may apply a fold before the creation of its document (rule R1). An upsert would take the fold for one
    // that a deletion has cancelled, and remove it.
    let creations = || document.cell(EXISTENCE_KEY).into_iter().flat_map(|cell| cell.live_entries());
    for op in plans.iter_mut().filter_map(|ops| ops.first_mut()) {
        op.supersedes.extend(creations().map(|entry| entry.dot));
    }
    plans
}

/// The ops with which the replica `me` takes over the `late` shares of a document, which are sorted by their cells.
pub fn plan_takeovers(
    document: &Document,
    table: &ReplicaTable,
    late: &[UnsentShare],
    me: ReplicaId,
    next_seq: u64,
) -> Vec<PlannedOp> {
    let mut ops = Vec::new();
    for shares in late.chunk_by(|a, b| a.key == b.key) {
        let seen = match shares[0].place() {
            (field, None) => reading::cells(document, field, table),
            (field, Some(key)) => map::cells_of_key(document, field, key, table),
        };
        ops.extend(late::take_over(&seen, shares, me, next_seq));
    }
    ops
}
