//! One call of a tool, and its requests to the HTTP API.

use std::fmt::Debug;
use std::sync::Arc;

use folkmoot_contract::url::{encode, query};
use folkmoot_contract::{Delivery, Event};
use folkmoot_core::document::Address;
use folkmoot_core::document::address::AddressError;
use folkmoot_node::SessionToken;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use http::Method;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::leases::Leases;

/// Sends requests to the HTTP API, with the permissions of the MCP client.
pub trait Gateway: Debug + Send + Sync {
    /// Sends a request, and reads its whole answer.
    fn send(&self, request: Request) -> BoxFuture<'_, Result<Reply, Failure>>;

    /// Watches the documents under `prefix`. The first step comes at once, and has the position where the watch begins.
    fn watch(&self, prefix: String, since: Option<String>) -> BoxFuture<'_, Result<Events, Failure>>;

    /// Waits up to `wait_ms` until the work so far is delivered. A gateway with several nodes must ask each of them.
    fn delivery(&self, clock: SessionToken, wait_ms: u64) -> BoxFuture<'_, Result<Delivery, Failure>> {
        let path = format!("/v1/delivery?wait_ms={wait_ms}");
        let request =
            Request { method: Method::GET, path, body: None, clock, lock_marks: Vec::new(), allows_provisional: false };
        Box::pin(async move { self.send(request).await?.parse() })
    }
}

/// The events of a watch.
pub type Events = BoxStream<'static, Result<(Option<String>, WatchStep), Failure>>;

/// An item of [`Events`]. It comes with the position after it.
#[derive(Debug)]
pub enum WatchStep {
    /// Only the position has moved.
    Idle,
    /// A document was written or deleted.
    Change(Box<Event>),
    /// The document with this name has changed, but is too large for an event.
    TooLarge(String),
    /// The watch has lost changes.
    Gap,
}

/// A request of a tool to the HTTP API.
#[derive(Debug)]
pub struct Request {
    /// The HTTP method.
    pub method: Method,
    /// The encoded path, with its query.
    pub path: String,
    /// The JSON body, if there is one.
    pub body: Option<Value>,
    /// The node must have these writes before it answers.
    pub clock: SessionToken,
    /// The marks of the locks under which the request reads or writes.
    pub lock_marks: Vec<String>,
    /// True for the request of a worker, which a node may answer by itself if none has a quorum.
    pub allows_provisional: bool,
}

/// A successful answer.
#[derive(Debug)]
pub struct Reply {
    /// The JSON body.
    pub body: Vec<u8>,
    /// The etag of the document.
    pub etag: Option<String>,
    /// The session token after the request.
    pub clock: SessionToken,
    /// The node's warning about this answer.
    pub warning: Option<String>,
}

/// The reason why a tool failed. The agent reads the message, which says whether anything was changed.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    /// The type of the API's problem, if the API refused a request.
    pub problem: Option<String>,
    /// The text that the agent gets.
    pub message: String,
}

impl Failure {
    /// A failure with this message.
    pub fn new(message: impl Into<String>) -> Self {
        Self { problem: None, message: message.into() }
    }

    /// True if the type of the problem ends with `code`, such as `not-found`.
    pub fn is(&self, code: &str) -> bool {
        self.problem.as_deref().and_then(|problem| problem.rsplit(':').next()) == Some(code)
    }
}

impl From<AddressError> for Failure {
    fn from(error: AddressError) -> Self {
        Self::new(error.to_string())
    }
}

/// One call of a tool. Its clones share what they have seen.
#[derive(Debug, Clone)]
pub struct Call {
    gateway: Arc<dyn Gateway>,
    /// The collection of the knowledge graph.
    pub(crate) memory: String,
    /// The clock that the MCP client sent.
    clock: SessionToken,
    state: Arc<Mutex<CallState>>,
    /// The leases of the agent, if it has a connection.
    pub(crate) leases: Option<Leases>,
    /// The marks that the agent has given as an argument. Those of its leases count too.
    pub(crate) lock_marks: Vec<String>,
}

