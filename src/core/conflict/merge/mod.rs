//! Three-way merge: merges several values that were derived from one base. Every change that is lost is reported.
//!
//! The values to merge are called *sides*. Each side is compared with the base. If only one side changed a path, its
//! change is kept. The same change by several sides counts once. If sides changed the same path differently, the rules
//! for that path decide, and the lost changes are listed. Objects merge by key at any depth. Lists merge as in `diff3`,
//! unless a rule makes them one value, a set, or a list with a merge key, as in Kubernetes. There can be up to 64
//! sides. Each side has a rank, and a higher rank means newer. The order in which the sides are passed does not matter.
//!
//! ```
//! use folkmoot_core::conflict::merge::{MergeRules, Side, merge};
//! use serde_json::json;
//!
//! let base = json!({"replicas": 2, "image": "web:1"});
//! let scaled = json!({"replicas": 5, "image": "web:1"});
//! let upgraded = json!({"replicas": 2, "image": "web:2"});
//! let sides = [Side { value: &scaled, rank: 1 }, Side { value: &upgraded, rank: 2 }];
//! let merged = merge(Some(&base), &sides, &MergeRules::default(), &|_| Ok(())).unwrap();
//! assert_eq!(merged.value, json!({"replicas": 5, "image": "web:2"}));
//! assert!(merged.overruled.is_empty());
//! ```
//!
//! # Laws
//!
//! `m(b, …)` is the merged value for the base `b`, and `s` is a side. The laws assume that the value passes `check`:
//!
//! - *Identity*: `m(b, b, …, b) = b`, and `m(b, b, …, s, …, b) = s`, under every rule.
//! - *Symmetry*: `m` and its report do not depend on the order of the sides, only on their ranks. If two ranks are
//!   equal, the side with the larger value counts as newer.
//! - *Nothing is lost silently*: each change of a side is either in the result or listed as overruled. A change that
//!   went into a sum or a union counts as part of the result. [`merge`] verifies this law for each result.
//! - *Idempotence*: let `r = m(b, …, s, …)`. Then `m(b, r, s) = r` if `r` is the newest side. This law holds for
//!   `newest`, `max`, `min`, all list rules and all removal rules. For `oldest` it holds with `r` as the oldest side.
//!   There are these exceptions:
//!   - `sum_of_changes` counts `s` again.
//!   - With `keep_base`, `r` equals the base, so `s` is the only change. The same happens with `union` if the union
//!     equals the base.
//!   - A list that is malformed on one side is merged as one value. In a merge without that side, the list rule may
//!     apply again.
//!   - A list without a rule is one value if any two edits collide. Without the other sides, its edits may merge.
//!   - If sides only reordered a set or a list with a merge key, `r` has the same elements in another order.
//!
//! The merge is not associative. It does not need to be, because all siblings are merged at once.
//!
//! # Where to start
//!
//! `rules` contains the rules that a person writes. `walk` does the merge. `settle` decides between different values.
//! `report` builds the report, and `verify` checks the result. `path`, `pattern`, `members` and `bounds` are helpers.

mod bounds;
mod diff3;
#[cfg(test)]
mod law_tests;
mod members;
mod path;
mod pattern;
mod report;
mod rules;
mod settle;
#[cfg(test)]
mod tests;
mod verify;
mod walk;

pub use bounds::{DEPTH_MAX, ENTRIES_MAX, NODES_MAX, SIDES_MAX};
use bounds::{ExceededLimit, check_limits};
use path::BorrowedPath;
pub use path::{MergePath, MergePathStep};
pub use pattern::PathPattern;
pub use report::{MergeReason, OverruledChange, SettledPath, SideChange};
use report::{MergeReportBuilder, SideIndexes};
pub use rules::{ListRule, MergeRules, MergeRulesError, PATTERNS_MAX, Removal, Strategy};
use serde_json::Value as Json;
use smallvec::SmallVec;
use verify::{FinishedMerge, verify, visit_missing_changes};
use walk::{SideValue, SideValues, ThreeWayMerger};

use crate::crdt::Value;

/// One of the concurrent versions that a three-way merge combines, with a rank that says how new it is.
#[derive(Clone, Copy, Debug)]
pub struct Side<'a> {
    /// The whole value as this side wrote it.
    pub value: &'a Json,
    /// A higher rank is newer. If two ranks are equal, the larger value counts as newer.
    pub rank: u64,
}

/// The result of a three-way merge: the merged value, and a report of the contested paths and the lost changes.
#[derive(Clone, Debug, PartialEq)]
pub struct Merged {
    /// The result of the merge.
    pub value: Json,
    /// The changes that are not in the value, in the order of their paths.
    pub overruled: Vec<OverruledChange>,
    /// The paths that several sides changed differently, and how each was resolved.
    pub settled: Vec<SettledPath>,
    /// The reason why the check refused the merged value. If a reason is set, `value` is the value of the newest side.
    pub refused: Option<String>,
}

