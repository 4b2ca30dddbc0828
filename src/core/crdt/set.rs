//! Sets: `gset` and `orset`. Each element is a cell of its own, named by the element's encoded value. The element is in
//! the set while the cell has a live add. A remove supersedes only the entries that it saw, so a concurrent add wins.
//! A `gset` is stored in the same way, and refuses to remove. The cell without an element is the *marker*, which keeps
//! an empty set from disappearing.
//!
//! A set [continues from](super::field) the elements of the other kind of set, and from the lists that were written
//! before the field became a set. To remove an element of such a list, a node writes an entry with the id of the list
//! into the element's cell. So the element stays removed, even if another node adds a different one at the same time.
//! The entry has no effect on another list that is written concurrently.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value as Json;
use smallvec::SmallVec;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::cell::SUB_BYTES_MAX;
use super::field::{FieldKinds, TypedCell, is_missing, live_state_of, state_of};
use super::kind::FieldKind;
use super::live::{CellOp, CellState, LiveEntry};
use super::plan::{CrdtRefusal, OpCollector, check_depth, check_len};
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::Value;

pub(super) const GSET: KindRules = KindRules {
    family: Family::Set,
    fits: Json::is_array,
    expected: "an array",
    overruling: Overruling::Nothing,
    restore: Restore::Nearest(nearest_superset),
};

pub(super) const ORSET: KindRules = KindRules {
    family: Family::Set,
    fits: Json::is_array,
    expected: "an array",
    overruling: Overruling::Nothing,
    restore: Restore::Exactly,
};

/// The elements of a set, including everything that it continues from. They are sorted by value, so that equal sets
/// give the same array on every node.
pub fn read(seen: &[TypedCell<'_>]) -> Json {
    let added = element_cells(seen).filter(|cell| has(&cell.state));
    let mut values: Vec<_> = added.filter_map(|cell| Value::decode(cell.sub).ok()).collect();
    values.extend(inherited_elements(seen).iter().filter_map(|element| Value::decode(element).ok()));
    values.sort_by(Value::compare);
    values.dedup();
    values.into_iter().map(Value::into_json).collect()
}

/// The cells of both kinds of sets, without their markers.
fn element_cells<'s, 'a>(seen: &'s [TypedCell<'a>]) -> impl Iterator<Item = &'s TypedCell<'a>> {
    seen.iter().filter(|cell| cell.kind.is_set() && !cell.sub.is_empty())
}

