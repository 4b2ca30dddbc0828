//! Watches changes of documents, in the order in which they became visible at this node.
//!
//! A ring buffer keeps the names of the last [`RING_MAX`] changed documents. A watch takes the next name and then reads
//! the document as it is now. So a slow reader gets fewer but newer states. If the ring has dropped a change that a
//! watch needs, the watch ends. So a reader never misses changes silently.

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

pub use folkmoot_contract::ConflictNote;
use folkmoot_core::conflict::Conflict;
use folkmoot_core::document::Address;
use folkmoot_fleet::host::FellBehind;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use tokio::sync::watch as signal;

use super::conflicts::DataSources;
use super::filtered::WATCHED_MAX;
use super::idempotency::is_record;
use super::read::{Read, Shown};
use super::watchers::{Follower, Wants, Watcher, Watchers};
use crate::Broken;
use crate::cluster::access::is_internal;
use crate::runtime::alerts::limits::{Limit, Usage};
use crate::runtime::handle::Node;

/// The number of changes to keep, so that a watch can resume.
pub const RING_MAX: usize = 65_536;
/// The maximum number of watches that can be open at the same time.
pub const WATCHES_MAX: usize = 65_536;

/// A position in a node's sequence of changes. It is valid only at that node, and only until the node restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    /// Names the run of the node, or one filtered watch.
    pub(crate) run: u32,
    pub(crate) count: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{}", self.run, self.count)
    }
}

/// The text is not the position of a watch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a watch position: send the position of an earlier answer unchanged")]
pub struct ParsePositionError(String);

impl FromStr for Position {
    type Err = ParsePositionError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parsed = text.split_once('-').and_then(|(run, count)| {
            let run = (run.len() == 8).then(|| u32::from_str_radix(run, 16).ok())??;
            Some(Self { run, count: count.parse().ok()? })
        });
        parsed.ok_or_else(|| ParsePositionError(text.chars().take(80).collect()))
    }
}

/// A changed document, as the watch read it. `document` is `None` if the document was deleted.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// A watch can resume after this position.
    pub position: Position,
    /// The name of the document.
    pub address: Address,
    /// The state of the document, which may include later changes.
    pub document: Option<Shown>,
}

/// The reason why a watch cannot start or continue.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The node does not have the changes after the position.
    #[error(
        "this node no longer has the changes after this position, or the position is from another node or an \
             earlier run"
    )]
    Expired {
        /// The oldest position that still works.
        oldest: Option<Position>,
    },
    /// The node has reached its limit of watches.
    #[error("this node already serves {WATCHES_MAX} watches, which is the limit")]
    TooMany,
    /// The node cannot resume this filtered watch. Start a new one.
    #[error(
        "this node cannot resume this filtered watch: the position is too old, or is from another node, an earlier \
         run, another filter or another token"
    )]
    Forgotten,
    /// The prefix of a filtered watch names no collection.
    #[error("a filtered watch needs the name of one collection, such as `vms`, or a prefix such as `vms/eu-`")]
    NoCollection,
    /// The filtered watches of the node hold too many documents.
    #[error(
        "the filtered watches of this node are at or near their limit of {WATCHED_MAX} documents: use a narrower filter"
    )]
    TooLarge,
    /// A bug has stopped the node.
    #[error(transparent)]
    Broken(#[from] Broken),
}

/// A change, or the start or end of a conflict.
#[derive(Debug, Clone, PartialEq)]
pub enum WatchEvent {
    /// A document has changed.
    Change(Change),
    /// A conflict has begun, changed or ended.
    Conflict {
        /// A watch can resume after this position.
        position: Position,
        /// A summary of the conflict.
        note: ConflictNote,
        /// The collections whose data the conflict shows.
        sources: DataSources,
        /// True if the conflict has ended.
        ended: bool,
    },
}

/// An entry of the ring: the name of a document, or a conflict note of about 400 bytes.
#[derive(Debug, Clone)]
enum Entry {
    Document(Arc<str>),
    /// The position of the note is set when a watch reads it.
    Conflict {
        note: Arc<(ConflictNote, DataSources)>,
        ended: bool,
    },
}

