//! Settles a path that the sides of a three-way merge changed differently, by the path's strategy: picks one of the
//! values (the newest, the oldest, the largest or the smallest), or adds up the changes of a number.

use std::cmp::Ordering;

use serde_json::{Number, Value as Json};

use super::report::MergeReason;
use super::rules::Strategy;
use super::walk::{ChangeGroup, ChangeGroups};
use crate::conflict::min_max::are_ordered_strings;
use crate::crdt::Value;

/// Returns the index of the winning group, and the reason. If the strategy does not pick one, the newest wins.
pub(super) fn pick_winner(strategy: Strategy, groups: &ChangeGroups<'_>) -> (usize, MergeReason) {
    let places = || groups.iter().enumerate();
    let found = match strategy {
        Strategy::Newest => Some(0),
        Strategy::Oldest => places().max_by_key(|(_, group)| group.sides.last().copied()).map(|(at, _)| at),
        Strategy::Max | Strategy::Min if lack_order(groups) => None,
        Strategy::Max => places().max_by(|(_, a), (_, b)| compare(a, b)).map(|(at, _)| at),
        Strategy::Min => places().min_by(|(_, a), (_, b)| compare(a, b)).map(|(at, _)| at),
        Strategy::Union | Strategy::SumOfChanges | Strategy::KeepBase | Strategy::Fail => None,
    };
    found.map_or((0, MergeReason::StrategyInapplicable(strategy)), |at| (at, MergeReason::Strategy(strategy)))
}

/// True if only the text of these values could order them. It would put `[4]` above `[16]`.
fn lack_order(groups: &ChangeGroups<'_>) -> bool {
    let values: Vec<&Json> = groups.iter().filter_map(|group| group.value).collect();
    let all = |test: fn(&Json) -> bool| values.iter().all(|value| test(value));
    all(Json::is_array) || all(Json::is_object) || all(Json::is_string) && !are_ordered_strings(&values)
}

/// Uses the order of [`Value::compare`].
fn compare(a: &ChangeGroup<'_>, b: &ChangeGroup<'_>) -> Ordering {
    let value = |group: &ChangeGroup<'_>| group.value.map(Value::from_json);
    match (value(a), value(b)) {
        (Some(a), Some(b)) => Value::compare(&a, &b),
        (a, b) => a.is_some().cmp(&b.is_some()),
    }
}

/// The base plus the change of each side. `None` if a value is not a number, or if JSON cannot represent the sum
/// exactly.
pub(super) fn add_up_changes(base: Option<&Json>, groups: &ChangeGroups<'_>) -> Option<Json> {
    let base = match base {
        None => Number::from(0),
        Some(Json::Number(number)) => number.clone(),
        Some(_) => return None,
    };
    let values: Option<Vec<&Number>> =
        groups.iter().flat_map(|group| group.sides.iter().map(|_| number(group))).collect();
    let values = values?;
    let integers: Option<Vec<i128>> = values.iter().map(|value| integer(value)).collect();
    match (integer(&base), integers) {
        (Some(base), Some(values)) => integer_json(values.iter().fold(base, |sum, value| sum + (value - base))),
        _ => float_json(&base, &values),
    }
}

fn number<'a>(group: &ChangeGroup<'a>) -> Option<&'a Number> {
    match group.value {
        Some(Json::Number(number)) => Some(number),
        _ => None,
    }
}

/// Widens an integer to `i128`. [`add_up_changes`] adds at most 64 differences of 65 bits each, so it cannot overflow.
fn integer(number: &Number) -> Option<i128> {
    number.as_i64().map(i128::from).or_else(|| number.as_u64().map(i128::from))
}

fn integer_json(sum: i128) -> Option<Json> {
    i64::try_from(sum).map(Json::from).or_else(|_| u64::try_from(sum).map(Json::from)).ok()
}

/// Adds the changes in ascending order. A floating-point sum depends on the order of its terms, so sorting makes the
/// result deterministic.
fn float_json(base: &Number, values: &[&Number]) -> Option<Json> {
    let base = base.as_f64()?;
    let mut added = values.iter().map(|value| Some(value.as_f64()? - base)).collect::<Option<Vec<f64>>>()?;
    added.sort_by(f64::total_cmp);
    Number::from_f64(added.iter().fold(base, |sum, part| sum + part)).map(Json::Number)
}
