//! [`Node`], the handle through which programs use a node. It owns the running node, and passes each call to the layer
//! that does the work.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::NearestQuery;
use folkmoot_contract::base::error::Error;
use folkmoot_core::clock::{NodeId, ReplicaId};
use folkmoot_core::document::{Address, AddressError};
use folkmoot_core::query::Filter;
use folkmoot_fleet::capacity;
use folkmoot_fleet::repeats::Ticket;
use folkmoot_handles::Handle;
use folkmoot_handles::backend::lock_marks;
use futures::stream::BoxStream;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value as Json};
use tokio::sync::OnceCell;

use crate::cluster::leave::hand_over_vote;
use crate::data::DataNode;
use crate::data::idempotency::{IdempotentRequest, write_once};
use crate::data::import::{import_document, import_together};
use crate::data::requester::Requester;
use crate::fleet::embedded;
use crate::monitoring::Monitor;
use crate::runtime::startup::RunError;
use crate::runtime::stop::{RuntimeOwner, STEP_WAIT};
use crate::{
    AccessTokens, Advisor, Agents, Alerts, Audit, Behind, Broken, Cache, Capacities, Change, Chaos, Checkpoints,
    Cluster, Collection, Conflicts, DocumentWrite, Durability, FilterEvents, FindError, Found, History, IdempotencyKey,
    ImportError, Instances, Keys, Knowledge, Listed, Lock, Messages, Metric, Nearest, Paging, Partitions, Position,
    Query, Queue, Quorum, Read, Receipt, Replicas, Schemas, Services, SessionToken, Tasks, Vms, WatchError, WatchEvent,
    Workers, WriteError, net,
};

/// A shutdown gives the holders of locks and tasks this long to stop their work and drop their guards.
const GUARD_WAIT: Duration = Duration::from_secs(1);
/// A shutdown waits this long for the releases of dropped guards. Without a quorum, they would take much longer.
const CLEANUP_WAIT: Duration = Duration::from_secs(2);

/// A running node. Cloning is cheap. The node runs until [`Node::shutdown`], or until its last clone is dropped.
///
/// That drop blocks the thread until the accepted writes are on the disk and the data directory is free: usually some
/// milliseconds, and at most 10 s. A new node can start on the same directory at once. Tasks, threads and ports end a
/// moment later, if the tokio runtime still runs or has ended. A new node waits for these ports. Prefer
/// [`Node::shutdown`]: it does not block, tells you whether everything was saved, and ships the last changes to the
/// destination of the checkpoints.
///
/// Handles, watches and lock guards do not keep the node running. After the shutdown or the drop, reads, writes and
/// waits fail, watches end, and the guard of a lock or a task reports it as lost.
#[derive(Clone)]
pub struct Node {
    parts: Arc<NodeInner>,
    /// Set in the handle of one request to the API. See [`with_requester`] and [`with_idempotency_key`].
    request_handle: Option<DataNode>,
}

/// What all clones of a [`Node`] share. When the last clone is dropped, `owner` stops the node.
struct NodeInner {
    data: DataNode,
    /// Holds the handles of all layers, and not only the state of monitoring.
    monitor: Arc<Monitor>,
    owner: RuntimeOwner,
    /// The result of [`Node::shutdown`].
    stopped: OnceCell<Result<(), RunError>>,
}

impl Node {
    pub(crate) fn new(monitor: Arc<Monitor>, owner: RuntimeOwner) -> Self {
        let parts = NodeInner { data: monitor.node.clone(), monitor, owner, stopped: OnceCell::new() };
        Self { parts: Arc::new(parts), request_handle: None }
    }

    /// The node as its inner layers see it. The server and the program pass it to the free functions of this crate,
    /// which are not part of the public API.
    #[doc(hidden)]
    pub fn data(&self) -> &DataNode {
        self.request_handle.as_ref().unwrap_or(&self.parts.data)
    }

    pub(crate) fn monitor(&self) -> &Arc<Monitor> {
        &self.parts.monitor
    }

    /// The id of this node. It stays the same as long as the node keeps its data directory.
    pub fn id(&self) -> NodeId {
        self.data().id()
    }

    /// The id of the current replica. Each start of the node creates a new replica.
    pub fn replica(&self) -> ReplicaId {
        self.data().replica()
    }

    /// The human-readable name of this node.
    pub fn name(&self) -> &str {
        self.data().name()
    }

