//! Shows people how values differ. If long values were cut off at their ends, they would all look the same. So an
//! *excerpt* leaves out what a value shares with its *rivals*, the values that are shown beside it.
//!
//! Objects are compared by key, lists by element and texts by letter, with the diffs that writes use too.
//! `clients/python/folkmoot/testing/excerpt.py` writes the same kind of excerpt.

use std::collections::BTreeSet;
use std::mem::discriminant;
use std::ops::Range;

use serde_json::{Map, Value as Json};
use unicode_segmentation::UnicodeSegmentation;

use crate::crdt::alignment::{ElementSource, align};
use crate::crdt::text_diff::differing_ranges;

/// A value of this many characters is short enough to compare by eye.
pub const SHORT_CHARS_MAX: usize = 100;
/// An excerpt of a text keeps this many letters at both ends of the text, and on both sides of a difference.
const CONTEXT: usize = 16;

/// The JSON of `value`, shortened to about `chars_max`. It always has the first difference from each rival, and says
/// if it lacks others. `rivals` may include `value` itself.
pub fn excerpt(value: &Json, rivals: &[&Json], chars_max: usize) -> String {
    let text = value.to_string();
    if fits(&text, chars_max) {
        return text;
    }
    let is_comparable = |rival: &&Json| *rival != value && discriminant(*rival) == discriminant(value);
    let rivals = Vec::from_iter(rivals.iter().copied().filter(is_comparable));
    match value {
        Json::String(own) => {
            let rivals = Vec::from_iter(rivals.iter().filter_map(|rival| rival.as_str()));
            Json::from(text_excerpt(own, &rivals, chars_max)).to_string()
        }
        Json::Array(list) if !rivals.is_empty() => {
            format!("[{}]", members_excerpt(&elements_of(list, &rivals), chars_max))
        }
        Json::Object(object) if !rivals.is_empty() => {
            format!("{{{}}}", members_excerpt(&members_of(object, &rivals), chars_max))
        }
        // The start of one element and the end of another would look like an element that does not exist.
        _ => String::from_iter(text.graphemes(true).take(chars_max).chain(["…"])),
    }
}

/// Like [`excerpt`], for a plain text. Without a rival, it keeps the start and the end.
pub fn text_excerpt(text: &str, rivals: &[&str], chars_max: usize) -> String {
    if fits(text, chars_max) { text.to_owned() } else { around_differences(text, rivals, chars_max) }
}

/// Lists every difference between two values of `path`, as lines like `rules[80].port: 22 -> 23`. Short values are
/// compared as a whole.
pub fn change_lines(path: &str, before: Option<&Json>, after: Option<&Json>) -> Vec<String> {
    let [old_text, new_text] = [before, after].map(|value| value.map_or("(none)".to_owned(), Json::to_string));
    let is_long = !fits(&old_text, SHORT_CHARS_MAX) || !fits(&new_text, SHORT_CHARS_MAX);
    match (before, after) {
        _ if before == after => Vec::new(),
        (Some(Json::Object(old)), Some(Json::Object(new))) if is_long => {
            let keys = BTreeSet::from_iter(old.keys().chain(new.keys()));
            keys.into_iter().flat_map(|key| change_lines(&path_of_key(path, key), old.get(key), new.get(key))).collect()
        }
        (Some(Json::Array(old)), Some(Json::Array(new))) if is_long => list_change_lines(path, old, new),
        (Some(Json::String(old)), Some(Json::String(new))) if is_long => {
            let shown = |text: &str, rival: &str| Json::from(around_differences(text, &[rival], usize::MAX));
            vec![format!("{path}: {} -> {}", shown(old, new), shown(new, old))]
        }
        _ => vec![format!("{path}: {old_text} -> {new_text}")],
    }
}

/// A removed element has its index in the old list, and any other its index in the new one.
fn list_change_lines(path: &str, old: &[Json], new: &[Json]) -> Vec<String> {
    let sources = align(old, new, |_, _| false);
    let kept = BTreeSet::from_iter(sources.iter().copied().filter_map(old_index));
    let mut lines = Vec::new();
    for index in (0..old.len()).filter(|index| !kept.contains(index)) {
        lines.push(format!("{path}[{index}]: removed {}", old[index]));
    }
    for (index, (source, element)) in sources.into_iter().zip(new).enumerate() {
        let Some(from) = old_index(source) else {
            lines.push(format!("{path}[{index}]: added {element}"));
            continue;
        };
        if matches!(source, ElementSource::Moved(_)) {
            lines.push(format!("{path}[{index}]: moved {} from [{from}]", excerpt(element, &[], SHORT_CHARS_MAX)));
        }
        if old[from] != *element {
            lines.extend(change_lines(&format!("{path}[{index}]"), Some(&old[from]), Some(element)));
        }
    }
    lines
}

fn old_index(source: ElementSource) -> Option<usize> {
    match source {
        ElementSource::Kept(index) | ElementSource::Moved(index) | ElementSource::Replaces(index) => Some(index),
        ElementSource::New => None,
    }
}

fn path_of_key(path: &str, key: &str) -> String {
    let is_plain = !key.is_empty() && key.chars().all(|c| c.is_alphanumeric() || "_-/".contains(c));
    if is_plain { format!("{path}.{key}") } else { format!("{path}.{}", Json::from(key)) }
}

