//! Computes embedding vectors through the node's embeddings endpoint, and stores them beside their texts: for the items
//! and observations of the shared knowledge, and in collections whose schema has `embed`.
//!
//! The node that accepted a text computes its vector. If it cannot, other members take turns. A vector of another
//! model is replaced only after a start. So two members with different models do not overwrite each other for ever.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::field_path::FieldPath;
use folkmoot_core::document::{Address, Edit};
use folkmoot_core::engine::schemas::COLLECTION as SCHEMAS;
use folkmoot_fleet::knowledge::conflicts::KnowledgeView;
use folkmoot_fleet::knowledge::schedule::STAGGER_DELAY;
use folkmoot_fleet::knowledge::statement::{COLLECTION, OWNER, vector_document_of};
use folkmoot_fleet::vector::Embedding;
use serde_json::json;

use super::Knowledge;
use super::schedule::{COLLECT_EVERY, stagger_delay, until_ready};
use super::state::with_state;
use super::statement::{StatementOrigin, origins, read};
use crate::data::find::embedder::{BATCH_LEN, EmbedError, Embedder};
use crate::data::find::texts::{ModelEmbedding, text_at, text_field};
use crate::data::write::{DocumentWrite, Durability, Missing};
use crate::runtime::retry::{PAUSE_MAX, PAUSE_MIN};
use crate::runtime::supervisor::run_blocking;

/// A text that a working endpoint has refused is sent again after at most this time.
const REFUSED_RETRY: Duration = Duration::from_secs(600);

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

/// The path of the text, for each collection whose documents get vectors.
fn text_fields(knowledge: &Knowledge) -> BTreeMap<String, String> {
    let replica = knowledge.node.inner.replica.read();
    let declared = replica.state().visible_in(SCHEMAS).filter_map(|(name, _)| Some(name.split_once('/')?.1.to_owned()));
    let with_field = |collection: String| {
        let field = text_field(&collection, replica.schemas().of(&collection).0)?.to_owned();
        Some((collection, field))
    };
    declared.chain([COLLECTION.to_owned()]).filter_map(with_field).collect()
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
        let path = FieldPath::of_schema(field);
        let written = [field.as_str()].into_iter().chain(path.field());
        let origin = written.flat_map(|field| origins(&knowledge.node, name, field).into_values()).max();
        queue_embedding(knowledge, name, origin);
    }
}

fn text_and_vector(knowledge: &Knowledge, name: &str, field: &str) -> Option<(String, Option<ModelEmbedding>)> {
    let fields = read(&knowledge.node, name)?.view.fields;
    let text = text_at(&(name, &fields), field)?;
    let vector = ModelEmbedding::of(&fields, &text);
    Some((text, vector))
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
    let mut batch_len = BATCH_LEN;
    let mut refusals = Refusals::default();
    loop {
        let names = schedule.next_due(batch_len).await;
        until_ready(&knowledge.node).await;
        let turn = embedder.next_turn().await;
        let jobs = jobs_of(knowledge, names.clone()).await;
        refusals.forget(names.iter().filter(|name| jobs.iter().all(|job| job.name != **name)));
        if jobs.is_empty() {
            continue;
        }
        let texts: Vec<&str> = jobs.iter().map(|job| job.text.as_str()).collect();
        let outcome = embedder.embed_batch(&texts).await;
        drop(turn);
        match outcome {
            Ok(embeddings) => {
                refusals.forget(&names);
                batch_len = BATCH_LEN.min(2 * batch_len);
                store(knowledge, embedder, &jobs, embeddings).await;
            }
            Err(failure) if failure.is_about_texts && jobs.len() == 1 => {
                schedule.add(&jobs[0].name, refusals.next_pause(&jobs[0].name, &failure.error));
            }
            // A smaller batch can fit a limit of tokens, or the time of a slow server. It also singles out a text that
            // the endpoint refuses. These texts go to the end of the queue, so that none can hold up the others.
            Err(_) => {
                batch_len = jobs.len().div_ceil(2);
                for job in &jobs {
                    schedule.add(&job.name, Duration::ZERO);
                }
            }
        }
    }
}

/// The last pause of each text that has failed while the endpoint accepted other texts.
#[derive(Default)]
struct Refusals(BTreeMap<String, Duration>);

impl Refusals {
    /// The first pauses are short, because the endpoint may have recovered just after it failed for this text.
    fn next_pause(&mut self, name: &str, error: &EmbedError) -> Duration {
        let last = self.0.get(name).copied().unwrap_or(PAUSE_MIN);
        let pause = REFUSED_RETRY.min(2 * last);
        if last <= PAUSE_MAX && pause > PAUSE_MAX {
            tracing::warn!(name, %error, "the embeddings endpoint refuses this text, so it has no vector");
        }
        self.0.insert(name.to_owned(), pause);
        pause
    }

    fn forget<'a>(&mut self, names: impl IntoIterator<Item = &'a String>) {
        for name in names {
            self.0.remove(name);
        }
    }
}

async fn store(knowledge: &Knowledge, embedder: &Embedder, jobs: &[EmbeddingJob], embeddings: Vec<Embedding>) {
    until_ready(&knowledge.node).await;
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
