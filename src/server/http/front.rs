//! The front accepts connections. It answers `/healthz`, plain reads of one document, and small writes of documents.
//! Answering them here is faster than passing them to another thread and back. Workers get all other requests.
//!
//! The front has its own thread, so it answers health checks even while all workers are busy. If a read or a write
//! turns out to be slow, the workers take all requests of its kind for a while. Requests do not delay the node's own
//! tasks.
//!
//! The front accepts every new connection. At the connection limit, it first closes the connections that have waited
//! longest for their clients. Such a client is idle, is still sending its request, or has not read a small answer. The
//! front never closes a connection that holds a permit ([`super::permits`]). A request that waits for a permit gets the
//! answer `busy` before its connection is closed.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{Method, Request, Response, StatusCode};
use folkmoot_node::runtime::front_thread;
use http_body::{Frame, SizeHint};
use hyper::body::Incoming;
use hyper::service::service_fn;
use tokio::net::{TcpListener, UnixListener};
use tokio::runtime::{self, Handle};
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, Id, JoinSet};

use super::connection::{self, Activity, Exchange};
use super::gate::gate;
use super::loopback::LoopbackAccess;
use super::permits::{DOCUMENT_ROUTE, Share, is_small_write};
use super::problem::{Kind, Problem};
use super::routes::Route;
use super::serve::Api;
use super::shortcut::Shortcut;
use super::stream::Stream;
use super::via::Channel;
use crate::resources::health;

/// At the connection limit, the front closes 1/32 of all connections at once. Closing them one by one would be slow,
/// because finding the oldest connection needs a full scan.
const REPLACED_PART: usize = 32;
/// The number of connections that the kernel queues until the front accepts them. It is the default limit of Linux.
const BACKLOG: i32 = 4_096;
/// How long to wait when the process has no free file descriptor.
const NO_DESCRIPTOR_PAUSE: Duration = Duration::from_millis(10);
/// The maximum number of threads for health checks. A check may block while it reads the node's state.
const CHECKS_MAX: usize = 8;
/// When the API shuts down, requests in progress must finish within this time.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// A write is slow if it occupies the front for this long.
const SLOW_WRITE: Duration = Duration::from_millis(5);
/// A read is slow if it occupies the front for this long. Unlike writes, reads run in parallel on the workers.
const SLOW_READ: Duration = Duration::from_micros(100);
/// The front polls up to this many requests before it finishes a commit. More writes then share the next commit.
const POLLS_BETWEEN_COMMITS: u32 = 64;

/// The listeners while they move to the runtime of the front.
type Detached = (std::net::TcpListener, Option<std::os::unix::net::UnixListener>);

/// Serves until `api.stopping` turns true or its sender is gone. Blocks its thread.
pub(crate) fn run(listeners: Detached, api: Api) -> io::Result<()> {
    let workers = runtime::Builder::new_multi_thread().thread_name("api-worker").enable_all().build()?;
    // This kind of runtime can replace its thread when a write has to block.
    let mut front = runtime::Builder::new_multi_thread();
    front.worker_threads(1).thread_name("api-front").on_thread_start(front_thread::mark_current);
    let front = front.global_queue_interval(POLLS_BETWEEN_COMMITS).enable_all().build()?;
    let dispatch = Dispatch {
        api: Arc::new(api),
        workers: workers.handle().clone(),
        checks: Arc::new(Semaphore::new(CHECKS_MAX)),
        writes: Shortcut::new(SLOW_WRITE, 3),
        reads: Shortcut::new(SLOW_READ, 20),
    };
    let outcome = front.block_on(front.spawn(accept(listeners, Arc::new(dispatch))));
    front.shutdown_background();
    workers.shutdown_background();
    match outcome {
        // The supervisor of this thread must see the panic.
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        outcome => outcome?,
    }
}

