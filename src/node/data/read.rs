//! Reads and lists documents from this node's replica, without asking other nodes. Readers share the replica's lock.
//! For read-your-writes, a reader can first wait until the node has all writes that its session token names.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::ReplicaTable;
use folkmoot_core::conflict::knowledge;
use folkmoot_core::document;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::cold::{is_cold, warm_cache};
use folkmoot_core::document::{Address, Document, DocumentView, NamedParts, Schema, path};
use folkmoot_core::engine::schemas::Schemas;
use folkmoot_core::engine::session::token_of_document;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::presence::PresenceFields;
use serde::Serialize;
use serde_json::Value as Json;
use xxhash_rust::xxh3::xxh3_64;

#[cfg(doc)]
use crate::Node;
use crate::data::snapshot::{DocumentCopy, PAGES_AT_ONCE, Snapshot, walk};
use crate::data::verbatim::Verbatim;
use crate::data::{DataNode, expiry};
use crate::runtime::replica_lock::block_in_place;
use crate::{Broken, SessionToken};

/// The maximum stored size of all documents in one list. The whole list is read into memory.
const LISTING_BYTES_MAX: usize = 16 << 20;
/// The time for the members to say whether the writes of a session are lost. A later answer serves the next request.
const INQUIRY_WAIT: Duration = Duration::from_secs(2);

/// A document as this node reads it: each field has the value that its type or its resolver chooses.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct ResolvedDocument {
    /// The fields and their siblings.
    pub view: DocumentView,
    /// A hash of the content, as 16 hex digits. Nodes with the same content have the same etag.
    pub etag: String,
    /// Fields whose newest write is older than their `ttl_ms`. They keep their values.
    pub expired: Vec<String>,
    /// Decided fields that may be outdated, because this node reaches no quorum.
    pub stale: Vec<String>,
}

/// The result of [`Node::read`]: a document, and a session token with which a later read at another node can wait for
/// the same writes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Read {
    /// `None` if the document was deleted or is unknown to this node.
    pub document: Option<ResolvedDocument>,
    /// Covers all writes to the document that this node has.
    pub token: SessionToken,
}

impl ResolvedDocument {
    /// True if a field has a time to live and has not expired.
    pub fn is_current(&self, field: &str) -> bool {
        self.view.ttl_ms.contains_key(field) && !self.expired.iter().any(|expired| expired == field)
    }
}

/// One page of a list: documents with their ids, and the id after which the next page starts.
pub type Listed = (Vec<(String, ResolvedDocument)>, Option<String>);

/// The error of a wait for a session token: this node still lacks writes that the client has already made or seen, so a
/// read here could return older data.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
#[non_exhaustive]
pub struct Behind {
    /// What went wrong.
    pub reason: String,
    /// Set if the missing writes are lost, for example in a crash of their node. Waiting does not help then, so continue
    /// with this token, which covers the rest.
    pub surviving: Option<SessionToken>,
}

/// A list request releases the lock after this many documents, so that writers can continue.
const LISTED_AT_ONCE: usize = 256;
/// A list request also releases the lock after this many bytes. A larger document is copied first and read without the
/// lock.
const BYTES_AT_ONCE: usize = 64 << 10;

/// It also releases the lock after this time, because a policy can take 50 ms for each document with siblings.
const RESOLVING_US_MAX: u64 = 5_000;

/// A copy of a document with everything that is needed to decode it without the replica's lock. Copying is cheap,
/// because the copy shares its pages with the original.
#[derive(Clone)]
pub(crate) struct DetachedDocument {
    name: String,
    document: Document,
    schema: Arc<Schema>,
    schema_hash: u64,
    replica_table: ReplicaTable,
    /// The rules of the snapshot that the copy is from. `None` stands for the present ones.
    rules: Option<Arc<Schemas>>,
}

impl DataNode {
    /// Loads the texts and JSON values of a document if needed. Call this function before you read these values under
    /// the replica's lock.
    pub(crate) fn preload_document(&self, name: &str) {
        let replica = self.inner.replica.read();
        let replica_table = replica.state().replica_table();
        let Some(document) = replica.state().document(name).filter(|document| is_cold(document, replica_table)) else {
            return;
        };
        let document = document.clone();
        let replica_table = replica_table.clone();
        drop(replica);
        block_in_place(|| warm_cache(&document, &replica_table));
    }