impl Entry {
    fn name(&self) -> &str {
        match self {
            Entry::Document(name) => name,
            Entry::Conflict { note, .. } => &note.0.document,
        }
    }

    fn is_in(&self, wants: Wants) -> bool {
        match self {
            Entry::Document(_) => wants != Wants::Conflicts,
            Entry::Conflict { .. } => matches!(wants, Wants::Conflicts | Wants::DocumentsAndConflicts),
        }
    }
}

/// The number of entries so far, and the last ones.
type Entries = (u64, VecDeque<Entry>);

/// The last changes, numbered from 1.
#[derive(Debug)]
pub(crate) struct Ring {
    run: u32,
    entries: Mutex<Entries>,
    moved: signal::Sender<u64>,
    open: Mutex<Watchers>,
    rule_changes: AtomicU64,
}

impl Ring {
    pub fn new(run: u32) -> Self {
        let (entries, open, rule_changes) = Default::default();
        Self { run, entries, moved: signal::channel(0).0, open, rule_changes }
    }

    pub fn usage(&self) -> Usage {
        Limit::Watches.at(self.open.lock().count, WATCHES_MAX)
    }

    /// Wakes the filtered watches if a schema or a policy has changed.
    pub fn set_rule_changes(&self, count: u64) {
        if self.rule_changes.swap(count, Ordering::Relaxed) != count {
            let open = self.open.lock();
            open.all().filter(|it| it.wants == Wants::DocumentsAndRules).for_each(|it| it.wake.notify_one());
        }
    }

    pub fn wake_all(&self) {
        self.open.lock().all().for_each(|it| it.wake.notify_one());
    }

    pub fn push(&self, changed: &[Arc<str>]) {
        self.extend(changed.iter().filter(|name| !is_record(name)).cloned().map(Entry::Document));
    }

    pub fn push_conflict(&self, conflict: &Conflict, sources: DataSources, ended: bool) {
        self.extend([Entry::Conflict { note: Arc::new((note_of(conflict), sources)), ended }]);
    }

    /// All entries must be of one kind.
    fn extend(&self, new: impl IntoIterator<Item = Entry>) {
        let (mut entries, open) = (self.entries.lock(), self.open.lock());
        // Only its first entry can wake a watch. The replica is locked, so do not visit each watch for each entry.
        let mut seen = BTreeSet::new();
        for entry in new {
            entries.0 += 1;
            open.visit(entry.name(), &mut seen, |watcher| {
                if entry.is_in(watcher.wants) {
                    watcher.on_entry(entries.0);
                }
            });
            for follower in open.followers.iter().filter_map(Weak::upgrade) {
                if entry.is_in(Wants::Documents) && (follower.is_wanted)(entry.name()) {
                    follower.watcher.on_entry(entries.0);
                }
            }
            // Remove first. A push to a full buffer would double its capacity.
            if entries.1.len() == RING_MAX {
                entries.1.pop_front();
            }
            entries.1.push_back(entry);
        }
        self.moved.send_replace(entries.0);
    }

    /// Returns the next entry for a watch after position `count`. If there is none, the watch may sleep until it is
    /// woken. Returns an error if the ring has dropped an entry that the watch may need.
    fn next(&self, count: &mut u64, watcher: &Watcher) -> Result<Option<Entry>, FellBehind> {
        let entries = self.entries.lock();
        *count = watcher.skip(*count, entries.0);
        let entry = find(&entries, count, &watcher.prefix, watcher.wants)?;
        if entry.is_none() {
            watcher.sleep();
        }
        Ok(entry)
    }

    /// Returns the name of the next changed document after position `count` that starts with `prefix`.
    pub fn next_document(&self, count: &mut u64, prefix: &str) -> Result<Option<Arc<str>>, FellBehind> {
        find(&self.entries.lock(), count, prefix, Wants::Documents).map(document_of)
    }

    /// Only the documents that `is_wanted` accepts wake the follower. It runs inside each write, so it must be cheap.
    pub fn follow(&self, is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static) -> Arc<Follower> {
        let follower =
            Arc::new(Follower { watcher: Watcher::new("", Wants::Documents), is_wanted: Box::new(is_wanted) });
        let mut open = self.open.lock();
        open.followers.retain(|other| other.strong_count() > 0);
        open.followers.push(Arc::downgrade(&follower));
        follower
    }

