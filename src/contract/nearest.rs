//! `/v1/nearest/{collection}`: finds the documents whose embeddings are most similar to a vector.

pub use folkmoot_base::vector::{DIMENSIONS_MAX, Embedding};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Document;

/// The maximum number of results of one search.
pub const NEAREST_MAX: usize = 1_000;

/// A search for the documents that are most similar to a vector.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NearestQuery {
    /// The embedding to compare the documents with. Give either this or `text`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub vector: Option<Embedding>,
    /// A text whose vector the node gets from its embeddings endpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub text: Option<String>,
    /// The field that has the embedding of each document, or a list of embeddings.
    #[serde(default = "embedding")]
    pub field: String,
    /// The maximum number of results.
    #[serde(default = "ten")]
    #[schemars(range(min = 1, max = NEAREST_MAX))]
    pub limit: usize,
    /// Only ids that start with this text.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
    /// Only documents for which this CEL expression is true.
    #[serde(rename = "where", default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Return only these fields: `text,labels.env`. The default is all fields except the embedding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub select: Option<String>,
}

impl NearestQuery {
    /// Finds the 10 documents whose field `embedding` is most similar to `vector`.
    pub fn of(vector: Embedding) -> Self {
        Self { vector: Some(vector), text: None, ..Self::of_text("") }
    }

    /// Like [`NearestQuery::of`], for a text. The node needs an embeddings endpoint.
    pub fn of_text(text: impl Into<String>) -> Self {
        let vector = None;
        let text = Some(text.into());
        Self { vector, text, field: embedding(), limit: ten(), prefix: String::new(), filter: None, select: None }
    }
}

/// The most similar document comes first. Documents with equal scores are in the order of their ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Neighbours {
    /// The results, the nearest first.
    pub items: Vec<Neighbour>,
    /// Names a document that is left out, because its text has no vector yet, its embedding is not valid, or the
    /// filter failed for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// One result of a vector search.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Neighbour {
    /// The cosine similarity, from -1 to 1. If the field has several embeddings, the most similar one counts.
    pub score: f64,
    /// The document that was found.
    #[serde(flatten)]
    pub document: Document,
}

fn embedding() -> String {
    "embedding".to_owned()
}

fn ten() -> usize {
    10
}
