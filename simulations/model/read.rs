//! "The result for each type": turns the live facts of a field into the results that a reader may see.

use std::collections::BTreeMap;

use serde_json::{Value as Json, json};

use crate::history::{Fact, History, Shape, What, Writes};
use crate::judge::{Outcome, Pattern, Siblings};
use crate::resolve::{compare, distinct, sorted};
use crate::schema::{Field, Kind, Resolver};

/// Reads one field after a set of writes.
#[derive(Clone, Copy)]
pub(crate) struct Reader<'a> {
    pub history: &'a History,
    pub field: &'a Field,
    pub seen: Writes,
}

impl<'a> Reader<'a> {
    pub fn all(self) -> impl Iterator<Item = &'a Fact> + Clone {
        self.history.of(self.field, self.seen)
    }

    /// The facts that no write has ended, without those about a deleted document. The latest comes first.
    pub fn live(self) -> Vec<&'a Fact> {
        let creations = self.history.creations(self.seen);
        let mut live = Vec::from_iter(self.all().filter(|fact| fact.is_live(self.seen) && !fact.is_lost(creations)));
        live.sort_by_key(|fact| std::cmp::Reverse(fact.rank()));
        live
    }

    /// The allowed results, before the default takes the place of a missing value.
    pub fn field(self) -> Vec<Outcome<'a>> {
        let live = self.live();
        let creations = self.history.creations(self.seen);
        // "If the deletion has seen only some of the creations, edits of a field that build on each other can share
        // their fate."
        let mut lost = self.all().filter(|fact| fact.is_live(self.seen) && fact.is_lost(creations));
        if lost.any(|lost| live.iter().any(|it| !it.is_concurrent(lost) && !it.counts_anywhere()))
            || live.iter().any(|it| it.may_be_lost(creations))
        {
            return vec![Outcome { pattern: Pattern::Unspecified, siblings: Siblings::AtLeast(Vec::new()) }];
        }
        self.place(self.field.kind, &live, false)
    }

    fn place(self, kind: Kind, live: &[&'a Fact], in_key: bool) -> Vec<Outcome<'a>> {
        match kind {
            _ if live.is_empty() => return vec![Outcome::of(Pattern::Missing)],
            Kind::Undeclared => return self.undeclared(live, in_key),
            Kind::Text | Kind::Json => return self.tree(live),
            _ => {}
        }
        // Only a node that lacks the schema writes facts that do not fit.
        let (own, foreign): (Vec<&Fact>, Vec<&Fact>) = live.iter().partition(|fact| fits(kind, fact, in_key));
        let mut outcomes = match kind {
            Kind::Map => self.map(&own),
            Kind::Orset | Kind::Gset => self.set(&own),
            Kind::Pncounter | Kind::Gcounter => self.counter(&own, kind),
            _ => self.register(&own, kind),
        };
        let others = self.undeclared(&foreign, in_key);
        if others.iter().all(is_missing) {
            return outcomes;
        }
        let may_be_missing = outcomes.iter().any(is_missing);
        outcomes.retain(|outcome| !is_missing(outcome));
        for outcome in &mut outcomes {
            outcome.siblings = Siblings::AtLeast(certain_values(&others));
            // The page does not say whether a map from such a node is one value that a register can merge.
            if kind.accepts(&json!({})) && kind != Kind::Map {
                *outcome = Outcome { pattern: Pattern::Unspecified, siblings: Siblings::AtLeast(Vec::new()) };
            }
        }
        if may_be_missing {
            outcomes.extend(others);
        }
        outcomes
    }

    /// "Without a schema": the type of the latest write is shown, and the values of other types are siblings.
    pub fn undeclared(self, live: &[&'a Fact], in_key: bool) -> Vec<Outcome<'a>> {
        let edits_set = |fact: &&Fact| matches!(fact.what, What::Touch(Shape::Set));
        let edits = Vec::from_iter(live.iter().copied().filter(edits_set));
        // The exception for a whole array beside edits of a set that leave no element.
        let makes_set = |edit: &Fact| !self.all().filter(edits_set).any(|earlier| earlier.is_live(edit.origin.seen));
        let has_element =
            |edit: &Fact| live.iter().any(|it| it.write == edit.write && matches!(it.what, What::Element(_)));
        let mut outcomes = self.inferred(live, in_key, !edits.is_empty());
        if !edits.is_empty() && !edits.iter().any(|edit| makes_set(edit) || has_element(edit)) {
            outcomes.extend(self.inferred(live, in_key, false));
        }
        outcomes
    }

    fn inferred(self, live: &[&'a Fact], in_key: bool, is_set: bool) -> Vec<Outcome<'a>> {
        let is_counter = live.iter().any(|it| matches!(it.what, What::Increment(_)) && it.key.is_some() == in_key);
        let shape = |fact: &Fact| match fact.shape(in_key) {
            Shape::Counter if !is_counter => Shape::Plain,
            Shape::Set if !is_set => Shape::Plain,
            shape => shape,
        };
        let read = |wanted: Shape| {
            let facts = Vec::from_iter(live.iter().copied().filter(|fact| shape(fact) == wanted));
            match wanted {
                Shape::Map => self.map(&facts),
                Shape::Set => self.set(&facts),
                Shape::Counter => self.counter(&facts, Kind::Pncounter),
                _ => self.register(&facts, Kind::Contested(Resolver::LastWriter)),
            }
        };
        let shapes = distinct(live.iter().map(|fact| shape(fact)));
        if shapes.len() < 2 {
            return read(shapes.first().copied().unwrap_or(Shape::Plain));
        }
        // A write that only removes an element or a key may count as the latest write, or not.
        let touches = live.iter().take_while(|fact| matches!(fact.what, What::Touch(_))).count();
        let winners = distinct(live.iter().take(touches + 1).map(|fact| shape(fact)));
        let mut outcomes = Vec::new();
        for winner in winners {
            let losers = shapes.iter().filter(|shape| **shape != winner);
            let siblings = Siblings::AtLeast(losers.flat_map(|shape| certain_values(&read(*shape))).collect());
            let shown = read(winner).into_iter().filter(|outcome| !is_missing(outcome));
            outcomes.extend(shown.map(|outcome| Outcome { siblings: siblings.clone(), ..outcome }));
        }
        if shapes.iter().all(|shape| read(*shape).iter().any(is_missing)) {
            outcomes.push(Outcome::of(Pattern::Missing));
        }
        outcomes
    }

    fn register(self, live: &[&'a Fact], kind: Kind) -> Vec<Outcome<'a>> {
        let versions = Vec::from_iter(live.iter().copied().filter(|fact| fact.value().is_some()));
        let values = Vec::from_iter(versions.iter().filter_map(|fact| fact.value()));
        let value = match kind {
            _ if values.is_empty() => None,
            Kind::Contested(resolver) => return self.resolve(resolver, &versions),
            Kind::Mv if values.iter().any(|value| *value != values[0]) => {
                // The page does not say whether these values are also listed as siblings.
                let pattern = Pattern::Value(json!(distinct(values)));
                return vec![Outcome { pattern, siblings: Siblings::AtLeast(Vec::new()) }];
            }
            Kind::Fww => values.last().copied().cloned(),
            Kind::Max | Kind::Flag { disable_wins: false } => values.into_iter().max_by(|a, b| compare(a, b)).cloned(),
            Kind::Min | Kind::Flag { disable_wins: true } => values.into_iter().min_by(|a, b| compare(a, b)).cloned(),
            _ => values.first().copied().cloned(),
        };
        let mut outcome = Outcome::of(value.map_or(Pattern::Missing, Pattern::Value));
        // A value from a node that lacks the schema may be listed, although this type has no siblings.
        if versions.len() > 1 && versions.iter().filter_map(|fact| fact.version()).any(|version| version.kind != kind) {
            outcome.siblings = Siblings::AtLeast(Vec::new());
        }
        vec![outcome]
    }

    fn counter(self, live: &[&'a Fact], kind: Kind) -> Vec<Outcome<'a>> {
        let amount = |fact: &&Fact| if let What::Increment(by) = fact.what { Some(by) } else { None };
        let unseen = |by: &Fact| live.iter().filter(|fact| !by.has_seen(fact)).filter_map(amount).sum::<i64>();
        let assigned = live.iter().filter_map(|fact| fact.value()?.as_i64().map(|value| (value, value + unseen(fact))));
        let (values, counts): (Vec<i64>, Vec<i64>) = assigned.unzip();
        if live.is_empty() {
            return vec![Outcome::of(Pattern::Missing)];
        }
        if self.may_revive_increments(live) {
            return vec![Outcome { pattern: Pattern::Unspecified, siblings: Siblings::AtLeast(Vec::new()) }];
        }
        if let Some(count) = if kind == Kind::Gcounter { counts.iter().max() } else { counts.first() } {
            // The page does not say whether a sibling includes the increments that it had not seen.
            let among = |siblings: &Vec<i64>| Outcome::among(json!(count), siblings.iter().map(|n| json!(n)).collect());
            return vec![among(&counts), among(&values)];
        }
        let sum: i64 = live.iter().filter_map(amount).sum();
        let count = |default: Option<&Json>| json!(default.and_then(Json::as_i64).unwrap_or(0) + sum);
        self.starts(live).into_iter().map(|default| Outcome::of(Pattern::Value(count(default)))).collect()
    }

    /// The exception for a node that increments after a restart, beside the removal of its earlier increments.
    fn may_revive_increments(self, live: &[&Fact]) -> bool {
        let is_increment = |fact: &&Fact| matches!(fact.what, What::Increment(_));
        live.iter().copied().filter(is_increment).any(|new| {
            let is_of_earlier_run = |old: &Fact| old.origin.node == new.origin.node && old.origin.run != new.origin.run;
            let mut removed = self.all().filter(is_increment).filter(|old| !old.is_live(self.seen));
            removed.any(|old| old.key == new.key && is_of_earlier_run(old) && self.is_beside_end_of(old, new))
        })
    }

    /// True if `fact`, or an earlier increment of the same run, was written while `old` was still live.
    fn is_beside_end_of(self, old: &Fact, fact: &Fact) -> bool {
        let is_of_run = |it: &&Fact| (it.origin.node, it.origin.run) == (fact.origin.node, fact.origin.run);
        self.all().filter(is_of_run).any(|it| matches!(it.what, What::Increment(_)) && old.is_live(it.origin.seen))
    }

    /// The values from which the live edits may start: the default, or nothing.
    fn starts(self, live: &[&Fact]) -> Vec<Option<&'a Json>> {
        let starts = Vec::from_iter(live.iter().filter(|it| matches!(it.what, What::Start { from_default: true, .. })));
        let wholes = Vec::from_iter(live.iter().filter_map(|fact| fact.version()));
        if starts.is_empty() || wholes.iter().any(|whole| whole.knows_default) {
            return vec![None];
        }
        // "A removal takes the default away with the edits that it has seen." It has not seen these edits.
        let is_certain = wholes.is_empty() && starts.iter().any(|start| !self.is_beside_removal(start));
        [self.field.default.as_ref()].into_iter().chain((!is_certain).then_some(None)).collect()
    }

    fn is_beside_removal(self, fact: &Fact) -> bool {
        self.all().any(|other| other.is_removal() && other.is_concurrent(fact))
    }

    fn set(self, live: &[&'a Fact]) -> Vec<Outcome<'a>> {
        let named =
            live.iter().filter_map(|fact| if let What::Element(value) = &fact.what { Some(value) } else { None });
        let is_removed =
            |element: &Json| live.iter().any(|fact| matches!(&fact.what, What::Without(value) if value == element));
        let mut outcomes = Vec::new();
        // An array from before the schema may keep its order until something merges with it.
        let is_part = |fact: &Fact| matches!(fact.what, What::Element(_) | What::Without(_) | What::Touch(_));
        if let [only] = Vec::from_iter(live.iter().filter(|fact| !is_part(fact)))[..]
            && let Some(version) = only.version().filter(|version| version.kind == Kind::Undeclared)
            && sorted(named.clone()) == sorted(version.value.as_array().into_iter().flatten())
        {
            outcomes.push(Outcome::of(Pattern::Value(version.value.clone())));
        }
        for default in self.starts(live) {
            let kept = default.and_then(Json::as_array).into_iter().flatten().filter(|element| !is_removed(element));
            match sorted(named.clone().chain(kept)) {
                elements if elements.is_empty() => outcomes.extend(self.empty(live, json!([]))),
                elements => outcomes.push(Outcome::of(Pattern::Value(json!(elements)))),
            }
        }
        outcomes
    }

    fn map(self, live: &[&'a Fact]) -> Vec<Outcome<'a>> {
        let mut keys: BTreeMap<&str, Vec<&Fact>> = BTreeMap::new();
        for (key, fact) in live.iter().filter_map(|fact| Some((fact.key.as_deref()?, *fact))) {
            keys.entry(key).or_default().push(fact);
        }
        if keys.is_empty() {
            return self.empty(live, json!({}));
        }
        let keys = keys.into_iter().map(|(key, facts)| (key, self.place(self.field.inner, &facts, true)));
        vec![Outcome::of(Pattern::Keys(keys.collect()))]
    }

    /// A map or a set without content. Beside a removal, it is "missing or empty".
    fn empty(self, live: &[&Fact], value: Json) -> Vec<Outcome<'a>> {
        let is_certain = live.iter().any(|fact| match fact.what {
            What::Value(_) | What::Map => true,
            What::Start { .. } => !self.is_beside_removal(fact),
            _ => false,
        });
        let patterns = [(!live.is_empty()).then_some(Pattern::Value(value)), (!is_certain).then_some(Pattern::Missing)];
        patterns.into_iter().flatten().map(Outcome::of).collect()
    }
}

/// True if the declared type can merge the fact.
pub(crate) fn fits(kind: Kind, fact: &Fact, in_key: bool) -> bool {
    match kind {
        Kind::Map => fact.shape(in_key) == Shape::Map,
        Kind::Orset | Kind::Gset => fact.shape(in_key) == Shape::Set,
        Kind::Pncounter | Kind::Gcounter => fact.shape(in_key) == Shape::Counter,
        _ if fact.key.is_some() != in_key => false,
        _ => fact.value().is_some_and(|value| kind.accepts(value)),
    }
}

pub(crate) fn is_missing(outcome: &Outcome<'_>) -> bool {
    matches!(outcome.pattern, Pattern::Missing)
}

/// The value of these results, if it is the same in all of them.
pub(crate) fn certain_values(outcomes: &[Outcome<'_>]) -> Vec<Json> {
    match &distinct(outcomes.iter().map(Outcome::example))[..] {
        [Some(value)] => vec![value.clone()],
        _ => Vec::new(),
    }
}
