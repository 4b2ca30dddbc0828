//! Nested objects. An object that is written whole is one entry of a contested register: a *whole value*. An edit inside
//! it writes a *part*, which is a cell for one path below the register. So concurrent edits of different members merge,
//! and an object that nobody has edited costs no more than its text.
//!
//! A part holds a leaf, says that an object is at its path, or removes what was there. It also names the whole values
//! that its writer had seen, and *masks* them: it hides what they have at and below its path. A [set](super::set) edits
//! an older list in the same way. What a part does not mask was written concurrently, and the later write shows.
//!
//! An *indivisible* value is an object whose members make sense only together, such as an enum of Rust. It takes only
//! the parts that had seen it.
//!
//! This file reads an object from its whole values and its parts, and [`edit`] plans the parts.
//!
//! ```text
//! path      (name | ff)…            no UTF-8 text has the byte ff, so a path is a prefix of all paths below it
//! part      the kind `part` u8 | number of masks u8 | id of a whole value u64… | content
//! content   nothing for a removal, the value `{}` for an object, or any other value for a leaf
//! ```

pub mod edit;
mod paths;

use std::cmp::Reverse;

use serde_json::Value as Json;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use self::paths::PathSet;
use super::field::{TypedCell, live_state_of};
use super::kind::FieldKind;
use super::live::LiveEntry;
use super::plan::DEPTH_MAX;
use super::rules::{Family, KindRules, Overruling, Restore};
use super::value::{EMPTY_OBJECT, PART, Value};
use crate::clock::{HybridTime, ReplicaId};

pub(super) const OBJECT: KindRules = KindRules {
    family: Family::Object,
    fits: |_| false,
    expected: "an object",
    overruling: Overruling::Value,
    restore: Restore::Exactly,
};

/// The byte after each name of an encoded path.
pub(crate) const NAME_END: u8 = 0xff;

/// A hash of the op that wrote a whole value. It is the same on every node.
type WholeId = [u8; 8];

fn id_of(whole: &LiveEntry<'_>) -> WholeId {
    xxh3_64_with_seed(&whole.replica.to_bytes(), whole.dot.seq()).to_le_bytes()
}

/// One of the values that a field or a key of a map has besides the edits inside it. It need not be an object.
#[derive(Debug)]
pub struct WholeValue<'a> {
    pub entry: LiveEntry<'a>,
    pub value: Json,
    pub is_indivisible: bool,
}

/// A stored edit of one path inside a nested object.
#[derive(Clone, Copy, Debug)]
struct ObjectPart<'a> {
    path: &'a [u8],
    entry: LiveEntry<'a>,
    masks: &'a [WholeId],
    content: &'a [u8],
}

impl<'a> ObjectPart<'a> {
    /// `None` for bytes that no version of Folkmoot writes.
    fn decode(path: &'a [u8], entry: LiveEntry<'a>) -> Option<Self> {
        let (count, rest) = entry.value.strip_prefix(&[PART])?.split_first()?;
        let (masks, content) = rest.split_at_checked(usize::from(*count) * size_of::<WholeId>())?;
        let depth = path.iter().filter(|byte| **byte == NAME_END).count();
        let is_path = path.last().is_none_or(|last| *last == NAME_END) && depth <= DEPTH_MAX;
        is_path.then_some(Self { path, entry, masks: masks.as_chunks().0, content })
    }

    fn encode(masks: &[WholeId], content: &[u8]) -> Vec<u8> {
        [&[PART, masks.len() as u8], masks.as_flattened(), content].concat()
    }

    fn masks(&self, whole: WholeId) -> bool {
        self.masks.contains(&whole)
    }

    fn is_removal(&self) -> bool {
        self.content.is_empty()
    }

    fn is_object(&self) -> bool {
        self.content == EMPTY_OBJECT
    }

    fn is_leaf(&self) -> bool {
        !self.is_removal() && !self.is_object()
    }
}

/// The live parts, sorted by path.
fn parts<'a>(seen: &[TypedCell<'a>]) -> Vec<ObjectPart<'a>> {
    let cells = seen.iter().filter(|cell| cell.kind == FieldKind::Object);
    cells.flat_map(|cell| cell.state.live.iter().filter_map(|entry| ObjectPart::decode(cell.sub, *entry))).collect()
}