/// The clock of all answers so far, and the first warning.
#[derive(Debug, Clone, Default)]
pub(crate) struct CallState {
    pub clock: SessionToken,
    pub warning: Option<String>,
}

impl Call {
    /// Prepares a call through this gateway.
    pub fn new(gateway: Arc<dyn Gateway>, memory: &str, clock: SessionToken) -> Self {
        let state = Arc::new(Mutex::new(CallState { clock: clock.clone(), warning: None }));
        Self { gateway, memory: memory.to_owned(), clock, state, leases: None, lock_marks: Vec::new() }
    }

    /// Another call of the same client, for work in the background.
    pub(crate) fn apart(&self) -> Self {
        Self::new(self.gateway.clone(), &self.memory, SessionToken::default())
    }

    /// A reason to doubt the result, for example a node that lacks the data of its cluster.
    pub fn warning(&self) -> Option<String> {
        self.state().warning
    }

    pub(crate) fn state(&self) -> CallState {
        self.state.lock().clone()
    }

    pub(crate) fn warn(&self, warning: String) {
        self.state.lock().warning.get_or_insert(warning);
    }

    /// `parameters` become the query. Null values are left out.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str, parameters: Value) -> Result<T, Failure> {
        self.exchange(Method::GET, format!("{path}{}", query(&parameters)), None).await?.parse()
    }

    pub(crate) async fn post<T: DeserializeOwned>(&self, path: &str, body: impl Serialize) -> Result<T, Failure> {
        self.send(Method::POST, path, json!(body)).await
    }

    pub(crate) async fn send<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<T, Failure> {
        self.exchange(method, path.to_owned(), Some(body)).await?.parse()
    }

    /// Like [`Call::send`], for a claim or a request about one.
    pub(crate) async fn send_as_worker<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Value,
    ) -> Result<T, Failure> {
        let request = self.request(method, path.to_owned(), Some(body));
        self.reply_to(Request { allows_provisional: true, ..request }).await?.parse()
    }

    pub(crate) async fn exchange(&self, method: Method, path: String, body: Option<Value>) -> Result<Reply, Failure> {
        self.reply_to(self.request(method, path, body)).await
    }

    fn request(&self, method: Method, path: String, body: Option<Value>) -> Request {
        let mut lock_marks = self.lock_marks.clone();
        lock_marks.extend(self.leases.iter().flat_map(Leases::lock_marks));
        Request { method, path, body, clock: self.clock.clone(), lock_marks, allows_provisional: false }
    }

    async fn reply_to(&self, request: Request) -> Result<Reply, Failure> {
        let reply = self.gateway.send(request).await?;
        self.state.lock().clock.merge(&reply.clock);
        reply.warning.iter().for_each(|warning| self.warn(warning.clone()));
        Ok(reply)
    }

    pub(crate) async fn delivery(&self, wait_ms: u64) -> Result<Delivery, Failure> {
        self.gateway.delivery(self.clock.clone(), wait_ms).await
    }

    pub(crate) async fn watch(&self, prefix: String, since: Option<String>) -> Result<Events, Failure> {
        self.gateway.watch(prefix, since).await
    }
}

impl Reply {
    pub(crate) fn parse<T: DeserializeOwned>(&self) -> Result<T, Failure> {
        serde_json::from_slice(&self.body).map_err(|error| {
            Failure::new(format!("cannot understand the node's answer: {error}. Does the node have another version?"))
        })
    }
}

/// The path of a document below `root`, such as `/v1/docs`.
pub(crate) fn document_path(root: &str, address: &Address) -> String {
    format!("{root}/{}/{}", address.collection(), encode(address.id(), false))
}

/// Encodes a name as one segment of a path. Refuses a name that would lead to another operation.
pub(crate) fn segment(name: &str) -> Result<String, Failure> {
    match name {
        "" | "." | ".." => Err(Failure::new(format!("`{name}` is not a valid name: choose another one"))),
        _ => Ok(encode(name, false)),
    }
}
