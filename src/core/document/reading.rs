//! Reads the value of one field from its cells.
//!
//! A field can have cells of several kinds if two nodes inferred different types, or if the type was changed. Readers
//! see the declared kind if it has a live entry. If it has none, they see the kind that was written last. The values of
//! the other kinds are [`siblings`]. The entries of all kinds of registers count together, by the rule of that one kind.
//!
//! Counters and sets are the exception: they *continue* from an earlier value, which stays in its own cell.
//!
//! - A counter continues from an integer in a contested register: its winning [`Assignment`]. It also continues
//!   from counts of the other counter type.
//! - A set continues from the lists in a contested register, and from elements of the other set type. When an element
//!   of such a list is removed, a mark in the element's cell records the removal.
//!
//! For example, if a field has the value 5, its first `incr` starts from 5. If both sides of a partition increment the
//! field for the first time, the 5 still counts once. If one side removes an element from a list while the other side
//! adds a different element, the removed element stays removed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;
use smallvec::SmallVec;

use super::anchors::{self, TIES};
use super::cell::{CellKey, CellRef};
use super::infer::fits;
use super::kinds::key_cell;
use super::packed::Document;
use super::removed_shares;
use super::schema::Field;
use crate::clock::{HybridTime, ReplicaId, ReplicaTable};
use crate::crdt::assignment::{Assignment, Share};
use crate::crdt::collaborative::{CHANGES, Cells};
use crate::crdt::counter::{self, Counter};
use crate::crdt::extreme::{self, End};
use crate::crdt::register::{self, Resolver};
use crate::crdt::set::ListId;
use crate::crdt::value::integer_to_json;
use crate::crdt::{FieldKind, Live, State, Value, flag, json, map, quorum, set, text};

/// A cell of a known kind. `sub` is the part of its key that depends on the kind.
#[derive(Clone, Debug)]
pub struct Seen<'a> {
    pub kind: FieldKind,
    pub sub: &'a [u8],
    /// The whole encoded key.
    pub key: &'a [u8],
    pub state: State<'a>,
    /// Entries with a value that readers ignore: see [`anchors`].
    pub hidden: Vec<Live<'a>>,
    /// For a counter, the packed entries with its [`removed_shares`].
    removed: &'a [u8],
}

/// Returns `None` for a kind that this version does not know.
fn see<'a>(cell: CellRef<'a>, replica_table: &ReplicaTable) -> Option<Seen<'a>> {
    let key = CellKey::decode(cell.key)?;
    let (kind, state) = (FieldKind::from_tag(key.tag)?, state(cell, replica_table));
    Some(Seen { kind, sub: key.sub, key: cell.key, state, hidden: Vec::new(), removed: &[] })
}

/// Returns the cells of one field that have a value, whatever their kind.
pub fn cells<'a>(document: &'a Document, field: &str, replica_table: &ReplicaTable) -> Vec<Seen<'a>> {
    let mut seen = Vec::new();
    collect(document.cells_of(field), replica_table, &mut seen);
    seen
}

/// Fills the empty list `seen` with the cells of one field. They must be sorted by key.
pub fn collect<'a>(cells: impl Iterator<Item = CellRef<'a>>, replica_table: &ReplicaTable, seen: &mut Vec<Seen<'a>>) {
    let (mut removed, mut tied) = (Vec::new(), SmallVec::<[FieldKind; 2]>::new());
    for cell in cells {
        match see(cell, replica_table) {
            Some(cell) if cell.kind == FieldKind::Existence => {}
            Some(cell) => {
                if matches!(cell.kind, FieldKind::Text | FieldKind::Json) && cell.sub == TIES {
                    tied.push(cell.kind);
                }
                seen.push(cell);
            }
            None => removed.push(cell),
        }
    }
    if !removed.is_empty() {
        for cell in seen.iter_mut() {
            let beside = removed_shares::beside(cell.key);
            let at = beside.and_then(|(_, key)| removed.binary_search_by(|other| other.key.cmp(&key)).ok());
            cell.removed = at.map_or(&[], |at| removed[at].packed);
        }
    }
    tied.into_iter().for_each(|kind| anchors::hide(seen, kind));
}

/// Returns all cells of one map key, in the same form as those of a field.
pub fn key_cells<'a>(document: &'a Document, field: &str, key: &str, replica_table: &ReplicaTable) -> Vec<Seen<'a>> {
    let kinds = FieldKind::DECLARABLE.into_iter().filter(|kind| kind.fits_map());
    let found = kinds.filter_map(|kind| {
        let seen = see(document.cell(&key_cell(field, kind, key)).filter(CellRef::has_value)?, replica_table)?;
        let removed = kind.is_counter().then(|| document.entries_of(&removed_shares::cell_key(field, Some(key))));
        Some(Seen { kind, sub: &[], removed: removed.unwrap_or_default(), ..seen })
    });
    found.collect()
}

