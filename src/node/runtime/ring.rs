//! The change feed of a node: a ring buffer with the names of the most recently changed documents, and notes about
//! conflicts. Watches and background tasks read it, each from its own position.
//!
//! # Known limits
//!
//! - A watch reports a gap if its process is suspended for over a minute while 65,536 documents change.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use folkmoot_contract::ConflictNote;
use folkmoot_core::conflict::Conflict;
use folkmoot_core::document::address::collection_of;
use folkmoot_fleet::host::FellBehind;
use parking_lot::Mutex;
use tokio::sync::watch as signal;

use super::recent::{RecentChanges, RingCursor};
use super::sources::DataSources;
use super::watchers::WatcherIndex;
use crate::runtime::names::{is_internal, is_request_record};
use crate::runtime::watchers::{RingFollower, WatchInterest, Watcher};

/// The maximum number of watches that can be open at the same time.
pub const WATCHES_MAX: usize = 65_536;

/// An entry in the node's change feed, the ring buffer from which watches learn what has changed. It is the name of a
/// changed document, or a summary of a conflict (about 400 bytes).
#[derive(Debug, Clone)]
pub(crate) enum RingEntry {
    Document(Arc<str>),
    /// The position of the note is set when a watch reads it.
    Conflict {
        note: Arc<(ConflictNote, DataSources)>,
        ended: bool,
    },
}

impl RingEntry {
    pub fn name(&self) -> &str {
        match self {
            RingEntry::Document(name) => name,
            RingEntry::Conflict { note, .. } => &note.0.document,
        }
    }

    fn concerns(&self, watcher: &Watcher) -> bool {
        self.is_within(&watcher.prefix, watcher.interest)
    }

    fn is_within(&self, prefix: &str, wants: WatchInterest) -> bool {
        if !self.matches(wants) || !self.name().starts_with(prefix) {
            return false;
        }
        // Only a watch that names the collection sees an internal document.
        prefix.contains('/') || !is_internal(self.name())
    }

    fn matches(&self, wants: WatchInterest) -> bool {
        match self {
            RingEntry::Document(_) => wants != WatchInterest::Conflicts,
            RingEntry::Conflict { .. } => {
                matches!(wants, WatchInterest::Conflicts | WatchInterest::DocumentsAndConflicts)
            }
        }
    }
}

/// A ring buffer of the node's most recent changes, numbered from 1, with the watches that wait for new ones. A watch
/// can resume from its position as long as the buffer still has the entries after it.
#[derive(Debug)]
pub(crate) struct ChangeRing {
    pub incarnation_tag: u32,
    /// The number of changes to keep, so that a watch can resume.
    pub len_max: usize,
    recent: Mutex<RecentChanges>,
    position_sender: signal::Sender<u64>,
    watchers: Mutex<WatcherIndex>,
    rule_changes: AtomicU64,
}

impl ChangeRing {
    pub fn new(incarnation_tag: u32, len_max: usize) -> Self {
        Self {
            incarnation_tag,
            len_max,
            recent: Mutex::new(RecentChanges::new(len_max)),
            position_sender: signal::channel(0).0,
            watchers: Mutex::default(),
            rule_changes: AtomicU64::new(0),
        }
    }

    /// The number of open watches.
    pub fn watch_count(&self) -> usize {
        self.watchers.lock().count
    }

    /// Returns false if the ring has [`WATCHES_MAX`] watchers already.
    pub fn add_watcher(&self, watcher: &Arc<Watcher>) -> bool {
        let mut open = self.watchers.lock();
        let has_room = open.count < WATCHES_MAX;
        if has_room {
            open.insert(watcher.clone());
            open.count += 1;
        }
        has_room
    }

    pub fn remove_watcher(&self, watcher: &Arc<Watcher>) {
        let mut open = self.watchers.lock();
        open.remove(watcher);
        open.count -= 1;
    }

    /// Wakes the filtered watches if a schema or a policy has changed.
    pub fn set_rule_changes(&self, count: u64) {
        if self.rule_changes.swap(count, Ordering::Relaxed) != count {
            let open = self.watchers.lock();
            for watcher in open.all().filter(|watcher| watcher.interest == WatchInterest::DocumentsAndRules) {
                watcher.wake.notify_one();
            }
        }
    }

    pub fn wake_all(&self) {
        for watcher in self.watchers.lock().all() {
            watcher.wake.notify_one();
        }
    }

    /// The replica is locked, and a catch-up can bring a million names. So a name costs a search only if somebody wants a
    /// part of its collection.
    pub fn push_documents(&self, changed: &[Arc<str>]) {
        let mut recent = self.recent.lock();
        let open = self.watchers.lock();
        // Only its first entry can wake a watch, so do not visit each watch for each entry.
        let mut seen = BTreeSet::new();
        let by_collection = changed.chunk_by(|a, b| collection_of(a) == collection_of(b));
        for names in by_collection.filter(|names| !is_request_record(&names[0])) {
            let collection = collection_of(&names[0]);
            let first = recent.newest() + 1;
            let searched = if names.len() > 1 && open.has_watcher_within(collection) { names } else { &names[..1] };
            for (name, count) in searched.iter().zip(first..) {
                open.visit(name, &mut seen, |watcher| {
                    if watcher.interest != WatchInterest::Conflicts {
                        watcher.on_entry(count);
                    }
                });
            }
            for follower in open.followers.iter().filter_map(Weak::upgrade) {
                if let Some(at) = follower.first_wanted(names) {
                    follower.watcher.on_entry(first + at as u64);
                }
            }
            recent.push_documents(names);
        }
        self.position_sender.send_replace(recent.newest());
    }

