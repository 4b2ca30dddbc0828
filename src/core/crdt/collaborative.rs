//! Storage and editing for the two collaborative field types, `text` and `json`, which merge concurrent edits. Each
//! value is an Automerge document in two cells. The first cell holds *snapshots* of the whole document. The second cell
//! holds the *changes* that were made after the snapshots.
//!
//! An edit adds one entry to the changes cell. This entry contains only the Automerge change and supersedes nothing.
//! Reading loads the snapshots and applies the changes. Sometimes an edit writes a new snapshot instead (see
//! [`CHANGES_MAX`] and [`WHOLE_BYTES_MAX`]). A snapshot supersedes every entry that its writer saw. Two replicas may
//! write snapshots concurrently. In that case, both snapshots stay, and loading merges them. Four rules make this safe:
//!
//! - All documents start from one *base*: a change by a fixed actor at time 0 that creates the empty text or object.
//!   Its bytes are the same everywhere. If each writer created its own base, merging would keep one base and hide
//!   the others.
//! - Every edit has its own actor: a hash of the writer, of the content before the edit, and of the edit. Automerge
//!   numbers the changes of an actor. With one actor per writer, a writer that removes a field and creates it again
//!   would give the same number to different changes.
//! - A write of the whole value leaves the writer out of that hash. So two replicas that write the same value at the
//!   same time make the same change, and merging them does not double the text.
//! - A change waits inside the document until its dependencies arrive. Reading ignores it, and a snapshot keeps it.
//!
//! A write of the whole value always creates a snapshot, and so does every edit of a small text. [`generations`]
//! decides whether an edit survives a concurrent removal.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use automerge::transaction::{CommitOptions, Transactable};
use automerge::{ActorId, AutoCommit, AutomergeError, ChangeHash, ObjType, ROOT};
use folkmoot_base::conflict::Overruled;
use serde_json::Value as Json;

use super::field::{TypedCell, is_missing, state_of};
use super::kind::FieldKind;
use super::live::{CellOp, CellState, LiveEntry};
use super::plan::{CrdtRefusal, OpCollector, check_change};
use super::value::VALUE_BYTES_MAX;
use crate::clock::ReplicaId;

pub mod generations;

/// The key in the document's root under which the base creates the text or object.
pub(super) const KEY: &str = "value";

/// The key suffix of the changes cell. The snapshots cell has an empty suffix.
pub const CHANGES: &[u8] = b"+";

/// After this many changes, an edit writes a new snapshot.
pub const CHANGES_MAX: usize = 64;
/// If a document is not larger than this, every edit writes a snapshot. Such a snapshot takes no more than one page of
/// the store.
pub const WHOLE_BYTES_MAX: usize = 4 << 10;
/// An edit writes a new snapshot when the changes exceed both this size and a quarter of the snapshot's size.
const CHANGES_BYTES_MAX: usize = 16 << 10;
/// If concurrent writers left more snapshots than this, the next edit merges them.
const SNAPSHOTS_MAX: usize = 4;

/// The limits of the cache: the number of loaded documents, and the total size of their entries.
const LOADED_MAX: usize = 64;
const LOADED_BYTES_MAX: usize = 16 << 20;

/// The reason why an edit of a `text` or `json` field failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EditError {
    #[error("the text has {len} characters: an edit cannot start at position {at} and delete {delete} characters")]
    Outside { at: usize, delete: usize, len: usize },
    #[error(
        "the history of its edits would take {len} bytes, and the limit is {VALUE_BYTES_MAX}: `set` the whole value to \
         start a new history"
    )]
    History { len: usize },
    #[error("Automerge refused the edit: {0}")]
    Automerge(String),
}

impl From<AutomergeError> for EditError {
    fn from(error: AutomergeError) -> Self {
        Self::Automerge(error.to_string())
    }
}

/// What differs between the field types `text` and `json`: how the value that their Automerge document holds at [`KEY`]
/// is created, read, overwritten and merged.
pub(super) trait AutomergeContent {
    const EMPTY: ObjType;
    /// If true, every edit writes a snapshot. A conflict can then show each writer's version of the value.
    const IS_ALWAYS_WHOLE: bool;