/// True if readers see no entry of the field.
pub fn is_missing(seen: &[Seen<'_>]) -> bool {
    seen.iter().all(|cell| cell.state.live.is_empty())
}

pub fn state<'a>(cell: CellRef<'a>, replica_table: &ReplicaTable) -> State<'a> {
    let mut state = State::default();
    for entry in cell.entries() {
        match entry.value {
            Some(value) => {
                let replica = *replica_table.id(entry.dot.slot());
                state.live.push(Live { dot: entry.dot, replica, at: entry.at, value });
            }
            None => state.records.push(entry.dot),
        }
    }
    state
}

/// Returns the rules for reading a field. The declaration applies if its kind can read a live entry. The second choice
/// is a counter or a set that continues from all other kinds. The last choice is the newest kind. An undeclared kind
/// uses its default rules. Returns `None` if there are no live entries.
pub fn in_use(seen: &[Seen<'_>], declared: Option<&Field>) -> Option<Field> {
    if seen.is_empty() {
        return None;
    }
    let kinds = live_kinds(seen);
    match (&kinds[..], declared) {
        ([], _) => return None,
        ([only], None) => return Some(Field::of(*only)),
        ([only], Some(declared)) if *only == declared.kind => return Some(*declared),
        _ => {}
    }
    let register = cell_of(seen, FieldKind::Contested);
    let applies = |declared: &&Field| match declared.kind {
        kind if kind.is_register() => !values(seen, kind).is_empty(),
        kind if kinds.contains(&kind) => true,
        // A single list keeps its order until somebody edits it.
        kind if kind.is_set()
            && kinds[..] == [FieldKind::Contested]
            && register.is_some_and(|it| it.live.len() == 1) =>
        {
            false
        }
        kind if register.is_some_and(|register| register.live.iter().any(|entry| builds_on(kind, entry))) => true,
        kind => kinds.iter().all(|other| continues_from(kind, *other, register)),
    };
    let newest = || {
        let (_, newest) = seen.iter().filter_map(|cell| newest(cell).map(|rank| (rank, cell.kind))).max()?;
        let heir = |kind: &FieldKind| newest == FieldKind::Contested && continues_from(*kind, newest, register);
        kinds.iter().copied().find(heir).or(Some(newest))
    };
    declared.filter(applies).copied().or_else(|| continued(&kinds, register).or_else(newest).map(Field::of))
}

/// The entries that a register of this kind chooses from: its own, and those of other registers that fit it.
pub fn values<'a>(seen: &[Seen<'a>], kind: FieldKind) -> SmallVec<[Live<'a>; 2]> {
    // If a counter or a set continues from the contested register, then that register has only an old value.
    let is_old = |register: &Seen<'_>| {
        let continues =
            |kind| kind != FieldKind::Contested && continues_from(kind, register.kind, Some(&register.state));
        register.kind == FieldKind::Contested && seen.len() > 1 && live_kinds(seen).into_iter().any(continues)
    };
    let mut values = SmallVec::new();
    for cell in seen.iter().filter(|cell| cell.kind.is_register() && !is_old(cell)) {
        let takes_all = cell.kind == kind || !matches!(kind, FieldKind::Flag | FieldKind::Max | FieldKind::Min);
        let fits =
            |entry: &&Live<'_>| takes_all || Value::decode(entry.value).is_ok_and(|it| fits(kind, &it.into_json()));
        values.extend(cell.state.live.iter().filter(fits).copied());
    }
    values
}

