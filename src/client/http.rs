//! Sends requests to one node's HTTP API. All clients use this module.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use folkmoot_contract::base::address::has_dot_segment;
use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::json::to_json;
use folkmoot_contract::{
    ClientString, CreationRoute, IdempotencyKey, LOCK_HEADER, Op, PROVISIONAL, ProblemKind, WAIT_MS_MAX, WARNING_HEADER,
};
use futures_util::future::BoxFuture;
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::handshake::client::generate_key;

use super::address::query;
use super::connection::{Connection, failure, read_body, summary, unless_silent};
use super::delivery::Acknowledged;
use super::error::{Error, Problem};
use super::failover::{Deadline, unless_frozen};
use super::handles::DirectWrite;
use super::lanes::{self, Lanes};
use super::marks::{held_locks_with, is_behind_lock};
use super::nodes::Request;
use super::retry::{SessionClock, locked};
use super::rotation::{Rotation, Verdict};
use super::session::Session;
use super::target::Target;

/// The default address of a node's API.
pub const API_DEFAULT: &str = "http://127.0.0.1:7117";

/// This timeout is longer than the node's own timeouts, so the client gets the node's error message. The node waits 2 s
/// for a clock, 10 s for `replicas:N` and 30 s for its disk. The `wait_ms` of a request extends this timeout.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(45);
/// A request gets one more second for this many bytes of its body. A node accepts no slower body.
const UPLOAD_BYTES_PER_S: usize = 8 << 10;
/// A node ends a request after this time.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(100);
/// If the body of an answer is silent for longer than this limit, its connection is broken.
pub(super) const STREAM_SILENCE_MAX: Duration = Duration::from_secs(60);
/// A read accepts older data only after this many answers `behind`. A node waits 2 s before each of them.
const BEHIND_ANSWERS_MIN: usize = 3;
const OLDER_DATA: &str = "no reachable node has everything that was read before: continuing with older data";

type Exchange<'a> = BoxFuture<'a, Result<Answer, Error>>;

/// A client for the API of a node. It is cheap to clone, and the clones share their connections. Their concurrent
/// writes of documents also share requests, and each write still gets its own result.
///
/// Any number of tokio runtimes can use one client, so it can be a `static` that your tests share. The queued writes of
/// all clients are sent by one thread, which starts with the first session, collection, lock or queue that you use.
#[derive(Debug, Clone)]
pub struct Client {
    pub(super) connection: Connection,
    pub(super) rotation: Arc<Rotation>,
    /// If set, each request goes only to this node, and does not move the rotation.
    pub(super) pinned: Option<usize>,
    /// Only clients with the same addresses and the same token may have the same lanes.
    pub(super) lanes: Arc<Lanes>,
    /// The session of [`Client::handle`], once it is used. The same clients share it as share the lanes.
    pub(super) handles: Arc<OnceLock<Session>>,
    pub(super) acknowledged: Arc<Acknowledged>,
    idempotency_key: Option<IdempotencyKey>,
    wait_id: Option<String>,
    allows_provisional: bool,
    /// The clock for requests whose options have none.
    clock: Option<String>,
    /// What the client has read. See [`Client::with_ordered_reads`].
    seen: Option<Arc<Mutex<SessionClock>>>,
    pub(super) rate_wait: Duration,
    /// The first warning of a node.
    warning: Arc<OnceLock<String>>,
    on_warning: fn(&str),
}

/// The body of a request, with its media type.
#[derive(Debug, Clone)]
pub struct Body {
    pub(super) media: &'static str,
    pub(super) text: String,
    /// The request allows the node to wait this long before it answers.
    pub(super) wait: Duration,
}

impl Body {
    fn of(media: &'static str, text: String) -> Self {
        Self { media, text, wait: Duration::ZERO }
    }

    /// A JSON body: a document, or the arguments of an operation. Its `wait_ms` extends the timeout.
    pub fn json(value: Value) -> Self {
        // A document may have its own field `wait_ms`, with any value. The limit keeps the timeout reasonable.
        let wait_ms = value["wait_ms"].as_u64().unwrap_or(0).min(WAIT_MS_MAX);
        Self { wait: Duration::from_millis(wait_ms), ..Self::of("application/json", value.to_string()) }
    }

