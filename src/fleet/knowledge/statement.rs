//! Reads the statements of the shared knowledge from their documents, and plans the write of a *replacement*: a new
//! statement that supersedes two conflicting ones.
//!
//! A statement is either an *item*, which is a document of the collection `knowledge`, or an *observation*, which is
//! one text about an entity in the memory of an agent.

use std::collections::BTreeSet;

use folkmoot_core::conflict::knowledge::{DISPUTES, Statement};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, Edit, Write, collections};
use serde_json::{Map, Value as Json, json};

use super::item::NAME_BYTES_MAX;
use super::{Item, split_list_number};

/// The collection that stores the items.
pub const COLLECTION: &str = "knowledge";
/// In a memory, the ids of the entities start with this text.
pub const ENTITIES: &str = "entities/";
/// The start of the ids of the relations between the entities of a memory.
pub const RELATIONS: &str = "relations/";
/// The fields in which a relation names its two entities.
pub const RELATION_ENDS: &[&str] = &["from", "to"];
/// The map of an entity that has its observations.
pub const OBSERVATIONS: &str = "observations";
/// The collection with the vectors of observations.
pub const EMBEDDINGS: &str = "observation_vectors";
/// The field of a vector's document that names its observation.
pub const OWNER: &str = "statement";
/// The field of a conflict's document that lists the statements that were written to replace its pair.
pub const REPLACEMENTS: &str = "replacements";
/// The type of an observation.
const FACT: &str = "fact";
/// The id or the key of a replacement starts with this text.
const MERGED: &str = "merged-";
/// A replacement names at most this many sources, 64 KiB together. Its superseded statements keep their own.
const SOURCES_MAX: usize = 256;

/// True for the documents of items, entities, conflicts and vectors. Any collection can be a memory, so no prefix
/// covers them.
pub fn is_knowledge_document(name: &str) -> bool {
    matches!(collection_of(name), COLLECTION | EMBEDDINGS | DISPUTES) || is_entity(name)
}

/// True for the name of an entity, or of one of its observations.
pub fn is_entity(name: &str) -> bool {
    name.split_once('/').is_some_and(|(memory, id)| id.starts_with(ENTITIES) && collections::find(memory).is_none())
}

/// The document that contains the statement with this name.
pub fn document_of(name: &str) -> &str {
    entity_and_key(name).map_or(name, |(document, _)| document)
}

/// The document with the vector of an observation.
pub fn vector_document_of(observation: &str) -> String {
    format!("{EMBEDDINGS}/{}", hash(&json!(observation)))
}

/// The statements in the document of an item or of an entity.
pub fn statements_in(document: &str, fields: &Map<String, Json>) -> Vec<Statement> {
    match document.split_once('/') {
        Some((COLLECTION, id)) => of_item(id, fields).into_iter().collect(),
        _ => of_entity(document, fields).unwrap_or_default(),
    }
}

fn of_item(id: &str, fields: &Map<String, Json>) -> Option<Statement> {
    let plain = fields.iter().filter(|(name, _)| *name != "embedding").map(|(name, it)| (name.clone(), it.clone()));
    let Item { id, kind, content, source, confidence, urgency, priority, .. } =
        Item::from_json(id, 0, &plain.collect()).ok()?;
    let mut sources = strings_in(fields.get("sources"));
    sources.retain(|source| source.len() <= NAME_BYTES_MAX);
    sources.truncate(SOURCES_MAX);
    if sources.is_empty() && !source.is_empty() {
        sources.push(source);
    }
    let document = format!("{COLLECTION}/{id}");
    Some(Statement { id, document, entity: None, kind, content, sources, confidence, urgency, priority })
}

