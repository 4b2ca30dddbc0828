//! Plans an edit inside a [nested object](super): compares the old value with the new one, and writes a part for each
//! leaf that differs or that the writer has named. The part replaces all that this node has at and below its path.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value as Json};

use super::{NAME_END, ObjectPart, PathSet, WholeId, id_of, parts};
use crate::crdt::cell::{CellKey, SUB_BYTES_MAX};
use crate::crdt::field::{TypedCell, live_kinds, state_of};
use crate::crdt::kind::FieldKind;
use crate::crdt::live::{CellOp, LiveEntry};
use crate::crdt::map;
use crate::crdt::plan::{CrdtRefusal, OpCollector, check_len};
use crate::crdt::value::{EMPTY_OBJECT, VALUE_BYTES_MAX, Value};

/// A request to change the object in a field, or in one key of a map, leaf by leaf.
#[derive(Clone, Copy, Debug)]
pub struct ObjectEdit<'e> {
    /// The object that the writer has edited. Without one, `new` replaces everything.
    pub old: Option<&'e Json>,
    pub new: &'e Json,
    /// The places that are written even if their value is unchanged. The paths begin below the field.
    pub named: &'e PathSet,
    /// The objects that are written as one leaf. The paths begin with the field.
    pub indivisible: &'e PathSet,
}

/// Plans the parts of an edit. Returns false, and plans nothing, if the object must be written whole instead.
pub fn write(plan: &mut OpCollector<'_>, seen: &[TypedCell<'_>], edit: ObjectEdit<'_>) -> Result<bool, CrdtRefusal> {
    let register = state_of(seen, FieldKind::Contested, b"");
    let place = Vec::from_iter([plan.name].into_iter().chain(plan.key).map(str::to_owned));
    let old = edit.old.filter(|_| !edit.named.covers(&place[1..]));
    let (objects, scalars): (Vec<LiveEntry<'_>>, Vec<_>) =
        register.live.iter().partition(|entry| old.is_some() && Value::is_object(entry.value));
    let prefix = plan.key.map(map::encode_key_of_parts).unwrap_or_default();
    let mut writer = PartWriter {
        edit,
        stored: parts(seen),
        wholes: objects.iter().map(id_of).collect(),
        path_len_max: SUB_BYTES_MAX.saturating_sub(prefix.len()),
        place,
        path: Vec::new(),
        values: BTreeMap::new(),
    };
    if prefix.len() > SUB_BYTES_MAX || writer.is_leaf(old, edit.new) {
        return Ok(false);
    }
    // Parts can mask only what is in the contested register.
    if old.is_some() && live_kinds(seen).into_iter().any(may_hold_unmaskable_object) {
        return Ok(false);
    }
    // A value of this transaction has no id yet. Nobody else has seen it, so replacing it loses nothing.
    if objects.len() > usize::from(u8::MAX) || objects.iter().any(|entry| plan.writer.is_provisional(entry)) {
        return Ok(false);
    }
    match check_size(edit) {
        // A field can still become a map, whose keys each have this limit.
        Err(_) if plan.key.is_none() => return Ok(false),
        checked => checked?,
    }

    let decoded = Vec::from_iter(objects.iter().map(|it| Value::decode(it.value).ok().map(Value::into_json)));
    writer.compare(old, Some(edit.new), &Vec::from_iter(decoded.iter().map(Option::as_ref)));
    if writer.values.is_empty() {
        return Ok(true);
    }
    let stays = |kind: FieldKind| kind == FieldKind::Object || kind == FieldKind::Contested && old.is_some();
    plan.remove_cells(seen.iter().filter(|cell| !stays(cell.kind)));
    if old.is_some() && !scalars.is_empty() {
        let supersedes = scalars.iter().map(|entry| entry.dot).collect();
        plan.push(FieldKind::Contested, Some(CellOp { value: None, supersedes }));
    }
    let tag = if plan.key.is_some() { FieldKind::Map } else { FieldKind::Object }.tag();
    let first = plan.out.len();
    for (path, value) in writer.values {
        let key = CellKey { field: plan.name, tag, sub: &[&prefix[..], &path].concat() }.encode();
        let state = plan.state_at(&key);
        plan.push_at(key, value.map_or_else(|| state.remove(), |value| Some(state.replace(value))));
    }
    // These dots are in another cell, so they stay. But no node applies the parts before them (rule R1), and the
    // history shows that this edit had seen the whole values, or their removal by another replica.
    let register = plan.state_at(&map::register_cell_key(plan.name, FieldKind::Contested, plan.key));
    let me = plan.writer.me;
    let removals = register.tombstones.into_iter().filter(|dot| old.is_none() && dot.slot() != me);
    if let Some(op) = plan.out.get_mut(first) {
        op.supersedes.extend(objects.iter().map(|entry| entry.dot).chain(removals));
    }
    Ok(true)
}

/// A counter is no object, so an edit just replaces it.
fn may_hold_unmaskable_object(kind: FieldKind) -> bool {
    !kind.is_counter() && kind != FieldKind::Contested && kind != FieldKind::Object
}

/// The object must stay small enough to be written whole. Concurrent edits can exceed that, and then it may shrink.
fn check_size(edit: ObjectEdit<'_>) -> Result<(), CrdtRefusal> {
    let len = Value::encode_json(edit.new).len();
    let Err(refusal) = check_len("a value", len, VALUE_BYTES_MAX) else { return Ok(()) };
    let shrinks = edit.old.is_some_and(|old| Value::encode_json(old).len() > len);
    if shrinks { Ok(()) } else { Err(refusal) }
}