    /// A JSON Merge Patch (RFC 7396): the fields to set. Null removes a field.
    pub fn merge_patch(value: Value) -> Self {
        Self::of("application/merge-patch+json", value.to_string())
    }

    /// A JSON Patch (RFC 6902).
    pub fn json_patch(value: Value) -> Self {
        Self::of("application/json-patch+json", value.to_string())
    }

    /// A list of [operations](Op) on single fields.
    pub fn operations(value: Value) -> Self {
        Self::of("application/vnd.folkmoot.ops+json", value.to_string())
    }

    /// The same edits that a node takes. Fails if JSON cannot hold the value of one.
    pub fn edits(edits: Vec<Edit>) -> Result<Self, Error> {
        Ok(Self::operations(json!(Self::ops_of(edits)?)))
    }

    pub(super) fn ops_of(edits: Vec<Edit>) -> Result<Vec<Op>, Error> {
        let to_op = |edit| match edit {
            Edit::NotJson { field, cause } => {
                Err(Error::Value(format!("field `{field}` cannot take this value: {cause}")))
            }
            edit => Ok(Op::from(edit)),
        };
        edits.into_iter().map(to_op).collect()
    }

    /// A write of a typed collection, with the objects that must stay whole.
    pub(super) fn typed(value: &Value) -> Self {
        Self::of("application/vnd.folkmoot.typed+json", value.to_string())
    }

    pub(super) fn size(&self) -> usize {
        self.text.len()
    }

    /// A body in the JSON Lines format. The text is sent unchanged.
    pub fn lines(text: String) -> Self {
        Self::of("application/x-ndjson", text)
    }
}

/// A request's optional headers.
#[derive(Debug, Clone, Default)]
pub struct RequestOptions {
    /// The node waits until it has all writes up to this clock.
    pub clock: Option<String>,
    /// The node applies the write only if the document still has this ETag. `None` is no condition. The `etag` of a
    /// document that you have read is never `None`: it is empty if the document has none, and the write then fails.
    pub if_match: Option<String>,
    /// If true, the node applies the write only if the document does not exist.
    pub create_only: bool,
    /// With a key, you can safely repeat a write: the node applies it once.
    pub idempotency_key: Option<IdempotencyKey>,
    /// The `mark` of each grant under which you read or write, with commas between them. Those of `Lock::run`,
    /// `LockGuard::protect` and `folkmoot lock run` are added by themselves.
    pub lock_marks: Option<Arc<str>>,
}

/// A successful answer.
#[derive(Debug)]
#[non_exhaustive]
pub struct Answer {
    /// Send it as [`RequestOptions::clock`] to get an answer from another node that is at least as new.
    pub clock: Option<String>,
    /// The version of the document, for [`RequestOptions::if_match`].
    pub etag: Option<String>,
    /// True if an earlier request with the same idempotency key made the write.
    pub replayed: bool,
    /// Set if the node does not have the data of its cluster yet.
    pub warning: Option<String>,
    /// The bytes of the answer. [`Client::parse`] reads them as JSON.
    pub body: Vec<u8>,
}

impl Client {
    /// A client of the node at `api`. This is a client string (`fmc1…`), or one address as in [`Target::addresses`].
    pub fn new(api: &str) -> Result<Self, Error> {
        Self::of(&match ClientString::resembles(api) {
            true => api.parse::<ClientString>().map_err(|error| Error::Address(error.to_string()))?.into(),
            false => Target { addresses: vec![api.to_owned()], ..Target::default() },
        })
    }

    /// Returns a client for one write and its repeats. It sends `key` with each request whose [`RequestOptions`] have
    /// no key. Use it for methods that take no [`RequestOptions`], as in
    /// `client.with_idempotency_key(key).queues().push(…)`.
    pub fn with_idempotency_key(&self, key: impl Into<Option<IdempotencyKey>>) -> Self {
        Self { idempotency_key: key.into(), ..self.clone() }
    }

    /// Returns a client for one request that can be withdrawn under this id.
    pub(super) fn with_wait_id(&self, id: &str) -> Self {
        Self { wait_id: Some(id.to_owned()), ..self.clone() }
    }

    /// Returns a client whose requests about tasks a node may answer without a quorum.
    pub(super) fn allowing_provisional(self) -> Self {
        Self { allows_provisional: true, ..self }
    }

