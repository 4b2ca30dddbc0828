//! Keeps a removed `text` or `json` value from coming back when another node edits it concurrently with the removal.
//!
//! An edit often stores the whole value, so it would survive the removal with all the old content. Therefore each value
//! has a *generation*: an entry with an id, which only a creation and a plain put write. Each other writer stores a
//! *tie*: an entry with the ids of the generations that it saw. If none of these generations is left, readers ignore
//! all entries of that writer. Entries without a tie always count: the writer of a generation stores none, and neither
//! did version 0.2.
//!
//! A field may still have an *older value* of another type, from before the schema declared it as `text` or `json`. The
//! first edit leaves that value in place, as the first generation. The id of this generation is a hash of the value's
//! dots, and is odd. Other ids are even.
//!
//! ```text
//! generation, tie   the kind `bytes` u8 | id u64…
//! ```

use std::collections::BTreeSet;

use serde_json::Value as Json;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{AutomergeCells, CHANGES, SuffixedCellOp};
use crate::crdt::field::{TypedCell, state_of};
use crate::crdt::plan::OpCollector;
use crate::crdt::{CellOp, CellState, FieldKind, LiveEntry, Value};

/// The `sub` of the cell with the generations.
pub const GENERATIONS: &[u8] = b"@";
/// The `sub` of the cell with the ties.
pub const TIES: &[u8] = b"&";
/// An entry has at most this many ids. Each concurrent creation adds one. Edits that know only dropped ids are
/// overruled, and go to the ledger.
const IDS_MAX: usize = 256;

fn encode(ids: &BTreeSet<u64>) -> Vec<u8> {
    Value::Bytes(ids.iter().take(IDS_MAX).copied().flat_map(u64::to_le_bytes).collect()).encode()
}

fn ids<'a>(entry: &LiveEntry<'a>) -> impl Iterator<Item = u64> + use<'a> {
    entry.value.get(1..).unwrap_or_default().as_chunks().0.iter().copied().map(u64::from_le_bytes)
}

fn is_of_older_value(id: u64) -> bool {
    id % 2 == 1
}

