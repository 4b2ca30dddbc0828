//! Reads one field: unpacks its cells, chooses the kind that readers see, and calls the read rule of that kind.
//!
//! A field can have cells of several kinds. Readers see the declared kind if it has a live entry. If it has none, they
//! see the kind that was written last. The values of the other kinds are [`siblings`], unless a counter or a set
//! [continues from](crate::crdt::field) them. The edits inside a nested [`object`] apply over the values of all other
//! kinds.

use serde_json::Value as Json;

use super::packed::Document;
use super::schema::Field;
use crate::clock::ReplicaTable;
use crate::crdt::cell::{CellKey, CellRef};
use crate::crdt::collaborative::{AutomergeCells, FieldVersion, generations};
use crate::crdt::counter::{self, Counter};
use crate::crdt::field::{
    FieldKinds, TypedCell, can_continue_from_entry, continues_from, continuing_kind, last_written, live_kinds,
    live_state_of,
};
use crate::crdt::object::{self, WholeValue};
use crate::crdt::register::{self, ReadOptions};
use crate::crdt::{CellState, Family, FieldKind, LiveEntry, Value, map, quorum, set};

/// Returns the cells of one field that have a value, whatever their kind.
pub fn cells<'a>(document: &'a Document, field: &str, replica_table: &ReplicaTable) -> Vec<TypedCell<'a>> {
    let mut seen = Vec::new();
    unpack_cells(document.cells_of(field), replica_table, &mut seen);
    seen
}

/// Fills the empty list `seen` with the cells of one field. They must be sorted by key.
pub fn unpack_cells<'a>(
    cells: impl Iterator<Item = CellRef<'a>>,
    replica_table: &ReplicaTable,
    seen: &mut Vec<TypedCell<'a>>,
) {
    let mut removed = Vec::new();
    let mut tied = FieldKinds::new();
    let mut has_parts = false;
    for cell in cells {
        match unpack_cell(cell, replica_table) {
            Some(cell) if cell.kind == FieldKind::Existence => {}
            Some(cell) => {
                if generations::has_ties(&cell) {
                    tied.push(cell.kind);
                }
                has_parts |= cell.kind == FieldKind::Object;
                seen.push(cell);
            }
            None => removed.push(cell),
        }
    }
    if !removed.is_empty() {
        counter::attach_copies(seen, &removed);
    }
    for kind in tied {
        generations::hide_overruled(seen, kind);
    }
    if has_parts {
        object::hide_idle_removals(seen);
    }
}

/// Returns `None` for a kind that this version does not know.
fn unpack_cell<'a>(cell: CellRef<'a>, replica_table: &ReplicaTable) -> Option<TypedCell<'a>> {
    let key = CellKey::decode(cell.key)?;
    Some(TypedCell::new(FieldKind::from_tag(key.tag)?, key.sub, cell.key, CellState::of(cell, replica_table)))
}

