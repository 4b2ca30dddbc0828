//! Computes an edit of a `text` or `json` field, and decides what it stores: a change, a snapshot, or the first
//! snapshot of a new [history](super::history).
//!
//! Automerge numbers the changes of each *actor*, and two different changes must never get the same number. So an actor
//! is no fixed name of a writer, who could remove the field and create it again:
//!
//! - A write of the whole value has an actor of its own, a hash of the history and of what it writes. So two replicas
//!   that write the same value at the same time make the same change, and merging them does not double the text.
//! - Any other edit continues with the actor of its writer's last change, while that change is a live entry. Otherwise
//!   it takes a new actor. Automerge is slow with thousands of actors, and each takes more space than a keystroke.

use std::collections::BTreeSet;
use std::sync::Arc;

use automerge::transaction::{CommitOptions, Transactable};
use automerge::{ActorId, AutoCommit, ChangeHash};
use serde_json::Value as Json;

use super::cache::{self, LoadedState};
use super::chunks::{SnapshotHeader, changes_in};
use super::loading::{self, Reading};
use super::{
    AutomergeCells, AutomergeContent, CHANGES, Content, EditError, EntryHash, EntryHashes, PREVIOUS, SuffixedCellOp,
    WHOLE_BYTES_MAX, bytes, hash, hash_entry, sorted,
};
use crate::clock::ReplicaId;
use crate::crdt::live::{CellOp, CellState, LiveEntry};

/// After this many changes, an edit writes a new snapshot.
pub(super) const CHANGES_MAX: usize = 64;
/// If concurrent writers left more snapshots than this, the next edit merges them.
const SNAPSHOTS_MAX: usize = 4;
/// An actor that its writer may continue ends with this many bytes of a hash of the writer.
const WRITER_BYTES: usize = 6;

/// An edit of a `text` or `json` field that is computed but not written yet. Computing an edit can take long, so the
/// node may do it without the replica's lock. The cells may change in the meantime, and [`EditDraft::to_ops`] checks
/// whether the edit still fits them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EditDraft {
    made_on: EntryHashes,
    edit: EditPayload,
}

/// What a computed edit will store when it is written.
#[derive(Clone, Debug, PartialEq, Eq)]
enum EditPayload {
    Nothing,
    Change(Vec<u8>),
    Snapshot(Vec<u8>),
    /// The first snapshot of a new history, and the last one of the history before.
    NewHistory {
        first: Vec<u8>,
        previous: Vec<u8>,
    },
}

/// A write of the whole value.
#[derive(Clone, Copy)]
pub(in crate::crdt) struct NewValue<'a> {
    pub whole: &'a Json,
    /// The part of the value that changes, as it was, if the caller knows it. See [`AutomergeContent::set`].
    pub old: Option<&'a Json>,
    /// The same part of `whole`.
    pub new: &'a Json,
}

impl<'a> From<&'a Json> for NewValue<'a> {
    fn from(whole: &'a Json) -> Self {
        Self { whole, old: None, new: whole }
    }
}

/// An edit, in the terms that both field types share.
pub(in crate::crdt) struct ContentEdit<'a, F> {
    /// If this is given, it first replaces the whole value.
    pub set: Option<NewValue<'a>>,
    /// Then these steps edit the result. They return the value after the edit, if they can tell it without reading the
    /// whole document.
    pub steps: F,
    /// Distinguishes these steps from other edits of the same document.
    pub what: &'a [u8],
}

