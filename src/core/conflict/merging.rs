//! Resolvers that combine the concurrent values of a register instead of choosing one: `keep_all`, `union`,
//! `deep_merge`, `three_way` and `text`.

use serde_json::Value as Json;

use super::case::{Case, Overruled, Verdict};
use super::choosing::missing_base_verdict;
use super::merge::{MergeRules, Side, SideChange, merge};
use super::text;
use crate::crdt::Value;

/// Returns the different values, the newest first. A single value is not wrapped in an array.
pub fn keep_all(case: &Case<'_>) -> Verdict {
    let mut different: Vec<&Json> = Vec::new();
    for value in case.values() {
        if !different.contains(&value) {
            different.push(value);
        }
    }
    Verdict::Settled(if let [only] = different[..] { only.clone() } else { different.into_iter().cloned().collect() })
}

/// Returns the sorted union of all arrays. A number, a string or a boolean counts as one element.
pub fn union(case: &Case<'_>) -> Verdict {
    let mut elements: Vec<Value> = Vec::new();
    for value in case.values() {
        match value {
            Json::Array(items) => elements.extend(items.iter().map(Value::from_json)),
            Json::Null => {}
            Json::Object(_) => return Verdict::Unable("`union` merges arrays: for objects, use `deep_merge`".into()),
            other => elements.push(Value::from_json(other)),
        }
    }
    elements.sort_by(Value::compare);
    elements.dedup();
    Verdict::Settled(elements.into_iter().map(Value::into_json).collect())
}

/// Merges objects key by key, without a base. If siblings differ in a value that is not an object, the rules decide.
pub fn deep_merge(case: &Case<'_>, rules: &MergeRules) -> Verdict {
    merge_over(case, None, rules)
}

/// Compares each sibling with the base, and merges the changes. The base is the value that the siblings replaced.
pub fn three_way(case: &Case<'_>, rules: &MergeRules) -> Verdict {
    match case.base() {
        Ok(base) => merge_over(case, Some(base), rules),
        Err(reason) => missing_base_verdict(reason),
    }
}

fn merge_over(case: &Case<'_>, base: Option<&Json>, rules: &MergeRules) -> Verdict {
    let sides: Vec<Side<'_>> =
        case.values().zip((0..case.siblings.len() as u64).rev()).map(|(value, rank)| Side { value, rank }).collect();
    let change = |change: SideChange| match change {
        SideChange::Set(value) => Some(value),
        SideChange::Removed => None,
    };
    match merge(base, &sides, rules, case.holds) {
        Ok(merged) => {
            let dots = |sides: Vec<usize>| {
                sides.iter().filter_map(|side| case.siblings.get(*side)).map(|sibling| sibling.dot.clone()).collect()
            };
            let lost = merged.overruled.into_iter().map(|lost| Overruled {
                path: lost.path.to_string(),
                kept: change(lost.kept),
                lost: change(lost.lost),
                dots: dots(lost.sides),
                why: lost.why.to_string(),
            });
            Verdict::Merged(merged.value, lost.collect())
        }
        Err(error) => Verdict::Unable(error.to_string()),
    }
}

/// Compares each sibling with the base, and merges the edits. The base is the text that the siblings replaced.
pub fn texts(case: &Case<'_>) -> Verdict {
    let base = match case.base() {
        Ok(base) => base,
        Err(reason) => return missing_base_verdict(reason),
    };
    let texts: Option<Vec<&str>> = case.values().map(Json::as_str).collect();
    let (Some(base), Some(texts)) = (base.as_str(), texts) else {
        return Verdict::Unable("`text` merges only strings, and one of these values is not a string".into());
    };
    match text::merge_texts(base, &texts) {
        Ok(text) => Verdict::Settled(text.into()),
        Err(error) => Verdict::Unable(error.to_string()),
    }
}