/// Returns the rules for reading a field. The declaration applies if its kind can read a live entry. The second choice
/// is a counter or a set that continues from all other kinds. The last choice is the newest kind. An undeclared kind
/// uses its default rules. Returns `None` if there are no live entries.
pub fn effective_field(seen: &[TypedCell<'_>], declared: Option<&Field>) -> Option<Field> {
    if seen.is_empty() {
        return None;
    }
    let kinds = live_kinds(seen);
    match (&kinds[..], declared) {
        ([], _) => return None,
        ([only], None) => return Some(Field::of(*only)),
        ([only], Some(declared)) if *only == declared.kind => return Some(*declared),
        (kinds, _) if kinds.contains(&FieldKind::Object) => return effective_field_of_edited(seen, declared),
        _ => {}
    }
    let register = live_state_of(seen, FieldKind::Contested);
    // A schema wins, unless it would hide every value that the field has.
    if let Some(declared) = declared
        && can_read(declared.kind, seen, &kinds, register)
    {
        return Some(*declared);
    }
    // `incr` and `add` continue from a plain value, so their type covers it.
    if let Some(kind) = continuing_kind(&kinds, register) {
        return Some(Field::of(kind));
    }
    newest_kind(seen, &kinds, register).map(Field::of)
}

/// True if a field of type `kind` shows some of the entries in `seen`, whose live kinds are `kinds`.
fn can_read(kind: FieldKind, seen: &[TypedCell<'_>], kinds: &[FieldKind], register: Option<&CellState<'_>>) -> bool {
    if kind.is_register() {
        return !register::values(seen, kind).is_empty();
    }
    if kinds.contains(&kind) {
        return true;
    }
    // Reading it as a set would sort a list that nobody has edited.
    if kind.is_set() && set::is_plain_list(kinds, register) {
        return false;
    }
    if let Some(register) = register
        && register.live.iter().any(|entry| can_continue_from_entry(kind, entry))
    {
        return true;
    }
    kinds.iter().all(|other| continues_from(kind, *other, register))
}

/// The kind that wins if the kinds of a field conflict.
fn newest_kind(seen: &[TypedCell<'_>], kinds: &[FieldKind], register: Option<&CellState<'_>>) -> Option<FieldKind> {
    if overruling_whole(seen).is_some() {
        return Some(FieldKind::Contested);
    }
    let writes = seen.iter().flat_map(|cell| cell.state.live.iter().map(|entry| (entry.rank(), cell.kind)));
    let (_, newest) = writes.max()?;
    if newest != FieldKind::Contested {
        return Some(newest);
    }
    // A plain value belongs to the counter or the set that continues from it.
    let heir = kinds.iter().copied().find(|kind| continues_from(*kind, newest, register));
    Some(heir.unwrap_or(newest))
}

/// Like [`effective_field`], for a field that has edits inside an object.
fn effective_field_of_edited(seen: &[TypedCell<'_>], declared: Option<&Field>) -> Option<Field> {
    let object = Field::of(FieldKind::Object);
    if object::is_undisputed(seen) {
        return Some(object);
    }
    let unedited = effective_field(&without_parts(seen), declared);
    // A value of the declared type wins against edits that this type cannot take.
    if let Some(declared) = declared
        && unedited == Some(*declared)
        && !declared.kind.takes_object_edits()
    {
        return unedited;
    }
    // A later write may have replaced the object by another sort of value.
    match object_versions(seen).first() {
        Some((_, shown)) if shown.is_object() => Some(object),
        _ => unedited,
    }
}

fn without_parts<'a>(seen: &[TypedCell<'a>]) -> Vec<TypedCell<'a>> {
    seen.iter().filter(|cell| cell.kind != FieldKind::Object).cloned().collect()
}

/// The values of a field that has edits inside an object, with these edits applied. Readers see the first.
fn object_versions<'a>(seen: &[TypedCell<'a>]) -> Vec<(LiveEntry<'a>, Json)> {
    let others = without_parts(seen);
    let register = live_state_of(&others, FieldKind::Contested);
    let mut wholes = Vec::new();
    for (entry, value) in whole_values(&others) {
        let is_indivisible = Value::is_indivisible(entry.value) && register.is_some_and(|it| it.live.contains(&entry));
        wholes.push(WholeValue { entry, value, is_indivisible });
    }
    object::versions(seen, wholes)
}

/// The values of a field without a schema, each with its newest entry: its siblings, or else its only value.
fn whole_values<'a>(seen: &[TypedCell<'a>]) -> Vec<(LiveEntry<'a>, Json)> {
    let Some(used) = effective_field(seen, None) else { return Vec::new() };
    let siblings = siblings(seen, &used);
    if !siblings.is_empty() {
        return siblings;
    }
    if used.kind.is_register() {
        return values_of(seen, used.kind, &used);
    }
    // The latest write of a counter or a set can be in the register that it continues from.
    Vec::from_iter(newest_entry(seen.iter()).zip(read(seen, &used)))
}

fn newest_entry<'s, 'a: 's>(cells: impl Iterator<Item = &'s TypedCell<'a>>) -> Option<LiveEntry<'a>> {
    cells.flat_map(|cell| &cell.state.live).max_by_key(|entry| entry.rank()).copied()
}

/// The indivisible object that shows in place of a map, because it has replaced that map. Only the keys that others
/// have edited concurrently are left of the map, so it is incomplete however late these edits are.
fn overruling_whole<'a>(seen: &[TypedCell<'a>]) -> Option<LiveEntry<'a>> {
    let latest = last_written(live_state_of(seen, FieldKind::Contested)?)?;
    let has_only_edits = || live_kinds(seen)[0] == FieldKind::Map && live_state_of(seen, FieldKind::Map).is_none();
    (Value::is_indivisible(latest.value) && has_only_edits()).then_some(*latest)
}