    /// Returns a client for the requests of a holder whose writes `clock` covers.
    pub(super) fn with_clock(&self, clock: Option<String>) -> Self {
        Self { clock, ..self.clone() }
    }

    /// Returns a client whose reads prefer a node that has everything that they have shown. If no node catches up
    /// within a few seconds, it tells [`Client::on_warning`], and continues with older data.
    #[doc(hidden)]
    pub fn with_ordered_reads(&self) -> Self {
        Self { seen: Some(Arc::default()), ..self.clone() }
    }

    /// True if this client adds a key, an id or a clock to its requests, or sends them to a node of its own.
    pub(super) fn has_own_terms(&self) -> bool {
        self.pinned.is_some() || self.idempotency_key.is_some() || self.wait_id.is_some() || self.clock.is_some()
    }

    /// A client of the nodes of `target`. It connects at its first request.
    pub fn of(target: &Target) -> Result<Self, Error> {
        Self::of_owners(target, None)
    }

    /// Like [`Client::of`]. With `owners`, each connection must lead to one of these users of this host.
    #[doc(hidden)]
    pub fn of_owners(target: &Target, owners: Option<Vec<u32>>) -> Result<Self, Error> {
        let connection = Connection::new(target, owners)?;
        let warning = Arc::default();
        let rate_wait = Duration::ZERO;
        Ok(Self {
            connection,
            rotation: Arc::new(Rotation::new(target.addresses.len())),
            pinned: None,
            lanes: Arc::default(),
            handles: Arc::default(),
            acknowledged: Arc::default(),
            idempotency_key: None,
            wait_id: None,
            allows_provisional: false,
            clock: None,
            seen: None,
            rate_wait,
            warning,
            on_warning: |_| (),
        })
    }

    /// Returns a client that moves among the nodes without this one, for a caller that repeats requests itself.
    pub(super) fn with_own_rotation(&self) -> Self {
        Self {
            rotation: Arc::new(Rotation::new(self.rotation.len())),
            pinned: None,
            lanes: Arc::default(),
            handles: Arc::default(),
            idempotency_key: None,
            rate_wait: Duration::ZERO,
            ..self.clone()
        }
    }

    /// Returns a client that asks only this node.
    pub(super) fn at(&self, node: usize) -> Self {
        Self { pinned: Some(node), ..self.clone() }
    }

    /// The node that gets the next request.
    pub(super) fn node(&self) -> usize {
        self.pinned.unwrap_or_else(|| self.rotation.current())
    }

    /// The warning of the first node that answered without having the data of its cluster.
    pub fn warning(&self) -> Option<&str> {
        self.warning.get().map(String::as_str)
    }

    /// Calls `report` once, when [`Client::warning`] is set.
    pub fn on_warning(self, report: fn(&str)) -> Self {
        Self { on_warning: report, ..self }
    }

    /// After the answer 429, waits as `Retry-After` says, and repeats the request. The node has changed nothing in this
    /// case. The waits of one request add up to at most `total`.
    pub fn with_rate_wait(self, total: Duration) -> Self {
        Self { rate_wait: total, ..self }
    }

    /// Sends `token` with every request. Fails if the token would leave this host without TLS.
    pub fn with_token(mut self, token: &str) -> Result<Self, Error> {
        self.connection = self.connection.with_token(token)?;
        self.lanes = Arc::default();
        self.handles = Arc::default();
        Ok(self)
    }

    /// The address of the node that gets the next request.
    pub fn api(&self) -> &str {
        self.connection.api(self.node())
    }

    /// Sends a GET request. `path` starts with a slash, and is percent-encoded.
    pub async fn get(&self, path: &str) -> Result<Answer, Error> {
        self.send(Method::GET, path, None, &RequestOptions::default()).await
    }

    /// Sends a GET request, and parses the JSON answer as `T`.
    pub async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<T, Error> {
        self.parse(&self.get(path).await?)
    }

