//! Conflicts, and the values that compete in them.

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value as Json;

use crate::named::named;
use crate::policy::{Escalate, To};
use crate::resolver::Resolver;

/// The rule under which the conflicts and the ledger list an edit that has lost against a new history of its field.
pub const NEW_HISTORY: &str = "new_history";

/// A value of a conflict: it was written concurrently with other values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Sibling {
    /// The value that the field gets if this sibling is chosen.
    pub value: Json,
    /// If `value` is an object that also has leaves of other writes, only the leaves of this write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written: Option<Json>,
    /// `<replica>:<seq>`.
    pub dot: String,
    /// The replica that wrote it.
    pub replica: String,
    /// Milliseconds since the Unix epoch, by the writer's clock.
    pub at: u64,
    /// The last value that all siblings descend from. It is the same in each sibling.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    pub base: Option<Json>,
    /// The reason why `base` is missing. Both are missing if the field keeps no base.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_base: Option<NoBase>,
    /// The access token or the local user that wrote it, such as `token ci.5f2a` or `user ada`. Only the API's read
    /// of a present document and its conflicts have it, and only while the history has the write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
}

impl Sibling {
    /// What its replica wrote: the whole value, or some leaves of it.
    pub fn own_value(&self) -> &Json {
        self.written.as_ref().unwrap_or(&self.value)
    }

    /// The base of this value and its siblings.
    pub fn base(&self) -> Result<&Json, NoBase> {
        self.base.as_ref().ok_or(self.no_base.unwrap_or(NoBase::NotRecorded))
    }
}

/// A deletion of a document that has won over a concurrent edit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ConcurrentDeletion {
    /// The id of the node that deleted the document.
    pub node: String,
    /// Milliseconds since the Unix epoch, by the clock of that node.
    pub at_ms: u64,
    /// The access token or the local user that asked the node to delete it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub author: Option<String>,
}

/// Reads `null` as `Some(Json::Null)`. Only a missing member is `None`.
pub fn present<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Json>, D::Error> {
    Json::deserialize(deserializer).map(Some)
}

/// The reason why siblings have no base.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum NoBase {
    /// The values were created independently of each other. With all other reasons, the base is unknown.
    #[error("there is no base, because the values were created independently")]
    Independent,
    /// A value was written without its ancestry.
    #[error("the base is unknown, because a write did not record it: see `keeps_base` in docs/data/conflicts.md")]
    NotRecorded,
    /// The siblings no longer store the base.
    #[error("the base is unknown, because it is too large, or too many writers have changed the value since")]
    Forgotten,
    /// The siblings may have several bases.
    #[error("the base is unknown, because the writers started from different or merged values")]
    Ambiguous,
}

impl NoBase {
    /// False if it is certain that no base exists.
    pub fn is_unknown(self) -> bool {
        self != Self::Independent
    }
}

named! {
    /// The kind of conflict: between values, or between a value and a rule.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Class {
        /// Several nodes wrote a field without seeing each other's values.
        ConcurrentUpdate => "concurrent_update",
        /// The fields of a document contradict each other, by a rule of the schema.
        Semantic => "semantic",
        /// A document or a collection breaks a limit.
        Invariant => "invariant",
        /// Several documents have the same value in a field that must be unique.
        Contention => "contention",
        /// Two statements of knowledge cannot both be true.
        Contradiction => "contradiction",
        /// Two statements of knowledge say the same thing.
        Duplicate => "duplicate",
        /// One statement of knowledge repeats a part of another one.
        Overlap => "overlap",
        /// An edit lost against the concurrent deletion of its document.
        Deletion => "deletion",
    }
}

named! {
    /// The state of a conflict.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Status {
        /// A resolver chose the value, which is the same on every node. The next write ends the conflict.
        Settled => "settled",
        /// The conflict waits for a person.
        Open => "open",
        /// The conflict waits for the voters. They decide once a majority of them is connected.
        NoQuorum => "no_quorum",
        /// The resolver failed, and `cause` says why. The conflict waits for a person.
        Unresolved => "unresolved",
    }
}

impl Status {
    /// Returns true if the conflict waits for somebody.
    pub fn waits(self) -> bool {
        self != Status::Settled
    }
}

