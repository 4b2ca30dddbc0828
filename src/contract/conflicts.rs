//! `/v1/conflicts` and `/v1/ledger`: conflicts, decisions on them, and values that were overruled.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Receipt, Sibling, present};
pub use crate::conflict::case::Lost as Overruled;
use crate::conflict::policy::{Escalate, To};
use crate::conflict::{self, Class, Status};
use crate::document::rule::Severity;

/// Concurrent values of a field, or a violated rule.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Conflict {
    /// The same on every node.
    pub id: String,
    /// `collection/id`. If several documents are involved, the first of them.
    pub document: String,
    /// The other documents that are involved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
    /// The field, or `field.key` of a map.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The violated rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    #[schemars(extend("enum" = Class::ALL.map(Class::name)))]
    pub class: String,
    #[schemars(extend("enum" = Severity::ALL.map(Severity::name)))]
    pub severity: String,
    #[schemars(extend("enum" = Status::ALL.map(Status::name)))]
    pub status: String,
    /// A measure of its size: siblings, fields, kinds of values, invariants.
    pub score: u32,
    /// The resolver that settled it, or that leaves it to a person.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolver: Option<String>,
    /// `policy@version/rule`, if a policy chose the resolver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The policy escalates the conflict after `after_ms` of waiting. `to` has the same values as `escalated`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Map<String, Value>>")]
    pub escalate: Option<Escalate>,
    /// `notify`, `vote`, `manual` or `freeze`, if the conflict waited for too long.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub escalated: Option<To>,
    /// The value that readers see.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// The newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub siblings: Vec<Sibling>,
    /// Changes that some siblings made, but that are missing from the merged value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<Overruled>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The advisor's suggestion if the conflict waits for a person, or the reason if the advisor settled it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<Advice>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Advice {
    pub strategy: String,
    pub confidence: f64,
}

/// A page of conflicts, in the order of their ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ConflictListing")]
pub struct Conflicts {
    pub items: Vec<Conflict>,
    pub next: Option<String>,
    /// True if the list does not reflect a new policy or schema yet: ask again.
    pub behind: bool,
}

/// Resolves a conflict, by exactly one of `choose`, `value` and `resolver`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Resolution {
    /// The dot of a sibling.
    pub choose: Option<String>,
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    pub resolver: Option<String>,
    /// The person or program that resolves it, for the record.
    pub by: Option<String>,
}

/// The value that was written, or that a preview would write.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Resolved {
    pub conflict: Conflict,
    pub value: Value,
    pub written: bool,
    pub receipt: Option<Receipt>,
}

/// Names the person or program that asks, for the record.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct By {
    pub by: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Reopened {
    #[serde(flatten)]
    pub receipt: Receipt,
    /// The new id of the conflict. Null if this node does not list the conflict yet.
    pub conflict: Option<String>,
}

/// Brings an overruled value back.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Undo {
    /// The dot of the value to restore. Required if several values were overruled.
    pub dot: Option<String>,
    pub by: Option<String>,
}

/// A value that was written concurrently with others, as one node saw it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LedgerItem {
    pub number: u64,
    pub document: String,
    pub field: String,
    pub dot: String,
    pub value: Value,
    /// When it was written, in milliseconds since the Unix epoch.
    pub at: u64,
    /// When this node saw the concurrent values.
    pub seen_ms: u64,
    /// The dot of the value that readers saw. Null if that value was a merge of several.
    pub winner: Option<String>,
    #[schemars(extend("enum" = ["stood", "kept", "merged", "overruled", "waits"]))]
    pub outcome: String,
    /// The outcome in words.
    pub says: String,
    /// The field's current value.
    pub now: Value,
    pub overruled: bool,
    pub rule: String,
    pub policy: Option<String>,
}

/// A page of the ledger, the newest first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Ledger {
    pub items: Vec<LedgerItem>,
    pub next: Option<u64>,
}

impl From<conflict::Conflict> for Conflict {
    fn from(conflict: conflict::Conflict) -> Self {
        let conflict::Conflict { id, document, others, field, rule, class, severity, status, score, .. } = conflict;
        let conflict::Conflict { resolver, policy, escalate, escalated, value, siblings, .. } = conflict;
        let conflict::Conflict { overruled, cause, advice, .. } = conflict;
        Self {
            id,
            document,
            others,
            field,
            rule,
            class: class.name().to_owned(),
            severity: severity.name().to_owned(),
            status: status.name().to_owned(),
            score,
            resolver: resolver.map(str::to_owned),
            policy,
            escalate,
            escalated,
            value,
            siblings,
            overruled,
            cause,
            advice: advice.map(|advice| Advice {
                strategy: advice.strategy.name().to_owned(),
                confidence: f64::from(advice.confidence) / 1000.0,
            }),
        }
    }
}
