//! Limits the resources that clients can use on this node. Each kind of request has its own fixed pool of permits. If
//! no permit is free, the request is refused, and the client may try again. So one kind of request cannot block the
//! other kinds.
//!
//! To accept a new connection, [`super::front`] may close a connection that holds no permit. There are fewer permits
//! than connections, so a health check can always connect.

use std::collections::{BTreeMap, HashMap};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::HttpBody;
use axum::http::Method;
use folkmoot_node::monitoring::alerts::limits::{Limit, LimitUsage};
use folkmoot_node::runtime::deadline::lazy_timeout;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::body::{BODIES_BYTES_MAX, BodyBudget};
use super::caller::Caller;
use super::connection::Activity;
use super::problem::{Kind, Problem};

/// The maximum number of open connections.
const CONNECTIONS_MAX: usize = 2_048;
/// The same for Consul's API. Its clients hold one connection for each service that they follow.
const CONSUL_CONNECTIONS_MAX: usize = 8_192;
/// The maximum number of open WebSockets. They do not count as connections.
const SOCKETS_MAX: usize = 16_384;
/// The node accepts this many WebSockets even if it may open few files.
const SOCKETS_MIN: usize = 16;
/// WebSockets leave a quarter of the file descriptors for the peers and the store, and at least this many. `doctor`
/// checks that this share is enough for the members.
const OWN_DESCRIPTORS_MIN: usize = 1_024;
/// The maximum total size of the answers that are being sent. It is enough for four pages of the maximum size.
const ANSWERS_BYTES_MAX: usize = 64 << 20;
/// Even the smallest node has this much for its bodies, and for its answers.
const POOL_BYTES_MIN: usize = 16 << 20;
/// An answer up to this size needs no permit. So slow readers of large answers cannot block small answers.
pub(crate) const SMALL_ANSWER_BYTES: usize = 64 << 10;
/// A write is small if its body has at most this size.
const SMALL_WRITE_BYTES: u64 = 2 << 10;
/// A shared request is small up to this size, which holds about 64 usual writes.
const SMALL_SHARED_BYTES: u64 = 16 << 10;
const SHARED_ROUTE: &str = "/v1/writes";
pub(crate) const BATCH_ROUTE: &str = "/v1/batch";
/// The route that reads and writes one document.
pub(crate) const DOCUMENT_ROUTE: &str = "/v1/docs/{collection}/{*id}";
/// The maximum number of small writes that run at once. More would slow reads, which wait for the processor behind
/// them. This also limits the small writes of one commit: with a sync of 2 ms, it allows 32,000 of them per second.
const SMALL_WRITES_MAX: usize = 64;
/// The maximum time that a request waits for a permit.
const ENTER_TIME_MAX: Duration = Duration::from_secs(1);

/// True if a request has a small body, and writes one document or is shared by several writes.
pub(crate) fn is_small_write(method: &Method, route: &str, body: &impl HttpBody) -> bool {
    let bytes_max = match *method {
        Method::PUT | Method::PATCH | Method::DELETE if route == DOCUMENT_ROUTE => SMALL_WRITE_BYTES,
        Method::POST if route == SHARED_ROUTE => SMALL_SHARED_BYTES,
        _ => return false,
    };
    body.size_hint().exact().is_some_and(|len| len <= bytes_max)
}

/// True if the writes of this route can wait for the store.
pub(crate) fn writes_documents(route: &str) -> bool {
    [DOCUMENT_ROUTE, BATCH_ROUTE, SHARED_ROUTE].contains(&route)
}

/// The resource limits of one API server.
#[derive(Debug, Clone)]
pub(crate) struct RequestLimits {
    pub connections: usize,
    pub sockets: usize,
    /// Limits the `GET` requests that need only this node. They do not wait behind writes.
    pub reads: PermitPool,
    /// Limits the other requests that need only this node.
    pub work: PermitPool,
    /// Limits the small writes of documents. They also count as `work`. A flood of them waits here, so that locks and
    /// tasks still get permits. A token's share of this pool includes its waiting writes.
    pub small_writes: PermitPool,
    /// Like `small_writes`, for batches and larger writes of documents.
    pub large_writes: PermitPool,
    /// Limits the requests that wait for other nodes to vote or to store a write.
    pub others: PermitPool,
    /// Limits the requests that wait for a lock, a task or the session's clock.
    pub long_polls: PermitPool,
    /// Limits the cache lookups that wait for a value. They also count as `long_polls`, and may take half of those
    /// permits.
    pub lookups: PermitPool,
    /// Limits the searches. They also count as `others`, and may take half of those permits.
    pub searches: PermitPool,
    pub watches: PermitPool,
    /// Limits the total size of request bodies.
    pub bodies: BodyBudget,
    pub answers: AnswerBudget,
    /// Watch events have a separate memory budget, so slow watches cannot block other answers.
    pub events: AnswerBudget,
}

