//! The document `conflicts/<id>`, which records how a person resolved a conflict. Any client can write such a document.
//! So the node checks the content, and shortens any value that it quotes in an error.

use folkmoot_contract::base::conflict_reason;
use folkmoot_core::conflict::difference::excerpt;
use folkmoot_core::conflict::{Class, Conflict};
use folkmoot_core::document::{Address, AddressError, Sibling};
use serde::Deserialize;
use serde_json::{Map, Value as Json};

use super::super::write::{DocumentWrite, WriteBody};
use super::COLLECTION;

/// The record of how a person resolved a conflict.
#[derive(Deserialize)]
pub(super) struct ResolutionRecord {
    pub(super) status: String,
    pub(super) document: String,
    pub(super) field: String,
    pub(super) siblings: Vec<Sibling>,
    #[serde(default)]
    pub(super) value: Json,
    /// The whole document.
    #[serde(skip)]
    pub(super) fields: Map<String, Json>,
}

/// The conflict that a record has ended, with the chosen value. `None` if the record is no decision that still stands.
pub(super) fn decided_conflict(id: &str, fields: &Map<String, Json>) -> Option<Conflict> {
    let text = |key: &str| fields.get(key)?.as_str();
    text("status").filter(|status| ["resolved", "undone"].contains(status))?;
    let class = Class::ALL.into_iter().find(|class| Some(class.name()) == text("class"));
    let siblings = fields.get("siblings").and_then(|siblings| Vec::<Sibling>::deserialize(siblings).ok());
    Some(Conflict {
        field: text("field").filter(|field| !field.is_empty()).map(str::to_owned),
        value: fields.get("value").cloned(),
        siblings: siblings.unwrap_or_default(),
        ..Conflict::new(id.to_owned(), text("document")?, class.unwrap_or(Class::ConcurrentUpdate))
    })
}

/// Describes how the conflict ended.
pub(super) fn describe_ending(fields: &Map<String, Json>) -> Option<String> {
    let values = Vec::from_iter(["value", "undid"].into_iter().filter_map(|key| fields.get(key)));
    let shown = |key: &str| fields.get(key).map(|value| shortened(value, &values));
    let by = shown("by").map_or_else(String::new, |by| format!(" by {by}"));
    let value = shown("value").map_or_else(String::new, |value| format!(", with {value}"));
    match fields.get("status")?.as_str()? {
        "resolved" if conflict_reason::is_vote(fields) => {
            let reason = conflict_reason::of_record(fields);
            Some(format!("it was resolved{value}. {}", reason.trim_end_matches('.')))
        }
        "resolved" => Some(format!("it was resolved{by}{value}")),
        "undone" => {
            let undone_by = shown("undone_by").map_or_else(String::new, |by| format!(" by {by}"));
            let before =
                shown("undid").map_or_else(String::new, |undid| format!("; before, it was resolved{by}, with {undid}"));
            Some(format!("it was undone{undone_by}{value}{before}"))
        }
        "reopened" => {
            let by = shown("reopened_by").map_or_else(String::new, |by| format!(" by {by}"));
            Some(format!("it was opened again{by}, as a new conflict: `folkmoot conflicts ls` lists it"))
        }
        "escalated" => {
            let to = shown("to").map_or_else(String::new, |to| format!(" to {to}"));
            Some(format!("it was escalated{to}, and its field was written later"))
        }
        other => Some(format!("its status is {}{by}{value}", shortened(&other.into(), &[]))),
    }
}

/// Builds the write that stores `fields` in `conflicts/<id>`.
pub(super) fn record_write(id: &str, fields: Map<String, Json>) -> Result<DocumentWrite, AddressError> {
    Ok(DocumentWrite::new(Address::new(COLLECTION, id)?, WriteBody::Put(fields)))
}

pub(super) fn into_json_object(json: Json) -> Map<String, Json> {
    if let Json::Object(fields) = json { fields } else { Map::new() }
}

/// Shortens a value for an error, around its differences from the other values in that error.
pub(super) fn shortened(value: &Json, rivals: &[&Json]) -> String {
    const SHOWN_MAX: usize = 64;
    excerpt(value, rivals, SHOWN_MAX)
}
