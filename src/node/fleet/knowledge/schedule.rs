//! Work that waits for this member's turn. All members see the same work. A later member usually finds it done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::data::DataNode;
use crate::data::sweep::turn;

/// Each member waits this much longer than the one before it.
pub(super) const TURN_WAIT: Duration = Duration::from_secs(3);
/// The time until work that failed, or could not start, is tried again.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// While the followed documents keep changing, their names are collected at this interval.
pub(super) const COLLECT_EVERY: Duration = Duration::from_millis(20);

/// Names of statements and documents, each with a time. No name is in it twice, so the data limits its size.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    waiting: Mutex<Waiting>,
    added: Notify,
}

#[derive(Debug, Default)]
struct Waiting {
    by_name: BTreeMap<String, Instant>,
    by_time: BTreeSet<(Instant, String)>,
}

impl Schedule {
    /// If the name already waits, the earlier time applies.
    pub fn add(&self, name: &str, delay: Duration) {
        let (mut waiting, due) = (self.waiting.lock(), Instant::now() + delay);
        if waiting.by_name.get(name).is_none_or(|old| due < *old) {
            waiting.remove(name);
            waiting.by_name.insert(name.to_owned(), due);
            waiting.by_time.insert((due, name.to_owned()));
            self.added.notify_one();
        }
    }

    /// Waits until names are due, and removes at most `limit` of them.
    pub async fn next(&self, limit: usize) -> Vec<String> {
        loop {
            let first = self.waiting.lock().by_time.first().map(|(due, _)| *due);
            match first {
                None => self.added.notified().await,
                Some(due) if due > Instant::now() => _ = tokio::time::timeout_at(due, self.added.notified()).await,
                Some(_) => break,
            }
        }
        let (mut waiting, now) = (self.waiting.lock(), Instant::now());
        let due = waiting.by_time.iter().take_while(|(due, _)| *due <= now).take(limit);
        let names: Vec<String> = due.map(|(_, name)| name.clone()).collect();
        names.iter().for_each(|name| waiting.remove(name));
        names
    }
}

impl Waiting {
    fn remove(&mut self, name: &str) {
        if let Some((name, due)) = self.by_name.remove_entry(name) {
            self.by_time.remove(&(due, name));
        }
    }
}

/// The time that this member leaves to the members before it.
pub(super) fn turn_delay(node: &DataNode) -> Duration {
    TURN_WAIT * turn(&node.inner.replica.read()) as u32
}

/// False after a start or a freeze. Another member may have done the work meanwhile.
pub(super) fn is_up_to_date(node: &DataNode) -> bool {
    let now = node.now();
    node.inner.replica.read().membership().is_up_to_date(now)
}

pub(super) async fn until_ready(node: &DataNode) {
    while !is_up_to_date(node) || node.check_node().is_err() || node.inner.shortage().is_some() {
        tokio::time::sleep(RETRY / 4).await;
    }
}