impl RequestLimits {
    /// Derives the limits from the number of files that this process may open. HTTP gets at most half of the file
    /// descriptors. At least a quarter is for the node's peers and its store. WebSockets get the rest.
    pub fn of_this_process() -> Self {
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Self::of_descriptors(descriptors.and_then(|most| usize::try_from(most).ok()).unwrap_or(usize::MAX))
    }

    fn of_descriptors(descriptors: usize) -> Self {
        let spare = descriptors / 2;
        if spare < CONNECTIONS_MAX {
            tracing::warn!(
                connections = spare,
                "the API accepts fewer connections than usual: raise the limit of open files (ulimit -n)"
            );
        }
        let connections = spare.min(CONNECTIONS_MAX);
        let sockets = (descriptors - connections).saturating_sub((descriptors / 4).max(OWN_DESCRIPTORS_MIN));
        Self { sockets: sockets.clamp(SOCKETS_MIN, SOCKETS_MAX), ..Self::of(connections) }
    }

    /// On a node with a small memory budget, the bodies and the answers each get only an eighth of it.
    pub fn within_memory(self, budget_bytes: usize) -> Self {
        let part = (budget_bytes / 8).max(POOL_BYTES_MIN);
        let answers = (self.connections / 16).max(1);
        Self {
            bodies: BodyBudget::new(part.min(BODIES_BYTES_MAX)),
            answers: AnswerBudget::new(part.min(ANSWERS_BYTES_MAX), answers),
            events: AnswerBudget::new(part.min(ANSWERS_BYTES_MAX) / 2, answers),
            ..self
        }
    }

    /// Returns the limits of Consul's API. It gets up to half of the file descriptors of the WebSockets.
    pub fn split_for_consul(&mut self) -> Self {
        let connections = (self.sockets / 2).clamp(SOCKETS_MIN, CONSUL_CONNECTIONS_MAX);
        self.sockets = self.sockets.saturating_sub(connections).max(SOCKETS_MIN);
        // No request there watches, or waits for other nodes. So the blocking queries also get those shares.
        Self { long_polls: PermitPool::new(connections * 9 / 16, "blocking queries wait"), ..Self::of(connections) }
    }

    /// At most seven eighths of the connections can hold a permit. The server can close the others to accept new
    /// connections.
    pub fn of(connections: usize) -> Self {
        let share = |sixteenths: usize| (connections * sixteenths / 16).max(1);
        Self {
            connections,
            sockets: connections,
            reads: PermitPool::new(share(2), "reads are running"),
            work: PermitPool::new(share(2), "requests are running"),
            small_writes: PermitPool {
                token_max: share(1),
                // Small and large writes together must leave a part of `work`, even if one token has them all.
                ..PermitPool::new(share(1).div_ceil(2).min(SMALL_WRITES_MAX), "small writes are in progress")
            },
            large_writes: PermitPool {
                token_max: share(1),
                ..PermitPool::new(share(1), "batches and large writes are in progress")
            },
            others: PermitPool::new(share(2), "requests wait for other nodes"),
            long_polls: PermitPool::new(share(4), "requests wait for a lock, a task or a clock"),
            lookups: PermitPool::new(share(2), "lookups wait for a value of the cache"),
            searches: PermitPool::new(share(1), "searches are running or waiting"),
            watches: PermitPool::new(share(3), "watches are open"),
            bodies: BodyBudget::new(BODIES_BYTES_MAX),
            answers: AnswerBudget::new(ANSWERS_BYTES_MAX, share(1)),
            events: AnswerBudget::new(ANSWERS_BYTES_MAX / 2, share(1)),
        }
    }
}

