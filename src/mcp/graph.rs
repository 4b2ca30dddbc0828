//! The knowledge graph, and its changes.
//!
//! A change reads the documents that it names, and writes one batch. The batch only adds or removes keys, so it needs
//! no precondition, and cannot undo the write of another agent.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_contract::{
    BatchWrite, Document, Indexed, MemoryQuestion, MemoryReview, Op, PATCH_OPS_MAX, Verb, WRITES_MAX,
};
use folkmoot_core::document::Address;
use schemars::JsonSchema;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::call::{Call, Failure, document_path};
use crate::layout::{Ends, OBSERVATIONS, StoredEntity, StoredRelation, entity_id, relation_id};
use crate::subgraph::{Reviewed, scan_relations_of};
use crate::tool::{PAGE_LEN_DEFAULT, ToolResult, check_writable};

/// The maximum number of entities or relations in one change. They must fit into one batch.
pub const ITEMS_MAX: usize = WRITES_MAX;

/// A node of the knowledge graph.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Entity {
    /// The unique name.
    pub name: String,
    /// The kind of thing, such as `person`.
    pub entity_type: String,
    /// One fact in each
    pub observations: Vec<String>,
}

/// A directed edge of the knowledge graph.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Relation {
    /// The name of the entity at the start.
    pub from: String,
    /// The name of the entity at the end.
    pub to: String,
    /// The kind of relation, such as `works_at`.
    pub relation_type: String,
}

/// An observation with a conflict that waits for a decision.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Disputed {
    pub entity_name: String,
    /// The start of the text.
    pub observation: String,
    pub conflict: String,
}

/// Entities and relations, in the order of their creation.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Graph {
    /// The nodes.
    pub entities: Vec<Entity>,
    /// The edges.
    pub relations: Vec<Relation>,
}

impl Graph {
    /// Reads the whole graph, however large it is.
    pub async fn export(call: &Call) -> ToolResult<Self> {
        Ok(Reviewed::whole(call, usize::MAX).await?.graph)
    }

    /// Adds everything that the stored graph lacks. Unlike the tool `create_entities`, it also adds observations to
    /// entities that exist. Each list can have up to [`ITEMS_MAX`] items.
    pub async fn import(&self, call: &Call) -> ToolResult<()> {
        Change::new(call).create_entities(&self.entities, Existing::Extend).await?;
        Change::new(call).create_relations(&self.relations).await.map(drop)
    }
}

/// Says what the creation of an entity does if the entity exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Existing {
    Skip,
    /// Add the observations that the entity lacks.
    Extend,
}

/// One change of the graph. It fails with `not-found` if another agent deletes a document between the read and the
/// write. In this case, repeat the change.
pub(crate) struct Change<'c> {
    call: &'c Call,
    /// The entities that were read, by name. They include the effects of `writes`.
    entities: BTreeMap<String, Option<StoredEntity>>,
    writes: Vec<BatchWrite>,
}

impl<'c> Change<'c> {
    pub fn new(call: &'c Call) -> Self {
        Self { call, entities: BTreeMap::new(), writes: Vec::new() }
    }

    /// Returns the entities that were created.
    pub async fn create_entities(mut self, entities: &[Entity], existing: Existing) -> ToolResult<Vec<Entity>> {
        let mut created: Vec<&String> = Vec::new();
        for Entity { name, entity_type, observations } in entities {
            let slot = self.entity(name).await?;
            let (entity, mut ops) = match slot {
                Some(_) if existing == Existing::Skip && !created.contains(&name) => continue,
                Some(entity) => (entity, Vec::new()),
                None => {
                    let (entity, ops) = StoredEntity::create(name, entity_type);
                    created.push(name);
                    (slot.insert(entity), ops)
                }
            };
            let is_new = !ops.is_empty();
            entity.observe(observations, &mut ops);
            self.patch(entity_id(name), &ops, is_new);
        }
        self.commit().await?;
        if existing == Existing::Skip {
            self.warn_of_conflicts().await;
        }
        Ok(created.into_iter().filter_map(|name| Some(self.entities.get(name)?.as_ref()?.shown())).collect())
    }

    /// Returns the relations that were created.
    pub async fn create_relations(mut self, relations: &[Relation]) -> ToolResult<Vec<Relation>> {
        let mut created = Vec::new();
        let mut ids = BTreeSet::new();
        for relation in relations {
            let id = relation_id(relation);
            if !ids.insert(id.clone()) {
                continue;
            }
            let ends = Ends { from: self.creations(&relation.from).await?, to: self.creations(&relation.to).await? };
            let stored: Option<StoredRelation> = read(self.call, &id).await?;
            if stored.is_none_or(|stored| stored.visible_since(&ends).is_none()) {
                self.patch(id, &StoredRelation::create(relation, &ends), true);
                created.push(relation.clone());
            }
        }
        self.commit().await?;
        Ok(created)
    }

    /// Takes names of entities with their texts. Returns the texts that were new, for each name.
    pub async fn add_observations(mut self, additions: &[(String, Vec<String>)]) -> ToolResult<Vec<Vec<String>>> {
        let mut added = Vec::new();
        for (name, texts) in additions {
            // Prompts may rely on these words of the reference server.
            let missing = || Failure::new(format!("Entity with name {name} not found"));
            let mut ops = Vec::new();
            let call = self.call;
            let entity = self.entity(name).await?.as_mut().ok_or_else(missing)?;
            // An agent that repeats a superseded observation makes a new statement.
            let check = entity.ids_of(texts, &call.memory);
            if !check.is_empty() {
                entity.hide_superseded(&call.memory, &review(call, MemoryQuestion { check, text: None }).await?);
            }
            added.push(entity.observe(texts, &mut ops));
            self.patch(entity_id(name), &ops, false);
        }
        self.commit().await?;
        self.warn_of_conflicts().await;
        Ok(added)
    }

