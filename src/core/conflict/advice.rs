//! Describes a conflict to the [`advisor`](super::advisor), and returns its advice.
//!
//! The description comes from replicated state only: the siblings, the number of contested fields in the document, the
//! score, and the active model. The severity is computed from the score, so it does not depend on which resolver is
//! used.

use std::collections::BTreeSet;

pub use folkmoot_base::conflict::Advised;
use serde_json::Value as Json;

use super::advisor::case::{FIELD_BYTES_MAX, SIBLINGS_MAX};
use super::advisor::{Advice, Case as AdvisorCase, Kind, Severity, TrainedModel};
use super::detect::{AUTOMATIC_SCORE_MAX, COUNTED_REGISTERS_MAX, Conflict};
use crate::crdt::Resolver;
use crate::document::Sibling;
use crate::document::address::collection_of;

/// At most this many words or leaves of a value are compared. The rest of a longer value is ignored.
const LEAVES_MAX: usize = 512;

/// A conflict as the advisor is asked about it: a field, or one key of a map, with its concurrent values (*siblings*)
/// before any resolver has been applied.
#[derive(Clone, Copy, Debug)]
pub struct ContestedRegister<'a> {
    /// `collection/id`.
    pub document: &'a str,
    /// The field that had concurrent values.
    pub field: &'a str,
    /// The newest sibling comes first.
    pub siblings: &'a [Sibling],
    /// The number of registers in the document that have siblings, including this register.
    pub contested: usize,
    /// The severity of the conflict as a number. Higher is more serious.
    pub score: u32,
}

/// Asks the active model for advice.
pub fn advise(trained_model: &TrainedModel, conflict: ContestedRegister<'_>) -> Advice {
    trained_model.model.advise(&advisor_case_with_habit(trained_model, conflict))
}

/// Builds the case for the model. Its [`habit`](AdvisorCase::habit), the earlier choices on this field, comes from
/// `trained_model`.
pub fn advisor_case_with_habit(trained_model: &TrainedModel, conflict: ContestedRegister<'_>) -> AdvisorCase {
    let described = to_advisor_case(conflict);
    AdvisorCase { habit: trained_model.habit(&described), ..described }
}

/// Adds advice to each conflict that waits for a decision or that the advisor resolved. All conflicts in `found` must
/// belong to the same document, which has `contested` registers with siblings.
pub fn attach_advice(trained_model: Option<&TrainedModel>, found: &mut [Conflict], contested: usize) {
    let Some(trained_model) = trained_model else { return };
    for conflict in found {
        let asked = conflict.status.waits() || conflict.resolver == Some(Resolver::Advisor.name());
        if let Some(register) = contested_register(conflict, contested).filter(|_| asked) {
            conflict.advice = match advise(trained_model, register) {
                Advice::Use { strategy, confidence } => {
                    Some(Advised { strategy, confidence: (confidence * 1000.0) as u32 })
                }
                Advice::Abstain(_) => None,
            };
        }
    }
}

/// Returns `None` if a rule reported the conflict, because such a conflict has no siblings.
pub fn contested_register(conflict: &Conflict, contested: usize) -> Option<ContestedRegister<'_>> {
    let Conflict { document, siblings, score, .. } = conflict;
    let field = conflict.field.as_deref().filter(|_| siblings.len() > 1)?;
    Some(ContestedRegister {
        document,
        field,
        siblings,
        contested: contested.min(COUNTED_REGISTERS_MAX),
        score: *score,
    })
}

/// Builds the case for the model, with an empty [`habit`](AdvisorCase::habit).
pub fn to_advisor_case(conflict: ContestedRegister<'_>) -> AdvisorCase {
    let siblings = &conflict.siblings[..conflict.siblings.len().min(SIBLINGS_MAX)];
    let values = || siblings.iter().map(|sibling| &sibling.value);
    let times = || siblings.iter().map(|sibling| sibling.at);
    let confidence: Option<Vec<f64>> = values().map(|value| value.get("confidence")?.as_f64()).collect();
    AdvisorCase {
        collection: collection_of(conflict.document).to_owned(),
        field: truncate_field_name(conflict.field).to_owned(),
        kind: Kind::of(values()),
        siblings: siblings.len() as u32,
        conflicting_fields: conflict.contested.try_into().unwrap_or(u32::MAX),
        similarity: similarity(siblings),
        apart_ms: times().max().unwrap_or_default() - times().min().unwrap_or_default(),
        completeness: values().map(completeness).collect(),
        // A restarted node is still the same source, so its incarnation is dropped.
        sources: siblings.iter().map(|sibling| node_of(&sibling.replica).to_owned()).collect(),
        confidence: confidence.filter(|all| all.iter().all(|share| (0.0..=1.0).contains(share))).unwrap_or_default(),
        severity: severity(conflict.score),
        habit: Default::default(),
    }
}

/// `<node>/<incarnation>` without the incarnation.
fn node_of(replica: &str) -> &str {
    replica.split('/').next().unwrap_or(replica)
}

/// Truncates a field name. The name may contain a map key, so it can exceed the limit.
fn truncate_field_name(field: &str) -> &str {
    &field[..field.floor_char_boundary(FIELD_BYTES_MAX)]
}

fn severity(score: u32) -> Severity {
    match score {
        0..=4 => Severity::Low,
        5..=10 => Severity::Medium,
        11..=AUTOMATIC_SCORE_MAX => Severity::High,
        _ => Severity::Critical,
    }
}

