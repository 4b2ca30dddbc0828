//! Schedules searches on blocking threads in time slices, so that no search or watch has to wait until
//! a slow one ends. Only a few slices run at once.
//!
//! Every search starts with a *quick* slice. If it takes longer, it queues for a *slow* slice. After each slow slice,
//! it goes to the end of this queue again. Filtered watches have their own two queues, and each of their steps is
//! short.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_fleet::Host;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

use super::FindError;
use super::cursors::Cursors;
use super::matrix::MatrixCache;
use crate::data::DataNode;

/// The number of permits of each kind. Each permit may use a processor.
const PERMITS_MAX: usize = 4;
/// The length of a search's time slice.
const TIME_SLICE: Duration = Duration::from_millis(100);
/// A search keeps its thread while it waits for its next slice. So searches get at most a quarter of Tokio's 512
/// threads.
const THREADS_MAX: usize = 128;
/// The maximum number of large sorts at the same time. Each can take 128 MiB.
const LARGE_SORTS_MAX: usize = 4;
/// The time between two checks for cursors and embeddings that nobody needs any more.
const FREE_EVERY: Duration = Duration::from_secs(60);

/// The state that all searches of a node share: the semaphores that limit how many run at once, the cursors of sorted
/// results, and the cached embeddings.
#[derive(Debug)]
pub(crate) struct SharedSearchState {
    pub(super) threads: Arc<Semaphore>,
    quick: Arc<Semaphore>,
    pub(super) slow: Arc<Semaphore>,
    pub(super) large_sorts: Arc<Semaphore>,
    /// For the watches whose filters were cheap for their last documents.
    pub watches: Arc<Semaphore>,
    /// For the other watches, and for the scans of all watches.
    pub slow_watches: Arc<Semaphore>,
    pub(super) cursors: Cursors,
    pub(super) matrices: MatrixCache,
}

impl Default for SharedSearchState {
    fn default() -> Self {
        let places = |count| Arc::new(Semaphore::new(count));
        Self {
            threads: places(THREADS_MAX),
            quick: places(PERMITS_MAX),
            slow: places(PERMITS_MAX),
            large_sorts: places(LARGE_SORTS_MAX),
            watches: places(PERMITS_MAX),
            slow_watches: places(PERMITS_MAX),
            cursors: Cursors::default(),
            matrices: MatrixCache::default(),
        }
    }
}

/// Frees what searches have left in memory, for as long as the node exists.
pub(crate) async fn free_search_memory(node: DataNode) {
    let mut due = tokio::time::interval(FREE_EVERY);
    while node.tick(&mut due).await {
        free_unused(&node);
    }
}

pub(super) fn free_unused(node: &DataNode) {
    let SharedSearchState { cursors, matrices, .. } = &node.state.searches;
    cursors.drop_expired();
    matrices.drop_outdated(|collection| {
        let replica = node.inner.replica.read();
        replica.state().collections().find(|(name, _)| *name == collection).map_or(0, |(_, count)| count)
    });
}

/// The permit of a search to use a processor for one time slice. The search calls [`SearchPermit::yield_point`] often,
/// to give way to other searches and to notice that it was cancelled. The search's thread also owns this value, so a
/// cancelled search keeps its permit until the thread has really ended.
pub(crate) struct SearchPermit {
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// The queue for the next slice.
    slow: Arc<Semaphore>,
    is_slice_over: AtomicBool,
    is_stopped: AtomicBool,
    stop: Notify,
}

impl SearchPermit {
    /// Fails if the search must stop. Blocks if the slice is over, so never call this while you hold a lock.
    pub(in crate::data) fn yield_point(&self) -> Result<(), FindError> {
        if self.is_stopped.load(Ordering::Relaxed) {
            return Err(FindError::Stopped);
        }
        if self.is_slice_over.load(Ordering::Relaxed) { self.queue_again() } else { Ok(()) }
    }