    /// Reads a copied document without the lock, so that writers do not wait.
    pub(crate) fn resolve_detached(&self, copied: &DetachedDocument, now: Now) -> Option<ResolvedDocument> {
        let DetachedDocument { name, document, schema_hash, replica_table, .. } = copied;
        let _share = self.inner.memory.trees.reserve_for(document, 1);
        let read = || Some((copied.merged()?, document::etag(document, replica_table)));
        let (merged, entries) = block_in_place(read)?;
        let held = entries.wrapping_add(*schema_hash);
        let replica = self.inner.replica.read();
        let rules = copied.rules.as_deref().unwrap_or(replica.schemas());
        Some(self.requester.redact(name, resolve_merged(&replica, rules, name, document, merged, held, now)))
    }

    /// Like [`DataNode::resolve_detached`], but leaves the lists and objects in `verbatim`, as far as it can.
    fn resolve_for_json(
        &self,
        copied: &DetachedDocument,
        now: Now,
        verbatim: &mut Verbatim,
    ) -> Option<ResolvedDocument> {
        if let Some(document) = block_in_place(|| verbatim.cut(&copied.name, &copied.document, &copied.schema)) {
            let resolved = self.resolve_detached(&DetachedDocument { document, ..copied.clone() }, now)?;
            if resolved.view.siblings.is_empty() {
                return Some(resolved);
            }
        }
        self.resolve_detached(copied, now)
    }

    /// A document as the sender of this handle's request sees it. `None` if it is hidden.
    pub(crate) fn resolve_locked(
        &self,
        replica: &Replica,
        name: &str,
        document: &Document,
        now: Now,
    ) -> Option<ResolvedDocument> {
        Some(self.requester.redact(name, resolve_document(replica, name, document, now)?))
    }
}

impl DetachedDocument {
    pub(crate) fn new(replica: &Replica, name: &str, document: &Document) -> Self {
        Self::under(replica, None, name, document)
    }

    fn under(replica: &Replica, rules: Option<&Arc<Schemas>>, name: &str, document: &Document) -> Self {
        let collection = collection_of(name);
        let schemas = rules.map_or(replica.schemas(), Arc::as_ref);
        Self {
            name: name.to_owned(),
            document: document.clone(),
            schema: schemas.of(collection).0.clone(),
            schema_hash: schemas.hash(collection),
            replica_table: replica.state().replica_table().clone(),
            rules: rules.cloned(),
        }
    }

    /// The name and the cells of the document, and the ids of their writers.
    pub(crate) fn stored(&self) -> (&str, &Document, &ReplicaTable) {
        (&self.name, &self.document, &self.replica_table)
    }

    /// The fields before their conflicts are resolved. `None` if the document is hidden.
    pub(crate) fn merged(&self) -> Option<DocumentView> {
        Some(knowledge::expand_into_siblings(
            &self.name,
            DocumentView::of(&self.document, &self.schema, &self.replica_table)?,
        ))
    }
}

/// True if a document must be read from a [`DetachedDocument`], because it would hold the lock for too long.
pub(super) fn is_slow_to_read(replica: &Replica, document: &Document) -> bool {
    document.live_bytes() > BYTES_AT_ONCE || is_cold(document, replica.state().replica_table())
}

/// Reads a document that is not part of the replica, under the `rules` of its snapshot or else under the present ones.
/// Returns `None` if it is deleted.
pub(crate) fn resolve_copy_under(
    node: &DataNode,
    rules: Option<&Arc<Schemas>>,
    name: &str,
    document: &Document,
) -> Option<ResolvedDocument> {
    let now = node.now();
    let replica = node.inner.replica.read();
    if is_slow_to_read(&replica, document) {
        let copied = DetachedDocument::under(&replica, rules, name, document);
        drop(replica);
        return node.resolve_detached(&copied, now);
    }
    let rules = rules.map_or(replica.schemas(), Arc::as_ref);
    Some(node.requester.redact(name, resolve_under(&replica, rules, name, document, now)?))
}

/// Like [`resolve_copy_under`], for a document that is only serialized with `verbatim`.
pub(crate) fn resolve_copy_for_json(
    node: &DataNode,
    rules: &Arc<Schemas>,
    (name, document): &DocumentCopy,
    verbatim: &mut Verbatim,
) -> Option<ResolvedDocument> {
    if document.live_bytes() <= BYTES_AT_ONCE {
        return resolve_copy_under(node, Some(rules), name, document);
    }
    let copied = DetachedDocument::under(&node.inner.replica.read(), Some(rules), name, document);
    node.resolve_for_json(&copied, node.now(), verbatim)
}

