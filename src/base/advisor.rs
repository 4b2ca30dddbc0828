//! The inputs of the advisor: descriptions of conflicts, and the decisions that people made.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::named::named;
use crate::resolver::Resolver;

/// The resolvers that the advisor can suggest: all except `text`, `expr`, `custom`, `vote` and `advisor`.
pub const STRATEGIES: [Resolver; 13] = [
    Resolver::LastWriter,
    Resolver::FirstWriter,
    Resolver::KeepAll,
    Resolver::Max,
    Resolver::Min,
    Resolver::Union,
    Resolver::DeepMerge,
    Resolver::Priority,
    Resolver::Prioritize,
    Resolver::Discard,
    Resolver::ThreeWay,
    Resolver::Rollback,
    Resolver::Manual,
];

/// The maximum number of siblings in a case. A field with more siblings needs a rule, not advice.
pub const SIBLINGS_MAX: usize = 256;
/// The maximum length of a collection name or a source name. This limit and [`FIELD_BYTES_MAX`] bound the size of a
/// model. See the module `model`.
pub const NAME_BYTES_MAX: usize = 64;
/// The maximum length of a field's path.
pub const FIELD_BYTES_MAX: usize = 128;

named! {
    /// The type of the values in conflict.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Kind {
        /// An integer or a float.
        Number => "number",
        /// A text.
        String => "string",
        /// True or false.
        Bool => "bool",
        /// A JSON object.
        Object => "object",
        /// A JSON array.
        Array => "array",
        /// The siblings have different types, or one of them is null.
        Mixed => "mixed",
    }
}

impl Kind {
    /// The kind of a conflict between `values`.
    pub fn of<'a>(values: impl IntoIterator<Item = &'a Json>) -> Self {
        let mut kinds = values.into_iter().map(|value| match value {
            Json::Number(_) => Kind::Number,
            Json::String(_) => Kind::String,
            Json::Bool(_) => Kind::Bool,
            Json::Object(_) => Kind::Object,
            Json::Array(_) => Kind::Array,
            Json::Null => Kind::Mixed,
        });
        let first = kinds.next().unwrap_or(Kind::Mixed);
        if kinds.all(|kind| kind == first) { first } else { Kind::Mixed }
    }
}

named! {
    /// How serious the conflict is.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Severity {
        /// The lowest of four levels.
        Low => "low",
        /// The second level.
        Medium => "medium",
        /// The third level.
        High => "high",
        /// The highest level.
        Critical => "critical",
    }
}

/// A conflict, as the advisor sees it. Each list has one item for each sibling, the newest first.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Case {
    /// The collection that holds the document.
    pub collection: String,
    /// The field that had concurrent values.
    pub field: String,
    /// The JSON type of the values.
    pub kind: Kind,
    /// The number of concurrent values.
    pub siblings: u32,
    /// The number of conflicting fields in the document, including this field.
    pub conflicting_fields: u32,
    /// The similarity of the values, from 0 (nothing in common) to 1 (equal).
    pub similarity: f64,
    /// The time between the oldest and the newest sibling.
    pub apart_ms: u64,
    /// For each sibling, the share of its JSON leaves that are not empty.
    #[serde(default)]
    pub completeness: Vec<f64>,
    /// The node or source that wrote each sibling.
    #[serde(default)]
    pub sources: Vec<String>,
    /// The `confidence` of each value. Empty if the values have none.
    #[serde(default)]
    pub confidence: Vec<f64>,
    /// How serious the conflict is.
    pub severity: Severity,
    /// The earlier choices of the person who last decided on this field. Each strategy has a share, and the shares add
    /// up to 1. See `Habits::recent_shares` in the core.
    #[serde(default)]
    pub habit: BTreeMap<Resolver, f64>,
}

/// A case and the strategy that somebody chose for it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Decision {
    /// The conflict as the model sees it.
    pub case: Case,
    /// The resolver that was chosen.
    pub strategy: Resolver,
    /// Who chose it.
    pub decider: String,
    /// The time of the decision, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// A case that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// A name is empty or too long.
    #[error("`{name}` has {bytes} bytes: use 1 to {max}")]
    Name {
        /// The field of the case.
        name: &'static str,
        /// Its length.
        bytes: usize,
        /// The longest allowed length.
        max: usize,
    },
    /// A share is not between 0 and 1.
    #[error("`{name}` must be a number from 0 to 1")]
    Share {
        /// The field of the case.
        name: &'static str,
    },
    /// The case has too few or too many siblings.
    #[error("`{name}` describes {count} siblings: use 2 to {max}", max = SIBLINGS_MAX)]
    Siblings {
        /// The field of the case.
        name: &'static str,
        /// The number of siblings that it describes.
        count: usize,
    },
}

impl Case {
    /// Checks the bounds of a case. The features of an invalid case are still finite numbers.
    #[doc(hidden)]
    pub fn check(&self) -> Result<(), Malformed> {
        name("collection", &self.collection, NAME_BYTES_MAX)?;
        name("field", &self.field, FIELD_BYTES_MAX)?;
        for source in &self.sources {
            name("sources", source, NAME_BYTES_MAX)?;
        }
        if !(2..=SIBLINGS_MAX).contains(&(self.siblings as usize)) {
            return Err(Malformed::Siblings { name: "siblings", count: self.siblings as usize });
        }
        let lists = [
            ("completeness", self.completeness.len()),
            ("sources", self.sources.len()),
            ("confidence", self.confidence.len()),
        ];
        if let Some((name, count)) = lists.into_iter().find(|(_, len)| *len > self.siblings as usize) {
            return Err(Malformed::Siblings { name, count });
        }
        shares("similarity", [&self.similarity])?;
        shares("completeness", &self.completeness)?;
        shares("confidence", &self.confidence)?;
        shares("habit", self.habit.values())
    }

    /// The field with its collection: `collection.field`.
    pub fn place(&self) -> String {
        format!("{}.{}", self.collection, self.field)
    }
}

fn name(name: &'static str, text: &str, max: usize) -> Result<(), Malformed> {
    let bytes = text.len();
    if (1..=max).contains(&bytes) { Ok(()) } else { Err(Malformed::Name { name, bytes, max }) }
}

fn shares<'a>(name: &'static str, shares: impl IntoIterator<Item = &'a f64>) -> Result<(), Malformed> {
    let fine = shares.into_iter().all(|share| (0.0..=1.0).contains(share));
    if fine { Ok(()) } else { Err(Malformed::Share { name }) }
}