    pub async fn delete_observations(mut self, deletions: &[(String, Vec<String>)]) -> ToolResult<()> {
        let memory = &self.call.memory;
        let review = review(self.call, MemoryQuestion::default()).await?;
        for (name, texts) in deletions {
            let ops = self
                .entity(name)
                .await?
                .as_ref()
                .map(|entity| entity.forget(texts, memory, &review))
                .unwrap_or_default();
            self.patch(entity_id(name), &ops, false);
        }
        self.commit().await
    }

    pub async fn delete_relations(mut self, relations: &[Relation]) -> ToolResult<()> {
        self.delete_existing(relations.iter().map(relation_id).collect()).await?;
        self.commit().await
    }

    /// Entities can have more relations than one batch takes. The first batch deletes all entities, and so hides their
    /// relations.
    pub async fn delete_entities(mut self, names: &[String]) -> ToolResult<()> {
        self.delete_existing(names.iter().map(|name| entity_id(name)).collect()).await?;
        let call = self.call;
        scan_relations_of(call, &names.iter().map(String::as_str).collect(), |id, _| self.delete(id)).await?;
        for writes in self.writes.chunks(WRITES_MAX) {
            write(call, writes).await?;
        }
        Ok(())
    }

    async fn warn_of_conflicts(&self) {
        let memory = &self.call.memory;
        let mut check = Vec::new();
        for BatchWrite { id, ops, .. } in &self.writes {
            let added = ops.iter().flat_map(|ops| &ops.0).filter(|op| op.field == OBSERVATIONS);
            check.extend(added.filter_map(|op| Some(format!("{memory}/{id}#{}", op.key.as_ref()?))));
        }
        check.truncate(PAGE_LEN_DEFAULT);
        // The observations are saved, so a failed review must not fail the call.
        if !check.is_empty()
            && let Ok(review) = review(self.call, MemoryQuestion { check, text: None }).await
        {
            let disputed: Vec<_> =
                self.entities.values().flatten().flat_map(|it| it.disputed(memory, &review)).collect();
            if !disputed.is_empty() {
                self.call
                    .warn(format!("saved, but other statements disagree; see list_conflicts: {}", json!(disputed)));
            }
        }
    }

    async fn entity(&mut self, name: &str) -> ToolResult<&mut Option<StoredEntity>> {
        if !self.entities.contains_key(name) {
            let stored = read(self.call, &entity_id(name)).await?;
            self.entities.insert(name.to_owned(), stored);
        }
        Ok(self.entities.entry(name.to_owned()).or_default())
    }

    async fn creations(&mut self, name: &str) -> ToolResult<Vec<String>> {
        Ok(self.entity(name).await?.as_ref().map(StoredEntity::creations).unwrap_or_default())
    }

    async fn delete_existing(&mut self, ids: BTreeSet<String>) -> ToolResult<()> {
        for id in ids {
            if read::<IgnoredAny>(self.call, &id).await?.is_some() {
                self.delete(id);
            }
        }
        Ok(())
    }

    fn patch(&mut self, id: String, ops: &[Op], upsert: bool) {
        for ops in ops.chunks(PATCH_OPS_MAX) {
            let collection = self.call.memory.clone();
            let id = id.clone();
            let ops = Some(Indexed(ops.to_vec()));
            let upsert = Some(upsert);
            self.writes.push(BatchWrite { op: Verb::Patch, collection, id, ops, upsert, ..BatchWrite::default() });
        }
    }

    fn delete(&mut self, id: String) {
        let collection = self.call.memory.clone();
        self.writes.push(BatchWrite { op: Verb::Delete, collection, id, ..BatchWrite::default() });
    }

    async fn commit(&self) -> ToolResult<()> {
        if self.writes.is_empty() { Ok(()) } else { write(self.call, &self.writes).await }
    }
}

pub(crate) async fn review(call: &Call, question: MemoryQuestion) -> ToolResult<MemoryReview> {
    call.post(&format!("/v1/memories/{}/review", call.memory), question).await
}

async fn write(call: &Call, writes: &[BatchWrite]) -> ToolResult<()> {
    check_writable(&format!("{}/", call.memory))?;
    call.post::<IgnoredAny>("/v1/batch", json!({ "writes": writes })).await.map(drop)
}

async fn read<T: DeserializeOwned>(call: &Call, id: &str) -> ToolResult<Option<T>> {
    match call.get(&document_path("/v1/docs", &Address::new(&call.memory, id)?), Value::Null).await {
        Ok(document) => parse(call, document).map(Some),
        Err(failure) if failure.is("not-found") => Ok(None),
        Err(failure) => Err(failure),
    }
}

pub(crate) fn parse<T: DeserializeOwned>(call: &Call, Document { id, fields, .. }: Document) -> ToolResult<T> {
    serde_json::from_value(Value::Object(fields)).map_err(|error| {
        let advice = "Correct that field, for example with write_document. Delete the document only if nobody needs it";
        Failure::new(format!("the document {}/{id} is not a part of a graph: {error}. {advice}", call.memory))
    })
}
