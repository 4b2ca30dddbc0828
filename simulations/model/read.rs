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
        // "The deletion can overrule one edit and spare the other. You would expect to see only the spared edit, but
        // the field can show both or neither."
        let mut lost = self.all().filter(|fact| fact.is_live(self.seen) && fact.is_lost(creations));
        // The page does not say how `inner` merges the leaves that a node without the schema has written.
        let has_foreign_leaves = self.field.inner != Kind::Undeclared && has_nested_edits(&live);
        if lost.any(|lost| live.iter().any(|it| !it.is_concurrent(lost) && !it.counts_anywhere()))
            || live.iter().any(|it| it.may_be_lost(creations))
            || has_foreign_leaves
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
        let mut siblings = certain_values(&others);
        if matches!(kind, Kind::Pncounter | Kind::Gcounter) {
            siblings.extend(self.counts(&own));
        }
        for outcome in &mut outcomes {
            outcome.siblings = Siblings::AtLeast(siblings.clone());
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
        if in_key && has_nested_edits(live) {
            return self.nested(live);
        }
        let is_set = has_become_set(live);
        let is_counter = live.iter().any(|it| it.is_increment() && it.key.is_some() == in_key);
        let shape = |fact: &Fact| match fact.shape(in_key) {
            Shape::Counter if !is_counter => Shape::Plain,
            Shape::Set if !is_set => Shape::Plain,
            shape => shape,
        };
        let facts_of = |wanted: Shape| Vec::from_iter(live.iter().copied().filter(|fact| shape(fact) == wanted));
        let read = |wanted: Shape| {
            let facts = facts_of(wanted);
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
        // A write that only removes an element, a key or a leaf may count as the latest write, or not.
        let touches = live.iter().take_while(|fact| fact.is_touch()).count();
        let winners = distinct(live.iter().take(touches + 1).map(|fact| shape(fact)));
        let counts = self.counts(&facts_of(Shape::Counter));
        let mut outcomes = Vec::new();
        for winner in winners {
            let losers = shapes.iter().filter(|shape| **shape != winner);
            let overruled = losers.flat_map(|shape| certain_values(&read(*shape)));
            let siblings = Siblings::AtLeast(overruled.chain(counts.clone()).collect());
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
        let counts = self.counts(live);
        let winner = if kind == Kind::Gcounter { counts.iter().max_by(|a, b| compare(a, b)) } else { counts.first() };
        match winner.cloned() {
            Some(count) => vec![Outcome::among(count, counts)],
            None => vec![Outcome::of(Pattern::Missing)],
        }
    }

    /// The count that each assignment would give, the latest first. Without assignments, there is only one count.
    pub fn counts(self, live: &[&'a Fact]) -> Vec<Json> {
        let amount = |fact: &&Fact| if let What::Increment(by) = fact.what { Some(by) } else { None };
        let unseen = |by: &Fact| live.iter().filter(|fact| !by.has_seen(fact)).filter_map(amount).sum::<i64>();
        let assigned = live.iter().filter_map(|fact| fact.value()?.as_i64().map(|value| value + unseen(fact)));
        let mut counts = Vec::from_iter(assigned);
        if counts.is_empty() && !live.is_empty() {
            let default = self.default_of_edits(live).and_then(Json::as_i64).unwrap_or(0);
            counts.push(default + live.iter().filter_map(amount).sum::<i64>());
        }
        counts.into_iter().map(Json::from).collect()
    }

    /// "The default counts as long as one of the edits that found the field missing is left."
    fn default_of_edits(self, live: &[&Fact]) -> Option<&'a Json> {
        let has_start = live.iter().any(|it| matches!(it.what, What::Start { from_default: true, .. }));
        self.field.default.as_ref().filter(|_| has_start)
    }

    /// The values from which the live edits of a set may start: the default, or nothing.
    fn starts(self, live: &[&Fact]) -> Vec<Option<&'a Json>> {
        let wholes = Vec::from_iter(live.iter().filter_map(|fact| fact.version()));
        match self.default_of_edits(live) {
            _ if wholes.iter().any(|whole| whole.knows_default) => vec![None],
            // The page does not say whether a node that knows no default replaces it.
            Some(default) if !wholes.is_empty() => vec![Some(default), None],
            default => vec![default],
        }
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
            let elements = sorted(named.clone().chain(kept));
            let exists = !elements.is_empty() || is_named(live);
            outcomes.push(Outcome::of(if exists { Pattern::Value(json!(elements)) } else { Pattern::Missing }));
        }
        outcomes
    }

    fn map(self, live: &[&'a Fact]) -> Vec<Outcome<'a>> {
        let mut keys: BTreeMap<&str, Vec<&Fact>> = BTreeMap::new();
        for (key, fact) in live.iter().filter_map(|fact| Some((fact.key.as_deref()?, *fact))) {
            keys.entry(key).or_default().push(fact);
        }
        let outcomes_of_keys = keys.into_iter().map(|(key, facts)| (key, self.place(self.field.inner, &facts, true)));
        let keys = BTreeMap::from_iter(outcomes_of_keys);
        let may_be_missing = !is_named(live) && keys.values().all(|all| all.iter().any(is_missing));
        let may_exist = is_named(live) || !keys.is_empty();
        let patterns = [may_exist.then_some(Pattern::Keys(keys)), may_be_missing.then_some(Pattern::Missing)];
        patterns.into_iter().flatten().map(Outcome::of).collect()
    }
}

/// "Empty maps and sets": true if one of these facts names the map or the set itself.
fn is_named(live: &[&Fact]) -> bool {
    let names = |fact: &&Fact| matches!(fact.what, What::Value(_) | What::Container(_) | What::Without(_));
    live.iter().filter(|fact| fact.key.is_none()).any(names)
}

/// True if an edit that is left has made an undeclared field a set: it has added an element, or named the set.
pub(crate) fn has_become_set(live: &[&Fact]) -> bool {
    let is_edit = |write: usize| live.iter().any(|it| it.write == write && matches!(it.what, What::Touch(Shape::Set)));
    live.iter().any(|fact| match fact.what {
        What::Container(Kind::Orset | Kind::Gset) | What::Without(_) => true,
        What::Element(_) => is_edit(fact.write),
        _ => false,
    })
}

fn has_nested_edits(live: &[&Fact]) -> bool {
    live.iter().any(|fact| fact.path_write().is_some())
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
        [Some(value)] if !outcomes.iter().any(Outcome::has_uncertain_key) => vec![value.clone()],
        _ => Vec::new(),
    }
}
