//! [`DataNode`], the internal handle through which this layer and the layers above read and write documents, and the
//! state that it shares.

use std::fmt;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use folkmoot_contract::{CheckpointView, LACKS_DATA};
use folkmoot_core::clock::{NodeId, ReplicaId};
use folkmoot_core::conflict::Conflict;
use folkmoot_core::engine::Now;
use folkmoot_core::engine::session::SessionToken;
use folkmoot_fleet::capacity::EscrowAccounts;
use folkmoot_fleet::tasks::offline::OfflineState;
use folkmoot_fleet::tasks::queue_index::QueueIndex;
use folkmoot_fleet::upkeep::UpkeepState;
use folkmoot_handles::background::InFlight;
use futures::future::BoxFuture;
use serde_json::Value as Json;
use tokio::time::Interval;

use super::advisor::{Advisor, TrainingLock};
use super::conflicts::{ConflictTracker, Conflicts};
use super::filtered::{Routers, WatchSessions};
use super::find::SharedSearchState;
use super::idempotency::{IdempotentRequest, KeyBudget, KeyRetention};
use super::marks::CopyBudget;
use super::past::History;
use super::past::SiblingAuthors;
use super::plan_queues::PlanQueues;
use super::requester::Requester;
use super::schemas::Schemas;
use super::shared_reads::SharedReads;
use super::snapshot::SharedRules;
use super::write::{DocumentWrite, OpenCommitGroup, UpdateLocks};
use crate::Broken;
#[cfg(doc)]
use crate::Node;
use crate::runtime::driver::ConflictListener;
use crate::runtime::handle::Runtime;
use crate::runtime::replica_lock::ReplicaReadGuard;
use crate::runtime::supervisor::Supervisor;
use crate::store::DataDir;

/// The internal handle of a node: its runtime, and the operations on its documents. Every public handle and background
/// task builds on one. Unlike a [`Node`], it does not keep the node running.
#[derive(Clone)]
pub struct DataNode {
    pub(crate) inner: Arc<Runtime>,
    pub(crate) state: Arc<DataState>,
    /// Set in the handle of one request that has an idempotency key.
    pub(super) keyed: Option<Arc<IdempotentRequest>>,
    /// Set in the handle of one request that has a session token. The next holder of the request's lock or task waits
    /// for the writes of this session.
    pub(super) session: Option<Arc<SessionToken>>,
    /// Who has sent the request, in the handle of one request.
    pub(crate) requester: Requester,
}

/// What the data layer keeps in memory outside the replica, such as the queues of writes, the filtered watches and the
/// caches of searches. All clones of a [`DataNode`] share it.
pub(crate) struct DataState {
    pub plan_queues: PlanQueues,
    pub conflicts: ConflictTracker,
    /// Weak, because the directory must be unlocked when the node has stopped.
    pub dir: Weak<DataDir>,
    /// Locked while a background task saves its own state (a `StateFile`) to a file. The data directory stays locked
    /// for that time.
    pub saving: Arc<tokio::sync::Mutex<()>>,
    pub filtered: WatchSessions,
    pub tables: UpkeepState,
    /// The writes of typed collections and queues that have no result yet. A release waits for them.
    pub pending_writes: InFlight,
    /// The releases and withdrawals that dropped guards and futures have left. A shutdown waits for them.
    pub cleanups: InFlight,
    /// The guards of locks and tasks, and the requests for them. A shutdown waits a moment for their end.
    pub guards: InFlight,
    /// Tells the guards that a shutdown has begun, while the node can still release their leases.
    pub is_shutting_down: tokio::sync::watch::Sender<bool>,
    pub(super) open_group: OpenCommitGroup,
    pub(super) update_locks: UpdateLocks,
    pub(super) training: TrainingLock,
    pub(super) idempotency: KeyBudget,
    pub(super) searches: SharedSearchState,
    pub(super) rules: SharedRules,
    pub(super) copy_budget: CopyBudget,
    pub(super) shared_reads: SharedReads,
    pub(super) sibling_authors: SiblingAuthors,
    pub(super) routers: Routers,
    /// Workflows get these three from their [`Host`](folkmoot_fleet::Host).
    pub(super) queue_index: Mutex<QueueIndex>,
    pub(super) offline: Mutex<OfflineState>,
    pub(super) accounts: EscrowAccounts<Instant>,
    pub(super) hooks: UpperLayerHooks,
}

/// The callbacks through which the data layer uses checkpoints and the shared knowledge of agents. These belong to
/// higher layers, which the data layer must not import, so the builder passes the callbacks in.
pub(crate) struct UpperLayerHooks {
    /// Finds a checkpoint by its id, because a request about the past can name its time by a checkpoint.
    pub find_checkpoint: FindCheckpoint,
    /// Further writes for the transaction that resolves a conflict with a value.
    pub resolution_writes: fn(&Conflict, &Json) -> Vec<DocumentWrite>,
}

pub(crate) type FindCheckpoint = Box<dyn Fn(String) -> BoxFuture<'static, Option<CheckpointView>> + Send + Sync>;

