//! An index of the collection `knowledge`. The node uses the index to find related items.
//!
//! A separate thread updates the index when documents change, so no write waits for the index. Each new or changed item
//! is compared with the others. A duplicate, a contradiction or an overlap is a *finding*. Findings never prevent an
//! item from being stored.
//!
//! | bound | |
//! |---|---|
//! | [`ITEMS_MAX`], [`BYTES_MAX`] | size of the index; items that do not fit are stored and listed, but not compared |
//! | [`FINDINGS_MAX`] | the number of findings to keep; the oldest are dropped |
//! | [`LOOKED_AT_MAX`] | the number of documents that a query reads for one page |

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use folkmoot_contract::{KnowledgeFilter, KnowledgeFound, KnowledgeIndex, KnowledgeListing};
use folkmoot_core::document::{Address, AddressError};
use folkmoot_core::engine::Replica;
use folkmoot_fleet::Host;
use folkmoot_fleet::knowledge::{Class, Finding, Index, Invalid, Item, Options};
use folkmoot_fleet::messages::{OutgoingMessage, Recipient};
use futures::StreamExt;
use parking_lot::{Mutex, RwLock};
use serde_json::{Map, Value as Json};

use super::messages::{MessagesError, Sent, of_knowledge};
use crate::data::write::{DocumentWrite, Durability, Receipt, WriteBody, WriteError};
use crate::fleet::messages::report_contradiction;
use crate::runtime::alerts::limits::{Limit, Usage};
use crate::runtime::handle::Node;
use crate::runtime::supervisor::run_blocking;

/// The collection that stores the items.
pub const COLLECTION: &str = "knowledge";

/// The maximum number of items in the index. With items of one kilobyte, a full index takes 100 MB. Comparing an item
/// with a full index takes about 3 ms.
pub const ITEMS_MAX: usize = 100_000;
/// The maximum total size of the texts and embeddings in the index.
pub const BYTES_MAX: usize = 512 << 20;
/// The maximum number of findings to keep. Together they take a few megabytes.
pub const FINDINGS_MAX: usize = 10_000;
/// The maximum number of documents that a query reads for one page. Each document takes about 10 µs.
pub const LOOKED_AT_MAX: usize = 10_000;

/// The maximum number of changes to process at a time.
const CHANGES: usize = 64;

/// The index and the findings of a node.
#[derive(Debug, Default)]
pub(crate) struct Known {
    state: RwLock<KnowledgeState>,
    /// A thread holds this lock while it reads a document and updates the index. So an older version never replaces a
    /// newer one.
    taking: Mutex<()>,
}

impl Known {
    pub fn usage(&self) -> [Usage; 2] {
        let state = self.state.read();
        [Limit::KnowledgeItems.at(state.index.len(), ITEMS_MAX), Limit::KnowledgeBytes.at(state.bytes, BYTES_MAX)]
    }
}

#[derive(Debug, Default)]
struct KnowledgeState {
    index: Index,
    bytes: usize,
    /// Items that did not fit into the index.
    left_out: BTreeSet<String>,
    /// Items that were compared with the others. An item that existed before the node started is compared only after it
    /// changes.
    compared: BTreeSet<String>,
    /// True if the whole collection was read.
    whole: bool,
    /// The newest finding comes first.
    findings: VecDeque<KnowledgeFound>,
    /// The number of the newest finding.
    found: u64,
}

/// The result of adding an item.
#[derive(Debug, Clone)]
pub struct Added {
    /// The id of the item.
    pub id: String,
    /// The receipt of the write.
    pub receipt: Receipt,
    /// The items that it repeats, contradicts or overlaps.
    pub findings: Vec<Finding>,
    /// The messages that a broadcast has dropped from its full mailbox.
    pub dropped: Vec<String>,
}

