//! The context in which a field type *plans* a write, that is, turns a request such as "increment by 3" into ops
//! without applying them. Through an [`OpCollector`], the type looks up the cells of the document, and appends its ops.

use serde_json::Value as Json;

use super::ancestry::Versioning;
use super::cell::{CellKey, CellLookup, PlannedOp};
use super::collaborative::HistoryRules;
use super::counter::{self, CountError};
use super::field::{TypedCell, can_continue_from_entry, continues_from, live_state_of};
use super::kind::FieldKind;
use super::live::{CellOp, CellState, LiveEntry};
use super::map;
use super::value::{VALUE_BYTES_MAX, within_depth};
use crate::clock::{ReplicaId, ReplicaTable, Slot};

/// The maximum nesting depth of a value. Every common JSON parser accepts more.
pub const DEPTH_MAX: usize = 64;

/// The author of a write that is being planned: the local replica, and the facts about its current transaction.
#[derive(Clone, Copy, Debug)]
pub struct WriteAuthor<'a> {
    pub replica_table: &'a ReplicaTable,
    pub me: Slot,
    pub versioning: Versioning<'a>,
    /// If true, the removal of a counter stores no copies of its shares. This is for writes that are too large
    /// otherwise.
    pub is_size_limited: bool,
    pub histories: HistoryRules,
}

impl WriteAuthor<'_> {
    pub fn id(&self) -> ReplicaId {
        *self.replica_table.id(self.me)
    }

    /// True if the current transaction has written this entry, whose dot is therefore not final.
    pub(super) fn is_provisional(&self, entry: &LiveEntry<'_>) -> bool {
        entry.dot.slot() == self.me && entry.dot.seq() >= self.versioning.next_seq
    }
}

/// The reason why a field's CRDT type refuses a write, such as a removal from a grow-only set. The caller adds the name
/// of the field, and drops the ops of the write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CrdtRefusal {
    Count(CountError),
    GrowOnly,
    AlreadyWritten,
    TooLong { what: &'static str, len: usize, max: usize },
    TooDeep,
}

/// Collects the ops for the write of one field, or of one key of a map. It gives the field's type the document to read
/// and the identity of the writer, and the type appends its ops to `out`.
#[derive(Debug)]
pub struct OpCollector<'p> {
    pub name: &'p str,
    /// The map key, if this plan writes one key of a map.
    pub key: Option<&'p str>,
    /// The value that readers see while the field is missing.
    pub default: Option<&'p Json>,
    pub document: &'p dyn CellLookup,
    pub writer: &'p WriteAuthor<'p>,
    pub out: &'p mut Vec<PlannedOp>,
}

impl<'p> OpCollector<'p> {
    /// The default, if readers see it.
    pub(super) fn shown_default(&self, is_missing: bool) -> Option<&'p Json> {
        self.default.filter(|_| is_missing)
    }

    /// The key of the cell that holds a whole value of this kind.
    pub(super) fn cell_key(&self, kind: FieldKind) -> Vec<u8> {
        map::register_cell_key(self.name, kind, self.key)
    }

    /// The key of the cell for a part of the value, such as an element of a set.
    pub(super) fn part_key(&self, kind: FieldKind, sub: &[u8]) -> Vec<u8> {
        CellKey { field: self.name, tag: kind.tag(), sub }.encode()
    }

    pub(super) fn state_at(&self, cell_key: &[u8]) -> CellState<'p> {
        CellState::at(self.document, cell_key, self.writer.replica_table)
    }

    pub(super) fn push(&mut self, kind: FieldKind, change: Option<CellOp>) {
        self.push_at(self.cell_key(kind), change);
    }

    pub(super) fn push_checked(&mut self, kind: FieldKind, change: CellOp) -> Result<(), CrdtRefusal> {
        check_change(&change)?;
        self.push(kind, Some(change));
        Ok(())
    }

    pub(super) fn push_at(&mut self, key: Vec<u8>, change: Option<CellOp>) {
        if let Some(change) = change {
            self.out.push(change.with_key(key));
        }
    }

    /// Stores a default as the value that a counter or a set [continues from](super::field). So it counts once, even if
    /// several nodes store it.
    pub(super) fn store_default(&mut self, default: Vec<u8>) {
        self.push(FieldKind::Contested, Some(CellState::default().replace(default)));
    }

    /// Removes the values that do not count for a field of type `kind`.
    pub fn remove_incompatible_values(&mut self, seen: &[TypedCell<'_>], kind: FieldKind) {
        let is_other =
            |cell: &&TypedCell<'_>| cell.kind != FieldKind::Contested && !continues_from(kind, cell.kind, None);
        self.remove_cells(seen.iter().filter(is_other));
        let register = live_state_of(seen, FieldKind::Contested).into_iter().flat_map(|register| &register.live);
        let supersedes: Vec<_> = register.filter(|it| !can_continue_from_entry(kind, it)).map(|it| it.dot).collect();
        if !supersedes.is_empty() {
            self.push(FieldKind::Contested, Some(CellOp { value: None, supersedes }));
        }
    }

    /// Removes cells of any kind. The counters among them leave copies of their shares.
    pub fn remove_cells<'s, 'd: 's>(&mut self, cells: impl Iterator<Item = &'s TypedCell<'d>>) {
        let before = self.out.len();
        cells.for_each(|cell| self.remove_cell(cell));
        if self.out.len() > before {
            let removed = self.out[before..].iter().map(|op| &op.key[..]);
            let copies = counter::copies_of_removed(self.document, self.writer, removed);
            self.out.extend(copies);
        }
    }

    pub(super) fn remove_cell(&mut self, cell: &TypedCell<'_>) {
        let mut supersedes = cell.state.dots();
        supersedes.extend(cell.hidden.iter().map(|entry| entry.dot));
        let has_value = !cell.state.live.is_empty() || !cell.hidden.is_empty();
        self.push_at(cell.key.to_vec(), has_value.then_some(CellOp { value: None, supersedes }));
    }
}

pub fn check_depth(value: &Json) -> Result<(), CrdtRefusal> {
    if within_depth(value, DEPTH_MAX) { Ok(()) } else { Err(CrdtRefusal::TooDeep) }
}

pub(super) fn check_change(change: &CellOp) -> Result<(), CrdtRefusal> {
    check_len("a value", change.value.as_ref().map_or(0, Vec::len), VALUE_BYTES_MAX)
}

pub(super) fn check_len(what: &'static str, len: usize, max: usize) -> Result<(), CrdtRefusal> {
    if len <= max { Ok(()) } else { Err(CrdtRefusal::TooLong { what, len, max }) }
}