    fn read(document: &AutoCommit) -> Option<Json>;

    /// Changes the content to `new`. The search for the smallest edit has a limited cost.
    fn set(document: &mut AutoCommit, new: &Json) -> Result<(), EditError>;

    /// Differs between versions of [`AutomergeContent::set`] that make different changes, so that their actors differ.
    fn diff_algorithm_version(_document: &AutoCommit) -> &'static str {
        ""
    }

    /// Corrects the merge of several snapshots, by a change that is the same on all nodes. If the merged value lacks a
    /// change of any snapshot, returns the version of each snapshot.
    fn finish_merge(_document: &mut AutoCommit, _snapshots: &[&[u8]]) -> Result<Vec<JsonVersion>, AutomergeError> {
        Ok(Vec::new())
    }
}

/// The value of a `json` field as one of several concurrent writers left it, with the changes of that writer that the
/// automatic merge has lost. A conflict shows these versions as its siblings.
#[derive(Clone, Debug)]
pub struct JsonVersion {
    pub(super) snapshot_hash: EntryHash,
    pub value: Json,
    /// The changes of this version that the merged value lacks. Their `dots` are not filled in yet.
    pub lost: Vec<Overruled>,
}

/// The rules in which `text` and `json` differ.
#[derive(Debug)]
pub struct CollaborativeRules {
    pub(crate) read: fn(&AutomergeCells<'_>) -> Option<Json>,
    /// Reads the edits that lost against a removal of the value.
    pub(super) read_overruled: fn(&AutomergeCells<'_>) -> Option<Json>,
}

/// The stored state of one `text` or `json` field, which is the input of a read or an edit: the cell with the Automerge
/// snapshots, the cell with the changes since then, and two options for an edit.
#[derive(Clone, Debug, Default)]
pub struct AutomergeCells<'a> {
    pub snapshots: CellState<'a>,
    pub changes: CellState<'a>,
    /// The value that readers see while the cells are empty. All writers make the same first change from it, so it
    /// appears only once after a merge.
    pub start: Option<Json>,
    /// If true, an edit writes a snapshot even if it changes nothing.
    pub is_rewritten: bool,
}

/// A planned op on one of the cells of a `text` or `json` field: the key suffix that selects the cell (such as
/// [`CHANGES`]), and the change of that cell.
pub type SuffixedCellOp = (&'static [u8], CellOp);

/// An edit of a `text` or `json` field that is computed but not written yet. Computing an edit can take long, so the
/// node may do it without the replica's lock. The cells may change in the meantime, and [`EditDraft::to_ops`] checks
/// whether the edit still fits them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EditDraft {
    made_on: EntryHashes,
    edit: EditPayload,
}

/// What a computed edit of a `text` or `json` field will store when it is written: nothing, one Automerge change, or a
/// new snapshot of the whole value.
#[derive(Clone, Debug, PartialEq, Eq)]
enum EditPayload {
    Nothing,
    Change(Vec<u8>),
    Snapshot(Vec<u8>),
}

/// A hash of one stored Automerge snapshot or change of a `text` or `json` field. The cache of loaded values and the
/// precomputed edits use it to recognize the state that they were built from.
type EntryHash = [u8; 16];

/// The hashes of all stored snapshots and changes of a field. They identify the state from which a cached Automerge
/// document was loaded, or on which an [`EditDraft`] was computed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct EntryHashes {
    snapshots: BTreeSet<EntryHash>,
    changes: BTreeSet<EntryHash>,
}

