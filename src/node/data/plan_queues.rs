//! Admission control for writes that are slow to *plan*, that is, to turn into ops. Planning a large write can take
//! seconds of processor time. So such writes wait in three bounded queues: for small writes, for large writes, and for
//! merges of texts. In each queue, only one write is planned at a time.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::write::WriteError;

/// The maximum size of a small write. The size includes the body and the documents that the write changes. Small writes
/// have their own queue, so they do not wait for large writes.
const SMALL_BYTES: usize = 64 << 10;
/// It takes about 30 ms to merge 1 KiB into a field of the type `text` or `json`. If a collection has such fields, a
/// write with a body above this size uses a separate queue. So it does not delay other writes.
const TEXT_BYTES: usize = 4 << 10;
/// The maximum total size of the bodies that wait in one queue. It is enough for two imports of the maximum size.
const WAITING_BYTES_MAX: usize = 96 << 20;
/// A waiting write counts as at least this many bytes.
const WAITING_BYTES_MIN: usize = 16 << 10;
const WAIT: Duration = Duration::from_secs(30);

/// The three bounded queues in which expensive writes wait to be *planned*, that is, turned into CRDT ops outside the
/// replica's lock. Small writes, large writes and merges of texts each have their own queue.
#[derive(Debug)]
pub struct PlanQueues {
    small: PlanQueue,
    large: PlanQueue,
    texts: PlanQueue,
    wait: Duration,
}

/// A bounded queue in which expensive writes wait to be *planned* (turned into CRDT ops), one at a time. `waiting`
/// limits the bytes that wait, and `planning` is the single permit to plan a write.
#[derive(Debug)]
struct PlanQueue {
    waiting: Semaphore,
    planning: Semaphore,
}

impl Default for PlanQueues {
    fn default() -> Self {
        let turns = || PlanQueue { waiting: Semaphore::new(WAITING_BYTES_MAX), planning: Semaphore::new(1) };
        Self { small: turns(), large: turns(), texts: turns(), wait: WAIT }
    }
}

impl PlanQueues {
    /// Waits until the caller may plan a write. `body` is the size of the write. `stored` is the size of the documents
    /// that it changes. `has_texts` is true if the schemas of these documents declare a field of the type `text` or
    /// `json`.
    pub async fn acquire(
        &self,
        body: usize,
        stored: usize,
        has_texts: bool,
    ) -> Result<SemaphorePermit<'_>, WriteError> {
        let busy = || WriteError::Busy { detail: "this node is busy with other large writes".to_owned() };
        let turns = match body + stored {
            _ if has_texts && body > TEXT_BYTES => &self.texts,
            ..=SMALL_BYTES => &self.small,
            _ => &self.large,
        };
        let place = u32::try_from(body.max(WAITING_BYTES_MIN)).map_err(|_| busy())?;
        let _place = turns.waiting.try_acquire_many(place).map_err(|_| busy())?;
        let turn = tokio::time::timeout(self.wait, turns.planning.acquire()).await;
        turn.ok().and_then(Result::ok).ok_or_else(busy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    #[tokio::test]
    async fn small_writes_bypass_large_ones_and_the_queue_is_bounded() {
        const LARGE: usize = 8 << 20;
        let drafting = PlanQueues { wait: Duration::from_millis(50), ..PlanQueues::default() };
        let large = drafting.acquire(0, SMALL_BYTES + 1, false).await.unwrap();
        assert!(drafting.acquire(0, SMALL_BYTES, false).now_or_never().is_some_and(|turn| turn.is_ok()));
        assert!(drafting.acquire(LARGE, 0, true).now_or_never().is_some_and(|turn| turn.is_ok()));
        let most = WAITING_BYTES_MAX / LARGE;
        let mut waiting: Vec<_> = (0..most).map(|_| Box::pin(drafting.acquire(LARGE, 0, false))).collect();
        assert!(waiting.iter_mut().all(|turn| turn.now_or_never().is_none()));
        assert!(drafting.acquire(LARGE, 0, false).now_or_never().is_some_and(|turn| turn.is_err()), "one too many");
        drop(waiting);
        assert!(drafting.acquire(LARGE, 0, false).await.is_err(), "the wait times out");
        drop(large);
        assert!(drafting.acquire(LARGE, 0, false).await.is_ok());
    }
}
