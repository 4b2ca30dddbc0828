//! `mcp import` and `mcp export`: the memory in the format of the reference memory server.

use std::path::Path;

use folkmoot_core::document::json;
use folkmoot_mcp::{Call, Entity, Failure, Graph, ITEMS_MAX, Relation};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::input;

/// An import writes the file in parts of about this size. A request can have 8 MiB, and its ops are larger than the
/// lines of the file.
const PART_BYTES: usize = 256 << 10;
/// Half of [`ITEMS_MAX`] leaves room in the batch for entities that need several writes.
const PART_LEN_MAX: usize = ITEMS_MAX / 2;

/// A line of the file.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Line {
    Entity(Entity),
    Relation(Relation),
}

/// Checks the whole file, so that a bad line changes nothing.
pub(super) fn read(path: &Path) -> Result<Graph, Error> {
    let text = input::file(path)?;
    if let Ok(graph) = json::parse(&text) {
        return Ok(graph);
    }
    let mut graph = Graph::default();
    for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        match json::parse(line) {
            Ok(Line::Entity(entity)) => graph.entities.push(entity),
            Ok(Line::Relation(relation)) => graph.relations.push(relation),
            Err(error) => {
                let place = format!("{}:{}", path.display(), index + 1);
                return Err(Error::Usage(format!(
                    "{place} is not an entity or a relation: {error}; nothing was written"
                )));
            }
        }
    }
    Ok(graph)
}

pub(super) async fn import(call: &Call, Graph { entities, relations }: Graph, output: Output) -> Result<(), Error> {
    let entity_count = entities.len() as u64;
    let relation_count = relations.len() as u64;
    // Entities come first, because a relation records the creations of its entities.
    let entities = entities.into_iter().flat_map(split).collect();
    let entities = parts(entities, PART_LEN_MAX);
    let relations = parts(relations, PART_LEN_MAX);
    let of_entities = entities.into_iter().map(|entities| Graph { entities, ..Graph::default() });
    let of_relations = relations.into_iter().map(|relations| Graph { relations, ..Graph::default() });
    for part in of_entities.chain(of_relations) {
        let advice = "Earlier parts of the file may be imported. You can safely repeat the import";
        part.import(call).await.map_err(|failure| Error::Failed(format!("{failure}. {advice}")))?;
    }
    if output.json {
        return output.compact(&json!({ "entities": entity_count, "relations": relation_count }));
    }
    let noun = if entity_count == 1 { "entity" } else { "entities" };
    output.line(format!("imported {entity_count} {noun} and {}", many(relation_count, "relation")))
}

pub(super) async fn export(call: &Call, output: Output) -> Result<(), Error> {
    let graph = Graph::export(call).await.map_err(|failure: Failure| Error::Failed(failure.message))?;
    for line in graph.entities.into_iter().map(Line::Entity).chain(graph.relations.into_iter().map(Line::Relation)) {
        output.compact(&line)?;
    }
    call.warning().map_or(Ok(()), |warning| Err(Error::Failed(format!("the export may be incomplete: {warning}"))))
}

/// An entity can grow larger than a request. Each piece has some of its observations, and the import merges the pieces.
fn split(Entity { name, entity_type, observations }: Entity) -> Vec<Entity> {
    let mut pieces = parts(observations, usize::MAX);
    pieces.resize(pieces.len().max(1), Vec::new());
    let piece = |observations| Entity { name: name.clone(), entity_type: entity_type.clone(), observations };
    pieces.into_iter().map(piece).collect()
}

fn parts<T: Serialize>(items: Vec<T>, len_max: usize) -> Vec<Vec<T>> {
    let mut parts = Vec::<Vec<T>>::new();
    let mut bytes = 0;
    for item in items {
        let len = json!(item).to_string().len();
        bytes += len;
        match parts.last_mut() {
            Some(part) if part.len() < len_max && bytes <= PART_BYTES => part.push(item),
            _ => {
                parts.push(vec![item]);
                bytes = len;
            }
        }
    }
    parts
}