impl<'a> AutomergeCells<'a> {
    pub fn of(seen: &[TypedCell<'a>], kind: FieldKind) -> Self {
        Self { snapshots: state_of(seen, kind, b""), changes: state_of(seen, kind, CHANGES), ..Self::default() }
    }

    pub fn is_empty(&self) -> bool {
        self.snapshots.live.is_empty() && self.changes.live.is_empty()
    }

    /// The size of all live entries.
    pub fn bytes(&self) -> usize {
        bytes(&self.snapshots) + bytes(&self.changes)
    }

    /// Returns true if reading is fast: the value is small, or it is already loaded.
    pub fn is_fast_to_read(&self) -> bool {
        let is_loaded = || {
            let marks = self.entry_hashes();
            LOADED.lock().unwrap_or_else(PoisonError::into_inner).iter().any(|loaded| loaded.hashes == marks)
        };
        self.bytes() <= WHOLE_BYTES_MAX || is_loaded()
    }

    fn entry_hashes(&self) -> EntryHashes {
        let marks = |state: &CellState<'_>| state.live.iter().map(|entry| hash_entry(entry.value)).collect();
        EntryHashes { snapshots: marks(&self.snapshots), changes: marks(&self.changes) }
    }

    /// Builds the document from all entries. Ignores entries that fail to load, such as entries from a newer version.
    fn load<C: AutomergeContent>(&self) -> Result<Arc<CachedAutomergeDoc>, AutomergeError> {
        let marks = self.entry_hashes();
        let near = closest_cached(&marks, C::EMPTY);
        if let Some(loaded) = near.as_ref().filter(|loaded| loaded.hashes == marks) {
            return Ok(loaded.clone());
        }
        let onto_near = near.and_then(|near| {
            let mut document = near.document.clone();
            let is_new = |entry: &LiveEntry<'_>| !near.hashes.changes.contains(&hash_entry(entry.value));
            apply(&mut document, &self.changes, is_new).then(|| (document, near.versions.clone()))
        });
        let (document, versions, is_clean) = match onto_near {
            Some((document, versions)) => (document, versions, true),
            None => self.load_uncached::<C>()?,
        };
        Ok(insert_into_cache(CachedAutomergeDoc {
            versions,
            ..CachedAutomergeDoc::new::<C>(document, marks, self.bytes(), is_clean)
        }))
    }

    /// Loads the document without the cache, and also returns the results of [`AutomergeContent::finish_merge`] and
    /// [`apply`]. The same entries always give the same order of changes.
    fn load_uncached<C: AutomergeContent>(&self) -> Result<(AutoCommit, Vec<JsonVersion>, bool), AutomergeError> {
        let snapshots = Vec::from_iter(sorted(&self.snapshots).into_iter().map(|entry| entry.value));
        let mut rest = snapshots.iter();
        let mut document = rest.find_map(|it| AutoCommit::load(it).ok()).map_or_else(|| base(C::EMPTY), Ok)?;
        rest.for_each(|snapshot| drop(document.load_incremental(snapshot)));
        let mut versions = Vec::new();
        if snapshots.iter().any(|snapshot| *snapshot != snapshots[0]) {
            versions = C::finish_merge(&mut document, &snapshots)?;
        }
        let is_clean = apply(&mut document, &self.changes, |_| true);
        Ok((document, versions, is_clean))
    }
}

/// A write of a `text` or `json` field while it is being planned. The caller computes the changes of `cells`, which can
/// take long, and passes them to [`CollaborativeWrite::write`], which turns them into ops.
#[derive(Debug)]
pub struct CollaborativeWrite<'a> {
    pub cells: AutomergeCells<'a>,
    kind: FieldKind,
    /// The edit starts from a value of another type.
    has_older: bool,
}

