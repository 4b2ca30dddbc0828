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
use crate::crdt::collaborative::{AutomergeCells, generations};
use crate::crdt::counter::{self, Counter};
use crate::crdt::field::{
    FieldKinds, TypedCell, can_continue_from_entry, continues_from, continuing_kind, last_written, live_kinds,
    live_state_of,
};
use crate::crdt::object::{self, WholeValue};
use crate::crdt::register::{self, ReadOptions};
use crate::crdt::{CellState, Family, FieldKind, LiveEntry, Value, json, map, quorum, set};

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
    let applies = |declared: &&Field| match declared.kind {
        kind if kind.is_register() => !register::values(seen, kind).is_empty(),
        kind if kinds.contains(&kind) => true,
        kind if kind.is_set() && set::is_plain_list(&kinds, register) => false,
        kind if register
            .is_some_and(|register| register.live.iter().any(|entry| can_continue_from_entry(kind, entry))) =>
        {
            true
        }
        kind => kinds.iter().all(|other| continues_from(kind, *other, register)),
    };
    let newest = || {
        if overruling_whole(seen).is_some() {
            return Some(FieldKind::Contested);
        }
        let (_, newest) = seen.iter().flat_map(|cell| cell.state.live.iter().map(|it| (it.rank(), cell.kind))).max()?;
        let heir = |kind: &FieldKind| newest == FieldKind::Contested && continues_from(*kind, newest, register);
        kinds.iter().copied().find(heir).or(Some(newest))
    };
    declared.filter(applies).copied().or_else(|| continuing_kind(&kinds, register).or_else(newest).map(Field::of))
}

/// Like [`effective_field`], for a field that has edits inside an object.
fn effective_field_of_edited(seen: &[TypedCell<'_>], declared: Option<&Field>) -> Option<Field> {
    let object = Some(Field::of(FieldKind::Object));
    if object::is_undisputed(seen) {
        return object;
    }
    let unedited = effective_field(&without_parts(seen), declared);
    let refuses_edits = |used: Field| Some(&used) == declared && !used.kind.takes_object_edits();
    let shows_object = || object_versions(seen).first().is_some_and(|(_, value)| value.is_object());
    if !unedited.is_some_and(refuses_edits) && shows_object() { object } else { unedited }
}

fn without_parts<'a>(seen: &[TypedCell<'a>]) -> Vec<TypedCell<'a>> {
    seen.iter().filter(|cell| cell.kind != FieldKind::Object).cloned().collect()
}

/// The values of a field that has edits inside an object, with these edits applied. Readers see the first.
fn object_versions<'a>(seen: &[TypedCell<'a>]) -> Vec<(LiveEntry<'a>, Json)> {
    let others = without_parts(seen);
    let values = effective_field(&others, None).map(|used| match siblings(&others, &used) {
        several if !several.is_empty() => several,
        _ if used.kind.is_register() => values_of(&others, used.kind, &used),
        // The latest write of a counter or a set can be in the register that it continues from.
        _ => {
            let newest = others.iter().flat_map(|cell| &cell.state.live).max_by_key(|entry| entry.rank());
            newest.copied().zip(read(&others, &used)).into_iter().collect()
        }
    });
    let register = live_state_of(&others, FieldKind::Contested);
    let whole = |(entry, value): (LiveEntry<'a>, Json)| {
        let is_indivisible = Value::is_indivisible(entry.value) && register.is_some_and(|it| it.live.contains(&entry));
        WholeValue { entry, value, is_indivisible }
    };
    object::versions(seen, values.into_iter().flatten().map(whole).collect())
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
/// assignments of a counter, or the versions of an object or a JSON value whose merge has lost a change. They may all
/// be equal.
pub fn siblings<'a>(seen: &[TypedCell<'a>], used: &Field) -> Vec<(LiveEntry<'a>, Json)> {
    let kinds = live_kinds(seen);
    if kinds.contains(&FieldKind::Object) {
        let versions = (!object::is_undisputed(seen)).then(|| object_versions(seen));
        return versions.filter(|versions| versions.len() > 1).unwrap_or_default();
    }
    let register = live_state_of(seen, FieldKind::Contested);
    let has_set = kinds.iter().any(|kind| kind.is_set());
    let has_sibling =
        || register.is_some_and(|register| register.live.iter().any(|it| !set::can_continue_from_entry(it)));
    let mut siblings: Vec<_> = if kinds.len() > 1
        && (continuing_kind(&kinds, register).is_none() || has_set && has_sibling())
    {
        // A set contains the lists, and a counter its last assignment. So these are no siblings of their own.
        let last = register.and_then(last_written);
        let contains = |kind: FieldKind, entry: &LiveEntry<'_>| {
            can_continue_from_entry(kind, entry) && (kind.is_set() || last == Some(entry))
        };
        let mut siblings = Vec::new();
        for kind in &kinds {
            for (entry, value) in values_of(seen, *kind, used) {
                let parts = register.into_iter().flat_map(|it| &it.live).filter(|it| contains(*kind, it));
                if *kind != FieldKind::Contested || !kinds.iter().any(|kind| contains(*kind, &entry)) {
                    siblings.push((parts.copied().chain([entry]).max_by_key(LiveEntry::rank).unwrap_or(entry), value));
                }
            }
        }
        siblings
    } else if used.kind == FieldKind::Contested || register.is_some() && (!used.kind.is_set() || has_sibling()) {
        let kinds = kinds.into_iter().filter(|kind| kind.is_register());
        let is_contested = |kind: &FieldKind| live_state_of(seen, *kind).is_some_and(|cell| cell.live.len() > 1);
        kinds.filter(is_contested).flat_map(|kind| values_of(seen, kind, used)).collect()
    } else if used.kind == FieldKind::Json {
        json_versions(seen)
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

fn json_versions<'a>(seen: &[TypedCell<'a>]) -> Vec<(LiveEntry<'a>, Json)> {
    json::siblings(&AutomergeCells::of(seen, FieldKind::Json))
        .into_iter()
        .map(|(entry, version)| (entry, version.value))
        .collect()
}

/// All written entries of a register, the conflicting versions of a JSON value, or the single value of any other kind.
fn values_of<'a>(seen: &[TypedCell<'a>], kind: FieldKind, used: &Field) -> Vec<(LiveEntry<'a>, Json)> {
    if kind.is_register() {
        let entries = live_state_of(seen, kind).into_iter().flat_map(|state| &state.live);
        let written = entries.filter(|entry| !Value::is_count(entry.value));
        return written.filter_map(|entry| Some((*entry, Value::decode(entry.value).ok()?.into_json()))).collect();
    }
    if let Some(versions) = (kind == FieldKind::Json).then(|| json_versions(seen)).filter(|all| !all.is_empty()) {
        return versions;
    }
    let field = if kind == used.kind { *used } else { Field::of(kind) };
    let newest =
        seen.iter().filter(|cell| cell.kind == kind).flat_map(|cell| &cell.state.live).max_by_key(|entry| entry.rank());
    newest.copied().zip(read(seen, &field)).into_iter().collect()
}
