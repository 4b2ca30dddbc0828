//! Reads statements from documents, and writes the statement that replaces a pair.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_core::crdt::map::decode_key;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, CellKey, Edit, collections};
use folkmoot_fleet::knowledge::item::NAME_BYTES_MAX;
use folkmoot_fleet::knowledge::{Item, split_number};
use serde_json::{Map, Value as Json, json};

use super::vectors::Vector;
use crate::data::DataNode;
use crate::{DocumentWrite, ResolvedDocument, WriteBody};

/// The collection that stores the items.
pub const COLLECTION: &str = "knowledge";
/// The default memory of agents. Its observations are also compared with the items of the type `fact`.
pub const MEMORY_DEFAULT: &str = "memory";
/// In a memory, the ids of the entities start with this text.
pub const ENTITIES: &str = "entities/";
/// The map of an entity that has its observations.
pub const OBSERVATIONS: &str = "observations";
/// The type of an observation.
const FACT: &str = "fact";
/// The id or the key of a replacement starts with this text.
const MERGED: &str = "merged-";
/// A replacement names at most this many sources, 64 KiB together. Its superseded statements keep their own.
const SOURCES_MAX: usize = 256;

/// The time of a write in milliseconds, and its replica.
pub(super) type Origin = (u64, ReplicaId);

pub(super) fn read(node: &DataNode, name: &str) -> Option<ResolvedDocument> {
    node.read(&Address::parse(name).ok()?).ok()?.document
}

pub(super) fn is_entity(name: &str) -> bool {
    name.split_once('/').is_some_and(|(memory, id)| id.starts_with(ENTITIES) && collections::find(memory).is_none())
}

/// The statements in the document of an item or of an entity.
pub(super) fn statements_in(document: &str, fields: &Map<String, Json>) -> Vec<Statement> {
    match document.split_once('/') {
        Some((COLLECTION, id)) => of_item(id, fields).into_iter().collect(),
        _ => of_entity(document, fields).unwrap_or_default(),
    }
}

fn of_item(id: &str, fields: &Map<String, Json>) -> Option<Statement> {
    let plain = fields.iter().filter(|(name, _)| *name != "embedding").map(|(name, it)| (name.clone(), it.clone()));
    let Item { id, kind, content, source, confidence, urgency, priority, .. } =
        Item::from_json(id, 0, &plain.collect()).ok()?;
    let mut sources = texts(fields.get("sources"));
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
pub(super) fn texts(array: Option<&Json>) -> Vec<String> {
    array.and_then(Json::as_array).into_iter().flatten().filter_map(Json::as_str).map(str::to_owned).collect()
}

/// The newest write of a field, by the name of the document. For a map, the names are `document#key`.
pub(super) fn origins(node: &DataNode, document: &str, field: &str) -> BTreeMap<String, Origin> {
    let replica = node.inner.replica.read();
    let mut origins = BTreeMap::new();
    for cell in replica.state().document(document).into_iter().flat_map(|it| it.cells_of(field)) {
        let key = CellKey::decode(cell.key).and_then(|key| decode_key(key.sub));
        let name = key.map_or_else(|| document.to_owned(), |(_, key)| format!("{document}#{key}"));
        let writes = cell.valued().map(|entry| (entry.at.ms(), *replica.state().replica_table().id(entry.dot.slot())));
        origins.extend(writes.max().map(|newest| (name, newest)));
    }
    origins
}

/// The statement as the index compares it.
pub(super) fn indexed(statement: &Statement, at_ms: u64, vector: Option<Vector>) -> Item {
    let (embedding, model) = vector.map_or((None, None), |it| (Some(it.embedding), it.model));
    let kind = match collection_of(&statement.document) {
        COLLECTION | MEMORY_DEFAULT => statement.kind.clone(),
        // A separate memory is compared only with itself.
        memory => format!("\0{memory}"),
    };
    let Statement { confidence, urgency, priority, .. } = *statement;
    // The number of an item in a list must stay at the start, before the name of the entity.
    let content = match split_number(&statement.content) {
        Some((number, rest)) if statement.entity.is_some() => {
            format!("{number} {}", Statement { content: rest.to_owned(), ..statement.clone() }.sentence())
        }
        _ => statement.sentence(),
    };
    let id = statement.name().to_owned();
    Item { id, kind, content, source: String::new(), confidence, urgency, priority, embedding, model, at_ms }
}

/// 128 bits, as hex digits.
pub(super) fn hash(value: &Json) -> String {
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

pub(super) fn write_replacement(name: &str, [newer, older]: &[Statement; 2], text: &str) -> Option<DocumentWrite> {
    if let Some((address, key)) = entity_and_key(name) {
        let edit = Edit::SetKey { field: OBSERVATIONS.to_owned(), key, value: text.into() };
        return Some(DocumentWrite::edit(address, vec![edit]));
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
    Some(DocumentWrite::new(Address::parse(name).ok()?, WriteBody::Put(fields.as_object()?.clone())))
}

pub(super) fn remove(name: &str) -> Option<DocumentWrite> {
    Some(match entity_and_key(name) {
        Some((address, key)) => {
            DocumentWrite::edit(address, vec![Edit::UnsetKey { field: OBSERVATIONS.to_owned(), key }])
        }
        None => DocumentWrite::new(Address::parse(name).ok()?, WriteBody::Delete),
    })
}

fn entity_and_key(name: &str) -> Option<(Address, String)> {
    let (document, key) = name.rsplit_once('#').filter(|_| is_entity(name))?;
    Some((Address::parse(document).ok()?, key.to_owned()))
}
