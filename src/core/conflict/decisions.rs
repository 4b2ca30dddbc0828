//! Turns people's decisions into training data for the advisor.
//!
//! A decision is a document `conflicts/<id>`. It has the siblings, the chosen value, the person and the time. If the
//! person chose a value and not a resolver, the decision names no *strategy*. To infer the strategy, this module runs
//! every deterministic strategy and compares the results with the chosen value. Often several strategies match, for
//! example if the newest sibling is also the largest. The module then picks the strategy that matches the most
//! decisions on this field. Suppose that a person always takes the larger number. `max` matches all these decisions,
//! but `last_writer` matches only half of them. If no strategy matches, the decision counts as `manual`.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};

use super::advice::{ContestedRegister, to_advisor_case};
use super::advisor::{Case as AdvisorCase, Decision, Habits, STRATEGIES};
use super::case::{Case, CustomResolvers, ResolverInputs};
use super::detect::score;
use super::resolver::{CompiledSettings, run_resolver};
use crate::crdt::Resolver;
use crate::document::Sibling;

/// The strategies that are tried. If several explain a decision equally well, the first wins. `rollback` is left out,
/// because the invariants at the time of the decision are unknown. Without invariants, `rollback` behaves like
/// `last_writer`.
const TRIED: [Resolver; 11] = [
    Resolver::LastWriter,
    Resolver::FirstWriter,
    Resolver::Union,
    Resolver::ThreeWay,
    Resolver::DeepMerge,
    Resolver::Max,
    Resolver::Min,
    Resolver::Priority,
    Resolver::Prioritize,
    Resolver::Discard,
    Resolver::KeepAll,
];

/// At most this many siblings are read from a decision.
const SIBLINGS_MAX: usize = 64;

/// A person's decision on a conflict, read from its document `conflicts/<id>` as a training example for the advisor. It
/// lists all strategies (resolvers) that produce the chosen value, and [`to_training_data`] later picks one of them.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordedDecision {
    case: AdvisorCase,
    /// The matching strategies, in the order of [`TRIED`]. There is always at least one.
    matching_strategies: Vec<Resolver>,
    decider: String,
    /// The time of the decision, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

impl RecordedDecision {
    /// Reads a decision. Returns `None` if the document is not a decision on siblings, or if the decision was reopened.
    /// `prepared` contains the field's settings in the current schema.
    pub fn read(fields: &Map<String, Json>, prepared: &CompiledSettings) -> Option<Self> {
        let text = |key: &str| fields.get(key).and_then(Json::as_str);
        let number = |key: &str| fields.get(key).and_then(Json::as_u64);
        let document = text("document")?;
        let field = text("field").filter(|field| !field.is_empty())?;
        let siblings = siblings(fields.get("siblings")?)?;
        if text("status") != Some("resolved") || siblings.len() < 2 {
            return None;
        }
        let none = Map::new();
        let custom_resolvers = CustomResolvers::default();
        let mut case = Case {
            document,
            field,
            siblings: &siblings,
            fields: &none,
            holds: &|_| Ok(()),
            custom_resolvers: &custom_resolvers,
            inputs: ResolverInputs::default(),
        };
        let contested = number("contested").map_or(1, |n| n.clamp(1, 1_000) as usize);
        case.inputs.contested = contested;
        let score = number("score").and_then(|n| n.try_into().ok()).unwrap_or_else(|| score(&case, contested, false));
        let described = to_advisor_case(ContestedRegister { document, field, siblings: &siblings, contested, score });
        described.check().ok()?;
        let decider = text("by").filter(|by| (1..=128).contains(&by.len())).unwrap_or("unknown").to_owned();
        let matching_strategies = match named_resolver(fields.get("how")) {
            Some(strategy) => vec![strategy],
            None => matching_strategies(&case, prepared, fields.get("value")?),
        };
        Some(Self { case: described, matching_strategies, decider, at_ms: number("at_ms")? })
    }

    /// The collection and the field of the decision.
    pub fn collection_and_field(&self) -> (&str, &str) {
        (&self.case.collection, &self.case.field)
    }
}