impl<'a> CollaborativeWrite<'a> {
    /// The first edit starts from the value `shown`, or from the default. With `is_put`, the edit writes the whole
    /// value, so that it survives a concurrent removal.
    pub fn new(
        plan: &OpCollector<'_>,
        seen: &[TypedCell<'a>],
        kind: FieldKind,
        shown: impl FnOnce() -> Option<Json>,
        is_put: bool,
    ) -> Self {
        let cells = AutomergeCells::of(seen, kind);
        let older = cells.is_empty().then(shown).flatten().filter(|older| kind.fits(older));
        let has_older = older.is_some();
        let start = older.or_else(|| plan.shown_default(is_missing(seen)).cloned());
        Self { cells: AutomergeCells { start, is_rewritten: is_put, ..cells }, kind, has_older }
    }

    pub fn write(
        self,
        plan: &mut OpCollector<'_>,
        seen: &[TypedCell<'_>],
        mut changes: Vec<SuffixedCellOp>,
    ) -> Result<(), CrdtRefusal> {
        let kind = self.kind;
        let is_put = self.cells.is_rewritten;
        let others = || seen.iter().filter(|cell| cell.kind != kind);
        let is_contained = self.has_older || others().any(|cell| !cell.hidden.is_empty());
        let removes_older = (is_put || !is_contained) && others().next().is_some();
        if changes.is_empty() && !removes_older {
            return Ok(());
        }
        if removes_older {
            plan.remove_cells(others());
        }
        let mut ids = generations::known_ids(seen, kind);
        ids.extend(self.has_older.then(|| generations::id_of_older_value(seen, kind)).flatten());
        let writes_generation = is_put || ids.is_empty() || removes_older;
        generations::tie_to_generations(plan, seen, kind, ids, writes_generation, &mut changes);
        for cell in seen.iter().filter(|cell| cell.kind == kind && !cell.hidden.is_empty()) {
            match changes.iter_mut().find(|(sub, _)| *sub == cell.sub) {
                Some((_, change)) => change.supersedes.extend(cell.hidden.iter().map(|entry| entry.dot)),
                None => {
                    let supersedes = cell.hidden.iter().map(|entry| entry.dot).collect();
                    plan.push_at(cell.key.to_vec(), Some(CellOp { value: None, supersedes }));
                }
            }
        }
        for (sub, change) in changes {
            check_change(&change)?;
            plan.push_at(plan.part_key(kind, sub), Some(change));
        }
        Ok(())
    }
}

fn bytes(state: &CellState<'_>) -> usize {
    state.live.iter().map(|entry| entry.value.len()).sum()
}

pub(super) fn hash_entry(value: &[u8]) -> EntryHash {
    let mut mark = EntryHash::default();
    mark.copy_from_slice(&blake3::hash(value).as_bytes()[..16]);
    mark
}

fn sorted<'s, 'a>(state: &'s CellState<'a>) -> Vec<&'s LiveEntry<'a>> {
    let mut entries: Vec<_> = state.live.iter().collect();
    entries.sort_by_key(|entry| entry.rank());
    entries
}

/// Applies the changes in `state` that are `wanted`. Returns `false` if some changes contradict each other. Only a
/// member that breaks the rules creates such changes. With such changes, the result depends on their order.
fn apply(document: &mut AutoCommit, state: &CellState<'_>, wanted: impl Fn(&LiveEntry<'_>) -> bool) -> bool {
    let entries = sorted(state).into_iter().filter(|entry| wanted(entry));
    let changes: Vec<_> = entries.filter_map(|entry| automerge::Change::try_from(entry.value).ok()).collect();
    if document.apply_changes(changes.iter().cloned()).is_ok() {
        return true;
    }
    changes.into_iter().for_each(|change| drop(document.apply_changes([change])));
    false
}

/// Returns `None` if the cells hold no value.
pub(super) fn read<C: AutomergeContent>(cells: &AutomergeCells<'_>) -> Option<Json> {
    if cells.is_empty() {
        return None;
    }
    let loaded = cells.load::<C>().ok()?;
    // Without a snapshot, there is a value only if a change could be applied. A change cannot be applied if its
    // dependencies were removed or have not arrived.
    let is_there = !cells.snapshots.live.is_empty() || loaded.has_edits;
    loaded.content.clone().filter(|_| is_there)
}

/// The concurrent snapshots, if their merge has lost a change.
pub(super) fn siblings<'a, C: AutomergeContent>(cells: &AutomergeCells<'a>) -> Vec<(LiveEntry<'a>, JsonVersion)> {
    let Some(Ok(loaded)) = (cells.snapshots.live.len() > 1).then(|| cells.load::<C>()) else { return Vec::new() };
    let version = |mark: EntryHash| loaded.versions.iter().find(|version| version.snapshot_hash == mark).cloned();
    sorted(&cells.snapshots)
        .into_iter()
        .rev()
        .filter_map(|entry| Some((*entry, version(hash_entry(entry.value))?)))
        .collect()
}

