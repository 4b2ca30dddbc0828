//! Merges lists as `diff3` merges lines: edits at different places are all kept, and equal edits count once.
//!
//! Two different edits need an unchanged element between them, because neighbours such as `--port` and `80` belong
//! together. An object or a list is like several lines. So a change inside it may touch other edits, and merges with
//! other changes inside it.

use rustc_hash::FxHashSet;
use serde_json::Value as Json;

use crate::crdt::alignment::{ElementSource, align, identity, index_by_identity};

/// One hunk in the diff between the base list and the list of one side: the side replaces the elements `start..end` of
/// the base with `after`.
struct ListHunk<'a> {
    side: usize,
    start: usize,
    end: usize,
    after: &'a [Json],
    /// True if it changes the inside of one object or list.
    is_inside: bool,
}

/// Returns `None` if edits collide. `merge_inside` merges the changed versions of one element, the newest first.
pub(super) fn merge_lists<'a>(
    base: &'a [Json],
    sides: &[&'a [Json]],
    merge_inside: impl Fn(&'a Json, &[&'a Json]) -> Option<Json>,
) -> Option<Vec<Json>> {
    let mut all = Vec::from_iter(sides.iter().enumerate().flat_map(|(side, list)| edits(side, base, list)));
    all.sort_by_key(|edit| (edit.start, edit.end));
    let mut merged = Vec::new();
    let mut at = 0;
    let mut previous = &all[..0];
    let are_inside = |edits: &[ListHunk<'_>]| edits.iter().all(|edit| edit.is_inside);
    for here in all.chunk_by(|a, b| (a.start, a.end) == (b.start, b.end)) {
        let (ListHunk { start, end, after, .. }, others) = here.split_first()?;
        let has_made_both = here.iter().any(|edit| previous.iter().any(|other| other.side == edit.side));
        if *start == at && !are_inside(previous) && !are_inside(here) && !has_made_both {
            return None;
        }
        merged.extend_from_slice(base.get(at..*start)?);
        if are_inside(here) && !others.is_empty() {
            merged.push(merge_inside(&base[*start], &Vec::from_iter(here.iter().flat_map(|edit| edit.after)))?);
        } else if others.iter().all(|other| other.after == *after) {
            merged.extend_from_slice(after);
        } else {
            return None;
        }
        at = *end;
        previous = here;
    }
    merged.extend_from_slice(&base[at..]);
    (sides.iter().all(|side| keeps_changes(base, side, &merged)) && !duplicates_an_identity(sides, &merged))
        .then_some(merged)
}

fn edits<'a>(side: usize, base: &[Json], list: &'a [Json]) -> Vec<ListHunk<'a>> {
    let sources = align(base, list, is_similar).into_iter().enumerate();
    let kept =
        sources.filter_map(|(to, source)| if let ElementSource::Kept(from) = source { Some((from, to)) } else { None });
    let single = |(from, to): (usize, usize)| {
        let old = base.get(from)?;
        let new = list.get(to)?;
        let is_inside =
            old.is_array() && new.is_array() || old.is_object() && new.is_object() && identity(old) == identity(new);
        (old != new).then(|| ListHunk { side, start: from, end: from + 1, after: &list[to..=to], is_inside })
    };
    let mut edits = Vec::new();
    let mut start = 0;
    let mut first = 0;
    for (end, last) in kept.chain([(base.len(), list.len())]) {
        if end - start == last - first {
            edits.extend((start..end).zip(first..last).filter_map(single));
        } else {
            edits.push(ListHunk { side, start, end, after: &list[first..last], is_inside: false });
        }
        edits.extend(single((end, last)));
        start = end + 1;
        first = last + 1;
    }
    edits
}

/// True if an object has kept its identity, and most of its members.
fn is_similar(old: &Json, new: &Json) -> bool {
    let Some(members) = old.as_object().filter(|_| identity(old) == identity(new)) else { return false };
    2 * members.iter().filter(|(key, value)| new.get(key.as_str()) == Some(value)).count() > members.len()
}

/// True if `merged` has no element that the side has removed or changed, and each scalar that the side has added. A
/// move by another side would bring the old element back.
pub(super) fn keeps_changes(base: &[Json], side: &[Json], merged: &[Json]) -> bool {
    let [before, after, now] = [base, side, merged].map(FxHashSet::from_iter);
    let [named_after, named_now] = [side, merged].map(index_by_identity);
    let is_back =
        |old: &Json| identity(old).is_some_and(|it| !named_after.contains_key(&it) && named_now.contains_key(&it));
    base.iter().all(|old| after.contains(old) || !now.contains(old) && !is_back(old))
        && side.iter().all(|new| new.is_object() || new.is_array() || before.contains(new) || now.contains(new))
}

/// True if the sides have put the same named element in different places.
fn duplicates_an_identity(sides: &[&[Json]], merged: &[Json]) -> bool {
    let now = index_by_identity(merged);
    let before = Vec::from_iter(sides.iter().map(|side| index_by_identity(side)));
    let mut repeated = merged.iter().filter_map(identity).filter(|it| now.get(it) == Some(&None));
    repeated.any(|it| before.iter().all(|side| side.get(&it) != Some(&None)))
}