    pub fn push_conflict(&self, conflict: &Conflict, sources: DataSources, ended: bool) {
        let entry = RingEntry::Conflict { note: Arc::new((conflict_note(conflict), sources)), ended };
        let mut recent = self.recent.lock();
        self.watchers.lock().visit(entry.name(), &mut BTreeSet::new(), |watcher| {
            if entry.matches(watcher.interest) {
                watcher.on_entry(recent.newest() + 1);
            }
        });
        recent.push(entry);
        self.position_sender.send_replace(recent.newest());
    }

    /// Returns the next entry for a watch after position `count`. If there is none, the watch may sleep until it is
    /// woken. Returns an error if the ring has dropped an entry that the watch may need.
    pub fn next(&self, count: &mut u64, watcher: &Watcher) -> Result<Option<RingEntry>, FellBehind> {
        let recent = self.recent.lock();
        *count = watcher.skip_irrelevant(*count, recent.newest());
        let entry = recent.next(count, |entry| entry.concerns(watcher))?;
        if entry.is_none() {
            watcher.mark_asleep();
        }
        Ok(entry)
    }

    /// Like [`ChangeRing::next`], for a watch that reads each document that it gets. Leaves out the changes that such
    /// a read has shown already.
    pub fn next_to_read(&self, cursor: &mut RingCursor, watcher: &Watcher) -> Result<Option<RingEntry>, FellBehind> {
        let recent = self.recent.lock();
        cursor.position = watcher.skip_irrelevant(cursor.position, recent.newest());
        let entry = recent.next_to_read(cursor, |entry| entry.concerns(watcher))?;
        if entry.is_none() {
            watcher.mark_asleep();
        }
        Ok(entry)
    }

    /// Returns the entries for a watch after position `count`, each with its position. Leaves out most repeated changes
    /// of a document. The watch keeps its place.
    pub fn pending(&self, count: u64, watcher: &Watcher) -> Result<Vec<(u64, RingEntry)>, FellBehind> {
        let recent = self.recent.lock();
        let mut cursor = RingCursor::at(watcher.skip_irrelevant(count, recent.newest()));
        let mut pending = Vec::new();
        while let Some(entry) = recent.next_to_read(&mut cursor, |entry| entry.concerns(watcher))? {
            pending.push((cursor.position, entry));
        }
        Ok(pending)
    }

    /// Returns the name of the next changed document after position `count` that starts with `prefix`.
    pub fn next_document(&self, count: &mut u64, prefix: &str) -> Result<Option<Arc<str>>, FellBehind> {
        self.recent.lock().next(count, |entry| entry.is_within(prefix, WatchInterest::Documents)).map(document_of)
    }

    /// False if the document with this name is the same as at `position`. Now and then it is true without a change.
    pub fn may_have_changed(&self, name: &str, position: u64) -> bool {
        self.recent.lock().may_have_changed(name, position)
    }

    /// Only the documents that `is_wanted` accepts wake the follower. It runs inside each write, so it must be cheap.
    pub fn add_follower(&self, is_wanted: impl Fn(&str) -> bool + Send + Sync + 'static) -> Arc<RingFollower> {
        let watcher = Watcher::new("", WatchInterest::Documents);
        let follower = Arc::new(RingFollower { watcher, is_wanted: Box::new(is_wanted) });
        let mut open = self.watchers.lock();
        open.followers.retain(|other| other.strong_count() > 0);
        open.followers.push(Arc::downgrade(&follower));
        follower
    }

    /// Returns the newest position, and the follower's documents that changed after `since`, the position from its last
    /// call. Returns no set if `since` is `None`, or if the ring has dropped a change that the follower needs.
    pub fn documents_since(&self, since: Option<u64>, follower: &RingFollower) -> (u64, Option<BTreeSet<Arc<str>>>) {
        let recent = self.recent.lock();
        let RingFollower { watcher, is_wanted } = follower;
        let count = recent.newest();
        let since = since.map(|since| watcher.skip_irrelevant(since, count));
        watcher.mark_asleep();
        let Some(Ok(entries)) = since.map(|since| recent.after(since)) else { return (count, None) };
        let mut names = Vec::new();
        for entry in entries {
            if let RingEntry::Document(name) = entry
                && is_wanted(name)
            {
                names.push(name.clone());
            }
        }
        drop(recent);
        (count, Some(names.into_iter().collect()))
    }