    /// The addresses where peers can reach this node, as multiaddrs that end in the node's id. These are the advertised
    /// addresses. Without any, they are those that it listens on, and those at which peers have reached it.
    pub fn addresses(&self) -> Vec<String> {
        self.data().addresses()
    }

    /// The addresses that this node listens on, as multiaddrs that end in the node's id.
    pub fn listen_addresses(&self) -> Vec<String> {
        self.data().inner.io.net.as_ref().map(net::TransportHandle::listen_addresses).unwrap_or_default()
    }

    /// The time of this node's clock, in milliseconds since 1970. It includes the offset that a test has set.
    #[doc(hidden)]
    pub fn wall_ms(&self) -> u64 {
        self.data().wall_ms()
    }

    /// Shortens a session token. An entry is removed if every member already has the writes that it covers. If the
    /// token is still too long, it drops the oldest writes: see [`SessionToken::dropped`].
    pub fn compact(&self, token: &mut SessionToken) {
        let inner = &self.data().inner;
        inner.replica.read().sessions().shorten_token(token, &inner.stable.read());
    }

    /// Returns an explanation while a new or rebuilt node does not have the data of its cluster yet. Until it has,
    /// reads, writes and watches fail with [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable).
    pub fn lacks_data(&self) -> Option<&'static str> {
        self.data().lacks_data()
    }

    /// Waits until this node has the data of its cluster. A node that has had the data before is ready even while it
    /// is cut off. [`Builder::start`](crate::Builder::start) waits for the same, but only for a limited time.
    ///
    /// Fails if the cluster refuses the node, or if the node stops. You can safely drop the future.
    pub async fn ready(&self) -> Result<(), RunError> {
        self.monitor().members.ready().await
    }

    /// The reasons why this node should not get requests yet. Empty if it is ready.
    pub fn readiness(&self) -> Vec<String> {
        self.monitor().members.readiness()
    }

    /// True if this node is ready, or if only its disk keeps it from being ready.
    #[doc(hidden)]
    pub fn serves_reads(&self) -> bool {
        let trouble = self.data().inner.storage_trouble().map(|trouble| trouble.to_string());
        self.readiness().into_iter().all(|reason| Some(reason) == trouble)
    }

    /// All metrics in a fixed order. Metrics with the same name are next to each other.
    pub fn metrics(&self) -> Vec<Metric> {
        self.monitor().metrics()
    }

    /// Returns when the node was told to stop, has left, or is [broken](Node::broken).
    pub async fn stopping(&self) {
        self.data().stopping().await;
    }

    /// Returns when a bug has stopped this node. Reads, writes, waits and watches then fail. Call [`Node::shutdown`],
    /// and start a new node on the same data directory. Also returns after a shutdown: see [`Broken::is_bug`].
    pub async fn broken(&self) -> Broken {
        self.data().supervisor().until_broken().await
    }

    /// Stops the node within 10 s. Refuses new writes, and sends the already accepted writes to the disk and to the
    /// neighbours. Afterwards all watches and waits have ended, and reads and writes fail. Further calls return the
    /// same result. If you drop the future, the node stays partly stopped, and the next call finishes the stop.
    ///
    /// A voter first hands its vote to another member, if one can take it. That takes a second or two, and at most 5 s.
    /// A node that is only dropped keeps its vote.
    ///
    /// Fails if the disk may lack some writes, because it has failed or the node is broken. The node has stopped all
    /// the same. Writes that it has confirmed as saved are safe, unless the error says that the store is damaged.
    ///
    /// Before all this, it ends [`Queue::work`] and [`Lock::run`], and the guards of locks and tasks report them as
    /// lost. It waits up to 1 s for the guards to be dropped, and up to 2 s for their releases, which cost a task no
    /// attempt. A guard that you keep is not released, because your work may still run, so its lease runs out.
    pub async fn shutdown(&self) -> Result<(), RunError> {
        self.parts.stopped.get_or_init(|| self.stop()).await.clone()
    }

    async fn stop(&self) -> Result<(), RunError> {
        let DataNode { inner, state, .. } = self.data();
        // The guards still need the node for their releases.
        state.is_shutting_down.send_replace(true);
        if tokio::time::timeout(GUARD_WAIT, state.guards.clone().wait_with_successors()).await.is_err() {
            tracing::warn!("a guard outlives the shutdown: its lock or task stays taken until its lease ends");
        }
        if tokio::time::timeout(CLEANUP_WAIT, state.cleanups.clone().wait_with_successors()).await.is_err() {
            tracing::warn!("a release outlasts the shutdown: its lock or task may stay until its lease ends");
        }
        let shipped_by = tokio::time::Instant::now() + STEP_WAIT;
        // The flush comes first, so that no note is saved after this wait.
        let notes = tokio::time::timeout(STEP_WAIT, async { drop(state.saving.lock().await) });
        let (saved, _, ()) = tokio::join!(biased; inner.flush_before_stop(), notes, hand_over_vote(self.data()));
        let _ = tokio::time::timeout_at(shipped_by, self.checkpoints().wait_for_last_shipment()).await;
        self.parts.owner.close().await;
        inner.supervisor.check_no_bug()?;
        saved
    }
}

