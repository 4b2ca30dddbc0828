//! `/v1/conflicts` and `/v1/ledger`: conflicts, decisions on them, and values that were overruled.

pub use folkmoot_base::conflict::Overruled;
use folkmoot_base::conflict::{Class, ConcurrentDeletion, Severity, Status};
use folkmoot_base::policy::{Escalate, To};
pub use folkmoot_base::resolver::Criterion;
use folkmoot_base::{conflict, conflict_reason};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{Receipt, Sibling, present};

/// Concurrent values of a field, a violated rule, or an edit that lost against a deletion.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Conflict {
    /// The id of the conflict. It is the same on every node.
    pub id: String,
    /// The document, as `collection/id`. If the conflict involves several documents, this is the first one.
    pub document: String,
    /// The other documents that are involved.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
    /// The name of the field. For a key of a map, the form is `field.key`. A field whose name has a dot
    /// is in double quotes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The violated rule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// The kind of conflict.
    #[schemars(extend("enum" = Class::ALL.map(Class::name)))]
    pub class: String,
    /// How serious the conflict is.
    #[schemars(extend("enum" = Severity::ALL.map(Severity::name)))]
    pub severity: String,
    /// Whether the conflict still needs a decision. It is `resolved` only in a list that asks for this status.
    #[schemars(extend("enum" = [&Status::ALL.map(Status::name)[..], &[Conflict::RESOLVED]].concat()))]
    pub status: String,
    /// The complexity of the conflict. It grows with the number of siblings, conflicting fields and JSON types. It is
    /// also higher if the schema has invariants.
    pub score: u32,
    /// The resolver that resolved the conflict, or that left the decision to a person.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolver: Option<String>,
    /// The policy rule that chose the resolver, as `policy@version/rule`. Absent if no policy chose the resolver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The planned escalation. It happens when the conflict has waited for `after_ms`. The field `to` has
    /// the same possible values as `escalated`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<Map<String, Value>>")]
    pub escalate: Option<Escalate>,
    /// The kind of escalation: `notify`, `vote`, `manual`, `freeze` or `fallback`. It is set once the conflict has
    /// waited too long.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<String>")]
    pub escalated: Option<To>,
    /// The value that readers see.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// The concurrent values, the newest first. For the class `deletion`, each value is an object with the fields that
    /// one replica edited.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub siblings: Vec<Sibling>,
    /// For the class `deletion`: who deleted the document. Empty while the history of this node lacks the writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deleted_by: Vec<ConcurrentDeletion>,
    /// Changes that some siblings made, but that are missing from the merged value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<Overruled>,
    /// Explains the status, for example why a resolver failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// If the conflict waits for a person, this is the advisor's suggestion. If the advisor resolved the conflict, this
    /// is the advice that was applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<Advice>,
    /// Sentences that say why the value won, or what the conflict waits for.
    pub why: String,
}

impl Conflict {
    /// The status of a conflict that a person or the voters have ended.
    pub const RESOLVED: &str = "resolved";
}

/// The advisor's suggestion for a conflict.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Advice {
    /// The suggested resolver.
    pub strategy: String,
    /// The estimated probability that the strategy is right, from 0 to 1.
    pub confidence: f64,
}

/// A page of conflicts, in the order of their ids.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "ConflictListing")]
pub struct ConflictPage {
    /// The entries of this page.
    pub items: Vec<Conflict>,
    /// The cursor for the next page, if there is one.
    pub next: Option<String>,
    /// True if the list does not reflect a new policy or schema yet, or if `check` waited in vain: ask again.
    pub behind: bool,
}

/// A request to resolve a conflict. Set exactly one of `choose`, `value` and `resolver`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Resolution {
    /// The dot of a sibling.
    pub choose: Option<String>,
    /// Resolves the conflict with this value.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub value: Option<Value>,
    /// Resolves the conflict with the result of this resolver.
    pub resolver: Option<String>,
    /// For the resolver `prioritize`: the criteria, the most important first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub criteria: Vec<Criterion>,
    /// For the criterion `source`: the sources, the most trusted first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub order: Vec<String>,
    /// The person or program that resolves the conflict. This name is recorded.
    pub by: Option<String>,
}

/// The value that was written, or that a dry run would write.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Resolved {
    /// The conflict that the request was about.
    pub conflict: Conflict,
    /// The chosen value.
    pub value: Value,
    /// False for a dry run.
    pub written: bool,
    /// Confirms the write, if there was one.
    pub receipt: Option<Receipt>,
}

/// The person or program that sends the request. This name is recorded.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct By {
    /// The name of the person who acts, for the audit log.
    pub by: Option<String>,
}

/// The answer to reopening a conflict.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Reopened {
    /// Confirms the write.
    #[serde(flatten)]
    pub receipt: Receipt,
    /// The new id of the conflict. Null if this node does not list the conflict yet.
    pub conflict: Option<String>,
}

/// A request to restore an overruled value.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Undo {
    /// The dot of the value to restore. Required if several values were overruled.
    pub dot: Option<String>,
    /// The name of the person who acts, for the audit log.
    pub by: Option<String>,
}

/// A value that was written concurrently with others, as one node saw it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LedgerItem {
    /// The position in this node's ledger.
    pub number: u64,
    /// The document, as `collection/id`.
    pub document: String,
    /// The field that had concurrent values.
    pub field: String,
    /// The id of the write, `<replica>:<seq>`.
    pub dot: String,
    /// What was written.
    pub value: Value,
    /// The time when the value was written, in milliseconds since the Unix epoch.
    pub at: u64,
    /// The time when this node saw the concurrent values.
    pub seen_ms: u64,
    /// The dot of the value that readers saw. Null if they saw a merge of several values.
    pub winner: Option<String>,
    /// What became of the value.
    #[schemars(extend("enum" = ["stood", "kept", "merged", "overruled", "waits"]))]
    pub outcome: String,
    /// The outcome as readable text.
    #[serde(rename = "says")]
    pub explanation: String,
    /// The field's current value.
    pub now: Value,
    /// True if the value lost against another one.
    pub overruled: bool,
    /// The resolver or field type that decided.
    pub rule: String,
    /// The policy that chose the resolver, if any.
    pub policy: Option<String>,
}

/// A page of the ledger. The newest item comes first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Ledger {
    /// The entries of this page.
    pub items: Vec<LedgerItem>,
    /// The cursor for the next page, if there is one.
    pub next: Option<u64>,
    /// True if the node has not recorded all values yet, for example after a large heal: ask again.
    #[serde(default)]
    pub behind: bool,
}

impl From<conflict::Conflict> for Conflict {
    fn from(conflict: conflict::Conflict) -> Self {
        let why = conflict_reason::of_current(&conflict);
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
            deleted_by: Vec::new(),
            overruled,
            cause,
            why,
            advice: advice.map(|advice| Advice {
                strategy: advice.strategy.name().to_owned(),
                confidence: f64::from(advice.confidence) / 1000.0,
            }),
        }
    }
}

/// Selects conflicts. The default filter selects all conflicts.
#[derive(Debug, Clone, Default)]
pub struct ConflictFilter {
    /// Selects conflicts by their status.
    pub status: Option<Status>,
    /// Selects conflicts by their severity.
    pub severity: Option<Severity>,
    /// Selects the conflicts of one collection.
    pub collection: Option<String>,
    /// Selects the conflicts that involve this document, `collection/id`.
    pub document: Option<String>,
    /// The newest sibling must be at least this old, by this host's clock.
    pub older_than_ms: Option<u64>,
    /// Selects only conflicts whose id sorts after this id.
    pub after: Option<String>,
}