/// The reason why a three-way merge of JSON values failed. The concurrent versions (*sides*) are counted from 0, in the
/// order in which they were given.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum MergeError {
    /// The number of sides is 0 or above the limit.
    #[error("a merge can have 1 to {SIDES_MAX} sides, but this one has {0}")]
    Sides(usize),
    /// An input is nested too deeply.
    #[error("{which} nests deeper than {DEPTH_MAX}: flatten it")]
    TooDeep {
        /// The base or the side.
        which: String,
    },
    /// The inputs hold too many values.
    #[error("the base and the sides hold more than {NODES_MAX} values: split the document")]
    TooLarge,
    /// Too many changes contradict each other.
    #[error("more than {ENTRIES_MAX} contested changes, the last at `{path}`: declare a part of the value atomic")]
    TooManyChanges {
        /// The position of the last one.
        path: MergePath,
    },
    /// Changes differ where the strategy is `fail`.
    #[error(
        "the changes at `{path}` differ, and its strategy is `fail`: resolve the conflict with `folkmoot conflicts \
         resolve`"
    )]
    Contested {
        /// Their position.
        path: MergePath,
    },
    /// Every side is overruled, and there is no base.
    #[error("every side is overruled and there is no base to keep: use a strategy other than `keep_base`")]
    NothingLeft,
    /// No candidate passes the check.
    #[error("neither the merged value nor the newest side passes the check: {merged}; {newest}")]
    Refused {
        /// Why the merged value fails.
        merged: String,
        /// Why the newest side fails.
        newest: String,
    },
    /// The merge lost a change. This is a bug in Folkmoot.
    #[error(
        "the merge lost the change of side {side} at `{path}`, so nothing was merged: this is a bug, please report it"
    )]
    Unaccounted {
        /// The position of the change.
        path: MergePath,
        /// The side that made it.
        side: usize,
    },
}

/// Merges values that were derived from `base`. If the merged value does not pass `check`, the result is the newest
/// side, which must pass too. Without a base, every difference is contested, but objects still merge by key.
pub fn merge(
    base: Option<&Json>,
    sides: &[Side<'_>],
    rules: &MergeRules,
    check: &dyn Fn(&Json) -> Result<(), String>,
) -> Result<Merged, MergeError> {
    within_bounds(base, sides)?;
    let places = newest_first(sides);
    let values: SmallVec<[&Json; 4]> =
        places.iter().filter_map(|place| sides.get(*place)).map(|side| side.value).collect();
    let views: SideValues<'_> =
        values.iter().enumerate().map(|(side, value)| SideValue { side, value: Some(value) }).collect();
    let mut walk = ThreeWayMerger::new(rules, base.is_some());
    let outcome =
        walk.merge_value(&BorrowedPath::root(), base, &views).map_err(|error| error.with_caller_index(&places))?;
    let account = walk.report;
    let value = outcome.into_json(base).ok_or(MergeError::NothingLeft)?;
    verify(&FinishedMerge { rules, base, sides: &values, result: &value, report: &account })
        .map_err(|error| error.with_caller_index(&places))?;
    match check(&value) {
        Ok(()) => Ok(build_merged(account, &places, value, None)),
        Err(merged) => fall_back_to_newest(base, &values, rules, check, merged, &places)
            .map_err(|error| error.with_caller_index(&places)),
    }
}

fn build_merged(account: MergeReportBuilder<'_>, places: &[usize], value: Json, refused: Option<String>) -> Merged {
    let (overruled, settled) = account.finish(places, &value);
    Merged { value, overruled, settled, refused }
}

fn within_bounds(base: Option<&Json>, sides: &[Side<'_>]) -> Result<(), MergeError> {
    if sides.is_empty() || sides.len() > SIDES_MAX {
        return Err(MergeError::Sides(sides.len()));
    }
    let mut nodes = NODES_MAX;
    let mut within = |json: &Json, which: &dyn Fn() -> String| {
        check_limits(json, &mut nodes).map_err(|excess| match excess {
            ExceededLimit::Depth => MergeError::TooDeep { which: which() },
            ExceededLimit::Nodes => MergeError::TooLarge,
        })
    };
    if let Some(base) = base {
        within(base, &|| "the base".to_owned())?;
    }
    sides.iter().enumerate().try_for_each(|(at, side)| within(side.value, &|| format!("side {at}")))
}

/// The indexes of the sides, the newest first.
fn newest_first(sides: &[Side<'_>]) -> SideIndexes {
    let mut places: SideIndexes = (0..sides.len()).collect();
    places.sort_by(|a, b| match (sides.get(*a), sides.get(*b)) {
        (Some(a), Some(b)) => b.rank.cmp(&a.rank).then_with(|| {
            let value = |side: &Side<'_>| Value::from_json(side.value);
            Value::compare(&value(b), &value(a))
        }),
        _ => a.cmp(b),
    });
    places
}

/// Falls back to the newest side after the check has refused the merged value. All changes that this side lacks are
/// reported as overruled.
fn fall_back_to_newest(
    base: Option<&Json>,
    sides: &[&Json],
    rules: &MergeRules,
    check: &dyn Fn(&Json) -> Result<(), String>,
    merged: String,
    places: &[usize],
) -> Result<Merged, MergeError> {
    let Some((newest, others)) = sides.split_first() else { return Err(MergeError::Sides(0)) };
    if let Err(newest) = check(newest) {
        return Err(MergeError::Refused { merged, newest });
    }
    let mut account = MergeReportBuilder::default();
    for (side, value) in (1..).zip(others) {
        visit_missing_changes(rules, &BorrowedPath::root(), [base, Some(value), Some(newest)], &mut |at, lost| {
            if rules.strategy(at) == Strategy::Fail {
                return Err(MergeError::Contested { path: at.to_path() });
            }
            account.record_overruled(at, lost, SideIndexes::from_slice(&[side]), MergeReason::Refused)
        })?;
    }
    account.record_settled(&BorrowedPath::root(), (0..sides.len()).collect(), MergeReason::Refused)?;
    let value = Json::clone(newest);
    verify(&FinishedMerge { rules, base, sides, result: &value, report: &account })?;
    Ok(build_merged(account, places, value, Some(merged)))
}

impl MergeError {
    /// Replaces the internal index of the side with the caller's index.
    fn with_caller_index(self, places: &[usize]) -> Self {
        match self {
            MergeError::Unaccounted { path, side } => {
                MergeError::Unaccounted { path, side: places.get(side).copied().unwrap_or(side) }
            }
            other => other,
        }
    }
}
