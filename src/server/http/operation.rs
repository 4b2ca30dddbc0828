//! Describes each operation of the API as data. Before a handler runs, this module checks the permission and the
//! parameters, waits for the data of the cluster and the session's clock, receives the body and takes a permit.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, HttpBody};
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::response::Response;
use folkmoot_contract::url::decoded;
use folkmoot_contract::{Durability, LOCK_HEADER, ParseError, Role, UNDER_LOCK, WAIT_MS_MAX};
use folkmoot_core::document::Address;
use folkmoot_node::data::read::satisfies;
use folkmoot_node::data::requester::Requester;
use folkmoot_node::data::verbatim::Verbatim;
use folkmoot_node::data::write::RequestLocks;
use folkmoot_node::handle::{with_requester, with_session};
use folkmoot_node::runtime::deadline::lazy_timeout;
use folkmoot_node::{Node, Receipt, SessionToken};
use futures::future::BoxFuture;
use hyper::upgrade::OnUpgrade;
use schemars::JsonSchema;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::body::{self, Accepted, JSON, Received};
use super::caller::{Caller, is_forwarded};
use super::idempotency::{self, KeyUse};
use super::openapi::{self, OBJECT, SCHEMA_TEXT, Shape};
use super::permission::{Permission, Subject};
use super::permits::{
    DOCUMENT_ROUTE, RequestLimits, RequestPermit, SMALL_ANSWER_BYTES, Share, is_small_write, writes_documents,
};
use super::problem::{ANY, Kind, OF_BODIES, OF_DURABLE_WRITES, OF_LOCKED_WRITES, OF_WRITES, Problem, bad_clock};
use super::query::{Parameter, Params, Takes};
use super::serve::Api;
use super::{trees, wire};
use crate::resources::docs::{DIFF, DURABILITY};
use crate::resources::health;

/// The header with the clock of a session, in requests and answers.
pub(crate) const CLOCK: HeaderName = HeaderName::from_static("folkmoot-clock");
const LOCKS: HeaderName = HeaderName::from_static(LOCK_HEADER);
/// Says what the clock of an answer no longer covers.
const CLOCK_DROPPED: HeaderName = HeaderName::from_static("folkmoot-clock-dropped");
const CLOCK_BYTES_MAX: usize = 8 << 10;
const WAIT_MS_DEFAULT: u64 = 2_000;
/// A request waits this long at a node that has no data yet. That is enough for an ordinary join, and the refusal still
/// comes before a client gives up on the answer and must doubt whether its write was applied.
pub(crate) const DATA_WAIT_MS: u64 = 5_000;
/// The maximum time between the request head and the start of the answer. It covers the waits for the session's clock
/// (30 s), for the body (20 s), and for a lock, a task or the disk (30 s). The remaining time is for the voters.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(100);

pub(crate) static CONSISTENCY: Parameter = Parameter::one_of(
    "consistency",
    &["session", "local"],
    "`session` (default): wait until this node has everything that the request's Folkmoot-Clock covers, and \
     the writes that its Folkmoot-Lock names. `local`: answer at once with this node's state.",
);
pub(crate) static WAIT_MS: Parameter = Parameter {
    name: "wait_ms",
    takes: Takes::Integer { min: 0, max: WAIT_MS_MAX },
    description: "The maximum time to wait for this node to catch up with the session's clock, in milliseconds (default \
           2000). It also limits the wait of a new node for the data of its cluster (default 5000). After this time, \
           the answer is 503.",
};

/// The result of a handler.
pub(crate) type HandlerResult<T = Raw> = Result<T, Problem>;

/// An operation as data. The router, the checks and the API's description are made from it.
pub(crate) struct Operation {
    pub method: Method,
    /// The path as a template. `{*id}` matches the rest of the path.
    pub path: &'static str,
    pub id: &'static str,
    pub description: &'static str,
    pub permission: Permission,
    parameters: Vec<&'static Parameter>,
    /// The request headers that the handler reads, besides the clock.
    pub headers: &'static [(&'static str, &'static str)],
    pub accepts: Vec<Accepted>,
    /// Media type and schema of a successful answer.
    pub gives: Accepted,
    /// True if a request waits until this node has caught up with the client's clock.
    pub session: bool,
    /// True if a node refuses the request until it has the data of its cluster.
    pub needs_data: bool,
    /// True if the request passes the writes of its session to the next holder of a lock or task.
    hands_over: bool,
    /// True if the request keeps or ends a lease, which a wait for the clock could cost.
    is_urgent: bool,
    /// True if the request's writes are fenced and confirmed under the locks that it names.
    pub honours_locks: bool,
    /// True if the handler never parses a body of JSON lines at once, and reserves the memory for each part itself.
    parses_by_line: bool,
    time_max: Duration,
    problems: Vec<Kind>,
    pub key_use: KeyUse,
    pub handler: HandlerFn,
}

