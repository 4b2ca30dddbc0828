//! What a node or a client provides to the handles. Users never see this module.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_contract::base::address::Address;
use folkmoot_contract::base::edit::Edit;
use folkmoot_contract::base::keeper::NotRenewed;
use folkmoot_contract::base::task_state::TaskState;
use folkmoot_contract::base::tasks::{QueueChange, Task, TaskSpec};
use folkmoot_contract::{Coverage, Durability, Group, IdempotencyKey, QueueCancel, QueueCancelled};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use json_patch::Patch;
use serde_json::{Map, Value as Json};

use crate::background::{Caller, InFlight, Operation, detached};
pub use crate::lock::lock_marks;
use crate::{Claim, CollectionEvent, Error, FencingToken, Handle, LockOptions, Query, WorkOptions, Written};

/// The result of a call on a backend.
pub type Reply<'a, T> = BoxFuture<'a, Result<T, Error>>;
/// The fields of a document.
pub type Fields = Map<String, Json>;
/// The paths of the objects that a write stores as one value each. Each begins with the name of a field.
pub type Indivisible = Vec<Vec<String>>;
/// Returns the current name of a field, which the schema may have renamed.
pub type CurrentName<'a> = &'a dyn Fn(&str) -> String;
/// Computes the patch of an update from the stored fields.
pub type PlanUpdate<'a> = &'a mut (dyn FnMut(&Fields, CurrentName<'_>) -> Result<(Patch, Indivisible), Error> + Send);

/// An embedded node, or a session with remote ones.
pub trait Backend: Send + Sync {
    /// The id of the node, or the first address of the client.
    fn name(&self) -> String;

    /// The releases and withdrawals that run in the background.
    fn cleanups(&self) -> InFlight;

    /// Completes when an embedded node begins to shut down, or has stopped. Returns the error for its callers.
    fn stopping(&self) -> BoxFuture<'_, Error> {
        Box::pin(std::future::pending())
    }

    /// The shutdown of an embedded node waits a moment for the drop of this value. Each guard has one, and so has each
    /// request for a guard.
    fn delay_shutdown(&self) -> Option<Operation> {
        None
    }

    /// Completes when the writes that have begun so far have their results.
    fn pending_writes(&self) -> BoxFuture<'_, ()>;

    /// Reads a document.
    fn read(&self, address: Address) -> Reply<'_, Option<Stored>>;

    /// Changes a document.
    fn write(&self, address: Address, write: Write, durability: Durability) -> Reply<'_, Written>;

    /// Reads a document and applies the patch of `plan`. Starts again if the document has changed in between.
    fn update<'a>(&'a self, address: Address, plan: PlanUpdate<'a>, durability: Durability) -> Reply<'a, Written>;

    /// Returns the page of a query that follows `after`.
    fn search<'a>(&'a self, collection: &'a str, query: &'a Query, after: Option<String>) -> Reply<'a, SearchPage>;

    /// Returns the documents of a query with their ids, from all pages.
    fn find<'a>(&'a self, collection: &'a str, mut query: Query) -> Reply<'a, Vec<(String, Fields)>> {
        Box::pin(async move {
            let mut found = Vec::new();
            let mut after = None;
            let limit = query.limit.unwrap_or(usize::MAX);
            while found.len() < limit {
                query.limit = Some(limit - found.len());
                let page = self.search(collection, &query, after).await?;
                page.log_warning(collection);
                found.extend(page.items);
                if let (Some(at), Some(coverage)) = (&mut query.at, page.coverage) {
                    coverage.pin(at);
                }
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
            Ok(found)
        })
    }

    /// Returns all documents with their ids.
    fn list<'a>(&'a self, collection: &'a str) -> Reply<'a, Vec<(String, Fields)>> {
        self.find(collection, Query::default())
    }

    /// Streams the documents that match, and then their changes. The stream ends only after an error.
    fn watch(&self, collection: &str, filter: &str) -> BoxStream<'static, Result<CollectionEvent<Fields>, Error>>;

    /// Waits for a lock. When `caller` leaves, it withdraws the request and returns soon, possibly with a grant.
    fn acquire<'a>(&'a self, name: &'a str, options: &'a LockOptions, caller: Caller) -> Reply<'a, Grant>;

    /// Asks a quorum for the state of a lock.
    fn read_lock<'a>(&'a self, name: &'a str) -> Reply<'a, folkmoot_contract::LockView>;

    /// Adds a task to a queue, and returns its id.
    fn push<'a>(&'a self, queue: &'a str, spec: &'a TaskSpec) -> Reply<'a, String>;

    /// Counts the tasks of a queue.
    fn depth<'a>(&'a self, queue: &'a str) -> Reply<'a, BTreeMap<TaskState, u64>>;

    /// Changes the settings of a queue.
    fn set_queue<'a>(&'a self, queue: &'a str, change: QueueChange) -> Reply<'a, ()>;

    /// Cancels one page of the tasks of a queue.
    fn cancel_tasks<'a>(&'a self, queue: &'a str, request: &'a QueueCancel) -> Reply<'a, QueueCancelled>;

    /// Waits at most `wait`, which is a few seconds, for a task of `queue` or of the `others`. It treats `caller` as
    /// [`Backend::acquire`] does.
    fn claim<'a>(
        &'a self,
        queue: &'a str,
        others: &'a [String],
        options: &'a WorkOptions,
        wait: Duration,
        caller: Caller,
    ) -> Reply<'a, NextTask>;
}

