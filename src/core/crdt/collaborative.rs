//! Storage for the two collaborative field types, `text` and `json`, which merge concurrent edits. Each value is an
//! Automerge document. One cell holds *snapshots* of the whole document, and another holds the *changes* that were made
//! after the snapshots.
//!
//! An edit adds one entry to the changes cell. This entry contains only the Automerge change and supersedes nothing.
//! Reading loads the snapshots and applies the changes. Sometimes an edit writes a new snapshot instead, and a plain
//! put and every edit of a small document always do. A snapshot supersedes every entry that its writer saw. Two
//! replicas may write snapshots concurrently. In that case, both snapshots stay, and loading merges them. A change
//! waits inside the document until its dependencies arrive. Reading ignores it, and a snapshot keeps it.
//!
//! | module | job |
//! |---|---|
//! | [`editing`] | computes an edit, and chooses its actor and what it stores |
//! | [`loading`], [`cache`] | build the document from the entries, and find the edits that its value lacks |
//! | [`content`](mod@content) | keeps the value of a loaded document, so that an edit copies only what it changes |
//! | [`history`] | replaces a document that has grown too long |
//! | [`chunks`] | reads the headers of entries without loading them |
//! | [`generations`] | decides whether an edit survives a concurrent removal |

use std::collections::BTreeSet;

use automerge::{AutoCommit, AutomergeError, Change, ChangeHash, ObjType};
use folkmoot_base::conflict::{NEW_HISTORY, Overruled};
use serde_json::Value as Json;

pub use self::chunks::may_have_lost_edits;
pub(super) use self::content::{Content, differences, enclosing_members};
pub use self::editing::EditDraft;
pub(super) use self::editing::{ContentEdit, NewValue, commit, derive_actor_id, draft_edit};
pub use self::history::HistoryRules;
pub(super) use self::loading::Side;
use super::field::{TypedCell, is_missing, state_of};
use super::kind::FieldKind;
use super::live::{CellOp, CellState, LiveEntry};
use super::plan::{CrdtRefusal, OpCollector, check_change};
use super::value::VALUE_BYTES_MAX;

mod cache;
mod chunks;
mod content;
mod editing;
pub mod generations;
mod history;
mod loading;

/// The key in the document's root under which the base creates the text or object.
pub(super) const KEY: &str = "value";

/// The key suffix of the changes cell. The snapshots cell has an empty suffix.
pub const CHANGES: &[u8] = b"+";
/// The key suffix of the cell with the last snapshot of the previous history, to which late changes apply.
pub const PREVIOUS: &[u8] = b"!";
/// That snapshot is left out if it is larger. It has just passed the limit of a history, and includes the last edit.
const PREVIOUS_BYTES_MAX: usize = 3 * VALUE_BYTES_MAX;

/// If a document is not larger than this, every edit writes a snapshot. Such a snapshot takes no more than one page of
/// the store.
pub const WHOLE_BYTES_MAX: usize = 4 << 10;

/// The reason why an edit of a `text` or `json` field failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EditError {
    #[error("the text has {len} characters: an edit cannot start at position {at} and delete {delete} characters")]
    Outside { at: usize, delete: usize, len: usize },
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

    /// True if an edit must write a snapshot. `is_set` is true if it replaces the whole value.
    fn is_stored_whole(is_set: bool, rules: HistoryRules) -> bool;

    fn read(document: &AutoCommit) -> Option<Json>;

    /// Changes the content to `new`. The search for the smallest edit has a limited cost. If `old` is given, it is the
    /// content or an excerpt of it, and all that it lacks stays as it is.
    fn set(document: &mut AutoCommit, old: Option<&Json>, new: &Json) -> Result<(), EditError>;

    /// Identifies the change that [`AutomergeContent::set`] makes to this document. Its actor is a hash of this text.
    fn describe_set(_document: &AutoCommit, new: &Json) -> String {
        new.to_string()
    }

    /// False if the merge of the sides with these heads certainly has all their changes, and needs no correction. The
    /// sides are of one history.
    fn may_have_lost_changes(_merged: &mut AutoCommit, _sides: &[&[ChangeHash]]) -> bool {
        false
    }

    /// Corrects the merge of several sides, by a change that is the same on all nodes. If the merged value lacks a
    /// change of any side, returns the version of each side.
    fn finish_merge(_merged: &mut AutoCommit, _sides: &[Side]) -> Result<Vec<FieldVersion>, AutomergeError> {
        Ok(Vec::new())
    }
}