fn of_entity(document: &str, fields: &Map<String, Json>) -> Option<Vec<Statement>> {
    let entity = fields.get("name")?.as_str().filter(|_| is_entity(document) && fields.contains_key("entityType"))?;
    let observation = |(key, text): (&String, &Json)| {
        Some(Statement {
            id: format!("{document}#{key}"),
            document: document.to_owned(),
            entity: Some(entity.to_owned()),
            kind: FACT.to_owned(),
            content: text.as_str().filter(|text| !text.trim().is_empty() && !key.contains('#'))?.to_owned(),
            confidence: 1.0,
            ..Statement::default()
        })
    };
    Some(fields.get(OBSERVATIONS)?.as_object()?.iter().filter_map(observation).collect())
}

/// The strings in an array.
pub(super) fn strings_in(array: Option<&Json>) -> Vec<String> {
    array.and_then(Json::as_array).into_iter().flatten().filter_map(Json::as_str).map(str::to_owned).collect()
}

/// The text that the detector compares.
pub fn compared_text(statement: &Statement) -> String {
    // The number of an item in a list must stay at the start, before the name of the entity.
    match split_list_number(&statement.content) {
        Some((number, rest)) if statement.entity.is_some() => {
            format!("{number} {}", Statement { content: rest.to_owned(), ..statement.clone() }.sentence())
        }
        _ => statement.sentence(),
    }
}

/// 128 bits, as hex digits.
pub fn hash(value: &Json) -> String {
    blake3::hash(value.to_string().as_bytes()).to_hex()[..32].to_owned()
}

/// The name of the statement that replaces a pair. Nodes that write it at the same time write the same statement.
pub(super) fn replacement_name(conflict: &str, pair: &[Statement; 2], text: &str) -> String {
    format!("{}{}", replacement_prefix(pair), hash(&json!([conflict, text])))
}

/// Two observations are replaced by an observation, and any other pair by an item.
pub(super) fn replacement_prefix([one, other]: &[Statement; 2]) -> String {
    match one.document == other.document && is_entity(&one.document) {
        true => format!("{}#{MERGED}", one.document),
        false => format!("{COLLECTION}/{MERGED}"),
    }
}

/// Replaces a pair by a text. The conflict records its replacement, so nobody writes it again after a person has
/// deleted it. The first write is that of the conflict.
pub fn plan_replacement(conflict: &str, pair: &[Statement; 2], text: &str) -> Option<[(Address, Write); 2]> {
    let name = replacement_name(conflict, pair, text);
    let record = Edit::Add { field: REPLACEMENTS.to_owned(), value: json!(name) };
    let replacement = (Address::parse(document_of(&name)).ok()?, write_replacement(&name, pair, text)?);
    Some([(Address::parse(conflict).ok()?, Write::Edits(vec![record])), replacement])
}

fn write_replacement(name: &str, [newer, older]: &[Statement; 2], text: &str) -> Option<Write> {
    if let Some((_, key)) = entity_and_key(name) {
        let edit = Edit::SetKey { field: OBSERVATIONS.to_owned(), key: key.to_owned(), value: text.into() };
        return Some(Write::Edits(vec![edit]));
    }
    let sources: BTreeSet<&str> = newer.sources.iter().chain(&older.sources).map(String::as_str).collect();
    let sources: Vec<&str> = sources.into_iter().take(SOURCES_MAX).collect();
    let source = sources.join(", ");
    let fields = json!({
        "type": older.kind, "content": text, "sources": sources,
        "source": source[..source.floor_char_boundary(NAME_BYTES_MAX)],
        "confidence": newer.confidence.max(older.confidence),
        "urgency": newer.urgency.max(older.urgency), "priority": newer.priority.max(older.priority),
    });
    Some(Write::Put(fields.as_object()?.clone()))
}

/// Deletes the statement with this name.
pub fn plan_removal(name: &str) -> Option<(Address, Write)> {
    let write = match entity_and_key(name) {
        Some((_, key)) => Write::Edits(vec![Edit::UnsetKey { field: OBSERVATIONS.to_owned(), key: key.to_owned() }]),
        None => Write::Delete,
    };
    Some((Address::parse(document_of(name)).ok()?, write))
}

fn entity_and_key(name: &str) -> Option<(&str, &str)> {
    name.rsplit_once('#').filter(|_| is_entity(name))
}
