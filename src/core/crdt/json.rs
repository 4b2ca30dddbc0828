//! The field type `json`: any JSON value, stored as an Automerge document so that concurrent edits merge. Objects merge
//! key by key and lists merge element by element, at any depth. If one key gets several values concurrently, Automerge
//! picks the same one on every node. Each value takes kilobytes and keeps its history.
//!
//! This file writes. [`part`] reads, [`list`] keeps the order after moves, and [`merge`] finds what a merge has lost.

mod list;
mod merge;
mod part;

use automerge::transaction::Transactable;
use automerge::{AutoCommit, AutomergeError, Change, ChangeHash, ObjId, ObjType, Prop, ROOT, ReadDoc, ScalarValue};
use serde_json::Value as Json;

use self::part::JsonNode;
use super::alignment::{ElementSource, IDENTIFYING, align};
use super::collaborative::{
    self, AutomergeCells, AutomergeContent, CollaborativeRules, Content, ContentEdit, EditDraft, EditError,
    FieldVersion, HistoryRules, KEY, NewValue, Side, differences, enclosing_members,
};
use super::live::LiveEntry;
use super::object::PathSet;
use super::rules::{Family, KindRules, Overruling, Restore};
use crate::clock::ReplicaId;

pub(super) const JSON: KindRules = KindRules {
    family: Family::Collaborative(&CollaborativeRules {
        read,
        siblings,
        unattached: collaborative::unattached::<JsonContent>,
        written_by,
    }),
    fits: |_| true,
    expected: "any JSON",
    overruling: Overruling::Changes,
    restore: Restore::Exactly,
};

/// One operation of a JSON Patch. A `move` is a removal and an insertion.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct JsonEdit {
    /// The names of members, and the indexes of elements. `-` is the end of a list.
    pub path: Vec<String>,
    /// `None` removes the value.
    pub value: Option<Json>,
    /// If true, a value in a list is a new element. Otherwise it replaces one.
    pub inserts: bool,
    /// True for the removal of a `move` within one list or object. The next edit is its insertion.
    pub begins_move: bool,
}

/// A write of a `json` field: a new value, and then operations.
#[derive(Clone, Copy, Debug, Default, Hash)]
pub struct JsonWrite<'a> {
    pub value: Option<&'a Json>,
    /// They apply in order, each to exactly the element that it names.
    pub edits: &'a [JsonEdit],
    /// If true, the operations also write the values that are there already.
    pub rewrites: bool,
    /// If this is given, the write changes nothing outside these paths, and `value` replaces only what [`read_within`]
    /// returns for them.
    pub within: Option<&'a PathSet>,
}

/// The [`AutomergeContent`] of a `json` field: a tree of Automerge maps and lists.
struct JsonContent;

impl AutomergeContent for JsonContent {
    const EMPTY: ObjType = ObjType::Map;

    fn is_stored_whole(_: bool, rules: HistoryRules) -> bool {
        !rules.is_gate_open
    }

    fn read(document: &AutoCommit) -> Option<Json> {
        JsonNode::at(document, &ROOT, KEY.into()).as_ref().map(JsonNode::to_json)
    }

    fn set(document: &mut AutoCommit, old: Option<&Json>, new: &Json) -> Result<(), EditError> {
        let read = if old.is_none() { Self::read(document) } else { None };
        JsonEditor { document }.write(&ROOT, KEY.into(), old.or(read.as_ref()), new)
    }

    fn describe_set(document: &AutoCommit, new: &Json) -> String {
        // The last digit is the version of the algorithm. The versions differ only in how they change a list, so a
        // default has the same first change in both.
        let has_parts = matches!(document.get(ROOT, KEY), Ok(Some((_, id))) if document.length(&id) > 0);
        format!("{new}{}", if has_parts { 3 } else { 2 })
    }

    fn may_have_lost_changes(merged: &mut AutoCommit, sides: &[&[ChangeHash]]) -> bool {
        !merge::has_only_separate_scalars(merged, sides)
    }

    fn finish_merge(merged: &mut AutoCommit, sides: &[Side]) -> Result<Vec<FieldVersion>, AutomergeError> {
        merge::finish_merge(merged, sides)
    }
}

/// The scalars that the changes write, in their order. That of a key comes as an object with this key, and a removed
/// key as one with `null`.
fn written_by(changes: &[Change]) -> Json {
    let mut written = Vec::new();
    for op in changes.iter().flat_map(|change| change.decode().operations) {
        let value = op.primitive_value().as_ref().map(part::from_scalar);
        match serde_json::to_value(&op.key) {
            Ok(Json::String(key)) if op.key.is_map_key() => {
                let value = value.or_else(|| op.obj_type().map(part::empty));
                written.push(serde_json::json!({ key: value }));
            }
            _ => written.extend(value),
        }
    }
    written.into()
}

