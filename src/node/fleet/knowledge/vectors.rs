//! Computes embedding vectors through the node's embeddings endpoint, and stores them beside their texts: for the items
//! and observations of the shared knowledge, and in collections whose schema has `embed`.
//!
//! The node that accepted a text computes its vector. If it cannot, other members take turns. A vector of another
//! model is replaced only after a start. So two members with different models do not overwrite each other for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::schema::EMBEDDING_FIELDS;
use folkmoot_core::document::{Address, Edit, collections};
use folkmoot_core::engine::schemas::COLLECTION as SCHEMAS;
use folkmoot_fleet::knowledge::conflicts::KnowledgeView;
use folkmoot_fleet::knowledge::schedule::STAGGER_DELAY;
use folkmoot_fleet::knowledge::statement::{COLLECTION, OWNER, hash, vector_document_of};
use folkmoot_fleet::vector::{Embedding, UnitVector};
use serde::Deserialize;
use serde_json::{Map, Value as Json, json};

use super::Knowledge;
use super::schedule::{COLLECT_EVERY, stagger_delay, until_ready};
use super::state::with_state;
use super::statement::{StatementOrigin, origins, read};
use crate::data::find::embedder::{BATCH_LEN, Embedder};
use crate::data::write::{DocumentWrite, Durability, Missing};
use crate::runtime::supervisor::run_blocking;

/// A text that a working endpoint has refused is sent again after this time.
const REFUSED_RETRY: Duration = Duration::from_secs(600);

/// The embedding of a text, and the model that computed it.
#[derive(Debug)]
pub(super) struct ModelEmbedding {
    pub embedding: Embedding,
    /// `None` if a client has computed the vector.
    pub model: Option<String>,
}

impl ModelEmbedding {
    /// `None` if the document has no valid vector, or if a node computed it for an earlier text.
    pub fn of(fields: &Map<String, Json>, text: &str) -> Option<Self> {
        let [embedding, model, hashes] = EMBEDDING_FIELDS.map(|name| fields.get(name).unwrap_or(&Json::Null));
        let model = match hashes.as_str().and_then(|both| both.strip_prefix(&short_hash(embedding))) {
            Some(of_text) if of_text != short_hash(&json!(text)) => return None,
            Some(_) => model.as_str().map(str::to_owned),
            None => None,
        };
        // A client can store a list of vectors. The first one stands for the list.
        let embedding = Embedding::deserialize(embedding).or_else(|_| Embedding::deserialize(&embedding[0])).ok()?;
        UnitVector::of(&embedding).is_ok().then_some(Self { embedding, model })
    }

    pub fn fields(&self, text: &str) -> Vec<(String, Json)> {
        let hashes = short_hash(&json!(self.embedding)) + &short_hash(&json!(text));
        let values = [json!(self.embedding), json!(self.model), json!(hashes)];
        EMBEDDING_FIELDS.map(str::to_owned).into_iter().zip(values).collect()
    }
}

/// The vector of a text, if the node has an endpoint that answers soon.
pub(super) async fn try_embed(knowledge: &Knowledge, text: &str) -> Option<ModelEmbedding> {
    let embedder = knowledge.shared.embedder.as_ref()?;
    Some(ModelEmbedding { embedding: embedder.try_embed(text).await?, model: Some(embedder.model().to_owned()) })
}

/// The inverse of [`vector_document_of`].
pub(super) fn observation_of(knowledge: &Knowledge, document: &str) -> Option<String> {
    Some(read(&knowledge.node, document)?.view.fields.get(OWNER)?.as_str()?.to_owned())
}

pub(super) fn of_observation(knowledge: &Knowledge, statement: &Statement) -> Option<ModelEmbedding> {
    ModelEmbedding::of(
        &read(&knowledge.node, &vector_document_of(statement.name()))?.view.fields,
        &statement.sentence(),
    )
}