impl DataState {
    pub fn new(key_retention: KeyRetention, hooks: UpperLayerHooks, dir: Weak<DataDir>) -> Arc<Self> {
        let idempotency = KeyBudget::new(key_retention);
        Arc::new(Self {
            plan_queues: PlanQueues::default(),
            tables: UpkeepState::default(),
            pending_writes: InFlight::default(),
            cleanups: InFlight::default(),
            guards: InFlight::default(),
            is_shutting_down: tokio::sync::watch::Sender::new(false),
            conflicts: ConflictTracker::default(),
            dir,
            saving: Arc::default(),
            filtered: WatchSessions::default(),
            open_group: OpenCommitGroup::default(),
            update_locks: UpdateLocks::default(),
            training: TrainingLock::default(),
            idempotency,
            searches: SharedSearchState::default(),
            rules: SharedRules::default(),
            copy_budget: CopyBudget::default(),
            shared_reads: SharedReads::default(),
            sibling_authors: SiblingAuthors::default(),
            routers: Routers::on_this_runtime(),
            queue_index: Mutex::default(),
            offline: Mutex::default(),
            accounts: EscrowAccounts::default(),
            hooks,
        })
    }

    pub fn conflict_listener(self: Arc<Self>) -> ConflictListener {
        Box::new(move |runtime, event, conflict, replica| self.conflicts.on_conflict(runtime, event, conflict, replica))
    }
}

impl DataNode {
    pub(crate) fn new(inner: Arc<Runtime>, state: Arc<DataState>) -> Self {
        Self { inner, state, keyed: None, session: None, requester: Requester::default() }
    }

    /// The same node, for the writes of another request or of none.
    pub(crate) fn with_request(&self, keyed: Option<IdempotentRequest>) -> Self {
        Self {
            inner: self.inner.clone(),
            state: self.state.clone(),
            keyed: keyed.map(Arc::new),
            session: self.session.clone(),
            requester: self.requester.clone(),
        }
    }

    /// Stores the id of the item that this request creates, so that a repeat gets the same id. Call this before the
    /// write. Does nothing if the request has no key.
    pub(crate) fn record_created_id(&self, id: &str) {
        self.keyed.iter().for_each(|keyed| keyed.set_created_id(id));
    }

    pub(crate) fn with_session(&self, session: SessionToken) -> Self {
        Self { session: Some(Arc::new(session)), ..self.clone() }
    }

    /// The sender of the request that this handle serves.
    pub fn requester(&self) -> &Requester {
        &self.requester
    }

    pub(crate) fn with_requester(&self, requester: Requester) -> Self {
        Self { requester, ..self.clone() }
    }

    /// Starts tasks and threads that belong to this node.
    pub fn supervisor(&self) -> &Supervisor {
        &self.inner.supervisor
    }

    pub(crate) fn id(&self) -> NodeId {
        self.inner.id.node
    }

    pub(crate) fn replica(&self) -> ReplicaId {
        self.inner.id
    }

    pub(crate) fn name(&self) -> &str {
        &self.inner.name
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.inner.io.net.as_ref().map(crate::net::TransportHandle::addresses).unwrap_or_default()
    }

    pub(crate) fn now(&self) -> Now {
        self.inner.now()
    }

    pub(crate) fn wall_ms(&self) -> u64 {
        self.now().wall_ms
    }

    pub(crate) fn lacks_data(&self) -> Option<&'static str> {
        (!self.inner.has_data.load(Ordering::Relaxed)).then_some(LACKS_DATA)
    }

    /// Fails until this node has the data of its cluster. Its empty state would pass for the cluster's, and a program
    /// that creates a missing document would then overrule the real one.
    pub fn check_has_data(&self) -> Result<(), Broken> {
        if self.lacks_data().is_some() { Err(Broken::no_data()) } else { Ok(()) }
    }

    /// Locks the replica to read data for a caller. Fails if the node is broken, or has no data yet.
    #[track_caller]
    pub(crate) fn read_data(&self) -> Result<ReplicaReadGuard<'_>, Broken> {
        let replica = self.inner.replica.read_intact()?;
        self.check_has_data()?;
        Ok(replica)
    }

    pub(crate) async fn stopping(&self) {
        self.inner.until_stopping().await;
    }

    /// Waits for the next tick. Returns false once the node stops.
    pub(crate) async fn tick(&self, due: &mut Interval) -> bool {
        self.inner.tick(due).await
    }
}

/// The public handles of this layer.
impl DataNode {
    /// See [`Node::schemas`].
    pub(crate) fn schemas(&self) -> Schemas {
        Schemas { node: self.clone() }
    }

    /// See [`Node::conflicts`].
    pub(crate) fn conflicts(&self) -> Conflicts {
        Conflicts { node: self.clone() }
    }

    /// See [`Node::history`].
    pub(crate) fn history(&self) -> History {
        History { node: self.clone() }
    }

    /// See [`Node::advisor`].
    pub(crate) fn advisor(&self) -> Advisor {
        Advisor { node: self.clone() }
    }
}

impl fmt::Debug for DataNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}
