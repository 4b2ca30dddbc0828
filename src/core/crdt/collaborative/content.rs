//! The value of a `text` or `json` field as the cache keeps it. The states of a field share most of their value, so an
//! edit of one key copies only that key.

use std::sync::Arc;

use serde_json::{Map, Value as Json};

use crate::crdt::object::PathSet;

/// After this many replacements, they become part of a new base.
const REPLACEMENTS_MAX: usize = 256;

/// The path of a member of nested objects, and its new value. `None` removes the member.
pub(in crate::crdt) type Replacement = (Vec<String>, Option<Json>);

/// An earlier value, and the members that edits have replaced since. A clone copies neither.
#[derive(Clone, Debug)]
pub(in crate::crdt) struct Content {
    base: Arc<Json>,
    /// The oldest comes first.
    replacements: Vec<Arc<Replacement>>,
}

impl From<Json> for Content {
    fn from(value: Json) -> Self {
        Self { base: Arc::new(value), replacements: Vec::new() }
    }
}

impl Content {
    pub fn to_json(&self) -> Json {
        let mut value = Json::clone(&self.base);
        for replacement in &self.replacements {
            replace(&mut value, replacement);
        }
        value
    }

    /// The object with only the members that are on the way to `paths`, or below them. A list is never cut. `None` if
    /// the value is no object.
    pub fn excerpt(&self, paths: &PathSet) -> Option<Json> {
        if !self.base.is_object() {
            return None;
        }
        let mut value = excerpt(&self.base, paths);
        for replacement in self.replacements.iter().filter(|it| paths.covers(&it.0) || paths.reaches_into(&it.0)) {
            replace(&mut value, replacement);
        }
        // A replacement can bring other members along. The result must not depend on what the base has already.
        Some(excerpt(&value, paths))
    }

    pub fn with(mut self, replacements: Vec<Replacement>) -> Self {
        let paths = PathSet::from_iter(replacements.iter().map(|(path, _)| path.clone()));
        self.replacements.retain(|earlier| !paths.covers(&earlier.0));
        self.replacements.extend(replacements.into_iter().map(Arc::new));
        if self.replacements.len() > REPLACEMENTS_MAX { self.to_json().into() } else { self }
    }

    #[cfg(test)]
    pub fn shares_base_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.base, &other.base)
    }
}

/// The members that contain `paths`: each path, as far as it leads through objects of `value`. None is inside another.
pub(in crate::crdt) fn enclosing_members(value: &Json, paths: &PathSet) -> Vec<Vec<String>> {
    let mut members: Vec<Vec<String>> = Vec::new();
    // The paths are sorted, so those inside a member follow each other.
    for path in paths.iter() {
        if members.last().is_some_and(|last| path.starts_with(last)) {
            continue;
        }
        let mut member = Vec::new();
        let mut inner = Some(value);
        for name in path {
            let Some(Json::Object(object)) = inner else { break };
            member.push(name.clone());
            inner = object.get(name);
        }
        members.push(member);
    }
    members
}

fn excerpt(object: &Json, paths: &PathSet) -> Json {
    let mut excerpt = Map::new().into();
    for member in enclosing_members(object, paths) {
        copy_member(object, &member, &mut excerpt);
    }
    excerpt
}

/// Also copies the objects on the way to the member, without their other members.
fn copy_member(from: &Json, path: &[String], into: &mut Json) {
    let Some((name, rest)) = path.split_first() else { return into.clone_from(from) };
    if into.is_null() {
        *into = Map::new().into();
    }
    if let Some(member) = from.get(name) {
        copy_member(member, rest, &mut into[name]);
    }
}

fn replace(value: &mut Json, (path, new): &Replacement) {
    let Some((name, parents)) = path.split_last() else { return };
    let parent = parents.iter().try_fold(value, |parent, name| parent.get_mut(name));
    let Some(Json::Object(parent)) = parent else { return };
    match new {
        Some(new) => parent.insert(name.clone(), new.clone()),
        None => parent.remove(name),
    };
}

/// The smallest replacements that turn `old` into `new`.
pub(in crate::crdt) fn differences(old: &Json, new: &Json) -> Vec<Replacement> {
    let mut found = Vec::new();
    find_differences(Some(old), Some(new), &mut Vec::new(), &mut found);
    found
}

fn find_differences(old: Option<&Json>, new: Option<&Json>, path: &mut Vec<String>, found: &mut Vec<Replacement>) {
    match (old, new) {
        (Some(Json::Object(old)), Some(Json::Object(new))) => {
            for name in old.keys().filter(|name| !new.contains_key(*name)).chain(new.keys()) {
                path.push(name.clone());
                find_differences(old.get(name), new.get(name), path, found);
                path.pop();
            }
        }
        _ if old != new => found.push((path.clone(), new.cloned())),
        _ => {}
    }
}
