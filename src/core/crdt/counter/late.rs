//! Counts the increments that a [forgotten](crate::engine::members::forgetting) host had not sent, when an operator
//! brings them back.
//!
//! A share is the sum of all increments of its writer, so it replaces the share that the cluster had. But the cluster
//! has stopped waiting for this writer, and may have [folded](super::fold) that share, or removed it without keeping a
//! copy. The new share is then *late*, and would count the earlier increments again. So the node that brings it back
//! *takes it over*: one op removes the late share, and adds only its growth to the node's own share.

use super::fold::{self, FoldMarks};
use super::{
    CounterAssignment, Share, ShareOrigin, assignment_rank, cell_at, kind_of_cell, net, own_share, read_copies,
    removal_key_for_shares,
};
use crate::clock::{Clock, Dot, ReplicaId, ReplicaTable};
use crate::crdt::cell::{CellKey, CellLookup, CellRef, PlannedOp};
use crate::crdt::field::{TypedCell, live_state_of};
use crate::crdt::kind::FieldKind;
use crate::crdt::live::{CellState, LiveEntry};
use crate::crdt::value::Value;

/// A share of a counter that the cluster lacks, and whose writer it no longer waits for.
#[derive(Clone, Debug)]
pub struct UnsentShare {
    /// The key of the counter's cell.
    pub key: Vec<u8>,
    /// The op that has written the share.
    pub dot: Dot,
    /// The number of the mark that names the writer.
    pub mark: u64,
    /// True if the share must be taken over.
    pub is_late: bool,
    share: Share,
    /// True if the cluster has none of its increments.
    is_new: bool,
    /// The last version of the share that the cluster has got.
    received: Option<Share>,
}

impl UnsentShare {
    /// The unsent shares in a cell. `live` is the document as the cluster has it, with the clock `received`.
    pub(crate) fn all_in(
        cell: CellRef<'_>,
        live: &dyn CellLookup,
        received: &Clock,
        marks: &FoldMarks,
        table: &ReplicaTable,
    ) -> Vec<Self> {
        let Some((kind, _)) = removal_key_for_shares(cell.key) else { return Vec::new() };
        let mut shares = Vec::new();
        for entry in &CellState::of(cell, table).live {
            let is_unsent = Value::is_count(entry.value) && !received.covers(entry.dot);
            let Some(mark) = marks.of_replica(&entry.replica).filter(|_| is_unsent) else { continue };
            let share = Share::of(kind, entry);
            let is_new = share.origin.is_some_and(|origin| origin.seq > received.get(entry.dot.slot()));
            let key = cell.key.to_vec();
            let unsent = Self { key, dot: entry.dot, mark, is_late: false, share, is_new, received: None };
            shares.push(Self { is_late: unsent.would_be_late_in(live), ..unsent });
        }
        shares
    }

    /// The field of the counter, and its key if the field is a map.
    pub fn place(&self) -> (&str, Option<&str>) {
        let field = CellKey::decode(&self.key).map(|key| key.field).unwrap_or_default();
        (field, kind_of_cell(&self.key).and_then(|(_, key)| key))
    }

    /// True if nothing tells the unsent increments from those that the cluster has. None of them counts then.
    pub fn is_uncertain(&self) -> bool {
        self.is_late && !self.is_new && self.received.is_none()
    }

    /// Notes the last op in this cell that the cluster has got from the writer.
    pub fn set_received(&mut self, dot: Dot, value: &[u8]) {
        self.received = Some(Share { version: 2 * dot.seq() + 1, net: net(value), origin: None, ..self.share });
    }

    /// True if a plain merge into this document would count some increments twice, or lose them to the next fold.
    pub(crate) fn would_be_late_in(&self, live: &dyn CellLookup) -> bool {
        let Some((kind, removal_key)) = removal_key_for_shares(&self.key) else { return false };
        let cell = cell_at(live, &self.key);
        let is_earlier_version = |dot: Dot, value: &[u8]| dot.slot() == self.dot.slot() && Value::is_count(value);
        if cell.entries().any(|entry| entry.value.is_some_and(|value| is_earlier_version(entry.dot, value))) {
            return false;
        }
        let removed = read_copies(cell_at(live, &removal_key).packed);
        let has_copy = removed.iter().any(|copy| copy.writer == self.share.writer && self.share.continues(copy));
        self.mark <= fold::last_folded(kind, cell, &removed) || !self.is_new && !has_copy
    }
}

/// The op with which the replica `me` takes over the `late` shares of one cell. `seen` are the cells of the counter.
pub(crate) fn take_over(
    seen: &[TypedCell<'_>],
    late: &[UnsentShare],
    me: ReplicaId,
    next_seq: u64,
) -> Option<PlannedOp> {
    let key = &late.first()?.key;
    let cell = seen.iter().find(|cell| cell.key == key.as_slice())?;
    let assignment = winning_assignment(seen, cell.kind);
    let mut counted = read_copies(cell.removed);
    counted.extend(late.iter().filter_map(|late| late.received));
    let certain = Vec::from_iter(late.iter().filter(|late| !late.is_uncertain()).map(|late| late.share));
    let growth = assignment.count(&certain, &counted) - assignment.value;
    let mut op = if growth == 0 {
        PlannedOp { key: key.clone(), value: None, supersedes: Vec::new() }
    } else {
        own_share(&cell.state, ShareOrigin::new(me, next_seq), growth).with_key(key.clone())
    };
    op.supersedes.extend(late.iter().map(|late| late.dot));
    Some(op)
}

fn winning_assignment(seen: &[TypedCell<'_>], kind: FieldKind) -> CounterAssignment {
    let register = live_state_of(seen, FieldKind::Contested).into_iter().flat_map(|register| &register.live);
    let winner = register.max_by_key(|entry: &&LiveEntry<'_>| assignment_rank(seen, kind, entry));
    winner.and_then(|entry| CounterAssignment::decode(entry.value)).unwrap_or_default()
}