/// Concurrent values of a field, or a violated rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Conflict {
    /// 32 hexadecimal digits, the same on every node.
    pub id: String,
    /// The document, as `collection/id`. If several documents are involved, this is the first of them.
    pub document: String,
    /// The other documents involved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<String>,
    /// The path of the register: `field`, or `field.key` for a map.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The rule that does not hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rule: Option<String>,
    /// The kind of conflict.
    pub class: Class,
    /// How serious the conflict is.
    pub severity: Severity,
    /// Whether the conflict still needs a decision.
    pub status: Status,
    /// A measure of how complex the conflict is. See `score` in the core.
    pub score: u32,
    /// The resolver that was applied. Some resolvers leave the decision to a person or to the voters.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resolver: Option<&'static str>,
    /// `policy@version/rule`, if a policy chose the resolver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<String>,
    /// The action that the policy takes if the conflict waits for too long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub escalate: Option<Escalate>,
    /// The action that was taken because the conflict waited for too long.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub escalated: Option<To>,
    /// The value that readers see.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value: Option<Json>,
    /// The newest sibling comes first. For a deletion, each is an object with the fields that one replica edited.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub siblings: Vec<Sibling>,
    /// The changes that are missing from the merged value.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overruled: Vec<Overruled>,
    /// Explains the status, for example why a resolver failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The advisor's suggestion. It is set only if the conflict waits for a decision or was resolved by the advisor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<Advised>,
}

impl Conflict {
    /// Records the action that was taken because the conflict waited for too long.
    #[doc(hidden)]
    pub fn escalate(&mut self, to: To) {
        self.escalated = Some(to);
        self.status = match to {
            To::Notify | To::Fallback => self.status,
            To::Vote => Status::NoQuorum,
            To::Manual | To::Freeze => Status::Open,
        };
    }

    /// Returns true if the status, the value, the resolver or the policy of the conflict changed.
    #[doc(hidden)]
    pub fn has_changed(&self, now: &Self) -> bool {
        (self.status, &self.value, self.resolver, &self.policy) != (now.status, &now.value, now.resolver, &now.policy)
    }

    /// Returns true if the field is frozen: only a write that resolves the conflict may change it.
    pub fn is_frozen(&self) -> bool {
        self.escalated == Some(To::Freeze)
    }

    /// A conflict that has ended. Only its id, document and field are known.
    #[doc(hidden)]
    pub fn past(id: &str, document: &str, field: &str) -> Self {
        Self { field: Some(field.to_owned()), ..Self::new(id.to_owned(), document, Class::ConcurrentUpdate) }
    }

    /// A settled conflict without siblings.
    #[doc(hidden)]
    pub fn new(id: String, document: &str, class: Class) -> Self {
        Self {
            id,
            document: document.to_owned(),
            others: Vec::new(),
            field: None,
            rule: None,
            class,
            severity: Severity::Info,
            status: Status::Settled,
            score: 0,
            resolver: None,
            policy: None,
            escalate: None,
            escalated: None,
            value: None,
            siblings: Vec::new(),
            overruled: Vec::new(),
            cause: None,
            advice: None,
        }
    }
}

/// How serious the conflict is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The lowest level: worth knowing.
    Info,
    /// Somebody should look at it.
    #[default]
    Warning,
    /// The highest level: somebody should act now.
    Critical,
}

impl Severity {
    /// All levels, the lowest first.
    pub const ALL: [Severity; 3] = [Severity::Info, Severity::Warning, Severity::Critical];

    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

/// A change to a part of a value. The merge has overruled this change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Overruled")]
pub struct Overruled {
    /// The path within the value, such as `spec.ports[name=http].port`.
    pub path: String,
    /// The value that was kept. `None` if the result has no value at this path.
    pub kept: Option<Json>,
    /// The value that was lost. `None` if the change was a removal.
    pub lost: Option<Json>,
    /// The siblings that made this change, the newest first.
    pub dots: Vec<String>,
    /// The reason why the change lost.
    pub why: String,
}

/// Advice shown with a conflict. If the conflict waits for a decision, the advice is a suggestion. If the advisor
/// resolved the conflict, the advice explains the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Advised {
    /// The suggested resolver.
    pub strategy: Resolver,
    /// In thousandths.
    #[serde(serialize_with = "as_share")]
    pub confidence: u32,
}

fn as_share<S: Serializer>(thousandths: &u32, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_f64(f64::from(*thousandths) / 1000.0)
}
