//! The table of a node's filtered watches. It keeps the state (*session*) of each watch, also for a while after the
//! reader's connection broke, so that the reader can resume. All sessions share one memory limit.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use folkmoot_core::query::Filter;
use parking_lot::Mutex;

use super::mirror::{MemoryCharge, WatchMemoryUsage};
use super::session::WatchSession;
use crate::WatchError;
use crate::data::DataNode;
use crate::runtime::ring::WATCHES_MAX;

/// All filtered watches of a node can hold this many documents together. Each takes 50 to 100 bytes and a name.
pub const WATCHED_MAX: usize = 4_000_000;
/// A watch with this many documents is large. Large watches leave an eighth of [`WATCHED_MAX`] to the others.
const LARGE_DOCUMENTS: usize = 10_000;
/// A parsed filter takes up to 230 bytes for each byte of its text. So each byte counts as this many documents.
const DOCUMENTS_PER_FILTER_BYTE: usize = 2;
/// The first bytes of a filter do not count. The limits on the number of watches bound their memory.
const FREE_FILTER_BYTES: usize = 32;
/// A watch can be resumed for this long. The client gives up after about a minute.
const IDLE_TIME_MAX: Duration = Duration::from_secs(300);
/// The node keeps at most this many sessions without a reader. The limit of WebSocket subscriptions is no higher.
const IDLE_MAX: usize = WATCHES_MAX / 2;

#[derive(Debug, Default)]
pub(crate) struct WatchSessions {
    /// Nobody locks a session while holding this lock.
    all: Mutex<SessionTable>,
    pub(super) usage: Arc<WatchMemoryUsage>,
}

#[derive(Debug, Default)]
struct SessionTable {
    by_id: HashMap<u32, SessionEntry>,
    /// The sessions without a reader, the oldest first.
    idle: BTreeSet<(Instant, u32)>,
}

#[derive(Debug)]
struct SessionEntry {
    session: Arc<Mutex<WatchSession>>,
    /// A reader may resume before the node notices that its old connection is broken.
    readers: usize,
    idle_since: Instant,
}

/// A stream's handle on the session of its filtered watch. The node keeps a session as long as it has a
/// `SessionHandle`. Once the last one is dropped, the session is idle, and the node may forget it.
#[derive(Debug)]
pub(super) struct SessionHandle {
    pub node: DataNode,
    pub id: u32,
    pub session: Arc<Mutex<WatchSession>>,
}

impl SessionHandle {
    pub fn register(node: &DataNode, session: WatchSession) -> Self {
        let session = Arc::new(Mutex::new(session));
        let mut all = node.state.filtered.all.lock();
        // The id is random, so that a position of another node or run finds no session. No session has the id 0.
        let id = loop {
            let id = rand::random_range(1..=u32::MAX);
            if !all.by_id.contains_key(&id) {
                break id;
            }
        };
        all.by_id.insert(id, SessionEntry { session: session.clone(), readers: 1, idle_since: Instant::now() });
        Self { node: node.clone(), id, session }
    }

    pub fn attach(node: &DataNode, id: u32) -> Option<Self> {
        let all = &mut *node.state.filtered.all.lock();
        let kept = all.by_id.get_mut(&id)?;
        all.idle.remove(&(kept.idle_since, id));
        kept.readers += 1;
        Some(Self { node: node.clone(), id, session: kept.session.clone() })
    }
}

impl Drop for SessionHandle {
    fn drop(&mut self) {
        // A watch without a reader must not keep the memory that the marks of other watches need.
        if let Some(mut session) = self.session.try_lock() {
            session.drop_copies();
        }
        let sessions = &self.node.state.filtered;
        sessions.all.lock().release(self.id);
        sessions.forget_oldest(|idle, _| idle > IDLE_MAX);
    }
}

impl SessionTable {
    fn release(&mut self, id: u32) {
        let Some(kept) = self.by_id.get_mut(&id) else { return };
        kept.readers -= 1;
        kept.idle_since = Instant::now();
        if kept.readers == 0 {
            self.idle.insert((kept.idle_since, id));
        }
    }
}

impl WatchSessions {
    pub fn document_count(&self) -> usize {
        self.usage.documents.load(Ordering::Relaxed)
    }

    /// Counts the memory of a filter against [`WATCHED_MAX`]. Keep the result as long as the filter.
    pub(super) fn charge_filter(&self, filter: &Filter) -> Result<Arc<MemoryCharge>, WatchError> {
        let documents = filter.text().len().saturating_sub(FREE_FILTER_BYTES) * DOCUMENTS_PER_FILTER_BYTE;
        if documents > 0 && !self.make_room(documents) {
            return Err(WatchError::TooLarge);
        }
        Ok(Arc::new(MemoryCharge::new(documents, self.usage.clone())))
    }

    /// Returns true if one more document may enter a watch that holds `len` documents. Open watches have priority over
    /// broken ones.
    pub(super) fn make_room(&self, len: usize) -> bool {
        let limit = if len < LARGE_DOCUMENTS { WATCHED_MAX } else { WATCHED_MAX - WATCHED_MAX / 8 };
        while self.usage.documents.load(Ordering::Relaxed) >= limit {
            if !self.forget_oldest(|_, _| true) {
                return false;
            }
        }
        true
    }

    /// Forgets the oldest session without a reader, if `is_due` agrees. `is_due` gets the number of such sessions, and
    /// the time for which the oldest one had no reader.
    fn forget_oldest(&self, is_due: impl FnOnce(usize, Duration) -> bool) -> bool {
        let mut all = self.all.lock();
        let is_due = all.idle.first().is_some_and(|(since, _)| is_due(all.idle.len(), since.elapsed()));
        let oldest = if is_due { all.idle.pop_first() } else { None };
        let forgotten = oldest.and_then(|(_, id)| all.by_id.remove(&id));
        // Freeing a large session takes a while.
        drop(all);
        forgotten.is_some()
    }
}

/// Also frees the documents that watches have read. Runs until the node stops.
pub(crate) async fn forget_idle_sessions(node: DataNode) {
    let mut due = tokio::time::interval(IDLE_TIME_MAX / 10);
    while node.tick(&mut due).await {
        while node.state.filtered.forget_oldest(|_, idle| idle > IDLE_TIME_MAX) {}
        node.state.shared_reads.clear();
    }
}