/// The value of a field. `None` if it has no readable live entry.
pub fn read(seen: &[TypedCell<'_>], field: &Field) -> Option<Json> {
    let kind = field.kind;
    match kind.family() {
        Family::Existence => None,
        Family::Counter => Some(Counter { kind, overflow: field.overflow }.read(seen)),
        Family::Set => Some(set::read(seen)),
        Family::Register(_) => {
            register::read(seen, kind, ReadOptions { resolver: field.resolver, disable_wins: field.disable_wins })
        }
        Family::Map => Some(map::read(seen, |seen| read_key(seen, field))),
        Family::Collaborative(rules) => (rules.read)(&AutomergeCells::of(seen, kind)),
        Family::Quorum => quorum::read(seen),
        Family::Object => object_versions(seen).into_iter().next().map(|(_, value)| value),
    }
}

/// The value of one key of `map`. Even a key of an undeclared type inherits the other settings of the map.
fn read_key(seen: &[TypedCell<'_>], map: &Field) -> Option<Json> {
    let used = effective_field(seen, map.of_key().as_ref())?;
    read(seen, &map.with_kind(used.kind))
}

/// Returns the concurrent values of a field, each with its newest entry. The newest value is first, unless it is only
/// an edit inside an indivisible object. These are the values of several types, of a contested register, the
/// assignments of a counter, or the versions of an object, a text or a JSON value whose merge has lost a change.
/// They may all be equal.
pub fn siblings<'a>(seen: &[TypedCell<'a>], used: &Field) -> Vec<(LiveEntry<'a>, Json)> {
    let kinds = live_kinds(seen);
    if kinds.contains(&FieldKind::Object) {
        return siblings_of_edited(seen);
    }
    let register = live_state_of(seen, FieldKind::Contested);
    let mut siblings = if kinds_conflict(&kinds, register) {
        values_of_each_kind(seen, &kinds, used)
    } else if may_be_contested(used.kind, register) {
        contested_values(seen, &kinds, used)
    } else if used.kind.is_collaborative() {
        version_values(seen, used.kind)
    } else {
        Vec::new()
    };
    if siblings.len() < 2 {
        return Vec::new();
    }
    let overruling = overruling_whole(seen);
    siblings.sort_by_key(|(entry, _)| std::cmp::Reverse((Some(*entry) == overruling, entry.rank())));
    siblings
}

/// The leaves of a sibling that come from its `write`, or `None` if all do. A map or an edited object is put together
/// from many writes, and even those of one replica can have different authors. Another write of the same replica counts
/// only where it competes too, so that no contested leaf is hidden.
pub(super) fn own_leaves(seen: &[TypedCell<'_>], write: &LiveEntry<'_>, sibling: &Json) -> Option<Json> {
    let kinds = live_kinds(seen);
    let is_assembled = kinds.contains(&FieldKind::Object) || kinds.contains(&FieldKind::Map);
    if !is_assembled || !sibling.is_object() || kinds.iter().any(|kind| kind.is_collaborative()) {
        return None;
    }
    let mut own = seen.to_vec();
    for cell in &mut own {
        let is_contested = cell.state.live.windows(2).any(|pair| pair[0].value != pair[1].value);
        cell.state.live.retain(|entry| entry.replica == write.replica && (entry.at == write.at || is_contested));
    }
    own.retain(|cell| !cell.state.live.is_empty());
    let written = read(&own, &effective_field(&own, None)?)?;
    let leaves = common_leaves(&written, sibling).unwrap_or_else(|| Json::Object(serde_json::Map::new()));
    (leaves != *sibling).then_some(leaves)
}

fn common_leaves(one: &Json, other: &Json) -> Option<Json> {
    if one == other {
        return Some(one.clone());
    }
    let common = |(key, value): (&String, &Json)| Some((key.clone(), common_leaves(value, other.get(key)?)?));
    let members = serde_json::Map::from_iter(one.as_object()?.iter().filter_map(common));
    (!members.is_empty()).then_some(Json::Object(members))
}

/// Like [`siblings`], for a field that has edits inside an object.
fn siblings_of_edited<'a>(seen: &[TypedCell<'a>]) -> Vec<(LiveEntry<'a>, Json)> {
    if object::is_undisputed(seen) {
        return Vec::new();
    }
    let versions = object_versions(seen);
    if versions.len() > 1 { versions } else { Vec::new() }
}