/// Writes a whole value, by a change that is the same for all writers. `heads` stands for the content before.
fn set_whole<C: AutomergeContent>(
    document: &mut AutoCommit,
    heads: &[ChangeHash],
    new: &Json,
) -> Result<Vec<u8>, EditError> {
    let actor = derive_actor_id(None, heads, format!("{new}{}", C::diff_algorithm_version(document)).as_bytes());
    C::set(document.set_actor(actor), new)?;
    Ok(commit(document).unwrap_or_default())
}

/// Computes an edit of the value in the cells. If `set` is given, it first replaces the whole value. Then `steps` edit
/// the result. `what` distinguishes these steps from other edits of the same document.
pub(super) fn draft_edit<C: AutomergeContent>(
    cells: &AutomergeCells<'_>,
    me: ReplicaId,
    set: Option<&Json>,
    what: &[u8],
    steps: impl FnOnce(&mut AutoCommit) -> Result<(), EditError>,
) -> Result<EditDraft, EditError> {
    let loaded = cells.load::<C>()?;
    let made_on = loaded.hashes.clone();
    let mut document = loaded.document.clone();
    let mut changes = Vec::new();
    for new in cells.start.iter().chain(set) {
        let heads = document.get_heads();
        changes.extend(set_whole::<C>(&mut document, &heads, new)?);
    }
    let actor = derive_actor_id(Some(me), &document.get_heads(), what);
    steps(document.set_actor(actor))?;
    changes.extend(commit(&mut document).unwrap_or_default());
    let is_whole = set.is_some() || cells.is_rewritten || C::IS_ALWAYS_WHOLE;
    // A write of the shown value ends a conflict.
    if changes.is_empty() && !cells.snapshots.live.is_empty() && !cells.is_rewritten && loaded.versions.is_empty() {
        return Ok(EditDraft { made_on, edit: EditPayload::Nothing });
    }
    if !is_whole && !is_snapshot_due(cells, changes.len()) {
        let mut marks = made_on.clone();
        marks.changes.insert(hash_entry(&changes));
        insert_into_cache(CachedAutomergeDoc::new::<C>(
            document,
            marks,
            cells.bytes() + changes.len(),
            loaded.is_clean,
        ));
        return Ok(EditDraft { made_on, edit: EditPayload::Change(changes) });
    }
    if !cells.changes.live.is_empty() {
        // A document that was loaded in several steps has its changes in a different order. Load the document again,
        // because the same edit must always give the same bytes.
        document = cells.load_uncached::<C>()?.0;
        document.load_incremental(&changes)?;
    }
    let mut snapshot = document.save();
    if snapshot.len() > VALUE_BYTES_MAX && !cells.is_empty() {
        if !is_whole {
            return Err(EditError::History { len: snapshot.len() });
        }
        let content = C::read(&document).unwrap_or_default();
        document = base(C::EMPTY)?;
        set_whole::<C>(&mut document, &[], &content)?;
        snapshot = document.save();
    }
    let marks = EntryHashes { snapshots: BTreeSet::from([hash_entry(&snapshot)]), changes: BTreeSet::new() };
    insert_into_cache(CachedAutomergeDoc::new::<C>(document, marks, snapshot.len(), true));
    Ok(EditDraft { made_on, edit: EditPayload::Snapshot(snapshot) })
}

fn is_snapshot_due(cells: &AutomergeCells<'_>, change_len: usize) -> bool {
    let kept = bytes(&cells.snapshots);
    let since = bytes(&cells.changes) + change_len;
    cells.snapshots.live.is_empty()
        || cells.snapshots.live.len() > SNAPSHOTS_MAX
        || cells.changes.live.len() >= CHANGES_MAX
        || kept + since <= WHOLE_BYTES_MAX
        || since > CHANGES_BYTES_MAX.max(kept / 4)
}

