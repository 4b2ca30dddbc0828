//! Verifies a merge: every change of every side must be in the result or in the report.
//!
//! This check does not rely on the merge. It compares each side with the base again and looks for each change in the
//! result. If a change is missing there, the report must list it for that side.

use std::collections::BTreeMap;

use serde_json::{Number, Value as Json};

use super::MergeError;
use super::diff3::keeps_changes;
use super::members::{ElementsByIdentity, SortedMembers, next_key};
use super::path::{BorrowedPath, MergePath, MergePathStep};
use super::report::{MergeReason, MergeReportBuilder, RawOverruledChange, RawSettledPath};
use super::rules::{ListRule, MergeRules, Strategy};

/// A callback with which a three-way merge is verified. It is called for each change that one of the merged versions
/// made but the result lacks, and receives the path and that version's value there.
type OnMissingChange<'t, 'a> = &'t mut dyn FnMut(&BorrowedPath<'_>, Option<&'a Json>) -> Result<(), MergeError>;

/// Compares `side` with `base`, and reports each change that is missing from `result`.
pub(super) fn visit_missing_changes<'a>(
    rules: &MergeRules,
    at: &BorrowedPath<'_>,
    [base, side, result]: [Option<&'a Json>; 3],
    tell: OnMissingChange<'_, 'a>,
) -> Result<(), MergeError> {
    let fields = |value: Option<&Json>| value.is_some_and(Json::is_object);
    if fields(side) && (fields(base) || fields(result)) && !rules.is_atomic(at) {
        return missing_members(rules, at, [base, side, result], tell);
    }
    if base == side || side == result {
        return Ok(());
    }
    if let (Some(Json::Array(items)), Some(Json::Array(merged))) = (side, result) {
        let rule = rules.list_rule(at);
        let before = base.and_then(Json::as_array).map_or(&[][..], Vec::as_slice);
        let elements = |items| ElementsByIdentity::of(items, rule);
        if let (Some(before), Some(items), Some(merged)) = (elements(before), elements(items), elements(merged)) {
            return missing_elements(rules, rule, at, &[before, items, merged], tell);
        }
    }
    tell(at, side)
}

fn missing_members<'a>(
    rules: &MergeRules,
    at: &BorrowedPath<'_>,
    [base, side, result]: [Option<&'a Json>; 3],
    tell: OnMissingChange<'_, 'a>,
) -> Result<(), MergeError> {
    let result = result.and_then(Json::as_object);
    let mut before = SortedMembers::of(base);
    let mut after = [SortedMembers::of(side)];
    while let Some(key) = next_key(&before, &after) {
        let before = before.take(&key);
        let after = after.iter_mut().find_map(|entries| entries.take(&key));
        let is_scalar = |value: Option<&Json>| value.is_some_and(|value| !value.is_object() && !value.is_array());
        if is_scalar(before) && before == after {
            continue;
        }
        let now = result.and_then(|result| result.get(key.name));
        visit_missing_changes(rules, &at.key(key.name), [before, after, now], tell)?;
    }
    Ok(())
}

fn missing_elements<'a>(
    rules: &MergeRules,
    rule: &ListRule,
    at: &BorrowedPath<'_>,
    [before, items, merged]: &[ElementsByIdentity<'a>; 3],
    tell: OnMissingChange<'_, 'a>,
) -> Result<(), MergeError> {
    let removed = before.in_order.iter().filter(|(identity, _)| !items.contains(identity));
    for (identity, item) in items.in_order.iter().chain(removed) {
        let values = [before.get(identity), items.get(identity), merged.get(identity)];
        match rule {
            ListRule::Keyed(keys) => visit_missing_changes(rules, &at.element(keys, item), values, tell)?,
            _ if values[1].is_some() == values[0].is_some() || values[1].is_some() == values[2].is_some() => {}
            _ => tell(&at.member(item), values[1])?,
        }
    }
    Ok(())
}

/// A finished merge that is to be verified: its inputs, its result and its report. The sides have the same order as in
/// the report.
pub(super) struct FinishedMerge<'a, 'm> {
    pub rules: &'m MergeRules,
    pub base: Option<&'a Json>,
    pub sides: &'m [&'a Json],
    pub result: &'m Json,
    pub report: &'m MergeReportBuilder<'a>,
}

/// Returns an error for the first lost change. The cause is a bug in the merge, or a contested path whose strategy is
/// `fail`.
pub(super) fn verify(case: &FinishedMerge<'_, '_>) -> Result<(), MergeError> {
    let guarded = case.rules.uses_strategy(Strategy::Fail);
    let losses = OverruledIndex::of(case.report);
    for (number, side) in case.sides.iter().enumerate() {
        visit_missing_changes(
            case.rules,
            &BorrowedPath::root(),
            [case.base, Some(side), Some(case.result)],
            &mut |at, _| {
                let path = at.to_path();
                if guarded && case.rules.strategy(at) == Strategy::Fail && !case.is_combined(number, &path, &losses) {
                    return Err(MergeError::Contested { path });
                }
                if losses.cover(number, &path) || case.is_combined(number, &path, &losses) {
                    return Ok(());
                }
                Err(MergeError::Unaccounted { path, side: number })
            },
        )?;
    }
    Ok(())
}