/// The encoded elements of the lists that the set continues from, except those that were removed.
fn inherited_elements(seen: &[TypedCell<'_>]) -> BTreeSet<Vec<u8>> {
    let mut inherited = BTreeSet::new();
    let lists = live_state_of(seen, FieldKind::Contested).map(lists).unwrap_or_default();
    if lists.is_empty() {
        return inherited;
    }
    // An element can have a cell in each kind of set.
    let mut states: BTreeMap<&[u8], SmallVec<[&CellState<'_>; 2]>> = BTreeMap::new();
    for cell in element_cells(seen) {
        states.entry(cell.sub).or_default().push(&cell.state);
    }
    for (list, items) in &lists {
        let ids = [ListId::of_entry(list), ListId::of_value(list.value)];
        for element in items.iter().map(Value::encode_json) {
            let mut own = states.get(&element[..]).into_iter().flatten();
            let is_removed = own.any(|state| ids.iter().any(|id| is_hidden(state, *id)));
            if !is_removed {
                inherited.insert(element);
            }
        }
    }
    inherited
}

/// True if a set can continue from this entry of a register.
pub fn can_continue_from_entry(entry: &LiveEntry<'_>) -> bool {
    Value::is_list(entry.value)
}

/// True if a field has only one list. It keeps its order until somebody edits it, even if it is declared as a set.
pub fn is_plain_list(kinds: &[FieldKind], register: Option<&CellState<'_>>) -> bool {
    kinds == [FieldKind::Contested] && register.is_some_and(|register| register.live.len() == 1)
}

/// Restores a `gset`. It gets its past elements back, and keeps those that were added since.
fn nearest_superset(past: Option<Json>, live: &Json) -> Option<Json> {
    let past = match past {
        Some(Json::Array(past)) => past,
        Some(misfit) => return Some(misfit),
        None => return Some(live.clone()),
    };
    let mut all = live.as_array().cloned().unwrap_or_default();
    let present: BTreeSet<String> = all.iter().map(Json::to_string).collect();
    let still_present = past.iter().filter(|element| present.contains(&element.to_string())).count();
    if still_present == all.len() {
        return Some(past.into());
    }
    all.extend(past.into_iter().filter(|element| !present.contains(&element.to_string())));
    Some(all.into())
}

/// Plans the addition or the removal of one element of a set field. It holds only the field's type, the types that have
/// live entries, and the contested register, which may have a list from before the field became a set. It reads no
/// other element, because a set may have millions.
#[derive(Debug)]
pub struct SetEditor<'a> {
    pub kind: FieldKind,
    pub live: FieldKinds,
    /// The contested cell, if it is live.
    pub register: Option<CellState<'a>>,
}

impl SetEditor<'_> {
    /// With `is_diff`, it writes no element that the set has already.
    pub fn add(&self, plan: &mut OpCollector<'_>, value: &Json, is_diff: bool) -> Result<(), CrdtRefusal> {
        let cell_key = plan.part_key(self.kind, &element(value)?);
        let state = plan.state_at(&cell_key);
        // An element of a list or of the default has a cell of its own only once somebody has added or removed it.
        let has_no_cell = || state.live.is_empty() && self.live.iter().all(|kind| !kind.is_set() || *kind == self.kind);
        if is_diff && has_no_cell() && self.is_listed(plan, value) {
            return Ok(());
        }
        start(plan, self.kind, self.live.is_empty());
        plan.push_at(cell_key, if is_diff { add_if_missing(&state) } else { Some(add(&state)) });
        Ok(())
    }

    fn is_listed(&self, plan: &OpCollector<'_>, value: &Json) -> bool {
        let lists = self.register.iter().flat_map(lists).map(|(_, items)| items);
        let default = plan.shown_default(self.live.is_empty()).and_then(Json::as_array);
        lists.chain(default.cloned()).any(|items| items.contains(value))
    }

    /// The removal of a missing element writes nothing.
    pub fn remove(&self, plan: &mut OpCollector<'_>, value: &Json) -> Result<(), CrdtRefusal> {
        let Self { kind, live, register } = self;
        let element = element(value)?;
        if *kind == FieldKind::GSet {
            return Err(CrdtRefusal::GrowOnly);
        }
        let is_added = |kind: &FieldKind| kind.is_set() && has(&plan.state_at(&plan.part_key(*kind, &element)));
        if !live.iter().any(is_added) && !self.is_listed(plan, value) {
            return Ok(());
        }
        let before = plan.out.len();
        let lists = older_lists(plan, register.as_ref());
        drop_element(plan, *kind, &element, &lists, live.contains(&FieldKind::GSet), false);
        if plan.out.len() > before {
            start(plan, *kind, live.is_empty());
        }
        Ok(())
    }
}

/// Writes the whole set `value` to a field that shows the value `shown`. If `named` is given, it writes only the
/// differences and these elements, and the set still continues from its older values.
pub fn write(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    kind: FieldKind,
    shown: Option<Json>,
    value: &Json,
    named: Option<Vec<&Json>>,
) -> Result<(), CrdtRefusal> {
    let wanted = encoded(value);
    for element in &wanted {
        check_element(element)?;
    }
    let shown = shown.as_ref().map(encoded).unwrap_or_default();
    if kind == FieldKind::GSet && !shown.is_subset(&wanted) {
        return Err(CrdtRefusal::GrowOnly);
    }
    match named {
        Some(named) => write_differences(plan, seen, kind, shown, &wanted, &named),
        None => write_all(plan, seen, kind, &wanted),
    }
    Ok(())
}