    /// Waits until a document whose name starts with `prefix` has changed after `position`. Returns at once if the ring has
    /// dropped that position. Other changes do not wake the caller, and cost no more for thousands of such waits.
    pub async fn wait_for_change_after(&self, mut position: u64, prefix: &str) {
        let waiter = Waiter { ring: self, watcher: Arc::new(Watcher::new(prefix, WatchInterest::Documents)) };
        self.watchers.lock().insert(waiter.watcher.clone());
        if matches!(self.next(&mut position, &waiter.watcher), Ok(None)) {
            waiter.watcher.wake.notified().await;
        }
    }

    /// The number of changes so far.
    pub fn newest_position(&self) -> u64 {
        self.bounds().1
    }

    /// Returns a receiver that is notified of every new entry.
    pub fn subscribe(&self) -> signal::Receiver<u64> {
        self.position_sender.subscribe()
    }

    pub fn bounds(&self) -> (u64, u64) {
        let recent = self.recent.lock();
        (recent.oldest(), recent.newest())
    }
}

/// Keeps a watcher in the index during one wait. It does not count as a watch.
struct Waiter<'r> {
    ring: &'r ChangeRing,
    watcher: Arc<Watcher>,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.ring.watchers.lock().remove(&self.watcher);
    }
}

pub(crate) fn document_of(entry: Option<RingEntry>) -> Option<Arc<str>> {
    if let Some(RingEntry::Document(name)) = entry { Some(name) } else { None }
}

/// The note has no position yet.
pub(crate) fn conflict_note(conflict: &Conflict) -> ConflictNote {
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

#[cfg(test)]
mod tests {
    use super::*;

    const LEN_MAX: usize = 1_024;

    #[test]
    fn a_follower_sleeps_through_other_changes_and_misses_none_of_its_own() {
        let ring = ChangeRing::new(0, LEN_MAX);
        let own = [Arc::<str>::from("own/1")];
        let follower = ring.add_follower(|name| name.starts_with("own/"));
        let is_woken = || futures::FutureExt::now_or_never(follower.changed()).is_some();
        let overflow = || ring.push_documents(&vec![Arc::from("other/1"); LEN_MAX + 1]);
        let (position, _) = ring.documents_since(None, &follower);
        overflow();
        assert!(!is_woken());
        ring.push_documents(&own);
        assert!(is_woken());
        let (position, changed) = ring.documents_since(Some(position), &follower);
        assert_eq!(changed, Some(BTreeSet::from(own.clone())));
        ring.push_documents(&own);
        overflow();
        assert_eq!(ring.documents_since(Some(position), &follower).1, None);
    }

    #[test]
    fn a_large_change_wakes_exactly_the_watches_that_it_concerns() {
        let ring = ChangeRing::new(0, LEN_MAX);
        let prefixes = ["", "v", "vms/", "vms/0007", "vms/2047", "vms/x", "vmsx/", "w/"];
        let watchers = prefixes.map(|prefix| Arc::new(Watcher::new(prefix, WatchInterest::Documents)));
        for watcher in &watchers {
            ring.add_watcher(watcher);
            watcher.mark_asleep();
        }
        ring.push_documents(&Vec::from_iter((0..2 * LEN_MAX).map(|n| Arc::from(format!("vms/{n:04}")))));
        let next = |watcher: &Watcher| ring.next(&mut 0, watcher).map(document_of);
        let last = Ok(Some(Arc::from("vms/2047")));
        let expected =
            [Err(FellBehind), Err(FellBehind), Err(FellBehind), Err(FellBehind), last, Ok(None), Ok(None), Ok(None)];
        assert_eq!(watchers.map(|watcher| next(&watcher)), expected);
    }

    #[test]
    fn a_change_that_the_ring_dropped_is_reported_as_a_gap() {
        let ring = ChangeRing::new(1, LEN_MAX);
        let names: Vec<Arc<str>> = (0..LEN_MAX + 10).map(|n| format!("vms/{n}").into()).collect();
        ring.push_documents(&names);
        let mut lost = 9;
        let mut kept = 10;
        let next = |count: &mut u64, prefix: &str, all: bool| {
            let watcher =
                Watcher::new(prefix, if all { WatchInterest::DocumentsAndConflicts } else { WatchInterest::Documents });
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
        let ring = ChangeRing::new(1, LEN_MAX);
        let watcher = Arc::new(Watcher::new("vms/", WatchInterest::Documents));
        let mut count = 0;
        ring.watchers.lock().insert(watcher.clone());
        let mut next = || ring.next(&mut count, &watcher).map(document_of);
        assert_eq!(next(), Ok(None));
        let others = vec![Arc::from("other/1"); LEN_MAX + 1];
        ring.push_documents(&others);
        assert!(watcher.wake.notified().now_or_never().is_none());
        ring.push_documents(&["vms/a".into(), "other/1".into(), "vms/b".into()]);
        assert!(watcher.wake.notified().now_or_never().is_some());
        assert_eq!([next(), next(), next()], [Ok(Some("vms/a".into())), Ok(Some("vms/b".into())), Ok(None)]);
        ring.push_documents(&["vms/c".into()]);
        ring.push_documents(&others);
        assert_eq!(next(), Err(FellBehind));
    }
}