/// Documents.
impl Node {
    /// The collections, locks and queues of this node, for code that also runs with a client.
    pub fn handle(&self) -> Handle {
        embedded::handle(self.data())
    }

    /// The documents of a collection as values of the type `T`. Fails if the name is not valid.
    pub fn collection<T: Serialize + DeserializeOwned>(&self, name: &str) -> Result<Collection<T>, Error> {
        self.handle().collection(name)
    }

    /// Reads a document as this node knows it. No other node is asked. It never waits, so under a lock of another node,
    /// read through [`Node::collection`].
    pub fn read(&self, address: &Address) -> Result<Read, Broken> {
        self.data().read(address)
    }

    /// Lists the documents of a collection whose ids start with `prefix`. The list is sorted by id and starts after the
    /// id `after`. It has at most `limit` documents, and fewer if they are large. If there may be more documents, the
    /// second result is the value of `after` for the next page.
    pub fn list(&self, collection: &str, prefix: &str, after: Option<&str>, limit: usize) -> Result<Listed, Broken> {
        self.data().list(collection, prefix, after, limit)
    }

    /// A token for all writes at this node that another member may still lack. A session that reads a list depends on
    /// all of these writes, because it also learns which documents are not in the list.
    pub fn token(&self) -> SessionToken {
        self.data().token()
    }

    /// A token for all writes of this node since its start. They count as the session's own writes.
    pub fn written_token(&self) -> SessionToken {
        self.data().written_token()
    }

    /// Waits up to `wait` until this node has everything that the session has seen.
    ///
    /// To never go back in time, merge the token of each read and each write into one, and wait for it before you use
    /// another node, or this one after a restart. If you cannot wait any longer, begin again with an empty token.
    ///
    /// If the writes could be lost, the node then asks the other members, which can take up to 2 s more. See
    /// [`Behind::surviving`].
    pub async fn wait_for(&self, token: &SessionToken, wait: Duration) -> Result<(), Behind> {
        self.data().wait_for(token, wait).await
    }

    /// Writes all documents or none. Returns when `durability` is reached. Refuses writes that the
    /// built-in collections do not allow.
    pub async fn write(&self, writes: Vec<DocumentWrite>, durability: Durability) -> Result<Receipt, Error> {
        self.data().check_replicas(durability)?;
        Ok(self.data().write(writes, durability).await?)
    }