/// The value of a `text` or `json` field as one of several concurrent writers left it, with the changes of that writer
/// that readers do not see. A conflict shows these versions as its siblings.
#[derive(Clone, Debug)]
pub struct FieldVersion {
    pub(super) entry_hash: EntryHash,
    pub value: Json,
    /// The changes of this version that the shown value lacks. Their `dots` are not filled in yet.
    pub lost: Vec<Overruled>,
}

/// The rule by which a `text` or `json` field has lost these changes.
pub fn overruling_rule(lost: &[Overruled]) -> &'static str {
    if lost.iter().any(|change| change.why == loading::LATE) { NEW_HISTORY } else { FieldKind::Json.name() }
}

/// The rules in which `text` and `json` differ.
#[derive(Debug)]
pub struct CollaborativeRules {
    pub(crate) read: fn(&AutomergeCells<'_>) -> Option<Json>,
    /// See [`siblings`].
    pub(crate) siblings: for<'a> fn(&AutomergeCells<'a>) -> Vec<(LiveEntry<'a>, FieldVersion)>,
    /// See [`unattached`].
    pub(super) unattached: for<'a> fn(&AutomergeCells<'a>) -> Vec<LiveEntry<'a>>,
    /// What these changes have written. That is all that is left of them without the document that they edit.
    pub(super) written_by: fn(&[Change]) -> Json,
}

impl CollaborativeRules {
    /// Reads the edits that lost against a removal of the value. Those of a large value cannot be read without the
    /// removed snapshot.
    fn read_overruled(&self, cells: &AutomergeCells<'_>) -> Json {
        (self.read)(cells).unwrap_or_else(|| self.written_in(&sorted(&cells.changes)))
    }

    /// The changes that are too late even for the previous history, each with what it has written.
    pub(crate) fn unattached_edits<'a>(&self, cells: &AutomergeCells<'a>) -> Vec<(LiveEntry<'a>, Json)> {
        (self.unattached)(cells).into_iter().map(|entry| (entry, self.written_in(&[&entry]))).collect()
    }

    fn written_in(&self, entries: &[&LiveEntry<'_>]) -> Json {
        (self.written_by)(&Vec::from_iter(entries.iter().flat_map(|entry| chunks::changes_in(entry.value))))
    }
}

/// The stored state of one `text` or `json` field, which is the input of a read or an edit: the cell with the Automerge
/// snapshots, the cell with the changes since then, the previous history, and the options for an edit.
#[derive(Clone, Debug, Default)]
pub struct AutomergeCells<'a> {
    pub snapshots: CellState<'a>,
    pub changes: CellState<'a>,
    pub previous: CellState<'a>,
    /// The value that readers see while the cells are empty. All writers make the same first change from it, so it
    /// appears only once after a merge.
    pub start: Option<Json>,
    /// If true, an edit writes a snapshot even if it changes nothing.
    pub is_rewritten: bool,
    pub rules: HistoryRules,
}

/// A planned op on one of the cells of a `text` or `json` field: the key suffix that selects the cell (such as
/// [`CHANGES`]), and the change of that cell.
pub type SuffixedCellOp = (&'static [u8], CellOp);

/// A hash of one stored Automerge snapshot or change of a `text` or `json` field. The cache of loaded values and the
/// precomputed edits use it to recognize the state that they were built from.
type EntryHash = [u8; 16];

/// The hashes of all stored snapshots and changes of a field. They identify the state from which a cached Automerge
/// document was loaded, or on which an [`EditDraft`] was computed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct EntryHashes {
    snapshots: BTreeSet<EntryHash>,
    changes: BTreeSet<EntryHash>,
    previous: BTreeSet<EntryHash>,
}

impl<'a> AutomergeCells<'a> {
    pub fn of(seen: &[TypedCell<'a>], kind: FieldKind) -> Self {
        Self {
            snapshots: state_of(seen, kind, b""),
            changes: state_of(seen, kind, CHANGES),
            previous: state_of(seen, kind, PREVIOUS),
            ..Self::default()
        }
    }

    pub fn is_empty(&self) -> bool {
        self.snapshots.live.is_empty() && self.changes.live.is_empty()
    }

    /// The size of the live snapshots and changes.
    pub fn bytes(&self) -> usize {
        bytes(&self.snapshots) + bytes(&self.changes)
    }

    /// Returns true if reading is fast: the value is small, or it is already loaded.
    pub fn is_fast_to_read(&self) -> bool {
        self.bytes() <= WHOLE_BYTES_MAX || cache::contains(&self.entry_hashes())
    }

    fn entry_hashes(&self) -> EntryHashes {
        let marks = |state: &CellState<'_>| state.live.iter().map(|entry| hash_entry(entry.value)).collect();
        EntryHashes {
            snapshots: marks(&self.snapshots),
            changes: marks(&self.changes),
            previous: marks(&self.previous),
        }
    }

    fn entries(&self) -> impl Iterator<Item = &LiveEntry<'a>> {
        self.snapshots.live.iter().chain(&self.changes.live)
    }