/// Like [`resolve_copy_under`], but may leave out all except `parts`. `None` if the caller must read the whole document,
/// because a resolver has a say in it. A resolver may look at any field, and its choice is part of the etag.
pub(crate) fn resolve_parts_of_copy(
    node: &DataNode,
    rules: &Arc<Schemas>,
    (name, document): &DocumentCopy,
    parts: &NamedParts,
) -> Option<ResolvedDocument> {
    if knowledge::is_knowledge_conflict(name) {
        return None;
    }
    let DetachedDocument { schema, schema_hash, replica_table, .. } =
        DetachedDocument::under(&node.inner.replica.read(), Some(rules), name, document);
    let trees = &node.inner.memory.trees;
    let entries = document.memoized(schema_hash, || {
        let contestable = document::contestable_part(document, &schema);
        let _share = trees.reserve_for(&contestable, 1);
        let view = DocumentView::of(&contestable, &schema, &replica_table)?;
        view.siblings.is_empty().then(|| document::etag(document, &replica_table))
    })?;
    let excerpt = parts.excerpt(document, &schema);
    let _share = trees.reserve_for(&excerpt, 1);
    let merged = parts.view(&excerpt, &schema, &replica_table)?;
    let held = entries.wrapping_add(schema_hash);
    let now = node.now();
    let resolved = resolve_merged(&node.inner.replica.read(), rules, name, document, merged, held, now);
    Some(node.requester.redact(name, resolved))
}

/// The name and the JSON of each copy, in the form that `shape` gives it. Only a few documents are decoded at a time,
/// and none stays decoded between two items.
pub(crate) fn serialize_copies<T: Serialize>(
    node: &DataNode,
    rules: Arc<Schemas>,
    copies: impl Iterator<Item = DocumentCopy>,
    shape: impl Fn(&str, ResolvedDocument) -> T,
) -> impl Iterator<Item = (Arc<str>, Vec<u8>)> {
    let mut copies = copies.peekable();
    let groups = std::iter::from_fn(move || {
        let mut bytes = 0;
        let mut small = Vec::new();
        while let Some(copy) = copies.next_if(|(_, document)| bytes + document.live_bytes() <= BYTES_AT_ONCE) {
            bytes += copy.1.live_bytes();
            small.push(copy);
        }
        let mut verbatim = Verbatim::default();
        let resolved = if small.is_empty() {
            let large = copies.next()?;
            Vec::from_iter(resolve_copy_for_json(node, &rules, &large, &mut verbatim).map(|it| (large.0, it)))
        } else {
            Vec::from_iter(resolve_copies(node, rules.clone(), small.into_iter()))
        };
        let serialize = |(name, resolved): (Arc<str>, _)| (name.clone(), verbatim.to_json(&shape(&name, resolved)));
        Some(Vec::from_iter(resolved.into_iter().map(serialize)))
    });
    groups.flatten()
}

/// Like [`resolve_copy_under`] for each of the copies, but takes the lock less often.
pub(crate) fn resolve_copies(
    node: &DataNode,
    rules: Arc<Schemas>,
    copies: impl Iterator<Item = DocumentCopy>,
) -> impl Iterator<Item = (Arc<str>, ResolvedDocument)> {
    let mut copies = copies.fuse();
    let mut waiting = VecDeque::new();
    let groups = std::iter::from_fn(move || {
        let room = LISTED_AT_ONCE - waiting.len();
        waiting.extend(copies.by_ref().take(room));
        (!waiting.is_empty()).then(|| resolve_some(node, &rules, &mut waiting))
    });
    groups.flatten()
}

