//! The node's in-memory copy of the statements and conflicts of the shared knowledge, with the index that finds similar
//! statements. The copy is updated lazily: each use first reads the documents that have changed. So a read sees all
//! earlier writes, and no plain write waits for the index.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use folkmoot_core::conflict::knowledge::{self, Statement};
use folkmoot_core::document::address::collection_of;
use folkmoot_fleet::Host;
use folkmoot_fleet::alerts::Condition;
use folkmoot_fleet::knowledge::conflicts::{KnowledgeConflict, KnowledgeConflicts, KnowledgeView};
use folkmoot_fleet::knowledge::statement::{
    EMBEDDINGS, ENTITIES, OBSERVATIONS, is_entity, is_knowledge_document, statements_in,
};
use folkmoot_fleet::knowledge::{Finding, Item, Options, SimilarityIndex, TermFrequencies};
use folkmoot_fleet::vector::Embedding;
use parking_lot::Mutex;

use super::Knowledge;
use super::schedule::{AsyncDelayQueue, RETRY, stagger_delay};
use super::statement::{StatementOrigin, origins, read, to_index_item};
use super::vectors;
use crate::data::find::embedder::{Embedder, EmbeddingsEndpoint};
use crate::data::find::texts::ModelEmbedding;
use crate::runtime::supervisor::run_blocking;
use crate::runtime::watchers::RingFollower;

/// The maximum number of statements in the index. Comparing one with a full index takes about 3 ms.
const ITEMS_MAX: usize = 100_000;
/// The maximum total size of the texts and embeddings in the index.
const BYTES_MAX: usize = 512 << 20;
/// A disputed statement names at most this many conflicts. The list of conflicts has all of them.
const SHOWN_MAX: usize = 16;
/// A crash can come between a write and its comparison. So after a start, the node compares all statements again, the
/// newest first. At this interval, a full index takes a tenth of a core for 50 minutes.
const RECHECK_EVERY: Duration = Duration::from_millis(30);

/// The in-memory state that all [`Knowledge`] handles of a node share: the indexed copy of the statements, the client
/// of the embeddings endpoint, and the queues of background work.
#[derive(Debug, Default)]
pub(crate) struct SharedKnowledge {
    state: Arc<tokio::sync::Mutex<KnowledgeState>>,
    follower: OnceLock<Arc<RingFollower>>,
    /// The number and the size of the indexed statements. Alerts read them without waiting for `state`.
    size: Mutex<(usize, usize)>,
    pub(super) embedder: Option<Embedder>,
    /// The statements to compare, and the conflicts to inspect.
    pub(super) checks: AsyncDelayQueue,
    /// The texts that lack a vector.
    pub(super) vectors: AsyncDelayQueue,
    /// Held from the plan of a check until its write.
    pub(super) checking: tokio::sync::Mutex<()>,
}

impl SharedKnowledge {
    pub fn new(endpoint: Option<EmbeddingsEndpoint>) -> Self {
        Self { embedder: endpoint.map(Embedder::new), ..Self::default() }
    }

    /// The condition of the alert for an endpoint that fails.
    pub fn alert_condition(&self) -> Option<Condition> {
        Some(Condition::new("embeddings_failed", self.embedder.as_ref()?.failure()?.to_string()))
    }

    /// The number and the size of the statements, each with its limit.
    pub fn usage(&self) -> [(usize, usize); 2] {
        let (items, bytes) = *self.size.lock();
        [(items, ITEMS_MAX), (bytes, BYTES_MAX)]
    }
}

/// A node's in-memory copy of the statements that agents share as knowledge, with the conflicts between them and the
/// index that finds similar ones. It remembers the last document change that it includes, so that it can catch up.
#[derive(Debug, Default)]
pub(super) struct KnowledgeState {
    /// All statements by name, also those that do not fit into the index.
    pub statements: BTreeMap<String, (Statement, StatementOrigin, TermFrequencies)>,
    pub conflicts: KnowledgeConflicts,
    pub index: SimilarityIndex,
    /// The statements that have no vector of this node's model. Empty if the node has no endpoint.
    pub without_vector: BTreeSet<String>,
    bytes: usize,
    /// The position in the ring of changes. `None` until all documents were read.
    position: Option<u64>,
}

/// Runs `work` on the current state, on a thread that may block.
pub(super) async fn with_state<T: Send + 'static>(
    knowledge: &Knowledge,
    work: impl FnOnce(&Knowledge, &KnowledgeState) -> T + Send + 'static,
) -> T {
    let mut state = knowledge.shared.state.clone().lock_owned().await;
    let knowledge = knowledge.clone();
    run_blocking(move || {
        // The first pass can read a conflict that names a statement from after its position.
        state.refresh(&knowledge);
        state.refresh(&knowledge);
        work(&knowledge, &state)
    })
    .await
}

