//! Builds the Automerge document of a field from its stored entries, and finds what its value lacks.
//!
//! All entries are loaded into one document. The entries on which no change builds are its *sides*: each is the value
//! as one writer left it. Readers see the merge of the sides in the newest history. The other sides are *late*.

use std::collections::BTreeSet;

use automerge::{AutoCommit, AutomergeError, Change, ChangeHash};
use folkmoot_base::conflict::Overruled;
use serde_json::Value as Json;

use super::chunks::{SnapshotHeader, changes_in};
use super::history::HistoryId;
use super::{AutomergeCells, AutomergeContent, Content, EntryHash, FieldVersion, hash_entry, sorted};

/// Why a late side has lost.
pub(super) const LATE: &str = "another write started a new history of the field, into which this edit cannot merge";

/// What readers get from the entries of a field.
#[derive(Debug, Default)]
pub(super) struct Reading {
    /// `None` if the entries hold no value.
    pub content: Option<Content>,
    /// The sides, if `content` lacks a change of one of them.
    pub versions: Vec<FieldVersion>,
    /// The entries with changes whose dependencies are gone, or have not arrived.
    pub unattached: Vec<EntryHash>,
    /// True if the document is not just the sum of the entries. No stored change may build on such a document.
    pub is_derived: bool,
}

/// One of the concurrent versions of a value.
#[derive(Debug)]
pub(in crate::crdt) struct Side {
    pub entry_hash: EntryHash,
    pub heads: Vec<ChangeHash>,
    /// The document as the writer of the entry left it.
    pub document: AutoCommit,
}

/// An entry of the changes cell.
struct StoredChanges {
    entry_hash: EntryHash,
    changes: Vec<Change>,
}

/// Ignores entries that fail to load. The same entries always give the same order of changes.
pub(super) fn load<C: AutomergeContent>(cells: &AutomergeCells<'_>) -> Result<(AutoCommit, Reading), AutomergeError> {
    let mut snapshots = sorted(&cells.snapshots).into_iter();
    let mut document = match snapshots.find_map(|entry| AutoCommit::load(entry.value).ok()) {
        Some(first) => first,
        None => HistoryId::default().base(C::EMPTY)?,
    };
    for entry in snapshots {
        _ = document.load_incremental(entry.value);
    }
    let stored = stored_changes(cells);
    let is_clean = apply(&mut document, &stored.iter().collect::<Vec<_>>());

    let has_previous = !cells.snapshots.live.is_empty() && !cells.previous.live.is_empty();
    let needs_previous = has_previous && !unattached(&mut document, &stored).is_empty();
    if needs_previous {
        for entry in sorted(&cells.previous) {
            _ = document.load_incremental(entry.value);
        }
    }
    let (document, mut reading) = read::<C>(document, cells, &stored, needs_previous)?;
    reading.is_derived |= !is_clean;
    Ok((document, reading))
}

/// Like [`load`], but starts from a document that has the snapshots and the `known` changes. `None` if the other
/// changes do not simply fit in.
pub(super) fn extend<C: AutomergeContent>(
    mut document: AutoCommit,
    known: &BTreeSet<EntryHash>,
    cells: &AutomergeCells<'_>,
) -> Option<(AutoCommit, Reading)> {
    let stored = stored_changes(cells);
    let new = Vec::from_iter(stored.iter().filter(|entry| !known.contains(&entry.entry_hash)));
    if !apply(&mut document, &new) {
        return None;
    }
    read::<C>(document, cells, &stored, false).ok().filter(|(_, reading)| reading.unattached.is_empty())
}

fn stored_changes(cells: &AutomergeCells<'_>) -> Vec<StoredChanges> {
    let entries = sorted(&cells.changes).into_iter().map(|entry| entry.value);
    entries.map(|entry| StoredChanges { entry_hash: hash_entry(entry), changes: changes_in(entry).collect() }).collect()
}

/// Returns `false` if some changes contradict each other. Only a member that breaks the rules creates such changes.
/// With such changes, the result depends on their order.
fn apply(document: &mut AutoCommit, entries: &[&StoredChanges]) -> bool {
    let changes = Vec::from_iter(entries.iter().flat_map(|entry| entry.changes.iter().cloned()));
    if document.apply_changes(changes.iter().cloned()).is_ok() {
        return true;
    }
    for change in changes {
        _ = document.apply_changes([change]);
    }
    false
}