/// Takes as many of the waiting copies as one hold of the lock allows, and at least one.
fn resolve_some(
    node: &DataNode,
    rules: &Arc<Schemas>,
    waiting: &mut VecDeque<DocumentCopy>,
) -> Vec<(Arc<str>, ResolvedDocument)> {
    let now = node.now();
    let replica = node.inner.replica.read();
    let mut group = Vec::new();
    let mut bytes = 0;
    while let Some((name, document)) = waiting.pop_front() {
        if is_slow_to_read(&replica, &document) {
            drop(replica);
            group.extend(resolve_copy_under(node, Some(rules), &name, &document).map(|resolved| (name, resolved)));
            break;
        }
        let Some(resolved) = resolve_under(&replica, rules, &name, &document, now) else { continue };
        let is_late = !resolved.view.siblings.is_empty() && node.now().mono_us > now.mono_us + RESOLVING_US_MAX;
        let resolved = node.requester.redact(&name, resolved);
        group.push((name, resolved));
        bytes += document.live_bytes();
        if is_late || bytes > BYTES_AT_ONCE {
            break;
        }
    }
    group
}

impl DataNode {
    /// See [`Node::read`].
    pub(crate) fn read(&self, address: &Address) -> Result<Read, Broken> {
        read_with(self, address, |read| read)
    }