/// Commits the edit. Returns the bytes of the change, if there is one.
pub(super) fn commit(document: &mut AutoCommit) -> Option<Vec<u8>> {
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
        Some(match &self.edit {
            EditPayload::Nothing => Vec::new(),
            EditPayload::Change(change) => {
                let supersedes = cells.changes.tombstones.to_vec();
                vec![(CHANGES, CellOp { value: Some(change.clone()), supersedes })]
            }
            EditPayload::Snapshot(snapshot) => {
                let mut ops = vec![(&b""[..], CellOp { value: Some(snapshot.clone()), supersedes: snapshots })];
                if !self.made_on.changes.is_empty() {
                    ops.push((CHANGES, CellOp { value: None, supersedes: changes }));
                }
                ops
            }
        })
    }
}

fn base(empty: ObjType) -> Result<AutoCommit, AutomergeError> {
    let mut document = AutoCommit::new().with_actor(ActorId::from([0u8; 16]));
    document.put_object(ROOT, KEY, empty)?;
    document.commit_with(CommitOptions::default().with_time(0));
    Ok(document)
}

/// `who` is `None` if all writers must produce the same change.
pub(super) fn derive_actor_id(who: Option<ReplicaId>, heads: &[ChangeHash], what: &[u8]) -> ActorId {
    let mut heads = heads.to_vec();
    heads.sort();
    let mut hasher = blake3::Hasher::new();
    if let Some(who) = who {
        hasher.update(&who.to_bytes());
    }
    heads.iter().for_each(|head| {
        hasher.update(&head.0);
    });
    hasher.update(what);
    ActorId::from(&hasher.finalize().as_bytes()[..16])
}

/// A cache of the documents that were recently read or edited. The most recent document comes last. The cache changes
/// only the speed, because the entries alone determine the loaded document.
static LOADED: Mutex<VecDeque<Arc<CachedAutomergeDoc>>> = Mutex::new(VecDeque::new());

/// An entry of the cache: an Automerge document that was built from the stored entries of a field, and its value.
#[derive(Debug)]
struct CachedAutomergeDoc {
    document: AutoCommit,
    empty: ObjType,
    /// The entries that the document was loaded from.
    hashes: EntryHashes,
    bytes: usize,
    /// True if no changes contradict each other. In that case, their order does not matter, so more changes can be
    /// applied to this document.
    is_clean: bool,
    /// True if the document contains more than the base.
    has_edits: bool,
    content: Option<Json>,
    /// See [`AutomergeContent::finish_merge`].
    versions: Vec<JsonVersion>,
}

impl CachedAutomergeDoc {
    fn new<C: AutomergeContent>(mut document: AutoCommit, hashes: EntryHashes, bytes: usize, is_clean: bool) -> Self {
        let has_edits = document.get_heads() != base(C::EMPTY).map(|mut base| base.get_heads()).unwrap_or_default();
        let content = C::read(&document);
        Self { document, empty: C::EMPTY, hashes, bytes, is_clean, has_edits, content, versions: Vec::new() }
    }
}

/// Finds the cached document with exactly these entries. If there is none, returns the cached document that lacks the
/// fewest changes.
fn closest_cached(marks: &EntryHashes, empty: ObjType) -> Option<Arc<CachedAutomergeDoc>> {
    let mut all = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
    let fits = |loaded: &CachedAutomergeDoc| {
        loaded.empty == empty
            && loaded.hashes.snapshots == marks.snapshots
            && (loaded.hashes.changes == marks.changes
                || loaded.is_clean && loaded.hashes.changes.is_subset(&marks.changes))
    };
    let fitting = all.iter().enumerate().filter(|(_, loaded)| fits(loaded));
    let (at, _) = fitting.max_by_key(|(_, loaded)| loaded.hashes.changes.len())?;
    let found = all.remove(at)?;
    all.push_back(found.clone());
    Some(found)
}

fn insert_into_cache(loaded: CachedAutomergeDoc) -> Arc<CachedAutomergeDoc> {
    let loaded = Arc::new(loaded);
    let mut all = LOADED.lock().unwrap_or_else(PoisonError::into_inner);
    all.push_back(loaded.clone());
    while all.len() > LOADED_MAX || all.iter().map(|loaded| loaded.bytes).sum::<usize>() > LOADED_BYTES_MAX {
        all.pop_front();
    }
    loaded
}

#[cfg(test)]
pub(super) mod tests;
