//! Finds conflicts from a document's siblings and its schema's rules.
//!
//! | class | source |
//! |---|---|
//! | concurrent update | a contested register has siblings, or a `text` or `json` field has lost a change |
//! | deletion | a deleted document or its successor has the [leftovers](crate::document::leftovers) of an edit |
//! | semantic, invariant | a rule of the schema does not hold |
//! | contention | several documents have the same value in an exclusive field |
//! | contradiction, duplicate, overlap | two statements of [`knowledge`] conflict, and there is no decision |
//!
//! The list depends only on replicated state, so nodes with equal clocks list the same conflicts under the same ids.
//! Problems that only one node can see are not listed here: a fork, a rollback or a wrong clock raises an alert on that
//! node.

pub(crate) mod cross_document;

use std::mem::discriminant;

pub use self::cross_document::{BrokenRules, CrossDocumentCheck};
use folkmoot_base::conflict::NEW_HISTORY;
pub use folkmoot_base::conflict::{Class, Conflict, Status};
use serde_json::Value as Json;
use smallvec::SmallVec;

use super::case::{Case, Verdict, WaitsFor};
use super::detector::{ConflictDetector, RegisterResolution, document_variables};
use super::knowledge;
use super::variables::StepBudget;
use crate::crdt::collaborative::overruling_rule;
use crate::document::address::collection_of;
use crate::document::leftovers::LostEdits;
use crate::document::rule::{self, Severity};
use crate::document::{DocumentView, Sibling, path};

/// If the score of a conflict exceeds this limit, a person must decide, even if a resolver produces a value.
pub const AUTOMATIC_SCORE_MAX: u32 = 24;
/// Scores and the advisor count at most this many contested registers of a document. Without a limit, the end of one
/// conflict in a large map would change all the others.
pub const COUNTED_REGISTERS_MAX: usize = 64;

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
pub fn conflicts_within(
    document: &str,
    view: &DocumentView,
    settlements: &[RegisterResolution],
    detector: &ConflictDetector,
    spent: &StepBudget,
) -> Vec<Conflict> {
    let mut found = Vec::new();
    for settlement in settlements {
        if let Some(siblings) = view.siblings.get(&settlement.field)
            && is_conflict(settlement, siblings)
        {
            let conflict = register_conflict(document, view, settlement, siblings);
            found.push(match view.overruled.get(&settlement.field) {
                Some(lost) => Conflict {
                    status: Status::Settled,
                    // A new history overrules all edits of the other side, and not only those that collide.
                    severity: if overruling_rule(lost) == NEW_HISTORY { Severity::Warning } else { Severity::Info },
                    resolver: Some(overruling_rule(lost)),
                    overruled: lost.clone(),
                    ..conflict
                },
                None => knowledge::add_conflict_details(conflict, view),
            });
        }
    }
    let variables = document_variables(document, &view.fields, spent);
    for ready in detector.rules().iter().filter(|ready| ready.rule.over.is_none() && ready.rule.check.is_some()) {
        if let Some(cause) = ready.violation(&variables) {
            found.push(rule_conflict(&ready.rule, document, cause));
        }
    }
    found
}

/// Writers that wrote the same value are not in conflict, unless their changes add up, or might.
fn is_conflict(settlement: &RegisterResolution, siblings: &[Sibling]) -> bool {
    let differs = |value: &Json| siblings.iter().any(|sibling| sibling.value != *value);
    siblings.first().is_some_and(|first| differs(&first.value))
        || (settlement.adds_up && (settlement.lacks_base || settlement.verdict.value().is_some_and(differs)))
}

fn register_conflict(
    document: &str,
    view: &DocumentView,
    settlement: &RegisterResolution,
    siblings: &[Sibling],
) -> Conflict {
    let status = match &settlement.verdict {
        Verdict::Settled(_) | Verdict::Merged(..) if settlement.score > AUTOMATIC_SCORE_MAX => Status::Open,
        Verdict::Settled(_) | Verdict::Merged(..) => Status::Settled,
        Verdict::Waits(WaitsFor::Person) => Status::Open,
        Verdict::Waits(WaitsFor::Voters) => Status::NoQuorum,
        Verdict::Unable(_) => Status::Unresolved,
    };
    let cause = match &settlement.verdict {
        Verdict::Unable(cause) => Some(cause.clone()),
        _ if settlement.lacks_base => Some(settlement.errors.join("; ")),
        _ => settlement.errors.first().cloned(),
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
pub fn deletion_conflict(document: &str, lost: LostEdits) -> Option<Conflict> {
    let LostEdits { edits, partial, has_successor } = Some(lost).filter(|lost| !lost.edits.is_empty())?;
    let mut cause = "a deletion won over a concurrent edit".to_owned();
    if has_successor {
        cause += ", and another document has the name now";
    }
    if let Some(path) = partial.first() {
        let more = if partial.len() > 1 { format!(" and {} more", partial.len() - 1) } else { String::new() };
        cause += &format!(". `null` stands for an increment or a change of the deleted value in `{path}`{more}");
    }
    let id = conflict_id(&[document, "", Class::Deletion.name()], &edits);
    let score = u32::try_from(edits.len()).unwrap_or(u32::MAX);
    Some(Conflict { score, siblings: edits, cause: Some(cause), ..Conflict::new(id, document, Class::Deletion) })
}

fn rule_conflict(rule: &rule::Rule, document: &str, cause: String) -> Conflict {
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

/// The conflict that stands for the further documents that break a rule. `first` is the first listed document.
pub(crate) fn unlisted_violations_conflict(rule: &rule::Rule, first: &str, further: usize) -> Conflict {
    let cause =
        format!("{further} more documents break this rule, and are not listed. Check whether the rule is right");
    Conflict {
        id: conflict_id(&[collection_of(first), "rule", &rule.name, "more"], &[]),
        ..rule_conflict(rule, first, cause)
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