    /// See [`Node::list`].
    pub(crate) fn list(
        &self,
        collection: &str,
        prefix: &str,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Listed, Broken> {
        let (items, has_more) = self.if_intact(|| {
            let (rules, copies, has_more) = copy_page(self, collection, prefix, after, limit, LISTING_BYTES_MAX);
            let with_id = |(name, resolved): (Arc<str>, _)| (name[collection.len() + 1..].to_owned(), resolved);
            (Vec::from_iter(resolve_copies(self, rules, copies.into_iter()).map(with_id)), has_more)
        })?;
        let next = items.last().filter(|_| has_more).map(|(id, _)| id.clone());
        Ok((items, next))
    }

    /// Iterates over the documents of a collection, sorted by id, as they are at the time of this call. Starts after the
    /// id `after`. It ends early if the node breaks: see [`Host::if_intact`].
    pub(crate) fn documents(
        &self,
        collection: &str,
        after: Option<&str>,
    ) -> impl Iterator<Item = (String, ResolvedDocument)> {
        let prefix = format!("{collection}/");
        let after = after.map(|after| format!("{prefix}{after}"));
        let snapshot = Snapshot::take(self, &prefix);
        let rules = snapshot.rules.clone();
        let copies = walk(self, snapshot, &prefix, after.as_deref(), PAGES_AT_ONCE);
        resolve_copies(self, rules, copies).map(move |(name, resolved)| (name[prefix.len()..].to_owned(), resolved))
    }

    /// See [`Node::token`].
    pub(crate) fn token(&self) -> SessionToken {
        self.inner.replica.read().sessions().token_of_all(&self.inner.stable.read())
    }

    /// See [`Node::written_token`].
    pub(crate) fn written_token(&self) -> SessionToken {
        SessionToken::of_write(self.inner.id.key(), self.inner.replica.read().own_seq())
    }

    /// See [`Node::wait_for`].
    pub(crate) async fn wait_for(&self, token: &SessionToken, wait: Duration) -> Result<(), Behind> {
        if satisfies(self, token) || self.inner.wait_until(wait, || satisfies(self, token)).await {
            return Ok(());
        }
        // A node that only lags for a moment must not disturb all members, so ask them last.
        if self.inner.with_replica(|replica, now| replica.inquire_about(token, now)).is_ok() {
            self.inner.wait_until(INQUIRY_WAIT, || !self.inner.replica.read().sessions().is_inquiring(token)).await;
        }
        self.check_intact().map_err(|broken| Behind { reason: broken.to_string(), surviving: None })?;
        let replica = self.inner.replica.read();
        let reason = match replica.sessions().missing_replica_count(token) {
            0 if replica.sessions().satisfies(token) => return Ok(()),
            _ if replica.sessions().is_of_other_cluster(token) => {
                "the session began in another cluster, or before a restore, so this cluster may lack its writes".into()
            }
            0 => "this node has not caught up with any other member since its start, so it may lack some writes".into(),
            missing => format!(
                "after {} ms, this node still lacks writes of {missing} replicas in Folkmoot-Clock",
                wait.as_millis()
            ),
        };
        Err(Behind { reason, surviving: replica.sessions().surviving_part(token) })
    }

    /// The active schema of a collection. Do not call this under the replica's lock.
    pub(crate) fn schema_of(&self, collection: &str) -> Arc<Schema> {
        self.inner.replica.read().schemas().of(collection).0.clone()
    }
}

/// True if [`Node::wait_for`] would succeed at once.
pub fn satisfies(node: &DataNode, token: &SessionToken) -> bool {
    node.inner.replica.read_intact().is_ok_and(|replica| replica.sessions().satisfies(token))
}

/// Passes the result of [`Node::read`] to `then`, without the replica's lock. If the document is large, another
/// thread takes over the tasks of this thread until `then` returns.
pub fn read_with<R>(node: &DataNode, address: &Address, then: impl FnOnce(Read) -> R) -> Result<R, Broken> {
    read_by(node, address, |copied, now| node.resolve_detached(copied, now), then)
}

/// Like [`read_with`], for a caller that only serializes the document.
pub fn read_for_json<R>(
    node: &DataNode,
    address: &Address,
    then: impl FnOnce(Read, &Verbatim) -> R,
) -> Result<R, Broken> {
    let verbatim = RefCell::new(Verbatim::default());
    let resolve = |copied: &DetachedDocument, now| node.resolve_for_json(copied, now, &mut verbatim.borrow_mut());
    read_by(node, address, resolve, |read| then(read, &verbatim.borrow()))
}

fn read_by<R>(
    node: &DataNode,
    address: &Address,
    resolve_large: impl FnOnce(&DetachedDocument, Now) -> Option<ResolvedDocument>,
    then: impl FnOnce(Read) -> R,
) -> Result<R, Broken> {
    let name = address.as_str();
    let now = node.now();
    let mut replica = node.read_data()?;
    if expiry::is_due(node, &replica, name) {
        drop(replica);
        expiry::mark(node, vec![address.clone()]);
        replica = node.read_data()?;
        // The document is hidden or renewed by now, unless this node cannot write.
        if expiry::is_due(node, &replica, name) {
            let token = replica.sessions().token_of(replica.state().document(name), &node.inner.stable.read());
            drop(replica);
            return Ok(then(Read { document: None, token }));
        }
    }
    let stored = replica.state().document(name);
    if let Some(document) = stored.filter(|document| is_slow_to_read(&replica, document)) {
        let copied = DetachedDocument::new(&replica, name, document);
        let has_removed_pages = copied.document.has_tombstone_only_pages();
        let stable = node.inner.stable.read().clone();
        let mut token = replica.sessions().token_of(stored.filter(|_| has_removed_pages), &stable);
        drop(replica);
        return block_in_place(|| {
            if !has_removed_pages {
                token.merge(&token_of_document(&copied.document, &copied.replica_table, &stable));
            }
            let document = node.if_intact(|| resolve_large(&copied, now))?;
            Ok(then(Read { document, token }))
        });
    }
    let token = replica.sessions().token_of(stored, &node.inner.stable.read());
    let document = stored.and_then(|document| node.resolve_locked(&replica, name, document, now));
    drop(replica);
    Ok(then(Read { document, token }))
}

/// Like [`Node::list`], for a caller that sends the documents as JSON. `then` gets the name and the JSON of each, in the
/// form that `shape` gives it, and whether more documents follow. They are decoded only as far as `then` takes them.
pub fn list_as_json<T: Serialize, R>(
    node: &DataNode,
    (collection, prefix): (&str, &str),
    after: Option<&str>,
    (limit, bytes_max): (usize, usize),
    shape: impl Fn(&str, ResolvedDocument) -> T,
    then: impl FnOnce(&mut dyn Iterator<Item = (Arc<str>, Vec<u8>)>, bool) -> R,
) -> Result<R, Broken> {
    node.if_intact(|| {
        let (rules, copies, has_more) = copy_page(node, collection, prefix, after, limit, bytes_max);
        then(&mut serialize_copies(node, rules, copies.into_iter(), shape), has_more)
    })
}

/// Copies documents until their stored size reaches `bytes_max`. The last result is true if more documents follow.
fn copy_page(
    node: &DataNode,
    collection: &str,
    prefix: &str,
    after: Option<&str>,
    limit: usize,
    bytes_max: usize,
) -> (Arc<Schemas>, Vec<DocumentCopy>, bool) {
    let wanted = format!("{collection}/{prefix}");
    let after = after.map(|after| format!("{collection}/{after}"));
    // As long as the snapshot exists, writers have to copy what they change. So the documents are decoded afterwards.
    let snapshot = Snapshot::take(node, &wanted);
    let rules = snapshot.rules.clone();
    let mut copies = walk(node, snapshot, &wanted, after.as_deref(), limit.saturating_add(1).min(PAGES_AT_ONCE));
    let mut page = Vec::new();
    let mut bytes = 0;
    while page.len() < limit
        && bytes < bytes_max
        && let Some(copy) = copies.next()
    {
        bytes += copy.1.live_bytes();
        page.push(copy);
    }
    let has_more = copies.next().is_some();
    (rules, page, has_more)
}

/// Returns the first `limit` items. If more items follow, also returns the id of the last returned item.
pub(crate) fn paginate<T>(
    items: impl IntoIterator<Item = T>,
    limit: usize,
    id: impl Fn(&T) -> &str,
) -> (Vec<T>, Option<String>) {
    let mut items = items.into_iter();
    let page: Vec<T> = items.by_ref().take(limit).collect();
    let next = page.last().filter(|_| items.next().is_some()).map(|last| id(last).to_owned());
    (page, next)
}

/// A document as the node itself sees it. `None` if it is hidden. For a client, use `DataNode::resolve_locked`.
pub(crate) fn resolve_document(
    replica: &Replica,
    name: &str,
    document: &Document,
    now: Now,
) -> Option<ResolvedDocument> {
    resolve_under(replica, replica.schemas(), name, document, now)
}

/// Like [`resolve_document`], under these schemas and policies.
fn resolve_under(
    replica: &Replica,
    rules: &Schemas,
    name: &str,
    document: &Document,
    now: Now,
) -> Option<ResolvedDocument> {
    let merged = replica.documents().merged_under(rules, name, document)?;
    Some(resolve_merged(replica, rules, name, document, merged, content_hash(replica, rules, name, document), now))
}

/// Like [`resolve_document`], for a document whose fields are already merged. `held` identifies its content: see
/// [`content_hash`].
fn resolve_merged(
    replica: &Replica,
    rules: &Schemas,
    name: &str,
    document: &Document,
    merged: DocumentView,
    held: u64,
    now: Now,
) -> ResolvedDocument {
    let view = replica.documents().resolved_under(rules, name, document, merged);
    let stale =
        if view.decided.is_empty() || replica.membership().has_quorum() { Vec::new() } else { view.decided.clone() };
    let mut expired = view.expired(|field| {
        let names = rules.of(collection_of(name)).0.names(field);
        names.filter_map(|field| replica.arrival_times().age_ms(document, field, now)).min()
    });
    // The heartbeats of a worker or an agent are not written.
    expired.retain(|field| {
        !PresenceFields::of(name).is_some_and(|it| it.heartbeat == field && it.has_live_receiver(replica, name))
    });
    ResolvedDocument { expired, etag: tag(held, &view), view, stale }
}

/// A hash of the document's entries and of the schema that they are read with.
fn content_hash(replica: &Replica, rules: &Schemas, name: &str, document: &Document) -> u64 {
    let schema = rules.hash(collection_of(name));
    document::etag(document, replica.state().replica_table()).wrapping_add(schema)
}

/// Identifies the content that readers get: the entries of the document, its schema, and the resolved values of
/// registers with concurrent writes. A policy can change the resolved values without a write.
fn tag(held: u64, view: &DocumentView) -> String {
    let mut tag = held;
    for register in view.siblings.keys() {
        let value = path::get(&view.fields, register).map(Json::to_string).unwrap_or_default();
        tag = tag.wrapping_add(xxh3_64(format!("{register}\n{value}").as_bytes()));
    }
    format!("{tag:016x}")
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use folkmoot_contract::Durability;

    use super::*;
    use crate::{DocumentWrite, Node, WriteBody};

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_a_large_document_is_processed() {
        let node = Node::builder().start().await.unwrap();
        let address: Address = "notes/large".parse().unwrap();
        let fields = serde_json::Map::from_iter([("text".to_owned(), Json::from("x".repeat(BYTES_AT_ONCE)))]);
        let put = DocumentWrite::new(address.clone(), WriteBody::Put(fields));
        node.write(vec![put], Durability::Memory).await.unwrap();
        let wait_for_a_task = |read: Read| {
            let (sender, receiver) = mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            read.document.is_some() && receiver.recv_timeout(Duration::from_secs(20)).is_ok()
        };
        assert!(tokio::spawn(async move { read_with(node.data(), &address, wait_for_a_task).unwrap() }).await.unwrap());
    }
}