    /// Sends `request`, and parses the answer as `T`. A GET sends `request` in the query string. Other methods send it
    /// as a JSON body. Pass `()` if there are no arguments.
    pub async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        request: &impl Serialize,
    ) -> Result<T, Error> {
        let request = to_json(request).map_err(|error| Error::Value(error.to_string()))?;
        self.parse(&self.ask(method, path, request).await?)
    }

    /// Boxed for the same reason as [`Client::exchange`].
    fn ask<'a>(&'a self, method: Method, path: &'a str, request: Value) -> Exchange<'a> {
        Box::pin(async move {
            if method == Method::GET {
                return self.get(&format!("{path}{}", query(&request))).await;
            }
            let body = Some(request).filter(|request| !request.is_null()).map(Body::json);
            let wait = body.as_ref().map_or(Duration::ZERO, |body| body.wait);
            let options = RequestOptions::default();
            if method == Method::POST && CreationRoute::of(path).is_some() {
                let direct = DirectWrite::begin(&self.handles);
                let outcome = lanes::create(self, Request { method, path: path.to_owned(), body, options }).await;
                direct.end(outcome.as_ref().map(|answer| answer.clock.as_deref()));
                return outcome;
            }
            let answer = self.send(method, path, body, &options);
            if wait.is_zero() { answer.await } else { unless_frozen(self.clone(), Deadline::after(wait), answer).await }
        })
    }

    /// Sends a POST request with a JSON body.
    pub async fn post(&self, path: &str, value: Value) -> Result<Answer, Error> {
        self.send(Method::POST, path, Some(Body::json(value)), &RequestOptions::default()).await
    }

    /// Sends a DELETE request.
    pub async fn delete(&self, path: &str) -> Result<Answer, Error> {
        self.send(Method::DELETE, path, None, &RequestOptions::default()).await
    }

    /// Sends one request and reads the whole answer.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<Body>,
        options: &RequestOptions,
    ) -> Result<Answer, Error> {
        self.send_request(&Request { method, path: path.to_owned(), body, options: options.clone() }).await
    }

    pub(super) async fn send_request(&self, request: &Request) -> Result<Answer, Error> {
        let reads = request.is_read();
        let outcome = match &self.seen {
            Some(seen) if reads && request.options.clock.is_none() => self.read_in_order(seen, request),
            _ => self.exchange(request, request.options.clock.as_deref(), None),
        };
        let direct = (!reads).then(|| DirectWrite::begin(&self.handles));
        let outcome = outcome.await;
        if let Some(direct) = direct {
            direct.end(outcome.as_ref().map(|answer| answer.clock.as_deref()));
        }
        outcome.map_err(|mut error| {
            if let Error::NoAnswer { is_write, .. } = &mut error {
                *is_write = !reads;
            }
            error
        })
    }

    /// Boxed for the same reason as [`Client::exchange`].
    fn read_in_order<'a>(&'a self, seen: &'a Mutex<SessionClock>, request: &'a Request) -> Exchange<'a> {
        Box::pin(async move {
            let mut attempts_left = BEHIND_ANSWERS_MIN.max(self.rotation.len());
            loop {
                let clock = locked(seen).clock.clone();
                let outcome = self.exchange(request, clock.as_deref(), None).await;
                let is_behind = outcome.as_ref().is_err_and(|error| error.kind() == Some(ProblemKind::Behind));
                if !is_behind || attempts_left == 0 {
                    locked(seen).on_outcome(clock.as_deref(), &outcome);
                    return outcome;
                }
                self.rotation.leave(self.node());
                attempts_left -= 1;
                if attempts_left == 0 {
                    if matches!(&outcome, Err(Error::Refused(problem)) if is_behind_lock(problem)) {
                        return outcome;
                    }
                    (self.on_warning)(OLDER_DATA);
                    locked(seen).reset(None);
                }
            }
        })
    }

    /// Sends `request` with this `clock` in place of its own. `number` is the ticket and the number of a session's
    /// write.
    ///
    /// The future is boxed. Otherwise each caller would contain its state, and a copy of the code that drops it.
    pub(super) fn exchange<'a>(
        &'a self,
        request: &'a Request,
        clock: Option<&'a str>,
        number: Option<&'a str>,
    ) -> Exchange<'a> {
        Box::pin(async move {
            // A node refuses an empty header too, but a proxy may drop it.
            if request.options.if_match.as_deref() == Some("") {
                let advice =
                    "A past version has no ETag, and neither has an event from a node of 0.5: read the document";
                return Err(Error::Value(format!("`if_match` is empty, so nothing was written. {advice}")));
            }
            let (node, response) = self.open(&request.path, |node| self.start(node, request, clock, number)).await?;
            let header = |name: &str| response.headers().get(name)?.to_str().ok().map(str::to_owned);
            let clock = header("folkmoot-clock");
            if let Some(clock) = clock.as_deref().filter(|_| !request.is_read()) {
                self.acknowledged.add(clock);
            }
            let etag = header("etag");
            let replayed = header("idempotent-replayed").is_some();
            let warning = header(WARNING_HEADER);
            Ok(Answer { clock, etag, replayed, warning, body: read_body(self.connection.api(node), response).await? })
        })
    }

    fn start(&self, node: usize, request: &Request, clock: Option<&str>, number: Option<&str>) -> RequestBuilder {
        let marks = request.all_marks();
        let Request { method, path, body, options } = request;
        let mut request = self.connection.request(node, method.clone(), path).timeout(ANSWER_TIMEOUT);
        if self.connection.is_remote(node) {
            request = request.header("accept-encoding", "gzip");
        }
        if let Some(clock) = clock.or(self.clock.as_deref()) {
            request = request.header("folkmoot-clock", clock);
        }
        if let Some(number) = number {
            request = request.header("folkmoot-write", number);
        }
        if let Some(marks) = marks {
            request = request.header(LOCK_HEADER, &*marks);
        }
        if let Some(id) = &self.wait_id {
            request = request.header("folkmoot-wait", id);
        }
        if self.allows_provisional {
            request = request.header(PROVISIONAL.0, PROVISIONAL.1);
        }
        if let Some(tag) = &options.if_match {
            request = request.header("if-match", tag);
        }
        if options.create_only {
            request = request.header("if-none-match", "*");
        }
        if let Some(key) = options.idempotency_key.as_ref().or(self.idempotency_key.as_ref()) {
            request = request.header("idempotency-key", key.as_str());
        }
        if let Some(Body { media, text, wait }) = body {
            let upload = Duration::from_secs((text.len() / UPLOAD_BYTES_PER_S) as u64).min(UPLOAD_TIME_MAX);
            request =
                request.header("content-type", *media).body(text.clone()).timeout(upload + ANSWER_TIMEOUT + *wait);
        }
        request
    }

    fn start_stream(&self, node: usize, path: &str) -> RequestBuilder {
        let request = self.connection.request(node, Method::GET, path);
        match held_locks_with(None) {
            Some(marks) => request.header(LOCK_HEADER, &*marks),
            None => request,
        }
    }

    /// Reads an answer of any size. There is no total timeout, but it fails if the node is silent for too long.
    pub(super) async fn download<E: From<Error>>(
        &self,
        path: &str,
        mut write: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = |node| self.start_stream(node, path).timeout(STREAM_SILENCE_MAX);
        let (node, mut response) = self.open(path, start).await?;
        let api = self.connection.api(node);
        while let Some(chunk) = unless_silent(api, STREAM_SILENCE_MAX, response.chunk()).await? {
            write(&chunk)?;
        }
        Ok(())
    }

    /// Opens a WebSocket, and also returns its node.
    pub(super) async fn upgrade(&self, path: &str) -> Result<(usize, reqwest::Upgraded), Error> {
        let start = |node| {
            let request = self.start_stream(node, path);
            let request = request.header("connection", "upgrade").header("upgrade", "websocket");
            request.header("sec-websocket-version", "13").header("sec-websocket-key", generate_key())
        };
        let (node, response) = self.open(path, start).await?;
        Ok((node, response.upgrade().await.map_err(|error| failure(self.connection.api(node), &error))?))
    }

    /// The error for an answer that does not have the expected form.
    pub(super) fn malformed(&self, cause: impl ToString) -> Error {
        Error::Answer { api: self.api().to_owned(), cause: cause.to_string() }
    }

    /// Parses the JSON body of an answer as `T`.
    pub fn parse<T: DeserializeOwned>(&self, answer: &Answer) -> Result<T, Error> {
        // Some answers have no body, for example after a DELETE. Treat an empty body as null.
        let bytes: &[u8] = if answer.body.is_empty() { b"null" } else { &answer.body };
        serde_json::from_slice(bytes).map_err(|error| self.malformed(error))
    }

    /// Sends the request that `start` makes for a node. Returns the node that accepts it, and the head of its answer.
    async fn open(&self, path: &str, start: impl Fn(usize) -> RequestBuilder) -> Result<(usize, Response), Error> {
        self.check_path(path)?;
        let ask = |node| self.open_at(node, start(node));
        let mut rate_wait_left = self.rate_wait;
        loop {
            let outcome = match self.pinned {
                Some(node) => Ok(ask(node).await),
                None => self.rotation.in_turn(self.rotation.len(), &ask, verdict).await,
            };
            let (node, response) = outcome.map_err(summary)??;
            let Some(wait) = rate_wait(&response).filter(|wait| *wait <= rate_wait_left) else {
                return Ok((node, self.accepted(node, response).await?));
            };
            drop(response);
            tokio::time::sleep(wait).await;
            rate_wait_left -= wait;
        }
    }

    async fn open_at(&self, node: usize, request: RequestBuilder) -> Result<(usize, Response), Error> {
        let response = self.connection.send(node, request).await?;
        // Only the body tells whether the node is not ready.
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            return Ok((node, self.accepted(node, response).await?));
        }
        Ok((node, response))
    }

    /// Refuses a request that could reach another resource or node than the caller means.
    fn check_path(&self, path: &str) -> Result<(), Error> {
        let names = path.split_once('?').map_or(path, |(names, _)| names);
        if has_dot_segment(names) {
            return Err(Error::Name(
                "a name cannot have `.` or `..` between slashes, because HTTP removes them; choose another name",
            ));
        }
        if self.pinned.is_none() && self.rotation.len() > 1 && ["/v1/leave", "/v1/voters/recover"].contains(&names) {
            return Err(Error::Address("this request acts on one node: use a client with only its address".to_owned()));
        }
        Ok(())
    }

    async fn accepted(&self, node: usize, response: Response) -> Result<Response, Error> {
        let status = response.status();
        let is_accepted = status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS;
        // Other refusals do not depend on the data.
        if is_accepted || status == StatusCode::NOT_FOUND {
            self.note_warning(&response);
        }
        if is_accepted {
            return Ok(response);
        }
        let clock = response.headers().get("folkmoot-clock").and_then(|clock| clock.to_str().ok()).map(Box::from);
        let body = read_body(self.connection.api(node), response).await?;
        Err(Error::Refused(Problem { clock, ..Problem::parse(status.as_u16(), &body) }))
    }

    fn note_warning(&self, response: &Response) {
        if let Some(warning) = response.headers().get(WARNING_HEADER).and_then(|value| value.to_str().ok())
            && self.warning.set(warning.to_owned()).is_ok()
        {
            (self.on_warning)(warning);
        }
    }
}

