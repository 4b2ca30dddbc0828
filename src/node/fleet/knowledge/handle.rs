//! The Rust API for the knowledge that agents share. It adds statements, and finds the ones that they repeat,
//! contradict or overlap. Such a finding never prevents a statement from being stored.

use std::sync::Arc;

use folkmoot_contract::base::error::{Classified, ErrorKind};
use folkmoot_contract::{KnowledgeIndex, NearestQuery, Scope};
use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_core::document::{Address, AddressError};
use folkmoot_fleet::knowledge::conflicts::{KnowledgeConflict, KnowledgeView};
use folkmoot_fleet::knowledge::statement::COLLECTION;
use folkmoot_fleet::knowledge::{Finding, Invalid, Item, Options};
use folkmoot_fleet::messages::{MessageError, OutgoingMessage, Recipient};
use folkmoot_fleet::{Host, broken_as_write_error};
use serde_json::Value as Json;

use super::state::{KnowledgeState, SharedKnowledge, with_state};
use super::statement::{origins, read};
use super::upkeep::check;
use super::vectors::try_embed;
use crate::Error;
#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::data::find::embedder::{Embedder, EmbeddingsEndpoint};
use crate::data::find::texts::ModelEmbedding;
use crate::data::find::{FindError, Nearest, find_nearest};
use crate::data::write::{DocumentWrite, Durability, Receipt, WriteBody, WriteError};
use crate::fleet::messages::{Messages, Sent, knowledge_message};

/// The result of adding a statement to the knowledge that agents share: its id, the receipt of the write, and the
/// existing statements that it repeats, contradicts or overlaps.
#[derive(Debug, Clone)]
#[non_exhaustive]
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

/// The reason why an item of the shared knowledge was not added, read or compared.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum KnowledgeError {
    /// The item is not valid.
    #[error("{0}; nothing was written")]
    Invalid(#[from] Invalid),
    /// No item has this id.
    #[error("there is no item {0}")]
    NotFound(String),
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The message with the item was not sent.
    #[error(transparent)]
    Broadcast(#[from] MessageError),
}

impl Classified for KnowledgeError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Invalid(_) | Self::Address(_) => ErrorKind::Invalid,
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::Write(error) => error.error_kind(),
            Self::Broadcast(error) => error.error_kind(),
        }
    }
}

broken_as_write_error!(KnowledgeError);

/// The shared knowledge of agents. The node finds duplicates and contradictions among the items.
#[derive(Clone, Debug)]
pub struct Knowledge {
    pub(super) node: DataNode,
    pub(super) shared: Arc<SharedKnowledge>,
    /// The documents that the caller may read. `None` stands for all.
    scopes: Option<Arc<[Scope]>>,
}

impl Knowledge {
    pub(crate) fn new(node: &DataNode, endpoint: Option<EmbeddingsEndpoint>) -> Self {
        Self { node: node.clone(), shared: Arc::new(SharedKnowledge::new(endpoint)), scopes: None }
    }

    /// The same handle, for the request that `node` belongs to.
    pub(crate) fn with_node(&self, node: &DataNode) -> Self {
        Self { node: node.clone(), ..self.clone() }
    }

    /// The same handle, for a caller that may read only these documents. Other statements have no influence on its
    /// answers. Otherwise the caller could store guesses, and see which of them is disputed or superseded.
    #[doc(hidden)]
    pub fn within(self, scopes: Option<&[Scope]>) -> Self {
        Self { scopes: scopes.map(Arc::from), ..self }
    }

    pub(super) fn may_read(&self, statement: &Statement) -> bool {
        self.scopes.as_ref().is_none_or(|scopes| scopes.iter().any(|scope| scope.has_document(&statement.document)))
    }

    /// See [`Node::nearest`].
    #[doc(hidden)]
    pub async fn nearest(&self, collection: &str, query: NearestQuery) -> Result<Nearest, FindError> {
        let embedder = self.shared.embedder.as_ref();
        find_nearest(&self.node, collection, query, embedder, self.superseded_in(collection)).await
    }

    pub(crate) fn shared(&self) -> &SharedKnowledge {
        &self.shared
    }

    /// Adds an item and returns the findings. Duplicates and contradictions are also accepted. If `id` is `None`, the
    /// node generates an id. Generated ids sort by creation time.
    pub async fn add(&self, id: Option<String>, fields: &Json, durability: Durability) -> Result<Added, Error> {
        let (item, write) = self.new_knowledge(id, fields).await?;
        self.node.record_created_id(&item.id);
        let receipt = self.node.write(vec![write], durability).await?;
        Ok(with_findings(self, Sent { id: item.id, dropped: Vec::new(), receipt }).await?)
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
    ) -> Result<Added, Error> {
        let (item, write) = self.new_knowledge(id, fields).await?;
        let outgoing = OutgoingMessage { token, ..knowledge_message(&item, to) };
        let sent = Messages::of(&self.node).send_with(&outgoing, vec![write], Some(&item.id), durability).await?;
        Ok(with_findings(self, sent).await?)
    }