async fn accept((tcp, unix): Detached, dispatch: Arc<Dispatch>) -> io::Result<()> {
    // If a burst of connections overflows the kernel's queue, its clients wait for a second or more.
    rustix::net::listen(&tcp, BACKLOG)?;
    let tcp = TcpListener::from_std(tcp)?;
    let unix = unix.map(UnixListener::from_std).transpose()?;
    let mut connections =
        Connections { tasks: JoinSet::new(), open: HashMap::new(), max: dispatch.api.pools.connections };
    let mut stopping = dispatch.api.stopping.clone();
    loop {
        let accepted = tokio::select! {
            _ = stopping.wait_for(|stopping| *stopping) => break,
            Some(ended) = connections.tasks.join_next_with_id() => {
                connections.open.remove(&ended.map_or_else(|error| error.id(), |(id, ())| id));
                continue;
            }
            accepted = tcp.accept() => accepted.map(|(socket, peer)| Stream::tcp(socket, peer)),
            Some(accepted) = async { Some(unix.as_ref()?.accept().await) } => {
                accepted.map(|(socket, _)| Stream::unix(socket))
            }
        };
        let needs_user = matches!(*dispatch.api.loopback, LoopbackAccess::OwnUser);
        match if needs_user { accepted.and_then(Stream::with_user) } else { accepted } {
            Ok(stream) => connections.open(stream, &dispatch),
            // The client left before its connection was accepted.
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset) => {
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection: closing idle ones to make room");
                connections.replace();
                tokio::time::sleep(NO_DESCRIPTOR_PAUSE).await;
            }
        }
    }
    drop((tcp, unix));
    let drained = async {
        while connections.tasks.join_next().await.is_some() {}
        dispatch.api.sockets.connections.drained().await;
    };
    if tokio::time::timeout(DRAIN_TIME_MAX, drained).await.is_err() {
        tracing::warn!("requests were still running {} s after the API was told to stop", DRAIN_TIME_MAX.as_secs());
    }
    Ok(())
}

/// The open connections.
struct Connections {
    tasks: JoinSet<()>,
    open: HashMap<Id, (Arc<Activity>, AbortHandle)>,
    max: usize,
}

impl Connections {
    fn open(&mut self, stream: Stream, dispatch: &Arc<Dispatch>) {
        if self.open.len() >= self.max {
            self.replace();
        }
        if self.open.len() >= self.max {
            // Only a bug can lead here: there are fewer permits than connections, so `replace` can always close some.
            // The client may try again.
            tracing::error!("the limit of connections is reached: refused a new one");
            return;
        }
        let stream = Arc::new(stream);
        let activity = Activity::new(&stream);
        let dispatch = dispatch.clone();
        let tls = dispatch.api.tls.clone();
        let stopping = dispatch.api.stopping.clone();
        let of_requests = activity.clone();
        let source = stream.clone();
        let service =
            service_fn(move |request| dispatch.clone().answer(request, source.channel(), of_requests.clone()));
        let task = self.tasks.spawn(connection::serve(stream, activity.clone(), tls, service, stopping));
        self.open.insert(task.id(), (activity, task));
    }

    /// Closes the connections that have waited longest and hold no permit.
    fn replace(&mut self) {
        let waiting = self.open.iter().filter_map(|(id, (activity, _))| Some((activity.replaceable_since()?, *id)));
        let mut waiting: Vec<_> = waiting.collect();
        waiting.sort_unstable_by_key(|(since, _)| *since);
        for (_, id) in waiting.iter().take((self.max / REPLACED_PART).max(1)) {
            if self.open.get(id).is_some_and(|(activity, _)| activity.replace())
                && let Some((_, task)) = self.open.remove(id)
            {
                task.abort();
            }
        }
    }
}

/// Chooses the thread for each request.
struct Dispatch {
    api: Arc<Api>,
    workers: Handle,
    checks: Arc<Semaphore>,
    writes: Shortcut,
    reads: Shortcut,
}