/// Walks through the old and the new object, and collects what each path's cell must hold afterwards.
struct PartWriter<'e, 'a> {
    edit: ObjectEdit<'e>,
    stored: Vec<ObjectPart<'a>>,
    /// The objects that were written whole, and that stay.
    wholes: Vec<WholeId>,
    path_len_max: usize,
    /// The names that lead to the current member, beginning with the field.
    place: Vec<String>,
    /// The encoded path of the current member, below the register.
    path: Vec<u8>,
    /// The new entry for each path. `None` clears the cell.
    values: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
}

impl<'a> PartWriter<'_, 'a> {
    /// `inherited` has what each of the whole values has at the current path.
    fn compare(&mut self, old: Option<&Json>, new: Option<&Json>, inherited: &[Option<&Json>]) {
        let is_edited = |new: &&Json| !self.edit.named.covers(&self.place[1..]) && !self.is_leaf(old, new);
        match (old, new.filter(is_edited)) {
            (Some(Json::Object(old)), Some(Json::Object(new))) => self.compare_members(old, new, inherited),
            _ => self.replace(new, inherited),
        }
    }

    fn compare_members(&mut self, old: &Map<String, Json>, new: &Map<String, Json>, inherited: &[Option<&Json>]) {
        let is_masked = |whole: WholeId| self.stored_here().any(|part| part.masks(whole));
        let unmasked = self.wholes.iter().zip(inherited).map(|(whole, value)| value.filter(|_| !is_masked(*whole)));
        let inherited = Vec::from_iter(unmasked);
        let before = self.values.len();
        let mut names = BTreeSet::new();
        names.extend(old.keys().chain(new.keys()));
        for name in names {
            self.within(name, |writer| {
                if old.get(name) != new.get(name) || writer.edit.named.reaches_into(&writer.place[1..]) {
                    let inherited = Vec::from_iter(inherited.iter().map(|value| value.and_then(|it| it.get(name))));
                    writer.compare(old.get(name), new.get(name), &inherited);
                }
            });
        }
        if self.values.len() > before {
            self.keep_object(&inherited);
        }
    }

    /// Makes sure that the current path has an object, which outlives its last member, and nothing that competes with
    /// it. The whole values that are masked here have `None` in `inherited`, so they stay masked.
    fn keep_object(&mut self, inherited: &[Option<&Json>]) {
        let is_object = |value: &Option<&Json>| value.is_some_and(Json::is_object);
        let has_rival =
            self.stored_here().any(ObjectPart::is_leaf) || inherited.iter().flatten().any(|it| !it.is_object());
        let is_inherited = !inherited.is_empty() && inherited.iter().all(is_object);
        if has_rival || !is_inherited && !self.stored_here().any(ObjectPart::is_object) {
            let others = self.wholes.iter().zip(inherited).filter(|(_, value)| !is_object(value));
            let masks = Vec::from_iter(others.map(|(whole, _)| *whole));
            self.values.insert(self.path.clone(), Some(ObjectPart::encode(&masks, EMPTY_OBJECT)));
        }
    }

    fn replace(&mut self, new: Option<&Json>, inherited: &[Option<&Json>]) {
        let cleared = Vec::from_iter(self.stored_from_here().map(|part| (part.path.to_vec(), None)));
        self.values.extend(cleared);
        match new {
            Some(new) => self.insert(new),
            None if inherited.iter().any(Option::is_some) => self.put(b""),
            None => {}
        }
    }

    fn insert(&mut self, value: &Json) {
        match value {
            Json::Object(members) if self.can_split(members) => {
                self.put(EMPTY_OBJECT);
                members.iter().for_each(|(name, value)| self.within(name, |writer| writer.insert(value)));
            }
            Json::Object(_) => self.put(&Value::encode_indivisible(value)),
            _ => self.put(&Value::encode_json(value)),
        }
    }

    fn put(&mut self, content: &[u8]) {
        self.values.insert(self.path.clone(), Some(ObjectPart::encode(&self.wholes, content)));
    }

    /// True if the value at the current path can only be replaced as a whole.
    fn is_leaf(&self, old: Option<&Json>, new: &Json) -> bool {
        let is_stored_whole = || self.stored_here().any(|part| Value::is_indivisible(part.content));
        let can_split = |value: &Json| value.as_object().is_some_and(|members| self.can_split(members));
        !can_split(new) || old.is_some_and(|old| !can_split(old) || is_stored_whole())
    }

    fn can_split(&self, members: &Map<String, Json>) -> bool {
        !self.edit.indivisible.covers(&self.place)
            && members.keys().all(|name| self.path.len() + name.len() < self.path_len_max)
    }

    fn within(&mut self, name: &str, visit: impl FnOnce(&mut Self)) {
        let len = self.path.len();
        self.path.extend_from_slice(name.as_bytes());
        self.path.push(NAME_END);
        self.place.push(name.to_owned());
        visit(self);
        self.place.pop();
        self.path.truncate(len);
    }

    fn stored_here(&self) -> impl Iterator<Item = &ObjectPart<'a>> {
        self.stored_from_here().take_while(|part| part.path.len() == self.path.len())
    }

    /// The stored parts at and below the current path.
    fn stored_from_here(&self) -> impl Iterator<Item = &ObjectPart<'a>> {
        let start = self.stored.partition_point(|part| part.path < &self.path[..]);
        self.stored[start..].iter().take_while(|part| part.path.starts_with(&self.path))
    }
}