type HandlerFn = Box<dyn Fn(ApiRequest) -> BoxFuture<'static, Result<Response, Problem>> + Send + Sync>;

/// Collects the operations of all resources.
pub(crate) struct Operations {
    pub all: Vec<Operation>,
    /// Each new operation gets this value as its [`Operation::session`].
    pub session: bool,
}

impl Operations {
    /// Adds an operation, such as `GET /v1/vms`. The handler's signature defines the types of body and answer.
    pub fn on<B, K, T: Answer<K>, H: Handler<B, T, K>>(
        &mut self,
        route: &'static str,
        id: &'static str,
        handler: H,
    ) -> NewOperation<'_> {
        NewOperation(self.add(route, id, H::BODY, T::SHAPE, Box::new(move |req| handler.handle(req))))
    }

    fn add(
        &mut self,
        route: &'static str,
        id: &'static str,
        body: Option<Shape>,
        answer: Shape,
        handler: HandlerFn,
    ) -> &mut Operation {
        let (method, path) = route.split_once(' ').unwrap_or_default();
        let method = Method::from_bytes(method.as_bytes()).unwrap_or_default();
        self.all.push(Operation {
            key_use: KeyUse::default_of(method.as_str()),
            permission: Permission::ADMIN,
            method,
            path,
            id,
            description: "",
            parameters: Vec::new(),
            headers: &[],
            accepts: body.map(|shape| (JSON, shape)).into_iter().collect(),
            gives: (JSON, answer),
            session: self.session,
            needs_data: true,
            hands_over: false,
            is_urgent: false,
            honours_locks: false,
            parses_by_line: false,
            time_max: REQUEST_TIME_MAX,
            problems: Vec::new(),
            handler,
        });
        let last = self.all.len() - 1;
        &mut self.all[last]
    }
}

/// An operation that must declare its permission before anything else. Until then, only admins may call it.
#[must_use = "say who may call the operation: `needs`, `for_admins` or `public`"]
pub(crate) struct NewOperation<'a>(&'a mut Operation);

impl<'a> NewOperation<'a> {
    /// The caller needs at least this role, and access to the documents of `subject`.
    pub fn needs(self, role: Role, subject: Subject) -> &'a mut Operation {
        self.0.permission = Permission::Needs(role, subject);
        self.0
    }

    pub fn for_admins(self) -> &'a mut Operation {
        self.0
    }

    /// Anybody may call the operation, even without a token.
    pub fn public(self) -> &'a mut Operation {
        self.0.permission = Permission::Public;
        self.0
    }
}

impl Operation {
    /// Replaces the default time limit of a request.
    pub fn may_take(&mut self, time_max: Duration) -> &mut Self {
        self.time_max = time_max;
        self
    }

    /// The summary in the API's description.
    pub fn description(&mut self, description: &'static str) -> &mut Self {
        self.description = description;
        self
    }

