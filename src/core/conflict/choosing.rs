//! The resolvers that settle a conflict by choosing one value instead of merging: one of the concurrent values
//! (*siblings*), or the value from before the concurrent writes.

use std::cmp::Ordering;

use serde_json::Value as Json;

use super::case::{Case, Verdict};
use crate::crdt::NoBase;
use crate::document::Sibling;
use crate::document::settings::{Criterion, Settings};

/// Chooses the value that comes first in `settings.order`. Unlisted values come last. In a tie, the newest wins.
pub fn priority(case: &Case<'_>, settings: &Settings) -> Verdict {
    let place = |value: &Json| settings.order.iter().position(|named| named == value).unwrap_or(usize::MAX);
    settle_on(case.values().min_by_key(|value| place(value)))
}

/// Compares the siblings by each criterion in turn, and returns the best. In a tie, the newest wins.
pub fn prioritize(case: &Case<'_>, settings: &Settings) -> Verdict {
    let by: &[Criterion] = if settings.by.is_empty() { &[Criterion::Recency] } else { &settings.by };
    for (criterion, key) in [(Criterion::Confidence, "confidence"), (Criterion::Urgency, "urgency")] {
        if by.contains(&criterion) && case.values().any(|value| !value[key].is_number() && !value[key].is_null()) {
            return Verdict::Unable(format!("the `{key}` of one of these values is not a number"));
        }
    }
    let mut best = case.siblings.first();
    for sibling in case.siblings.iter().skip(1) {
        let compare = |criterion: &Criterion, best: &Sibling| match criterion {
            // Siblings come newest first, so `sibling` is never newer than `best`.
            Criterion::Recency => Ordering::Less,
            Criterion::Confidence => number(sibling, "confidence").total_cmp(&number(best, "confidence")),
            Criterion::Urgency => number(sibling, "urgency").total_cmp(&number(best, "urgency")),
            Criterion::Source => source_rank(best, settings).cmp(&source_rank(sibling, settings)),
            Criterion::Sources => sources(sibling, case).cmp(&sources(best, case)),
        };
        let ordered = best.and_then(|best| by.iter().map(|c| compare(c, best)).find(|o| o.is_ne()));
        if ordered == Some(Ordering::Greater) {
            best = Some(sibling);
        }
    }
    settle_on(best.map(|sibling| &sibling.value))
}

fn number(sibling: &Sibling, key: &str) -> f64 {
    sibling.value[key].as_f64().unwrap_or(0.0)
}

/// The place of the value's best source in `order`. Unlisted sources come last.
fn source_rank(Sibling { value, .. }: &Sibling, settings: &Settings) -> usize {
    let has =
        |source: &Json| value["source"] == *source || value["sources"].as_array().is_some_and(|it| it.contains(source));
    settings.order.iter().position(has).unwrap_or(usize::MAX)
}

fn sources(sibling: &Sibling, case: &Case<'_>) -> usize {
    match sibling.value.get("sources").and_then(Json::as_array) {
        Some(sources) => sources.len(),
        None => case.values().filter(|value| **value == sibling.value).count(),
    }
}

/// Restores the value from before the concurrent writes.
pub fn discard(case: &Case<'_>) -> Verdict {
    case.base().map_or_else(missing_base_verdict, |base| Verdict::Settled(base.clone()))
}

/// Chooses the newest sibling that satisfies every invariant. If no sibling does, the value from before the concurrent
/// writes is tried.
pub fn rollback(case: &Case<'_>) -> Verdict {
    let mut broken = String::new();
    for value in case.values().chain(case.base()) {
        match (case.holds)(value) {
            Ok(()) => return Verdict::Settled(value.clone()),
            Err(cause) => broken = cause,
        }
    }
    let no_base = case.base().err().map(|reason| format!("; {reason}")).unwrap_or_default();
    Verdict::Unable(format!("no known value satisfies the invariants: {broken}{no_base}"))
}

pub(super) fn settle_on(value: Option<&Json>) -> Verdict {
    value.map_or_else(|| Verdict::Unable("there is no value".into()), |value| Verdict::Settled(value.clone()))
}

pub(super) fn missing_base_verdict(reason: NoBase) -> Verdict {
    Verdict::Unable(reason.to_string())
}