/// Permits for requests of one kind.
#[derive(Debug, Clone)]
pub(crate) struct PermitPool {
    free: Arc<Semaphore>,
    pub max: usize,
    /// The maximum number of requests of one token. The default is half of the permits, so that one token cannot lock
    /// the others out.
    token_max: usize,
    /// Describes these requests in the error message that a client gets when no permit is free.
    full: &'static str,
    /// For each token, a marker that all its requests in this pool share. So the marker counts these requests.
    of_tokens: Arc<Mutex<HashMap<String, Weak<()>>>>,
}

/// A permit of a pool. It becomes free when this value is dropped.
#[derive(Debug)]
pub(crate) struct Permit {
    _permit: OwnedSemaphorePermit,
    _of_token: Option<Arc<()>>,
    _of_part: Option<OwnedSemaphorePermit>,
}

impl PermitPool {
    pub fn new(max: usize, full: &'static str) -> Self {
        Self { free: Arc::new(Semaphore::new(max)), max, token_max: max.div_ceil(2), full, of_tokens: Arc::default() }
    }

    pub fn taken(&self) -> usize {
        self.max - self.free.available_permits()
    }

    /// The number of requests of each token. A token without requests has no entry.
    pub fn by_token(&self) -> BTreeMap<String, usize> {
        let markers = self.of_tokens.lock();
        let counts = markers.iter().map(|(token, marker)| (token.clone(), marker.strong_count()));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// The use of the pool, and of each token's share.
    pub fn usage(&self, limit: Limit) -> Vec<LimitUsage> {
        let share = |(token, count)| limit.usage(count, self.token_max).with_owner(format!("the token {token}"));
        self.by_token().into_iter().map(share).chain([limit.usage(self.taken(), self.max)]).collect()
    }

    /// Waits until all permits are free.
    pub async fn drained(&self) {
        let _ = self.free.acquire_many(self.max as u32).await;
    }

    /// Counts a request of a token, unless the token has reached its limit.
    fn count(&self, token: &str) -> Result<Arc<()>, Problem> {
        let mut markers = self.of_tokens.lock();
        if markers.len() > self.max {
            markers.retain(|_, marker| marker.strong_count() > 0);
        }
        let marker = markers.entry(token.to_owned()).or_default();
        let most = self.token_max;
        if marker.strong_count() >= most {
            let detail = format!("{most} {} with the token {token} already: try again, or use more tokens", self.full);
            return Err(Problem::new(Kind::RateLimited, detail));
        }
        let counted = marker.upgrade().unwrap_or_default();
        *marker = Arc::downgrade(&counted);
        Ok(counted)
    }

    /// Like [`PermitPool::enter`]. Also counts the request for the token with this id.
    pub async fn enter_as(&self, token: Option<&str>) -> Result<Permit, Problem> {
        self.enter_part_as(None, token).await
    }

    /// Like [`PermitPool::enter_as`], but first waits for a permit of `part`. Only the token's limit in `part`
    /// applies. Otherwise a flood of writes would make the node refuse the lock renewals of the same token.
    async fn enter_part_as(&self, part: Option<&Self>, token: Option<&str>) -> Result<Permit, Problem> {
        let of_token = token.map(|token| part.unwrap_or(self).count(token)).transpose()?;
        let of_part = match part {
            Some(part) => Some(part.enter().await?),
            None => None,
        };
        Ok(Permit { _permit: self.enter().await?, _of_token: of_token, _of_part: of_part })
    }

    /// Waits up to a second for a permit. Returns a `busy` problem if no permit becomes free.
    pub async fn enter(&self) -> Result<OwnedSemaphorePermit, Problem> {
        let entered = lazy_timeout(ENTER_TIME_MAX, pin!(Arc::clone(&self.free).acquire_owned())).await;
        entered.and_then(Result::ok).ok_or_else(|| self.busy())
    }

    /// Like [`PermitPool::enter_as`], but does not wait. Use it while the request holds another permit.
    pub fn try_enter_as(&self, token: Option<&str>) -> Result<Permit, Problem> {
        let of_token = token.map(|token| self.count(token)).transpose()?;
        let permit = Arc::clone(&self.free).try_acquire_owned().map_err(|_| self.busy())?;
        Ok(Permit { _permit: permit, _of_token: of_token, _of_part: None })
    }

    fn busy(&self) -> Problem {
        Problem::new(Kind::Busy, format!("{} {} already: try again, or ask another node", self.max, self.full))
    }
}

/// The permit that a request holds. The connection records whether it has a permit. When the server must close a
/// connection to accept a new one, it chooses a connection without a permit.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    /// The connection on which the client waits for its answer.
    client: Arc<Activity>,
    /// Set for the request of an MCP tool. It becomes true when the client gets the tool's result, and closes if the
    /// client never will.
    tool_answered: Option<watch::Receiver<bool>>,
    /// The id of the request's token.
    token: Option<String>,
    permit: Mutex<Option<Permit>>,
}