    async fn new_knowledge(&self, id: Option<String>, fields: &Json) -> Result<(Item, DocumentWrite), KnowledgeError> {
        let now_ms = self.node.now().wall_ms;
        let id = id.unwrap_or_else(|| format!("{now_ms:012x}-{:08x}", rand::random::<u32>()));
        let item = Item::from_json(&id, now_ms, fields)?;
        let Json::Object(mut fields) = item.to_json() else { return Err(Invalid::NotAnObject.into()) };
        if item.embedding.is_none()
            && let Some(vector) = try_embed(self, &item.content).await
        {
            fields.extend(vector.fields(&item.content));
        }
        let write = DocumentWrite::new(Address::new(COLLECTION, &id)?, WriteBody::Put(fields));
        Ok((item, DocumentWrite { create_only: true, ..write }))
    }

    /// Compares an item with the current statements of its type. The closest match comes first. You can also pass an
    /// item that is not stored.
    pub async fn similar(&self, mut item: Item, options: Options) -> Result<Vec<Finding>, Error> {
        item.check().map_err(KnowledgeError::from)?;
        if item.embedding.is_none()
            && let Some(vector) = try_embed(self, &item.content).await
        {
            item.embedding = Some(vector.embedding);
            item.model = vector.model;
        }
        item.id = format!("{COLLECTION}/{}", item.id);
        Ok(self
            .read(move |knowledge, state| {
                describe(knowledge, state, &item.id, state.similar(knowledge, &item, &options))
            })
            .await?)
    }

    /// Reads a stored item in the form that [`Knowledge::similar`] accepts.
    pub fn get(&self, id: &str) -> Result<Item, Error> {
        let name = format!("{COLLECTION}/{id}");
        let shown = self.node.if_intact(|| read(&self.node, &name))?;
        let fields = shown.ok_or_else(|| KnowledgeError::NotFound(id.to_owned()))?.view.fields;
        let at_ms = origins(&self.node, &name, "content").get(&name).map_or(0, |(at_ms, _)| *at_ms);
        let item = Item::from_json(id, at_ms, &Json::Object(fields.clone())).map_err(KnowledgeError::from)?;
        let (embedding, model) = ModelEmbedding::of(&fields, &item.content).map(|it| (it.embedding, it.model)).unzip();
        Ok(Item { embedding, model: model.flatten(), ..item })
    }

    /// The number of statements that this node compares, and the state of its embeddings endpoint.
    pub async fn index_status(&self) -> KnowledgeIndex {
        let (items, all) = with_state(self, |_, state| (state.index.len(), state.statements.len())).await;
        let embedder = self.shared.embedder.as_ref();
        let warning = embedder.and_then(Embedder::failure).map(|error| error.to_string());
        KnowledgeIndex { items, left_out: all - items, model: embedder.map(|it| it.model().to_owned()), warning }
    }

    pub(super) async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Knowledge, &KnowledgeState) -> T + Send + 'static,
    ) -> Result<T, KnowledgeError> {
        Ok(with_state(self, |knowledge, state| knowledge.node.if_intact(|| work(knowledge, state))).await?)
    }
}

/// Completes the answer for an item that was written.
pub async fn with_findings(
    knowledge: &Knowledge,
    Sent { id, dropped, receipt }: Sent,
) -> Result<Added, KnowledgeError> {
    let name = format!("{COLLECTION}/{id}");
    let findings = check(&knowledge.clone().within(None), &name).await;
    let findings = knowledge
        .read(move |knowledge, state| {
            let findings = match state.index.get(&name).filter(|_| knowledge.scopes.is_some()) {
                Some(item) => state.similar(knowledge, item, &Options::default()),
                None => findings,
            };
            // A policy may have superseded the other statement before this check.
            let others = state.conflicts.involving(&name).flat_map(|(_, conflict)| &conflict.pair);
            let missed = others.filter(|it| it.name() != name && findings.iter().all(|found| found.id != it.name()));
            let missed: Vec<Finding> = missed.filter_map(|it| state.index.compare(&name, it.name())).collect();
            describe(knowledge, state, &name, [findings, missed].concat())
        })
        .await?;
    Ok(Added { id, receipt, findings, dropped })
}

/// Adds the other statement and the conflict to each finding about the statement `name`.
fn describe(knowledge: &Knowledge, state: &KnowledgeState, name: &str, findings: Vec<Finding>) -> Vec<Finding> {
    let describe = |finding: Finding| {
        let other = state.statement(&finding.id).filter(|other| knowledge.may_read(other))?;
        let pair_name = state.statement(name).map(|own| KnowledgeConflict::name_of([own, other]));
        let conflict =
            pair_name.and_then(|it| Some(knowledge.node.inner.replica.read().conflicts().of(&it).first()?.id.clone()));
        let id = other.id.clone();
        let document = other.document.clone();
        let source = other.sources.join(", ");
        Some(Finding { id, document, source, conflict, ..finding })
    };
    findings.into_iter().filter_map(describe).collect()
}