    /// Like [`Node::write`], but accepts a schema or a policy that deletes documents, or affects many of them.
    #[doc(hidden)]
    pub async fn write_forced(
        &self,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Receipt, WriteError> {
        self.data().write_forced(writes, durability).await
    }

    /// Like [`Node::write`], but you can safely repeat the call with the same key and the same writes. A repeat changes
    /// nothing. It waits until the first write has reached `durability`, and returns its receipt.
    ///
    /// Another node recognises the repeat only if it has received the first write. Keys expire: see
    /// [`KeyRetention`](crate::KeyRetention).
    pub async fn write_once(
        &self,
        key: &IdempotencyKey,
        writes: Vec<DocumentWrite>,
        durability: Durability,
    ) -> Result<Receipt, Error> {
        self.data().check_replicas(durability)?;
        Ok(write_once(self.data(), key, writes, durability).await?)
    }

    /// Imports one exported document, and returns the names of the fields that differ from the backup. The document is
    /// in memory when this returns. To wait for the disk, call [`Node::write`] with an empty list.
    #[doc(hidden)]
    pub async fn import(&self, address: &Address, exported: Map<String, Json>) -> Result<Vec<String>, ImportError> {
        match address.collection() {
            capacity::COLLECTION => self.capacity().import(address.id(), &exported).await.map(|()| Vec::new()),
            _ => import_document(self.data(), address, exported).await,
        }
    }

    /// Like [`Node::import`], for many documents in one write. Those that have `None` must be imported one by one.
    #[doc(hidden)]
    pub async fn import_together(&self, documents: &[(Address, Map<String, Json>)]) -> Vec<Option<Vec<String>>> {
        import_together(self.data(), documents).await
    }

    /// Finds one page of documents in a collection. The search stops if you drop the future.
    ///
    /// No document is on two pages. A document that matches from the first page to the last is on exactly one page.
    /// The returned values of each document match the filter.
    #[doc(hidden)]
    pub async fn find(&self, collection: &str, query: &Query, paging: Paging) -> Result<Found, FindError> {
        self.data().find(collection, query, paging).await
    }

    /// Finds the documents with the highest cosine similarity to a vector, or to the vector of a text. The search
    /// stops if you drop the future.
    ///
    /// The result is the same as that of a comparison with every document. It includes all writes that this node had
    /// before the call. Each score belongs to the returned state of its document.
    pub async fn nearest(&self, collection: &str, query: NearestQuery) -> Result<Nearest, Error> {
        self.data().prepare_read(lock_marks()).await?;
        Ok(self.knowledge().nearest(collection, query).await?)
    }

    /// Watches documents whose `collection/id` starts with `prefix`. The watch starts after the position `since`, or
    /// now if `since` is `None`. The stream ends only if the reader was too slow and missed changes, or if the node has
    /// stopped. A new watch from the last position then returns the error.
    ///
    /// In all watches, a star stands for any text, as in `jobs/*/state`. After a leading `=`, it stands for itself.
    pub fn watch(&self, prefix: &str, since: Option<Position>) -> Result<BoxStream<'static, Change>, Error> {
        Ok(self.data().watch(prefix, since)?)
    }

    /// Like [`Node::watch`]. If `conflicts` is true, the stream also reports conflicts that begin or end in these
    /// documents.
    pub fn watch_all(
        &self,
        prefix: &str,
        since: Option<Position>,
        conflicts: bool,
    ) -> Result<BoxStream<'static, WatchEvent>, Error> {
        Ok(self.data().watch_all(prefix, since, conflicts)?)
    }

    /// Watches the documents that match a filter. `prefix` is a collection such as `vms`, or the start of names such as
    /// `vms/eu-`. With `since`, the watch continues after this event of an earlier watch with the same arguments.
    #[doc(hidden)]
    pub fn watch_where(
        &self,
        prefix: &str,
        filter: Filter,
        since: Option<Position>,
    ) -> Result<FilterEvents, WatchError> {
        self.data().watch_where(prefix, filter, since)
    }

    /// Like [`Node::watch_where`], but the event `Synced` comes again after each group of changes. Only at that event
    /// do your documents show one state of the node, with whole transactions.
    #[doc(hidden)]
    pub fn watch_with_marks(
        &self,
        prefix: &str,
        filter: Filter,
        since: Option<Position>,
    ) -> Result<FilterEvents, WatchError> {
        self.data().watch_with_marks(prefix, filter, since)
    }

    /// The position of the latest change. A watch from this position reports all later changes.
    pub fn newest_position(&self) -> Position {
        self.data().newest_position()
    }
}

/// Handles.
impl Node {
    /// Reads and declares the schemas of collections.
    pub fn schemas(&self) -> Schemas {
        self.data().schemas()
    }

    /// Lists and resolves conflicts.
    pub fn conflicts(&self) -> Conflicts {
        self.data().conflicts()
    }

    /// The advisor, which recommends resolvers for conflicts.
    #[doc(hidden)]
    pub fn advisor(&self) -> Advisor {
        self.data().advisor()
    }

    /// Reads, compares and restores past states of documents.
    pub fn history(&self) -> History {
        self.data().history()
    }