fn fits(text: &str, chars_max: usize) -> bool {
    text.chars().nth(chars_max).is_none()
}

/// An element of a list or a member of an object, and how it compares with the rivals of the whole.
struct Member<'v> {
    key: Option<&'v str>,
    value: &'v Json,
    /// What the rivals have in its place.
    rivals: Vec<&'v Json>,
    differs: bool,
    /// True for the first difference from some rival.
    is_needed: bool,
}

impl<'v> Member<'v> {
    fn new(key: Option<&'v str>, value: &'v Json) -> Self {
        Self { key, value, rivals: Vec::new(), differs: false, is_needed: false }
    }
}

fn elements_of<'v>(list: &'v [Json], rivals: &[&'v Json]) -> Vec<Member<'v>> {
    let mut members = Vec::from_iter(list.iter().map(|element| Member::new(None, element)));
    for rival in rivals.iter().copied().filter_map(Json::as_array) {
        let counterpart =
            |source| (old_index(source).map(|index| &rival[index]), matches!(source, ElementSource::Moved(_)));
        compare(&mut members, align(rival, list, |_, _| false).into_iter().map(counterpart));
    }
    members
}

fn members_of<'v>(object: &'v Map<String, Json>, rivals: &[&'v Json]) -> Vec<Member<'v>> {
    let mut members = Vec::from_iter(object.iter().map(|(key, value)| Member::new(Some(key.as_str()), value)));
    for &rival in rivals {
        compare(&mut members, object.keys().map(|key| (rival.get(key), false)));
    }
    members
}

/// For each member, `counterparts` has its value in one rival, and whether it stands elsewhere there.
fn compare<'v>(members: &mut [Member<'v>], counterparts: impl Iterator<Item = (Option<&'v Json>, bool)>) {
    let mut is_first = true;
    for (member, (counterpart, has_moved)) in members.iter_mut().zip(counterparts) {
        if has_moved || counterpart != Some(member.value) {
            member.rivals.extend(counterpart);
            member.differs = true;
            member.is_needed |= is_first;
            is_first = false;
        }
    }
}

/// Shows the members that differ while there is room, and counts the others.
fn members_excerpt(members: &[Member<'_>], chars_max: usize) -> String {
    let mut parts = Vec::new();
    let mut chars = 0;
    let mut next = 0;
    for (index, member) in members.iter().enumerate() {
        if member.is_needed || member.differs && chars < chars_max {
            let key =
                member.key.map(|key| format!("{}:", Json::from(text_excerpt(key, &[], chars_max)))).unwrap_or_default();
            let text = format!("{key}{}", excerpt(member.value, &member.rivals, chars_max));
            chars += text.chars().count() + 1;
            parts.extend(counted(&members[next..index]));
            parts.push(text);
            next = index + 1;
        }
    }
    parts.extend(counted(&members[next..]));
    parts.join(",")
}

fn counted(left_out: &[Member<'_>]) -> Option<String> {
    match (left_out.len(), left_out.iter().filter(|member| member.differs).count()) {
        (0, _) => None,
        (count, 0) => Some(format!("…{count} equal…")),
        (count, differing) => Some(format!("…{count} more, {differing} different…")),
    }
}

/// Keeps both ends of the text, and its differences while there is room. It cuts only between graphemes, so that an
/// emoji or a letter with accents stays whole.
fn around_differences(text: &str, rivals: &[&str], chars_max: usize) -> String {
    let letters = Vec::from_iter(text.grapheme_indices(true));
    let index_of = |byte: usize| letters.partition_point(|(start, _)| *start < byte);
    let with_context = |bytes: Range<usize>| {
        index_of(bytes.start).saturating_sub(CONTEXT)..letters.len().min(index_of(bytes.end) + CONTEXT)
    };
    let mut needed = Vec::new();
    let mut further = Vec::new();
    for rival in rivals {
        let mut differences = differing_ranges(rival, text).into_iter().map(|changed| with_context(changed.new));
        needed.extend(differences.next());
        further.extend(differences);
    }
    if needed.is_empty() {
        needed.push(0..letters.len());
    }
    needed.extend([with_context(0..0), with_context(text.len()..text.len())]);

    let mut is_kept = vec![false; letters.len()];
    let mut kept = 0;
    for range in needed {
        kept += keep_ends(&mut is_kept[range], chars_max);
    }
    for range in &further {
        if kept < chars_max {
            kept += keep_ends(&mut is_kept[range.clone()], chars_max);
        }
    }
    let mut shown = String::new();
    for (index, (_, letter)) in letters.iter().enumerate() {
        if is_kept[index] {
            shown.push_str(letter);
        } else if index == 0 || is_kept[index - 1] {
            shown.push('…');
        }
    }
    if further.into_iter().any(|range| is_kept[range].contains(&false)) {
        shown.push_str(" (and more differences)");
    }
    shown
}

/// Keeps up to `count` letters, half of them at each end. Returns how many of them were not kept before.
fn keep_ends(is_kept: &mut [bool], count: usize) -> usize {
    let half = (count / 2).max(2 * CONTEXT).min(is_kept.len());
    let mut added = 0;
    for index in (0..half).chain(is_kept.len() - half..is_kept.len()) {
        added += usize::from(!is_kept[index]);
        is_kept[index] = true;
    }
    added
}
