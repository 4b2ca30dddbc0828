//! Staggers the background work on knowledge among the members. All members see the same work, so each delays it
//! according to its rank among them. A later member usually finds the work done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Each member waits this much longer than the one before it.
pub const STAGGER_DELAY: Duration = Duration::from_secs(3);

/// A delay queue of the names of statements and documents that need work, each with the time at which it is due. No
/// name is in the queue twice, so the amount of data limits its size.
#[derive(Debug)]
pub struct DelayQueue<T> {
    by_name: BTreeMap<String, T>,
    by_time: BTreeSet<(T, String)>,
}

impl<T: Copy + Ord> DelayQueue<T> {
    /// If the name already waits, the earlier time applies. Returns false if nothing has changed.
    pub fn add(&mut self, name: &str, due: T) -> bool {
        if self.by_name.get(name).is_some_and(|old| *old <= due) {
            return false;
        }
        if let Some(old) = self.by_name.insert(name.to_owned(), due) {
            self.by_time.remove(&(old, name.to_owned()));
        }
        self.by_time.insert((due, name.to_owned()))
    }

    /// The earliest time.
    pub fn next_due(&self) -> Option<T> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Removes the earliest name, if it is due.
    pub fn pop_due(&mut self, now: T) -> Option<String> {
        if self.next_due()? > now {
            return None;
        }
        let (_, name) = self.by_time.pop_first()?;
        self.by_name.remove(&name);
        Some(name)
    }
}

impl<T> Default for DelayQueue<T> {
    fn default() -> Self {
        Self { by_name: BTreeMap::new(), by_time: BTreeSet::new() }
    }
}