    pub fn takes(&mut self, parameters: &[&'static Parameter]) -> &mut Self {
        self.parameters.extend(parameters);
        self
    }

    pub fn headers(&mut self, headers: &'static [(&'static str, &'static str)]) -> &mut Self {
        self.headers = headers;
        self
    }

    /// Declares a JSON body of type `T`. The handler must parse the body.
    pub fn body<T: JsonSchema>(&mut self) -> &mut Self {
        self.accepts(&[(JSON, openapi::of::<T>())])
    }

    /// Declares a body of type `T`, as JSON or as TOML.
    pub fn body_or_toml<T: JsonSchema>(&mut self) -> &mut Self {
        let toml = |media| (media, SCHEMA_TEXT);
        self.accepts(&[(JSON, openapi::of::<T>()), toml("application/toml"), toml("text/x-toml")])
    }

    pub fn accepts(&mut self, accepts: &[Accepted]) -> &mut Self {
        self.accepts = accepts.to_vec();
        self
    }

    /// Declares that the [`Raw`] answer is JSON of type `T`.
    pub fn gives<T: JsonSchema>(&mut self) -> &mut Self {
        self.gives_as(JSON, openapi::of::<T>())
    }

    pub fn gives_as(&mut self, media: &'static str, shape: Shape) -> &mut Self {
        self.gives = (media, shape);
        self
    }

    pub fn parses_by_line(&mut self) -> &mut Self {
        self.parses_by_line = true;
        self
    }

    pub fn hands_over(&mut self) -> &mut Self {
        self.hands_over = true;
        self
    }

    /// Honours `Folkmoot-Lock`. The handler must make its writes on `req.node`.
    pub fn honours_locks(&mut self) -> &mut Self {
        self.honours_locks = true;
        self
    }

    /// The operation keeps or ends a lease, so it does not wait for the session's clock.
    pub fn urgent(&mut self) -> &mut Self {
        self.is_urgent = true;
        self
    }

    /// Like [`Operation::hands_over`], and never waits for the session's clock.
    pub fn hands_over_at_once(&mut self) -> &mut Self {
        self.urgent().hands_over()
    }

    /// A node serves the operation even before it has the data of its cluster. Its answer must not depend on documents.
    pub fn without_data(&mut self) -> &mut Self {
        self.needs_data = false;
        self
    }

    pub fn without_session(&mut self) -> &mut Self {
        self.session = false;
        self
    }

    /// Adds problems of this operation. [`Operation::all_problems`] adds the problems that follow from its parameters,
    /// its body and its path.
    pub fn problems(&mut self, problems: &[Kind]) -> &mut Self {
        self.problems_of(&[problems])
    }

    /// Adds problems that the operation shares with others.
    pub fn problems_of(&mut self, groups: &[&[Kind]]) -> &mut Self {
        self.problems.extend(groups.iter().copied().flatten());
        self
    }
}

/// An `async fn` that takes the request. As a second argument it may take the body, a JSON object.
pub(crate) trait Handler<Body, T, K>: Copy + Send + Sync + 'static {
    const BODY: Option<Shape>;

    fn handle(self, req: ApiRequest) -> BoxFuture<'static, Result<Response, Problem>>;
}

impl<F, R, T, K> Handler<(), T, K> for F
where
    F: Fn(ApiRequest) -> R + Copy + Send + Sync + 'static,
    R: Future<Output = HandlerResult<T>> + Send,
    T: Answer<K>,
{
    const BODY: Option<Shape> = None;

    fn handle(self, req: ApiRequest) -> BoxFuture<'static, Result<Response, Problem>> {
        Box::pin(async move { Ok(self(req.clone()).await?.respond(&req)) })
    }
}

impl<F, R, B, T, K> Handler<(B,), T, K> for F
where
    F: Fn(ApiRequest, B) -> R + Copy + Send + Sync + 'static,
    R: Future<Output = HandlerResult<T>> + Send,
    B: DeserializeOwned + JsonSchema,
    T: Answer<K>,
{
    const BODY: Option<Shape> = Some(openapi::of::<B>());

    fn handle(self, req: ApiRequest) -> BoxFuture<'static, Result<Response, Problem>> {
        Box::pin(async move {
            let body = req.json()?;
            Ok(self(req.clone(), body).await?.respond(&req))
        })
    }
}

/// The answer of a handler that succeeded. `Kind` keeps the implementation for a type of another crate apart from the
/// one for all JSON types.
pub(crate) trait Answer<Kind = ()> {
    /// The schema of the answer in the API's description.
    const SHAPE: Shape;

    fn respond(self, req: &ParsedRequest) -> Response;
}

/// A JSON answer. If [`Operation::session`] is true, the clock in the answer covers all writes that this node has.
impl<T: Serialize + JsonSchema> Answer for T {
    const SHAPE: Shape = openapi::of::<T>();

    fn respond(self, req: &ParsedRequest) -> Response {
        let clock = if req.operation.session { req.clock_now() } else { req.clock.clone() };
        answer(&clock, &self).0
    }
}

/// The answer to a write.
impl Answer<Receipt> for Receipt {
    const SHAPE: Shape = openapi::of::<folkmoot_contract::Receipt>();

    fn respond(self, req: &ParsedRequest) -> Response {
        req.written_with(self, |receipt| receipt).0
    }
}

/// Marks the answer to a `POST` that has changed nothing. If memory is short, the node refuses it like a `GET`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OnlyRead;

/// An answer that the handler built itself. [`Operation::gives`] declares its type.
pub(crate) struct Raw(pub Response);

impl Answer for Raw {
    const SHAPE: Shape = OBJECT;

    fn respond(self, _: &ParsedRequest) -> Response {
        self.0
    }
}

impl fmt::Debug for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.method, self.path)
    }
}

pub(crate) type ApiRequest = Arc<ParsedRequest>;

