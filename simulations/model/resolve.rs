//! "Choose a resolver" and "The base of a merge" in `docs/data/conflicts.md`.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use serde_json::{Value as Json, json};

use crate::history::{Fact, Version};
use crate::judge::{Outcome, Siblings};
use crate::read::Reader;
use crate::schema::{Kind, ORDER, Resolver, VALID_MAX};

type Ids = BTreeSet<usize>;

/// A side drops the base after more writers than this.
const WRITERS_MAX: usize = 4;

impl<'a> Reader<'a> {
    /// `siblings` has the latest value first.
    pub fn resolve(self, resolver: Resolver, siblings: &[&'a Fact]) -> Vec<Outcome<'a>> {
        let values = Vec::from_iter(siblings.iter().filter_map(|fact| fact.value()));
        let different = distinct(values.clone());
        let listed = Vec::from_iter(values.iter().copied().cloned());
        if values.len() == 1 || (different.len() == 1 && resolver != Resolver::SumOfChanges) {
            return vec![Outcome::among(values[0].clone(), Vec::new())];
        }
        let bases = if Kind::Contested(resolver).keeps_base() { self.bases(siblings) } else { vec![None] };
        let mut results = Vec::from_iter(bases.into_iter().map(|base| result(resolver, &values, base)));
        // The page does not say whether these resolvers see a repeated value twice, if there is also another value.
        if matches!(resolver, Resolver::KeepAll | Resolver::Expr) {
            results.push(result(resolver, &different, None));
        }
        // If a resolver cannot decide, readers see the newest value.
        let outcome = |result: Option<Json>| {
            let mut outcome = Outcome::among(result.unwrap_or_else(|| values[0].clone()), listed.clone());
            if different.len() == 1 {
                outcome.siblings = Siblings::AtLeast(Vec::new());
            }
            outcome
        };
        results.into_iter().map(outcome).collect()
    }

    /// The bases that a node may use. `None` stands for no base, and for an unknown one.
    fn bases(self, siblings: &[&'a Fact]) -> Vec<Option<&'a Json>> {
        let fact = |id: &usize| &self.history.facts[*id];
        let versions = |ids: &Ids| Vec::<&Version>::from_iter(ids.iter().filter_map(|id| fact(id).version()));
        let lines = Vec::from_iter(siblings.iter().map(|sibling| self.ancestors(sibling)));
        let common = &lines[0] & &lines[1];
        let overwritten = Ids::from_iter(versions(&common).iter().flat_map(|version| version.parents.clone()));
        let last = Vec::from_iter(common.difference(&overwritten).map(fact));
        let part_alike = lines.iter().enumerate().all(|(n, a)| lines[..n].iter().all(|b| a & b == common));
        if !part_alike || last.len() > 1 {
            return vec![None];
        }
        let sides = Vec::from_iter(lines.iter().map(|line| line - &common));
        let is_unrecorded = |ids: &Ids| versions(ids).iter().any(|version| !version.kind.keeps_base());
        let merges = sides.iter().filter(|side| versions(side).iter().any(|it| it.parents.len() > 1)).count();
        // A map from before the schema "was written without `keeps_base`", too.
        let follows_map = |ids: &Ids| versions(ids).iter().any(|it| it.first_base.is_some() && !it.knows_default);
        let has_unrecorded_start = is_unrecorded(&common) || lines.iter().any(follows_map);
        let mut may_be_unknown = merges > 1 || sides.iter().any(is_unrecorded) || (merges > 0 && has_unrecorded_start);
        let base = if let [base] = last[..] {
            // "A restarted node counts as a new writer."
            let writer = |it: &Fact| (it.origin.node, it.origin.run);
            let has_dropped = |side: &Ids| {
                let writers = distinct(side.iter().map(|id| writer(fact(id))));
                writers.contains(&writer(base)) || writers.len() > WRITERS_MAX
            };
            may_be_unknown |= sides.iter().all(has_dropped);
            base.value()
        } else {
            let firsts = |side: &Ids| Vec::from_iter(versions(side).iter().filter_map(|it| it.first_base.as_ref()));
            // One side may have removed the field, and created it again.
            let is_seen_by_all = |removal: &Fact| sides.iter().flatten().all(|id| fact(id).has_seen(removal));
            may_be_unknown |= self.all().any(|fact| fact.is_removal() && !is_seen_by_all(fact));
            firsts(&sides[0]).into_iter().find(|first| sides.iter().all(|side| firsts(side).contains(first)))
        };
        distinct([base].into_iter().chain(may_be_unknown.then_some(None)))
    }

    /// The value, and all that it descends from.
    fn ancestors(self, fact: &Fact) -> Ids {
        let mut all = Ids::new();
        let mut open = vec![fact.id];
        while let Some(id) = open.pop() {
            if all.insert(id) {
                open.extend(self.history.facts[id].version().into_iter().flat_map(|version| &version.parents));
            }
        }
        all
    }
}

/// Returns `None` if the resolver cannot decide.
fn result(resolver: Resolver, values: &[&Json], base: Option<&Json>) -> Option<Json> {
    let each = || values.iter().copied();
    match resolver {
        Resolver::LastWriter | Resolver::Manual => each().next().cloned(),
        Resolver::FirstWriter => each().next_back().cloned(),
        Resolver::KeepAll => Some(json!(values)),
        Resolver::Max => each().max_by(|a, b| compare(a, b)).cloned(),
        Resolver::Min => each().min_by(|a, b| compare(a, b)).cloned(),
        Resolver::Union => {
            Some(json!(sorted(each().map(Json::as_array).collect::<Option<Vec<_>>>()?.into_iter().flatten())))
        }
        Resolver::DeepMerge => three_way(values, &json!({})),
        Resolver::Priority => ORDER.iter().find_map(|best| each().find(|value| value == best)).cloned(),
        Resolver::Prioritize => each().rev().max_by(|a, b| compare(&a["confidence"], &b["confidence"])).cloned(),
        Resolver::Discard => base.cloned(),
        Resolver::ThreeWay => three_way(values, base?),
        Resolver::SumOfChanges => {
            let base = base?.as_i64()?;
            Some(json!(base + each().map(|value| Some(value.as_i64()? - base)).sum::<Option<i64>>()?))
        }
        Resolver::Text => {
            let word = |(n, old): (usize, &str)| {
                let words = each().filter_map(|value| value.as_str()?.split(' ').nth(n));
                let new = distinct(words.filter(|word| *word != old));
                (new.len() < 2).then(|| new.first().map_or(old, |word| word).to_owned())
            };
            Some(json!(base?.as_str()?.split(' ').enumerate().map(word).collect::<Option<Vec<_>>>()?.join(" ")))
        }
        Resolver::Rollback => each().chain(base).find(|value| value.as_i64().is_some_and(|n| n <= VALID_MAX)).cloned(),
        Resolver::Expr => Some(json!(values[0].as_i64()? + values[1].as_i64()?)),
    }
}

/// Merges flat objects. For each key, the newest change wins, and a removal loses against a change.
fn three_way(values: &[&Json], base: &Json) -> Option<Json> {
    let objects = values.iter().copied().chain([base]).map(Json::as_object).collect::<Option<Vec<_>>>()?;
    let member = |key: &String| {
        let changes = Vec::from_iter(values.iter().map(|value| value.get(key)).filter(|new| *new != base.get(key)));
        let value = if changes.is_empty() { base.get(key) } else { changes.into_iter().flatten().next() };
        Some((key.clone(), value?.clone()))
    };
    Some(objects.iter().flat_map(|object| object.keys()).filter_map(member).collect())
}

/// Orders two numbers, two strings or two booleans.
pub(crate) fn compare(a: &Json, b: &Json) -> Ordering {
    let numbers = a.as_f64().partial_cmp(&b.as_f64()).unwrap_or(Ordering::Equal);
    numbers.then(a.as_str().cmp(&b.as_str())).then(a.as_bool().cmp(&b.as_bool()))
}

/// Keeps the first of equal items.
pub(crate) fn distinct<T: PartialEq>(items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut kept = Vec::new();
    for item in items {
        if !kept.contains(&item) {
            kept.push(item);
        }
    }
    kept
}

pub(crate) fn sorted<'a>(elements: impl Iterator<Item = &'a Json>) -> Vec<&'a Json> {
    let mut elements = distinct(elements);
    elements.sort_by(|a, b| compare(a, b));
    elements
}
