//! The unpacked cells of one field, or of one key of a map, as a list of [`TypedCell`]s (usually called `seen`). Every
//! field type reads its value from this list, and plans its writes on it.
//!
//! A field can have cells of several kinds, because two nodes inferred different types, or because the schema changed.
//! Usually these values conflict. But a [`counter`] and a [`set`] *continue* from the other kind of their family, and
//! from a fitting value in the contested register (the cell in which undeclared fields store plain values). To continue
//! from a value means to include it: a counter adds its increments to an integer that was written earlier. That value
//! stays in its own cell, so it counts once, however many nodes build on it.

use smallvec::SmallVec;

use super::kind::FieldKind;
use super::live::{CellState, LiveEntry};
use super::value::Value;
use super::{counter, set};
use crate::clock::{HybridTime, ReplicaId};

/// One cell of a field, unpacked for a read or a write, with the field type (`kind`) that its key names. `sub` is the
/// rest of the key, whose meaning depends on the kind: for example, the element of a set or the key of a map.
#[derive(Clone, Debug)]
pub struct TypedCell<'a> {
    pub kind: FieldKind,
    pub sub: &'a [u8],
    /// The whole encoded key.
    pub key: &'a [u8],
    pub state: CellState<'a>,
    /// Entries with a value that readers ignore: see [`generations`](super::collaborative::generations).
    pub hidden: Vec<LiveEntry<'a>>,
    /// For a counter, the packed entries with the copies of its removed shares.
    pub(super) removed: &'a [u8],
}

impl<'a> TypedCell<'a> {
    pub fn new(kind: FieldKind, sub: &'a [u8], key: &'a [u8], state: CellState<'a>) -> Self {
        Self { kind, sub, key, state, hidden: Vec::new(), removed: &[] }
    }
}

/// The field types under which one field has live entries, in the order of their tags. Usually there is one, but
/// concurrent writes or a change of the schema can leave several.
pub type FieldKinds = SmallVec<[FieldKind; 2]>;

pub fn live_kinds(seen: &[TypedCell<'_>]) -> FieldKinds {
    let mut kinds = FieldKinds::new();
    for cell in seen.iter().filter(|cell| !cell.state.live.is_empty()) {
        if kinds.last() != Some(&cell.kind) {
            kinds.push(cell.kind);
        }
    }
    kinds
}

/// True if readers see no entry of the field.
pub fn is_missing(seen: &[TypedCell<'_>]) -> bool {
    seen.iter().all(|cell| cell.state.live.is_empty())
}

/// Returns the state of the cell that holds a whole value of type `kind`. Cells of set elements and map keys are
/// ignored. Returns `None` if the cell has no live entries.
pub fn live_state_of<'s, 'a>(seen: &'s [TypedCell<'a>], kind: FieldKind) -> Option<&'s CellState<'a>> {
    let found = seen.iter().find(|cell| cell.kind == kind && cell.sub.is_empty());
    found.map(|cell| &cell.state).filter(|state| !state.live.is_empty())
}

/// The state of one cell, with its tombstones. Empty if there is no such cell.
pub fn state_of<'a>(seen: &[TypedCell<'a>], kind: FieldKind, sub: &[u8]) -> CellState<'a> {
    let found = seen.iter().find(|cell| cell.kind == kind && cell.sub == sub);
    found.map(|cell| cell.state.clone()).unwrap_or_default()
}

/// Returns the counter or set that continues from all other kinds, or `None` if the kinds conflict. `kinds` must be
/// sorted by tag. `register` is the contested cell, if it is live.
pub fn continuing_kind(kinds: &[FieldKind], register: Option<&CellState<'_>>) -> Option<FieldKind> {
    // Both kinds of counters and of sets sort before the contested register, the grow-only one first.
    let heir = match kinds {
        [.., kind, FieldKind::Contested] | [.., kind] => *kind,
        [] => return None,
    };
    kinds.iter().all(|other| continues_from(heir, *other, register)).then_some(heir)
}

/// Returns true if a field of type `kind` includes the live entries of type `other` in its value. `register` is the
/// contested cell, if it is live.
pub fn continues_from(kind: FieldKind, other: FieldKind, register: Option<&CellState<'_>>) -> bool {
    if other == kind {
        return true;
    }
    if other == FieldKind::Contested {
        return register.and_then(last_written).is_some_and(|last| can_continue_from_entry(kind, last));
    }
    kind.is_counter() && other.is_counter() || kind.is_set() && other.is_set()
}

/// True if a field of this kind can continue from this entry of the contested register.
pub fn can_continue_from_entry(kind: FieldKind, entry: &LiveEntry<'_>) -> bool {
    kind.is_counter() && counter::can_continue_from_entry(kind, entry)
        || kind.is_set() && set::can_continue_from_entry(entry)
}

/// The winning entry of the contested register, which is normally the latest.
pub fn last_written<'s, 'a>(register: &'s CellState<'a>) -> Option<&'s LiveEntry<'a>> {
    register.live.iter().max_by_key(|entry| write_order(entry))
}

/// Sorts the entries of a register by the time of their writes. The stored default of a counter has the form of a
/// share, and comes even before an earlier value.
pub(super) fn write_order(entry: &LiveEntry<'_>) -> (bool, (HybridTime, ReplicaId, u64)) {
    (!Value::is_count(entry.value), entry.rank())
}
