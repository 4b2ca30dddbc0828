//! A client for programs that keep running while nodes and networks fail. docs/data/clients.md has its promises.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::tasks::{Task, TaskSpec};
use folkmoot_contract::{
    Document, Listing, NearestQuery, Neighbours, ProblemKind, Receipt, Search, Subscribe, TaskPushed,
};
use futures_util::stream::BoxStream;
use reqwest::Method;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use super::address::{Address, encode, path, query, segment};
use super::closing::FlushOnDrop;
use super::documents::with_etag;
use super::nodes::{Nodes, Request};
use super::results::Results;
use super::retry::locked;
use super::subscription::{changes, events};
use super::updates;
use super::writes::Writes;
use super::{
    Answer, Backoff, Body, Change, Client, Pending, Priority, RequestOptions, SessionError, Subscription, WriteOptions,
};

/// The limits and timeouts of a [`Session`].
#[derive(Debug, Clone, Copy)]
pub struct SessionOptions {
    /// The number of writes that can wait for a node.
    pub queue_max: usize,
    /// The time to wait for a node that has everything that the session has read or written, while other nodes answer.
    /// Later writes wait meanwhile. For fewer errors, choose more than a restart of a node takes.
    pub failover_wait: Duration,
    /// If true, the session continues with older data after `failover_wait`, and logs a warning. By default, the call
    /// fails with [`SessionError::Behind`].
    pub stale_reads: bool,
    /// The time to wait for one answer. The default is the maximum, and is longer than the timeouts of a node.
    pub timeout: Duration,
    /// The pauses after all nodes have failed.
    pub backoff: Backoff,
}

impl Default for SessionOptions {
    fn default() -> Self {
        let failover_wait = Duration::from_secs(5);
        let timeout = Duration::from_secs(45);
        Self { queue_max: 1_000, failover_wait, stale_reads: false, timeout, backoff: Backoff::default() }
    }
}

/// Queues writes while no node answers, repeats them without duplicates, and keeps subscriptions alive. At any node, it
/// reads its own writes, and never an older state than it has read before.
///
/// Each write method adds the write to the queue at once. Await its [`Pending`] result to learn that a node has
/// saved the write. Clones share the queue.
///
/// Await [`Session::close`] before your program ends. The drop of the last clone cannot report an error: it blocks while
/// a node takes the queued writes, and logs a warning if none has answered for 2 s.
#[derive(Debug, Clone)]
pub struct Session {
    pub(super) nodes: Arc<Nodes>,
    pub(super) writes: Writes,
    results: Results,
    pub(super) priority: Priority,
    _flush: Arc<FlushOnDrop>,
}

impl Client {
    /// Starts a session with the nodes of this client.
    pub fn session(&self, options: SessionOptions) -> Session {
        let nodes = Arc::new(Nodes::new(self, options));
        let writes = Writes::start(nodes.clone());
        Session {
            _flush: Arc::new(FlushOnDrop(writes.clone())),
            writes,
            results: Results::start(nodes.clone()),
            nodes,
            priority: Priority::Normal,
        }
    }
}

impl Session {
    /// Returns a clone whose writes have this priority in the shared queue. Writes of one document keep their order.
    pub fn with_priority(&self, priority: Priority) -> Self {
        Self { priority, ..self.clone() }
    }

    /// Reads a document with its ETag. Returns `None` if it does not exist.
    pub async fn get(&self, address: &Address) -> Result<Option<Document>, SessionError> {
        self.read(path(address)).await
    }

    /// Like [`Session::get`], but first asks the voters for the newest values of the quorum fields.
    pub async fn get_decided(&self, address: &Address) -> Result<Option<Document>, SessionError> {
        self.read(path(address) + "?consistency=quorum").await
    }