    /// Returns the newest position, and the follower's documents that changed after `since`, the position from its last
    /// call. Returns no set if `since` is `None`, or if the ring has dropped a change that the follower needs.
    pub fn documents_since(&self, since: Option<u64>, follower: &Follower) -> (u64, Option<BTreeSet<Arc<str>>>) {
        let (entries, Follower { watcher, is_wanted }) = (self.entries.lock(), follower);
        let (count, mut names) = (entries.0, Vec::new());
        let since = since.map(|since| watcher.skip(since, count));
        watcher.sleep();
        let Some(start) = since.and_then(|since| entries.1.len().checked_sub((count - since) as usize)) else {
            return (count, None);
        };
        for entry in entries.1.range(start..) {
            if let Entry::Document(name) = entry
                && is_wanted(name)
            {
                names.push(name.clone());
            }
        }
        drop(entries);
        (count, Some(names.into_iter().collect()))
    }

    /// The number of changes so far.
    pub fn count(&self) -> u64 {
        self.bounds().1
    }

    /// Returns a receiver that is notified of every new entry.
    pub fn moved(&self) -> signal::Receiver<u64> {
        self.moved.subscribe()
    }

    fn bounds(&self) -> (u64, u64) {
        let entries = self.entries.lock();
        (entries.0 - entries.1.len() as u64, entries.0)
    }
}

/// Moves `count` to the next wanted entry whose document starts with `prefix`, or else to the end.
fn find(entries: &Entries, count: &mut u64, prefix: &str, wants: Wants) -> Result<Option<Entry>, FellBehind> {
    let oldest = entries.0 - entries.1.len() as u64;
    if *count < oldest {
        return Err(FellBehind);
    }
    for entry in entries.1.iter().skip((*count - oldest) as usize) {
        *count += 1;
        // Only a watch that names the collection sees an internal document.
        let is_hidden = || !prefix.contains('/') && is_internal(entry.name());
        if entry.is_in(wants) && entry.name().starts_with(prefix) && !is_hidden() {
            return Ok(Some(entry.clone()));
        }
    }
    Ok(None)
}

fn document_of(entry: Option<Entry>) -> Option<Arc<str>> {
    if let Some(Entry::Document(name)) = entry { Some(name) } else { None }
}

/// The note has no position yet.
fn note_of(conflict: &Conflict) -> ConflictNote {
    ConflictNote {
        id: conflict.id.clone(),
        document: conflict.document.clone(),
        field: conflict.field.clone(),
        rule: conflict.rule.clone(),
        class: conflict.class.name().to_owned(),
        severity: conflict.severity.name().to_owned(),
        status: conflict.status.name().to_owned(),
        position: String::new(),
    }
}

/// Removes the watcher from the ring when the watch ends.
pub(crate) struct Open(Node, Arc<Watcher>);

impl Open {
    pub fn new(node: &Node, prefix: &str, wants: Wants) -> Result<Self, WatchError> {
        node.supervisor().check()?;
        let watcher = Arc::new(Watcher::new(prefix, wants));
        match &mut *node.inner.ring.open.lock() {
            watchers if watchers.count >= WATCHES_MAX => return Err(WatchError::TooMany),
            watchers => watchers.insert(watcher.clone()),
        }
        Ok(Self(node.clone(), watcher))
    }

    /// Returns the name of the next changed document of this watch after position `count`.
    pub fn next_document(&self, count: &mut u64) -> Result<Option<Arc<str>>, FellBehind> {
        self.0.inner.ring.next(count, &self.1).map(document_of)
    }

    /// Returns when the ring may have news for this watch.
    pub async fn changed(&self) {
        self.1.wake.notified().await;
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.inner.ring.open.lock().remove(&self.1);
    }
}

