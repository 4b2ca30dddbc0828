//! Turns the change of a Rust value into the patch of an `update`.
//!
//! The JSON of a value is not the stored document. It has defaults in place of missing fields, lacks the fields that
//! its type does not know, rounds to `f32`, and orders a `HashSet` at random. So only the difference between the JSON
//! *before* and *after* the change counts. That difference is applied to the *stored* document, and the patch leads
//! from the stored document to this result.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};

use json_patch::jsonptr::PointerBuf;
use json_patch::{AddOperation, Patch, PatchOperation, RemoveOperation};
use serde_json::{Error, Map, Value as Json};

use super::shape::{SerdeKind, SerdeShape};
use crate::backend::{CurrentName, Indivisible};

type Members = Map<String, Json>;

/// The change of a Rust value, which was read from the document `stored`.
pub(super) struct TypedUpdate<'a> {
    pub stored: &'a Members,
    pub before: &'a Members,
    pub after: &'a Members,
    /// The shape of `after`.
    pub shape: &'a SerdeShape,
    pub current_name: CurrentName<'a>,
    /// Reads a document as the Rust type, and returns the JSON of that value.
    pub reencode: fn(&Json) -> Result<Json, Error>,
}

/// How much of a changed struct or enum is written. The difference is enough unless an enum changes its variant: the
/// new variant may need a field for which the old one had a default, or trip over an unknown field of the old one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rewrite {
    Difference,
    DifferenceAndDefaults,
    Everything,
}

impl TypedUpdate<'_> {
    /// The patch, and the indivisible objects in it. Fails if the type could not read the patched document.
    pub(super) fn patch(&self) -> Result<(Patch, Indivisible), Error> {
        let mut steps = Vec::new();
        let mut indivisible = Vec::new();
        if !has_same_members(self.before, self.after, self.shape)
            && let Json::Object(new) = self.new_document()?
        {
            add_steps(self.stored, &new, self.shape, &mut Vec::new(), &mut steps, &mut indivisible);
        }
        Ok((Patch(steps), indivisible))
    }

    /// The stored document with the least change that makes it read as the new value.
    fn new_document(&self) -> Result<Json, Error> {
        let wanted = sorted(&Json::Object(self.after.clone()));
        let reads_as_wanted = |document: &Json| (self.reencode)(document).is_ok_and(|read| sorted(&read) == wanted);
        let mut stored = Json::Object(self.with_former_names());
        let simplest = self.apply(&stored, Rewrite::Difference);
        if reads_as_wanted(&simplest) {
            return Ok(simplest);
        }
        self.replace_aliases(&mut stored, &PointerBuf::new(), self.before, self.after);
        let rewrites = [Rewrite::Difference, Rewrite::DifferenceAndDefaults, Rewrite::Everything];
        let documents = rewrites.map(|rewrite| self.apply(&stored, rewrite));
        let exact = documents.iter().find(|document| reads_as_wanted(document));
        // Some types never read back what they wrote, such as one whose default is the current time.
        match exact.or_else(|| documents.iter().find(|document| (self.reencode)(document).is_ok())) {
            Some(document) => Ok(document.clone()),
            None => (self.reencode)(&simplest).map(|_| simplest),
        }
    }

    fn apply(&self, stored: &Json, rewrite: Rewrite) -> Json {
        let mut document = stored.clone();
        if let Json::Object(fields) = &mut document {
            apply_to_members(fields, self.before, self.after, self.shape, rewrite, false);
        }
        document
    }

    /// The stored fields, in which a changed one has the name that the type uses, even if the schema has renamed it.
    fn with_former_names(&self) -> Members {
        let mut fields = self.stored.clone();
        for name in changed_keys(self.before, self.after, self.shape) {
            let current = &(self.current_name)(name);
            if current != name
                && !self.before.contains_key(current)
                && let Some(value) = fields.remove(current)
            {
                fields.insert(name.to_owned(), value);
            }
        }
        fields
    }

    /// Moves each changed member at and below `path` from its alias to the name that the type writes. serde refuses a
    /// struct that has both. Keeping the alias would not do, because a concurrent put writes the other name.
    fn replace_aliases(&self, document: &mut Json, path: &PointerBuf, before: &Members, after: &Members) {
        let Some(Json::Object(stored)) = document.pointer(path.as_str()) else { return };
        let unknown = Vec::from_iter(stored.keys().filter(|key| !before.contains_key(*key)).cloned());
        let shape = path.tokens().fold(self.shape, |shape, token| shape.member(&token.decoded()));
        for name in changed_keys(before, after, shape) {
            let inner = path.with_trailing_token(name);
            if document.pointer(inner.as_str()).is_none()
                && let Some(alias) = unknown.iter().find(|key| self.is_alias(document, path, key, name, before))
            {
                rename(document, path, alias, &[name]);
            }
            if let (Some(Json::Object(before)), Some(Json::Object(after))) = (before.get(name), after.get(name)) {
                self.replace_aliases(document, &inner, before, after);
            }
        }
    }

    /// True if the type reads the stored member `key` as its member `name`. serde does not list aliases, so we try it
    /// out: the renamed member must read the same. An unknown member can pass that test by chance, but then it also
    /// makes no difference to have both members, or neither.
    fn is_alias(&self, document: &Json, path: &PointerBuf, key: &str, name: &str, before: &Members) -> bool {
        let expected = before.get(name).map(sorted);
        let reads_the_same_under = |names: &[&str]| {
            let mut trial = document.clone();
            rename(&mut trial, path, key, names);
            let Ok(read) = (self.reencode)(&trial) else { return false };
            read.pointer(path.as_str()).is_some_and(|object| object.get(name).map(sorted) == expected)
        };
        reads_the_same_under(&[name]) && !(reads_the_same_under(&[name, key]) && reads_the_same_under(&[]))
    }
}