/// The concurrent versions of the value, if the shown value lacks a change of one.
fn siblings<'a>(cells: &AutomergeCells<'a>) -> Vec<(LiveEntry<'a>, FieldVersion)> {
    collaborative::siblings::<JsonContent>(cells)
}

/// Returns `None` if the cells hold no JSON value.
pub fn read(cells: &AutomergeCells<'_>) -> Option<Json> {
    collaborative::read::<JsonContent>(cells)
}

/// The object with only the members that are on the way to `paths`, or below them. `None` if the value is no object,
/// or has siblings.
pub fn read_within(cells: &AutomergeCells<'_>, paths: &PathSet) -> Option<Json> {
    let content = collaborative::content::<JsonContent>(cells)?;
    if siblings(cells).is_empty() { content.excerpt(paths) } else { None }
}

/// Sets the value to `new`. Writes only the parts that differ.
pub fn set(cells: &AutomergeCells<'_>, me: ReplicaId, new: &Json) -> Result<EditDraft, EditError> {
    edit(cells, me, JsonWrite { value: Some(new), ..JsonWrite::default() })
}

pub fn edit(cells: &AutomergeCells<'_>, me: ReplicaId, write: JsonWrite<'_>) -> Result<EditDraft, EditError> {
    let JsonWrite { value, edits, rewrites, within } = write;
    let describe =
        |edit: &JsonEdit| serde_json::json!([edit.path, edit.value.as_slice(), edit.inserts, edit.begins_move]);
    let what: Json = edits.iter().map(describe).chain([rewrites.into()]).collect();
    let what = what.to_string();

    let content = collaborative::content::<JsonContent>(cells);
    let old = match within {
        Some(paths) => Some(content.as_ref().and_then(|it| it.excerpt(paths)).ok_or_else(|| missing(KEY))?),
        None => value.and(content.as_ref()).map(Content::to_json),
    };
    // A write of the whole value needs an actor of its own, and most patches can do without it.
    let new = value.filter(|new| edits.is_empty() || with_members(old.clone(), edits).as_ref() != Some(*new));

    // Equal writes must have the same actor, whichever excerpt each has read. So it follows from the whole value.
    let whole = match (&content, &old, new) {
        (Some(content), Some(old), Some(new)) if within.is_some() => {
            Some(content.clone().with(differences(old, new)).to_json())
        }
        _ => None,
    };
    let steps = |document: &mut AutoCommit| -> Result<_, EditError> {
        let mut editor = JsonEditor { document };
        edits.chunk_by(|edit, _| edit.begins_move).try_for_each(|operation| editor.apply(operation, rewrites))?;
        let (Some(content), Some(old), Some(paths)) = (content, &old, within) else { return Ok(None) };
        editor.read_again(content, enclosing_members(old, paths)).map(Some)
    };
    let replaced = old.as_ref().or(cells.start.as_ref());
    let set = new.map(|new| NewValue { whole: whole.as_ref().unwrap_or(new), old: replaced, new });
    let edit = ContentEdit { set, steps, what: what.as_bytes() };
    collaborative::draft_edit::<JsonContent>(cells, me, edit)
}

/// The value after the edits. `None` unless each of them sets a member of an object that is there.
fn with_members(value: Option<Json>, edits: &[JsonEdit]) -> Option<Json> {
    let mut value = value?;
    for edit in edits {
        let (key, parents) = edit.path.split_last()?;
        let parent = parents.iter().try_fold(&mut value, |parent, name| parent.get_mut(name))?;
        parent.as_object_mut()?.insert(key.clone(), edit.value.clone()?);
    }
    Some(value)
}

type EditResult = Result<(), EditError>;

/// Translates JSON values and the operations of a JSON Patch into changes of an Automerge document.
struct JsonEditor<'d> {
    document: &'d mut AutoCommit,
}

