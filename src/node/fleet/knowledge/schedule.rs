//! An async delay queue, built on a [`DelayQueue`], for the background work on the knowledge that agents share. Every
//! member sees the same work, but delays it according to its rank among the members, so usually only the first does it.

use std::time::Duration;

use folkmoot_fleet::knowledge::schedule::{DelayQueue, STAGGER_DELAY};
use folkmoot_fleet::upkeep::sweep::stagger_rank;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::data::DataNode;

/// The time until work that failed, or could not start, is tried again.
pub(super) const RETRY: Duration = Duration::from_secs(1);
/// While the followed documents keep changing, their names are collected at this interval.
pub(super) const COLLECT_EVERY: Duration = Duration::from_millis(20);

/// A delay queue for the background work on the knowledge that agents share. It holds the names of the items that need
/// work, and a background task waits on it and takes each name when its delay has passed.
#[derive(Debug, Default)]
pub(super) struct AsyncDelayQueue {
    waiting: Mutex<DelayQueue<Instant>>,
    added: Notify,
}

impl AsyncDelayQueue {
    /// If the name already waits, the earlier time applies.
    pub fn add(&self, name: &str, delay: Duration) {
        if self.waiting.lock().add(name, Instant::now() + delay) {
            self.added.notify_one();
        }
    }

    /// Waits until names are due, and removes at most `limit` of them.
    pub async fn next_due(&self, limit: usize) -> Vec<String> {
        loop {
            let first = self.waiting.lock().next_due();
            match first {
                None => self.added.notified().await,
                Some(due) if due > Instant::now() => _ = tokio::time::timeout_at(due, self.added.notified()).await,
                Some(_) => break,
            }
        }
        let mut waiting = self.waiting.lock();
        let now = Instant::now();
        std::iter::from_fn(move || waiting.pop_due(now)).take(limit).collect()
    }
}

/// How long this member waits before it does shared work, so that the members before it can do the work first.
pub(super) fn stagger_delay(node: &DataNode) -> Duration {
    STAGGER_DELAY * stagger_rank(&node.inner.replica.read()) as u32
}

/// False after a start or a freeze. Another member may have done the work meanwhile.
pub(super) fn is_up_to_date(node: &DataNode) -> bool {
    let now = node.now();
    node.inner.replica.read().membership().is_up_to_date(now)
}

pub(super) async fn until_ready(node: &DataNode) {
    while !is_up_to_date(node) || node.check_accepts_writes().is_err() || node.inner.disk_shortage().is_some() {
        tokio::time::sleep(RETRY / 4).await;
    }
}