/// Hides the removals inside an object that a concurrent write has replaced, so that they do not count as a value.
pub fn hide_idle_removals(seen: &mut [TypedCell<'_>]) {
    let register = live_state_of(seen, FieldKind::Contested);
    let has_whole = register.is_some_and(|register| register.live.iter().any(|it| Value::is_object(it.value)));
    if has_whole || parts(seen).iter().any(|part| !part.is_removal()) {
        return;
    }
    for cell in seen.iter_mut().filter(|cell| cell.kind == FieldKind::Object) {
        cell.hidden.extend(cell.state.live.drain(..));
    }
}

/// True if these cells certainly form one object without siblings. It parses no value, so it is fast.
pub fn is_undisputed(seen: &[TypedCell<'_>]) -> bool {
    let others = seen.iter().filter(|cell| cell.kind != FieldKind::Object);
    let mut wholes = others.flat_map(|cell| cell.state.live.iter().map(|entry| (cell.kind, entry)));
    let whole = match wholes.next() {
        None => None,
        Some((FieldKind::Contested, entry)) if Value::is_object(entry.value) => Some(id_of(entry)),
        Some(_) => return false,
    };
    let mut written = parts(seen);
    written.retain(|part| !part.is_removal());
    let agree = |first: &ObjectPart<'_>, next: &ObjectPart<'_>| match first.path == next.path {
        true => first.content == next.content,
        false => first.is_object() || !next.path.starts_with(first.path),
    };
    wholes.next().is_none()
        && whole.is_none_or(|whole| written.iter().all(|part| part.masks(whole)))
        && written.windows(2).all(|pair| agree(&pair[0], &pair[1]))
}

/// The complete values that the parts in `seen` give with the whole values, each with an entry that stands for it.
/// Readers see the first one. The others differ from it, and show what it has overruled.
pub fn versions<'a>(seen: &[TypedCell<'a>], mut wholes: Vec<WholeValue<'a>>) -> Vec<(LiveEntry<'a>, Json)> {
    wholes.sort_unstable_by_key(|whole| Reverse(whole.entry.rank()));
    let (objects, scalars): (Vec<_>, Vec<_>) = wholes.into_iter().partition(|whole| whole.value.is_object());
    let overlays = overlays(&objects, &parts(seen));
    let mut versions = overlays.first().map(Overlay::versions).unwrap_or_default();
    let written = overlays.first().and_then(Overlay::latest_rank);
    for overlay in overlays.iter().skip(1) {
        let favoured = Some(overlay.author.replica);
        versions.extend(Assembly::new(overlay, favoured).build().map(|value| (overlay.author, value)));
    }
    let mut scalars = scalars.into_iter().map(|whole| (whole.entry, whole.value)).peekable();
    if let Some(later) = scalars.next_if(|(entry, _)| Some(entry.rank()) > written) {
        versions.insert(0, later);
    }
    versions.extend(scalars);
    if let Some(others) = versions.get_mut(1..) {
        others.sort_unstable_by_key(|(entry, _)| Reverse(entry.rank()));
    }
    let mut distinct: Vec<(LiveEntry<'a>, Json)> = Vec::new();
    for (entry, value) in versions {
        if distinct.iter().all(|(_, known)| *known != value) {
            distinct.push((entry, value));
        }
    }
    distinct
}

/// An object that was written whole, with the edits that apply inside it. Without a base, the edits stand alone.
struct Overlay<'o, 'a> {
    base: Option<&'o WholeValue<'a>>,
    parts: Vec<ObjectPart<'a>>,
    /// The entry that stands for this object among siblings.
    author: LiveEntry<'a>,
}

/// The objects that compete, the winner first. `objects` has the latest first.
fn overlays<'o, 'a>(objects: &'o [WholeValue<'a>], parts: &[ObjectPart<'a>]) -> Vec<Overlay<'o, 'a>> {
    let over = |base: &'o WholeValue<'a>| {
        let id = id_of(&base.entry);
        let parts = parts.iter().filter(|part| !base.is_indivisible || part.masks(id)).copied().collect();
        Overlay { base: Some(base), parts, author: base.entry }
    };
    let mut overlays = Vec::from_iter(objects.iter().map(over));
    if objects.iter().any(|whole| !whole.is_indivisible) {
        return overlays;
    }
    let loose = || parts.iter().filter(|part| objects.iter().all(|whole| !part.masks(id_of(&whole.entry))));
    let written = loose().filter(|part| part.is_leaf() || part.is_object() && objects.is_empty());
    if let Some(author) = written.map(|part| part.entry).max_by_key(LiveEntry::rank) {
        // Edits inside an older object are incomplete. Only an object that was created as such can be the later value.
        let latest_whole = objects.first().map(|whole| whole.entry.rank());
        let is_later = loose().any(|part| part.path.is_empty() && Some(part.entry.rank()) > latest_whole);
        let place = if is_later { 0 } else { overlays.len() };
        overlays.insert(place, Overlay { base: None, parts: parts.to_vec(), author });
    }
    overlays
}

impl<'a> Overlay<'_, 'a> {
    fn latest_rank(&self) -> Option<(HybridTime, ReplicaId, u64)> {
        let written = self.parts.iter().filter(|part| !part.is_removal()).map(|part| part.entry);
        written.chain([self.author]).map(|entry| entry.rank()).max()
    }

    /// The object in which the later writes win, and then one in favour of each replica that has lost a value in it.
    fn versions(&self) -> Vec<(LiveEntry<'a>, Json)> {
        let mut assembly = Assembly::new(self, None);
        let shown = assembly.build();
        let Assembly { winners, mut losers, .. } = assembly;
        losers.sort_unstable_by_key(|entry| (entry.replica, Reverse(entry.rank())));
        losers.dedup_by_key(|entry| entry.replica);
        // Only entries that compete stand for a version, so an edit of another member does not begin a new conflict.
        let candidates = winners.into_iter().chain([self.author]).filter(|entry| !losers.contains(entry));
        let author = candidates.max_by_key(LiveEntry::rank).unwrap_or(self.author);
        let favouring = |loser: &LiveEntry<'a>| Some((*loser, Assembly::new(self, Some(loser.replica)).build()?));
        shown.map(|value| (author, value)).into_iter().chain(losers.iter().filter_map(favouring)).collect()
    }
}