    async fn read(&self, path: String) -> Result<Option<Document>, SessionError> {
        match self.nodes.ask(&Request::get(path)).await {
            Ok(answer) => Ok(Some(with_etag(parse(&answer)?, answer))),
            Err(error) if error.kind() == Some(ProblemKind::NotFound) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads the documents that match a search, page by page. Logs the warning of the node, if any.
    pub fn find(&self, collection: &str, search: &Search) -> BoxStream<'static, Result<Document, SessionError>> {
        let nodes = self.nodes.clone();
        let mut parameters = json!(search);
        let path = format!("/v1/docs/{}", encode(collection, false));
        Box::pin(async_stream::try_stream! {
            loop {
                let request = Request::get(format!("{path}{}", query(&parameters)));
                let answer = nodes.ask(&request).await?;
                let page = parse_page(&answer)?;
                for document in page.items {
                    yield document;
                }
                let Some(next) = page.next else { break };
                parameters["after"] = next.into();
            }
        })
    }

    /// Finds the documents whose embeddings are most similar to a vector.
    pub async fn nearest(&self, collection: &str, query: &NearestQuery) -> Result<Neighbours, SessionError> {
        let path = format!("/v1/nearest/{}", encode(collection, false));
        parse(&self.request(Method::POST, &path, Some(Body::json(json!(query)))).await?)
    }

    /// Creates a document. It is refused with `precondition-failed` if the node has the document already.
    pub fn create(
        &self,
        address: &Address,
        fields: Map<String, Value>,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        let request = RequestOptions { create_only: true, ..options.request.clone() };
        self.put(address, fields, &WriteOptions { request, ..options.clone() })
    }

    /// Reads a document, lets `change` edit its fields, and writes only the leaves that differ, if there are any. If
    /// the document has changed at that node meanwhile, `change` runs again. Returns the new fields.
    ///
    /// Only that node checks for such a change, so updates at two nodes can both succeed. That is why a change of a
    /// counter is refused with `does-not-fit`: use [`Session::incr`].
    ///
    /// The update takes its place among the writes at this call, so it sees the earlier ones. But it runs only while
    /// you poll it. **Await, spawn or drop it before you wait for a later write of the document or for
    /// [`Session::flush`],** because they wait for the update. If you drop it, a write that it has queued stays queued.
    pub fn update<F: FnMut(&mut Map<String, Value>)>(
        &self,
        address: &Address,
        change: F,
        options: &WriteOptions,
    ) -> impl Future<Output = Result<Map<String, Value>, SessionError>> + use<F> {
        let place = self.writes.begin_update(path(address), self.priority);
        let nodes = self.nodes.clone();
        let address = address.clone();
        let options = WriteOptions { upsert: false, diff: false, ..options.clone() };
        async move { updates::run(&nodes, place?, &address, change, options).await }
    }

    /// Writes every field of a document, and removes the others. To change some fields, use [`Session::update`].
    pub fn put(
        &self,
        address: &Address,
        fields: Map<String, Value>,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        self.change(Method::PUT, address, Some(Body::json(Value::Object(fields))), options)
    }

    /// Applies edits, such as `Edit::incr("restarts", 1)`, in order.
    pub fn edit(
        &self,
        address: &Address,
        edits: Vec<Edit>,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        self.patch(address, Body::edits(edits)?, options)
    }

    /// Adds `by` to a counter. The increments of all nodes add up. Creates the document if it is missing.
    pub fn incr(
        &self,
        address: &Address,
        field: &str,
        by: i64,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        self.edit(address, vec![Edit::incr(field, by)], &options.with_upsert(true))
    }

    /// Adds an element to a set, which keeps the elements of all nodes. Creates the document if it is missing.
    pub fn add(
        &self,
        address: &Address,
        field: &str,
        element: impl serde::Serialize,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        self.edit(address, vec![Edit::add(field, element)], &options.with_upsert(true))
    }

    /// Removes an element from a set, unless another node adds it concurrently. A missing document is `not-found`.
    pub fn remove(
        &self,
        address: &Address,
        field: &str,
        element: impl serde::Serialize,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        self.edit(address, vec![Edit::remove(field, element)], &options.with_upsert(false))
    }

    /// Applies a merge patch, a JSON Patch or a list of operations to a document.
    ///
    /// With the durability `quorum`, it changes quorum fields, and a `test` in a JSON Patch makes it a compare-and-set.
    /// Such a patch is never repeated, and does not wait for the end of a partition.
    pub fn patch(
        &self,
        address: &Address,
        patch: Body,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        self.change(Method::PATCH, address, Some(patch), options)
    }

    /// Deletes a document.
    pub fn delete(&self, address: &Address, options: &WriteOptions) -> Result<Pending<Receipt>, SessionError> {
        self.change(Method::DELETE, address, None, options)
    }

    /// Adds a task to a queue. The write is queued like any other.
    pub fn push(&self, queue: &str, spec: &TaskSpec) -> Result<Pending<TaskPushed>, SessionError> {
        self.enqueue(Method::POST, &format!("/v1/queues/{}", segment(queue)?), Some(Body::json(json!(spec))))
    }

    /// Waits until a task is done, has failed for good, or is cancelled, also through an outage. Check its `state`.
    ///
    /// It also waits for a task that has not reached the node, and so for a wrong id. Drop the future to stop waiting.
    pub async fn finished_task(&self, id: &str) -> Result<Task, SessionError> {
        self.results.wait_for(id).await
    }

    /// Cancels a pending task at once. A worker that has the task learns of it at its next renewal.
    pub async fn cancel_task(&self, id: &str) -> Result<Task, SessionError> {
        parse(&self.request(Method::POST, &format!("/v1/tasks/{}/cancel", segment(id)?), None).await?)
    }

    /// Yields `Enter` for each document under `prefix`, such as `vms` or `vms/eu-`, then `Synced`, then each change.
    pub fn subscribe(&self, prefix: &str, filter: Option<&str>) -> Subscription<Change> {
        let prefix = Some(prefix.to_owned());
        let filter = filter.map(str::to_owned);
        changes(self.events(Subscribe { kind: "docs".to_owned(), prefix, filter, ..Subscribe::default() }))
    }

    /// Like [`Session::subscribe`], but `Synced` comes again after each group of changes. Only at that event do your
    /// documents show one state of a node, with whole transactions.
    pub fn subscribe_with_marks(&self, prefix: &str, filter: Option<&str>) -> Subscription<Change> {
        let prefix = Some(prefix.to_owned());
        let filter = filter.map(str::to_owned);
        changes(self.events(Subscribe { kind: "docs".to_owned(), prefix, filter, marks: true, ..Subscribe::default() }))
    }

    /// Yields the raw events of any subscription. docs/data/websocket.md describes them. You must handle `gap`.
    pub fn events(&self, subscribe: Subscribe) -> Subscription<Value> {
        events(self.nodes.clone(), subscribe)
    }

    /// Sends any request of the HTTP API now. It is not queued, and is applied at most once.
    pub async fn request(&self, method: Method, path: &str, body: Option<Body>) -> Result<Answer, SessionError> {
        self.nodes.ask(&Request { method, path: path.to_owned(), body, options: RequestOptions::default() }).await
    }

    /// Queues any request that takes an idempotency key, such as `POST /v1/batch`.
    pub fn write(&self, method: Method, path: &str, body: Option<Body>) -> Result<Pending<Value>, SessionError> {
        self.enqueue(method, path, body)
    }

    pub(super) fn enqueue<T>(
        &self,
        method: Method,
        path: &str,
        body: Option<Body>,
    ) -> Result<Pending<T>, SessionError> {
        self.writes
            .add(Request { method, path: path.to_owned(), body, options: RequestOptions::default() }, self.priority)
    }

    /// Forgets what the session has read and written, so that any node can answer again. Call this after
    /// [`SessionError::Behind`] if older data is better than none. Later reads may miss your earlier writes.
    pub fn reset(&self) {
        locked(&self.nodes.session_clock).reset(None);
    }

    /// The number of writes and updates that have no result yet.
    pub fn queued(&self) -> usize {
        self.writes.queued()
    }

    /// Waits until each queued write and each update has its result.
    pub async fn flush(&self) {
        self.writes.flush().await;
    }

    fn change(
        &self,
        method: Method,
        address: &Address,
        body: Option<Body>,
        options: &WriteOptions,
    ) -> Result<Pending<Receipt>, SessionError> {
        self.writes
            .add(Request { method, path: options.path(address), body, options: options.request.clone() }, self.priority)
    }
}

pub(super) fn parse<T: DeserializeOwned>(answer: &Answer) -> Result<T, SessionError> {
    let malformed = |error| SessionError::Invalid(format!("cannot understand the answer: {error}"));
    serde_json::from_slice(&answer.body).map_err(malformed)
}

/// A node warns if it has left out documents, for example because the filter failed for them.
pub(super) fn parse_page(answer: &Answer) -> Result<Listing, SessionError> {
    let page: Listing = parse(answer)?;
    if let Some(warning) = &page.findings.warning {
        tracing::warn!("{warning}");
    }
    Ok(page)
}