/// The kinds with live entries, in the order of their tags.
fn live_kinds(seen: &[Seen<'_>]) -> SmallVec<[FieldKind; 2]> {
    let mut kinds: SmallVec<[FieldKind; 2]> = SmallVec::new();
    for cell in seen.iter().filter(|cell| !cell.state.live.is_empty()) {
        if kinds.last() != Some(&cell.kind) {
            kinds.push(cell.kind);
        }
    }
    kinds
}

/// Returns the counter or set that continues from all other kinds, or `None` if the kinds conflict. `kinds` must be
/// sorted by tag. `register` is the contested cell, if it is live.
pub fn continued(kinds: &[FieldKind], register: Option<&State<'_>>) -> Option<FieldKind> {
    let (kind, rest) = match kinds {
        [rest @ .., kind, FieldKind::Contested] => (*kind, rest),
        [rest @ .., kind] => (*kind, rest),
        [] => return None,
    };
    let alike = |other: &FieldKind| continues_from(kind, *other, register);
    (rest.iter().all(alike) && kinds.last().is_some_and(alike)).then_some(kind)
}

/// Returns true if a field of type `kind` includes the live entries of type `other` in its value. `register` is the
/// contested cell, if it is live.
pub fn continues_from(kind: FieldKind, other: FieldKind, register: Option<&State<'_>>) -> bool {
    match other {
        _ if other == kind => true,
        FieldKind::Contested => register.and_then(last_written).is_some_and(|last| builds_on(kind, last)),
        _ => kind.is_counter() && other.is_counter() || kind.is_set() && other.is_set(),
    }
}

fn newest(cell: &Seen<'_>) -> Option<(HybridTime, ReplicaId, u64)> {
    cell.state.live.iter().map(Live::rank).max()
}

/// A stored default has the form of a share, and loses even against an earlier value.
fn last_written<'s, 'a>(register: &'s State<'a>) -> Option<&'s Live<'a>> {
    register.live.iter().max_by_key(|entry| (!Value::is_count(entry.value), entry.rank()))
}

/// True if a counter or a set of this kind can continue from this entry of a register.
pub fn builds_on(kind: FieldKind, entry: &Live<'_>) -> bool {
    let count = || Assignment::decode(entry.value).map(|assignment| assignment.value);
    match kind {
        FieldKind::GCounter => count().is_some(),
        FieldKind::PnCounter => count().is_some_and(|count| i64::try_from(count).is_ok()),
        FieldKind::GSet | FieldKind::OrSet => Value::is_list(entry.value),
        _ => false,
    }
}

/// The lists in a contested register, each with its entry.
pub fn lists<'a>(register: &State<'a>) -> Vec<(Live<'a>, Vec<Json>)> {
    let list = |entry: &Live<'a>| match Value::decode(entry.value).map(Value::into_json) {
        Ok(Json::Array(items)) => Some((*entry, items)),
        _ => None,
    };
    register.live.iter().filter_map(list).collect()
}

/// Returns the state of the cell that holds a whole value of type `kind`. Cells of set elements and map keys are
/// ignored. Returns `None` if the cell has no live entries.
pub fn cell_of<'s, 'a>(seen: &'s [Seen<'a>], kind: FieldKind) -> Option<&'s State<'a>> {
    let found = seen.iter().find(|cell| cell.kind == kind && cell.sub.is_empty());
    found.map(|cell| &cell.state).filter(|state| !state.live.is_empty())
}

/// The state of one cell, with its removal records. Empty if there is no such cell.
pub fn state_of<'a>(seen: &[Seen<'a>], kind: FieldKind, sub: &[u8]) -> State<'a> {
    let found = seen.iter().find(|cell| cell.kind == kind && cell.sub == sub);
    found.map(|cell| cell.state.clone()).unwrap_or_default()
}

/// The cells of a field whose value is an Automerge document.
pub fn collaborative_cells<'a>(seen: &[Seen<'a>], kind: FieldKind) -> Cells<'a> {
    Cells { snapshots: state_of(seen, kind, b""), changes: state_of(seen, kind, CHANGES), ..Cells::default() }
}

/// The keys of a map, sorted. Each key has its cells in the same form as a field.
pub fn keys<'a>(seen: &[Seen<'a>]) -> BTreeMap<&'a str, Vec<Seen<'a>>> {
    let mut keys = BTreeMap::<_, Vec<_>>::new();
    for cell in seen.iter().filter(|cell| cell.kind == FieldKind::Map) {
        if let Some((kind, key)) = map::decode_key(cell.sub) {
            keys.entry(key).or_default().push(Seen { kind, sub: &[], ..cell.clone() });
        }
    }
    keys
}

