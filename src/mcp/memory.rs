//! The tools of the knowledge graph. Their names, arguments and results are those of the reference memory server,
//! `@modelcontextprotocol/server-memory`. `tests/mcp/reference.js` compares the two servers.

use std::sync::Arc;

use folkmoot_contract::{MemoryQuestion, MemoryReview};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::call::{Call, Failure};
use crate::graph::{Change, Entity, Existing, Graph, ITEMS_MAX, Relation, review};
use crate::search;
use crate::subgraph::{Entities, Reviewed};
use crate::tool::{Answer, RESULT_BYTES_MAX, ToolResult};

/// The maximum number of attempts for a change whose documents other agents delete meanwhile.
const ATTEMPTS_MAX: usize = 8;

/// Adds entities to the shared memory, a knowledge graph. Skips names that exist.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct CreateEntities {
    entities: Vec<Entity>,
}

pub(crate) async fn create_entities(call: Call, CreateEntities { entities }: CreateEntities) -> ToolResult {
    let created = change(&entities, || Change::new(&call).create_entities(&entities, Existing::Skip)).await?;
    Ok(listed("entities", &created))
}

/// Links entities by their names. Write relationType in the active voice, such as works_at.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct CreateRelations {
    relations: Vec<Relation>,
}

pub(crate) async fn create_relations(call: Call, CreateRelations { relations }: CreateRelations) -> ToolResult {
    Ok(listed("relations", &change(&relations, || Change::new(&call).create_relations(&relations)).await?))
}

/// Adds facts to entities that exist.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct AddObservations {
    observations: Vec<Addition>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Addition {
    entity_name: String,
    contents: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Added {
    entity_name: String,
    added_observations: Vec<String>,
}

pub(crate) async fn add_observations(call: Call, AddObservations { observations }: AddObservations) -> ToolResult {
    let additions: Vec<_> = observations.into_iter().map(|it| (it.entity_name, it.contents)).collect();
    let added = change(&additions, || Change::new(&call).add_observations(&additions)).await?;
    let result = |((entity_name, _), added_observations)| Added { entity_name, added_observations };
    Ok(listed("results", &additions.into_iter().zip(added).map(result).collect::<Vec<_>>()))
}

/// Deletes entities and their relations from the memory.
#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DeleteEntities {
    entity_names: Vec<String>,
}

pub(crate) async fn delete_entities(call: Call, DeleteEntities { entity_names }: DeleteEntities) -> ToolResult {
    change(&entity_names, || Change::new(&call).delete_entities(&entity_names)).await?;
    Ok(deleted("Entities"))
}

/// Deletes facts from entities. Give their exact texts.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct DeleteObservations {
    deletions: Vec<Deletion>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
struct Deletion {
    entity_name: String,
    observations: Vec<String>,
}

pub(crate) async fn delete_observations(
    call: Call,
    DeleteObservations { deletions }: DeleteObservations,
) -> ToolResult {
    let deletions: Vec<_> = deletions.into_iter().map(|it| (it.entity_name, it.observations)).collect();
    change(&deletions, || Change::new(&call).delete_observations(&deletions)).await?;
    Ok(deleted("Observations"))
}

/// Deletes relations from the memory.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct DeleteRelations {
    relations: Vec<Relation>,
}

pub(crate) async fn delete_relations(call: Call, DeleteRelations { relations }: DeleteRelations) -> ToolResult {
    change(&relations, || Change::new(&call).delete_relations(&relations)).await?;
    Ok(deleted("Relations"))
}

/// Returns the whole memory. Prefer search_nodes.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct ReadGraph {}

pub(crate) async fn read_graph(call: Call, _: ReadGraph) -> ToolResult {
    Ok(Reviewed::whole(&call, RESULT_BYTES_MAX).await?.limited(&call).into())
}

/// Returns the entities whose name, type or facts match the query best, and their relations.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct SearchNodes {
    /// Keywords or a question
    query: String,
}

pub(crate) async fn search_nodes(call: Call, SearchNodes { query }: SearchNodes) -> ToolResult {
    let all = Arc::new(Entities::all(&call).await?);
    let memory = all.clone();
    let text = query.clone();
    if let Some(entities) = off_thread(move || search::literal(&memory.shown, &text)).await? {
        let found = Graph { relations: all.relations_of(&call, &entities).await?, entities };
        if search::fits(&found) {
            return Ok(all.reviewed(found).limited(&call).into());
        }
    }
    let question = MemoryQuestion { text: Some(query.clone()), check: Vec::new() };
    let MemoryReview { similar, warning, .. } = review(&call, question).await?;
    let memory = all.clone();
    let mut ranked = off_thread(move || search::ranked(&memory.shown, &query, &similar)).await?;
    ranked.add_relations(all.relations_of(&call, &ranked.found.entities).await?);
    let cut = ranked.is_cut.then(|| "these are only the best matches; open_nodes returns whole entities".to_owned());
    // A call keeps only its first warning.
    if let Some(warnings) = warning.into_iter().chain(cut).reduce(|first, second| format!("{first}. Also, {second}")) {
        call.warn(warnings);
    }
    Ok(all.reviewed(ranked.found).limited(&call).into())
}

/// A search of a large memory must not delay other requests.
async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> ToolResult<T> {
    tokio::task::spawn_blocking(work).await.map_err(|error| Failure::new(format!("the search failed: {error}")))
}

/// Returns the entities with these names, and their relations.
#[derive(Deserialize, JsonSchema)]
pub(crate) struct OpenNodes {
    names: Vec<String>,
}

pub(crate) async fn open_nodes(call: Call, OpenNodes { names }: OpenNodes) -> ToolResult {
    let names = names.iter().map(String::as_str).collect();
    Ok(Reviewed::around(&call, &names, RESULT_BYTES_MAX).await?.limited(&call).into())
}

/// Runs a change of `items`, and repeats it if one of its documents was deleted meanwhile.
async fn change<I, T, F: Future<Output = ToolResult<T>>>(items: &[I], attempt: impl Fn() -> F) -> ToolResult<T> {
    if items.len() > ITEMS_MAX {
        let message = format!("a call can change at most {ITEMS_MAX} items; nothing was changed. Split the list");
        return Err(Failure::new(message));
    }
    for _ in 1..ATTEMPTS_MAX {
        match attempt().await {
            Err(failure) if failure.is("not-found") => {}
            outcome => return outcome,
        }
    }
    attempt().await
}

impl From<Reviewed> for Answer {
    fn from(graph: Reviewed) -> Self {
        Self { text: pretty(&graph), json: json!(graph) }
    }
}

fn listed(key: &str, items: &impl Serialize) -> Answer {
    Answer { text: pretty(items), json: json!({ key: items }) }
}

fn deleted(what: &str) -> Answer {
    let text = format!("{what} deleted successfully");
    Answer { json: json!({ "success": true, "message": text }), text }
}

/// Takes the structs themselves, because a `Value` would sort their fields.
fn pretty(value: &impl Serialize) -> String {
    serde_json::to_string_pretty(value).unwrap_or_default()
}