/// Returns the decisions for [`super::advisor::train`], sorted by time, and the habits that follow from them. If
/// several strategies match a decision, only the first `learned` decisions are used to break the tie. So later
/// decisions can be used for a fair evaluation.
pub fn to_training_data(recorded: &mut [RecordedDecision], learned: usize) -> (Vec<Decision>, Habits) {
    // Decisions with the same time need an order that is the same on all nodes.
    recorded.sort_by(|a, b| {
        (a.at_ms, &a.decider, a.collection_and_field()).cmp(&(b.at_ms, &b.decider, b.collection_and_field()))
    });
    let mut counts = BTreeMap::<_, BTreeMap<Resolver, usize>>::new();
    for recorded in recorded.iter().take(learned) {
        let of_place = counts.entry(recorded.collection_and_field()).or_default();
        recorded.matching_strategies.iter().for_each(|strategy| *of_place.entry(*strategy).or_default() += 1);
    }
    let mut habits = Habits::default();
    let mut decisions = Vec::with_capacity(recorded.len());
    for recorded in recorded.iter() {
        let (collection, field) = recorded.collection_and_field();
        let count = |strategy: &Resolver| counts.get(&(collection, field)).and_then(|of| of.get(strategy)).copied();
        // `max_by_key` returns the last of equal elements, but the first strategy has priority.
        let strategy =
            recorded.matching_strategies.iter().rev().max_by_key(|strategy| count(strategy).unwrap_or_default());
        let strategy = strategy.copied().unwrap_or(Resolver::Manual);
        let case = AdvisorCase { habit: habits.recent_shares(collection, field), ..recorded.case.clone() };
        habits.record(collection, field, &recorded.decider, strategy);
        decisions.push(Decision { case, strategy, decider: recorded.decider.clone(), at_ms: recorded.at_ms });
    }
    (decisions, habits)
}

/// The resolver that the person named, if the advisor can learn it.
fn named_resolver(how: Option<&Json>) -> Option<Resolver> {
    how?.get("resolver")?.as_str()?.parse().ok().filter(|named| STRATEGIES.contains(named))
}

fn matching_strategies(case: &Case<'_>, prepared: &CompiledSettings, value: &Json) -> Vec<Resolver> {
    let gives = |strategy: &Resolver| {
        let chooses_by_default = *strategy == Resolver::Prioritize && prepared.settings.by.is_empty();
        !chooses_by_default && run_resolver(case, *strategy, prepared).value() == Some(value)
    };
    let fitting: Vec<Resolver> = TRIED.into_iter().filter(gives).collect();
    if fitting.is_empty() { vec![Resolver::Manual] } else { fitting }
}