impl Node {
    /// Watches documents whose `collection/id` starts with `prefix`. The watch starts after the position `since`, or
    /// now if `since` is `None`. The stream ends only if the reader was too slow and missed changes, or if the node is
    /// broken. A new watch from the last position then returns the error.
    pub fn watch(&self, prefix: &str, since: Option<Position>) -> Result<BoxStream<'static, Change>, WatchError> {
        let change = |told| match told {
            WatchEvent::Change(change) => Some(change),
            WatchEvent::Conflict { .. } => None,
        };
        let told = self.watch_all(prefix, since, false)?;
        Ok(told.filter_map(move |told| std::future::ready(change(told))).boxed())
    }

    /// Like [`Node::watch`]. If `conflicts` is true, the stream also reports conflicts that begin or end in these
    /// documents.
    pub fn watch_all(
        &self,
        prefix: &str,
        since: Option<Position>,
        conflicts: bool,
    ) -> Result<BoxStream<'static, WatchEvent>, WatchError> {
        watch_of(self, |_| true, prefix, since, conflicts)
    }

    /// The position of the latest change. A watch from this position reports all later changes.
    pub fn newest_position(&self) -> Position {
        Position { run: self.inner.ring.run, count: self.inner.ring.count() }
    }
}

/// Like [`Node::watch_all`], but reads a changed document only if `is_wanted` accepts its name.
pub fn watch_of(
    node: &Node,
    is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static,
    prefix: &str,
    since: Option<Position>,
    conflicts: bool,
) -> Result<BoxStream<'static, WatchEvent>, WatchError> {
    let wants = if conflicts { Wants::DocumentsAndConflicts } else { Wants::Documents };
    watch_ring(node, is_wanted, prefix, since, wants)
}

/// Like [`Node::watch_all`], but reports only the conflicts.
pub fn watch_conflicts(
    node: &Node,
    prefix: &str,
    since: Position,
) -> Result<BoxStream<'static, WatchEvent>, WatchError> {
    watch_ring(node, |_| true, prefix, Some(since), Wants::Conflicts)
}

/// Yields after a document under `prefix` has changed, if `is_wanted` accepts its name. One item stands for all
/// changes so far. The stream reads no document, and ends only if the node is broken.
pub fn watch_any(
    node: &Node,
    prefix: &str,
    is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> Result<BoxStream<'static, ()>, WatchError> {
    let (open, mut count) = (Open::new(node, prefix, Wants::Documents)?, node.inner.ring.count());
    let changes = async_stream::stream! {
        while open.0.supervisor().check().is_ok() {
            match open.next_document(&mut count) {
                Ok(None) => open.changed().await,
                Ok(Some(name)) if !is_wanted(&name) => tokio::task::coop::consume_budget().await,
                Ok(Some(_)) | Err(FellBehind) => {
                    count = open.0.inner.ring.count();
                    yield;
                }
            }
        }
    };
    Ok(changes.boxed())
}

/// The notes of the next `limit` current conflicts whose ids sort after `after`. They have no positions.
pub fn conflict_notes(node: &Node, after: &str, limit: usize) -> Vec<(ConflictNote, DataSources)> {
    let replica = node.inner.replica.read();
    let conflicts = replica.conflicts().above(Some(after)).take(limit);
    conflicts.map(|conflict| (note_of(conflict), node.inner.apps.conflicts.sources(&replica, conflict))).collect()
}

fn watch_ring(
    node: &Node,
    is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static,
    prefix: &str,
    since: Option<Position>,
    wants: Wants,
) -> Result<BoxStream<'static, WatchEvent>, WatchError> {
    let ring = &node.inner.ring;
    let (oldest, newest) = ring.bounds();
    let mut count = match since {
        None => newest,
        Some(at) if at.run == ring.run && (oldest..=newest).contains(&at.count) => at.count,
        Some(_) => return Err(WatchError::Expired { oldest: Some(Position { run: ring.run, count: oldest }) }),
    };
    let open = Open::new(node, prefix, wants)?;
    let told = async_stream::stream! {
        let ring = &open.0.inner.ring;
        while let (Ok(entry), Ok(())) = (ring.next(&mut count, &open.1), open.0.supervisor().check()) {
            let position = Position { run: ring.run, count };
            match entry {
                Some(Entry::Document(name)) if !is_wanted(&name) => {}
                Some(Entry::Document(name)) => {
                    let Ok(address) = Address::parse(&name) else { continue };
                    let Ok(Read { document, .. }) = open.0.read(&address) else { break };
                    yield WatchEvent::Change(Change { position, address, document });
                }
                Some(Entry::Conflict { note, ended }) => {
                    let (note, sources) = Arc::unwrap_or_clone(note);
                    let note = ConflictNote { position: position.to_string(), ..note };
                    yield WatchEvent::Conflict { position, note, sources, ended };
                }
                None => open.changed().await,
            }
        }
    };
    Ok(told.boxed())
}

