//! Reads the value of one field from its cells.
//!
//! A field can have cells of several kinds if two nodes inferred different types, or if the type was changed. Readers
//! see the declared kind if it has a live entry. If it has none, they see the kind that was written last. The values of
//! the other kinds are siblings ([`kind_siblings`]).
//!
//! Counters and sets are the exception: they *continue* from an earlier value, which stays in its own cell.
//!
//! - A counter continues from an integer in a contested register. This integer is its *base*. A counter also continues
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

use super::cell::{CellKey, CellRef};
use super::packed::Document;
use super::schema::Field;
use crate::clock::{HybridTime, ReplicaId, ReplicaTable};
use crate::crdt::collaborative::{CHANGES, Cells};
use crate::crdt::counter::{self, Counter};
use crate::crdt::extreme::{self, End};
use crate::crdt::register::{self, Resolver};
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
}

/// Splits a cell into the name of its field and its contents. Returns `None` for a kind that this version does not
/// know.
pub fn see<'a>(cell: CellRef<'a>, replica_table: &ReplicaTable) -> Option<(&'a str, Seen<'a>)> {
    let key = CellKey::decode(cell.key)?;
    let kind = FieldKind::from_tag(key.tag)?;
    Some((key.field, Seen { kind, sub: key.sub, key: cell.key, state: state(cell, replica_table) }))
}

/// Returns the cells of one field that have a value, whatever their kind.
pub fn cells<'a>(document: &'a Document, field: &str, replica_table: &ReplicaTable) -> Vec<Seen<'a>> {
    document.cells_of(field).filter_map(|cell| see(cell, replica_table).map(|(_, seen)| seen)).collect()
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

/// Returns the rules for reading a field. The declaration applies if the declared kind has live entries. The second
/// choice is a counter or a set that continues from all other kinds. The last choice is the newest kind. An undeclared
/// kind uses its default rules. Returns `None` if there are no live entries.
pub fn in_use(seen: &[Seen<'_>], declared: Option<&Field>) -> Option<Field> {
    let has = |kind| seen.iter().any(|cell| cell.kind == kind && !cell.state.live.is_empty());
    let continuing = || continued(&live_kinds(seen), cell_of(seen, FieldKind::Contested));
    // If a counter or a set continues from the register, then the register has only an old value.
    let is_old = |kind| kind == FieldKind::Contested && seen.len() > 1 && continuing().is_some_and(|it| it != kind);
    if let Some(declared) = declared.filter(|declared| has(declared.kind) && !is_old(declared.kind)) {
        return Some(*declared);
    }
    if let Some(kind) = continuing() {
        return Some(Field::of(kind));
    }
    seen.iter().filter_map(|cell| newest(cell).map(|rank| (rank, cell.kind))).max().map(|(_, kind)| Field::of(kind))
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
        FieldKind::Contested if kind.is_counter() => register.is_some_and(|register| integer(register).is_some()),
        FieldKind::Contested if kind.is_set() => register.is_some_and(|register| lists(register).is_some()),
        _ => kind.is_counter() && other.is_counter() || kind.is_set() && other.is_set(),
    }
}

fn newest(cell: &Seen<'_>) -> Option<(HybridTime, ReplicaId, u64)> {
    cell.state.live.iter().map(Live::rank).max()
}