/// Replaces the values of all other types, and adds each element again, so that it survives a concurrent removal.
fn write_all(plan: &mut OpCollector<'_>, seen: &[TypedCell<'_>], kind: FieldKind, wanted: &BTreeSet<Vec<u8>>) {
    plan.remove_cells(seen.iter().filter(|cell| cell.kind != kind));
    plan.push(kind, Some(add(&state_of(seen, kind, b""))));
    let default = older_lists(plan, None);
    for element in known_elements(element_cells(seen).filter(|cell| cell.kind == kind), &default) {
        if !wanted.contains(element) {
            drop_element(plan, kind, element, &default, false, true);
        }
    }
    for element in wanted {
        add_element(plan, kind, element);
    }
}

/// Turns the elements `shown` into `wanted`, and adds those in `named` again.
fn write_differences(
    plan: &mut OpCollector<'_>,
    seen: &[TypedCell<'_>],
    kind: FieldKind,
    mut shown: BTreeSet<Vec<u8>>,
    wanted: &BTreeSet<Vec<u8>>,
    named: &[&Json],
) {
    plan.remove_incompatible_values(seen, kind);
    if let Some(default) = plan.shown_default(is_missing(seen)) {
        shown.extend(encoded(default));
    }
    start(plan, kind, is_missing(seen));
    let lists = older_lists(plan, live_state_of(seen, FieldKind::Contested));
    let has_other_kind = seen.iter().any(|cell| cell.kind.is_set() && cell.kind != kind);
    for element in known_elements(element_cells(seen), &lists) {
        if shown.contains(element) && !wanted.contains(element) {
            drop_element(plan, kind, element, &lists, has_other_kind, false);
        }
    }
    let named: BTreeSet<_> = named.iter().copied().map(Value::encode_json).collect();
    for element in wanted {
        if !shown.contains(element) || named.contains(element) {
            add_element(plan, kind, element);
        }
    }
}

/// The encoded elements that have one of these cells, or are in one of the lists.
fn known_elements<'s, 'a: 's>(
    cells: impl Iterator<Item = &'s TypedCell<'a>>,
    lists: &'s [InheritedList],
) -> BTreeSet<&'s [u8]> {
    let listed = lists.iter().flat_map(|(_, elements)| elements).map(Vec::as_slice);
    cells.map(|cell| -> &'s [u8] { cell.sub }).chain(listed).collect()
}

fn add_element(plan: &mut OpCollector<'_>, kind: FieldKind, element: &[u8]) {
    let cell_key = plan.part_key(kind, element);
    let change = add(&plan.state_at(&cell_key));
    plan.push_at(cell_key, Some(change));
}

/// Removes an element from the cells of the set, and hides it in the lists that have it. See [`remove`].
fn drop_element(
    plan: &mut OpCollector<'_>,
    kind: FieldKind,
    element: &[u8],
    lists: &[InheritedList],
    has_other_kind: bool,
    rewrites: bool,
) {
    if has_other_kind {
        let other = if kind == FieldKind::GSet { FieldKind::OrSet } else { FieldKind::GSet };
        let cell_key = plan.part_key(other, element);
        let state = plan.state_at(&cell_key);
        plan.push_at(cell_key, has(&state).then(|| state.remove()).flatten());
    }
    let cell_key = plan.part_key(kind, element);
    let lists: Vec<_> = lists.iter().filter(|(_, elements)| elements.contains(element)).map(|it| it.0).collect();
    // A longer element has no cell.
    if element.len() <= SUB_BYTES_MAX {
        let change = remove(&plan.state_at(&cell_key), &lists, rewrites);
        plan.push_at(cell_key, change);
    }
}

/// A plain list whose elements count as elements of the set, because it was written before the field became a set, or
/// is the field's default. The pair has the id under which removals hide elements of the list, and the encoded
/// elements.
type InheritedList = (ListId, BTreeSet<Vec<u8>>);

/// The lists in the register, and the default. Another node may be storing the default right now.
fn older_lists(plan: &OpCollector<'_>, register: Option<&CellState<'_>>) -> Vec<InheritedList> {
    let default = plan.default.map(|list| (Value::encode_json(list), encoded(list)));
    let mut lists = Vec::new();
    for (entry, items) in register.map(self::lists).unwrap_or_default() {
        let is_provisional = plan.writer.is_provisional(&entry);
        let id = if is_provisional { ListId::of_value(entry.value) } else { ListId::of_entry(&entry) };
        if default.as_ref().is_none_or(|(default, _)| default != entry.value) {
            lists.push((id, items.iter().map(Value::encode_json).collect()));
        }
    }
    lists.extend(default.map(|(default, elements)| (ListId::of_value(&default), elements)));
    lists
}