/// A request that is ready for its handler: its parameters are valid, and its body has arrived.
pub(crate) struct ParsedRequest {
    operation: &'static Operation,
    pub node: Node,
    pub api: Arc<Api>,
    pub caller: Caller,
    /// The address of the client, if it is not on the host of this node.
    pub remote: Option<IpAddr>,
    pub params: Params,
    pub headers: HeaderMap,
    /// The clock that the client sent with this request.
    pub clock: SessionToken,
    /// The body, if the operation takes one.
    body: Option<Received>,
    pub turn: RequestPermit,
    /// Set if the client asks for another protocol on this connection.
    pub upgrade: Option<OnUpgrade>,
    path: Vec<String>,
}

impl ParsedRequest {
    /// The name of this node, if the client runs on its host.
    pub fn own_node(&self) -> Option<&str> {
        (self.remote.is_none() && !is_forwarded(&self.headers)).then(|| self.node.name())
    }

    /// The first name in the path.
    pub fn name(&self) -> &str {
        self.path.first().map_or("", String::as_str)
    }

    /// The second name in the path.
    pub fn second_name(&self) -> &str {
        self.path.get(1).map_or("", String::as_str)
    }

    pub fn address(&self) -> Result<Address, Problem> {
        Ok(Address::new(self.name(), self.second_name())?)
    }

    /// How durable the write must be before it is acknowledged.
    pub fn durability(&self) -> Durability {
        self.params.durability(&DURABILITY).unwrap_or_default()
    }

    /// The body, a JSON object.
    pub fn json<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        self.received()?.object()
    }

    /// Builds a custom answer to a write. The function `body` turns the receipt into the body of the answer.
    pub fn written_with<T: Serialize>(
        &self,
        receipt: Receipt,
        body: impl FnOnce(folkmoot_contract::Receipt) -> T,
    ) -> Raw {
        answer_with_clock(&self.clock_with(&receipt.token), |clock| body(wire::receipt(receipt, clock)))
    }

    pub fn received(&self) -> Result<&Received, Problem> {
        let missing = || Problem::new(Kind::Internal, "this operation takes no body: this is a bug");
        self.body.as_ref().ok_or_else(missing)
    }

    /// Call this before the request waits for other nodes. The request gives back its permit for local work, so that
    /// another request can use this permit.
    pub async fn wait_for_others(&self) -> Result<(), Problem> {
        self.turn.enter(&self.api.pools.others).await
    }

    /// Like [`ParsedRequest::wait_for_others`], for an [urgent](Operation::urgent) request about a task or a VM. Its
    /// holder may have moved to a node that lacks the document. "Not found" would end the holder's attempts, so only
    /// then does the request wait for its session.
    pub async fn wait_for_document(&self, is_here: impl FnOnce() -> bool) -> Result<(), Problem> {
        self.wait_for_others().await?;
        if !self.clock.is_empty() && !is_here() {
            self.node.wait_for(&self.clock, Duration::from_millis(WAIT_MS_DEFAULT)).await?;
        }
        Ok(())
    }

    /// Like [`ParsedRequest::wait_for_others`], for a request with a `wait_ms`. Refuses a `wait_ms` that is too large.
    pub async fn wait(&self, wait_ms: u64) -> Result<Duration, Problem> {
        if wait_ms > WAIT_MS_MAX {
            let detail = format!(
                "a request can wait for at most {} s with `--wait` (`wait_ms`). To wait longer, repeat the request. \
                 For a lock, repeat it with the same `--request` (`request`)",
                WAIT_MS_MAX / 1_000
            );
            return Err(Problem::new(Kind::BadParameter, detail));
        }
        // The metrics count a request only at its end. `folkmoot chaos` must know earlier that its command has come.
        tracing::debug!(target: "folkmoot::waits", wait_ms, "a request may wait");
        let pools = &self.api.pools;
        self.turn.enter(if wait_ms == 0 { &pools.others } else { &pools.long_polls }).await?;
        Ok(Duration::from_millis(wait_ms))
    }

    /// For a read that has no session. Other reads under a lock wait before their handler runs.
    pub async fn wait_for_earlier_holders(&self) -> Result<(), Problem> {
        wait_for_earlier_holders(&self.api, &self.turn, &self.headers, Duration::from_millis(WAIT_MS_DEFAULT)).await
    }

    /// True if the client has closed its connection.
    pub async fn client_left(&self) -> bool {
        self.turn.client_left().await
    }

    /// Call this after the request has got a lease. Runs `undo` if the client will not get the answer: it has
    /// disconnected, or its token has become invalid during the wait.
    pub async fn undo_if_left(&self, undo: impl Future<Output = ()> + Send + 'static) -> Result<(), Problem> {
        if let Err(problem) = self.caller.check_current(&self.node) {
            // Spawn a Tokio task, because this request is cancelled when the connection closes.
            let _ = tokio::spawn(undo).await;
            return Err(problem);
        }
        self.turn.undo_if_left(undo).await;
        Ok(())
    }

    /// Returns the session's clock, advanced to cover all writes that this node has. Covering only the returned
    /// documents is not enough, because an answer also shows which documents do not exist.
    pub fn clock_now(&self) -> SessionToken {
        let mut seen = self.node.token();
        // An action, such as the claim of a task, has no receipt that names its writes.
        if !self.operation.is_read() {
            seen.merge(&self.node.written_token());
        }
        self.clock_with(&seen)
    }

    /// Returns the session's clock, advanced to cover `seen`.
    pub fn clock_with(&self, seen: &SessionToken) -> SessionToken {
        let mut clock = self.clock.clone();
        clock.merge(seen);
        self.node.compact(&mut clock);
        clock
    }
}