impl RequestPermit {
    pub fn new(client: Arc<Activity>, caller: &Caller) -> Self {
        let token = caller.token().map(|token| token.id.clone());
        Self { client, tool_answered: None, token, permit: Mutex::default() }
    }

    /// For a request that an MCP tool makes on behalf of this one.
    pub fn for_tool(&self, is_answered: watch::Receiver<bool>) -> Self {
        let tool_answered = Some(is_answered);
        Self { client: self.client.clone(), tool_answered, token: self.token.clone(), permit: Mutex::default() }
    }

    pub fn is_of_tool(&self) -> bool {
        self.tool_answered.is_some()
    }

    /// The request of an MCP tool must not change the state of the connection, which belongs to the MCP request.
    fn activity(&self) -> Option<&Activity> {
        (!self.is_of_tool()).then_some(&self.client)
    }

    /// Releases the current permit, and waits for a permit from `pool`.
    pub async fn enter(&self, pool: &PermitPool) -> Result<(), Problem> {
        self.enter_part(pool, None).await
    }

    /// Like [`RequestPermit::enter`], for a request that also needs a permit of the smaller pool `part`.
    pub async fn enter_part(&self, pool: &PermitPool, part: Option<&PermitPool>) -> Result<(), Problem> {
        self.leave();
        self.activity().into_iter().for_each(Activity::begin_wait);
        let permit = pool.enter_part_as(part, self.token.as_deref()).await;
        if self.activity().is_some_and(|activity| !activity.end_wait(permit.is_ok())) {
            return Err(pool.busy());
        }
        *self.permit.lock() = Some(permit?);
        Ok(())
    }

    pub fn leave(&self) {
        if self.take().is_some()
            && let Some(activity) = self.activity()
        {
            activity.on_permit_released();
        }
    }

    pub async fn client_left(&self) -> bool {
        self.client.client_left().await
    }

    /// Runs `undo` if the client disconnects, or cancels its call of a tool, before it gets the answer. Such a client
    /// never learns its fencing token. Without `undo`, the lock or task would stay taken for its whole lease.
    pub async fn undo_if_left(&self, undo: impl Future<Output = ()> + Send + 'static) {
        let activity = self.client.clone();
        let tool_answered = self.tool_answered.clone();
        // Spawn a Tokio task, because this request is cancelled when the connection closes.
        let undoing = tokio::spawn(async move {
            if activity.client_left().await {
                undo.await;
            } else if let Some(mut is_answered) = tool_answered {
                // The tool answers only after this request, which therefore cannot wait for the outcome.
                tokio::spawn(async move {
                    if is_answered.wait_for(|is_answered| *is_answered).await.is_err() {
                        undo.await;
                    }
                });
            }
        });
        let _ = undoing.await;
    }

    /// Hands the permit to the caller. A stream needs this, because it continues after the request handler returns.
    pub fn take(&self) -> Option<Permit> {
        self.permit.lock().take()
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.leave();
    }
}

/// The memory budget for answers that clients have not read yet.
#[derive(Debug, Clone)]
pub(crate) struct AnswerBudget {
    free: Arc<Semaphore>,
    bytes: usize,
    /// Every large answer reserves at least this many bytes. This minimum limits the number of large answers.
    least: usize,
}

impl AnswerBudget {
    pub fn new(bytes: usize, answers: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes)), bytes, least: (bytes / answers).max(SMALL_ANSWER_BYTES) }
    }

    /// Reserves `len` bytes for an answer. Returns `None` if too few bytes are free. A small answer needs no
    /// reservation.
    pub fn take(&self, len: usize) -> Option<Share> {
        if len <= SMALL_ANSWER_BYTES {
            return Some(Share::small(len));
        }
        // An answer that exceeds the whole budget can still be sent, but only if nothing else is reserved.
        let weight = len.clamp(self.least, self.bytes);
        let taken = Arc::clone(&self.free).try_acquire_many_owned(u32::try_from(weight).ok()?).ok()?;
        Some(Share { len, least: self.least, taken: Some(taken) })
    }

    /// Reserves up to `most` bytes for a page. Each page gets at most a quarter of the free bytes. So pages become
    /// smaller while clients are slow, and the next client still gets a page.
    pub fn take_page(&self, most: usize) -> Share {
        let quarter = self.free.available_permits() / 4;
        let len = most.min(quarter);
        let small = Share::small(SMALL_ANSWER_BYTES.min(most));
        if len < self.least { small } else { self.take(len).unwrap_or(small) }
    }
}