/// The value of a field. `None` if it has no readable live entry.
pub fn read(seen: &[Seen<'_>], field: &Field) -> Option<Json> {
    match field.kind {
        FieldKind::GSet | FieldKind::OrSet => Some(elements(seen)),
        FieldKind::Map => {
            let declared = field.of_key();
            let entries = keys(seen).into_iter().filter_map(|(key, seen)| {
                let used = in_use(&seen, declared.as_ref())?;
                Some((key.to_owned(), read_cell(&seen, &field.with_kind(used.kind))?))
            });
            Some(Json::Object(entries.collect()))
        }
        FieldKind::Text => text::read(&collaborative_cells(seen, field.kind)),
        FieldKind::Json => json::read(&collaborative_cells(seen, field.kind)),
        _ => read_cell(seen, field),
    }
}

fn read_cell(seen: &[Seen<'_>], field: &Field) -> Option<Json> {
    if field.kind.is_counter() {
        // A gcounter can continue from a negative number, and both kinds from a large one. Readers still see it.
        let sum = count(seen, field.kind);
        let kind = if sum < 0 { FieldKind::PnCounter } else { field.kind };
        let is_bounded = cell_of(seen, field.kind).is_some() || sum < i64::MIN.into() || sum > u64::MAX.into();
        return Some(integer_to_json(if is_bounded { Counter::new(kind, field.overflow).read(sum) } else { sum }));
    }
    let live = &values(seen, field.kind);
    match field.kind {
        FieldKind::Flag => flag::read(live, field.disable_wins).map(Json::from),
        FieldKind::Max => extreme::read(live, End::Largest).map(Value::into_json),
        FieldKind::Min => extreme::read(live, End::Smallest).map(Value::into_json),
        FieldKind::Lww => settled(live, Resolver::LastWriter),
        FieldKind::Fww => settled(live, Resolver::FirstWriter),
        FieldKind::Mv => settled(live, Resolver::KeepAll),
        FieldKind::Contested => settled(live, field.resolver),
        FieldKind::Quorum => quorum::latest(&cell_of(seen, field.kind)?.live)?
            .value
            .and_then(|value| Value::decode(value).ok())
            .map(Value::into_json),
        FieldKind::Existence
        | FieldKind::GCounter
        | FieldKind::PnCounter
        | FieldKind::GSet
        | FieldKind::OrSet
        | FieldKind::Map
        | FieldKind::Text
        | FieldKind::Json => None,
    }
}

fn settled(live: &[Live<'_>], resolver: Resolver) -> Option<Json> {
    register::settle(live, resolver).map(register::Reading::into_json)
}

/// Returns the concurrent values of a field, each with its newest entry. The newest value is first. These are the
/// values of several types, of a contested register, or the assignments of a counter. They may all be equal.
pub fn siblings<'a>(seen: &[Seen<'a>], used: &Field) -> Vec<(Live<'a>, Json)> {
    let (kinds, register) = (live_kinds(seen), cell_of(seen, FieldKind::Contested));
    let has_set = kinds.iter().any(|kind| kind.is_set());
    let has_rival = || register.is_some_and(|register| register.live.iter().any(|it| !Value::is_list(it.value)));
    let mut siblings: Vec<_> = if kinds.len() > 1 && (continued(&kinds, register).is_none() || has_set && has_rival()) {
        // A set contains the lists, and a counter its last assignment. So these are no siblings of their own.
        let last = register.and_then(last_written);
        let contains =
            |kind: FieldKind, entry: &Live<'_>| builds_on(kind, entry) && (kind.is_set() || last == Some(entry));
        let mut siblings = Vec::new();
        for kind in &kinds {
            for (entry, value) in values_of(seen, *kind, used) {
                let parts = register.into_iter().flat_map(|it| &it.live).filter(|it| contains(*kind, it));
                if *kind != FieldKind::Contested || !kinds.iter().any(|kind| contains(*kind, &entry)) {
                    siblings.push((parts.copied().chain([entry]).max_by_key(Live::rank).unwrap_or(entry), value));
                }
            }
        }
        siblings
    } else if used.kind == FieldKind::Contested || register.is_some() && (!used.kind.is_set() || has_rival()) {
        let kinds = kinds.into_iter().filter(|kind| kind.is_register());
        let is_contested = |kind: &FieldKind| cell_of(seen, *kind).is_some_and(|cell| cell.live.len() > 1);
        kinds.filter(is_contested).flat_map(|kind| values_of(seen, kind, used)).collect()
    } else {
        Vec::new()
    };
    if siblings.len() < 2 {
        siblings.clear();
    }
    siblings.sort_by_key(|(entry, _)| std::cmp::Reverse(entry.rank()));
    siblings
}

/// True if a counter has a value that only the [`siblings`] of its assignments dispute.
pub fn is_assigned(seen: &[Seen<'_>], used: &Field) -> bool {
    let register = cell_of(seen, FieldKind::Contested);
    used.kind.is_counter() && live_kinds(seen).into_iter().all(|kind| continues_from(used.kind, kind, register))
}

/// All written entries of a register, or the single value of any other kind.
fn values_of<'a>(seen: &[Seen<'a>], kind: FieldKind, used: &Field) -> Vec<(Live<'a>, Json)> {
    if kind.is_register() {
        let entries = cell_of(seen, kind).into_iter().flat_map(|state| &state.live);
        let written = entries.filter(|entry| !Value::is_count(entry.value));
        return written.filter_map(|entry| Some((*entry, Value::decode(entry.value).ok()?.into_json()))).collect();
    }
    let field = if kind == used.kind { *used } else { Field::of(kind) };
    let newest =
        seen.iter().filter(|cell| cell.kind == kind).flat_map(|cell| &cell.state.live).max_by_key(|entry| entry.rank());
    newest.copied().zip(read(seen, &field)).into_iter().collect()
}