impl Operation {
    fn is_read(&self) -> bool {
        self.method == Method::GET || matches!(self.permission, Permission::Needs(Role::Read, _))
    }

    /// True if the operation waits for the writes that the marks in `Folkmoot-Lock` name.
    pub fn reads_under_locks(&self) -> bool {
        self.session && self.needs_data && self.is_read()
    }

    pub fn all_parameters(&self) -> Vec<&'static Parameter> {
        let session: &[&'static Parameter] = if self.session { &[&CONSISTENCY, &WAIT_MS] } else { &[] };
        // An operation may have its own version of a parameter.
        let is_said = |parameter: &&&'static Parameter| self.parameters.iter().any(|said| said.name == parameter.name);
        self.parameters.iter().chain(session.iter().filter(|parameter| !is_said(parameter))).copied().collect()
    }

    /// Every kind of problem that the operation may answer with.
    pub fn all_problems(&self) -> BTreeSet<Kind> {
        let durable = self.parameters.iter().any(|parameter| matches!(parameter.takes, Takes::Durability));
        let implied: [(bool, &[Kind]); 7] = [
            (true, ANY),
            (durable, OF_DURABLE_WRITES),
            (durable, OF_WRITES),
            (self.honours_locks, OF_LOCKED_WRITES),
            (!self.accepts.is_empty(), OF_BODIES),
            (self.path.contains('{'), &[Kind::BadName]),
            (self.session, &[Kind::Behind]),
        ];
        let implied = implied.into_iter().filter_map(|(applies, kinds)| applies.then_some(kinds));
        implied.flatten().chain(&self.problems).chain(self.key_use.problems()).copied().collect()
    }

    pub async fn serve(
        &'static self,
        api: &Arc<Api>,
        caller: Caller,
        remote: Option<IpAddr>,
        turn: RequestPermit,
        request: Request,
    ) -> HandlerResult<Response> {
        let outcome = lazy_timeout(self.time_max, pin!(self.run(api, caller, remote, turn, request))).await;
        let outcome = outcome.unwrap_or_else(|| {
            let detail = format!(
                "no answer within {} s. A write may have been applied. If it had an idempotency key, repeat it with \
                 the same key. Otherwise read before you repeat it",
                self.time_max.as_secs()
            );
            Err(Problem::new(Kind::TimedOut, detail))
        });
        self.held(outcome?, &api.pools)
    }