/// The lists in a contested register, each with its entry.
fn lists<'a>(register: &CellState<'a>) -> Vec<(LiveEntry<'a>, Vec<Json>)> {
    let list = |entry: &LiveEntry<'a>| match Value::decode(entry.value).map(Value::into_json) {
        Ok(Json::Array(items)) => Some((*entry, items)),
        _ => None,
    };
    register.live.iter().filter_map(list).collect()
}

/// Makes sure that the set exists. A missing one starts from its default.
fn start(plan: &mut OpCollector<'_>, kind: FieldKind, is_missing: bool) {
    if let Some(default) = plan.shown_default(is_missing).filter(|default| default.get(0).is_some()) {
        plan.store_default(Value::encode_json(default));
    }
    ensure_marker(plan, kind);
}

/// Writes the marker of a set or a map, unless it is there.
pub fn ensure_marker(plan: &mut OpCollector<'_>, kind: FieldKind) {
    let cell_key = plan.part_key(kind, b"");
    let change = add_if_missing(&plan.state_at(&cell_key));
    plan.push_at(cell_key, change);
}

fn element(value: &Json) -> Result<Vec<u8>, CrdtRefusal> {
    check_depth(value)?;
    let element = Value::encode_json(value);
    check_element(&element).map(|()| element)
}

fn check_element(element: &[u8]) -> Result<(), CrdtRefusal> {
    check_len("an element", element.len(), SUB_BYTES_MAX)
}

/// The encoded elements of a list.
fn encoded(list: &Json) -> BTreeSet<Vec<u8>> {
    list.as_array().into_iter().flatten().map(Value::encode_json).collect()
}

// The cell of one element

/// The value of an entry that adds the element. All other entries contain ids of lists.
const ADDED: &[u8] = b"";

/// Returns true if the element was added to the set. Elements of an earlier list do not count.
fn has(state: &CellState<'_>) -> bool {
    state.live.iter().any(|entry| entry.value == ADDED)
}

/// A hash that identifies a plain list whose elements count as elements of a set, such as a list that was written
/// before the field became a set. To remove one of these elements, a node stores the id of the list in the element's
/// cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ListId([u8; 8]);

impl ListId {
    /// Names one write of a list.
    fn of_entry(list: &LiveEntry<'_>) -> Self {
        Self(xxh3_64_with_seed(&list.replica.to_bytes(), list.dot.seq()).to_le_bytes())
    }

    /// Names all equal lists. Several nodes can store the same default, and version 0.2 wrote only this form.
    fn of_value(list: &[u8]) -> Self {
        Self(xxh3_64(list).to_le_bytes())
    }
}

/// Returns true if the element was removed from the list.
fn is_hidden(state: &CellState<'_>, list: ListId) -> bool {
    state.live.iter().any(|entry| entry.value.as_chunks().0.contains(&list.0))
}

/// Adds the element, even if it is already in the set. Only a new entry survives a concurrent remove.
pub(super) fn add(state: &CellState<'_>) -> CellOp {
    state.replace(ADDED.to_vec())
}

/// Adds the element only if it is missing.
pub(super) fn add_if_missing(state: &CellState<'_>) -> Option<CellOp> {
    (!has(state)).then(|| add(state))
}

/// Removes the element from the set, and hides it in `lists`. With `rewrites`, it does so even if the element is hidden
/// already, so that it stays hidden after a concurrent removal of the set.
pub(super) fn remove(state: &CellState<'_>, lists: &[ListId], rewrites: bool) -> Option<CellOp> {
    if lists.is_empty() {
        return state.remove();
    }
    let is_needed = rewrites || has(state) || lists.iter().any(|list| !is_hidden(state, *list));
    is_needed.then(|| state.replace(lists.iter().flat_map(|list| list.0).collect()))
}
