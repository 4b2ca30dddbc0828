//! The open watches of a node (subscriptions to changes of documents), indexed by the prefix of the names that they
//! watch. A change visits only the watches whose prefix matches the changed document.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use tokio::sync::Notify;

/// The value of `quiet_until` while no entry of the ring concerns a watch.
const ASLEEP: u64 = u64::MAX;

/// The kinds of change that a watch subscribes to: documents, conflicts, or both.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WatchInterest {
    Documents,
    /// Like `Documents`. The watch also wakes when a schema or a policy changes, because values can change with them.
    DocumentsAndRules,
    DocumentsAndConflicts,
    Conflicts,
}

/// One open subscription to the ring buffer of recent changes: the prefix and the kinds of change that it wants, and
/// the signal that wakes it. Call the methods that take a count (a position in the ring) only while the ring is locked.
#[derive(Debug)]
pub(crate) struct Watcher {
    pub prefix: String,
    pub interest: WatchInterest,
    pub wake: Notify,
    /// Only a change of a name with one of these prefixes wakes the watch. Usually this is just `prefix`.
    wake_prefixes: Vec<String>,
    /// The watch needs no unread entry up to this count. So the ring can drop these entries while the watch sleeps.
    quiet_until: AtomicU64,
}

impl Watcher {
    pub fn new(prefix: &str, interest: WatchInterest) -> Self {
        Self::woken_by(vec![prefix.to_owned()], prefix, interest)
    }

    /// A watcher that sleeps through all changes under `prefix` that have none of the `wake_prefixes`. If there are
    /// none at all, somebody else must wake it, and it skips no entry.
    pub fn woken_by(wake_prefixes: Vec<String>, prefix: &str, interest: WatchInterest) -> Self {
        Self { prefix: prefix.to_owned(), interest, wake: Notify::new(), wake_prefixes, quiet_until: AtomicU64::new(0) }
    }

    /// Call this when the watch has read the whole ring.
    pub fn mark_asleep(&self) {
        if !self.wake_prefixes.is_empty() {
            self.quiet_until.store(ASLEEP, Ordering::Relaxed);
        }
    }

    /// Call this for each new entry that concerns the watch.
    pub fn on_entry(&self, count: u64) {
        if self.quiet_until.compare_exchange(ASLEEP, count - 1, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.wake.notify_one();
        }
    }

    /// Moves `count` past the irrelevant entries that arrived while the watch slept.
    pub fn skip_irrelevant(&self, count: u64, newest: u64) -> u64 {
        count.max(self.quiet_until.load(Ordering::Relaxed).min(newest))
    }
}

/// The subscription of a background task to changed documents, selected by a predicate because their names have no
/// common prefix. Every change is tested against every follower, which is costly, so clients cannot create one.
pub(crate) struct RingFollower {
    pub(super) watcher: Watcher,
    pub(super) is_wanted: Box<dyn Fn(&str) -> bool + Send + Sync>,
}

impl RingFollower {
    /// Returns when the ring may have news for this follower.
    pub async fn changed(&self) {
        self.watcher.wake.notified().await;
    }

    /// The place of the first wanted name.
    pub(super) fn first_wanted(&self, names: &[Arc<str>]) -> Option<usize> {
        names.iter().position(|name| (self.is_wanted)(name))
    }
}

impl fmt::Debug for RingFollower {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.watcher, f)
    }
}

/// Watchers by their addresses, so that one of thousands can leave without a search.
type WatcherSet = BTreeMap<usize, Arc<Watcher>>;

#[derive(Debug, Default)]
pub(crate) struct WatcherIndex {
    pub followers: Vec<Weak<RingFollower>>,
    all: WatcherSet,
    by_prefix: BTreeMap<Vec<u8>, WatcherSet>,
    /// The watchers that count against the limit of watches.
    pub count: usize,
}

