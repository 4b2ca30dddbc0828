//! Gives searches their threads, so that slow searches cannot keep quick searches or watches waiting.
//!
//! Every search starts with a *quick* turn. If it takes longer, it needs a *slow* turn. If none is free, the search
//! stops, waits for one, and starts again. Filtered watches have their own turns, and each of their steps is short.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

use super::FindError;
use super::cursors::Cursors;
use crate::node::Node;

/// The number of turns of each kind. Each turn may use a processor, and a slow one also memory for sorting.
const TURNS_MAX: usize = 4;
/// The length of a quick turn.
const QUICK_TIME_MAX: Duration = Duration::from_millis(100);

/// The state that all searches of a node share.
#[derive(Debug)]
pub(in crate::node) struct Searches {
    quick: Arc<Semaphore>,
    pub(super) slow: Arc<Semaphore>,
    pub watches: Arc<Semaphore>,
    pub(super) cursors: Arc<Cursors>,
}

impl Default for Searches {
    fn default() -> Self {
        let turns = || Arc::new(Semaphore::new(TURNS_MAX));
        Self { quick: turns(), slow: turns(), watches: turns(), cursors: Arc::default() }
    }
}

/// The thread shares this value, so the turn lasts until the thread ends.
struct Turn {
    permit: Mutex<OwnedSemaphorePermit>,
    stopped: AtomicBool,
}

/// A search on its thread. Dropping this value stops the search.
struct Run<R> {
    turn: Arc<Turn>,
    thread: JoinHandle<Result<R, FindError>>,
}

impl<R: Send + 'static> Run<R> {
    async fn start(
        turns: &Arc<Semaphore>,
        work: impl FnOnce(&AtomicBool) -> Result<R, FindError> + Send + 'static,
    ) -> Result<Self, FindError> {
        let permit = turns.clone().acquire_owned().await.map_err(|_| FindError::Stopped)?;
        let turn = Arc::new(Turn { permit: Mutex::new(permit), stopped: AtomicBool::new(false) });
        let shared = turn.clone();
        Ok(Self { turn, thread: tokio::task::spawn_blocking(move || work(&shared.stopped)) })
    }

    async fn result(&mut self) -> Result<R, FindError> {
        (&mut self.thread).await.map_err(|_| FindError::Stopped)?
    }
}

impl<R> Drop for Run<R> {
    fn drop(&mut self) {
        self.turn.stopped.store(true, Ordering::Relaxed);
    }
}

impl Node {
    /// Runs a search on a thread that may block. `work` must end soon when its flag is true, and may run twice.
    pub(super) async fn on_thread<R: Send + 'static>(
        &self,
        work: impl Fn(&Node, &AtomicBool) -> Result<R, FindError> + Send + Sync + 'static,
    ) -> Result<R, FindError> {
        let (Searches { quick, slow, .. }, node, work) = (&self.inner.searches, self.clone(), Arc::new(work));
        let work = move |stopped: &AtomicBool| work(&node, stopped);
        let mut run = Run::start(quick, work.clone()).await?;
        if let Ok(result) = tokio::time::timeout(QUICK_TIME_MAX, run.result()).await {
            return result;
        }
        if let Ok(permit) = slow.clone().try_acquire_owned() {
            *run.turn.permit.lock() = permit;
            return run.result().await;
        }
        drop(run);
        Run::start(slow, work).await?.result().await
    }

    /// Runs one short step of a filtered watch on a thread that may block.
    pub(in crate::node) async fn on_watch_thread<R: Send + 'static>(
        &self,
        step: impl FnOnce(&Node, &AtomicBool) -> Result<R, FindError> + Send + 'static,
    ) -> Result<R, FindError> {
        let node = self.clone();
        Run::start(&self.inner.searches.watches, move |stopped| step(&node, stopped)).await?.result().await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[tokio::test]
    async fn a_quick_search_overtakes_slow_ones_and_all_of_them_finish() {
        let node = Node::builder().start().await.unwrap();
        let (started, may_end) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let slow = (0..2 * TURNS_MAX).map(|_| {
            let (started, may_end) = (started.clone(), may_end.clone());
            node.on_thread(move |_, stopped| {
                started.fetch_add(1, Ordering::Relaxed);
                while !may_end.load(Ordering::Relaxed) {
                    if stopped.load(Ordering::Relaxed) {
                        return Err(FindError::Stopped);
                    }
                    std::thread::sleep(Duration::from_millis(2));
                }
                Ok(())
            })
        });
        let quick = async {
            while started.load(Ordering::Relaxed) < 2 * TURNS_MAX {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            // On a busy host, even this search can be slow. So it ends the others as soon as it has a thread.
            let may_end = may_end.clone();
            let work = move |_: &Node, _: &AtomicBool| Ok(may_end.swap(true, Ordering::Relaxed));
            node.on_thread(work).await.map(drop)
        };
        let all = async { tokio::try_join!(futures::future::try_join_all(slow), quick) };
        tokio::time::timeout(Duration::from_secs(20), all).await.unwrap().unwrap();
    }
}