    async fn run(
        &'static self,
        api: &Arc<Api>,
        caller: Caller,
        remote: Option<IpAddr>,
        turn: RequestPermit,
        request: Request,
    ) -> HandlerResult<Response> {
        let (parts, body) = request.into_parts();
        let path = captured(self.path, parts.uri.path())?;
        self.permission.check(&caller, &path)?;
        super::condition::check_known(&self.method, &parts.headers, self.headers)?;
        let clock = clock_of(&parts.headers)?;
        let params = match parts.uri.query() {
            None => Params::parse(None, &[])?,
            query => Params::parse(query, &self.all_parameters())?,
        };
        if self.needs_data && api.node.lacks_data().is_some() {
            // The holder of a lease has no time to lose, and must ask another node.
            let wait_ms = if self.is_urgent { 0 } else { params.integer(&WAIT_MS).unwrap_or(DATA_WAIT_MS) };
            turn.enter(&api.pools.long_polls).await?;
            wait_for_data(&api.node, Duration::from_millis(wait_ms)).await?;
            turn.leave();
        }
        let has_clock = parts.headers.contains_key(CLOCK);
        if self.session && !self.is_urgent && params.text(&CONSISTENCY) != Some("local") {
            let mut wait = Duration::from_millis(params.integer(&WAIT_MS).unwrap_or(WAIT_MS_DEFAULT));
            // The locks come first, so that a client does not give up its session in vain.
            if parts.headers.contains_key(LOCKS) && self.reads_under_locks() {
                let start = Instant::now();
                Box::pin(wait_for_earlier_holders(api, &turn, &parts.headers, wait)).await?;
                wait = wait.saturating_sub(start.elapsed());
            }
            if has_clock && !satisfies(api.node.data(), &clock) {
                turn.enter(&api.pools.long_polls).await?;
                api.node.wait_for(&clock, wait).await?;
                turn.leave();
            }
        }
        let is_small = is_small_write(&self.method, self.path, &body);
        let body = match &self.accepts[..] {
            [] => None,
            accepts => Some(body::receive(&parts.headers, body, accepts, &api.pools.bodies).await?),
        };
        // The request of a tool comes from the body of an MCP request, whose share it must not wait for.
        let body = match body {
            Some(body) if !turn.is_of_tool() && (body.media == JSON || !self.parses_by_line) => {
                Some(body.with_room(&api.node, self.copies_of_body(&params, &parts.headers)).await?)
            }
            body => body,
        };
        let durability = params.durability(&DURABILITY);
        check_replicas(&api.node, durability)?;
        // A decision has its own token.
        let takes_locks = self.honours_locks && durability != Some(Durability::Quorum);
        let locks = if takes_locks { locks_of(&api.node, &parts.headers)? } else { None };
        // Take the permit last. A request must not hold it while waiting for a clock or for a slow client.
        match durability {
            _ if health::is_check(self.path) => {}
            Some(Durability::Replicas(_)) => turn.enter(&api.pools.others).await?,
            _ if locks.is_some() => turn.enter(&api.pools.others).await?,
            _ if self.method == Method::GET => turn.enter(&api.pools.reads).await?,
            _ if is_small => turn.enter_part(&api.pools.work, Some(&api.pools.small_writes)).await?,
            _ if writes_documents(self.path) => turn.enter_part(&api.pools.work, Some(&api.pools.large_writes)).await?,
            _ => turn.enter(&api.pools.work).await?,
        }
        // A client can delay its body or wait for a clock, to act after its token was revoked.
        caller.check_current(&api.node)?;
        let is_under_lock = locks.is_some();
        let author = if self.method == Method::GET { None } else { caller.author() };
        let node = with_requester(&api.node, Requester { locks, author, ..caller.requester() });
        let confirming = is_under_lock.then(|| Box::new(node.data().clone()));
        let node = if self.hands_over && has_clock { with_session(&node, clock.clone()) } else { node };
        let headers = parts.headers;
        let upgrade = parts.extensions.get().cloned();
        let mut seen = clock.clone();
        let asked = ParsedRequest {
            operation: self,
            node,
            api: api.clone(),
            caller,
            remote,
            params,
            headers,
            clock,
            body,
            turn,
            upgrade,
            path,
        };
        let mut outcome = match idempotency::is_repeatable(&asked.headers) {
            true => Box::pin(self.handle_with_key(asked)).await,
            false => (self.handler)(Arc::new(asked)).await,
        };
        if let Some(node) = confirming.filter(|_| outcome.is_ok())
            && let Err(error) = Box::pin(node.confirm_writes()).await
        {
            outcome = Err(error.into());
        }
        // Refusals such as "not found" show the state too. The next node must not show an older one.
        outcome.map_err(|problem| {
            if !(self.session && problem.shows_unseen_state()) {
                return problem;
            }
            seen.merge(&api.node.token());
            api.node.compact(&mut seen);
            problem.seen(seen)
        })
    }

    /// How many trees of the size of its body a request can have at once.
    fn copies_of_body(&self, params: &Params, headers: &HeaderMap) -> usize {
        let is_put = self.method == Method::PUT && self.path == DOCUMENT_ROUTE;
        let compares = params.flag(&DIFF) || headers.contains_key(header::IF_MATCH);
        if is_put && !compares { trees::COPIES_OF_PUT } else { trees::COPIES_MAX }
    }

