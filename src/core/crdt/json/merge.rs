//! Finds the changes that Automerge's merge of a `json` field has lost, so that they can be reported as a conflict. To
//! do so, it compares the merged value with the concurrent versions that it was merged from. It also removes the
//! duplicates that arise if several writers add an element with the same identity to a list.
//!
//! Each version is a document with its whole history, so it says which parts its writer knew. If the merged value lacks
//! a part of a version, then either another writer knew the part and replaced it, or the part is lost.

use std::cell::LazyCell;

use automerge::{AutoCommit, AutomergeError, Change, ChangeHash, ObjId, Prop, ROOT};
use folkmoot_base::conflict::Overruled;
use rustc_hash::{FxHashMap, FxHashSet};
use serde_json::Value as Json;

use super::list;
use super::part::JsonNode;
use crate::crdt::alignment::{ElementIdentity, IDENTIFYING};
use crate::crdt::collaborative::{FieldVersion, KEY, Side, commit, derive_actor_id};

type NodesById<'a> = FxHashMap<&'a ObjId, &'a JsonNode>;
/// For each Automerge op that has overwritten or deleted something, the ids of the values that it has replaced.
type Replacements = FxHashMap<ObjId, Vec<ObjId>>;

/// One of the concurrent versions of a `json` value that were merged: the Automerge document of its writer, and the
/// parts that were visible in it, by id.
struct MergeSide<'a> {
    document: &'a AutoCommit,
    shown: NodesById<'a>,
}

impl MergeSide<'_> {
    fn knows(&self, id: &ObjId) -> bool {
        self.document.hash_for_opid(id).is_some()
    }
}

/// True if the sides with these heads have only given scalars to different keys, as workers do that report to one
/// field. Such a merge loses nothing and doubles nothing, and this check is much faster than [`finish_merge`].
pub fn has_only_separate_scalars(merged: &mut AutoCommit, sides: &[&[ChangeHash]]) -> bool {
    let Some(result) = root(merged) else { return false };
    let shown = by_id(&result);
    let concurrent = Vec::from_iter(sides.iter().flat_map(|heads| merged.get_changes(heads)));
    let replaced = FxHashSet::from_iter(replacements(&concurrent).into_values().flatten());
    for change in concurrent.iter().map(Change::decode) {
        for (op, counter) in change.operations.iter().zip(change.start_op.get()..) {
            let id = ObjId::Id(counter, change.actor_id.clone(), 0);
            let is_member = op.key.is_map_key() && op.primitive_value().is_some();
            // A new name can make an element the double of another.
            let is_kept = shown.get(&id).is_some_and(|part| part.key().is_some_and(|key| !IDENTIFYING.contains(&key)));
            if !is_member || !is_kept && !replaced.contains(&id) {
                return false;
            }
        }
    }
    true
}

/// Removes the elements that `merged` has twice. Returns all versions if one of them has lost a change, or else none.
pub(super) fn finish_merge(merged: &mut AutoCommit, sides: &[Side]) -> Result<Vec<FieldVersion>, AutomergeError> {
    let loaded = Vec::from_iter(sides.iter().filter_map(|side| Some((root(&side.document)?, side))));
    let sides =
        Vec::from_iter(loaded.iter().map(|(root, side)| MergeSide { document: &side.document, shown: by_id(root) }));
    let Some(mut result) = root(merged) else { return Ok(Vec::new()) };
    let lists = result.descendants().filter(|part| part.value.is_array());
    let doubled =
        Vec::from_iter(lists.map(|it| (it.id.clone(), doubles(it, &sides))).filter(|(_, all)| !all.is_empty()));
    if !doubled.is_empty() {
        let what: Json = doubled.iter().map(|(list, indexes)| (list.to_string(), indexes.clone())).collect();
        let actor = derive_actor_id(&merged.get_heads(), what.to_string().as_bytes());
        merged.set_actor(actor);
        doubled.into_iter().try_for_each(|(list, indexes)| list::delete(merged, &list, indexes.into_iter()))?;
        commit(merged);
        result = root(merged).unwrap_or(result);
    }
    let shown = by_id(&result);
    let mut versions = Vec::new();
    for ((root, Side { entry_hash, heads, .. }), side) in loaded.iter().zip(&sides) {
        let replaced = replacements(&merged.get_changes(heads));
        let mut search = LostChangeFinder { sides: &sides, side, shown: &shown, replaced, lost: Vec::new() };
        search.compare(root, Some(&result), "");
        versions.push(FieldVersion { entry_hash: *entry_hash, value: root.to_json(), lost: search.lost });
    }
    Ok(if versions.iter().all(|version| version.lost.is_empty()) { Vec::new() } else { versions })
}