fn unattached(document: &mut AutoCommit, stored: &[StoredChanges]) -> Vec<EntryHash> {
    let mut found = Vec::new();
    for entry in stored {
        if entry.changes.last().is_none_or(|change| document.get_change_meta_by_hash(&change.hash()).is_none()) {
            found.push(entry.entry_hash);
        }
    }
    found
}

/// Turns the sum of all entries into the document that readers see. `has_previous` is true if the sum includes the
/// previous history.
fn read<C: AutomergeContent>(
    mut document: AutoCommit,
    cells: &AutomergeCells<'_>,
    stored: &[StoredChanges],
    has_previous: bool,
) -> Result<(AutoCommit, Reading), AutomergeError> {
    let unattached = unattached(&mut document, stored);
    let heads = document.get_heads();
    let histories =
        BTreeSet::from_iter(cells.snapshots.live.iter().flat_map(|it| SnapshotHeader::of(it.value).histories));
    let tips = tips(cells, stored, &heads);

    // To fork a side takes as long as to load it, so do that only if something can be lost.
    let are_concurrent = tips.iter().any(|(_, heads)| *heads != tips[0].1);
    let tip_heads = Vec::from_iter(tips.iter().map(|(_, heads)| heads.as_slice()));
    let mut sides = Vec::new();
    if has_previous || are_concurrent && (histories.len() > 1 || C::may_have_lost_changes(&mut document, &tip_heads)) {
        for (entry_hash, heads) in tips {
            sides.extend(document.fork_at(&heads).ok().map(|document| Side { entry_hash, heads, document }));
        }
    }
    let history_of = |side: &Side| histories.iter().rfind(|history| history.is_in(&side.document)).copied();
    let newest = sides.iter().map(history_of).max();
    let (shown, late): (Vec<Side>, Vec<Side>) = sides.into_iter().partition(|side| Some(history_of(side)) == newest);
    if has_previous || !late.is_empty() {
        let heads = BTreeSet::from_iter(shown.iter().flat_map(|side| side.heads.iter().copied()));
        document = document.fork_at(&Vec::from_iter(heads))?;
    }
    let mut versions = if shown.len() > 1 { C::finish_merge(&mut document, &shown)? } else { Vec::new() };

    // Without a snapshot, there is a value only if a change could be applied.
    let is_there = !cells.snapshots.live.is_empty() || unattached.len() < stored.len();
    let content = C::read(&document).filter(|_| is_there);
    if !late.is_empty() {
        if versions.is_empty() {
            let entry_hash = shown.iter().map(|side| side.entry_hash).max().unwrap_or_default();
            versions.push(FieldVersion { entry_hash, value: content.clone().unwrap_or_default(), lost: Vec::new() });
        }
        versions.extend(late.iter().map(|side| late_version::<C>(side, content.as_ref())));
    }
    let is_derived = has_previous || !late.is_empty() || !unattached.is_empty() || document.get_heads() != heads;
    Ok((document, Reading { content: content.map(Content::from), versions, unattached, is_derived }))
}

/// The entries on which no change builds, each with its heads. `heads` are those of the sum of all entries.
fn tips(
    cells: &AutomergeCells<'_>,
    stored: &[StoredChanges],
    heads: &[ChangeHash],
) -> Vec<(EntryHash, Vec<ChangeHash>)> {
    let mut tips = Vec::new();
    for entry in sorted(&cells.snapshots) {
        let own = SnapshotHeader::of(entry.value).heads;
        if !own.is_empty() && (stored.is_empty() || own.iter().any(|head| heads.contains(head))) {
            tips.push((hash_entry(entry.value), own));
        }
    }
    for entry in stored {
        let head = entry.changes.last().map(Change::hash).filter(|hash| heads.contains(hash));
        tips.extend(head.map(|head| (entry.entry_hash, vec![head])));
    }
    tips
}

fn late_version<C: AutomergeContent>(side: &Side, shown: Option<&Json>) -> FieldVersion {
    let value = C::read(&side.document).unwrap_or_default();
    let whole = Overruled {
        path: ".".to_owned(),
        kept: shown.cloned(),
        lost: Some(value.clone()),
        dots: Vec::new(),
        why: LATE.to_owned(),
    };
    let lost = if shown == Some(&value) { Vec::new() } else { vec![whole] };
    FieldVersion { entry_hash: side.entry_hash, value, lost }
}
