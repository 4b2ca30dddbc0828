//! Finds the changes that Automerge's merge of a `json` field has lost, so that they can be reported as a conflict. To
//! do so, it compares the merged value with the concurrent versions that it was merged from. It also removes the
//! duplicates that arise if several writers add an element with the same identity to a list.
//!
//! Each version is a snapshot with its whole history, so it says which parts its writer knew. If the merged value lacks
//! a part of a version, then either another writer knew the part and replaced it, or the part is lost.

use std::cell::LazyCell;

use automerge::{AutoCommit, AutomergeError, ObjId, Prop, ROOT};
use folkmoot_base::conflict::Lost;
use rustc_hash::{FxHashMap, FxHashSet};
use serde_json::Value as Json;

use super::list;
use super::part::Part;
use crate::crdt::alignment::Identity;
use crate::crdt::collaborative::{KEY, Version, actor, commit, mark};

type ById<'a> = FxHashMap<&'a ObjId, &'a Part>;
/// For each Automerge op that has overwritten or deleted something, the ids of the values that it has replaced.
type Replacements = FxHashMap<ObjId, Vec<ObjId>>;

/// One of the concurrent versions of a `json` value that were merged: the Automerge document of its writer, and the
/// parts that were visible in it, by id.
struct Side<'a> {
    document: &'a AutoCommit,
    shown: ById<'a>,
}

impl Side<'_> {
    fn knows(&self, id: &ObjId) -> bool {
        self.document.hash_for_opid(id).is_some()
    }
}

/// Removes the elements that `merged` has twice. Returns all versions if one of them has lost a change, or else none.
pub fn finish(merged: &mut AutoCommit, snapshots: &[&[u8]]) -> Result<Vec<Version>, AutomergeError> {
    let load = |snapshot: &&[u8]| {
        let mut document = AutoCommit::load(snapshot).ok()?;
        Some((root(&document)?, document.get_heads(), document, mark(snapshot)))
    };
    let loaded = Vec::from_iter(snapshots.iter().filter_map(load));
    let sides = Vec::from_iter(loaded.iter().map(|(root, _, document, _)| Side { document, shown: by_id(root) }));
    let Some(mut result) = root(merged) else { return Ok(Vec::new()) };
    let lists = result.all().filter(|part| part.value.is_array());
    let doubled =
        Vec::from_iter(lists.map(|it| (it.id.clone(), doubles(it, &sides))).filter(|(_, all)| !all.is_empty()));
    if !doubled.is_empty() {
        let what: Json = doubled.iter().map(|(list, indexes)| (list.to_string(), indexes.clone())).collect();
        let actor = actor(None, &merged.get_heads(), what.to_string().as_bytes());
        merged.set_actor(actor);
        doubled.into_iter().try_for_each(|(list, indexes)| list::delete(merged, &list, indexes.into_iter()))?;
        commit(merged);
        result = root(merged).unwrap_or(result);
    }
    let shown = by_id(&result);
    let mut versions = Vec::new();
    for ((root, heads, _, mark), side) in loaded.iter().zip(&sides) {
        let replaced = replacements(&merged.get_changes(heads));
        let mut search = Search { sides: &sides, side, shown: &shown, replaced, lost: Vec::new() };
        search.compare(root, Some(&result), "");
        versions.push(Version { mark: *mark, value: root.to_json(), lost: search.lost });
    }
    Ok(if versions.iter().all(|version| version.lost.is_empty()) { Vec::new() } else { versions })
}

fn root(document: &AutoCommit) -> Option<Part> {
    Part::at(document, &ROOT, KEY.into())
}

fn by_id(root: &Part) -> ById<'_> {
    root.all().map(|part| (&part.id, part)).collect()
}

