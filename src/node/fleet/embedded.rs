//! The backend of the typed collections, locks and queues of an embedded node. The handles themselves are in
//! [`folkmoot_handles`], which the client uses too.

use std::collections::BTreeMap;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_contract::boot_clock::boot_time;
use folkmoot_contract::{QueueCancel, QueueCancelled, host_name};
use folkmoot_core::document::Address;
use folkmoot_core::query::Filter;
use folkmoot_fleet::Host;
use folkmoot_fleet::leases::{HostRenewer, LockError, NotRenewed, Renewer};
use folkmoot_fleet::tasks::{self, Ended, Hold, NextClaim, QueueChange, TaskError, TaskSpec, TaskState, check_worker};
use folkmoot_fleet::workers::automatic::ImplicitHeartbeat;
use folkmoot_handles::backend::{
    self, Backend, ClaimedTask, End, Fields, Leased, NextTask, PlanUpdate, Renewal, Reply, SearchPage, Stored,
    WantedTask, Write, lock_marks,
};
use folkmoot_handles::background::{Caller, InFlight, Operation, is_temporary, pause};
use folkmoot_handles::{CollectionEvent, Handle, LockOptions, Query, WorkOptions, Written};
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use serde_json::Value as Json;

use super::tasks::{RawQueue, Tasks};
use super::workers::record_implicit_heartbeat;
use crate::SessionToken;
use crate::cluster::lock::{Grant, RawLock, acquire_for_client, release_undelivered};
use crate::data::DataNode;
use crate::data::filtered::FilterEvent;
use crate::data::find::Paging;
use crate::data::idempotency::write_once;
use crate::data::read::ResolvedDocument;
use crate::data::watch::watch_change_signal;
use crate::data::write::{DocumentWrite, Durability, Missing, Receipt, Unchanged, WriteBody};

struct Embedded(DataNode);

pub(crate) fn handle(node: &DataNode) -> Handle {
    backend::handle(Embedded(node.clone()))
}

impl Backend for Embedded {
    fn name(&self) -> String {
        self.0.id().to_string()
    }

    fn cleanups(&self) -> InFlight {
        self.0.state.cleanups.clone()
    }

