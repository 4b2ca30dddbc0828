//! Merges the base and all sides in one recursive walk. It compares objects member by member, and descends into a list
//! only if sides changed it differently.
//!
//! The walk copies values only to build a merged list or a new object. In all other cases, it only records the changes
//! to the base. The base is cloned once, at the end. If only one side changed a value, or all changes are equal, the
//! new value is taken as it is.

use serde_json::{Map, Value as Json};
use smallvec::SmallVec;

use super::MergeError;
use super::diff3;
use super::members::{ElementsByIdentity, SortedMembers, next_key};
use super::path::BorrowedPath;
use super::report::{MergeReason, MergeReportBuilder, SideIndexes};
use super::rules::{ListRule, MergeRules, Removal, Strategy};
use super::settle::{add_up_changes, pick_winner};

/// The value that one side (one of the versions that are merged) has at the current path, or `None` if it has nothing
/// there. The newest side has the number 0.
#[derive(Clone, Copy, Debug)]
pub(super) struct SideValue<'a> {
    pub side: usize,
    pub value: Option<&'a Json>,
}

pub(super) type SideValues<'a> = SmallVec<[SideValue<'a>; 4]>;

/// The sides of a merge that made the same change at the current path: they all wrote `value`, or all removed the value
/// if it is `None`.
#[derive(Clone, Debug)]
pub(super) struct ChangeGroup<'a> {
    pub value: Option<&'a Json>,
    /// The newest side comes first.
    pub sides: SideIndexes,
}

pub(super) type ChangeGroups<'a> = SmallVec<[ChangeGroup<'a>; 2]>;

/// The result of the merge at one path, expressed as a change to the base so that unchanged parts need no copy.
#[derive(Debug)]
pub(super) enum PathOutcome<'a> {
    Base,
    Take(&'a Json),
    Remove,
    /// These members change, and the others stay. The base is an object.
    Members(Vec<(&'a str, PathOutcome<'a>)>),
    Whole(Json),
}

/// How the merge treats a value: as an object that merges by key, as a list that merges by its rule, or as a single
/// value. Only values of the same kind merge with each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ValueShape<'r> {
    Object,
    List(&'r ListRule),
    One,
}

/// The state of one three-way merge while it descends through the values: the rules, and the report so far.
#[derive(Debug)]
pub(super) struct ThreeWayMerger<'a, 'r> {
    rules: &'r MergeRules,
    /// True if numbers may be added up. Sums need a base. Without a base, the same value would count once for each side
    /// that has it.
    sums: bool,
    pub report: MergeReportBuilder<'a>,
}

impl<'a, 'r> ThreeWayMerger<'a, 'r> {
    pub fn new(rules: &'r MergeRules, has_base: bool) -> Self {
        Self {
            rules,
            sums: has_base && rules.uses_strategy(Strategy::SumOfChanges),
            report: MergeReportBuilder::default(),
        }
    }

    /// Merges the values at one path. `views` has the same order as the sides.
    pub fn merge_value(
        &mut self,
        at: &BorrowedPath<'_>,
        base: Option<&'a Json>,
        views: &[SideValue<'a>],
    ) -> Result<PathOutcome<'a>, MergeError> {
        // Objects are compared member by member. Comparing whole objects would compare a nested value once for each
        // object that contains it.
        let by_member =
            base.is_none_or(Json::is_object) && views.iter().all(|view| view.value.is_some_and(Json::is_object));
        if by_member && !self.rules.is_atomic(at) {
            return self.merge_members(at, base, views);
        }
        if views.iter().all(|view| view.value == base) {
            return Ok(PathOutcome::Base);
        }
        let groups = groups(base, views);
        match &groups[..] {
            [only] if !self.adds_up(at, only) => Ok(only.value.map_or(PathOutcome::Remove, PathOutcome::Take)),
            _ => self.merge_contested(at, base, groups),
        }
    }

