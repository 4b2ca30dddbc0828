//! Deals with the writes that this host had not sent when the cluster [forgot](super::forgotten) it. It raises the
//! alert `writes_unsent` while an old store has such writes, and brings them back or discards them when somebody asks.
//!
//! They never come back by themselves, because they can be weeks old and overrule what others have written since. The
//! engine [joins](UnsentWrites) them like a catch-up. This file reads the store, looks up in the history what the
//! cluster has already counted, and deletes the store once another member has the writes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_contract::{DocumentDiff, Durability, ResendReport, ResendRequest, UnsentDiscarded};
use folkmoot_core::clock::{Clock, HybridTime};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::collections::{IDEMPOTENCY, REPEATS, is_health_result};
use folkmoot_core::document::{Document, leftovers};
use folkmoot_core::engine::{UnsentDocument, UnsentWrites};
use folkmoot_core::history::archive::Selection;
use folkmoot_fleet::Host;
use folkmoot_fleet::alerts::Condition;
use folkmoot_fleet::leases::HostRenewer;
use folkmoot_fleet::write::WriteError;
use parking_lot::Mutex;

use super::error::ClusterError;
use super::forgotten::{delete_old_store, old_stores};
use super::handle::MembershipHandle;
use super::lock::{RawLock, WAIT_MAX, spawn_renewal};
use crate::data::DataNode;
use crate::data::past::{PastError, resolve_copy};
use crate::data::write::wait_clock_durable;
use crate::runtime::replica_lock::block_in_place;
use crate::store::{Cipher, LogDir, StoreCopy};

/// Hosts that were cut off together have each other's increments. Without this lock, each could add them.
const LOCK: &str = "folkmoot-resend";
const LEASE: Duration = Duration::from_secs(30);
/// The maximum time to wait for the latest writes of the reachable members.
const MEMBERS_WAIT: Duration = Duration::from_secs(10);
/// The maximum length of a list in a report.
const LISTED_MAX: usize = 1_000;
/// A report lists no further changes once their documents have this size.
const LISTED_BYTES_MAX: usize = 2 << 20;
/// Reading a store takes memory for its rows, for its state, and for the comparison.
const MEMORY_PER_BYTE: usize = 3;
/// A node writes these collections by itself, so it has unsent writes there even if nobody has used it.
const BOOKKEEPING: [&str; 9] = [
    "capacity",
    "conflicts",
    IDEMPOTENCY,
    "instances",
    "members",
    "partition_findings",
    "partitions",
    REPEATS,
    "workers",
];

/// What this node knows about the stores that it has set aside.
#[derive(Debug, Default)]
pub(super) struct OldStores {
    /// Held while a store is read or deleted.
    busy: tokio::sync::Mutex<()>,
    /// The stores that need a person.
    findings: Mutex<BTreeMap<PathBuf, Finding>>,
    /// False after the start, until `findings` is complete.
    is_examined: AtomicBool,
}

#[derive(Debug)]
struct Finding {
    /// The text of the alert.
    text: String,
    /// Covers the ops of the store, if it was read.
    clock: Option<Clock>,
}

/// Looks for unsent writes in each old store, once after the start.
pub(crate) async fn examine_old_stores(members: MembershipHandle) {
    let node = &members.node;
    let stores = stores_of(node).inspect_err(|error| tracing::warn!(%error, "cannot look for unsent writes"));
    let stores = stores.unwrap_or_default();
    let mut ticks = tokio::time::interval(Duration::from_millis(250));
    while !stores.is_empty() && node.lacks_data().is_some() {
        if !node.tick(&mut ticks).await {
            return;
        }
    }
    let OldStores { busy, findings, is_examined } = &members.state.old_stores;
    let examine_all = async {
        for store in stores {
            let _busy = busy.lock().await;
            if let Some(finding) = examine(node, &store).await {
                findings.lock().insert(store, finding);
            }
        }
        is_examined.store(true, Ordering::SeqCst);
    };
    node.inner.unless_stopping(examine_all).await;
}

