//! How two statements relate to each other.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Another item, and its relation to the item that was checked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "KnowledgeFinding")]
pub struct Finding {
    /// The id of the other item.
    #[serde(rename = "other")]
    pub id: String,
    /// The document that contains the other item.
    pub document: String,
    /// The text of the other item.
    pub content: String,
    /// The author of the other item.
    pub source: String,
    /// The id of the conflict between the two items, if one is listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
    /// How the two items are related.
    pub class: Class,
    /// How similar the items are. Higher is more similar.
    pub score: f64,
    /// The evidence for the class.
    #[serde(flatten)]
    pub why: Why,
}

/// The relation of one item to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(inline)]
#[serde(rename_all = "lowercase")]
pub enum Class {
    /// The two items cannot both be true.
    Contradiction,
    /// The two items say the same thing.
    Duplicate,
    /// The two items have a part in common.
    Overlap,
}

impl Class {
    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Class::Contradiction => "contradiction",
            Class::Duplicate => "duplicate",
            Class::Overlap => "overlap",
        }
    }
}

impl fmt::Display for Class {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The reasons for a verdict.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Why {
    /// Words that both texts contain. They are spelled as in the first text.
    pub shared: Vec<String>,
    /// Terms that exclude each other: "`8080` / `9090`".
    pub opposed: Vec<String>,
    /// The cosine similarity of the embeddings, if both items have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cosine: Option<f64>,
}