    /// The members of the cluster: their state, and how they leave.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.monitor().members.with_node(self.data()), self.monitor().clone())
    }

    /// The cluster key, and the join strings that contain it.
    pub fn keys(&self) -> Keys {
        self.monitor().members.keys()
    }

    /// The voters, and the fields that only a majority of them can change.
    pub fn quorum(&self) -> Quorum {
        Quorum::of(self.data())
    }

    /// The cluster-wide lock with this name. This call does not acquire it.
    pub fn lock(&self, name: &str) -> Lock {
        self.handle().lock(name)
    }

    /// Lists and fences replicas.
    #[doc(hidden)]
    pub fn replicas(&self) -> Replicas {
        Replicas::of(self.data())
    }

    /// The access tokens of the HTTP API.
    pub fn access_tokens(&self) -> AccessTokens<'_> {
        AccessTokens::of(self.data())
    }

    /// The reports on finished network partitions.
    pub fn partitions(&self) -> Partitions {
        Partitions::of(self.data())
    }

    /// The tasks of all queues.
    pub fn tasks(&self) -> Tasks {
        Tasks::of(self.data())
    }

    /// The task queue with this name. You do not have to create it.
    pub fn queue(&self, name: &str) -> Queue {
        self.handle().queue(name)
    }

    /// Virtual machines, and the hosts that run them.
    pub fn vms(&self) -> Vms {
        Vms::of(self.data())
    }

    /// Workers, their heartbeats and their metrics.
    pub fn workers(&self) -> Workers {
        Workers::of(self.data())
    }

    /// Reserves the capacity of workers.
    pub fn capacity(&self) -> Capacities {
        Capacities::of(self.data())
    }

    /// Services and their health checks.
    pub fn services(&self) -> Services {
        self.monitor().fleet.services.with_node(self.data())
    }

    /// Registers and finds instances of services.
    pub fn instances(&self) -> Instances {
        self.monitor().fleet.instances.clone()
    }

    /// The agents that work on `task`. The task does not have to exist.
    pub fn agents(&self, task: &str) -> Agents {
        Agents::of(self.data(), task)
    }

    /// Sends and receives messages.
    pub fn messages(&self) -> Messages {
        Messages::of(self.data())
    }

    /// The shared knowledge of agents.
    pub fn knowledge(&self) -> Knowledge {
        self.monitor().fleet.knowledge.with_node(self.data())
    }

    /// The cache of tool results.
    pub fn cache(&self) -> Cache {
        self.monitor().fleet.cache.clone()
    }

    /// Writes, lists and verifies backups.
    pub fn checkpoints(&self) -> Checkpoints {
        self.monitor().checkpoints.clone()
    }

    /// The signed log of conflicts and decisions.
    #[doc(hidden)]
    pub fn audit(&self) -> Audit {
        Audit::of(self.data())
    }

    /// The alerts and the health score of this node.
    pub fn alerts(&self) -> Alerts {
        Alerts::of(self.monitor())
    }

    /// Cuts and delays links, and shifts the clock, for tests.
    pub fn chaos(&self) -> Chaos {
        Chaos::of(&self.data().inner)
    }
}

impl fmt::Debug for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.data().fmt(f)
    }
}

/// Returns a handle for one request. [`Node::write`] on this handle adds the request's record to the transaction.
/// Each `scope` has its own keys. `request` has all parts of the request that a repeat must not change.
pub fn with_idempotency_key(
    node: &Node,
    scope: &str,
    key: &IdempotencyKey,
    request: &[&[u8]],
) -> Result<Node, AddressError> {
    Ok(with_request(node, IdempotentRequest::new(scope, key, request)?))
}

/// Like [`with_idempotency_key`], for the numbered write of a client.
pub fn with_sequence_number(
    node: &Node,
    scope: &str,
    ticket: Ticket,
    number: u64,
    request: &[&[u8]],
) -> Result<Node, AddressError> {
    Ok(with_request(node, IdempotentRequest::numbered(scope, ticket, number, request)?))
}

/// Returns a handle for one request. When a lock or a task passes on through this handle, the next holder waits only
/// for the writes of `session`, instead of all writes that the node has.
pub fn with_session(node: &Node, session: SessionToken) -> Node {
    Node { parts: node.parts.clone(), request_handle: Some(node.data().with_session(session)) }
}

/// Returns a handle that reads and writes on behalf of `requester`.
pub fn with_requester(node: &Node, requester: Requester) -> Node {
    Node { parts: node.parts.clone(), request_handle: Some(node.data().with_requester(requester)) }
}

fn with_request(node: &Node, request: IdempotentRequest) -> Node {
    Node { parts: node.parts.clone(), request_handle: Some(node.data().with_request(Some(request))) }
}

#[cfg(test)]
mod collection_tests;
#[cfg(test)]
mod embedding_tests;
#[cfg(test)]
mod joining_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod typed_write_tests;