/// A plain request is sent once. So it goes on only if it has not reached a node that could apply it.
fn verdict(error: &Error) -> Verdict {
    match error {
        Error::Unreachable { .. } | Error::Untrusted { .. } => Verdict::PassOn,
        Error::Refused(problem) if problem.kind() == Some(ProblemKind::NotReady) => Verdict::PassOn,
        Error::Refused(_) => Verdict::Stay,
        // A node that hangs still accepts connections.
        _ => Verdict::Leave,
    }
}

/// The waiting time that a 429 answer asks for. It is at least a second, so that the number of repeats has a limit.
fn rate_wait(response: &Response) -> Option<Duration> {
    let header = response.headers().get("retry-after").filter(|_| response.status().as_u16() == 429)?;
    Some(Duration::from_secs(header.to_str().ok()?.parse::<u64>().ok()?.max(1)))
}

#[cfg(test)]
pub(super) mod tests {
    use axum::Router;
    use axum::routing::get;
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;
    use crate::address::path;

    /// A listener on a free port, and a client for it.
    async fn listen() -> (TcpListener, Client) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(&listener.local_addr().unwrap().to_string()).unwrap();
        (listener, client)
    }

    pub(crate) async fn serve(router: Router) -> Client {
        let (listener, client) = listen().await;
        tokio::spawn(async move { axum::serve(listener, router).await });
        client
    }

    #[tokio::test]
    async fn a_refusal_keeps_the_message_of_the_node() {
        let problem = r#"{"type":"urn:x","title":"No such document","detail":"vms/a is missing","status":404}"#;
        let client =
            serve(Router::new().route("/x", get(move || async move { (StatusCode::NOT_FOUND, problem) }))).await;
        let error = client.get("/x").await.unwrap_err();
        assert_eq!(error.status(), Some(404));
        assert_eq!(error.to_string(), "vms/a is missing");
    }

    #[tokio::test]
    async fn the_clock_comes_back_with_the_answer_and_encoded_ids_arrive_as_written() {
        let id = |path: axum::extract::Path<String>| async move { ([("folkmoot-clock", "c1")], path.0) };
        let client = serve(Router::new().route("/v1/docs/vms/{*id}", get(id))).await;
        let path = path(&"vms/a b/ü?x#y%z".parse().unwrap());
        let answer = client.get(&path).await.unwrap();
        assert_eq!(answer.clock.as_deref(), Some("c1"));
        assert_eq!(String::from_utf8(answer.body).unwrap(), "a b/ü?x#y%z");
    }

    #[tokio::test]
    async fn a_name_with_dots_reaches_no_other_resource() {
        let client = Client::new("127.0.0.1:1").unwrap();
        for path in ["/v1/vms/..", "/v1/locks/../leave", "/v1/docs/a/./b"] {
            assert!(matches!(client.check_path(path), Err(Error::Name(_))), "{path}");
        }
        assert!(client.check_path("/v1/docs?prefix=a/../b").is_ok());
        assert!(matches!(client.locks().get("").await, Err(Error::Name(_))), "it would list all locks");
        let echo =
            |path: axum::extract::Path<String>| async move { json!({ "name": path.0, "released": true }).to_string() };
        let client = serve(Router::new().route("/v1/locks/{name}", axum::routing::delete(echo))).await;
        assert_eq!(client.locks().release("../docs/vms/a", 7).await.unwrap().name, "../docs/vms/a");
    }

    #[tokio::test]
    async fn only_the_answer_429_is_repeated_and_only_within_the_limit() {
        for (status, seconds, expected) in [(429, "0", 2), (429, "2", 1), (503, "1", 1)] {
            let count = Arc::new(parking_lot::Mutex::new(0));
            let counted = count.clone();
            let refuse = move || async move {
                *counted.lock() += 1;
                (StatusCode::from_u16(status).unwrap(), [("retry-after", seconds)])
            };
            let client = serve(Router::new().fallback(refuse)).await.with_rate_wait(Duration::from_secs(1));
            assert_eq!(client.post("/", json!({})).await.unwrap_err().status(), Some(status));
            assert_eq!(*count.lock(), expected, "{status} {seconds}");
        }
    }

    #[tokio::test]
    async fn a_closed_port_is_reported_as_unreachable() {
        let (listener, client) = listen().await;
        drop(listener);
        let error = client.get("/").await.unwrap_err();
        assert!(matches!(error, Error::Unreachable { .. }), "{error}");
    }

    #[tokio::test]
    async fn a_connection_cut_before_the_answer_is_an_unknown_outcome() {
        let (listener, client) = listen().await;
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut some = [0u8; 16];
                let _ = tokio::io::AsyncReadExt::read(&mut stream, &mut some).await;
            }
        });
        let error = client.post("/", json!({})).await.unwrap_err();
        assert!(matches!(error, Error::NoAnswer { .. }), "{error}");
        assert!(!error.may_retry() && error.to_string().contains("may have been applied"), "{error}");
        let error = client.get("/").await.unwrap_err().to_string();
        assert!(error.contains("did not answer") && !error.contains("may have been applied"), "{error}");
    }

    #[tokio::test]
    async fn an_answer_is_awaited_for_longer_than_the_node_was_asked_to_wait() {
        let longest = json!({ "holder": "ada", "wait_ms": WAIT_MS_MAX });
        for (request, least) in [(json!({}), 30), (longest, 60)] {
            let wait = Body::json(request).wait;
            assert!(ANSWER_TIMEOUT + wait > Duration::from_secs(least), "{wait:?}");
        }
        assert_eq!(Body::json(json!({ "wait_ms": u64::MAX })).wait, Duration::from_millis(WAIT_MS_MAX));
    }
}