/// The count of a counter of this kind, without its limit. See [`assignment`](crate::crdt::assignment).
pub fn count(seen: &[Seen<'_>], kind: FieldKind) -> i128 {
    let rank = |entry: &Live<'_>| {
        let count = count_from(seen, &Assignment::decode(entry.value)?);
        Some((!Value::is_count(entry.value), (kind == FieldKind::GCounter).then_some(count), entry.rank(), count))
    };
    let winner = cell_of(seen, FieldKind::Contested).and_then(|register| register.live.iter().filter_map(rank).max());
    winner.map_or_else(|| count_from(seen, &Assignment::default()), |(.., count)| count)
}

/// The count that a counter has if this assignment wins.
pub fn count_from(seen: &[Seen<'_>], assignment: &Assignment) -> i128 {
    let counters = || seen.iter().filter(|cell| cell.kind.is_counter() && cell.sub.is_empty());
    let removed = counters().next().map(|cell| removed_shares::read(cell.removed)).unwrap_or_default();
    if assignment.seen.is_empty() && removed.is_empty() {
        return assignment.value + counters().map(|cell| counter::sum(&cell.state.live)).sum::<i128>();
    }
    let live = counters().flat_map(|cell| cell.state.live.iter().map(|entry| Share::of(cell.kind, entry)));
    assignment.count(&live.collect::<Vec<_>>(), &removed)
}

/// The edits of a `text` or `json` field that lost against a removal. Each comes with its newest entry, and with the
/// value that it gave. Of a large text, only the inserted parts are left.
pub fn overruled_edits<'a>(seen: &[Seen<'a>], is_wanted: impl Fn(&Live<'_>) -> bool) -> Vec<(Live<'a>, Json)> {
    let mut edits = Vec::new();
    for ties in seen.iter().filter(|cell| matches!(cell.kind, FieldKind::Text | FieldKind::Json) && cell.sub == TIES) {
        let hidden = |sub: &[u8]| {
            let cell = seen.iter().find(|cell| cell.kind == ties.kind && cell.sub == sub);
            State { live: cell.iter().flat_map(|cell| cell.hidden.iter().copied()).collect(), ..State::default() }
        };
        let Some(newest) = ties.hidden.iter().max_by_key(|tie| tie.rank()).filter(|tie| is_wanted(tie)) else {
            continue;
        };
        let cells = Cells { snapshots: hidden(b""), changes: hidden(CHANGES), ..Cells::default() };
        let value = match ties.kind {
            FieldKind::Text => text::read(&cells).or_else(|| Some(text::inserted(&cells).into())),
            _ => json::read(&cells),
        };
        edits.push((*newest, value.unwrap_or_default()));
    }
    edits
}

/// The elements of a set, including everything that it continues from. They are sorted by value, so that equal sets
/// give the same array on every node.
fn elements(seen: &[Seen<'_>]) -> Json {
    let cells = || seen.iter().filter(|cell| cell.kind.is_set() && !cell.sub.is_empty());
    let mut values: Vec<_> =
        cells().filter(|cell| set::has(&cell.state)).filter_map(|cell| Value::decode(cell.sub).ok()).collect();
    let lists = cell_of(seen, FieldKind::Contested).map(lists).unwrap_or_default();
    if !lists.is_empty() {
        let mut own: BTreeMap<&[u8], SmallVec<[&State<'_>; 2]>> = BTreeMap::new();
        cells().for_each(|cell| own.entry(cell.sub).or_default().push(&cell.state));
        let mut more = BTreeSet::new();
        for (list, items) in &lists {
            let ids = [ListId::of_entry(list), ListId::of_value(list.value)];
            let hides = |state: &&State<'_>| ids.iter().any(|id| set::is_hidden(state, *id));
            let is_shown = |item: &Vec<u8>| !own.get(&item[..]).is_some_and(|states| states.iter().any(hides));
            more.extend(items.iter().map(Value::encode_json).filter(is_shown));
        }
        values.extend(more.iter().filter_map(|item| Value::decode(item).ok()));
    }
    values.sort_by(Value::compare);
    values.dedup();
    values.into_iter().map(Value::into_json).collect()
}
