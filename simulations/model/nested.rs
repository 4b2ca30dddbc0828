//! "Nested objects": the value of a key, once somebody has written a path inside it.
//!
//! A whole object stays one fact. To read it, the model splits it into paths, and leaves out those that an edit has
//! replaced. What is left competes with the edits, place by place.

use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use crate::history::{Fact, What};
use crate::judge::{Outcome, Pattern, Siblings};
use crate::read::Reader;
use crate::write::{Fields, merged};

/// A write of one place in an object.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PathWrite {
    /// Empty for the object itself.
    pub path: Vec<String>,
    /// `None` removes the place. A fact has a leaf here, or `{}` for an object that it names.
    pub value: Option<Json>,
}

/// A leaf, an object or a removal that no write has replaced, with the fact that it comes from.
struct LiveWrite<'a> {
    fact: &'a Fact,
    write: PathWrite,
}

/// What the siblings of a key must show, and what they may.
#[derive(Clone, Debug)]
pub(crate) struct NestedSiblings {
    /// Each of these leaves and objects must be visible, and no other leaf may be.
    written: Vec<PathWrite>,
    /// For each whole object, what is left of it, and all edits.
    versions: Vec<Vec<PathWrite>>,
    /// True if a removal may have named an object, which then competes with the other values.
    may_have_empty_object: bool,
}

impl PathWrite {
    /// True if a write at `path` replaces this one, provided that it has seen it.
    pub fn is_replaced_at(&self, path: &[String]) -> bool {
        self.path.starts_with(path) || (self.is_leaf() && path.starts_with(&self.path))
    }

    /// The same write as single leaves, and as the objects around them.
    pub fn split(&self) -> Vec<Self> {
        let Some(Json::Object(members)) = &self.value else { return vec![self.clone()] };
        let mut all = vec![Self { path: self.path.clone(), value: Some(json!({})) }];
        for (name, member) in members {
            all.extend(Self { path: child(&self.path, name), value: Some(member.clone()) }.split());
        }
        all
    }

    fn whole(value: Json) -> Self {
        Self { path: Vec::new(), value: Some(value) }
    }

    fn is_leaf(&self) -> bool {
        self.value.as_ref().is_some_and(|value| !value.is_object())
    }

    fn is_visible_in(&self, value: &Json) -> bool {
        let found = value_at(value, &self.path);
        if self.is_leaf() { found == self.value.as_ref() } else { found.is_some_and(Json::is_object) }
    }

    /// True if this write can be the reason for a leaf or an object that a reader sees.
    fn explains(&self, shown: &Self) -> bool {
        let is_inside = self.path.len() > shown.path.len() && self.path.starts_with(&shown.path);
        self == shown || (is_inside && !shown.is_leaf())
    }
}

fn child(path: &[String], name: &str) -> Vec<String> {
    path.iter().cloned().chain([name.to_owned()]).collect()
}

pub(crate) fn value_at<'a>(value: &'a Json, path: &[String]) -> Option<&'a Json> {
    path.iter().try_fold(value, |value, name| value.get(name))
}

/// The writes that turn the object `old` into `new`. In each object, the removals come first.
pub(crate) fn differences(path: &[String], old: &Fields, new: &Fields) -> Vec<PathWrite> {
    let removed = old.keys().filter(|name| !new.contains_key(*name));
    let mut writes = Vec::from_iter(removed.map(|name| PathWrite { path: child(path, name), value: None }));
    for (name, value) in new {
        let path = child(path, name);
        match (old.get(name), value) {
            (Some(Json::Object(old)), Json::Object(new)) => writes.extend(differences(&path, old, new)),
            (Some(old), _) if old == value => {}
            _ => writes.push(PathWrite { path, value: Some(value.clone()) }),
        }
    }
    writes
}