    fn stopping(&self) -> BoxFuture<'_, Error> {
        Box::pin(async move {
            let mut is_shutting_down = self.0.state.is_shutting_down.subscribe();
            let begun = async { _ = is_shutting_down.wait_for(|has_begun| *has_begun).await };
            match self.0.supervisor().while_intact(begun).await {
                Ok(()) => Error::new(ErrorKind::Stopped, "this node is shutting down"),
                Err(stopped) => stopped.into(),
            }
        })
    }

    fn delay_shutdown(&self) -> Option<Operation> {
        Some(self.0.state.guards.begin())
    }

    fn pending_writes(&self) -> BoxFuture<'_, ()> {
        self.0.state.pending_writes.wait().boxed()
    }

    fn read(&self, address: Address) -> Reply<'_, Option<Stored>> {
        Box::pin(async move {
            self.0.prepare_read(lock_marks()).await?;
            let document = self.0.read(&address)?.document;
            // A read never waits, so a loop of reads would keep the node's own tasks from running.
            tokio::task::coop::consume_budget().await;
            Ok(document.map(|resolved| Stored { fields: resolved.view.fields, expired: resolved.expired }))
        })
    }

    fn write(&self, address: Address, write: Write, durability: Durability) -> Reply<'_, Written> {
        let plain = |body| DocumentWrite::new(address, body);
        let mut key = None;
        let write = match write {
            Write::Put(fields, indivisible) => {
                let indivisible = indivisible.into_iter().collect();
                DocumentWrite { missing: Missing::Create, indivisible, ..plain(WriteBody::Put(fields)) }
            }
            Write::Create(fields, indivisible) => {
                let indivisible = indivisible.into_iter().collect();
                DocumentWrite { create_only: true, indivisible, ..plain(WriteBody::Put(fields)) }
            }
            Write::Edit(edits) => plain(WriteBody::Edits(edits)),
            Write::Upsert(edits, indivisible, given_key) => {
                key = given_key;
                let indivisible = indivisible.into_iter().collect();
                DocumentWrite { missing: Missing::Create, indivisible, ..plain(WriteBody::Edits(edits)) }
            }
            Write::Delete => plain(WriteBody::Delete),
        };
        Box::pin(async move {
            self.0.check_replicas(durability)?;
            let _pending = self.0.state.pending_writes.begin();
            Ok(written(match key {
                Some(key) => Box::pin(write_once(&self.0, &key, vec![write], durability)).await?,
                None => self.0.write(vec![write], durability).await?,
            }))
        })
    }

    fn update<'a>(&'a self, address: Address, plan: PlanUpdate<'a>, durability: Durability) -> Reply<'a, Written> {
        Box::pin(async move {
            self.0.check_replicas(durability)?;
            let _pending = self.0.state.pending_writes.begin();
            self.0.prepare_read(lock_marks()).await?;
            let change = |resolved: Option<ResolvedDocument>| {
                let missing = || Error::new(ErrorKind::NotFound, format!("{address} does not exist"));
                let stored = resolved.ok_or_else(missing)?.view.fields;
                let schema = self.0.schema_of(address.collection());
                let (patch, indivisible) = plan(&stored, &|name| schema.current_name(name).to_owned())?;
                Ok::<_, Error>((WriteBody::Update(patch), indivisible.into_iter().collect()))
            };
            self.0.read_modify_write(&address, Missing::Refuse, Unchanged::Skip, durability, change).await.map(written)
        })
    }

    fn search<'a>(&'a self, collection: &'a str, query: &'a Query, after: Option<String>) -> Reply<'a, SearchPage> {
        Box::pin(async move {
            self.0.prepare_read(lock_marks()).await?;
            let found = self.0.find(collection, query, Paging { after, ..Paging::default() }).await?;
            let items = found.items.into_iter().map(|(id, resolved)| (id, resolved.view.fields)).collect();
            Ok(SearchPage {
                items,
                next: found.next,
                groups: found.groups,
                warning: found.warning,
                coverage: found.coverage,
            })
        })
    }

    /// Unlike the pages of a search, this shows one state.
    fn list<'a>(&'a self, collection: &'a str) -> Reply<'a, Vec<(String, Fields)>> {
        Box::pin(async move {
            self.0.prepare_read(lock_marks()).await?;
            let read = || self.0.documents(collection, None).map(|(id, resolved)| (id, resolved.view.fields)).collect();
            let documents = self.0.if_intact(read)?;
            tokio::task::coop::consume_budget().await;
            Ok(documents)
        })
    }

    fn watch(&self, collection: &str, filter: &str) -> BoxStream<'static, Result<CollectionEvent<Fields>, Error>> {
        let node = self.0.clone();
        let collection = collection.to_owned();
        let filter = Filter::parse(filter);
        Box::pin(async_stream::try_stream! {
            node.prepare_read(lock_marks()).await?;
            let mut events = node.watch_where(&collection, filter?, None)?;
            while let Some(event) = events.next().await {
                yield match event?.1 {
                    FilterEvent::Enter { id, document } => {
                        CollectionEvent::Enter { id, document: Ok(document.view.fields) }
                    }
                    FilterEvent::Update { id, document } => {
                        CollectionEvent::Update { id, document: Ok(document.view.fields) }
                    }
                    FilterEvent::Leave { id, .. } => CollectionEvent::Leave { id },
                    FilterEvent::Synced { .. } => CollectionEvent::Synced,
                };
            }
        })
    }

    fn acquire<'a>(&'a self, name: &'a str, options: &'a LockOptions, caller: Caller) -> Reply<'a, backend::Grant> {
        Box::pin(async move {
            let lock = RawLock::of(&self.0, name);
            let LockOptions { holder, lease, wait, .. } = options;
            let deadline = boot_time().saturating_add(*wait);
            let left = || deadline.saturating_sub(boot_time());
            let mut has_warned = false;
            loop {
                let withdrawn = caller.clone().left();
                let asked = async {
                    self.0.check_has_data()?;
                    let grant = acquire_for_client(&lock, None, holder, *lease, left(), || ready(false), withdrawn);
                    Ok::<_, Error>(grant.await?)
                };
                let error = match asked.await {
                    Ok(grant) => return Ok(granted(&self.0, grant, None)),
                    Err(error) => error,
                };
                self.0.supervisor().check_intact()?;
                if caller.has_left() || left().is_zero() || !(is_temporary(&error) || error.kind() == ErrorKind::Held) {
                    return Err(error);
                }
                if is_temporary(&error) && !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(lock = name, %error, "cannot get the lock now, and waits");
                }
                let _ = tokio::time::timeout(left(), pause()).await;
            }
        })
    }

    fn read_lock<'a>(&'a self, name: &'a str) -> Reply<'a, folkmoot_contract::LockView> {
        Box::pin(async move { Ok(RawLock::of(&self.0, name).read().await?) })
    }

    fn push<'a>(&'a self, queue: &'a str, spec: &'a TaskSpec) -> Reply<'a, String> {
        Box::pin(async move {
            let _pending = self.0.state.pending_writes.begin();
            Ok(RawQueue::of(&self.0, queue).push(spec).await?.0)
        })
    }

    fn depth<'a>(&'a self, queue: &'a str) -> Reply<'a, BTreeMap<TaskState, u64>> {
        Box::pin(async move {
            tokio::task::coop::consume_budget().await;
            Ok(RawQueue::of(&self.0, queue).activity()?.depth)
        })
    }

    fn set_queue<'a>(&'a self, queue: &'a str, change: QueueChange) -> Reply<'a, ()> {
        Box::pin(async move { Ok(RawQueue::of(&self.0, queue).set(change).await.map(drop)?) })
    }

    fn cancel_tasks<'a>(&'a self, queue: &'a str, request: &'a QueueCancel) -> Reply<'a, QueueCancelled> {
        Box::pin(async move { Ok(RawQueue::of(&self.0, queue).cancel(request).await?) })
    }

    fn claim<'a>(
        &'a self,
        queue: &'a str,
        others: &'a [String],
        options: &'a WorkOptions,
        wait: Duration,
        caller: Caller,
    ) -> Reply<'a, NextTask> {
        Box::pin(async move {
            let WorkOptions { worker, host, lease } = options;
            self.0.check_intact()?;
            host.iter().chain([worker]).try_for_each(|name| check_worker(name))?;
            note_contact(&self.0, worker, host.as_deref());
            let queue = RawQueue::of(&self.0, queue).and(others.to_vec()).allowing_provisional(true);
            let claim = queue.claim_unless(worker, *lease, wait, caller.left()).await?;
            Ok(match (claim, queue.withheld(worker)) {
                (Some(claim), _) => NextTask::Claimed(Box::new(claimed(&self.0, claim))),
                (None, Some(reason)) => NextTask::Drained(reason),
                (None, None) => NextTask::Nothing,
            })
        })
    }
}