    /// False if one writer has made all entries, each on top of the ones before.
    fn may_be_concurrent(&self) -> bool {
        let first = self.entries().next().map(|entry| entry.replica);
        self.snapshots.live.len() > 1 || self.entries().any(|entry| Some(entry.replica) != first)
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
        Self {
            cells: AutomergeCells { start, is_rewritten: is_put, rules: plan.writer.histories, ..cells },
            kind,
            has_older,
        }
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
        let keeps_previous = self.cells.rules.is_gate_open && !plan.writer.is_size_limited;
        changes.retain(|(sub, change)| {
            *sub != PREVIOUS || keeps_previous && change.value.as_ref().is_some_and(|it| it.len() <= PREVIOUS_BYTES_MAX)
        });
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
            if sub != PREVIOUS {
                check_change(&change)?;
            }
            plan.push_at(plan.part_key(kind, sub), Some(change));
        }
        Ok(())
    }
}

fn bytes(state: &CellState<'_>) -> usize {
    state.live.iter().map(|entry| entry.value.len()).sum()
}

/// Every read needs this hash, so it leaves out the columns of a snapshot, which can take a megabyte. The header stands
/// for them, because each of its heads is a hash of all earlier changes.
fn hash_entry(entry: &[u8]) -> EntryHash {
    match chunks::without_columns(entry) {
        Some(rest) => hash(&rest.concat()),
        None => hash(entry),
    }
}

fn hash(bytes: &[u8]) -> [u8; 16] {
    let mut hash = [0; 16];
    hash.copy_from_slice(&blake3::hash(bytes).as_bytes()[..16]);
    hash
}

fn sorted<'s, 'a>(state: &'s CellState<'a>) -> Vec<&'s LiveEntry<'a>> {
    let mut entries: Vec<_> = state.live.iter().collect();
    entries.sort_by_key(|entry| entry.rank());
    entries
}

/// Returns `None` if the cells hold no value.
pub(super) fn read<C: AutomergeContent>(cells: &AutomergeCells<'_>) -> Option<Json> {
    content::<C>(cells).map(|content| content.to_json())
}

/// Like [`read`], but copies nothing.
pub(super) fn content<C: AutomergeContent>(cells: &AutomergeCells<'_>) -> Option<Content> {
    if cells.is_empty() {
        return None;
    }
    cache::reading::<C>(cells, &cells.entry_hashes()).ok()?.content.clone()
}

/// The concurrent versions of the value with their entries, newest first, if the shown value lacks a change of one.
pub(super) fn siblings<'a, C: AutomergeContent>(cells: &AutomergeCells<'a>) -> Vec<(LiveEntry<'a>, FieldVersion)> {
    if !cells.may_be_concurrent() {
        return Vec::new();
    }
    let Ok(reading) = cache::reading::<C>(cells, &cells.entry_hashes()) else { return Vec::new() };
    if reading.versions.is_empty() {
        return Vec::new();
    }
    let mut siblings = Vec::new();
    for entry in cells.entries() {
        let hash = hash_entry(entry.value);
        siblings.extend(reading.versions.iter().find(|it| it.entry_hash == hash).map(|it| (*entry, it.clone())));
    }
    siblings.sort_by_key(|(entry, _)| std::cmp::Reverse(entry.rank()));
    siblings
}

/// The changes that fit no stored snapshot.
pub(super) fn unattached<'a, C: AutomergeContent>(cells: &AutomergeCells<'a>) -> Vec<LiveEntry<'a>> {
    if cells.changes.live.is_empty() {
        return Vec::new();
    }
    let Ok(reading) = cache::reading::<C>(cells, &cells.entry_hashes()) else { return Vec::new() };
    let entries = sorted(&cells.changes).into_iter().copied();
    entries.filter(|entry| reading.unattached.contains(&hash_entry(entry.value))).collect()
}

#[cfg(test)]
pub(super) mod tests;