/// True if the vector is missing, or if a node computed it with another model.
pub(super) fn needs_embedding(knowledge: &Knowledge, vector: Option<&ModelEmbedding>) -> bool {
    let own = knowledge.shared.embedder.as_ref().map(Embedder::model);
    vector.is_none_or(|vector| vector.model.is_some() && vector.model.as_deref() != own)
}

pub(super) fn queue_embedding(knowledge: &Knowledge, name: &str, origin: Option<StatementOrigin>) {
    let known = &knowledge.shared;
    if known.embedder.as_ref().is_some() {
        let is_own = origin.is_some_and(|(_, writer)| writer.node == knowledge.node.inner.id.node);
        known.vectors.add(name, if is_own { Duration::ZERO } else { STAGGER_DELAY + stagger_delay(&knowledge.node) });
    }
}

/// Computes the missing vectors in the background. Never returns.
pub(super) async fn embed_missing(knowledge: &Knowledge) {
    let Some(embedder) = knowledge.shared.embedder.as_ref() else { return std::future::pending().await };
    tokio::join!(follow_documents(knowledge), embed_when_due(knowledge, embedder), embedder.monitor());
}

/// The field with the text, for each collection whose documents get vectors.
fn text_fields(knowledge: &Knowledge) -> BTreeMap<String, String> {
    let replica = knowledge.node.inner.replica.read();
    let declared = replica.state().visible_in(SCHEMAS).filter_map(|(name, _)| {
        let (_, collection) = name.split_once('/').filter(|(_, it)| collections::find(it).is_none())?;
        Some((collection.to_owned(), replica.schemas().of(collection).0.embed.clone()?))
    });
    declared.chain([(COLLECTION.to_owned(), "content".to_owned())]).collect()
}

async fn follow_documents(knowledge: &Knowledge) {
    follow_fields(knowledge, true).await;
    loop {
        follow_fields(knowledge, false).await;
    }
}

/// Returns when a schema has changed the text fields.
async fn follow_fields(knowledge: &Knowledge, is_start: bool) {
    let followed = text_fields(knowledge);
    let mut position = None;
    let collections: BTreeSet<String> = followed.keys().cloned().chain([SCHEMAS.to_owned()]).collect();
    let follower = knowledge.node.inner.ring.add_follower(move |name| collections.contains(collection_of(name)));
    loop {
        let (next, changed) = knowledge.node.inner.ring.documents_since(position, &follower);
        let is_start = position.replace(next).is_none() && is_start;
        if changed.as_ref().is_none_or(|changed| !changed.is_empty()) {
            let knowledge = knowledge.clone();
            let fields = followed.clone();
            run_blocking(move || match changed {
                Some(changed) => changed.iter().for_each(|name| inspect(&knowledge, name, &fields, false)),
                None => fields.keys().for_each(|collection| {
                    let all =
                        knowledge.node.documents(collection, None).take_while(|_| !knowledge.node.inner.is_stopping());
                    all.for_each(|(id, _)| inspect(&knowledge, &format!("{collection}/{id}"), &fields, is_start));
                }),
            })
            .await;
        }
        if text_fields(knowledge) != followed {
            return;
        }
        tokio::time::sleep(COLLECT_EVERY).await;
        follower.changed().await;
    }
}

fn inspect(knowledge: &Knowledge, name: &str, fields: &BTreeMap<String, String>, is_start: bool) {
    if let Some(field) = fields.get(collection_of(name))
        && let Some((_, vector)) = text_and_vector(knowledge, name, field)
        && (vector.is_none() || is_start && needs_embedding(knowledge, vector.as_ref()))
    {
        queue_embedding(knowledge, name, origins(&knowledge.node, name, field).into_values().max());
    }
}

fn text_and_vector(knowledge: &Knowledge, name: &str, field: &str) -> Option<(String, Option<ModelEmbedding>)> {
    let fields = read(&knowledge.node, name)?.view.fields;
    let text = fields.get(field)?.as_str().filter(|text| !text.trim().is_empty())?;
    Some((text.to_owned(), ModelEmbedding::of(&fields, text)))
}