    /// Blocks until `places` has a free place. Other searches can use the permit in the meantime.
    pub(super) fn acquire_yielding(&self, places: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, FindError> {
        if let Ok(place) = places.clone().try_acquire_owned() {
            return Ok(place);
        }
        self.permit.lock().take();
        let place = self.block_for(places)?;
        self.queue_again().map(|()| place)
    }

    fn queue_again(&self) -> Result<(), FindError> {
        self.permit.lock().take();
        let permit = self.block_for(&self.slow)?;
        *self.permit.lock() = Some(permit);
        self.is_slice_over.store(false, Ordering::Relaxed);
        Ok(())
    }

    fn block_for(&self, places: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, FindError> {
        Handle::current().block_on(async {
            tokio::select! {
                place = take(places) => place,
                () = self.stop.notified() => Err(FindError::Stopped),
            }
        })
    }
}

async fn take(places: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, FindError> {
    places.clone().acquire_owned().await.map_err(|_| FindError::Stopped)
}

/// A search on its thread. Dropping this value stops the search.
struct RunningSearch<R> {
    search_permit: Arc<SearchPermit>,
    thread: JoinHandle<Result<R, FindError>>,
}

impl<R: Send + 'static> RunningSearch<R> {
    async fn start(
        node: &DataNode,
        turns: &Arc<Semaphore>,
        work: impl FnOnce(&DataNode, &SearchPermit) -> Result<R, FindError> + Send + 'static,
    ) -> Result<Self, FindError> {
        let permit = Mutex::new(Some(take(turns).await?));
        let slow = node.state.searches.slow.clone();
        let is_slice_over = false.into();
        let is_stopped = false.into();
        let search_permit = Arc::new(SearchPermit { permit, slow, is_slice_over, is_stopped, stop: Notify::new() });
        let node = node.clone();
        let shared = search_permit.clone();
        Ok(Self {
            search_permit,
            thread: tokio::task::spawn_blocking(move || node.if_intact(|| work(&node, &shared))?),
        })
    }

    async fn result(&mut self) -> Result<R, FindError> {
        (&mut self.thread).await.map_err(|_| FindError::Stopped)?
    }
}

impl<R> Drop for RunningSearch<R> {
    fn drop(&mut self) {
        self.search_permit.is_stopped.store(true, Ordering::Relaxed);
        self.search_permit.stop.notify_one();
    }
}

/// Runs a search on a thread that may block. `work` must call [`SearchPermit::yield_point`] often.
pub(crate) async fn run_on_search_thread<R: Send + 'static>(
    node: &DataNode,
    work: impl FnOnce(&DataNode, &SearchPermit) -> Result<R, FindError> + Send + 'static,
) -> Result<R, FindError> {
    let thread = take(&node.state.searches.threads).await?;
    let work = move |node: &DataNode, turn: &SearchPermit| {
        let _thread = thread;
        work(node, turn)
    };
    let mut run = RunningSearch::start(node, &node.state.searches.quick, work).await?;
    loop {
        match tokio::time::timeout(TIME_SLICE, run.result()).await {
            Ok(result) => return result,
            Err(_) => run.search_permit.is_slice_over.store(true, Ordering::Relaxed),
        }
    }
}

/// Runs one short step of a filtered watch on a thread that may block.
pub(crate) async fn run_on_watch_thread<R: Send + 'static>(
    node: &DataNode,
    is_slow: bool,
    step: impl FnOnce(&DataNode, &SearchPermit) -> Result<R, FindError> + Send + 'static,
) -> Result<R, FindError> {
    let SharedSearchState { watches, slow_watches, .. } = &node.state.searches;
    RunningSearch::start(node, if is_slow { slow_watches } else { watches }, step).await?.result().await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;

    #[tokio::test]
    async fn a_slow_search_finishes_while_endless_ones_want_all_turns() {
        let node = Node::builder().start().await.unwrap();
        let forever = |_: &DataNode, turn: &SearchPermit| -> Result<(), FindError> {
            loop {
                turn.yield_point()?;
                std::thread::sleep(Duration::from_millis(2));
            }
        };
        let endless = (0..2 * PERMITS_MAX).map(|_| run_on_search_thread(node.data(), forever));
        let slow = async {
            while node.data().state.searches.slow.available_permits() > 0 {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            let three_turns = move |_: &DataNode, turn: &SearchPermit| {
                (0..3).try_for_each(|_| {
                    while !turn.is_slice_over.load(Ordering::Relaxed) && !turn.is_stopped.load(Ordering::Relaxed) {
                        std::thread::sleep(Duration::from_millis(2));
                    }
                    turn.yield_point()
                })
            };
            run_on_search_thread(node.data(), three_turns).await
        };
        tokio::select! {
            _ = futures::future::select_all(endless.map(Box::pin)) => panic!("an endless search has ended"),
            result = tokio::time::timeout(Duration::from_secs(20), slow) => result.unwrap().unwrap(),
        }
        // The searches that wait for a permit stop too.
        let all_threads = node.data().state.searches.threads.acquire_many(THREADS_MAX as u32);
        drop(tokio::time::timeout(Duration::from_secs(20), all_threads).await.unwrap());
    }
}