impl WatcherIndex {
    pub fn insert(&mut self, watcher: Arc<Watcher>) {
        let key = Arc::as_ptr(&watcher).addr();
        for prefix in &watcher.wake_prefixes {
            self.by_prefix.entry(prefix.clone().into_bytes()).or_default().insert(key, watcher.clone());
        }
        self.all.insert(key, watcher);
    }

    pub fn remove(&mut self, watcher: &Arc<Watcher>) {
        let key = Arc::as_ptr(watcher).addr();
        for prefix in &watcher.wake_prefixes {
            let Some(same) = self.by_prefix.get_mut(prefix.as_bytes()) else { continue };
            same.remove(&key);
            if same.is_empty() {
                self.by_prefix.remove(prefix.as_bytes());
            }
        }
        self.all.remove(&key);
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<Watcher>> {
        self.all.values()
    }

    /// True if a watcher wants only some documents of this collection.
    pub fn has_watcher_within(&self, collection: &str) -> bool {
        let whole = [collection.as_bytes(), b"/"].concat();
        let mut later = self.by_prefix.range::<[u8], _>((Bound::Excluded(&whole[..]), Bound::Unbounded));
        later.next().is_some_and(|(prefix, _)| prefix.starts_with(&whole))
    }

    /// Visits the watchers whose prefix starts `name`, unless `seen` has that prefix. Adds these prefixes to `seen`.
    pub fn visit<'w>(&'w self, name: &str, seen: &mut BTreeSet<&'w [u8]>, mut visit: impl FnMut(&Watcher)) {
        let mut rest = name.as_bytes();
        // Find the last key that sorts at or before `rest`. If that key is not a prefix of `rest`, each remaining
        // match is a prefix of both. So the search continues with their common part.
        let last = |rest: &[u8]| self.by_prefix.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest))).next_back();
        while let Some((key, watchers)) = last(rest) {
            let common = key.iter().zip(rest).take_while(|(a, b)| a == b).count();
            if common < key.len() {
                rest = &rest[..common];
                continue;
            }
            if seen.insert(key.as_slice()) {
                for watcher in watchers.values() {
                    visit(watcher);
                }
            }
            let Some(shorter) = common.checked_sub(1) else { return };
            rest = &rest[..shorter];
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_visits_exactly_the_watchers_of_its_prefixes() {
        let texts = ["", "v", "vms/", "vms/a", "vms/aa", "vms/ab", "vms/abc", "vms/b", "vms/ä", "vms/ö", "w/"];
        for left_out in 0..=texts.len() {
            let mut watchers = WatcherIndex::default();
            let all = texts.map(|prefix| Arc::new(Watcher::new(prefix, WatchInterest::Documents)));
            for watcher in &all {
                watchers.insert(watcher.clone());
            }
            if let Some(watcher) = all.get(left_out) {
                watchers.remove(watcher);
            }
            for name in texts.into_iter().chain(["a/1", "vms/ac", "vms/ü", "z/1"]) {
                let mut visited = Vec::new();
                watchers.visit(name, &mut BTreeSet::new(), |watcher| visited.insert(0, watcher.prefix.clone()));
                let is_due = |prefix: &&str| name.starts_with(*prefix) && texts.get(left_out) != Some(prefix);
                assert_eq!(visited, texts.into_iter().filter(is_due).collect::<Vec<_>>(), "{name}");
            }
        }
    }

    #[test]
    fn many_names_visit_each_watcher_once() {
        let mut watchers = WatcherIndex::default();
        for prefix in ["vms/", "vms/", "vms/b"] {
            watchers.insert(Arc::new(Watcher::new(prefix, WatchInterest::Documents)));
        }
        let mut seen = BTreeSet::new();
        let mut visited = Vec::new();
        for name in ["vms/a", "vms/b", "vms/bb"] {
            watchers.visit(name, &mut seen, |watcher| visited.push(watcher.prefix.clone()));
        }
        assert_eq!(visited, ["vms/", "vms/", "vms/b"]);
    }
}