pub(super) fn follower(knowledge: &Knowledge) -> &RingFollower {
    knowledge.shared.follower.get_or_init(|| knowledge.node.inner.ring.add_follower(is_knowledge_document))
}

impl KnowledgeView for KnowledgeState {
    fn statement(&self, name: &str) -> Option<&Statement> {
        self.statements.get(name).map(|(statement, ..)| statement)
    }

    fn conflicts(&self) -> &KnowledgeConflicts {
        &self.conflicts
    }
}

impl KnowledgeState {
    /// The statements whose names start with `prefix`.
    pub fn with_prefix<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Statement> {
        let all = self.statements.range(prefix.to_owned()..);
        all.take_while(move |(name, _)| name.starts_with(prefix)).map(|(_, (statement, ..))| statement)
    }

    /// The statement that supersedes this one, by the conflicts that the caller may see.
    pub fn successor_for(&self, caller: &Knowledge, name: &str) -> Option<&Statement> {
        self.successor(name, |conflict| conflict.pair.iter().all(|statement| caller.may_read(statement)))
    }

    /// Like [`KnowledgeView::is_current`], as far as the caller may know.
    pub fn is_current_for(&self, caller: &Knowledge, name: &str) -> bool {
        self.statement(name).is_some_and(|it| caller.may_read(it)) && self.successor_for(caller, name).is_none()
    }

    /// The ids of the statement's conflicts that wait for a decision.
    pub fn open_conflicts(&self, knowledge: &Knowledge, name: &str) -> Vec<String> {
        let matters = |conflict: &KnowledgeConflict| {
            conflict.pair.iter().all(|it| self.has_unchanged(it) && self.is_current_for(knowledge, it.name()))
        };
        let open = |(name, _): (&String, _)| {
            knowledge
                .node
                .inner
                .replica
                .read()
                .conflicts()
                .of(name)
                .iter()
                .find(|it| it.status.waits())
                .map(|it| it.id.clone())
        };
        self.conflicts.involving(name).filter(|(_, it)| matters(it)).filter_map(open).take(SHOWN_MAX).collect()
    }

    /// Compares an item with the current statements. The ids of the item and of the findings are names.
    pub fn similar(&self, caller: &Knowledge, item: &Item, options: &Options) -> Vec<Finding> {
        let mut findings = self.index.similar_among(item, options, &|name| self.is_current_for(caller, name));
        if let Some(own) = self.statement(&item.id).filter(|own| own.entity.is_some()) {
            // Other entities are other subjects. Equal observations are shown as one.
            let counts =
                |it: &Statement| it.entity.is_none() || it.document == own.document && it.content != own.content;
            findings.retain(|finding| self.statement(&finding.id).is_some_and(counts));
        }
        findings
    }

    fn refresh(&mut self, knowledge: &Knowledge) {
        let (position, changed) = knowledge.node.inner.ring.documents_since(self.position, follower(knowledge));
        let known = &knowledge.shared;
        let mut due = BTreeSet::new();
        for name in changed.unwrap_or_else(|| self.all_documents(knowledge)) {
            match collection_of(&name) {
                knowledge::DISPUTES => self.load_conflict(knowledge, &name, &mut due),
                EMBEDDINGS => self.load_vector(knowledge, &name, &mut due),
                _ => self.load_statements(knowledge, &name, &mut due),
            }
        }
        *known.size.lock() = (self.index.len(), self.bytes);
        let is_start = self.position.replace(position).is_none();
        let mut due = Vec::from_iter(due);
        let mut delay = stagger_delay(&knowledge.node);
        due.sort_by_cached_key(|name| self.statements.get(name).map(|(_, (at_ms, _), _)| Reverse(*at_ms)));
        for name in due {
            known.checks.add(&name, delay);
            self.conflicts.involving(&name).for_each(|(conflict, _)| known.checks.add(conflict, delay));
            if is_start && self.statements.contains_key(&name) {
                delay += RECHECK_EVERY;
            }
        }
    }

    /// The names of all documents to read when the changes are unknown. It includes those that only this copy still
    /// has, because they may have been deleted meanwhile.
    fn all_documents(&self, knowledge: &Knowledge) -> BTreeSet<Arc<str>> {
        let known = self.statements.values().map(|(it, ..)| &it.document).chain(self.conflicts.by_name.keys());
        let mut names: Vec<Arc<str>> = known.map(|name| name.as_str().into()).collect();
        let followed = |(collection, _): (&str, usize)| {
            [format!("{collection}/"), format!("{collection}/{ENTITIES}")]
                .into_iter()
                .find(|it| is_knowledge_document(it))
        };
        let prefixes = knowledge.node.read_replica(|it| Vec::from_iter(it.state().collections().filter_map(followed)));
        names.extend(prefixes.iter().flat_map(|prefix| knowledge.node.document_names(prefix)));
        names.into_iter().collect()
    }