/// A text whose embedding must still be computed, with the name of the document or the observation that it belongs to.
#[derive(Debug, PartialEq)]
struct EmbeddingJob {
    name: String,
    text: String,
    is_observation: bool,
}

async fn jobs_of(knowledge: &Knowledge, names: Vec<String>) -> Vec<EmbeddingJob> {
    with_state(knowledge, move |knowledge, state| {
        let fields = text_fields(knowledge);
        let job = |name: String| {
            let observation = state.statement(&name).filter(|it| it.entity.is_some());
            let (text, vector) = match observation {
                Some(statement) => (statement.sentence(), of_observation(knowledge, statement)),
                None => text_and_vector(knowledge, &name, fields.get(collection_of(&name))?)?,
            };
            needs_embedding(knowledge, vector.as_ref()).then_some(EmbeddingJob {
                name,
                text,
                is_observation: observation.is_some(),
            })
        };
        names.into_iter().filter_map(job).collect()
    })
    .await
}

async fn embed_when_due(knowledge: &Knowledge, embedder: &Embedder) {
    let schedule = &knowledge.shared.vectors;
    loop {
        let names = schedule.next_due(BATCH_LEN).await;
        embedder.until_working().await;
        until_ready(&knowledge.node).await;
        let jobs = jobs_of(knowledge, names).await;
        if jobs.is_empty() || embed(knowledge, embedder, &jobs).await {
            continue;
        }
        // One text that the endpoint refuses must not hold up the others.
        let mut works = embedder.probe().await;
        for job in &jobs {
            if works && embed(knowledge, embedder, std::slice::from_ref(job)).await {
                continue;
            }
            works = works && embedder.probe().await;
            if works {
                tracing::warn!(name = job.name, "the embeddings endpoint refuses this text, so it has no vector");
            }
            schedule.add(&job.name, if works { REFUSED_RETRY } else { Duration::ZERO });
        }
    }
}

/// Returns false if the endpoint failed.
async fn embed(knowledge: &Knowledge, embedder: &Embedder, jobs: &[EmbeddingJob]) -> bool {
    let texts: Vec<&str> = jobs.iter().map(|job| job.text.as_str()).collect();
    let Ok(embeddings) = embedder.embed(&texts).await else { return false };
    // During the request, somebody may have changed a text, or stored a vector.
    let names = jobs.iter().map(|job| job.name.clone()).collect();
    let remaining = jobs_of(knowledge, names).await;
    for (job, embedding) in jobs.iter().zip(embeddings) {
        let vector = ModelEmbedding { embedding, model: Some(embedder.model().to_owned()) };
        if remaining.contains(job)
            && let Some(write) = write_vector(job, &vector)
            && let Err(error) = knowledge.node.write_differences(vec![write], Durability::Memory).await
        {
            tracing::warn!(%error, name = job.name, "cannot store a vector; the node will try again");
            knowledge.shared.vectors.add(&job.name, REFUSED_RETRY);
        }
    }
    true
}

fn write_vector(
    EmbeddingJob { name, text, is_observation }: &EmbeddingJob,
    vector: &ModelEmbedding,
) -> Option<DocumentWrite> {
    let fields = vector.fields(text).into_iter().chain(is_observation.then(|| (OWNER.to_owned(), json!(name))));
    let edits = fields.map(|(field, value)| Edit::Set { field, value }).collect();
    let (document, missing) =
        if *is_observation { (vector_document_of(name), Missing::Create) } else { (name.clone(), Missing::Refuse) };
    Some(DocumentWrite { missing, ..DocumentWrite::edit(Address::parse(&document).ok()?, edits) })
}

fn short_hash(value: &Json) -> String {
    hash(value)[..12].to_owned()
}