/// The reason why an item was not added, read or compared.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KnowledgeError {
    /// The item is not valid.
    #[error("{0}; nothing was written")]
    Invalid(#[from] Invalid),
    /// No item has this id.
    #[error("there is no item {0}")]
    NotFound(String),
    /// The work ended without a result. This is a bug.
    #[error("the check ended without a result: this is a bug")]
    Lost,
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The message with the item was not sent.
    #[error(transparent)]
    Broadcast(#[from] MessagesError),
}

/// The shared knowledge of agents. The node finds duplicates and contradictions among the items.
#[derive(Clone, Debug)]
pub struct Knowledge {
    node: Node,
}

impl Node {
    /// The shared knowledge of agents.
    pub fn knowledge(&self) -> Knowledge {
        Knowledge { node: self.clone() }
    }
}

impl Knowledge {
    /// Adds an item and returns the findings. Duplicates and contradictions are also accepted. If `id` is `None`, the
    /// node generates an id. Generated ids sort by creation time.
    pub async fn add(
        &self,
        id: Option<String>,
        fields: &Json,
        durability: Durability,
    ) -> Result<Added, KnowledgeError> {
        let (item, write) = self.new_knowledge(id, fields)?;
        self.node.remember_id(&item.id);
        let receipt = self.node.write(vec![write], durability).await?;
        added_knowledge(&self.node, Sent { id: item.id, dropped: Vec::new(), receipt }).await
    }

    /// Like [`Knowledge::add`]. The same transaction sends the item as a message, with a priority that follows
    /// from its urgency. `token` is the name of the sender's access token.
    pub async fn broadcast(
        &self,
        id: Option<String>,
        fields: &Json,
        to: Recipient,
        token: Option<String>,
        durability: Durability,
    ) -> Result<Added, KnowledgeError> {
        let (item, write) = self.new_knowledge(id, fields)?;
        let outgoing = OutgoingMessage { token, ..of_knowledge(&item, to) };
        let sent = self.node.messages().send_with(&outgoing, vec![write], Some(&item.id), durability).await?;
        added_knowledge(&self.node, sent).await
    }

    fn new_knowledge(&self, id: Option<String>, fields: &Json) -> Result<(Item, DocumentWrite), KnowledgeError> {
        let now_ms = self.node.now().wall_ms;
        let id = id.unwrap_or_else(|| format!("{now_ms:012x}-{:08x}", rand::random::<u32>()));
        let item = Item::from_json(&id, now_ms, fields)?;
        let Json::Object(fields) = item.to_json() else { return Err(Invalid::NotAnObject.into()) };
        let write = DocumentWrite::new(Address::new(COLLECTION, &id)?, WriteBody::Put(fields));
        Ok((item, DocumentWrite { create_only: true, ..write }))
    }

    /// True if this node has found that two items contradict each other, and neither has changed since.
    pub(crate) fn contradict(&self, one: &str, other: &str) -> bool {
        let is_pair = |found: &KnowledgeFound| {
            let pair = [found.id.as_str(), found.finding.id.as_str()];
            found.finding.class == Class::Contradiction && pair.contains(&one) && pair.contains(&other)
        };
        self.node.inner.apps.known.state.read().findings.iter().any(is_pair)
    }

    /// Compares an item with others of its type. The closest match comes first. You can also pass an item that is not
    /// stored.
    pub async fn similar(&self, item: Item, options: Options) -> Result<Vec<Finding>, KnowledgeError> {
        item.check()?;
        let node = self.node.clone();
        Ok(blocking(move || node.if_intact(|| node.inner.apps.known.state.read().index.similar(&item, &options)))
            .await??)
    }

    /// Reads a stored item in the form that [`Knowledge::similar`] accepts.
    pub fn get(&self, id: &str) -> Result<Item, KnowledgeError> {
        let name = format!("{COLLECTION}/{id}");
        let (view, at_ms) = {
            let replica = self.node.inner.replica.read_intact()?;
            (replica.view(&name), written_ms(&replica, &name))
        };
        let fields = view.ok_or_else(|| KnowledgeError::NotFound(id.to_owned()))?.fields;
        Ok(Item::from_json(id, at_ms, &Json::Object(fields))?)
    }

    /// Returns a page of items. Each call reads at most [`LOOKED_AT_MAX`] documents. So a page can have fewer than
    /// `limit` items even if it is not the last page.
    pub async fn list(&self, filter: KnowledgeFilter, limit: usize) -> Result<KnowledgeListing, KnowledgeError> {
        let node = self.node.clone();
        Ok(blocking(move || node.if_intact(|| node.knowledge().page_of_knowledge(&filter, limit))).await??)
    }

    /// The findings since the start of the node, the newest first. Returns only findings with a number below `before`.
    pub fn findings(&self, class: Option<&str>, before: Option<u64>, limit: usize) -> Vec<KnowledgeFound> {
        let state = self.node.inner.apps.known.state.read();
        let asked = |found: &&KnowledgeFound| {
            before.is_none_or(|before| found.number < before)
                && class.is_none_or(|class| found.finding.class.name() == class)
        };
        state.findings.iter().filter(asked).take(limit).cloned().collect()
    }

    /// The number of items that this node compares, and whether it has read all of them.
    pub fn index_status(&self) -> KnowledgeIndex {
        let state = self.node.inner.apps.known.state.read();
        KnowledgeIndex { items: state.index.len(), left_out: state.left_out.len(), whole: state.whole }
    }

    fn page_of_knowledge(&self, filter: &KnowledgeFilter, limit: usize) -> KnowledgeListing {
        let words = filter.text.as_deref().unwrap_or_default().to_lowercase();
        let words: Vec<&str> = words.split_whitespace().collect();
        let (mut items, mut last) = (Vec::new(), None);
        for (looked, (id, shown)) in self.node.documents(COLLECTION, filter.after.as_deref()).enumerate() {
            if looked == LOOKED_AT_MAX || items.len() == limit {
                return KnowledgeListing { items, next: last };
            }
            let mut fields = shown.view.fields;
            if matches(filter, &fields, &words) {
                fields.insert("id".to_owned(), id.as_str().into());
                items.push(fields);
            }
            last = Some(id);
        }
        KnowledgeListing { items, next: None }
    }

    /// Updates one item in the index, and returns the findings about it.
    fn take_in(&self, id: &str) -> Vec<Finding> {
        let known = &self.node.inner.apps.known;
        let _taking = known.taking.lock();
        let Ok(item) = self.get(id) else {
            let mut state = known.state.write();
            state.remove(id);
            state.forget(id);
            return Vec::new();
        };
        let state = known.state.read();
        if state.compared.contains(id) && state.index.get(id).is_some_and(|kept| says_the_same(kept, &item)) {
            return state.findings_of(id);
        }
        let similar = state.index.similar(&item, &Options::default());
        drop(state);
        let mut state = known.state.write();
        state.put(item);
        state.compared.insert(id.to_owned());
        state.forget(id);
        // The most similar item gets the highest number.
        similar.iter().rev().for_each(|similar| state.find(id, similar.clone(), self.node.now().wall_ms));
        drop(state);
        let contradictions = similar.iter().filter(|finding| finding.class == Class::Contradiction);
        contradictions.for_each(|finding| report_contradiction(&self.node, id, finding));
        similar
    }

    /// Reads the whole collection into the index. This function runs when the node starts, and after the watch has
    /// missed changes. It does not compare the items with each other, because that would take minutes.
    fn take_in_all(&self) {
        let known = &self.node.inner.apps.known;
        let mut state = known.state.write();
        if state.whole {
            // The watch missed changes, so any item may be outdated. Start with an empty index.
            *state = KnowledgeState { found: state.found, ..KnowledgeState::default() };
        }
        drop(state);
        for (id, _) in self.node.documents(COLLECTION, None).take_while(|_| !self.node.inner.is_stopping()) {
            let _taking = known.taking.lock();
            if let Ok(item) = self.get(&id) {
                known.state.write().put(item);
            }
        }
        known.state.write().whole = true;
    }
}

/// Completes the answer for an item that was written.
pub async fn added_knowledge(node: &Node, Sent { id, dropped, receipt }: Sent) -> Result<Added, KnowledgeError> {
    let (node, taken) = (node.clone(), id.clone());
    let findings = blocking(move || node.knowledge().take_in(&taken)).await?;
    Ok(Added { id, receipt, findings, dropped })
}

/// Updates the index until the node stops.
pub(crate) async fn follow(node: Node) {
    tokio::select! {
        () = node.stopping() => {}
        () = keep_up(&node) => {}
    }
}

async fn keep_up(node: &Node) {
    const PAUSE: Duration = Duration::from_secs(1);
    loop {
        // Start the watch first, so that changes during the read are processed afterwards.
        if let Ok(watch) = node.watch(&format!("{COLLECTION}/"), None) {
            let all = node.clone();
            run_blocking(move || all.knowledge().take_in_all()).await;
            let mut changes = watch.ready_chunks(CHANGES);
            while let Some(changed) = changes.next().await {
                let node = node.clone();
                let ids: BTreeSet<String> = changed.into_iter().map(|change| change.address.id().to_owned()).collect();
                let taken = move || ids.iter().for_each(|id| drop(node.knowledge().take_in(id)));
                run_blocking(taken).await;
            }
            tracing::warn!("the knowledge items changed faster than they could be compared; reading all of them again");
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// The time at which the content was written, according to the writer's clock.
fn written_ms(replica: &Replica, name: &str) -> u64 {
    let document = replica.state().document(name);
    let cells = document.into_iter().flat_map(|document| document.cells_of("content"));
    cells.flat_map(|cell| cell.valued().map(|entry| entry.at.ms()).collect::<Vec<_>>()).max().unwrap_or_default()
}

fn says_the_same(one: &Item, other: &Item) -> bool {
    (&one.kind, &one.content, &one.embedding, one.at_ms) == (&other.kind, &other.content, &other.embedding, other.at_ms)
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, KnowledgeError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| KnowledgeError::Lost)
}

impl KnowledgeState {
    fn put(&mut self, item: Item) {
        self.remove(&item.id);
        let (id, bytes) = (item.id.clone(), bytes_of(&item));
        let room = self.index.len() < ITEMS_MAX && self.bytes + bytes <= BYTES_MAX;
        if room && self.index.insert(item).is_ok() {
            self.bytes += bytes;
        } else {
            self.left_out.insert(id);
        }
    }

    fn remove(&mut self, id: &str) {
        self.left_out.remove(id);
        self.compared.remove(id);
        if let Some(item) = self.index.remove(id) {
            self.bytes -= bytes_of(&item);
        }
    }

    fn find(&mut self, id: &str, finding: Finding, seen_ms: u64) {
        self.found += 1;
        self.findings.push_front(KnowledgeFound { number: self.found, id: id.to_owned(), finding, seen_ms });
        self.findings.truncate(FINDINGS_MAX);
    }

    /// Removes the findings about an item that changed or is gone.
    fn forget(&mut self, id: &str) {
        self.findings.retain(|found| found.id != id && found.finding.id != id);
    }

    fn findings_of(&self, id: &str) -> Vec<Finding> {
        self.findings.iter().filter(|found| found.id == id).map(|found| found.finding.clone()).collect()
    }
}

fn bytes_of(item: &Item) -> usize {
    item.content.len() + item.embedding.as_ref().map_or(0, folkmoot_contract::Embedding::size)
}

fn matches(filter: &KnowledgeFilter, fields: &Map<String, Json>, words: &[&str]) -> bool {
    let text = |key: &str| fields.get(key).and_then(Json::as_str).unwrap_or_default();
    let is = |key: &str, wanted: &Option<String>| wanted.as_deref().is_none_or(|wanted| text(key) == wanted);
    is("type", &filter.kind) && is("source", &filter.source) && {
        let content = if words.is_empty() { String::new() } else { text("content").to_lowercase() };
        words.iter().all(|word| content.contains(word))
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_fleet::knowledge::Why;
    use serde_json::json;

    use super::*;

    async fn node() -> Node {
        Node::builder().name("k").store(crate::store::StoreKind::Memory).start().await.unwrap()
    }

    fn fact(content: &str) -> Json {
        json!({"type": "fact", "content": content, "source": "a"})
    }

    async fn add(node: &Node, id: &str, content: &str) {
        node.knowledge().add(Some(id.to_owned()), &fact(content), Durability::Local).await.unwrap();
    }

    async fn until(holds: impl Fn() -> bool) {
        for _ in 0..500 {
            if holds() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        panic!("the condition is still false after 5 s");
    }

    #[tokio::test]
    async fn the_index_follows_ordinary_document_writes() {
        let node = node().await;
        add(&node, "1", "The port is 8080").await;
        let write = |body| DocumentWrite::new(Address::new(COLLECTION, "2").unwrap(), body);
        let put = |content: &str| write(WriteBody::Put(fact(content).as_object().cloned().unwrap()));
        node.write(vec![put("The port is 9090")], Durability::Local).await.unwrap();
        until(|| node.knowledge().findings(None, None, 9).iter().any(|found| found.id == "2")).await;
        // After the correction, the old finding is gone.
        node.write(vec![put("The port is 8080")], Durability::Local).await.unwrap();
        until(|| node.knowledge().findings(Some("duplicate"), None, 9).len() == 1).await;
        assert_eq!(node.knowledge().findings(None, None, 9).len(), 1);
        node.write(vec![write(WriteBody::Delete)], Durability::Local).await.unwrap();
        until(|| node.knowledge().index_status().items == 1).await;
        assert_eq!(node.knowledge().findings(None, None, 9), []);
        node.shutdown().await;
    }

    #[tokio::test]
    async fn an_item_that_was_written_while_the_collection_was_read_is_compared() {
        let node = node().await;
        add(&node, "1", "The port is 8080").await;
        add(&node, "2", "The port is 9090").await;
        node.knowledge().take_in_all();
        assert_eq!(node.knowledge().take_in("2").len(), 1);
        node.shutdown().await;
    }

    #[tokio::test]
    async fn items_are_listed_by_type_source_and_words_page_by_page() {
        let node = node().await;
        for (id, content) in [("1", "The gateway of rack A"), ("2", "the Gateway is down"), ("3", "a disk")] {
            add(&node, id, content).await;
        }
        let page = async |filter: KnowledgeFilter, limit: usize| {
            let page = node.knowledge().list(filter, limit).await.unwrap();
            (page.items.iter().map(|item| item["id"].as_str().unwrap().to_owned()).collect::<Vec<_>>(), page.next)
        };
        let text = |text: &str| KnowledgeFilter { text: Some(text.into()), ..KnowledgeFilter::default() };
        assert_eq!(page(text("gateway"), 9).await, (vec!["1".into(), "2".into()], None));
        assert_eq!(page(text("DOWN gateway"), 9).await.0, ["2"]);
        assert_eq!(page(text("gateway"), 1).await, (vec!["1".into()], Some("1".into())));
        let after = KnowledgeFilter { after: Some("1".into()), ..text("gateway") };
        assert_eq!(page(after, 1).await.0, ["2"]);
        let elsewhere = KnowledgeFilter { source: Some("b".into()), ..KnowledgeFilter::default() };
        assert_eq!(page(elsewhere, 9).await.0, [""; 0]);
        node.shutdown().await;
    }

    #[test]
    fn the_oldest_findings_are_dropped_at_the_limit() {
        let similar = |id: String| Finding { id, class: Class::Overlap, score: 1.0, why: Why::default() };
        let mut state = KnowledgeState::default();
        (0..FINDINGS_MAX + 5).for_each(|n| state.find(&n.to_string(), similar("x".into()), 0));
        assert_eq!(
            (state.findings.len(), state.findings_of("4").len(), state.findings_of("5").len()),
            (FINDINGS_MAX, 0, 1)
        );
        state.forget("x");
        assert!(state.findings.is_empty());
    }

    #[test]
    fn an_item_that_does_not_fit_the_index_is_recorded_as_left_out() {
        let mut state = KnowledgeState { bytes: BYTES_MAX - 10, ..KnowledgeState::default() };
        let item = |id: &str, content: &str| Item::from_json(id, 1, &fact(content)).unwrap();
        state.put(item("1", "short"));
        state.put(item("2", "too long to fit"));
        assert_eq!((state.index.len(), state.left_out.len()), (1, 1));
        state.remove("2");
        assert!(state.left_out.is_empty());
    }
}