fn siblings(json: &Json) -> Option<Vec<Sibling>> {
    let text = |json: &Json, key: &str| json.get(key).and_then(Json::as_str).map(str::to_owned);
    let sibling = |json: &Json| {
        let value = json.get("value")?.clone();
        let base = json.get("base").cloned();
        Some(Sibling {
            value,
            dot: text(json, "dot")?,
            replica: text(json, "replica")?,
            at: json.get("at")?.as_u64()?,
            base,
            no_base: None,
            written: None,
            author: None,
        })
    };
    let mut siblings: Vec<Sibling> = json.as_array()?.iter().take(SIBLINGS_MAX).map(sibling).collect::<Option<_>>()?;
    // Newest first. The sort is stable, so siblings with the same time keep their order.
    siblings.sort_by_key(|sibling| std::cmp::Reverse(sibling.at));
    Some(siblings)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::document::settings::Settings;

    /// Builds a decision in which a person chose `value`. `values` lists the siblings, the newest first.
    fn document(values: &[Json], value: Json, how: Json, at_ms: u64) -> Map<String, Json> {
        let sibling = |(n, value): (usize, &Json)| json!({"value": value, "dot": format!("n{n}/0:1"), "replica": format!("n{n}/0"), "at": 9 - n});
        let siblings: Vec<Json> = values.iter().enumerate().map(sibling).collect();
        let json = json!({"status": "resolved", "document": "vms/1", "field": "size", "siblings": siblings, "value": value,
            "how": how, "by": "ann", "at_ms": at_ms, "contested": 2, "score": 7});
        json.as_object().cloned().unwrap()
    }

    fn read(values: &[Json], value: Json, at_ms: u64) -> RecordedDecision {
        RecordedDecision::read(&document(values, value, json!("value"), at_ms), &CompiledSettings::default()).unwrap()
    }

    #[test]
    fn the_strategy_is_inferred_from_the_chosen_value() {
        let of = |values: &[Json], value: Json| read(values, value, 1).matching_strategies;
        assert_eq!(of(&[json!(3), json!(9)], json!(9)), [Resolver::FirstWriter, Resolver::Max]);
        assert_eq!(of(&[json!(["a"]), json!(["b"])], json!(["a", "b"])), [Resolver::Union]);
        assert_eq!(of(&[json!("x"), json!("y")], json!(["x", "y"])), [Resolver::Union, Resolver::KeepAll]);
        let of_objects = of(&[json!({"a": 1}), json!({"b": 2})], json!({"a": 1, "b": 2}));
        assert_eq!(of_objects, [Resolver::DeepMerge, Resolver::Max, Resolver::Min]);
        assert_eq!(of(&[json!(3), json!(9)], json!(4)), [Resolver::Manual], "no strategy gives this value");
    }

    #[test]
    fn a_resolver_that_was_named_needs_no_guess() {
        let named = document(&[json!(3), json!(9)], json!(9), json!({"resolver": "max"}), 1);
        assert_eq!(
            RecordedDecision::read(&named, &CompiledSettings::default()).unwrap().matching_strategies,
            [Resolver::Max]
        );
        let other = document(&[json!(3), json!(9)], json!(9), json!({"resolver": "expr"}), 1);
        assert_eq!(
            RecordedDecision::read(&other, &CompiledSettings::default()).unwrap().matching_strategies,
            [Resolver::FirstWriter, Resolver::Max]
        );
    }

    #[test]
    fn the_fields_own_order_explains_a_choice() {
        let settings = Settings { order: vec![json!("up"), json!("down")], ..Settings::default() };
        let prepared = CompiledSettings::new(&settings);
        let chosen = document(&[json!("down"), json!("up"), json!("odd")], json!("up"), json!("value"), 1);
        let fitting = RecordedDecision::read(&chosen, &prepared).unwrap().matching_strategies;
        assert!(fitting.contains(&Resolver::Priority), "{fitting:?}");
    }

    #[test]
    fn the_strategy_that_explains_most_decisions_wins() {
        // Ann always takes the larger number. In half of the cases, this number is also the newest.
        let pair = |n: u64| if n.is_multiple_of(2) { [json!(9), json!(3)] } else { [json!(3), json!(9)] };
        let mut recorded: Vec<RecordedDecision> = (0..10).map(|n| read(&pair(n), json!(9), n)).collect();
        let (decisions, habits) = to_training_data(&mut recorded, 10);
        assert!(decisions.iter().all(|decision| decision.strategy == Resolver::Max), "{decisions:?}");
        assert_eq!(habits.recent_shares("vms", "size"), BTreeMap::from([(Resolver::Max, 1.0)]));
        assert!(decisions[0].case.habit.is_empty(), "the first decision has nothing before it");
        // Several strategies explain a single decision equally well, so the first of them is used.
        assert_eq!(to_training_data(&mut recorded, 1).0[0].strategy, Resolver::LastWriter);
    }

    #[test]
    fn reopened_and_malformed_decisions_are_ignored() {
        let whole = document(&[json!(3), json!(9)], json!(9), json!("value"), 1);
        let spoil = |key: &str, value: Json| {
            let mut fields = whole.clone();
            fields.insert(key.to_owned(), value);
            RecordedDecision::read(&fields, &CompiledSettings::default())
        };
        assert!(spoil("by", json!("")).is_some_and(|recorded| recorded.decider == "unknown"));
        for (key, value) in [
            ("status", json!("reopened")),
            ("siblings", json!([])),
            ("siblings", json!("x")),
            ("at_ms", json!("now")),
            ("document", json!(3)),
            ("field", json!("")),
        ] {
            assert_eq!(spoil(key, value), None, "{key}");
        }
    }
}