/// The writes of a merge patch of the object `old`.
pub(crate) fn merge_patch_writes(path: &[String], old: &Fields, patch: &Fields) -> Vec<PathWrite> {
    let mut writes = Vec::new();
    for (name, value) in patch {
        let path = child(path, name);
        match (old.get(name), value) {
            (Some(Json::Object(old)), Json::Object(patch)) => writes.extend(merge_patch_writes(&path, old, patch)),
            (None, Json::Null) => {}
            (Some(_), Json::Null) => writes.push(PathWrite { path, value: None }),
            _ => writes.push(PathWrite { path, value: Some(merged(None, value)) }),
        }
    }
    writes
}

/// The place in `old` that a step of a JSON Patch names. "A path into an array names that array."
pub(crate) fn named_path<'a>(mut old: Option<&Json>, names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut path = Vec::new();
    for name in names {
        let Some(Json::Object(members)) = old else { break };
        old = members.get(name);
        path.push(name.to_owned());
    }
    path
}

impl<'a> Reader<'a> {
    /// The allowed results for a key. `live` has its facts, the latest first.
    pub fn nested(self, live: &[&'a Fact]) -> Vec<Outcome<'a>> {
        let mut edits = Vec::new();
        let mut wholes = Vec::new();
        let mut others = Vec::new();
        for fact in live.iter().copied() {
            match &fact.what {
                What::Nested(write) => edits.push(LiveWrite { fact, write: write.clone() }),
                What::Value(version) if version.value.is_object() => wholes.push(self.remains_of(fact, &version.value)),
                _ => others.push(fact),
            }
        }
        let siblings = Siblings::Nested(self.nested_siblings(&edits, &wholes, &others));
        // The counter and the other values that are no objects compete as one leaf, which is as late as their latest.
        let value = self.undeclared(&others, true).first().and_then(Outcome::example);
        let leaf = others.first().zip(value).map(|(&fact, value)| LiveWrite { fact, write: PathWrite::whole(value) });
        let competing = Vec::from_iter(edits.iter().chain(wholes.first().into_iter().flatten()).chain(&leaf));
        let patterns = self.values_at(0, &competing).into_iter().map(|it| it.map_or(Pattern::Missing, Pattern::Value));
        patterns.map(|pattern| Outcome { pattern, siblings: siblings.clone() }).collect()
    }

    /// The parts of a whole object that no edit has replaced. An edit that has ended since then still counts.
    fn remains_of(self, whole: &'a Fact, value: &Json) -> Vec<LiveWrite<'a>> {
        let later = self.all().filter(|fact| fact.key == whole.key && fact.has_seen(whole));
        let edits = Vec::from_iter(later.filter_map(Fact::path_write));
        let mut parts = PathWrite::whole(value.clone()).split();
        parts.retain(|part| !edits.iter().any(|edit| part.is_replaced_at(&edit.path)));
        parts.into_iter().map(|write| LiveWrite { fact: whole, write }).collect()
    }

    /// The values that readers may see at one place, or `None` for a missing one. `writes` has those at this place and
    /// below it, so their paths agree in the first `depth` names.
    fn values_at(self, depth: usize, writes: &[&LiveWrite<'a>]) -> Vec<Option<Json>> {
        let latest = writes.iter().filter(|it| it.write.value.is_some()).max_by_key(|it| it.fact.rank());
        let inside = writes.iter().filter(|it| it.write.path.len() > depth);
        let removals = Vec::from_iter(inside.filter(|it| it.write.value.is_none()));
        let mut values = Vec::new();
        let may_be_object = match latest {
            Some(leaf) if leaf.write.is_leaf() && leaf.write.path.len() == depth => {
                values.push(leaf.write.value.clone());
                removals.iter().any(|removal| removal.fact.rank() > leaf.fact.rank())
            }
            Some(_) => true,
            None => {
                if removals.iter().all(|removal| self.is_beside_replacement(removal, depth)) {
                    values.push(None);
                }
                !removals.is_empty()
            }
        };
        if may_be_object {
            values.extend(self.objects_at(depth, writes).into_iter().map(|object| Some(Json::Object(object))));
        }
        values
    }

    fn objects_at(self, depth: usize, writes: &[&LiveWrite<'a>]) -> Vec<Fields> {
        let mut objects = vec![Fields::new()];
        for name in BTreeSet::from_iter(writes.iter().filter_map(|it| it.write.path.get(depth))) {
            let inner = Vec::from_iter(writes.iter().copied().filter(|it| it.write.path.get(depth) == Some(name)));
            let values = self.values_at(depth + 1, &inner);
            for object in std::mem::take(&mut objects) {
                for value in &values {
                    let mut object = object.clone();
                    object.extend(value.clone().map(|value| (name.clone(), value)));
                    objects.push(object);
                }
            }
        }
        objects
    }

    /// True if a concurrent write may have removed or replaced the object that lies `depth` names along the removal's
    /// path. That object is then either missing or empty.
    fn is_beside_replacement(self, removal: &LiveWrite<'a>, depth: usize) -> bool {
        let object = &removal.write.path[..depth];
        let mut concurrent = self.all().filter(|other| other.is_concurrent(removal.fact));
        concurrent.any(|other| {
            let concerns_key = other.key.is_none() || other.key == removal.fact.key;
            concerns_key && other.path_write().is_none_or(|write| object.starts_with(&write.path))
        })
    }

    fn nested_siblings(
        self,
        edits: &[LiveWrite<'a>],
        wholes: &[Vec<LiveWrite<'a>>],
        others: &[&'a Fact],
    ) -> NestedSiblings {
        let mut leaves = Vec::from_iter(others.iter().filter_map(|fact| fact.value()).cloned());
        if others.iter().any(|fact| fact.is_increment()) {
            leaves.retain(|value| !value.is_i64());
            leaves.extend(self.counts(others));
        }
        let mut written = Vec::from_iter(edits.iter().chain(wholes.iter().flatten()).map(|it| it.write.clone()));
        written.retain(|write| write.value.is_some());
        written.extend(leaves.into_iter().map(PathWrite::whole));
        let versions = wholes.iter().map(|whole| whole.iter().chain(edits).map(|it| it.write.clone()).collect());
        let mut removals = edits.iter().filter(|edit| edit.write.value.is_none());
        let may_have_empty_object =
            removals.any(|it| wholes.len() > 1 || self.is_beside_replacement(it, it.write.path.len() - 1));
        NestedSiblings { written, versions: versions.collect(), may_have_empty_object }
    }
}

impl NestedSiblings {
    pub fn allows(&self, shown: Option<&Json>, listed: &[Json]) -> bool {
        let is_overruled = !self.is_all_visible(shown.map(std::slice::from_ref).unwrap_or_default());
        if listed.is_empty() {
            return !is_overruled;
        }
        let mut parts = listed.iter().flat_map(|value| PathWrite::whole(value.clone()).split());
        (is_overruled || self.may_have_empty_object)
            && shown.is_none_or(|shown| listed.contains(shown))
            && self.is_all_visible(listed)
            && parts.all(|part| !part.is_leaf() || self.written.contains(&part))
    }

    /// "Each overruled leaf or whole value is visible in at least one." A whole object is visible in a value that has
    /// nothing from the other whole objects.
    fn is_all_visible(&self, values: &[Json]) -> bool {
        let is_made_of = |value: &Json, version: &[PathWrite]| {
            PathWrite::whole(value.clone()).split().iter().all(|part| version.iter().any(|it| it.explains(part)))
        };
        self.written.iter().all(|write| values.iter().any(|value| write.is_visible_in(value)))
            && self.versions.iter().all(|version| values.iter().any(|value| is_made_of(value, version)))
    }

    /// The leaves that must be visible, for the text of a fault.
    pub fn describe(&self) -> String {
        let leaves = self.written.iter().filter(|write| write.is_leaf());
        let texts = leaves.map(|write| format!("/{}: {}", write.path.join("/"), json!(write.value)));
        format!("{} (whole objects: {})", Vec::from_iter(texts).join(", "), self.versions.len())
    }
}