/// The changes that a three-way merge reports as overruled, indexed by their path in the value. Verifying the merge may
/// need a lookup for each value of each merged version, so lookups must be fast.
struct OverruledIndex<'m>(BTreeMap<String, Vec<&'m RawOverruledChange<'m>>>);

impl<'m> OverruledIndex<'m> {
    fn of(account: &'m MergeReportBuilder<'_>) -> Self {
        let mut losses = BTreeMap::<String, Vec<&'m RawOverruledChange<'m>>>::new();
        for loss in &account.overruled {
            losses.entry(loss.path.to_string()).or_default().push(loss);
        }
        Self(losses)
    }

    /// Returns true if the report has an entry for this side at the path or at one of its parents.
    fn cover(&self, side: usize, path: &MergePath) -> bool {
        (0..=path.0.len()).any(|len| {
            let above = MergePath(path.0.iter().take(len).cloned().collect());
            let here = self.0.get(&above.to_string());
            here.is_some_and(|here| here.iter().any(|loss| loss.path == above && loss.sides.contains(&side)))
        })
    }
}

impl FinishedMerge<'_, '_> {
    /// Returns true if the change is part of a value that combines several sides, and that value is correct.
    fn is_combined(&self, side: usize, path: &MergePath, losses: &OverruledIndex<'_>) -> bool {
        let here = |settlement: &&RawSettledPath| settlement.path == *path && settlement.sides.contains(&side);
        self.report.settled.iter().filter(here).any(|settlement| match settlement.why {
            MergeReason::Strategy(Strategy::SumOfChanges) => self.adds_up(settlement),
            MergeReason::Strategy(Strategy::Union) => self.is_in_union(side, path, losses),
            MergeReason::DisjointEdits => {
                let values = [self.base, self.sides.get(side).copied(), Some(self.result)];
                let lists = values.map(|value| path.resolve(value?)?.as_array());
                matches!(lists, [Some(base), Some(side), Some(merged)] if keeps_changes(base, side, merged))
            }
            _ => false,
        })
    }

    /// Checks that the result minus the base equals the sum of the changes.
    fn adds_up(&self, settlement: &RawSettledPath) -> bool {
        let number = |value: &Json| match settlement.path.resolve(value) {
            Some(Json::Number(number)) => Some(number.clone()),
            _ => None,
        };
        let zero = || Number::from(0);
        let base = self.base.and_then(number).unwrap_or_else(zero);
        let sides = settlement.sides.iter().filter_map(|side| self.sides.get(*side));
        let Some(values) = sides.map(|side| number(side)).collect::<Option<Vec<_>>>() else { return false };
        let Some(result) = number(self.result) else { return false };
        let count = values.len();
        let exact = |number: &Number| number.as_i64().map(i128::from).or_else(|| number.as_u64().map(i128::from));
        let exact_sum = values.iter().map(exact).sum::<Option<i128>>();
        if let (Some(base), Some(result), Some(sum)) = (exact(&base), exact(&result), exact_sum) {
            return result + (count as i128 - 1) * base == sum;
        }
        let float = |number: &Number| number.as_f64().unwrap_or(f64::NAN);
        let sum = values.iter().map(float).sum::<f64>() - (count as f64 - 1.0) * float(&base);
        let size = values.iter().chain([&base]).map(|value| float(value).abs()).fold(1.0, f64::max);
        // Each addition causes a rounding error. The tolerance is about a hundred times this error. A wrong sum differs
        // by more than the tolerance.
        (float(&result) - sum).abs() <= size * count as f64 * 128.0 * f64::EPSILON
    }

    /// Checks that the result has all elements of the side. Elements that the side removed must be gone or listed as
    /// overruled.
    fn is_in_union(&self, side: usize, path: &MergePath, losses: &OverruledIndex<'_>) -> bool {
        let list = |value| path.resolve(value).and_then(Json::as_array);
        let (Some(after), Some(now)) = (self.sides.get(side).and_then(|side| list(side)), list(self.result)) else {
            return false;
        };
        let before = self.base.and_then(list).map_or(&[][..], Vec::as_slice);
        let removed = before.iter().filter(|item| !after.contains(item));
        after.iter().all(|item| now.contains(item))
            && removed.into_iter().all(|item| {
                let mut member = path.clone();
                member.0.push(MergePathStep::Member(item.clone()));
                !now.contains(item) || losses.cover(side, &member)
            })
    }
}