    fn load_conflict(&mut self, knowledge: &Knowledge, name: &str, due: &mut BTreeSet<String>) {
        let new = read(&knowledge.node, name)
            .and_then(|it| KnowledgeConflict::of(name, &it.view).map(|new| KnowledgeConflict { etag: it.etag, ..new }));
        if new.as_ref() == self.conflicts.by_name.get(name) {
            return;
        }
        let old = self.conflicts.remove(name);
        if old.iter().chain(&new).any(|it| it.successor.is_some()) {
            due.extend(old.iter().chain(&new).flat_map(KnowledgeConflict::statement_names).map(str::to_owned));
        } else if let Some(old) = &old {
            // The pair may have room for more conflicts now. Its other conflicts are not affected.
            old.statement_names()
                .for_each(|it| knowledge.shared.checks.add(it, stagger_delay(&knowledge.node) + RETRY));
        }
        due.insert(name.to_owned());
        if let Some(new) = new {
            self.conflicts.insert(name, new);
        }
    }

    fn load_vector(&mut self, knowledge: &Knowledge, name: &str, due: &mut BTreeSet<String>) {
        let owner = vectors::observation_of(knowledge, name).and_then(|owner| self.statements.get(&owner).cloned());
        if let Some((statement, origin, _)) = owner {
            let vector = vectors::of_observation(knowledge, &statement);
            self.put(knowledge, statement, origin, vector, due);
        }
    }

    fn load_statements(&mut self, knowledge: &Knowledge, document: &str, due: &mut BTreeSet<String>) {
        let fields = read(&knowledge.node, document).map(|resolved| resolved.view.fields).unwrap_or_default();
        let origins = origins(&knowledge.node, document, if is_entity(document) { OBSERVATIONS } else { "content" });
        let keys = format!("{document}#");
        let before = self.with_prefix(&keys).chain(self.statement(document)).filter(|it| it.document == document);
        let mut gone: BTreeSet<String> = before.map(|it| it.name().to_owned()).collect();
        for statement in statements_in(document, &fields) {
            let Some(&origin) = origins.get(statement.name()) else { continue };
            gone.remove(statement.name());
            if statement.entity.is_none() {
                let vector = ModelEmbedding::of(&fields, &statement.content);
                self.put(knowledge, statement, origin, vector, due);
            } else if self.statement(statement.name()) != Some(&statement) {
                let vector = vectors::of_observation(knowledge, &statement);
                if vector.is_none() || self.position.is_none() && vectors::needs_embedding(knowledge, vector.as_ref()) {
                    vectors::queue_embedding(knowledge, statement.name(), Some(origin));
                }
                self.put(knowledge, statement, origin, vector, due);
            }
        }
        for name in gone {
            self.remove(&name);
            due.insert(name);
        }
    }

    fn put(
        &mut self,
        knowledge: &Knowledge,
        statement: Statement,
        origin: StatementOrigin,
        vector: Option<ModelEmbedding>,
        due: &mut BTreeSet<String>,
    ) {
        let lacks_vector = knowledge.shared.embedder.is_some() && vectors::needs_embedding(knowledge, vector.as_ref());
        let item = to_index_item(&statement, origin.0, vector);
        if self.index.get(&item.id) == Some(&item) && self.statement(&item.id) == Some(&statement) {
            return;
        }
        self.remove(&item.id);
        due.insert(item.id.clone());
        if lacks_vector {
            self.without_vector.insert(item.id.clone());
        }
        let words = TermFrequencies::of_statement(&statement);
        self.statements.insert(item.id.clone(), (statement, origin, words));
        let bytes = bytes_of(&item);
        if self.index.len() < ITEMS_MAX && self.bytes + bytes <= BYTES_MAX && self.index.insert(item).is_ok() {
            self.bytes += bytes;
        }
    }

    fn remove(&mut self, name: &str) {
        self.statements.remove(name);
        self.without_vector.remove(name);
        self.bytes -= self.index.remove(name).as_ref().map_or(0, bytes_of);
    }
}

fn bytes_of(item: &Item) -> usize {
    item.content.len() + item.embedding.as_ref().map_or(0, Embedding::size)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{Durability, Node};

    #[tokio::test]
    async fn a_statement_that_does_not_fit_the_index_is_listed_and_counted() {
        let node = Node::builder().name("k").store(crate::store::StoreKind::Memory).start().await.unwrap();
        node.knowledge().shared.state.lock().await.bytes = BYTES_MAX - 10;
        for content in ["short", "too long to fit"] {
            let fields = json!({ "type": "fact", "content": content });
            node.knowledge().add(None, &fields, Durability::Local).await.unwrap();
            crate::data::watch::overflow_ring(node.data());
        }
        let status = node.knowledge().index_status().await;
        let listed = node.knowledge().list(Default::default(), 9).await.unwrap();
        assert_eq!((status.items, status.left_out, listed.items.len()), (1, 1, 2));
        node.shutdown().await.unwrap();
    }
}