/// Builds the JSON of one object from its whole value and the edits inside it, and notes where concurrent writes met.
struct Assembly<'s, 'o, 'a> {
    overlay: &'s Overlay<'o, 'a>,
    base_id: Option<WholeId>,
    /// The writes of this replica win even against later ones.
    favoured: Option<ReplicaId>,
    winners: Vec<LiveEntry<'a>>,
    losers: Vec<LiveEntry<'a>>,
}

impl<'s, 'o, 'a> Assembly<'s, 'o, 'a> {
    fn new(overlay: &'s Overlay<'o, 'a>, favoured: Option<ReplicaId>) -> Self {
        let base_id = overlay.base.map(|base| id_of(&base.entry));
        Self { overlay, base_id, favoured, winners: Vec::new(), losers: Vec::new() }
    }

    fn build(&mut self) -> Option<Json> {
        let overlay = self.overlay;
        self.value_at(overlay.base.map(|base| &base.value), &overlay.parts, 0)
    }

    /// The value at one path, which has `path_len` bytes. `parts` has all parts at and below it, and `inherited` is what
    /// the whole value has there.
    fn value_at(&mut self, inherited: Option<&Json>, parts: &[ObjectPart<'a>], path_len: usize) -> Option<Json> {
        let (here, below) = parts.split_at(parts.partition_point(|part| part.path.len() == path_len));
        let is_masked = self.base_id.is_some_and(|id| here.iter().any(|part| part.masks(id)));
        let inherited = inherited.filter(|_| !is_masked);
        let from_base = self.overlay.base.map(|base| base.entry).zip(inherited);

        let decode = |part: &ObjectPart<'a>| Some((part.entry, Value::decode(part.content).ok()?.into_json()));
        let mut leaves = Vec::from_iter(here.iter().filter(|part| part.is_leaf()).filter_map(decode));
        leaves.extend(from_base.filter(|(_, value)| !value.is_object()).map(|(entry, value)| (entry, value.clone())));
        leaves.sort_unstable_by_key(|(entry, _)| self.strength(entry));

        let mut creations = Vec::from_iter(here.iter().filter(|part| part.is_object()).map(|part| part.entry));
        creations.extend(from_base.filter(|(_, value)| value.is_object()).map(|(entry, _)| entry));
        let edits = below.iter().filter(|part| !part.is_removal()).map(|part| part.entry);

        let Some((latest, leaf)) = leaves.last() else {
            let exists = !creations.is_empty() || edits.clone().next().is_some();
            return exists.then(|| self.object_at(inherited, below, path_len));
        };
        // A leaf that is an object is indivisible, so edits inside an older object do not overrule it.
        let overruling = edits.clone().filter(|edit| !leaf.is_object() || Some(edit.replica) == self.favoured);
        let rival = creations.iter().copied().chain(overruling).max_by_key(|entry| self.strength(entry));
        if let Some(rival) = rival.filter(|rival| self.strength(rival) > self.strength(latest)) {
            self.note_contest(rival, leaves.iter().map(|(entry, _)| *entry));
            return Some(self.object_at(inherited, below, path_len));
        }
        let other_leaves = leaves.iter().filter(|(_, value)| value != leaf).map(|(entry, _)| *entry);
        self.note_contest(*latest, other_leaves.chain(creations).chain(edits));
        leaves.pop().map(|(_, leaf)| leaf)
    }

    fn object_at(&mut self, inherited: Option<&Json>, mut below: &[ObjectPart<'a>], path_len: usize) -> Json {
        let mut members = inherited.and_then(Json::as_object).cloned().unwrap_or_default();
        while let Some(first) = below.first() {
            let name = first.path[path_len..].split(|byte| *byte == NAME_END).next().unwrap_or_default();
            let path = &first.path[..=path_len + name.len()];
            let (of_member, rest) = below.split_at(below.partition_point(|part| part.path.starts_with(path)));
            let name = String::from_utf8_lossy(name).into_owned();
            let old = members.remove(&name);
            if let Some(value) = self.value_at(old.as_ref(), of_member, path.len()) {
                members.insert(name, value);
            }
            below = rest;
        }
        Json::Object(members)
    }

    fn note_contest(&mut self, winner: LiveEntry<'a>, losers: impl Iterator<Item = LiveEntry<'a>>) {
        let before = self.losers.len();
        self.losers.extend(losers);
        if self.losers.len() > before {
            self.winners.push(winner);
        }
    }

    fn strength(&self, entry: &LiveEntry<'_>) -> (bool, (HybridTime, ReplicaId, u64)) {
        (Some(entry.replica) == self.favoured, entry.rank())
    }
}