    fn merge_members(
        &mut self,
        at: &BorrowedPath<'_>,
        base: Option<&'a Json>,
        views: &[SideValue<'a>],
    ) -> Result<PathOutcome<'a>, MergeError> {
        let mut own = SortedMembers::of(base);
        let mut theirs: SmallVec<[SortedMembers<'a>; 4]> =
            views.iter().map(|view| SortedMembers::of(view.value)).collect();
        let mut changed = Vec::new();
        let mut row = SideValues::new();
        while let Some(key) = next_key(&own, &theirs) {
            let base = own.take(&key);
            row.clear();
            for (view, entries) in views.iter().zip(&mut theirs) {
                row.push(SideValue { side: view.side, value: entries.take(&key) });
            }
            // Usually, no side changed the member. Members that are objects are compared later, when the walk reaches
            // them.
            if base.is_some_and(|base| !base.is_object()) && row.iter().all(|view| view.value == base) {
                continue;
            }
            match self.merge_value(&at.key(key.name), base, &row)? {
                PathOutcome::Base => {}
                outcome => changed.push((key.name, outcome)),
            }
        }
        Ok(match base {
            Some(Json::Object(_)) if changed.is_empty() => PathOutcome::Base,
            Some(Json::Object(_)) => PathOutcome::Members(changed),
            _ => PathOutcome::Whole(build_object(changed)),
        })
    }

    /// Resolves a path that several sides changed. Their changes either differ or must be added up.
    fn merge_contested(
        &mut self,
        at: &BorrowedPath<'_>,
        base: Option<&'a Json>,
        mut groups: ChangeGroups<'a>,
    ) -> Result<PathOutcome<'a>, MergeError> {
        if let Some(removal) = groups.iter().position(|group| group.value.is_none()) {
            let strategy = self.rules.strategy(at);
            if let Some(outcome) = self.reject_all_changes(at, strategy, &groups)? {
                return Ok(outcome);
            }
            let rule = self.rules.removal();
            let why = MergeReason::Removal(rule);
            self.report.record_settled(at, all_sides(&groups), why)?;
            let removed = groups.remove(removal);
            if rule == Removal::Wins || (rule == Removal::Newest && removal == 0) {
                self.overrule(at, groups, why)?;
                return Ok(PathOutcome::Remove);
            }
            self.report.record_overruled(at, None, removed.sides, why)?;
        }
        self.merge_edits(at, base, groups)
    }