impl JsonEditor<'_> {
    /// Applies one edit, or the two edits of a move.
    fn apply(&mut self, operation: &[JsonEdit], rewrites: bool) -> EditResult {
        for edit in operation {
            let (parent, name) = self.parent_of(&edit.path)?;
            match (self.document.object_type(&parent)?, &edit.value, operation) {
                (ObjType::List, _, [_, to]) => {
                    return self.move_element(&parent, index(name)?, to.path.last().and_then(|to| to.parse().ok()));
                }
                (ObjType::List, Some(new), _) if edit.inserts => {
                    let gap = list::insertion_index(self.document, &parent, name.parse().ok())?;
                    self.insert(&parent, gap, new)?;
                }
                (ObjType::List, Some(new), _) => {
                    let element = list::element(self.document, &parent, index(name)?)?;
                    self.assign(&parent, element.stored.into(), new, rewrites)?;
                    element.update_pointer(self.document, &parent)?;
                }
                (ObjType::List, None, _) => {
                    let element = list::element(self.document, &parent, index(name)?)?;
                    list::delete(self.document, &parent, element.pointers.into_iter().chain([element.stored]))?;
                }
                (_, Some(new), _) => self.assign(&parent, name.into(), new, rewrites)?,
                (_, None, _) => self.document.delete(&parent, name)?,
            }
        }
        Ok(())
    }

    /// Brings `content` up to date, if only these members have changed.
    fn read_again(&self, content: Content, members: Vec<Vec<String>>) -> Result<Content, EditError> {
        let mut replacements = Vec::new();
        for path in members {
            let (parent, name) = self.parent_of(&path)?;
            let value = JsonNode::at(self.document, &parent, name.into()).as_ref().map(JsonNode::to_json);
            replacements.push((path, value));
        }
        Ok(content.with(replacements))
    }

    /// The object or list in which a path ends, and the last name of the path.
    fn parent_of<'p>(&self, path: &'p [String]) -> Result<(ObjId, &'p str), EditError> {
        path.iter().try_fold((ROOT, KEY), |(parent, name), next| {
            let prop = match self.document.object_type(&parent)? {
                ObjType::List => Prop::from(list::element(self.document, &parent, index(name)?)?.stored),
                _ => name.into(),
            };
            Ok((self.document.get(&parent, prop)?.ok_or_else(|| missing(name))?.1, next.as_str()))
        })
    }

    /// `to` is the index after the move, or `None` for the end.
    fn move_element(&mut self, list: &ObjId, from: usize, to: Option<usize>) -> EditResult {
        let element = list::element(self.document, list, from)?;
        let gap = list::insertion_index(self.document, list, to.map(|to| to + usize::from(to > from)))?;
        let pointer = element.new_pointer(self.document, list)?;
        self.document.insert(list, gap, pointer)?;
        Ok(list::delete(self.document, list, element.pointers.iter().map(|old| old + usize::from(*old >= gap)))?)
    }

    /// Writes the value that an operation names.
    fn assign(&mut self, parent: &ObjId, prop: Prop, new: &Json, rewrites: bool) -> EditResult {
        let Some(part) = JsonNode::at(self.document, parent, prop.clone()) else {
            return self.replace(parent, prop, new);
        };
        let old = part.to_json();
        if matches!(prop, Prop::Seq(_)) && old != *new && !is_same_element(&old, new) {
            return self.replace(parent, prop, new);
        }
        if rewrites {
            self.rewrite(parent, &part, new)?;
        }
        self.write(parent, prop, Some(&old), new)
    }

    /// Writes the values that `old` and `new` share once more, apart from the values in lists.
    fn rewrite(&mut self, parent: &ObjId, old: &JsonNode, new: &Json) -> EditResult {
        if container(new).is_none() && old.value == *new {
            // Automerge skips a write of the present value, so another one comes first.
            self.document.put(parent, old.prop.clone(), *new != Json::Bool(true))?;
            self.replace(parent, old.prop.clone(), new)?;
        }
        let mut shared = old.children.iter().filter_map(|member| Some((member, new.get(member.key()?)?)));
        shared.try_for_each(|(member, new)| self.rewrite(&old.id, member, new))
    }

    fn insert(&mut self, list: &ObjId, index: usize, new: &Json) -> EditResult {
        let Some(kind) = container(new) else { return Ok(self.document.insert(list, index, scalar(new))?) };
        let object = self.document.insert_object(list, index, kind)?;
        self.fill(&object, None, new)
    }

    /// Writes a value that keeps nothing of the old one. `prop` is the index of an existing element, or any key.
    fn replace(&mut self, parent: &ObjId, prop: Prop, new: &Json) -> EditResult {
        let Some(kind) = container(new) else { return Ok(self.document.put(parent, prop, scalar(new))?) };
        let object = self.document.put_object(parent, prop, kind)?;
        self.fill(&object, None, new)
    }

    /// Changes the value at `prop` of `parent` from `old` to `new`.
    fn write(&mut self, parent: &ObjId, prop: Prop, old: Option<&Json>, new: &Json) -> EditResult {
        if old == Some(new) {
            return Ok(());
        }
        match self.document.get(parent, prop.clone())?.map(|(value, id)| (value.to_objtype(), id)) {
            Some((kind @ Some(_), object)) if kind == container(new) => self.fill(&object, old, new),
            _ => self.replace(parent, prop, new),
        }
    }

    fn fill(&mut self, object: &ObjId, old: Option<&Json>, new: &Json) -> EditResult {
        match (new, old.and_then(Json::as_array)) {
            (Json::Object(map), _) => {
                let old = old.and_then(Json::as_object);
                for gone in old.into_iter().flat_map(|old| old.keys()).filter(|key| !map.contains_key(*key)) {
                    self.document.delete(object, gone.as_str())?;
                }
                let mut members = map.iter();
                members.try_for_each(|(key, new)| {
                    self.write(object, key.as_str().into(), old.and_then(|it| it.get(key)), new)
                })
            }
            (Json::Array(new), None) => {
                new.iter().enumerate().try_for_each(|(index, it)| self.insert(object, index, it))
            }
            (Json::Array(new), Some(old)) => self.change_list(object, old, new),
            _ => Ok(()),
        }
    }

    /// Writes only the differences of two lists, so that concurrent edits stay with their elements. Automerge has
    /// `update_object`, but it compares by position.
    fn change_list(&mut self, list: &ObjId, old: &[Json], new: &[Json]) -> EditResult {
        let mut unused = Vec::from_iter(list::elements(self.document, list).into_iter().map(Some));
        // Insertions and deletions come last, because they shift the indexes.
        let mut gap = 0;
        let mut insertions = Vec::new();
        let mut deletions = Vec::new();
        for (source, new) in align(old, new, is_same_element).into_iter().zip(new) {
            let (ElementSource::Kept(from) | ElementSource::Moved(from) | ElementSource::Replaces(from)) = source
            else {
                insertions.push((gap, new, None));
                continue;
            };
            let element = unused.get_mut(from).and_then(Option::take).ok_or(AutomergeError::InvalidIndex(from))?;
            if source == ElementSource::Replaces(from) {
                self.replace(list, element.stored.into(), new)?;
                element.update_pointer(self.document, list)?;
            } else {
                self.write(list, element.stored.into(), Some(&old[from]), new)?;
            }
            if source == ElementSource::Moved(from) {
                insertions.push((gap, new, Some(element.new_pointer(self.document, list)?)));
                deletions.extend(element.pointers);
            } else {
                gap = element.display_index() + 1;
            }
        }
        for (earlier, (gap, new, pointer)) in insertions.iter().enumerate() {
            match pointer {
                Some(pointer) => self.document.insert(list, gap + earlier, pointer.clone())?,
                None => self.insert(list, gap + earlier, new)?,
            }
        }
        deletions.extend(unused.into_iter().flatten().flat_map(|it| it.pointers.into_iter().chain([it.stored])));
        let shifted = deletions.into_iter().map(|index| index + insertions.partition_point(|(gap, ..)| *gap <= index));
        Ok(list::delete(self.document, list, shifted)?)
    }
}

