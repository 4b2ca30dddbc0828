//! Diffs two JSON lists: finds out which elements of the new list are elements of the old one, whether they stayed in
//! place, moved or changed inside. Writes of `json` fields and the three-way merge of lists use the result, so that a
//! concurrent edit stays with the element that it was made for.

use std::collections::VecDeque;
use std::ops::Range;

use imara_diff::{Algorithm, Diff, InternedInput, Interner};
use rustc_hash::{FxHashMap, FxHashSet};
use serde_json::Value as Json;

/// The members that identify an object in a list. The first one that it has counts.
pub const IDENTIFYING: [&str; 3] = ["id", "key", "name"];
/// A changed element is compared with this many elements of the old list. Otherwise it counts as a new one.
const CANDIDATES_MAX: usize = 256;

/// What identifies an object in a list across edits: the name of its first member from [`IDENTIFYING`], and the value
/// of that member, as in `("name", "http")`.
pub type ElementIdentity<'a> = (&'static str, &'a Json);

/// Where an element of the new list comes from, as [`align`] finds it by comparing the list with its old version. The
/// numbers are indexes into the old list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ElementSource {
    /// The element is this old element, perhaps with changes inside.
    Kept(usize),
    /// Like `Kept`, but the element has changed places with others.
    Moved(usize),
    /// The element stands where this old element was, and neither has an identity.
    Replaces(usize),
    New,
}

pub fn identity(element: &Json) -> Option<ElementIdentity<'_>> {
    identity_by(|name| element.get(name))
}

/// Like [`identity`], for an element whose members `get` returns.
pub fn identity_by<'a>(get: impl Fn(&str) -> Option<&'a Json>) -> Option<ElementIdentity<'a>> {
    let first = IDENTIFYING.into_iter().find_map(|name| Some((name, get(name)?)));
    first.filter(|(_, value)| value.is_string() || value.is_number())
}

/// Finds the elements of a list by their [`ElementIdentity`]. The value is the index of the element, or `None` if
/// several elements have that identity.
pub type IndexByIdentity<'a> = FxHashMap<ElementIdentity<'a>, Option<usize>>;

pub fn index_by_identity(list: &[Json]) -> IndexByIdentity<'_> {
    let mut indexes = FxHashMap::default();
    for (index, identity) in list.iter().enumerate().filter_map(|(index, it)| Some((index, identity(it)?))) {
        indexes.entry(identity).and_modify(|only| *only = None).or_insert(Some(index));
    }
    indexes
}

/// The source of each element of `new`. `is_same` says whether an old element has become a new one by a change inside.
pub fn align<'a>(old: &'a [Json], new: &'a [Json], is_same: fn(&Json, &Json) -> bool) -> Vec<ElementSource> {
    let before = index_by_identity(old);
    let after = index_by_identity(new);
    let old_index = |it: &'a Json| identity(it).and_then(|it| after.get(&it)?.and(*before.get(&it)?));
    let mut input = InternedInput { before: Vec::new(), after: Vec::new(), interner: Interner::new(old.len()) };
    input.update_before(old.iter().map(|it| old_index(it).ok_or(it)));
    input.update_after(new.iter().map(|it| old_index(it).ok_or(it)));
    let mut diff = Diff::compute(Algorithm::Myers, &input);
    // Among equal elements, an edit has several possible places. All writers must choose the same one.
    diff.postprocess_no_heuristic(&input);
    // An element that only seems to be removed and added again has moved. A copy would undo its concurrent removal.
    let mut removed = FxHashMap::<_, VecDeque<_>>::default();
    for from in diff.hunks().flat_map(|hunk| hunk.before) {
        removed.entry(input.before[from as usize]).or_default().push_back(from as usize);
    }
    let added = diff.hunks().flat_map(|hunk| hunk.after).map(|to| to as usize);
    let moves =
        FxHashMap::from_iter(added.filter_map(|to| Some((to, removed.get_mut(&input.after[to])?.pop_front()?))));
    let moved = FxHashSet::from_iter(moves.values().copied());
    let replace = |gone: Range<usize>, come: Range<usize>, sources: &mut [ElementSource]| {
        let gone = gone.filter(|n| identity(&old[*n]).is_none() && !moved.contains(n));
        let come = come.filter(|n| identity(&new[*n]).is_none() && !moves.contains_key(n));
        gone.zip(come).for_each(|(from, to)| sources[to] = ElementSource::Replaces(from));
    };
    let mut sources = Vec::with_capacity(new.len());
    let mut next = 0;
    for hunk in diff.hunks() {
        sources.extend((next..hunk.before.start as usize).map(ElementSource::Kept));
        next = hunk.before.end as usize;
        let mut from = hunk.before.start as usize;
        let mut to = sources.len();
        for element in &new[hunk.after.start as usize..hunk.after.end as usize] {
            let is_source = |n: &usize| !moved.contains(n) && is_same(&old[*n], element);
            if let Some(source) = moves.get(&sources.len()) {
                sources.push(ElementSource::Moved(*source));
            } else if let Some(kept) = (from..next).take(CANDIDATES_MAX).find(is_source) {
                replace(from..kept, to..sources.len(), &mut sources);
                sources.push(ElementSource::Kept(kept));
                from = kept + 1;
                to = sources.len();
            } else {
                sources.push(ElementSource::New);
            }
        }
        replace(from..next, to..sources.len(), &mut sources);
    }
    sources.extend((next..old.len()).map(ElementSource::Kept));
    sources
}