fn root(document: &AutoCommit) -> Option<JsonNode> {
    JsonNode::at(document, &ROOT, KEY.into())
}

fn by_id(root: &JsonNode) -> NodesById<'_> {
    root.descendants().map(|part| (&part.id, part)).collect()
}

/// The stored indexes of the elements that repeat an identity, unless a writer's own list repeats it too.
fn doubles(list: &JsonNode, sides: &[MergeSide<'_>]) -> Vec<usize> {
    let own_lists = sides.iter().filter_map(|side| side.shown.get(&list.id));
    let meant = LazyCell::new(|| FxHashSet::from_iter(own_lists.flat_map(|list| repeats(list)).map(|(it, _)| it)));
    repeats(list).filter(|(identity, _)| !meant.contains(identity)).map(|(_, index)| index).collect()
}

/// The duplicates in a list: among elements with the same identity, all but the one with the highest id. So nodes that
/// have different versions never remove all of these elements.
fn repeats(list: &JsonNode) -> impl Iterator<Item = (ElementIdentity<'_>, usize)> {
    let mut elements = Vec::from_iter(&list.children);
    let mut seen = FxHashSet::default();
    elements.sort_by(|a, b| b.id.cmp(&a.id));
    elements.into_iter().filter_map(move |element| match (element.identity()?, &element.prop) {
        (identity, Prop::Seq(index)) if !seen.insert(identity) => Some((identity, *index)),
        _ => None,
    })
}

fn replacements(changes: &[Change]) -> Replacements {
    let mut replaced = FxHashMap::default();
    for change in changes.iter().map(Change::decode) {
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
struct LostChangeFinder<'a> {
    sides: &'a [MergeSide<'a>],
    side: &'a MergeSide<'a>,
    /// The parts of the merged value.
    shown: &'a NodesById<'a>,
    /// The [`replacements`] that the side does not know.
    replaced: Replacements,
    lost: Vec<Overruled>,
}

impl<'a> LostChangeFinder<'a> {
    /// `kept` is what the merged value has in the place of the side's part `own`.
    fn compare(&mut self, own: &JsonNode, kept: Option<&'a JsonNode>, path: &str) {
        let alike = kept.filter(|kept| kept.value == own.value);
        let has_replaced = |side: &MergeSide<'_>| side.knows(&own.id) && !side.shown.contains_key(&own.id);
        if alike.is_none() && !self.sides.iter().any(has_replaced) {
            return self.record_lost(path, kept, Some(own));
        }
        let children = alike.map_or(&[][..], |alike| &alike.children);
        let hiding = LazyCell::new(|| {
            NodesById::from_iter(children.iter().flat_map(|it| it.hidden.iter().map(move |id| (id, it))))
        });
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
                self.record_lost(&below(path, child, index), Some(child), None);
            }
        }
    }

    /// True if the side has removed the key or the element to which another side gave the value `kept`.
    fn has_removed(&self, kept: &JsonNode) -> bool {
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

    fn record_lost(&mut self, path: &str, kept: Option<&JsonNode>, lost: Option<&JsonNode>) {
        let why = match (kept, lost) {
            (None, _) => "another write removed or replaced the object or list around it",
            (_, None) => "another write gave the removed part a value",
            _ => "another write gave it a different value",
        };
        let path = if path.is_empty() { "." } else { path }.to_owned();
        let kept = kept.map(JsonNode::to_json);
        let lost = lost.map(JsonNode::to_json);
        self.lost.push(Overruled { path, kept, lost, dots: Vec::new(), why: why.to_owned() });
    }
}

/// Elements of two lists stand for each other if they have the same label.
fn label(element: &JsonNode) -> (&'static str, Json) {
    element.identity().map_or_else(|| ("", element.to_json()), |(name, value)| (name, value.clone()))
}

/// The path of a child, such as `ports[name="http"].args[2]`.
fn below(path: &str, child: &JsonNode, index: usize) -> String {
    let dot = if path.is_empty() { "" } else { "." };
    match (child.key(), child.identity()) {
        (Some(key), _) if key.is_empty() || key.contains(['.', '[', '"']) => format!("{path}{dot}{}", Json::from(key)),
        (Some(key), _) => format!("{path}{dot}{key}"),
        (None, Some((name, value))) => format!("{path}[{name}={value}]"),
        (None, None) => format!("{path}[{index}]"),
    }
}