/// The bytes that are reserved for one answer. They are freed when this value is dropped.
#[derive(Debug)]
pub(crate) struct Share {
    /// The maximum size of the answer, in bytes.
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
    use futures::FutureExt;
    use futures::future::try_join_all;

    use super::*;

    #[test]
    fn at_most_seven_eighths_of_the_connections_hold_permits() {
        for connections in [64, 500, CONNECTIONS_MAX] {
            let pools = RequestLimits::of(connections);
            let requests =
                pools.reads.max + pools.work.max + pools.others.max + pools.long_polls.max + pools.watches.max;
            let answers = pools.answers.bytes / pools.answers.least;
            assert!(requests + answers <= connections * 7 / 8, "{connections}: {requests} and {answers}");
        }
    }

    #[test]
    fn the_writes_of_one_token_leave_permits_for_other_requests() {
        for connections in [64, 512, 1_024, CONNECTIONS_MAX] {
            let pools = RequestLimits::of(connections);
            assert!(pools.small_writes.max + pools.large_writes.max < pools.work.max, "{connections}");
        }
    }

    #[test]
    fn pages_become_smaller_while_others_are_slow_and_their_sum_is_bounded() {
        let pool = RequestLimits::of(CONNECTIONS_MAX).answers;
        let first = pool.take_page(16 << 20);
        assert_eq!(first.len, 16 << 20);
        let slow: Vec<_> = (0..100).map(|_| pool.take_page(16 << 20)).collect();
        assert!(slow.windows(2).all(|pair| pair[0].len >= pair[1].len));
        let sum: usize = slow.iter().map(|share| share.len).sum();
        assert!(first.len + sum <= ANSWERS_BYTES_MAX + 100 * SMALL_ANSWER_BYTES, "{sum}");
        assert_eq!(slow[99].len, SMALL_ANSWER_BYTES, "every client gets a page");
        assert!(pool.take(SMALL_ANSWER_BYTES).is_some_and(|share| share.is_small()));
        assert!(pool.take(32 << 20).is_none());
        drop((first, slow));
        assert!(pool.take(1 << 30).is_some(), "an answer larger than the room is sent alone");
    }

    #[tokio::test]
    async fn a_refusal_names_the_limit_that_was_reached() {
        let pool = PermitPool::new(1, "requests are running");
        let _first = pool.enter().await.unwrap();
        let refused = pool.enter().await.unwrap_err();
        assert_eq!(refused.kind(), Kind::Busy);
        assert!(format!("{refused:?}").contains("1 requests are running already"), "{refused:?}");
    }

    #[tokio::test]
    async fn the_waiting_writes_of_a_token_are_bounded_and_leave_room_for_its_other_requests() {
        let pools = RequestLimits::of(CONNECTIONS_MAX);
        let write = || pools.work.enter_part_as(Some(&pools.small_writes), Some("ada"));
        let _running = try_join_all((0..SMALL_WRITES_MAX).map(|_| write())).await.unwrap();
        let mut waiting: Vec<_> = (0..SMALL_WRITES_MAX).map(|_| Box::pin(write())).collect();
        assert!(waiting.iter_mut().all(|write| write.now_or_never().is_none()));
        assert_eq!(write().await.unwrap_err().kind(), Kind::RateLimited);
        assert!(pools.work.enter_as(Some("ada")).await.is_ok(), "a lock renewal gets its permit");
    }

    #[test]
    fn websockets_leave_file_descriptors_for_http_and_the_node() {
        let limits = [1_024, 4_096, 20_000, 65_536, usize::MAX].map(RequestLimits::of_descriptors);
        let expected = [(512, 16), (2_048, 1_024), (2_048, 12_952), (2_048, 16_384), (2_048, 16_384)];
        assert_eq!(limits.map(|limits| (limits.connections, limits.sockets)), expected);
    }
}