/// The mean similarity of the newest value to each of the others.
fn similarity(siblings: &[Sibling]) -> f64 {
    let Some((newest, others)) = siblings.split_first().filter(|(_, others)| !others.is_empty()) else { return 1.0 };
    let sum: f64 = others.iter().map(|other| value_similarity(&newest.value, &other.value)).sum();
    (sum / others.len() as f64).clamp(0.0, 1.0)
}

fn value_similarity(a: &Json, b: &Json) -> f64 {
    match (a, b) {
        (a, b) if a == b => 1.0,
        (Json::Number(a), Json::Number(b)) => {
            let a = a.as_f64().unwrap_or_default();
            let b = b.as_f64().unwrap_or_default();
            (1.0 - (a - b).abs() / a.abs().max(b.abs()).max(f64::MIN_POSITIVE)).max(0.0)
        }
        (Json::String(a), Json::String(b)) => jaccard(&words(a), &words(b)),
        (Json::Array(_), Json::Array(_)) | (Json::Object(_), Json::Object(_)) => jaccard(&leaves(a), &leaves(b)),
        _ => 0.0,
    }
}

fn jaccard<T: Ord>(a: &BTreeSet<T>, b: &BTreeSet<T>) -> f64 {
    let shared = a.intersection(b).count();
    shared as f64 / (a.len() + b.len() - shared).max(1) as f64
}

fn words(text: &str) -> BTreeSet<&str> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).take(LEAVES_MAX).collect()
}

/// The leaves of an object, with their paths. List indexes are not part of a path, because an element may have moved.
fn leaves(value: &Json) -> BTreeSet<(String, String)> {
    let mut found = BTreeSet::new();
    walk(value, &mut String::new(), &mut |path, leaf| {
        found.insert((path.to_owned(), leaf.to_string()));
        found.len() < LEAVES_MAX
    });
    found
}

/// The share of leaves that are not empty.
fn completeness(value: &Json) -> f64 {
    let mut all = 0u32;
    let mut filled = 0u32;
    walk(value, &mut String::new(), &mut |_, leaf| {
        let empty = match leaf {
            Json::Null => true,
            Json::String(text) => text.is_empty(),
            Json::Array(items) => items.is_empty(),
            Json::Object(members) => members.is_empty(),
            _ => false,
        };
        all += 1;
        filled += u32::from(!empty);
        (all as usize) < LEAVES_MAX
    });
    f64::from(filled) / f64::from(all.max(1))
}

/// Visits each leaf until `visit` returns false. Empty lists and objects count as leaves.
fn walk(value: &Json, path: &mut String, visit: &mut impl FnMut(&str, &Json) -> bool) -> bool {
    match value {
        Json::Array(items) if !items.is_empty() => items.iter().all(|item| walk(item, path, visit)),
        Json::Object(members) if !members.is_empty() => members.iter().all(|(key, member)| {
            let len = path.len();
            path.push('/');
            path.push_str(key);
            let more = walk(member, path, visit);
            path.truncate(len);
            more
        }),
        leaf => visit(path, leaf),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn siblings(values: &[Json]) -> Vec<Sibling> {
        let sibling = |(n, value): (usize, &Json)| Sibling {
            value: value.clone(),
            dot: format!("node-{n}/0a:{n}"),
            replica: format!("node-{n}/0a"),
            at: 9_000 - n as u64 * 1_000,
            base: None,
            no_base: None,
            written: None,
            author: None,
        };
        values.iter().enumerate().map(sibling).collect()
    }

    fn described(values: &[Json]) -> AdvisorCase {
        to_advisor_case(ContestedRegister {
            document: "vms/1",
            field: "f",
            siblings: &siblings(values),
            contested: 2,
            score: 5,
        })
    }

    #[test]
    fn a_conflict_becomes_a_complete_and_valid_case() {
        let described =
            described(&[json!({"a": 1, "b": null, "confidence": 0.5}), json!({"a": 1, "b": 2, "confidence": 1})]);
        assert_eq!(described.check(), Ok(()));
        assert_eq!(
            (described.collection.as_str(), described.field.as_str(), described.kind),
            ("vms", "f", Kind::Object)
        );
        assert_eq!((described.siblings, described.conflicting_fields, described.apart_ms), (2, 2, 1_000));
        assert_eq!(
            (&described.sources[..], described.severity),
            (&["node-0".into(), "node-1".into()][..], Severity::Medium)
        );
        assert_eq!(described.confidence, [0.5, 1.0]);
        assert_eq!(described.completeness, [2.0 / 3.0, 1.0]);
        // Five different leaves, and `a` is the only one in common.
        assert_eq!(described.similarity, 0.2);
    }

    #[test]
    fn similarity_compares_words_numbers_and_elements() {
        let alike = |a: Json, b: Json| described(&[a, b]).similarity;
        assert_eq!(alike(json!("the old host"), json!("the new host")), 0.5);
        assert_eq!(alike(json!(5), json!(10)), 0.5);
        assert_eq!(alike(json!(-5), json!(10)), 0.0);
        assert_eq!(alike(json!([1, 2]), json!([2, 1])), 1.0);
        assert_eq!(alike(json!([]), json!([1])), 0.0);
        assert_eq!(alike(json!("1"), json!(1)), 0.0);
    }

    #[test]
    fn extreme_input_still_gives_a_valid_case() {
        let long = "ä".repeat(400);
        let values = vec![json!({"confidence": 7}); 300];
        let siblings = siblings(&values[..9]);
        let contested =
            ContestedRegister { document: "c/1", field: &long, siblings: &siblings, contested: 1, score: 99 };
        assert_eq!(to_advisor_case(contested).check(), Ok(()));
        assert!(to_advisor_case(contested).confidence.is_empty());
        assert_eq!(to_advisor_case(contested).severity, Severity::Critical);
    }
}