/// Makes the handle of a backend.
pub fn handle(backend: impl Backend + 'static) -> Handle {
    Handle(Arc::new(backend))
}

/// A document as it was read.
#[derive(Debug)]
pub struct Stored {
    /// The value of each field.
    pub fields: Fields,
    /// The fields whose time to live has passed.
    pub expired: Vec<String>,
}

/// One page of the results of a query.
#[derive(Debug)]
pub struct SearchPage {
    /// The documents with their ids.
    pub items: Vec<(String, Fields)>,
    /// The value of `after` for the next page. `None` on the last page.
    pub next: Option<String>,
    /// The counts, if the query has `count_by`.
    pub groups: Option<Vec<Group>>,
    /// Says what the node has left out, or what looks like a mistake in the query.
    pub warning: Option<String>,
    /// Present if the query is about the past.
    pub coverage: Option<Coverage>,
}

impl SearchPage {
    pub(crate) fn log_warning(&self, collection: &str) {
        if let Some(warning) = &self.warning {
            tracing::warn!(collection, "{warning}");
        }
    }
}

/// A change of one document.
#[derive(Debug)]
pub enum Write {
    /// Sets all fields, and creates the document if it is missing.
    Put(Fields, Indivisible),
    /// Like `Put`, but fails if the document exists.
    Create(Fields, Indivisible),
    /// Edits a document that exists.
    Edit(Vec<Edit>),
    /// Edits a document, and creates it if it is missing. A repeat with the same key changes nothing.
    Upsert(Vec<Edit>, Indivisible, Option<IdempotencyKey>),
    /// Deletes a document that exists.
    Delete,
}

/// A lock or a task that the voters have granted.
#[derive(Debug)]
pub struct Grant {
    /// The fencing token.
    pub token: FencingToken,
    /// The end of the lease, as a `boot_time`.
    pub expires: Duration,
    /// True if the node may lack writes of earlier holders.
    pub writes_may_be_missing: bool,
    /// Names the grant of a lock in the writes under it. `None` if the grant protects no writes.
    pub mark: Option<String>,
    /// Renews and ends the lease.
    pub leased: Arc<dyn Leased>,
}

/// A task that the voters have given to a worker.
#[derive(Debug)]
pub struct ClaimedTask {
    /// The task after the claim.
    pub task: Task,
    /// The result of each prerequisite, by its id.
    pub results: BTreeMap<String, Json>,
    /// Its lease.
    pub grant: Grant,
}

/// Runs a request for one particular task to its end, and returns the guard. It is safe to cancel.
pub async fn guard_claim(
    handle: Handle,
    lease: Duration,
    request: impl Future<Output = Result<ClaimedTask, Error>> + Send + 'static,
) -> Result<Claim, Error> {
    let backend = handle.0.clone();
    let claim = detached(&*handle.0, |_| async move { Ok(Claim::keep(backend, request.await?, lease)) }).await?;
    Ok(claim.delivered())
}

/// The answer to a request for a task.
#[derive(Debug)]
pub enum NextTask {
    /// The worker has this task.
    Claimed(Box<ClaimedTask>),
    /// No task is ready.
    Nothing,
    /// The worker is drained. The text says how it gets tasks again.
    Drained(String),
}

/// The task that a worker asks for with its report.
#[derive(Debug, Clone)]
pub struct WantedTask {
    /// The first queue of the worker.
    pub queue: String,
    /// Its further queues.
    pub others: Vec<String>,
    /// Its name and its lease.
    pub options: WorkOptions,
}

/// The requests about one grant.
pub trait Leased: Debug + Send + Sync {
    /// Asks once for a renewal.
    fn renew(&self) -> BoxFuture<'_, Result<Renewal, NotRenewed>>;

    /// Completes if the backend learns between two renewals that the task must be cancelled.
    fn cancelled(&self) -> BoxFuture<'_, ()> {
        Box::pin(std::future::pending())
    }

    /// Asks once for the end of the lease. With `warns`, the next holder is told that writes may be missing.
    fn end(&self, end: End, warns: bool) -> Reply<'_, ()>;

    /// Like [`Leased::end`]. The report of a success or a failure also claims the next task, if one is ready.
    fn end_and_claim<'a>(&'a self, end: End, warns: bool, wanted: &'a WantedTask) -> Reply<'a, Option<ClaimedTask>>;

    /// Reports that the work on the task has begun.
    fn start(&self) -> Reply<'_, ()>;

    /// Reports the progress of the task.
    fn progress(&self, progress: Json) -> Reply<'_, ()>;
}

/// The answer to a renewal.
#[derive(Debug, Clone, Copy)]
pub struct Renewal {
    /// The fencing token. That of an offline task can change after a partition.
    pub token: FencingToken,
    /// True if somebody wants the task cancelled.
    pub is_cancelled: bool,
    /// True if a node has renewed the lease without a quorum.
    pub is_provisional: bool,
}

/// How a lease ends. A lock knows only the first three ways.
#[derive(Debug, Clone)]
pub enum End {
    /// The caller has never seen the grant, so a warning about missing writes stays for the next holder.
    Unused,
    /// Releases the lock, or gives the task back without counting the attempt.
    Release,
    /// Like `Release`, and ends the lock's warning about missing writes.
    ReleaseAndDismissWarning,
    /// The task is done, and has this result.
    Done(Json),
    /// The attempt has failed.
    Failed {
        /// The cause, for people.
        error: String,
        /// If false, the task fails for good.
        retry: bool,
    },
    /// The worker has stopped because the task must be cancelled.
    Cancelled,
}
