//! Makes a document of one line of an import: a line of `export`, a line of `ls --json`, or a plain record.

use std::collections::BTreeMap;

use folkmoot_contract::UniqueKeys;
use folkmoot_core::document::json::{self, JsonError};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::LINE_BYTES_MAX;

/// A document, ready for the node. Its values stay text, because parsed they could take a hundred times the memory.
#[derive(Debug)]
pub(super) struct DocumentLine {
    pub collection: String,
    pub id: String,
    /// The line for the node.
    pub text: String,
    /// True if it does not come from Folkmoot, and so is no backup.
    pub is_plain: bool,
}

/// The reason why a line is no document.
#[derive(Debug)]
pub(super) enum BadRecord {
    NeedsOption(String),
    Malformed(String),
}

/// A document as `export` prints it.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Exported {
    collection: String,
    id: String,
    #[serde(rename = "fields")]
    _fields: BTreeMap<String, IgnoredAny>,
    #[serde(default, rename = "expired_fields")]
    _expired_fields: Vec<String>,
}

impl DocumentLine {
    pub fn name(&self) -> String {
        format!("{}/{}", self.collection, self.id)
    }

    fn new(collection: String, id: String, fields: Value, is_plain: bool) -> Self {
        let text = json!({ "collection": collection, "id": id, "fields": fields }).to_string();
        Self { collection, id, text, is_plain }
    }
}

/// The check of the names is left to the node, because some are valid in a body but not in a URL.
pub(super) fn parse(text: &[u8], collection: Option<&str>, id_field: &str) -> Result<DocumentLine, BadRecord> {
    if text.len() > LINE_BYTES_MAX {
        return Err(BadRecord::Malformed(format!("it is over {LINE_BYTES_MAX} bytes")));
    }
    let text = std::str::from_utf8(text).map_err(|error| not_a_document(format!("{error}: save the file as UTF-8")))?;
    let text = json::without_bom(text).trim();
    let as_exported = match json::parse::<Exported>(text) {
        Ok(Exported { collection: own, id, .. }) => {
            let collection = choose_collection(Some(own), collection)?;
            return Ok(DocumentLine { collection, id, text: text.to_owned(), is_plain: false });
        }
        Err(error) => error,
    };
    let UniqueKeys(record) = json::parse(text).map_err(malformed)?;
    let Value::Object(mut fields) = record else { return Err(not_a_document("it needs an object".to_owned())) };
    if let Some((own, id, shown)) = take_shown(&mut fields) {
        return Ok(DocumentLine::new(choose_collection(own, collection)?, id, shown, false));
    }
    if collection.is_none() && fields.contains_key("collection") {
        return Err(malformed(as_exported));
    }
    let collection = choose_collection(None, collection)?;
    let id = match if id_field == "id" { fields.remove(id_field) } else { fields.get(id_field).cloned() } {
        Some(Value::String(id)) => id,
        Some(Value::Number(id)) if !id.is_f64() => id.to_string(),
        _ => {
            return Err(BadRecord::NeedsOption(format!(
                "it has no id in `{id_field}`: name its field with --id-field"
            )));
        }
    };
    Ok(DocumentLine::new(collection, id, Value::Object(fields), true))
}

/// The collection, the id and the fields of a document that `ls --json` or `get --json` has printed.
fn take_shown(record: &mut Map<String, Value>) -> Option<(Option<String>, String, Value)> {
    let text = |name: &str| Some(record.get(name)?.as_str()?.to_owned());
    let is_shown = ["fields", "siblings"].iter().all(|name| record.get(*name).is_some_and(Value::is_object));
    let (collection, id) = (text("collection"), text("id").filter(|_| is_shown)?);
    Some((collection, id, record.remove("fields")?))
}

fn choose_collection(own: Option<String>, given: Option<&str>) -> Result<String, BadRecord> {
    match (own, given) {
        (Some(own), Some(given)) if own != given => {
            Err(BadRecord::NeedsOption(format!("it names its own collection, `{own}`: leave out --collection")))
        }
        (Some(own), _) => Ok(own),
        (None, Some(given)) => Ok(given.to_owned()),
        (None, None) => Err(BadRecord::NeedsOption("it names no collection: add --collection NAME".to_owned())),
    }
}

fn malformed(error: JsonError) -> BadRecord {
    if error.is_inexact { BadRecord::Malformed(error.cause) } else { not_a_document(error.to_string()) }
}

fn not_a_document(cause: String) -> BadRecord {
    BadRecord::Malformed(format!("it is not a document: {cause}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_bad_line_names_the_cause() {
        let cause = |text: &[u8]| format!("{:?}", parse(text, None, "id").unwrap_err());
        assert!(cause(br#"{"collection":"vms","id":"a"}"#).contains("fields"));
        assert!(cause(b"nonsense \xff").contains("it is not a document"));
        assert!(cause(br#"{"id":"a","name":"Ann"}"#).contains("--collection"));
        let line = parse(br#"{"collection":"vms","id":"a/b","fields":{"x":1}}"#, None, "id").unwrap();
        assert_eq!(line.name(), "vms/a/b");
    }
}