/// The ids that a new edit depends on.
pub(super) fn known_ids(seen: &[TypedCell<'_>], kind: FieldKind) -> BTreeSet<u64> {
    let generations = state_of(seen, kind, GENERATIONS);
    let ties = state_of(seen, kind, TIES);
    generations
        .live
        .iter()
        .flat_map(ids)
        .chain(ties.live.iter().flat_map(ids).filter(|id| is_of_older_value(*id)))
        .collect()
}

/// The id of the value that the field has in other types than `kind`.
pub(super) fn id_of_older_value(seen: &[TypedCell<'_>], kind: FieldKind) -> Option<u64> {
    let entries = seen.iter().filter(|cell| cell.kind != kind).flat_map(|cell| &cell.state.live);
    let hashes = entries.map(|entry| xxh3_64_with_seed(&entry.replica.to_bytes(), entry.dot.seq()));
    hashes.reduce(u64::wrapping_add).map(|id| id | 1)
}

/// True if this cell has the ties of a value. Call [`hide_overruled`] before you read such a value.
pub fn has_ties(cell: &TypedCell<'_>) -> bool {
    cell.kind.is_collaborative() && cell.sub == TIES
}

/// Hides the edits whose generations were removed, and an older value that the edits contain.
pub fn hide_overruled(seen: &mut [TypedCell<'_>], kind: FieldKind) {
    let ties = state_of(seen, kind, TIES).live;
    let generations: BTreeSet<u64> = state_of(seen, kind, GENERATIONS).live.iter().flat_map(ids).collect();
    let older = id_of_older_value(seen, kind);
    let is_contained = ties.iter().flat_map(ids).any(|id| Some(id) == older);
    // If a node without the schema has changed the older value, the edits stay, and its value is their sibling.
    let is_changed = older.is_some() && !is_contained;
    let mut overruled = Vec::new();
    for tie in &ties {
        let holds =
            ids(tie).any(|id| generations.contains(&id) || Some(id) == older || is_changed && is_of_older_value(id));
        if !holds {
            overruled.push(tie.replica);
        }
    }
    for cell in seen {
        if cell.kind != kind {
            if is_contained {
                cell.hidden.extend(cell.state.live.drain(..));
            }
        } else if cell.sub != GENERATIONS {
            cell.hidden.extend(cell.state.live.iter().filter(|entry| overruled.contains(&entry.replica)));
            cell.state.live.retain(|entry| !overruled.contains(&entry.replica));
        }
    }
}

/// Adds a generation or a tie with these ids to `changes`. Removes the ties of writers that have no entry left.
pub(super) fn tie_to_generations(
    plan: &OpCollector<'_>,
    seen: &[TypedCell<'_>],
    kind: FieldKind,
    mut ids: BTreeSet<u64>,
    writes_generation: bool,
    changes: &mut Vec<SuffixedCellOp>,
) {
    let me = plan.writer.id();
    let cells = AutomergeCells::of(seen, kind);
    let is_replaced = |entry: &LiveEntry<'_>| changes.iter().any(|(_, change)| change.supersedes.contains(&entry.dot));
    let left = || cells.entries().chain(&cells.previous.live).filter(|entry| !is_replaced(entry));
    let generations = state_of(seen, kind, GENERATIONS);
    let ties = state_of(seen, kind, TIES);
    let is_over = |tie: &&LiveEntry<'_>| tie.replica == me || left().all(|entry| entry.replica != tie.replica);
    let mut supersedes: Vec<_> = ties.live.iter().filter(is_over).map(|tie| tie.dot).collect();
    if writes_generation {
        if ids.is_empty() {
            ids.insert(plan.writer.versioning.new_id(me, plan.name.as_bytes()) & !1);
        }
        changes.push((GENERATIONS, generations.replace(encode(&ids))));
        changes.extend((!supersedes.is_empty()).then_some((TIES, CellOp { value: None, supersedes })));
        return;
    }
    // The generations are in other cells, so they stay. But no node applies the edit before them (rule R1).
    let older = seen.iter().filter(|cell| cell.kind != kind).flat_map(|it| it.state.live.iter().chain(&it.hidden));
    supersedes.extend(generations.live.iter().chain(older.take(1)).map(|entry| entry.dot).chain(ties.tombstones));
    changes.push((TIES, CellOp { value: Some(encode(&ids)), supersedes }));
}

/// The edits of a `text` or `json` field that lost against a removal. Each comes with its newest entry, and with the
/// value that it gave. Of a large value, only the written parts are left.
pub fn overruled_edits<'a>(
    seen: &[TypedCell<'a>],
    is_wanted: &dyn Fn(&LiveEntry<'_>) -> bool,
) -> Vec<(LiveEntry<'a>, Json)> {
    let mut edits = Vec::new();
    for ties in seen.iter().filter(|cell| has_ties(cell)) {
        let Some(newest) = ties.hidden.iter().max_by_key(|tie| tie.rank()) else { continue };
        if !is_wanted(newest) {
            continue;
        }
        let cells = AutomergeCells {
            snapshots: hidden_state_of(seen, ties.kind, b""),
            changes: hidden_state_of(seen, ties.kind, CHANGES),
            ..AutomergeCells::default()
        };
        let value = ties.kind.as_collaborative().map(|rules| rules.read_overruled(&cells));
        edits.push((*newest, value.unwrap_or_default()));
    }
    edits
}

/// The hidden entries of one cell, as if they were its live ones.
fn hidden_state_of<'a>(seen: &[TypedCell<'a>], kind: FieldKind, sub: &[u8]) -> CellState<'a> {
    let Some(cell) = seen.iter().find(|cell| cell.kind == kind && cell.sub == sub) else { return CellState::default() };
    CellState { live: cell.hidden.iter().copied().collect(), ..CellState::default() }
}
