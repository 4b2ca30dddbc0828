//! The report of a merge: which paths were contested, how they were resolved, and which changes were lost.

use std::fmt;

use serde_json::Value as Json;
use smallvec::SmallVec;

use super::MergeError;
use super::bounds::ENTRIES_MAX;
use super::path::{BorrowedPath, MergePath};
use super::rules::{Removal, Strategy};

/// What one side of a three-way merge did at a path, or what the result has there: a value or a removal.
#[derive(Clone, Debug, PartialEq)]
pub enum SideChange {
    /// The side wrote this value.
    Set(Json),
    /// The side deleted this part.
    Removed,
}

impl SideChange {
    pub(super) fn of(value: Option<&Json>) -> Self {
        value.map_or(SideChange::Removed, |value| SideChange::Set(value.clone()))
    }
}

/// How a three-way merge resolved conflicting changes at one path of a JSON value. The merge's report gives this as the
/// reason why a change won or lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeReason {
    /// The path's strategy chose a value or combined several.
    Strategy(Strategy),
    /// The path's strategy does not apply to these values, so the newest is kept.
    StrategyInapplicable(Strategy),
    /// The values have different types. The strategy chose one value. All values with the type of that value were then
    /// merged.
    Types(Strategy),
    /// A side edited the value, and another removed it.
    Removal(Removal),
    /// The merged value did not pass the check, so the newest side is the result.
    Refused,
    /// The sides edited different places of a list, and all edits are kept.
    DisjointEdits,
}

impl fmt::Display for MergeReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MergeReason::Strategy(strategy) => write!(f, "settled by `{}`", strategy.name()),
            MergeReason::StrategyInapplicable(strategy) => {
                write!(f, "`{}` does not apply to these values: the newest one is kept", strategy.name())
            }
            MergeReason::Types(strategy) => write!(f, "values of different types, settled by `{}`", strategy.name()),
            MergeReason::Removal(removal) => {
                write!(f, "one side edited the value, another removed it: `removal` is `{}`", removal.name())
            }
            MergeReason::DisjointEdits => f.write_str("the edits are at different places of the list"),
            MergeReason::Refused => {
                f.write_str("the merged value did not pass the check: the newest side is kept as it is")
            }
        }
    }
}

/// An entry in the report of a three-way merge: a change that some sides made, but that lost and is not in the result.
#[derive(Clone, Debug, PartialEq)]
pub struct OverruledChange {
    /// The position within the value.
    pub path: MergePath,
    /// The value in the result at this path.
    pub kept: SideChange,
    /// The change that is missing from the result.
    pub lost: SideChange,
    /// The sides that made the change, the newest first. Each number is an index into the list of sides.
    pub sides: Vec<usize>,
    /// The reason why the change lost.
    pub why: MergeReason,
}

/// An entry in the report of a three-way merge: a path that several sides changed differently, and how the merge
/// resolved it.
#[derive(Clone, Debug, PartialEq)]
pub struct SettledPath {
    /// The position within the value.
    pub path: MergePath,
    /// The sides that changed the path, the newest first. Each number is an index into the list of sides.
    pub sides: Vec<usize>,
    /// How the result was chosen.
    pub why: MergeReason,
}

/// A list of sides (the versions that are merged), by index. The merge numbers the sides internally from the newest to
/// the oldest.
pub(super) type SideIndexes = SmallVec<[usize; 4]>;

/// Collects the report of a three-way merge while the merge runs: the lost changes and the contested paths. It refers
/// to sides by their internal index, and borrows the values.
#[derive(Debug, Default)]
pub(super) struct MergeReportBuilder<'a> {
    pub overruled: Vec<RawOverruledChange<'a>>,
    pub settled: Vec<RawSettledPath>,
}

/// A change that lost against a concurrent one in a three-way merge, as it is recorded while the merge runs. It borrows
/// the lost value, and becomes an [`OverruledChange`] in the final report.
#[derive(Debug)]
pub(super) struct RawOverruledChange<'a> {
    pub path: MergePath,
    pub lost: Option<&'a Json>,
    pub sides: SideIndexes,
    pub why: MergeReason,
}

/// A path that concurrent versions changed differently, and how the three-way merge resolved it. It is recorded while
/// the merge runs, and becomes a [`SettledPath`] in the final report.
#[derive(Debug)]
pub(super) struct RawSettledPath {
    pub path: MergePath,
    pub sides: SideIndexes,
    pub why: MergeReason,
}

impl<'a> MergeReportBuilder<'a> {
    pub fn record_overruled(
        &mut self,
        at: &BorrowedPath<'_>,
        lost: Option<&'a Json>,
        sides: SideIndexes,
        why: MergeReason,
    ) -> Result<(), MergeError> {
        if self.overruled.len() == ENTRIES_MAX {
            return Err(MergeError::TooManyChanges { path: at.to_path() });
        }
        self.overruled.push(RawOverruledChange { path: at.to_path(), lost, sides, why });
        Ok(())
    }

    pub fn record_settled(
        &mut self,
        at: &BorrowedPath<'_>,
        mut sides: SideIndexes,
        why: MergeReason,
    ) -> Result<(), MergeError> {
        if self.settled.len() == ENTRIES_MAX {
            return Err(MergeError::TooManyChanges { path: at.to_path() });
        }
        sides.sort_unstable();
        self.settled.push(RawSettledPath { path: at.to_path(), sides, why });
        Ok(())
    }

    /// Finishes the report for the caller. `places` maps each internal side index to the caller's index. `result` is
    /// the merged value.
    pub fn finish(self, places: &[usize], result: &Json) -> (Vec<OverruledChange>, Vec<SettledPath>) {
        let named = |sides: &SideIndexes| sides.iter().filter_map(|side| places.get(*side).copied()).collect();
        let overruled = self.overruled.into_iter().map(|loss| OverruledChange {
            kept: SideChange::of(loss.path.resolve(result)),
            lost: SideChange::of(loss.lost),
            sides: named(&loss.sides),
            why: loss.why,
            path: loss.path,
        });
        let settled = self.settled.into_iter().map(|settlement| SettledPath {
            sides: named(&settlement.sides),
            why: settlement.why,
            path: settlement.path,
        });
        (overruled.collect(), settled.collect())
    }
}