/// Makes the ring drop all changes so far, for the tests of watches.
pub fn overflow_ring(node: &Node) {
    node.inner.ring.push(&vec![Arc::from("other/1"); RING_MAX + 1]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_sleeps_through_other_changes_and_misses_none_of_its_own() {
        let (ring, own) = (Ring::new(0), [Arc::<str>::from("own/1")]);
        let follower = ring.follow(|name| name.starts_with("own/"));
        let is_woken = || futures::FutureExt::now_or_never(follower.changed()).is_some();
        let overflow = || ring.push(&vec![Arc::from("other/1"); RING_MAX + 1]);
        let (position, _) = ring.documents_since(None, &follower);
        overflow();
        assert!(!is_woken());
        ring.push(&own);
        assert!(is_woken());
        let (position, changed) = ring.documents_since(Some(position), &follower);
        assert_eq!(changed, Some(BTreeSet::from(own.clone())));
        ring.push(&own);
        overflow();
        assert_eq!(ring.documents_since(Some(position), &follower).1, None);
    }

    #[test]
    fn a_position_round_trips_as_text_and_invalid_text_is_refused() {
        let position = Position { run: 0xdead_beef, count: 42 };
        assert_eq!(position.to_string().parse::<Position>(), Ok(position));
        for text in ["", "42", "deadbeef", "deadbeef-", "zzzzzzzz-1", "1-1"] {
            assert!(text.parse::<Position>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_change_that_the_ring_dropped_is_reported_as_a_gap() {
        let ring = Ring::new(1);
        let names: Vec<Arc<str>> = (0..RING_MAX + 10).map(|n| format!("vms/{n}").into()).collect();
        ring.push(&names);
        assert!(ring.entries.lock().1.capacity() < 2 * RING_MAX);
        let (mut lost, mut kept) = (9, 10);
        let next = |count: &mut u64, prefix: &str, all: bool| {
            let watcher = Watcher::new(prefix, if all { Wants::DocumentsAndConflicts } else { Wants::Documents });
            ring.next(count, &watcher).map(|entry| entry.map(|entry| entry.name().to_owned()))
        };
        assert_eq!(next(&mut lost, "", false), Err(FellBehind));
        assert_eq!(next(&mut kept, "", false).unwrap().as_deref(), Some("vms/10"));
        let mut last = kept;
        assert_eq!(next(&mut last, "vms/999", false).unwrap().as_deref(), Some("vms/999"));
        let (_, mut newest) = ring.bounds();
        let mut without = newest;
        ring.push_conflict(&Conflict::past("c", "vms/a", "f"), DataSources::from("vms/a"), false);
        assert_eq!(next(&mut newest, "vms/", true).unwrap().as_deref(), Some("vms/a"));
        assert_eq!(next(&mut without, "vms/", false), Ok(None), "a watch without conflicts returns none");
        assert_eq!(without, newest);
    }

    #[test]
    fn a_watch_sleeps_through_other_changes_and_keeps_its_place() {
        use futures::FutureExt;
        let (ring, watcher, mut count) = (Ring::new(1), Arc::new(Watcher::new("vms/", Wants::Documents)), 0);
        ring.open.lock().insert(watcher.clone());
        let mut next = || ring.next(&mut count, &watcher).map(document_of);
        assert_eq!(next(), Ok(None));
        let others = vec![Arc::from("other/1"); RING_MAX + 1];
        ring.push(&others);
        assert!(watcher.wake.notified().now_or_never().is_none());
        ring.push(&["vms/a".into(), "other/1".into(), "vms/b".into()]);
        assert!(watcher.wake.notified().now_or_never().is_some());
        assert_eq!([next(), next(), next()], [Ok(Some("vms/a".into())), Ok(Some("vms/b".into())), Ok(None)]);
        ring.push(&["vms/c".into()]);
        ring.push(&others);
        assert_eq!(next(), Err(FellBehind));
    }
}
