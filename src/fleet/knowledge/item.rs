//! Parses and validates an *item*: one statement of the knowledge that agents share, stored in the document
//! `knowledge/<id>`.

pub use folkmoot_core::conflict::knowledge::CONTENT_BYTES_MAX;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::vector::{Embedding, UnitVector, VectorError};

/// The maximum length of a type, a source or an id.
pub const NAME_BYTES_MAX: usize = 256;

/// One piece of the knowledge that agents share: a statement in natural language, with its author, its confidence and
/// perhaps its embedding.
#[derive(Clone, Debug, PartialEq)]
pub struct Item {
    /// Identifies the item.
    pub id: String,
    /// Only items of the same kind are compared. Examples: `fact`, `warning`, `runbook`. In JSON, this field is named
    /// `type`.
    pub kind: String,
    /// The statement, as text.
    pub content: String,
    /// The author of the statement.
    pub source: String,
    /// How sure the author is, from 0 (a guess) to 1 (certain).
    pub confidence: f64,
    /// How soon others should learn of the item. A higher number means sooner.
    pub urgency: i64,
    /// How important the item is. A higher number means more important.
    pub priority: i64,
    /// A vector for the meaning of the text.
    pub embedding: Option<Embedding>,
    /// The model with which a node computed the vector. `None` for the caller's own model. Vectors of different models
    /// are not compared.
    pub model: Option<String>,
    /// The time of the statement, in milliseconds since 1970. It comes from the caller, not from the document.
    pub at_ms: u64,
}

/// The reason why a document is not a valid *item*, which is a statement in the knowledge that agents share. Nothing
/// was changed.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum Invalid {
    /// The document is another kind of JSON value.
    #[error("a knowledge document must be a JSON object, with `type` and `content`")]
    NotAnObject,
    /// This required field is absent.
    #[error("`{0}` is missing: a knowledge document needs `type` and `content`")]
    Missing(&'static str),
    /// A field has the wrong JSON type.
    #[error("`{field}` must be {expected}")]
    WrongType {
        /// Its name.
        field: &'static str,
        /// What it must be.
        expected: &'static str,
    },
    /// This field has no text.
    #[error("`{0}` is empty: give it a text")]
    Empty(&'static str),
    /// A field exceeds its size limit.
    #[error("`{field}` has {bytes} bytes, but at most {max} are allowed: shorten it")]
    TooLong {
        /// Its name.
        field: &'static str,
        /// Its size.
        bytes: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// The confidence is not between 0 and 1.
    #[error("`confidence` is {0}: it must be a number from 0 to 1")]
    Confidence(f64),
    /// The confidence is null.
    #[error("`confidence` is null: give a number from 0 to 1, or leave it out")]
    NoConfidence,
    /// The embedding is not a valid vector.
    #[error("`embedding` {0}")]
    Embedding(VectorError),
}

impl Item {
    /// Reads an item from its document. By default, `source` is empty, `confidence` is 1, and `urgency` and `priority`
    /// are 0. A null field counts as missing, but a null `confidence` is refused.
    #[doc(hidden)]
    pub fn from_json(id: &str, at_ms: u64, document: &Value) -> Result<Self, Invalid> {
        let fields = document.as_object().ok_or(Invalid::NotAnObject)?;
        let item = Self {
            id: id.to_owned(),
            kind: text(fields, "type")?.ok_or(Invalid::Missing("type"))?,
            content: text(fields, "content")?.ok_or(Invalid::Missing("content"))?,
            source: text(fields, "source")?.unwrap_or_default(),
            confidence: confidence(fields)?,
            urgency: level(fields, "urgency")?,
            priority: level(fields, "priority")?,
            embedding: embedding(fields)?,
            model: None,
            at_ms,
        };
        within("id", id, NAME_BYTES_MAX)?;
        item.check()?;
        Ok(item)
    }

    /// The fields of the document. The id is the document's key.
    pub fn to_json(&self) -> Value {
        let mut document = json!({
            "type": self.kind,
            "content": self.content,
            "source": self.source,
            "confidence": self.confidence,
            "urgency": self.urgency,
            "priority": self.priority,
        });
        if let (Some(embedding), Some(fields)) = (&self.embedding, document.as_object_mut()) {
            fields.insert("embedding".to_owned(), json!(embedding));
        }
        document
    }

    /// Checks the limits of an item. [`Item::from_json`] also calls this function.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), Invalid> {
        let names = [("type", &self.kind), ("source", &self.source)];
        for (field, text) in names {
            within(field, text, NAME_BYTES_MAX)?;
        }
        within("content", &self.content, CONTENT_BYTES_MAX)?;
        for (field, text) in [("id", &self.id), ("type", &self.kind), ("content", &self.content)] {
            if text.trim().is_empty() {
                return Err(Invalid::Empty(field));
            }
        }
        if !(0.0..=1.0).contains(&self.confidence) {
            return Err(Invalid::Confidence(self.confidence));
        }
        let Some(embedding) = &self.embedding else { return Ok(()) };
        UnitVector::of(embedding).map(drop).map_err(Invalid::Embedding)
    }

    /// The direction of the embedding, if the item has a valid one.
    pub(super) fn unit_vector(&self) -> Option<UnitVector> {
        UnitVector::of(self.embedding.as_ref()?).ok()
    }
}

fn within(field: &'static str, text: &str, max: usize) -> Result<(), Invalid> {
    if text.len() > max {
        return Err(Invalid::TooLong { field, bytes: text.len(), max });
    }
    Ok(())
}

fn present<'a>(fields: &'a Map<String, Value>, field: &str) -> Option<&'a Value> {
    fields.get(field).filter(|value| !value.is_null())
}

