//! Finds conflicts from a document's siblings and its schema's rules.
//!
//! | class | source |
//! |---|---|
//! | concurrent update | a contested register has siblings |
//! | deletion | a deleted document has the [leftovers](crate::document::leftovers) of an edit |
//! | semantic, invariant | a rule of the schema does not hold |
//! | contention | several documents have the same value in an exclusive field |
//! | contradiction, duplicate, overlap | a [`dispute`] between two statements has no decision |
//!
//! The list depends only on replicated state, so nodes with equal clocks list the same conflicts under the same ids.
//! Problems that only one node can see are not listed here: a fork, a rollback or a wrong clock raises an alert on that
//! node.

pub(crate) mod across;

use std::mem::discriminant;

use serde::Serialize;
use serde_json::Value as Json;
use smallvec::SmallVec;

use super::advice::Advised;
use super::case::{Case, Lost, Verdict, WaitsFor};
use super::detector::{ConflictDetector, Settlement, of_document};
use super::dispute;
use super::policy::{Escalate, To};
use super::variables::Spent;
use crate::crdt::named::named;
use crate::document::leftovers::LostEdits;
use crate::document::rule::{self, Severity};
use crate::document::{DocumentView, Sibling, path};

/// If the score of a conflict exceeds this limit, a person must decide, even if a resolver produces a value.
pub const AUTOMATIC_SCORE_MAX: u32 = 24;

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
    /// The [`path`] of the register: `field`, or `field.key` for a map.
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
    /// A measure of how complex the conflict is. See [`score`].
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
    pub overruled: Vec<Lost>,
    /// Explains the status, for example why a resolver failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// The advisor's suggestion. It is set only if the conflict waits for a decision or was resolved by the advisor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advice: Option<Advised>,
}

impl Conflict {
    /// Records the action that was taken because the conflict waited for too long.
    pub fn escalate(&mut self, to: To) {
        self.escalated = Some(to);
        self.status = match to {
            To::Notify | To::Fallback => self.status,
            To::Vote => Status::NoQuorum,
            To::Manual | To::Freeze => Status::Open,
        };
    }

    /// Returns true if the status, the value, the resolver or the policy of the conflict changed.
    pub fn has_changed(&self, now: &Self) -> bool {
        (self.status, &self.value, self.resolver, &self.policy) != (now.status, &now.value, now.resolver, &now.policy)
    }

    /// Returns true if the field is frozen: only a write that resolves the conflict may change it.
    pub fn is_frozen(&self) -> bool {
        self.escalated == Some(To::Freeze)
    }

    /// A conflict that has ended. Only its id, document and field are known.
    pub fn past(id: &str, document: &str, field: &str) -> Self {
        Self { field: Some(field.to_owned()), ..Self::new(id.to_owned(), document, Class::ConcurrentUpdate) }
    }