impl Dispatch {
    async fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        channel: Channel,
        activity: Arc<Activity>,
    ) -> Result<Response<Outgoing>, Infallible> {
        let exchange = activity.begin(request.version());
        let uri = request.uri().clone();
        let route = Route::of(request.uri().path());
        let shortcut = self.shortcut(route, &request);
        let request = request.map(Body::new);
        if self.api.is_consul {
            let mut task = JoinSet::new();
            task.spawn_on(crate::consul::answer(self.api.clone(), channel, activity, request), &self.workers);
            return Ok(Outgoing::of(answer_of(task, uri.path()).await, exchange));
        }
        let mut answering = Box::pin(gate(self.api.clone(), route, channel, activity, request));
        if let Some(shortcut) = shortcut
            && let Some(answer) = poll_fn(|cx| shortcut.poll(answering.as_mut(), cx)).await
        {
            return Ok(Outgoing::of(answer, exchange));
        }
        // If the client disconnects, this future is dropped. Dropping its `JoinSet` cancels the request.
        let mut task = JoinSet::new();
        match uri.path() {
            health::ALIVE => return Ok(Outgoing::of(answering.await, exchange)),
            path if health::is_check(path) => {
                let front = Handle::current();
                let permit = self.checks.clone().acquire_owned().await;
                task.spawn_blocking(move || {
                    let _permit = permit;
                    front.block_on(answering)
                });
            }
            _ => _ = task.spawn_on(answering, &self.workers),
        }
        Ok(Outgoing::of(answer_of(task, uri.path()).await, exchange))
    }

    /// Returns `None` if a worker must run the request.
    fn shortcut(&self, route: Route, request: &Request<Incoming>) -> Option<&Shortcut> {
        if is_small_write(request.method(), route.label(), request.body()) {
            return Some(&self.writes);
        }
        let reads_document = route.label() == DOCUMENT_ROUTE && request.method() == Method::GET;
        // A query parameter can ask for a past state, which needs a read from the disk.
        (reads_document && request.uri().query().is_none()).then_some(&self.reads)
    }
}

async fn answer_of(mut task: JoinSet<Response<Body>>, path: &str) -> Response<Body> {
    task.join_next().await.and_then(Result::ok).unwrap_or_else(|| {
        let detail = "the request ended without an answer. A write may have been applied. If it had an idempotency \
                      key, repeat it with the same key. Otherwise read before you repeat it";
        Problem::new(Kind::Internal, detail).render(path)
    })
}

/// The body of an answer. It keeps its exchange and its memory permit until the last byte is written.
struct Outgoing {
    body: Body,
    held: Arc<AnswerPermits>,
}

struct AnswerPermits {
    _exchange: Exchange,
    _share: Option<Arc<Share>>,
}

impl Outgoing {
    fn of(mut answer: Response<Body>, exchange: Exchange) -> Response<Self> {
        let share = answer.extensions_mut().remove::<Arc<Share>>();
        exchange.answer(answer.body().size_hint().exact(), share.as_ref().is_some_and(|share| !share.is_small()));
        if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
            exchange.upgrade();
        }
        let held = Arc::new(AnswerPermits { _exchange: exchange, _share: share });
        answer.map(|body| Self { body, held })
    }
}