/// The stored indexes of the elements that repeat an identity, unless a writer's own list repeats it too.
fn doubles(list: &Part, sides: &[Side<'_>]) -> Vec<usize> {
    let own_lists = sides.iter().filter_map(|side| side.shown.get(&list.id));
    let meant = LazyCell::new(|| FxHashSet::from_iter(own_lists.flat_map(|list| repeats(list)).map(|(it, _)| it)));
    repeats(list).filter(|(identity, _)| !meant.contains(identity)).map(|(_, index)| index).collect()
}

/// The duplicates in a list: among elements with the same identity, all but the one with the highest id. So nodes that
/// have different versions never remove all of these elements.
fn repeats(list: &Part) -> impl Iterator<Item = (Identity<'_>, usize)> {
    let mut elements = Vec::from_iter(&list.children);
    let mut seen = FxHashSet::default();
    elements.sort_by(|a, b| b.id.cmp(&a.id));
    elements.into_iter().filter_map(move |element| match (element.identity()?, &element.prop) {
        (identity, Prop::Seq(index)) if !seen.insert(identity) => Some((identity, *index)),
        _ => None,
    })
}

fn replacements(changes: &[automerge::Change]) -> Replacements {
    let mut replaced = FxHashMap::default();
    for change in changes.iter().map(automerge::Change::decode) {
        for (op, counter) in change.operations.iter().zip(change.start_op.get()..).filter(|(op, _)| !op.pred.is_empty())
        {
            let earlier = op.pred.iter().map(|id| ObjId::Id(id.counter(), id.actor().clone(), 0));
            replaced.insert(ObjId::Id(counter, change.actor_id.clone(), 0), earlier.collect());
        }
    }
    replaced
}

/// Walks one of the concurrent versions of a `json` value (a *side*) beside the merged value, and collects the changes
/// of that side that the merge has lost.
struct Search<'a> {
    sides: &'a [Side<'a>],
    side: &'a Side<'a>,
    /// The parts of the merged value.
    shown: &'a ById<'a>,
    /// The [`replacements`] that the side does not know.
    replaced: Replacements,
    lost: Vec<Lost>,
}

impl<'a> Search<'a> {
    /// `kept` is what the merged value has in the place of the side's part `own`.
    fn compare(&mut self, own: &Part, kept: Option<&'a Part>, path: &str) {
        let alike = kept.filter(|kept| kept.value == own.value);
        let has_replaced = |side: &Side<'_>| side.knows(&own.id) && !side.shown.contains_key(&own.id);
        if alike.is_none() && !self.sides.iter().any(has_replaced) {
            return self.note(path, kept, Some(own));
        }
        let children = alike.map_or(&[][..], |alike| &alike.children);
        let hiding =
            LazyCell::new(|| ById::from_iter(children.iter().flat_map(|it| it.hidden.iter().map(move |id| (id, it)))));
        let labelled = LazyCell::new(|| FxHashMap::from_iter(children.iter().map(|it| (label(it), it))));
        for (index, child) in own.children.iter().enumerate() {
            let kept = self.shown.get(&child.id).copied().or_else(|| match child.key() {
                Some(key) => alike?.member(key),
                None => hiding.get(&child.id).or_else(|| labelled.get(&label(child))).copied(),
            });
            self.compare(child, kept, &below(path, child, index));
        }
        for (index, child) in children.iter().enumerate().filter(|_| alike.is_some_and(|alike| alike.id == own.id)) {
            if self.has_removed(child) {
                self.note(&below(path, child, index), Some(child), None);
            }
        }
    }

    /// True if the side has removed the key or the element to which another side gave the value `kept`.
    fn has_removed(&self, kept: &Part) -> bool {
        let mut open = Vec::from_iter(kept.hidden.iter().chain([&kept.id]));
        let mut seen = FxHashSet::default();
        let mut knew_it = false;
        while let Some(id) = open.pop() {
            if self.side.shown.contains_key(id) {
                return false;
            }
            knew_it |= self.side.knows(id);
            open.extend(self.replaced.get(id).into_iter().flatten().filter(|earlier| seen.insert(*earlier)));
        }
        knew_it
    }

    fn note(&mut self, path: &str, kept: Option<&Part>, lost: Option<&Part>) {
        let why = match (kept, lost) {
            (None, _) => "another write removed or replaced the object or list around it",
            (_, None) => "another write gave the removed part a value",
            _ => "another write gave it a different value",
        };
        let path = if path.is_empty() { "." } else { path }.to_owned();
        let kept = kept.map(Part::to_json);
        let lost = lost.map(Part::to_json);
        self.lost.push(Lost { path, kept, lost, dots: Vec::new(), why: why.to_owned() });
    }
}

/// Elements of two lists stand for each other if they have the same label.
fn label(element: &Part) -> (&'static str, Json) {
    element.identity().map_or_else(|| ("", element.to_json()), |(name, value)| (name, value.clone()))
}

/// The path of a child, such as `ports[name="http"].args[2]`.
fn below(path: &str, child: &Part, index: usize) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    match (child.key(), child.identity()) {
        (Some(key), _) if key.is_empty() || key.contains(['.', '[', '"']) => format!("{path}{dot}{}", Json::from(key)),
        (Some(key), _) => format!("{path}{dot}{key}"),
        (None, Some((name, value))) => format!("{path}[{name}={value}]"),
        (None, None) => format!("{path}[{index}]"),
    }
}