pub(in crate::crdt) fn draft_edit<C: AutomergeContent>(
    cells: &AutomergeCells<'_>,
    me: ReplicaId,
    edit: ContentEdit<'_, impl FnOnce(&mut AutoCommit) -> Result<Option<Content>, EditError>>,
) -> Result<EditDraft, EditError> {
    let made_on = cells.entry_hashes();
    let before = cache::reading::<C>(cells, &made_on)?;
    let mut document = cache::take_document::<C>(cells, &made_on)?;
    let keep = |hashes, bytes, reading, document| {
        cache::insert(LoadedState { empty: C::EMPTY, hashes, bytes, reading, document: Some(Arc::new(document)) });
    };

    let mut changes = Vec::new();
    if let Some(start) = &cells.start {
        changes.extend(set_whole::<C>(&mut document, start.into())?);
    }
    if let Some(new) = edit.set {
        changes.extend(set_whole::<C>(&mut document, new)?);
    }
    let actor = own_actor(cells, &mut document, me, edit.what);
    let result = (edit.steps)(document.set_actor(actor))?;
    changes.extend(commit(&mut document).unwrap_or_default());

    // Even a write of the shown value ends a conflict.
    let has_conflict = !before.versions.is_empty();
    if changes.is_empty() && !cells.snapshots.live.is_empty() && !cells.is_rewritten && !has_conflict {
        keep(made_on.clone(), cells.bytes(), before, document);
        return Ok(EditDraft { made_on, edit: EditPayload::Nothing });
    }
    let content = result.or_else(|| C::read(&document).map(Content::from));
    let after = Arc::new(Reading { content, ..Reading::default() });
    let mut hashes = made_on.clone();

    let is_whole = cells.is_rewritten || C::is_stored_whole(edit.set.is_some(), cells.rules);
    if !is_whole && !has_conflict && !before.is_derived && !is_snapshot_due(cells, changes.len()) {
        hashes.changes.insert(hash_entry(&changes));
        keep(hashes, cells.bytes() + changes.len(), after, document);
        return Ok(EditDraft { made_on, edit: EditPayload::Change(changes) });
    }

    // A cached document has the changes of several writers in the order of their arrival. But the same edit must always
    // give the same bytes.
    if cells.changes.live.iter().any(|entry| entry.replica != cells.changes.live[0].replica) {
        document = loading::load::<C>(cells)?.0;
        document.load_incremental(&changes)?;
    }
    let snapshot = document.save();
    hashes.changes.clear();
    if cells.is_empty() || !cells.rules.is_full(&document, &snapshot) {
        hashes.snapshots = BTreeSet::from([hash_entry(&snapshot)]);
        keep(hashes, snapshot.len(), after, document);
        return Ok(EditDraft { made_on, edit: EditPayload::Snapshot(snapshot) });
    }

    let content = after.content.as_ref().map(Content::to_json).unwrap_or_default();
    let full = SnapshotHeader::of(&snapshot).histories.pop_last().unwrap_or_default();
    let mut document = full.successor(&content).base(C::EMPTY)?;
    set_whole::<C>(&mut document, (&content).into())?;
    let first = document.save();
    hashes.snapshots = BTreeSet::from([hash_entry(&first)]);
    hashes.previous = BTreeSet::from([hash_entry(&snapshot)]);
    keep(hashes, first.len(), after, document);
    Ok(EditDraft { made_on, edit: EditPayload::NewHistory { first, previous: snapshot } })
}

fn is_snapshot_due(cells: &AutomergeCells<'_>, change_len: usize) -> bool {
    let kept = bytes(&cells.snapshots);
    let since = bytes(&cells.changes) + change_len;
    let history_max = cells.rules.bytes_max;
    cells.snapshots.live.is_empty()
        || cells.snapshots.live.len() > SNAPSHOTS_MAX
        || cells.changes.live.len() >= CHANGES_MAX
        || kept + since <= WHOLE_BYTES_MAX.min(history_max / 4)
        || since > (history_max / 64).max(kept / 4)
}

/// Writes a whole value, by a change that is the same for all writers.
fn set_whole<C: AutomergeContent>(
    document: &mut AutoCommit,
    NewValue { whole, old, new }: NewValue<'_>,
) -> Result<Vec<u8>, EditError> {
    let what = C::describe_set(document, whole);
    let actor = derive_actor_id(&document.get_heads(), what.as_bytes());
    C::set(document.set_actor(actor), old, new)?;
    Ok(commit(document).unwrap_or_default())
}