impl HttpBody for Outgoing {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let held = &self.held;
        let written = |bytes| Bytes::from_owner(Unwritten { bytes, _held: held.clone() });
        Poll::Ready(frame.map(|frame| frame.map(|frame| frame.map_data(written))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Bytes that the client has not read yet.
struct Unwritten {
    bytes: Bytes,
    _held: Arc<AnswerPermits>,
}

impl AsRef<[u8]> for Unwritten {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::super::permits::{AnswerBudget, RequestLimits};
    use super::*;
    use crate::test_server::{FOREIGN_CLOCK, Server};

    const CONNECTIONS: usize = 32;
    const WATCH: &str = "GET /v1/watch HTTP/1.1\r\nhost: HOST\r\n\r\n";

    /// Waits until `condition` holds; fails after the time limit of a test.
    async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
        let connected = async {
            while !condition().await {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), connected).await.unwrap_or_else(|_| panic!("no {what} in time"));
    }

    #[tokio::test]
    async fn slow_senders_do_not_block_other_clients() {
        let server = Server::within(RequestLimits::of(CONNECTIONS)).await;
        let body = "PUT /v1/docs/jobs/a HTTP/1.1\r\nhost: HOST\r\ncontent-length: 9\r\n\r\n{";
        let mut slow = Vec::new();
        for _ in 0..CONNECTIONS {
            for head in ["", "GET /healthz HTTP/1.1\r\nhost: HOST\r\nx: ", body] {
                slow.push(server.begin(head).await);
            }
            for path in ["/healthz", "/readyz", "/metrics"] {
                assert_eq!(server.get(path).await.status, 200);
            }
        }
        assert_eq!(server.json("PUT", "/v1/docs/jobs/b", json!({})).await.status, 200);
    }

    #[tokio::test]
    async fn under_overload_reads_succeed_and_each_waiting_write_gets_an_answer() {
        let pools = RequestLimits::of(CONNECTIONS);
        let running = futures::future::join_all((0..pools.work.max).map(|_| pools.work.enter())).await;
        let server = Server::within(pools).await;
        // The answer to the health check shows that the server has read the connection.
        let requests = "GET /healthz HTTP/1.1\r\nhost: HOST\r\n\r\n\
                        PUT /v1/docs/jobs/a HTTP/1.1\r\nhost: HOST\r\ncontent-type: application/json\r\n\
                        connection: close\r\ncontent-length: 2\r\n\r\n{}";
        let mut writers = Vec::new();
        for _ in 0..2 * CONNECTIONS {
            let mut writer = server.begin(requests).await;
            writer.read_exact(&mut [0; 12]).await.unwrap();
            writers.push(writer);
        }
        assert_eq!(server.get("/v1/docs/jobs").await.status, 200);
        for mut writer in writers {
            let mut answers = String::new();
            writer.read_to_string(&mut answers).await.unwrap();
            assert!(answers.contains("retry-after: 1") && answers.contains("problem:busy"), "{answers}");
        }
        drop(running);
        server.get("/v1/docs/jobs/a").await.problem("not-found");
    }

    #[tokio::test]
    async fn a_quorum_read_needs_a_permit_to_wait_for_other_nodes_and_a_plain_read_does_not() {
        let pools = RequestLimits::of(CONNECTIONS);
        let _waiting = futures::future::join_all((0..pools.others.max).map(|_| pools.others.enter())).await;
        let server = Server::within(pools).await;
        let refused = server.get("/v1/docs/jobs/a?consistency=quorum").await.problem("busy");
        assert!(refused.contains("wait for other nodes"), "{refused}");
        server.get("/v1/docs/jobs/a").await.problem("not-found");
    }

    #[tokio::test]
    async fn watches_and_waiting_requests_do_not_block_other_requests() {
        let server = Server::within(RequestLimits::of(CONNECTIONS)).await;
        let lock = json!({ "holder": "ada", "lease_ms": 60_000 });
        assert_eq!(server.json("POST", "/v1/locks/l", lock).await.status, 200);
        let mut clients = Vec::new();
        let mut watch = async || {
            let mut client = server.begin(WATCH).await;
            let mut status = [0; 12];
            client.read_exact(&mut status).await.unwrap();
            clients.push(client);
            status == *b"HTTP/1.1 200"
        };
        let mut watches = 0;
        while watch().await {
            watches += 1;
        }
        assert_eq!(watches, CONNECTIONS * 3 / 16);
        let refused = server.get("/v1/watch").await;
        assert!(refused.problem("busy").contains("watches are open"));
        assert_eq!((refused.status, refused.header("retry-after")), (503, "1"));

        let wait = json!({ "holder": "bob", "lease_ms": 60_000, "wait_ms": 30_000 }).to_string();
        let head = format!("POST /v1/locks/l HTTP/1.1\r\nhost: HOST\r\ncontent-length: {}\r\n\r\n", wait.len());
        for _ in 0..CONNECTIONS / 4 {
            clients.push(server.begin(&(head.clone() + &wait)).await);
        }
        let queue = async || server.get("/v1/locks/l").await.value()["waiting"].as_array().map_or(0, Vec::len);
        until("full queue", async || queue().await == CONNECTIONS / 4).await;
        let refused = server.ask("POST", "/v1/locks/l", &[], wait.as_bytes()).await;
        assert!(refused.problem("busy").contains("wait for a lock"));
        assert_eq!(server.get("/healthz").await.status, 200);
        assert_eq!(server.json("PUT", "/v1/docs/jobs/b", json!({})).await.status, 200);

        // The clients disconnect, and their permits become free.
        drop(clients);
        until("empty queue", async || queue().await == 0).await;
        until("accepted watch", async || {
            let mut status = [0; 12];
            server.begin(WATCH).await.read_exact(&mut status).await.unwrap();
            status == *b"HTTP/1.1 200"
        })
        .await;
    }

    #[tokio::test]
    async fn a_lock_or_task_granted_to_a_disconnected_client_is_released() {
        let server = Server::start().await;
        let waits = async |path: &str, body: serde_json::Value| {
            let body = body.to_string();
            server
                .begin(&format!("POST {path} HTTP/1.1\r\nhost: HOST\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
                .await
        };
        let held = server.json("POST", "/v1/locks/l", json!({ "holder": "ada", "lease_ms": 60_000 })).await.value();
        let lock = async || server.get("/v1/locks/l").await.value();
        let bob = waits("/v1/locks/l", json!({ "holder": "bob", "lease_ms": 60_000, "wait_ms": 20_000 })).await;
        until("waiter", async || lock().await["waiting"].as_array().is_some_and(|waiting| waiting.len() == 1)).await;
        drop(bob);
        assert_eq!(server.json("DELETE", "/v1/locks/l", json!({ "token": held["token"] })).await.status, 200);
        until("free lock", async || lock().await["holder"].is_null()).await;

        let bob = waits("/v1/queues/q/claim", json!({ "worker": "bob", "lease_ms": 60_000, "wait_ms": 20_000 })).await;
        drop(bob);
        let task = server.json("POST", "/v1/queues/q", json!({})).await.value();
        let path = format!("/v1/tasks/{}", task["id"].as_str().unwrap());
        until("pending task", async || {
            let task = server.get(&path).await.value();
            task["state"] == "pending" && task["attempt"] == 0
        })
        .await;
    }

    #[tokio::test]
    async fn a_task_is_given_back_if_its_worker_disconnects_during_the_claim() {
        let server = Server::start().await;
        let leave = async |id: &str, path: &str| {
            // This claim takes seconds, because it waits for writes that never come. No client can store such a clock.
            let fields = serde_json::from_value(json!({ "queue": id, "pushed_clock": FOREIGN_CLOCK })).unwrap();
            let put = (format!("tasks/{id}").parse().unwrap(), folkmoot_core::document::Write::Put(fields));
            folkmoot_fleet::Host::write_with(server.node.data(), |_| vec![put]).unwrap();
            let task = async || server.get(&format!("/v1/tasks/{id}")).await.value();
            let body = json!({ "worker": "bob", "lease_ms": 60_000 }).to_string();
            let head = format!("POST {path} HTTP/1.1\r\nhost: HOST\r\ncontent-length: {}\r\n\r\n", body.len());
            let bob = server.begin(&(head + &body)).await;
            until("claim", async || task().await["state"] == "claimed").await;
            drop(bob);
            until("pending task", async || task().await["state"] == "pending").await;
            assert_eq!(task().await["attempt"], 0);
        };
        tokio::join!(leave("a", "/v1/queues/a/claim"), leave("b", "/v1/tasks/b/claim"));
    }

    #[tokio::test]
    async fn a_worker_that_disconnects_stops_waiting_for_a_task() {
        let server = Server::within(RequestLimits::of(CONNECTIONS)).await;
        let claim = |wait_ms: u64| json!({ "worker": "bob", "lease_ms": 60_000, "wait_ms": wait_ms });
        let is_full = async || server.json("POST", "/v1/queues/q/claim", claim(1)).await.status == 503;
        let body = claim(30_000).to_string();
        let head = format!("POST /v1/queues/q/claim HTTP/1.1\r\nhost: HOST\r\ncontent-length: {}\r\n\r\n", body.len());
        let mut workers = Vec::new();
        until("refusal", async || {
            workers.push(server.begin(&(head.clone() + &body)).await);
            is_full().await
        })
        .await;
        drop(workers);
        until("free permit", async || !is_full().await).await;
    }

    #[tokio::test]
    async fn a_half_closed_connection_gets_its_answer() {
        let server = Server::start().await;
        let mut client = server.begin("GET /healthz HTTP/1.1\r\nhost: HOST\r\n\r\n").await;
        client.shutdown().await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

        let held = server.json("POST", "/v1/locks/l", json!({ "holder": "ada", "lease_ms": 60_000 })).await.value();
        let wait = json!({ "holder": "bob", "lease_ms": 60_000, "wait_ms": 20_000 }).to_string();
        let head = format!("POST /v1/locks/l HTTP/1.1\r\nhost: HOST\r\ncontent-length: {}\r\n\r\n", wait.len());
        let mut client = server.begin(&(head + &wait)).await;
        client.shutdown().await.unwrap();
        // The server probes the client with an interim answer, which clients skip.
        let mut interim = [0; 25];
        client.read_exact(&mut interim).await.unwrap();
        assert_eq!(&interim, b"HTTP/1.1 100 Continue\r\n\r\n");
        assert_eq!(server.json("DELETE", "/v1/locks/l", json!({ "token": held["token"] })).await.status, 200);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert!(answer.contains("HTTP/1.1 200") && answer.contains("\"bob\""), "{answer}");
    }

    #[tokio::test]
    async fn only_small_answers_are_sent_while_unread_answers_fill_the_memory() {
        const BUDGET: usize = 64 << 20;
        let budget = AnswerBudget::new(BUDGET, 16);
        let server = Server::within(RequestLimits { answers: budget.clone(), ..RequestLimits::of(256) }).await;
        // The page must be too large to fit into the kernel's socket buffers.
        let text = "x".repeat(900_000);
        for n in 10..30 {
            let path = format!("/v1/docs/jobs/{n}?durability=memory");
            assert_eq!(server.json("PUT", &path, json!({ "text": text })).await.status, 200);
        }
        server.json("PUT", "/v1/docs/small/a", json!({ "n": 1 })).await;
        let slow = server.begin("GET /v1/docs/jobs HTTP/1.1\r\nhost: HOST\r\n\r\n").await;
        until("reservation for the unread page", async || budget.take(BUDGET).is_none()).await;
        drop(slow);
        until("release of the page's memory", async || budget.take(BUDGET).is_some()).await;

        let others = budget.take(BUDGET);
        server.get("/v1/docs/jobs/10").await.problem("busy");
        let small = server.get("/v1/docs/small").await.value();
        assert_eq!(small["items"][0]["id"], "a");
        assert_eq!(server.get("/healthz").await.status, 200);
        drop(others);
        assert_eq!(server.get("/v1/docs/jobs/10").await.status, 200);
        let page = server.get("/v1/docs/jobs").await.value();
        let last = page["items"].as_array().unwrap().last().unwrap()["id"].clone();
        assert_eq!(page["next"], last, "a page uses at most a quarter of the free memory");
    }
}