fn text(fields: &Map<String, Value>, field: &'static str) -> Result<Option<String>, Invalid> {
    let wrong = Invalid::WrongType { field, expected: "a text" };
    present(fields, field).map(|value| value.as_str().map(str::to_owned).ok_or(wrong)).transpose()
}

fn confidence(fields: &Map<String, Value>) -> Result<f64, Invalid> {
    let Some(value) = fields.get("confidence") else { return Ok(1.0) };
    // JSON has no NaN, so many writers use null instead. Using the default here would turn NaN into full confidence.
    if value.is_null() {
        return Err(Invalid::NoConfidence);
    }
    value.as_f64().ok_or(Invalid::WrongType { field: "confidence", expected: "a number from 0 to 1" })
}

fn level(fields: &Map<String, Value>, field: &'static str) -> Result<i64, Invalid> {
    let Some(value) = present(fields, field) else { return Ok(0) };
    value.as_i64().ok_or(Invalid::WrongType { field, expected: "a whole number" })
}

fn embedding(fields: &Map<String, Value>) -> Result<Option<Embedding>, Invalid> {
    let parsed = present(fields, "embedding").map(Embedding::deserialize).transpose();
    parsed.map_err(|_| Invalid::Embedding(VectorError::Malformed))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vector::DIMENSIONS_MAX;

    fn read(document: Value) -> Result<Item, Invalid> {
        Item::from_json("k1", 5, &document)
    }

    #[test]
    fn an_item_round_trips_through_json() {
        let document = json!({
            "type": "fact", "content": "web-01 is up", "source": "agent-3", "confidence": 0.7, "urgency": 2,
            "priority": -1, "embedding": [0.5, -0.25],
        });
        let item = read(document.clone()).unwrap();
        assert_eq!((item.at_ms, &item.embedding), (5, &Some(Embedding::Numbers(vec![0.5, -0.25]))));
        assert_eq!(item.to_json(), document);
        let least = read(json!({"type": "fact", "content": "x", "embedding": null})).unwrap();
        assert_eq!((least.confidence, least.urgency, least.embedding), (1.0, 0, None));
    }

    #[test]
    fn an_error_explains_why_an_item_is_invalid() {
        let error_of = |document: Value| read(document).unwrap_err().to_string();
        let with = |field: &str, value: Value| {
            let mut document = json!({"type": "fact", "content": "x"});
            document[field] = value;
            error_of(document)
        };
        assert!(error_of(json!([1])).contains("must be a JSON object"));
        assert!(error_of(json!({"type": "fact"})).contains("`content` is missing"));
        assert!(with("content", json!(" \n")).contains("`content` is empty"));
        assert!(with("content", json!("x".repeat(CONTENT_BYTES_MAX + 1))).contains("at most 65536"));
        assert!(with("confidence", json!(1.5)).contains("from 0 to 1"));
        for no_number in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            assert!(with("confidence", json!(no_number)).contains("leave it out"));
        }
        assert!(with("urgency", json!("high")).contains("`urgency` must be a whole number"));
        assert!(with("embedding", json!([])).contains("0 dimensions"));
        assert!(with("embedding", json!(vec![0; DIMENSIONS_MAX + 1])).contains("8193 dimensions"));
        assert!(with("embedding", json!(Embedding::pack(&[0.0, f32::INFINITY]))).contains("at index 1"));
        assert!(with("embedding", json!([0.0, "1"])).contains("array of numbers"));
        let item = read(json!({"type": "fact", "content": "x"})).unwrap();
        assert!(Item { confidence: f64::NAN, ..item }.check().is_err());
    }
}