/// The actor for a change that only `me` makes.
fn own_actor(cells: &AutomergeCells<'_>, document: &mut AutoCommit, me: ReplicaId, what: &[u8]) -> ActorId {
    let writer = &hash(&me.to_bytes())[..WRITER_BYTES];
    let own_entries = sorted(&cells.changes).into_iter().rev().filter(|entry| entry.replica == me);
    let mut own_changes = own_entries.filter_map(|entry| changes_in(entry.value).last());
    if let Some(last) = own_changes.find(|change| change.actor_id().to_bytes().ends_with(writer))
        && document.get_change_meta_by_hash(&last.hash()).is_some()
    {
        return last.actor_id().clone();
    }
    // A field that was created again can have the same heads as before, but not the same entries.
    let newest = cells.snapshots.live.iter().chain(&cells.changes.live).max_by_key(|entry| entry.rank());
    let mut origin = me.to_bytes().to_vec();
    if let Some(newest) = newest {
        origin.extend(newest.replica.to_bytes());
        origin.extend(newest.dot.seq().to_le_bytes());
    }
    origin.extend(what);
    let unique = derive_actor_id(&document.get_heads(), &origin);
    [&unique.to_bytes()[WRITER_BYTES..], writer].concat().into()
}

/// An actor that is the same for all who make the change `what` after these heads.
pub(in crate::crdt) fn derive_actor_id(heads: &[ChangeHash], what: &[u8]) -> ActorId {
    let mut heads = heads.to_vec();
    heads.sort();
    let mut hasher = blake3::Hasher::new();
    for head in heads {
        hasher.update(&head.0);
    }
    hasher.update(what);
    ActorId::from(&hasher.finalize().as_bytes()[..16])
}

/// Commits the edit. Returns the bytes of the change, if there is one.
pub(in crate::crdt) fn commit(document: &mut AutoCommit) -> Option<Vec<u8>> {
    if document.pending_ops() == 0 {
        return None;
    }
    let hash = document.commit_with(CommitOptions::default().with_time(0))?;
    let mut change = document.get_change_by_hash(&hash)?;
    Some(change.bytes().into_owned())
}

impl EditDraft {
    /// Returns the ops that write the edit into `cells`. The list is empty if the edit changes nothing. Entries that
    /// other replicas wrote in the meantime are concurrent, and stay. Returns `None` if the edit must be computed
    /// again. This happens if `me` edited the field in the meantime, or if the edit depends on entries that no longer
    /// exist.
    pub fn to_ops(&self, cells: &AutomergeCells<'_>, me: ReplicaId) -> Option<Vec<SuffixedCellOp>> {
        let seen = |state: &CellState<'_>, marks: &BTreeSet<EntryHash>| {
            let (known, new): (Vec<&LiveEntry<'_>>, Vec<_>) =
                state.live.iter().partition(|entry| marks.contains(&hash_entry(entry.value)));
            let fits = known.len() >= marks.len() && new.iter().all(|entry| entry.replica != me);
            fits.then(|| {
                known.iter().map(|entry| entry.dot).chain(state.tombstones.iter().copied()).collect::<Vec<_>>()
            })
        };
        let snapshots = seen(&cells.snapshots, &self.made_on.snapshots)?;
        let changes = seen(&cells.changes, &self.made_on.changes)?;
        let (snapshot, previous) = match &self.edit {
            EditPayload::Nothing => return Some(Vec::new()),
            EditPayload::Change(change) => {
                let supersedes = cells.changes.tombstones.to_vec();
                return Some(vec![(CHANGES, CellOp { value: Some(change.clone()), supersedes })]);
            }
            EditPayload::Snapshot(snapshot) => (snapshot, None),
            EditPayload::NewHistory { first, previous } => (first, Some(previous)),
        };
        let mut ops = vec![(&b""[..], CellOp { value: Some(snapshot.clone()), supersedes: snapshots })];
        ops.extend(previous.map(|previous| (PREVIOUS, cells.previous.replace(previous.clone()))));
        if !self.made_on.changes.is_empty() {
            ops.push((CHANGES, CellOp { value: None, supersedes: changes }));
        }
        Some(ops)
    }
}