    fn merge_edits(
        &mut self,
        at: &BorrowedPath<'_>,
        base: Option<&'a Json>,
        mut groups: ChangeGroups<'a>,
    ) -> Result<PathOutcome<'a>, MergeError> {
        let Some(first) = groups.first() else { return Ok(PathOutcome::Base) };
        if groups.len() == 1 && !self.adds_up(at, first) {
            return Ok(first.value.map_or(PathOutcome::Remove, PathOutcome::Take));
        }
        let mut kind = self.kind(at, first.value);
        if groups.iter().any(|group| self.kind(at, group.value) != kind) {
            let strategy = self.rules.strategy(at);
            if let Some(outcome) = self.reject_all_changes(at, strategy, &groups)? {
                return Ok(outcome);
            }
            let why = MergeReason::Types(strategy);
            self.report.record_settled(at, all_sides(&groups), why)?;
            let (winner, _) = pick_winner(strategy, &groups);
            kind = self.kind(at, groups.get(winner).and_then(|group| group.value));
            let (same, others): (ChangeGroups<'a>, ChangeGroups<'a>) =
                groups.into_iter().partition(|group| self.kind(at, group.value) == kind);
            self.overrule(at, others, why)?;
            groups = same;
            if let [only] = &groups[..] {
                return Ok(only.value.map_or(PathOutcome::Remove, PathOutcome::Take));
            }
        }
        let merged = match kind {
            ValueShape::Object => {
                Some(self.merge_members(at, base.filter(|base| base.is_object()), &side_values(&groups))?)
            }
            ValueShape::List(rule) => self.merge_list(at, rule, base, &side_values(&groups))?,
            ValueShape::One => match self.merge_plain_list(at, base, &groups) {
                Some(items) => {
                    self.report.record_settled(at, all_sides(&groups), MergeReason::DisjointEdits)?;
                    Some(PathOutcome::Whole(items.into()))
                }
                None => None,
            },
        };
        merged.map_or_else(|| self.merge_atomic(at, base, groups), Ok)
    }

    /// Merges lists without a rule. Returns `None` for other values, and if that would lose a change.
    fn merge_plain_list(
        &self,
        at: &BorrowedPath<'_>,
        base: Option<&'a Json>,
        groups: &ChangeGroups<'a>,
    ) -> Option<Vec<Json>> {
        let base = base?.as_array().filter(|_| self.rules.is_plain_list(at))?;
        let sides: Option<Vec<_>> =
            side_values(groups).iter().map(|view| Some(view.value?.as_array()?.as_slice())).collect();
        diff3::merge_lists(base, &sides?, |old, changed| {
            let row = SideValues::from_iter(
                changed.iter().enumerate().map(|(side, it)| SideValue { side, value: Some(*it) }),
            );
            let mut inside = ThreeWayMerger::new(self.rules, true);
            let outcome = inside.merge_value(&at.member(old), Some(old), &row).ok()?;
            outcome.into_json(Some(old)).filter(|_| inside.report.overruled.is_empty())
        })
    }

    /// Resolves different values that cannot be merged further. Picks one of them, or computes their sum or union.
    fn merge_atomic(
        &mut self,
        at: &BorrowedPath<'_>,
        base: Option<&'a Json>,
        mut groups: ChangeGroups<'a>,
    ) -> Result<PathOutcome<'a>, MergeError> {
        let strategy = self.rules.strategy(at);
        if let Some(outcome) = self.reject_all_changes(at, strategy, &groups)? {
            return Ok(outcome);
        }
        let sides = all_sides(&groups);
        let together = match strategy {
            Strategy::SumOfChanges if self.sums => add_up_changes(base, &groups),
            Strategy::Union => self.union(at, base, &groups)?,
            _ => None,
        };
        if let Some(together) = together {
            self.report.record_settled(at, sides, MergeReason::Strategy(strategy))?;
            return Ok(PathOutcome::Whole(together));
        }
        let (winner, why) = pick_winner(strategy, &groups);
        self.report.record_settled(at, sides, why)?;
        let winner = groups.remove(winner);
        self.overrule(at, groups, why)?;
        Ok(winner.value.map_or(PathOutcome::Remove, PathOutcome::Take))
    }

    /// Handles the strategies that reject all changes to a contested path.
    fn reject_all_changes(
        &mut self,
        at: &BorrowedPath<'_>,
        strategy: Strategy,
        groups: &ChangeGroups<'a>,
    ) -> Result<Option<PathOutcome<'a>>, MergeError> {
        match strategy {
            Strategy::Fail => Err(MergeError::Contested { path: at.to_path() }),
            Strategy::KeepBase => {
                let why = MergeReason::Strategy(strategy);
                self.report.record_settled(at, all_sides(groups), why)?;
                self.overrule(at, groups.clone(), why)?;
                Ok(Some(PathOutcome::Base))
            }
            _ => Ok(None),
        }
    }

    /// Merges lists by their elements. Returns `None` if the elements of a list are not unique.
    fn merge_list(
        &mut self,
        at: &BorrowedPath<'_>,
        rule: &ListRule,
        base: Option<&'a Json>,
        views: &[SideValue<'a>],
    ) -> Result<Option<PathOutcome<'a>>, MergeError> {
        let Some((own, theirs)) = list_elements(rule, base, views) else { return Ok(None) };
        // The elements of the base come first. The added elements follow, from the newest side to the oldest. This
        // order is the same on every node.
        let mut items = Vec::new();
        for (identity, item) in distinct(&own, &theirs) {
            let kept = own.get(identity);
            let ListRule::Keyed(keys) = rule else {
                let added = kept.is_none();
                if added || theirs.iter().all(|elements| elements.contains(identity)) {
                    items.push(item.clone());
                }
                continue;
            };
            let row: SideValues<'a> = views
                .iter()
                .zip(&theirs)
                .map(|(view, elements)| SideValue { side: view.side, value: elements.get(identity) })
                .collect();
            let outcome = self.merge_value(&at.element(keys, item), kept, &row)?;
            items.extend(outcome.into_json(kept));
        }
        Ok(Some(PathOutcome::Whole(Json::Array(items))))
    }

    /// Returns the union of the changed lists. Returns `None` if the values are not lists of unique elements.
    fn union(
        &mut self,
        at: &BorrowedPath<'_>,
        base: Option<&'a Json>,
        groups: &ChangeGroups<'a>,
    ) -> Result<Option<Json>, MergeError> {
        let views = side_values(groups);
        if !views.iter().all(|view| view.value.is_some_and(Json::is_array)) {
            return Ok(None);
        }
        let Some((own, theirs)) = list_elements(&ListRule::Set, base, &views) else { return Ok(None) };
        let mut items = Vec::new();
        for (identity, item) in distinct(&own, &theirs) {
            let holds = |elements: &&ElementsByIdentity<'_>| elements.contains(identity);
            if !theirs.iter().any(|elements| holds(&elements)) {
                continue;
            }
            items.push(item.clone());
            let without = views.iter().zip(&theirs).filter(|(_, elements)| !elements.contains(identity));
            let removed: SideIndexes = without.map(|(view, _)| view.side).collect();
            if own.contains(identity) && !removed.is_empty() {
                self.report.record_overruled(
                    &at.member(item),
                    None,
                    removed,
                    MergeReason::Strategy(Strategy::Union),
                )?;
            }
        }
        Ok(Some(Json::Array(items)))
    }

    fn kind(&self, at: &BorrowedPath<'_>, value: Option<&Json>) -> ValueShape<'r> {
        match value {
            Some(Json::Object(_)) if !self.rules.is_atomic(at) => ValueShape::Object,
            Some(Json::Array(_)) => match self.rules.list_rule(at) {
                ListRule::Atomic => ValueShape::One,
                rule => ValueShape::List(rule),
            },
            _ => ValueShape::One,
        }
    }

    /// Returns true if equal changes of several sides count once for each side.
    fn adds_up(&self, at: &BorrowedPath<'_>, group: &ChangeGroup<'_>) -> bool {
        self.sums
            && group.sides.len() > 1
            && group.value.is_some_and(Json::is_number)
            && self.rules.strategy(at) == Strategy::SumOfChanges
    }

    fn overrule(
        &mut self,
        at: &BorrowedPath<'_>,
        groups: ChangeGroups<'a>,
        why: MergeReason,
    ) -> Result<(), MergeError> {
        groups.into_iter().try_for_each(|group| self.report.record_overruled(at, group.value, group.sides, why))
    }
}