/// True if no single kind includes the values of all `kinds`.
fn kinds_conflict(kinds: &[FieldKind], register: Option<&CellState<'_>>) -> bool {
    if kinds.len() < 2 {
        return false;
    }
    if continuing_kind(kinds, register).is_none() {
        return true;
    }
    // `continuing_kind` looks only at the register's last value. A set lacks the others, unless they are lists too.
    kinds.iter().any(|kind| kind.is_set()) && register.is_some_and(has_other_than_lists)
}

/// True if concurrent values within one register count as siblings for a field that readers see as `used`.
fn may_be_contested(used: FieldKind, register: Option<&CellState<'_>>) -> bool {
    if used == FieldKind::Contested {
        return true;
    }
    let Some(register) = register else { return false };
    // A set is the union of all lists.
    !used.is_set() || has_other_than_lists(register)
}

fn has_other_than_lists(register: &CellState<'_>) -> bool {
    register.live.iter().any(|entry| !set::can_continue_from_entry(entry))
}

/// The values of those registers that have several entries.
fn contested_values<'a>(seen: &[TypedCell<'a>], kinds: &[FieldKind], used: &Field) -> Vec<(LiveEntry<'a>, Json)> {
    let mut values = Vec::new();
    for &kind in kinds {
        if kind.is_register() && live_state_of(seen, kind).is_some_and(|cell| cell.live.len() > 1) {
            values.extend(values_of(seen, kind, used));
        }
    }
    values
}

/// The siblings of a field whose kinds conflict.
fn values_of_each_kind<'a>(seen: &[TypedCell<'a>], kinds: &[FieldKind], used: &Field) -> Vec<(LiveEntry<'a>, Json)> {
    let register = live_state_of(seen, FieldKind::Contested);
    let last = register.and_then(last_written);
    let mut values = Vec::new();
    for &kind in kinds {
        for (entry, value) in values_of(seen, kind, used) {
            // A plain value that another kind includes is no sibling of its own.
            if kind == FieldKind::Contested && kinds.iter().any(|other| includes(*other, &entry, last)) {
                continue;
            }
            // But it can be the newest write of that kind.
            let included = register.into_iter().flat_map(|it| &it.live).filter(|it| includes(kind, it, last));
            let newest = included.copied().chain([entry]).max_by_key(LiveEntry::rank);
            values.push((newest.unwrap_or(entry), value));
        }
    }
    values
}

/// True if the value of `kind` includes this entry of the contested register, whose winner is `last`. A set includes
/// all lists, and a counter only its last assignment.
fn includes(kind: FieldKind, entry: &LiveEntry<'_>, last: Option<&LiveEntry<'_>>) -> bool {
    can_continue_from_entry(kind, entry) && (kind.is_set() || last == Some(entry))
}

/// The concurrent versions of a `text` or `json` field, if the shown value lacks a change of one.
pub fn versions<'a>(seen: &[TypedCell<'a>], kind: FieldKind) -> Vec<(LiveEntry<'a>, FieldVersion)> {
    kind.as_collaborative().map(|rules| (rules.siblings)(&AutomergeCells::of(seen, kind))).unwrap_or_default()
}

fn version_values<'a>(seen: &[TypedCell<'a>], kind: FieldKind) -> Vec<(LiveEntry<'a>, Json)> {
    versions(seen, kind).into_iter().map(|(entry, version)| (entry, version.value)).collect()
}

/// All written entries of a register, the conflicting versions of a text or JSON value, or the single value of any
/// other kind.
fn values_of<'a>(seen: &[TypedCell<'a>], kind: FieldKind, used: &Field) -> Vec<(LiveEntry<'a>, Json)> {
    if kind.is_register() {
        let entries = live_state_of(seen, kind).into_iter().flat_map(|state| &state.live);
        let written = entries.filter(|entry| !Value::is_count(entry.value));
        return written.filter_map(|entry| Some((*entry, Value::decode(entry.value).ok()?.into_json()))).collect();
    }
    let versions = version_values(seen, kind);
    if !versions.is_empty() {
        return versions;
    }
    let field = if kind == used.kind { *used } else { Field::of(kind) };
    let newest = newest_entry(seen.iter().filter(|cell| cell.kind == kind));
    Vec::from_iter(newest.zip(read(seen, &field)))
}