/// The requests of a worker also count as its heartbeats.
pub(super) fn note_contact(node: &DataNode, worker: &str, host: Option<&str>) {
    let own_name = host.filter(|host| Some(*host) == host_name()).map(|_| node.name());
    record_implicit_heartbeat(node, ImplicitHeartbeat { worker, host, node: own_name, may_write: true });
}

fn written(receipt: Receipt) -> Written {
    let mut written = Written::default();
    written.dot = receipt.dot.map(|dot| dot.to_string());
    written.token = receipt.token;
    written.put_as_edit = receipt.put_as_edit;
    written.replayed = receipt.replayed;
    written
}

pub(super) fn claimed(node: &DataNode, claim: tasks::Claim<Instant>) -> ClaimedTask {
    let grant = granted(node, claim.grant.clone(), Some((claim.task.id.clone(), claim.hold())));
    ClaimedTask { task: claim.task, results: claim.results, grant }
}

fn granted(node: &DataNode, grant: Grant, task: Option<(String, Hold)>) -> backend::Grant {
    backend::Grant {
        token: grant.fencing_token(),
        expires: boot_time() + grant.expires.saturating_duration_since(Instant::now()),
        writes_may_be_missing: grant.writes_may_be_missing,
        mark: if task.is_some() { None } else { node.lock_mark(&grant) },
        leased: Arc::new(EmbeddedLease { node: node.clone(), grant, task }),
    }
}

#[derive(Debug)]
struct EmbeddedLease {
    node: DataNode,
    grant: Grant,
    /// The id of the task, and its attempt. `None` for a lock.
    task: Option<(String, Hold)>,
}

impl EmbeddedLease {
    fn attempt(&self) -> (String, Hold) {
        self.task.clone().unwrap_or_default()
    }

    fn is_cancelled(&self) -> bool {
        self.task.as_ref().is_some_and(|(id, _)| Tasks::of(&self.node).get(id).is_ok_and(|task| task.cancel))
    }

