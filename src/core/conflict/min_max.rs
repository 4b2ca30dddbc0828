//! The resolvers `max` and `min`, which choose the largest or the smallest of several concurrent values. They refuse
//! values whose order would be a guess, such as the strings `4Gi` and `16Gi`.

use std::collections::BTreeSet;

use serde_json::Value as Json;

use super::case::{Case, Verdict};
use crate::crdt::Value;
use crate::crdt::extreme::Extremum;
use crate::document::path::join;

/// The largest or smallest value. Objects are combined key by key, and the result must satisfy the invariants.
pub fn resolve(case: &Case<'_>, end: Extremum) -> Verdict {
    let checked = |value: Json| match case.values().any(|written| *written == value) {
        true => Ok(value),
        false => (case.holds)(&value).map(|()| value),
    };
    extreme(case.values().collect(), end, "").and_then(checked).map_or_else(Verdict::Unable, Verdict::Settled)
}

/// `path` is empty for the whole value. Inside an object, only numbers may differ: a string there can be their unit.
fn extreme(mut values: Vec<&Json>, end: Extremum, path: &str) -> Result<Json, String> {
    values.retain(|value| !value.is_null());
    let Some(&first) = values.first() else { return Ok(Json::Null) };
    let all = |test: fn(&Json) -> bool| values.iter().all(|value| test(value));
    if values.iter().all(|value| *value == first) {
        return Ok(first.clone());
    }
    if all(Json::is_object) {
        let keys: BTreeSet<&String> =
            values.iter().filter_map(|value| value.as_object()).flat_map(|it| it.keys()).collect();
        let member = |key: &String| {
            let members = values.iter().filter_map(|value| value.get(key)).collect();
            Ok((key.clone(), extreme(members, end, &format!("{path}.{}", join(key, None)))?))
        };
        return keys.into_iter().map(member).collect::<Result<_, String>>().map(Json::Object);
    }
    if all(Json::is_number) || path.is_empty() && (all(Json::is_boolean) || are_ordered_strings(&values)) {
        let beats = |a: &Json, b: &Json| end.beats(&Value::from_json(a), &Value::from_json(b));
        return Ok(values.iter().fold(first, |best, value| if beats(value, best) { value } else { best }).clone());
    }
    Err(match path.strip_prefix('.') {
        Some(path) => format!("the objects differ in `{path}`, which is not a number: use `deep_merge` or `three_way`"),
        None if all(Json::is_string) => {
            "these strings contain negative numbers, or numbers of different lengths or formats: write numbers"
                .to_owned()
        }
        None => "arrays, and values of different types, have no order: use another resolver".to_owned(),
    })
}

/// True for strings whose byte order means something: words, or strings that differ only in their digits, such as
/// dates. In byte order, `4Gi` would be larger than `16Gi`, and `-5` larger than `-3`.
pub(super) fn are_ordered_strings(values: &[&Json]) -> bool {
    let format = |value: &&Json| Some(value.as_str()?.replace(|c: char| c.is_ascii_digit(), "0"));
    let formats: Option<BTreeSet<String>> = values.iter().map(format).collect();
    formats.is_some_and(|formats| match formats.first() {
        Some(only) if formats.len() == 1 => !only.starts_with("-0"),
        _ => !formats.iter().any(|format| format.contains('0')),
    })
}