/// Groups equal changes. The group with the newest side comes first.
fn groups<'a>(base: Option<&'a Json>, views: &[SideValue<'a>]) -> ChangeGroups<'a> {
    let mut groups = ChangeGroups::new();
    for view in views.iter().filter(|view| view.value != base) {
        match groups.iter_mut().find(|group| group.value == view.value) {
            Some(group) => group.sides.push(view.side),
            None => groups.push(ChangeGroup { value: view.value, sides: SideIndexes::from_slice(&[view.side]) }),
        }
    }
    groups
}

fn side_values<'a>(groups: &ChangeGroups<'a>) -> SideValues<'a> {
    let each = |group: &ChangeGroup<'a>| {
        let value = group.value;
        group.sides.iter().map(move |side| SideValue { side: *side, value }).collect::<SideValues<'a>>()
    };
    let mut views: SideValues<'a> = groups.iter().flat_map(each).collect();
    views.sort_unstable_by_key(|view| view.side);
    views
}

fn all_sides(groups: &ChangeGroups<'_>) -> SideIndexes {
    groups.iter().flat_map(|group| group.sides.iter().copied()).collect()
}

type ListElements<'a> = (ElementsByIdentity<'a>, Vec<ElementsByIdentity<'a>>);

/// A base that is not a list counts as an empty one.
fn list_elements<'a>(rule: &ListRule, base: Option<&'a Json>, views: &[SideValue<'a>]) -> Option<ListElements<'a>> {
    let of = |value: Option<&'a Json>| match value {
        Some(Json::Array(items)) => ElementsByIdentity::of(items, rule),
        _ => Some(ElementsByIdentity::default()),
    };
    let theirs: Option<Vec<_>> = views.iter().map(|view| of(view.value)).collect();
    Some((of(base)?, theirs?))
}

/// Returns each element once. The elements of the base come first. The added elements follow, from the newest side to
/// the oldest.
fn distinct<'s, 'a>(
    own: &'s ElementsByIdentity<'a>,
    theirs: &'s [ElementsByIdentity<'a>],
) -> impl Iterator<Item = (&'s [u8], &'a Json)> + 's {
    let is_new = move |side: usize, identity: &[u8]| {
        !own.contains(identity) && !theirs.iter().take(side).any(|newer| newer.contains(identity))
    };
    let added = theirs
        .iter()
        .enumerate()
        .flat_map(move |(side, elements)| elements.in_order.iter().filter(move |(identity, _)| is_new(side, identity)));
    own.in_order.iter().chain(added).map(|(identity, item)| (&identity[..], *item))
}

impl PathOutcome<'_> {
    /// The merged value. `None` if it was removed.
    pub fn into_json(self, base: Option<&Json>) -> Option<Json> {
        match self {
            PathOutcome::Base => base.cloned(),
            PathOutcome::Take(value) => Some(value.clone()),
            PathOutcome::Remove => None,
            PathOutcome::Whole(value) => Some(value),
            PathOutcome::Members(changed) => {
                let mut map = base.and_then(Json::as_object).cloned().unwrap_or_default();
                apply(changed, &mut map);
                Some(Json::Object(map))
            }
        }
    }
}

fn build_object(changed: Vec<(&str, PathOutcome<'_>)>) -> Json {
    let entries = changed.into_iter().filter_map(|(key, outcome)| Some((key.to_owned(), outcome.into_json(None)?)));
    Json::Object(entries.collect())
}

fn apply(changed: Vec<(&str, PathOutcome<'_>)>, map: &mut Map<String, Json>) {
    for (key, outcome) in changed {
        match (outcome, map.get_mut(key)) {
            (PathOutcome::Base, _) => {}
            (PathOutcome::Remove, _) => {
                map.remove(key);
            }
            (PathOutcome::Members(changed), Some(Json::Object(inner))) => apply(changed, inner),
            (outcome, Some(place)) => {
                if let Some(value) = outcome.into_json(None) {
                    *place = value;
                }
            }
            (outcome, None) => {
                map.extend(outcome.into_json(None).map(|value| (key.to_owned(), value)));
            }
        }
    }
}
