//! Rooms limit how much of this node all clients together can use. Each kind of request has a room with a fixed number
//! of permits. If a room is full, the request is refused and the client may try again. So no kind of request can use up
//! what the others need.
//!
//! A connection without a permit can be closed to make place for a new one ([`super::front`]). There are fewer permits
//! than connections, so a health check always finds a place.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::body::{BODIES_BYTES_MAX, BodyRoom};
use super::connection::Activity;
use super::problem::{Kind, Problem};

/// Connections that may be open at once.
const CONNECTIONS_MAX: usize = 2_048;
/// Bytes of all answers that are being sent: four of the largest pages.
const ANSWERS_BYTES_MAX: usize = 64 << 20;
/// An answer up to this size needs no permit, so that small answers get through while large ones are slow.
pub(super) const SMALL_ANSWER_BYTES: usize = 64 << 10;
/// How long a request waits for a permit.
const ENTER_TIME_MAX: Duration = Duration::from_secs(1);

/// All rooms of one API.
#[derive(Debug, Clone)]
pub(super) struct RequestLimits {
    pub connections: usize,
    /// For requests that only need this node.
    pub work: RequestLimit,
    /// For requests that wait for other nodes: voters, or the disks of replicas.
    pub others: RequestLimit,
    /// For requests with a wait: for a lock, for a task, or until this node has caught up with the session.
    pub patient: RequestLimit,
    pub watches: RequestLimit,
    /// Bytes of request bodies.
    pub bodies: BodyRoom,
    pub answers: AnswerRoom,
    /// Watches have bytes of their own, so that slow watches do not take them from other answers.
    pub events: AnswerRoom,
}

impl RequestLimits {
    /// Sizes the rooms by the limit of open files. Clients get at most half of the file descriptors. The rest is for
    /// the node's peers and its store.
    pub fn of_this_process() -> Self {
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let spare = descriptors.map_or(CONNECTIONS_MAX, |most| usize::try_from(most / 2).unwrap_or(usize::MAX));
        if spare < CONNECTIONS_MAX {
            tracing::warn!(
                connections = spare,
                "the API accepts fewer connections than usual: raise the limit of open files (ulimit -n)"
            );
        }
        Self::of(spare.min(CONNECTIONS_MAX))
    }

    /// At most three quarters of the connections can hold a permit. So some can always be replaced.
    pub fn of(connections: usize) -> Self {
        let share = |sixteenths: usize| (connections * sixteenths / 16).max(1);
        Self {
            connections,
            work: RequestLimit::new(share(2), "requests are running"),
            others: RequestLimit::new(share(2), "requests wait for other nodes"),
            patient: RequestLimit::new(share(4), "requests wait for a lock, a task or a clock"),
            watches: RequestLimit::new(share(3), "watches are open"),
            bodies: BodyRoom::new(BODIES_BYTES_MAX),
            answers: AnswerRoom::new(ANSWERS_BYTES_MAX, share(1)),
            events: AnswerRoom::new(ANSWERS_BYTES_MAX / 2, share(1)),
        }
    }
}

/// Permits for requests of one kind.
#[derive(Debug, Clone)]
pub(super) struct RequestLimit {
    free: Arc<Semaphore>,
    max: usize,
    /// Names the requests that fill the room, for the text of a refusal.
    full: &'static str,
}

impl RequestLimit {
    fn new(max: usize, full: &'static str) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), max, full }
    }

    /// Waits up to a second for a permit. Gives a `busy` problem if there is none.
    pub async fn enter(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let entering = tokio::time::timeout(ENTER_TIME_MAX, Arc::clone(&self.free).acquire_owned());
        entering.await.ok().and_then(Result::ok).ok_or_else(|| {
            Problem::new(Kind::Busy, format!("{} {} already: try again, or ask another node", self.max, self.full))
        })
    }
}

/// The permit that a request holds. The connection records whether it has a permit, because the front closes only
/// connections without one to make place.
#[derive(Debug)]
pub(super) struct RequestPermit {
    activity: Option<Arc<Activity>>,
    room: Mutex<Option<OwnedSemaphorePermit>>,
}

impl RequestPermit {
    pub fn new(activity: Option<Arc<Activity>>) -> Self {
        Self { activity, room: Mutex::default() }
    }

    /// Gives back the current permit, and waits for one in another room.
    pub async fn enter(&self, room: &RequestLimit) -> Result<(), Problem> {
        self.leave();
        let permit = room.enter().await?;
        *self.room.lock() = Some(permit);
        if let Some(activity) = &self.activity {
            activity.set_has_permit(true);
        }
        Ok(())
    }

    pub fn leave(&self) {
        if self.take().is_some()
            && let Some(activity) = &self.activity
        {
            activity.set_has_permit(false);
        }
    }