    /// Reserves memory for a large answer until the client has read it. Health checks and answers to writes are sent
    /// even if no memory is left.
    fn held(&self, mut response: Response, pools: &RequestLimits) -> Result<Response, Problem> {
        let len = response.body().size_hint().exact().and_then(|len| usize::try_from(len).ok()).unwrap_or(0);
        if len <= SMALL_ANSWER_BYTES || response.extensions().get::<Arc<Share>>().is_some() {
            return Ok(response);
        }
        let is_read = self.method == Method::GET || response.extensions().get::<OnlyRead>().is_some();
        match pools.answers.take(len) {
            Some(share) => _ = response.extensions_mut().insert(Arc::new(share)),
            None if is_read && !health::is_check(self.path) => {
                let detail = format!(
                    "the answer has {} MiB, but slow clients occupy the memory for large answers: try again, or \
                     request less",
                    len.div_ceil(1 << 20)
                );
                return Err(Problem::new(Kind::Busy, detail));
            }
            None => {}
        }
        Ok(response)
    }
}

/// Waits up to `wait` until the node has the data of its cluster, and refuses the request otherwise.
pub(crate) async fn wait_for_data(node: &Node, wait: Duration) -> Result<(), Problem> {
    if node.lacks_data().is_some() {
        // Without the box, the future of every request would be as large as this one.
        let _ = Box::pin(tokio::time::timeout(wait, node.ready())).await;
    }
    Ok(node.data().check_has_data()?)
}

fn check_replicas(node: &Node, durability: Option<Durability>) -> Result<(), Problem> {
    let checked = node.cluster().check_replicas(durability.unwrap_or_default());
    checked.map_err(|error| Problem::new(Kind::BadParameter, error.to_string()).with("parameter", DURABILITY.name))
}

/// A JSON answer that moves the session's clock to `clock`.
pub(crate) fn answer(clock: &SessionToken, body: &impl Serialize) -> Raw {
    answer_with_clock(clock, |_| body)
}

/// Like [`answer`], for a body that contains the clock. `body` gets its text.
pub(crate) fn answer_with_clock<T: Serialize>(clock: &SessionToken, body: impl FnOnce(&str) -> T) -> Raw {
    answer_with_json(clock, |clock| Verbatim::default().to_json(&body(clock)))
}