    fn new(id: String, document: &str, class: Class) -> Self {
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

/// Scores how complex a conflict is. Each sibling adds one point. Each other contested field of the document adds
/// three. Each JSON type among the values adds two, except for the first type. A schema with invariants adds four.
pub fn score(case: &Case<'_>, contested: usize, invariants: bool) -> u32 {
    let mut kinds = SmallVec::<[_; 6]>::new();
    for kind in case.values().map(discriminant) {
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
    }
    let further = |n: usize, points: usize| n.saturating_sub(1) * points;
    let points = case.siblings.len() + further(contested, 3) + further(kinds.len(), 2) + if invariants { 4 } else { 0 };
    u32::try_from(points).unwrap_or(u32::MAX)
}

/// Lists the conflicts within one document. Call it after the resolvers have run.
pub fn within(
    document: &str,
    view: &DocumentView,
    settlements: &[Settlement],
    detector: &ConflictDetector,
    spent: &Spent,
) -> Vec<Conflict> {
    let mut found = Vec::new();
    for settlement in settlements {
        if let Some(siblings) = view.siblings.get(&settlement.field)
            && is_conflict(settlement, siblings)
        {
            found.push(dispute::describe(of_register(document, view, settlement, siblings), view));
        }
    }
    let variables = of_document(document, &view.fields, spent);
    for ready in detector.rules().iter().filter(|ready| ready.rule.over.is_none() && ready.rule.check.is_some()) {
        if let Some(cause) = ready.broken(&variables) {
            found.push(of_rule(&ready.rule, document, cause));
        }
    }
    found
}

/// Writers that wrote the same value are not in conflict, unless their changes add up, or might.
fn is_conflict(settlement: &Settlement, siblings: &[Sibling]) -> bool {
    let differs = |value: &Json| siblings.iter().any(|sibling| sibling.value != *value);
    siblings.first().is_some_and(|first| differs(&first.value))
        || (settlement.adds_up && (settlement.lacks_base || settlement.verdict.value().is_some_and(differs)))
}

fn of_register(document: &str, view: &DocumentView, settlement: &Settlement, siblings: &[Sibling]) -> Conflict {
    let status = match &settlement.verdict {
        Verdict::Settled(_) | Verdict::Merged(..) if settlement.score > AUTOMATIC_SCORE_MAX => Status::Open,
        Verdict::Settled(_) | Verdict::Merged(..) => Status::Settled,
        Verdict::Waits(WaitsFor::Person) => Status::Open,
        Verdict::Waits(WaitsFor::Voters) => Status::NoQuorum,
        Verdict::Unable(_) => Status::Unresolved,
    };
    let cause = match &settlement.verdict {
        Verdict::Unable(cause) => Some(cause.clone()),
        _ if settlement.lacks_base => Some(settlement.failed.join("; ")),
        _ => settlement.failed.first().cloned(),
    };
    Conflict {
        field: Some(settlement.field.clone()),
        severity: if status.waits() || settlement.lacks_base { Severity::Warning } else { Severity::Info },
        status,
        score: settlement.score,
        resolver: Some(settlement.resolver.name()),
        policy: settlement.policy.clone(),
        escalate: settlement.escalate.filter(|_| status.waits() || settlement.is_timed_out),
        value: path::get(&view.fields, &settlement.field).cloned(),
        siblings: siblings.to_vec(),
        overruled: if let Verdict::Merged(_, lost) = &settlement.verdict { lost.clone() } else { Vec::new() },
        cause,
        ..Conflict::new(conflict_id(&[document, &settlement.field], siblings), document, Class::ConcurrentUpdate)
    }
}

/// The conflict between the deletion of a document and the edits that lost against it. `None` if there are no edits.
pub fn of_deletion(document: &str, lost: LostEdits) -> Option<Conflict> {
    let LostEdits { edits, partial } = Some(lost).filter(|lost| !lost.edits.is_empty())?;
    let mut cause = "a deletion won over a concurrent edit".to_owned();
    if let Some(path) = partial.first() {
        let more = if partial.len() > 1 { format!(" and {} more", partial.len() - 1) } else { String::new() };
        cause += &format!(". `null` stands for an increment or a change of the deleted value in `{path}`{more}");
    }
    let id = conflict_id(&[document, "", Class::Deletion.name()], &edits);
    let score = u32::try_from(edits.len()).unwrap_or(u32::MAX);
    Some(Conflict { score, siblings: edits, cause: Some(cause), ..Conflict::new(id, document, Class::Deletion) })
}

fn of_rule(rule: &rule::Rule, document: &str, cause: String) -> Conflict {
    let class = match rule.class() {
        rule::Class::Semantic => Class::Semantic,
        rule::Class::Invariant => Class::Invariant,
        rule::Class::Contention => Class::Contention,
    };
    Conflict {
        rule: Some(rule.name.clone()),
        severity: rule.severity.unwrap_or_default(),
        status: Status::Open,
        score: 4,
        cause: Some(cause),
        ..Conflict::new(conflict_id(&[document, "rule", &rule.name], &[]), document, class)
    }
}

/// The id of a conflict: a hash of its location and the dots of its siblings. It is the same on all nodes.
pub(super) fn conflict_id(place: &[&str], siblings: &[Sibling]) -> String {
    let mut dots: Vec<&str> = siblings.iter().map(|sibling| sibling.dot.as_str()).collect();
    dots.sort_unstable();
    let mut hasher = blake3::Hasher::new();
    for part in place.iter().chain(&dots) {
        hasher.update(&(part.len() as u64).to_le_bytes());
        hasher.update(part.as_bytes());
    }
    hasher.finalize().to_hex()[..32].to_owned()
}