    /// Runs `undo` if the client closed its connection before the answer. The token in the answer is then lost. Without
    /// `undo`, the lock or task would stay taken for its whole lease.
    pub async fn undo_if_left(&self, undo: impl Future<Output = ()> + Send + 'static) {
        let Some(activity) = self.activity.clone() else { return };
        // Use another task, because the end of the connection also ends this request.
        let undoing = tokio::spawn(async move {
            if activity.client_left().await {
                undo.await;
            }
        });
        let _ = undoing.await;
    }

    /// Takes the permit out, for an answer that lasts longer than the request, such as a stream.
    pub fn take(&self) -> Option<OwnedSemaphorePermit> {
        self.room.lock().take()
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.leave();
    }
}

/// Bytes of answers that clients have not read yet.
#[derive(Debug, Clone)]
pub(super) struct AnswerRoom {
    free: Arc<Semaphore>,
    bytes: usize,
    /// Every large answer takes at least this many bytes. This limits the number of large answers.
    least: usize,
}

impl AnswerRoom {
    pub fn new(bytes: usize, answers: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes)), bytes, least: (bytes / answers).max(SMALL_ANSWER_BYTES) }
    }

    /// Reserves `len` bytes for an answer. `None` if too few are free. A small answer needs none.
    pub fn take(&self, len: usize) -> Option<Share> {
        if len <= SMALL_ANSWER_BYTES {
            return Some(Share::small(len));
        }
        // An answer larger than the whole room may be sent alone.
        let weight = len.clamp(self.least, self.bytes);
        let taken = Arc::clone(&self.free).try_acquire_many_owned(u32::try_from(weight).ok()?).ok()?;
        Some(Share { len, least: self.least, taken: Some(taken) })
    }

    /// Reserves at most `most` bytes for a page. Each page gets at most a quarter of the free bytes. So pages become
    /// smaller while clients are slow, and the next client still gets a page.
    pub fn take_page(&self, most: usize) -> Share {
        let quarter = self.free.available_permits() / 4;
        let len = most.min(quarter);
        let small = Share::small(SMALL_ANSWER_BYTES.min(most));
        if len < self.least { small } else { self.take(len).unwrap_or(small) }
    }
}

/// The bytes reserved for one answer. Dropping this frees them.
#[derive(Debug)]
pub(super) struct Share {
    /// How many bytes the answer may have.
    pub len: usize,
    least: usize,
    taken: Option<OwnedSemaphorePermit>,
}

impl Share {
    fn small(len: usize) -> Self {
        Self { len, least: 0, taken: None }
    }

    /// Gives back the bytes that the answer does not need.
    pub fn trimmed(mut self, len: usize) -> Self {
        self.len = len;
        if len <= SMALL_ANSWER_BYTES {
            self.taken = None;
        }
        if let Some(taken) = &mut self.taken {
            drop(taken.split(taken.num_permits().saturating_sub(len.max(self.least))));
        }
        self
    }

    pub fn is_small(&self) -> bool {
        self.taken.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_three_quarters_of_the_connections_hold_permits() {
        for connections in [64, 500, CONNECTIONS_MAX] {
            let rooms = RequestLimits::of(connections);
            let requests = rooms.work.max + rooms.others.max + rooms.patient.max + rooms.watches.max;
            let answers = rooms.answers.bytes / rooms.answers.least;
            assert!(requests + answers <= connections * 3 / 4, "{connections}: {requests} and {answers}");
        }
    }

    #[test]
    fn pages_become_smaller_while_others_are_slow_and_their_sum_is_bounded() {
        let room = RequestLimits::of(CONNECTIONS_MAX).answers;
        let first = room.take_page(16 << 20);
        assert_eq!(first.len, 16 << 20);
        let slow: Vec<_> = (0..100).map(|_| room.take_page(16 << 20)).collect();
        assert!(slow.windows(2).all(|pair| pair[0].len >= pair[1].len));
        let sum: usize = slow.iter().map(|share| share.len).sum();
        assert!(first.len + sum <= ANSWERS_BYTES_MAX + 100 * SMALL_ANSWER_BYTES, "{sum}");
        assert_eq!(slow[99].len, SMALL_ANSWER_BYTES, "every client gets a page");
        assert!(room.take(SMALL_ANSWER_BYTES).is_some_and(|share| share.is_small()));
        assert!(room.take(32 << 20).is_none());
        drop((first, slow));
        assert!(room.take(1 << 30).is_some(), "an answer larger than the room is sent alone");
    }

    #[tokio::test]
    async fn a_refusal_names_the_limit_that_was_reached() {
        let room = RequestLimit::new(1, "requests are running");
        let _first = room.enter().await.unwrap();
        let refused = room.enter().await.unwrap_err();
        assert_eq!(refused.kind(), Kind::Busy);
        assert!(format!("{refused:?}").contains("1 requests are running already"), "{refused:?}");
    }
}