async fn examine(node: &DataNode, store: &Path) -> Option<Finding> {
    let intro = "the cluster had forgotten this host, and";
    let needed = MEMORY_PER_BYTE * node.read_replica(|replica| replica.state().bytes());
    // Nobody has asked for this read, so it must not endanger the node.
    if node.inner.memory.measure().saturating_add(needed) > node.inner.memory.bytes {
        return Some(Finding { text: format!("{intro} {} may have unsent writes", store.display()), clock: None });
    }
    let writes = match find_unsent(node, store).await {
        Ok(writes) => writes,
        Err(error) => {
            return Some(Finding { text: format!("{intro} it may have unsent writes: {error}"), clock: None });
        }
    };
    let mut documents = writes.documents.iter().filter(|document| has_writes_of_users(document));
    let first = &documents.next()?.name;
    let others = match documents.count() {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    let text = format!("{intro} its unsent writes of {first}{others} are only in {}", store.display());
    Some(Finding { text, clock: Some(writes.clock().clone()) })
}

impl MembershipHandle {
    /// The conditions of the alert `writes_unsent`. Another host may have sent the writes since they were found.
    pub fn unsent_conditions(&self) -> Vec<Condition> {
        let has_arrived = |clock: &Clock| self.node.read_replica(|replica| replica.state().clock().covers_all(clock));
        let mut findings = self.state.old_stores.findings.lock();
        findings.retain(|store, finding| {
            !matches!(store.try_exists(), Ok(false)) && !finding.clock.as_ref().is_some_and(has_arrived)
        });
        let condition = |(store, finding): (&PathBuf, &Finding)| Condition {
            subject: store.file_name().unwrap_or_default().to_string_lossy().into_owned(),
            ..Condition::new("writes_unsent", &finding.text)
        };
        findings.iter().map(condition).collect()
    }

    /// True if an old store has unsent writes, or if the node has not looked yet. Reads no store.
    pub(super) fn may_have_unsent(&self) -> bool {
        !self.state.old_stores.is_examined.load(Ordering::SeqCst) || !self.unsent_conditions().is_empty()
    }

    /// Fails if an old store may have unsent writes, because a host that has left may lose its disk.
    pub(super) async fn check_nothing_unsent(&self) -> Result<(), ClusterError> {
        let _busy = self.state.old_stores.busy.lock().await;
        let stores = stores_of(&self.node).map_err(|error| ClusterError::Storage { detail: error.to_string() })?;
        for store in stores {
            if let Some(finding) = examine(&self.node, &store).await {
                return Err(ClusterError::Unsent(finding.text));
            }
        }
        Ok(())
    }

    /// See [`Cluster::resend`](crate::Cluster::resend).
    pub async fn resend(&self, request: ResendRequest) -> Result<ResendReport, Error> {
        let members = self.clone();
        self.node.run_to_completion(async move { members.resend_all(request).await }).await
    }

    async fn resend_all(&self, request: ResendRequest) -> Result<ResendReport, Error> {
        let node = &self.node;
        node.check_has_data()?;
        let _busy = self.state.old_stores.busy.lock().await;
        let stores = stores_of(node)?;
        if request.dry_run || stores.is_empty() {
            return resend_each(node, &stores, request).await;
        }
        let lock = RawLock::of(node, LOCK);
        let grant = lock.acquire(node.name(), LEASE, WAIT_MAX).await?;
        let renewal = spawn_renewal(HostRenewer(node.clone()), &grant, LEASE);
        let report = resend_each(node, &stores, request).await;
        drop(renewal);
        // If the release fails, the lease ends by itself.
        let _ = lock.release(grant.token).await;
        report
    }

    /// See [`Cluster::discard_unsent`](crate::Cluster::discard_unsent).
    pub async fn discard_unsent(&self) -> Result<UnsentDiscarded, Error> {
        let _busy = self.state.old_stores.busy.lock().await;
        let stores = stores_of(&self.node)?;
        for store in &stores {
            tracing::warn!(store = %store.display(), "discarding the unsent writes of this host");
            delete(store)?;
        }
        Ok(UnsentDiscarded { stores: stores.len() as u64 })
    }
}

/// A store that fails does not hold up the others.
async fn resend_each(node: &DataNode, stores: &[PathBuf], request: ResendRequest) -> Result<ResendReport, Error> {
    let mut report = ResendReport::default();
    let mut outcome = Ok(());
    for store in stores {
        outcome = outcome.and(resend_store(node, store, request, &mut report).await);
    }
    outcome.map(|()| report)
}

async fn resend_store(
    node: &DataNode,
    store: &Path,
    request: ResendRequest,
    report: &mut ResendReport,
) -> Result<(), Error> {
    node.history().catch_up_with_members(HybridTime::end_of_ms(node.wall_ms()), MEMBERS_WAIT).await;
    let mut writes = find_unsent(node, store).await?;
    for document in &mut writes.documents {
        look_up_received(node, document).await?;
    }
    block_in_place(|| describe(node, &writes, report));
    if request.dry_run {
        return Ok(());
    }
    if let Some(counter) = uncertain_counters(&writes).next().filter(|_| !request.force) {
        return Err(refusal(format!(
            "no history tells which of this host's increments the cluster has, as in the counter {counter}. Nothing \
             from {} was sent. If a permanent member is off, start it and try again. Otherwise list these counters \
             with --dry-run, and add --force to go on without them",
            store.display()
        )));
    }
    block_in_place(|| join(node, writes))?;
    // A join brings no past ops. The old log still has them, and without them every history would have a gap, across
    // which no restore goes.
    let log = LogDir::of(store, cipher_of(node).as_ref());
    block_in_place(|| node.inner.io.history.recover_from_log(&log));
    // This host is probably ephemeral, so its own disk is not enough.
    let (clock, copies) = node.read_replica(|it| (it.state().clock().clone(), it.membership().copies_max()));
    let durability = if copies > 1 { Durability::Replicas(2) } else { Durability::Local };
    wait_clock_durable(node, &clock, Durability::Local).await?;
    wait_clock_durable(node, &clock, durability).await?;
    tracing::info!(store = %store.display(), "the cluster has the unsent writes of this host");
    delete(store)
}

/// Reads a copy of the store, and compares it with the present state.
async fn find_unsent(node: &DataNode, store: &Path) -> Result<UnsentWrites, Error> {
    let cipher = cipher_of(node);
    let node = node.clone();
    let store = store.to_owned();
    let find = move || {
        let path = store.display();
        let unusable = |cause: &str| {
            refusal(format!(
                "{path} {cause}. `folkmoot checkpoint rescue --help` says how to read it apart from the cluster"
            ))
        };
        let copy = StoreCopy::of(&store, cipher.as_ref());
        let copy = copy.map_err(|error| Error::new(ErrorKind::Storage, format!("cannot read {path}: {error}")))?;
        let old = copy.load_intact().ok_or_else(|| unusable("is damaged"))?;
        if old.cluster != node.read_replica(|replica| replica.cluster()) {
            return Err(unusable("belongs to another cluster"));
        }
        let comparison = node.inner.with_replica(|replica, _| replica.find_unsent(old.state))?;
        Ok(comparison.ok_or_else(|| unusable("has too many replicas for this node"))?.finish())
    };
    tokio::task::spawn_blocking(find).await.unwrap_or_else(|panic| Err(Error::new(ErrorKind::Other, panic.to_string())))
}

/// Asks the history how much of each late share the cluster has already counted.
async fn look_up_received(node: &DataNode, document: &mut UnsentDocument) -> Result<(), Error> {
    let UnsentDocument { name, shares, .. } = document;
    let Some(mark) = shares.iter().filter(|share| share.is_uncertain()).map(|share| share.mark).min() else {
        return Ok(());
    };
    // No share is folded before its mark.
    let marked = node.read_replica(|replica| replica.members().forgotten().write_of_mark(mark));
    let from = marked.map(|(at, _)| at).unwrap_or_default();
    let view = match node.history().view(&Selection::document(name), from).await {
        Ok(view) => view,
        Err(error) => {
            tracing::warn!(%error, document = %name, "cannot look up the increments that the cluster has");
            return Ok(());
        }
    };
    for share in shares.iter_mut().filter(|share| share.is_uncertain()) {
        let last = block_in_place(|| view.last_share(name, &share.key, share.dot.slot()));
        if let Some((dot, value)) = last.map_err(PastError::from)? {
            share.set_received(dot, &value);
        }
    }
    Ok(())
}

fn join(node: &DataNode, writes: UnsentWrites) -> Result<(), Error> {
    node.check_accepts_writes()?;
    let unfenced = node.read_replica(|replica| replica.check_unfenced());
    unfenced.map_err(|error| WriteError::Fenced(error.to_string()))?;
    let begun = node.inner.with_joined_replica(|replica, now| replica.join_unsent(writes, now))?;
    begun.map_err(|cause| refusal(format!("the unsent writes of this host were not sent, because {cause}")))?;
    Ok(node.inner.with_joined_replica(|_, _| ())?)
}

fn describe(node: &DataNode, writes: &UnsentWrites, report: &mut ResendReport) {
    let mut listed_bytes = 0;
    for unsent in writes.documents.iter().filter(|document| has_writes_of_users(document)) {
        let UnsentDocument { name, live, .. } = unsent;
        let joined = node.read_replica(|replica| replica.preview_unsent(unsent));
        let [before, after] = [live, &joined].map(|it| resolve_copy(node, name, it).map(|resolved| resolved.view));
        report.documents += 1;
        let [old_siblings, siblings] = [&before, &after].map(|view| view.as_ref().map(|view| &view.siblings));
        let has_new_siblings = siblings.is_some_and(|it| !it.is_empty()) && siblings != old_siblings;
        if has_new_siblings || leftovers::of(&joined).count() > leftovers::of(live).count() {
            report.conflicts.push(name.to_string());
        }
        if report.changes.len() < LISTED_MAX && listed_bytes < LISTED_BYTES_MAX {
            let [before, after] = [&before, &after].map(|view| view.as_ref().map(|view| &view.fields));
            report.changes.extend(DocumentDiff::between(name, before, after));
            listed_bytes += live.bytes() + joined.bytes();
        }
    }
    report.conflicts.truncate(LISTED_MAX);
    report.uncertain.extend(uncertain_counters(writes).take(LISTED_MAX - report.uncertain.len()));
}

fn uncertain_counters(writes: &UnsentWrites) -> impl Iterator<Item = String> {
    writes.documents.iter().flat_map(|UnsentDocument { name, shares, .. }| {
        let uncertain = shares.chunk_by(|a, b| a.key == b.key).filter(|all| all.iter().any(|it| it.is_uncertain()));
        uncertain.map(move |shares| match shares[0].place() {
            (field, None) => format!("{name} {field}"),
            (field, Some(key)) => format!("{name} {field}.{key}"),
        })
    })
}

/// False if the writes change only tombstones, or what the node has recorded by itself.
fn has_writes_of_users(UnsentDocument { name, live, joined, .. }: &UnsentDocument) -> bool {
    let values = |document: &Document| {
        let cells = document.live_cells().filter(|cell| !is_health_result(name, cell.key));
        Vec::from_iter(cells.flat_map(|cell| cell.live_entries()).map(|entry| entry.dot))
    };
    !BOOKKEEPING.contains(&collection_of(name)) && values(live) != values(joined)
}

fn cipher_of(node: &DataNode) -> Option<Cipher> {
    node.state.dir.upgrade()?.cipher().cloned()
}

fn stores_of(node: &DataNode) -> Result<Vec<PathBuf>, Error> {
    node.supervisor().check_intact()?;
    let Some(dir) = node.state.dir.upgrade() else { return Ok(Vec::new()) };
    let listed = block_in_place(|| old_stores(dir.path()));
    listed.map_err(|error| Error::new(ErrorKind::Storage, format!("cannot list {}: {error}", dir.path().display())))
}

fn delete(store: &Path) -> Result<(), Error> {
    let deleted = block_in_place(|| delete_old_store(store));
    deleted.map_err(|error| Error::new(ErrorKind::Storage, format!("cannot delete {}: {error}", store.display())))
}

fn refusal(message: String) -> Error {
    Error::new(ErrorKind::WrongState, message)
}
