//! The open watches of a node, indexed by prefix. A change costs nothing for the watches that it does not concern.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// The value of `quiet_until` while no entry of the ring concerns a watch.
const ASLEEP: u64 = u64::MAX;

/// The entries of the ring that a watch wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Wants {
    Documents,
    /// Like `Documents`. The watch also wakes when a schema or a policy changes, because values can change with them.
    DocumentsAndRules,
    DocumentsAndConflicts,
    Conflicts,
}

/// An open watch. Call the methods that take a count only while the ring is locked.
#[derive(Debug)]
pub(super) struct Watcher {
    pub prefix: String,
    pub wants: Wants,
    pub wake: Notify,
    /// No unread entry up to this count concerns the watch. So it can sleep while the ring drops such entries.
    quiet_until: AtomicU64,
}

impl Watcher {
    pub fn new(prefix: &str, wants: Wants) -> Self {
        Self { prefix: prefix.to_owned(), wants, wake: Notify::new(), quiet_until: AtomicU64::new(0) }
    }

    /// Call this when the watch has read the whole ring.
    pub fn sleep(&self) {
        self.quiet_until.store(ASLEEP, Ordering::Relaxed);
    }

    /// Call this for each new entry that concerns the watch.
    pub fn on_entry(&self, count: u64) {
        if self.quiet_until.compare_exchange(ASLEEP, count - 1, Ordering::Relaxed, Ordering::Relaxed).is_ok() {
            self.wake.notify_one();
        }
    }

    /// Moves `count` past the entries that arrived while the watch slept, and did not concern it.
    pub fn skip(&self, count: u64, newest: u64) -> u64 {
        count.max(self.quiet_until.load(Ordering::Relaxed).min(newest))
    }
}

#[derive(Debug, Default)]
pub(super) struct Watchers {
    by_prefix: BTreeMap<Vec<u8>, Vec<Arc<Watcher>>>,
    pub count: usize,
}

impl Watchers {
    pub fn insert(&mut self, watcher: Arc<Watcher>) {
        self.by_prefix.entry(watcher.prefix.clone().into_bytes()).or_default().push(watcher);
        self.count += 1;
    }

    pub fn remove(&mut self, watcher: &Arc<Watcher>) {
        let prefix = watcher.prefix.as_bytes();
        let Some(same) = self.by_prefix.get_mut(prefix) else { return };
        same.retain(|other| !Arc::ptr_eq(other, watcher));
        if same.is_empty() {
            self.by_prefix.remove(prefix);
        }
        self.count -= 1;
    }

    pub fn all(&self) -> impl Iterator<Item = &Arc<Watcher>> {
        self.by_prefix.values().flatten()
    }

    /// Visits the watchers whose prefix starts `name`.
    pub fn visit(&self, name: &str, mut visit: impl FnMut(&Watcher)) {
        let mut rest = name.as_bytes();
        // All prefixes of `rest` sort at or before it. If the last key there is no prefix, they also start that key.
        let last = |rest: &[u8]| self.by_prefix.range::<[u8], _>((Bound::Unbounded, Bound::Included(rest))).next_back();
        while let Some((key, watchers)) = last(rest) {
            let common = key.iter().zip(rest).take_while(|(a, b)| a == b).count();
            if common < key.len() {
                rest = &rest[..common];
                continue;
            }
            watchers.iter().for_each(|watcher| visit(watcher));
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
            let mut watchers = Watchers::default();
            let all = texts.map(|prefix| Arc::new(Watcher::new(prefix, Wants::Documents)));
            all.iter().for_each(|watcher| watchers.insert(watcher.clone()));
            all.get(left_out).into_iter().for_each(|watcher| watchers.remove(watcher));
            for name in texts.into_iter().chain(["a/1", "vms/ac", "vms/ü", "z/1"]) {
                let mut visited = Vec::new();
                watchers.visit(name, |watcher| visited.insert(0, watcher.prefix.clone()));
                let is_due = |prefix: &&str| name.starts_with(*prefix) && texts.get(left_out) != Some(prefix);
                assert_eq!(visited, texts.into_iter().filter(is_due).collect::<Vec<_>>(), "{name}");
            }
        }
    }
}