    /// With `warns`, its session tells the next holder that writes may be missing.
    fn node_for_end(&self, warns: bool) -> DataNode {
        if !warns {
            return self.node.clone();
        }
        let mut writes = self.node.token();
        writes.merge(&self.node.written_token());
        writes.merge(&SessionToken::INCOMPLETE);
        self.node.clone().with_session(writes)
    }

    async fn release(&self, node: &DataNode, end: &End) -> Result<(), Error> {
        let lock = RawLock::of(node, &self.grant.name);
        let token = self.grant.token;
        match end {
            End::Unused => release_undelivered(lock, token).await?,
            End::ReleaseAndDismissWarning => lock.release_and_dismiss_warning(token).await?,
            _ => lock.release(token).await?,
        }
        Ok(())
    }
}

fn ended(end: End) -> Ended {
    match end {
        End::Unused | End::Release | End::ReleaseAndDismissWarning => Ended::GivenBack,
        End::Done(result) => Ended::Done { result },
        End::Failed { error, retry } => Ended::Failed { error, retry },
        End::Cancelled => Ended::Cancelled,
    }
}

fn not_renewed(error: TaskError) -> NotRenewed {
    match error {
        TaskError::Lock(error @ (LockError::NotHolder { .. } | LockError::Held { .. })) => NotRenewed::Refused(error),
        TaskError::Lock(error) => NotRenewed::Failed(error),
        TaskError::Superseded(_) | TaskError::TimedOut(_) | TaskError::NotFound(_) => {
            NotRenewed::Refused(LockError::Invalid(error.to_string()))
        }
        error => NotRenewed::Failed(LockError::Invalid(error.to_string())),
    }
}

impl Leased for EmbeddedLease {
    fn renew(&self) -> BoxFuture<'_, Result<Renewal, NotRenewed>> {
        Box::pin(async move {
            let Some((id, hold)) = &self.task else {
                HostRenewer(self.node.clone()).renew(&self.grant.name, self.grant.token).await?;
                return Ok(Renewal { token: self.grant.fencing_token(), is_cancelled: false, is_provisional: false });
            };
            let renewed = Tasks::of(&self.node).0.renew(id, hold.clone()).await.map_err(not_renewed)?;
            note_contact(&self.node, &self.grant.holder, None);
            let token = renewed.grant.fencing_token();
            Ok(Renewal { token, is_cancelled: renewed.cancel, is_provisional: renewed.provisional })
        })
    }

    fn cancelled(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // If the node is at its limit of watches, the next renewal still notices the request.
            if self.task.is_some()
                && let Ok(mut changes) = watch_change_signal(&self.node, &format!("={}", self.grant.name), |_| true)
            {
                loop {
                    if self.is_cancelled() {
                        return;
                    }
                    let Some(()) = changes.next().await else { break };
                }
            }
            pending().await
        })
    }

    fn end(&self, end: End, warns: bool) -> Reply<'_, ()> {
        Box::pin(async move {
            let node = self.node_for_end(warns);
            let Some((id, hold)) = &self.task else { return self.release(&node, &end).await };
            Tasks::of(&node).0.end(id, hold.clone(), &ended(end)).await?;
            Ok(())
        })
    }

    fn end_and_claim<'a>(&'a self, end: End, warns: bool, wanted: &'a WantedTask) -> Reply<'a, Option<ClaimedTask>> {
        Box::pin(async move {
            if !matches!(end, End::Done(_) | End::Failed { .. }) {
                return self.end(end, warns).await.map(|()| None);
            }
            let WantedTask { queue, others, options: WorkOptions { worker, host, lease } } = wanted;
            note_contact(&self.node, worker, host.as_deref());
            let queue = RawQueue::of(&self.node_for_end(warns), queue).and(others.clone()).allowing_provisional(true);
            let (id, hold) = self.attempt();
            let reported = queue.0.end_and_claim(&id, hold, &ended(end), NextClaim { worker, lease: *lease }).await?;
            Ok(reported.next.map(|claim| claimed(&self.node, claim)))
        })
    }

    fn start(&self) -> Reply<'_, ()> {
        Box::pin(async move {
            let (id, hold) = self.attempt();
            Tasks::of(&self.node).0.start(&id, hold).await?;
            Ok(())
        })
    }

    fn progress(&self, progress: Json) -> Reply<'_, ()> {
        Box::pin(async move {
            let (id, hold) = self.attempt();
            Tasks::of(&self.node).progress_of(&id, Some(hold), progress, true).await?;
            Ok(())
        })
    }
}