/// The integer that a counter continues from. See the top of this file.
pub fn base(seen: &[Seen<'_>]) -> Option<i64> {
    integer(cell_of(seen, FieldKind::Contested)?)
}

/// The last written value. A stored default has the form of a count, and loses even against an earlier value.
fn integer(register: &State<'_>) -> Option<i64> {
    let readable = register.live.iter().filter_map(|entry| Some((entry, Value::decode(entry.value).ok()?)));
    let (_, value) = readable.max_by_key(|(entry, _)| (!Value::is_count(entry.value), entry.rank()))?;
    match value {
        Value::Int(int) => Some(int),
        Value::Count { up, down } => i64::try_from(i128::from(up) - i128::from(down)).ok(),
        _ => None,
    }
}

/// The lists in a contested register, each with its entry. `None` if the register has any other value.
pub fn lists<'a>(register: &State<'a>) -> Option<Vec<(Live<'a>, Vec<Json>)>> {
    let list = |entry: &Live<'a>| match Value::decode(entry.value).map(Value::into_json) {
        Ok(Json::Array(items)) => Some((*entry, items)),
        _ => None,
    };
    register.live.iter().map(list).collect::<Option<Vec<_>>>().filter(|lists| !lists.is_empty())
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
    Cells { snapshots: state_of(seen, kind, b""), changes: state_of(seen, kind, CHANGES) }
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
    let live = &cell_of(seen, field.kind)?.live;
    match field.kind {
        FieldKind::GCounter | FieldKind::PnCounter => {
            // A gcounter can continue from a negative number. Readers still see that number.
            let sum = sum_with_base(seen);
            let kind = if sum < 0 { FieldKind::PnCounter } else { field.kind };
            Some(integer_to_json(Counter::new(kind, field.overflow).read(sum)))
        }
        FieldKind::Flag => flag::read(live, field.disable_wins).map(Json::from),
        FieldKind::Max => extreme::read(live, End::Largest).map(Value::into_json),
        FieldKind::Min => extreme::read(live, End::Smallest).map(Value::into_json),
        FieldKind::Lww => settled(live, Resolver::LastWriter),
        FieldKind::Fww => settled(live, Resolver::FirstWriter),
        FieldKind::Mv => settled(live, Resolver::KeepAll),
        FieldKind::Contested => settled(live, field.resolver),
        FieldKind::Quorum => {
            quorum::latest(live)?.value.and_then(|value| Value::decode(value).ok()).map(Value::into_json)
        }
        FieldKind::Existence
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

/// Returns the values of a field that was written concurrently with different types. Each value comes with its newest
/// entry. The newest value is first. The result is empty if there is only one type, or if one type continues from the
/// others.
pub fn kind_siblings<'a>(seen: &[Seen<'a>], used: &Field) -> Vec<(Live<'a>, Json)> {
    let kinds = live_kinds(seen);
    if kinds.len() < 2 || continued(&kinds, cell_of(seen, FieldKind::Contested)).is_some() {
        return Vec::new();
    }
    let mut kind_siblings: Vec<_> = kinds.into_iter().flat_map(|kind| values_of(seen, kind, used)).collect();
    kind_siblings.sort_by_key(|(entry, _)| std::cmp::Reverse(entry.rank()));
    kind_siblings
}

/// All entries of a contested register, or the single value of any other kind.
fn values_of<'a>(seen: &[Seen<'a>], kind: FieldKind, used: &Field) -> Vec<(Live<'a>, Json)> {
    if kind == FieldKind::Contested {
        let entries = cell_of(seen, kind).into_iter().flat_map(|state| &state.live);
        return entries.filter_map(|entry| Some((*entry, Value::decode(entry.value).ok()?.into_json()))).collect();
    }
    let field = if kind == used.kind { *used } else { Field::of(kind) };
    let newest =
        seen.iter().filter(|cell| cell.kind == kind).flat_map(|cell| &cell.state.live).max_by_key(|entry| entry.rank());
    newest.copied().zip(read(seen, &field)).into_iter().collect()
}

/// Returns the sum of a counter, including the values that it continues from. The counter's limit is not applied.
pub fn sum_with_base(seen: &[Seen<'_>]) -> i128 {
    let counters = seen.iter().filter(|cell| cell.kind.is_counter() && cell.sub.is_empty());
    let shares: i128 = counters.map(|cell| counter::sum(&cell.state.live)).sum();
    shares + i128::from(base(seen).unwrap_or(0))
}

/// The elements of a set, including everything that it continues from. They are sorted by value, so that equal sets
/// give the same array on every node.
fn elements(seen: &[Seen<'_>]) -> Json {
    let cells = || seen.iter().filter(|cell| cell.kind.is_set() && !cell.sub.is_empty());
    let mut values: Vec<_> =
        cells().filter(|cell| set::has(&cell.state)).filter_map(|cell| Value::decode(cell.sub).ok()).collect();
    let lists = cell_of(seen, FieldKind::Contested).and_then(lists).unwrap_or_default();
    if !lists.is_empty() {
        let own: BTreeMap<&[u8], &State<'_>> = cells().map(|cell| (cell.sub, &cell.state)).collect();
        let items =
            lists.iter().flat_map(|(list, items)| items.iter().map(move |item| (list, Value::encode_json(item))));
        let more = items.filter(|(list, item)| own.get(&item[..]).is_none_or(|state| !set::is_hidden(state, list)));
        let more: BTreeSet<Vec<u8>> = more.map(|(_, item)| item).collect();
        values.extend(more.iter().filter_map(|item| Value::decode(item).ok()));
    }
    values.sort_by(Value::compare);
    values.dedup();
    values.into_iter().map(Value::into_json).collect()
}