/// Removes the member `key` of the object at `path`, and stores its value under each of `names`.
fn rename(document: &mut Json, path: &PointerBuf, key: &str, names: &[&str]) {
    if let Some(Json::Object(members)) = document.pointer_mut(path.as_str())
        && let Some(value) = members.remove(key)
    {
        members.extend(names.iter().map(|name| ((*name).to_owned(), value.clone())));
    }
}

/// The keys that were added, removed or changed.
fn changed_keys<'a>(before: &'a Members, after: &'a Members, shape: &SerdeShape) -> BTreeSet<&'a str> {
    let is_kept = |key: &str| match (before.get(key), after.get(key)) {
        (Some(old), Some(new)) => is_same(old, new, shape.member(key)),
        _ => false,
    };
    before.keys().chain(after.keys()).map(String::as_str).filter(|key| !is_kept(key)).collect()
}

fn has_same_members(before: &Members, after: &Members, shape: &SerdeShape) -> bool {
    before.len() == after.len()
        && before.iter().all(|(key, old)| after.get(key).is_some_and(|new| is_same(old, new, shape.member(key))))
}

fn is_same(before: &Json, after: &Json, shape: &SerdeShape) -> bool {
    match (before, after) {
        (Json::Object(before), Json::Object(after)) => has_same_members(before, after, shape),
        // Even inserting an element that is there already can change the order.
        (Json::Array(before), Json::Array(after)) if shape.kind == SerdeKind::HashSet => {
            before.iter().collect::<HashSet<_>>() == after.iter().collect::<HashSet<_>>()
        }
        _ => before == after,
    }
}

/// Applies the difference between two objects to `stored`. `is_indivisible` says that they are a struct or an enum
/// below the document, or are inside one.
fn apply_to_members(
    stored: &mut Members,
    before: &Members,
    after: &Members,
    shape: &SerdeShape,
    rewrite: Rewrite,
    is_indivisible: bool,
) {
    for key in changed_keys(before, after, shape) {
        let Some(new) = after.get(key) else {
            stored.remove(key);
            continue;
        };
        let shape = shape.member(key);
        let is_indivisible = is_indivisible || !shape.is_map();
        let keeps_stored = !is_indivisible || rewrite != Rewrite::Everything;
        match (stored.entry(key).or_insert(Json::Null), before.get(key), new) {
            (Json::Object(stored), Some(Json::Object(before)), Json::Object(after)) if keeps_stored => {
                apply_to_members(stored, before, after, shape, rewrite, is_indivisible);
            }
            (Json::Array(stored), Some(Json::Array(before)), Json::Array(after))
                if keeps_stored && shape.kind == SerdeKind::List =>
            {
                *stored = with_stored_elements(stored, before, after);
            }
            (stored, ..) => stored.clone_from(new),
        }
    }
    if is_indivisible && rewrite == Rewrite::DifferenceAndDefaults {
        for (key, value) in after {
            stored.entry(key.as_str()).or_insert_with(|| value.clone());
        }
    }
}

/// The list `after`, in which each element that has not changed has its stored form.
fn with_stored_elements(stored: &[Json], before: &[Json], after: &[Json]) -> Vec<Json> {
    let mut forms: HashMap<&Json, VecDeque<&Json>> = HashMap::new();
    for (element, form) in before.iter().zip(stored) {
        forms.entry(element).or_default().push_back(form);
    }
    after.iter().map(|new| forms.get_mut(&new).and_then(VecDeque::pop_front).unwrap_or(new).clone()).collect()
}

/// Sorts all arrays in a value, because two readings of a `HashSet` differ in their order.
fn sorted(value: &Json) -> Json {
    match value {
        Json::Array(elements) => {
            let mut elements = Vec::from_iter(elements.iter().map(sorted));
            elements.sort_by_cached_key(Json::to_string);
            Json::Array(elements)
        }
        Json::Object(members) => Json::Object(members.iter().map(|(key, it)| (key.clone(), sorted(it))).collect()),
        scalar => scalar.clone(),
    }
}

/// Adds the steps from `stored` to `new`, which are at `path`. A step reaches into maps, and replaces all else whole.
fn add_steps(
    stored: &Members,
    new: &Members,
    shape: &SerdeShape,
    path: &mut Vec<String>,
    steps: &mut Vec<PatchOperation>,
    indivisible: &mut Vec<Vec<String>>,
) {
    // Removals come first, because two names of a renamed field are one field to the node.
    for key in stored.keys().filter(|key| !new.contains_key(*key)) {
        let path = PointerBuf::from_tokens(path.iter().chain([key]));
        steps.push(PatchOperation::Remove(RemoveOperation { path }));
    }
    for (key, value) in new.iter().filter(|(key, value)| stored.get(*key) != Some(*value)) {
        let shape = shape.member(key);
        path.push(key.clone());
        match (stored.get(key), value) {
            (Some(Json::Object(stored)), Json::Object(new)) if shape.is_map() => {
                add_steps(stored, new, shape, path, steps, indivisible);
            }
            _ => {
                shape.find_indivisible(value, path, indivisible);
                let path = PointerBuf::from_tokens(path.iter());
                steps.push(PatchOperation::Add(AddOperation { path, value: value.clone() }));
            }
        }
        path.pop();
    }
}