fn index(name: &str) -> Result<usize, EditError> {
    name.parse().map_err(|_| missing(name))
}

fn missing(name: &str) -> EditError {
    EditError::Automerge(format!("the value has no part {name:?}"))
}

/// True if `new` is the object `old` after a change. In doubt it is not: an edit for one element must never land on
/// another.
fn is_same_element(old: &Json, new: &Json) -> bool {
    let (Json::Object(old), Json::Object(new)) = (old, new) else { return false };
    if let Some(name) = IDENTIFYING.into_iter().find(|name| old.contains_key(*name) || new.contains_key(*name)) {
        return old.get(name) == new.get(name);
    }
    let is_kept = |(name, value): (&String, &Json)| new.get(name) == Some(value);
    old.iter().filter(|(_, value)| value.is_string()).all(is_kept) && old.iter().any(is_kept)
}

fn container(json: &Json) -> Option<ObjType> {
    match json {
        Json::Object(_) => Some(ObjType::Map),
        Json::Array(_) => Some(ObjType::List),
        _ => None,
    }
}

fn scalar(json: &Json) -> ScalarValue {
    match json {
        Json::Bool(on) => ScalarValue::Boolean(*on),
        Json::String(text) => ScalarValue::Str(text.as_str().into()),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(int), _) => ScalarValue::Int(int),
            (_, Some(int)) => ScalarValue::Uint(int),
            _ => ScalarValue::F64(number.as_f64().unwrap_or_default()),
        },
        _ => ScalarValue::Null,
    }
}

#[cfg(test)]
mod tests;