/// Like [`answer_with_clock`], for a caller that serializes the body itself.
pub(crate) fn answer_with_json(clock: &SessionToken, json: impl FnOnce(&str) -> Vec<u8>) -> Raw {
    let clock_text = clock.to_string();
    let mut response = Response::new(Body::from(json(&clock_text)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    insert_clock(response.headers_mut(), clock, &clock_text);
    Raw(response)
}

/// Adds the session's clock to an answer, unless the answer has one.
pub(crate) fn with_clock(mut response: Response, clock: &SessionToken) -> Response {
    if !response.headers().contains_key(&CLOCK) {
        insert_clock(response.headers_mut(), clock, &clock.to_string());
    }
    response
}

fn insert_clock(headers: &mut HeaderMap, clock: &SessionToken, text: &str) {
    // A token is printable ASCII by construction.
    if let Ok(value) = HeaderValue::from_str(text) {
        headers.insert(CLOCK, value);
    }
    if let Some(dropped) = clock.dropped() {
        headers.insert(CLOCK_DROPPED, HeaderValue::from_static(dropped.name()));
    }
}

/// Reads the clock of the session. Without the header, the session has seen nothing.
pub(crate) fn clock_of(headers: &HeaderMap) -> Result<SessionToken, Problem> {
    let mut values = headers.get_all(&CLOCK).iter();
    let Some(value) = values.next() else { return Ok(SessionToken::default()) };
    let refuse = |what: &str| {
        Problem::new(Kind::BadClock, format!("{what}: send the Folkmoot-Clock of the last answer unchanged"))
    };
    if values.next().is_some() {
        return Err(refuse("the clock is given twice"));
    }
    if value.len() > CLOCK_BYTES_MAX {
        return Err(refuse(&format!("the clock is longer than {CLOCK_BYTES_MAX} bytes")));
    }
    let text = value.to_str().map_err(|_| refuse("the clock has bytes that are not ASCII"))?;
    // An empty header counts as no header.
    if text.is_empty() { Ok(SessionToken::default()) } else { text.parse().map_err(bad_clock) }
}

/// Reads the locks under which the request writes.
fn locks_of(node: &Node, headers: &HeaderMap) -> Result<Option<Arc<RequestLocks>>, Problem> {
    marks_of(headers).map_or(Ok(None), |marks| RequestLocks::parse(node.data(), &marks).map_err(bad_marks))
}

/// Refuses a read if this node lacks writes of the earlier holders of its locks, even after `wait`.
async fn wait_for_earlier_holders(
    api: &Api,
    turn: &RequestPermit,
    headers: &HeaderMap,
    wait: Duration,
) -> Result<(), Problem> {
    let Some(marks) = marks_of(headers) else { return Ok(()) };
    let node = api.node.data();
    let marks = node.parse_marks(&marks).map_err(bad_marks)?;
    if node.first_unreadable(&marks).is_some() {
        turn.enter(&api.pools.long_polls).await?;
        let waited = node.wait_for_earlier_holders(&marks, wait).await;
        waited.map_err(|behind| Problem::from(behind).with(UNDER_LOCK, true))?;
        turn.leave();
    }
    Ok(())
}

fn marks_of(headers: &HeaderMap) -> Option<String> {
    let values = Vec::from_iter(headers.get_all(LOCKS).iter().map(|it| String::from_utf8_lossy(it.as_bytes())));
    (!values.is_empty()).then(|| values.join(","))
}

fn bad_marks(error: ParseError) -> Problem {
    Problem::new(Kind::BadParameter, format!("Folkmoot-Lock: {error}; nothing was written"))
}

/// Extracts and decodes the path parameters. The router has already checked that `path` matches `template`.
fn captured(template: &str, path: &str) -> Result<Vec<String>, Problem> {
    let mut pieces = Vec::new();
    let mut rest = path;
    for segment in template.split('/') {
        let (piece, after) = match segment.starts_with("{*") {
            true => (rest, ""),
            false => rest.split_once('/').unwrap_or((rest, "")),
        };
        rest = after;
        if segment.starts_with('{') {
            let text = decoded(piece, false).ok_or_else(|| {
                Problem::new(Kind::BadName, "the path has percent-escapes that are not UTF-8: encode it as UTF-8")
            })?;
            pieces.push(text);
        }
    }
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::routes::operations;
    use super::*;
    use crate::test_server::Server;

    /// The operations that a node serves before it has any data: probes, the status, keys, members and recovery. MCP
    /// and the WebSocket refuse each tool and each subscription by itself.
    const WITHOUT_DATA: &str = "health readiness metrics describe readCa logIn logOut issueTicket withdrawWait \
        readCluster readLag readTrends listPeers listReplicas listAlerts listAlertRules openGate leave \
        block unblock shiftClock invite readClusterKey rotateClusterKey readVoters recoverVoters \
        listCheckpoints readCheckpoint verifyCheckpoint exportCheckpoint \
        mcp openSocket summarizeSockets readDelivery";

    #[tokio::test]
    async fn a_node_without_data_refuses_all_operations_but_those_of_its_operator() {
        let server = Server::without_data().await;
        let check = async |operation: &Operation| {
            let fill = |segment| if str::starts_with(segment, '{') { "a" } else { segment };
            let path = operation.path.split('/').map(fill).collect::<Vec<_>>().join("/");
            let answer = server.json(operation.method.as_str(), &path, json!({})).await;
            let is_refused = String::from_utf8_lossy(&answer.body).contains("refuses reads and writes");
            assert_eq!(is_refused, !WITHOUT_DATA.split(' ').any(|id| id == operation.id), "{operation:?}");
            if is_refused {
                answer.problem("not-ready");
                assert_eq!(answer.value()["applied"], false, "{operation:?}");
            }
        };
        futures::future::join_all(operations().map(check)).await;
    }

    #[tokio::test]
    async fn a_plain_request_creates_no_unrelated_document_in_a_reserved_collection() {
        let server = Server::start().await;
        let item = json!({ "title": "milk" });
        let detail = server.json("PUT", "/v1/docs/tasks/buy-milk", item).await.problem("does-not-fit");
        assert!(detail.contains("`my-tasks`"), "{detail}");
        server.get("/v1/docs/tasks/buy-milk").await.problem("not-found");
    }

    #[test]
    fn paths_are_taken_apart_before_they_are_decoded() {
        let template = "/v1/docs/{collection}/{*id}";
        assert_eq!(captured(template, "/v1/docs/vms/a/b%2Fc//d+e").unwrap(), ["vms", "a/b/c//d+e"]);
        assert_eq!(captured("/v1/docs/{collection}", "/v1/docs/v%6ds").unwrap(), ["vms"]);
        assert_eq!(captured("/healthz", "/healthz").unwrap(), [""; 0]);
        assert!(captured(template, "/v1/docs/vms/%ff").is_err());
        assert!(captured(template, "/v1/docs/vms/%2").is_err());
    }
}
