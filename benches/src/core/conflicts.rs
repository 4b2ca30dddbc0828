//! Measures the resolvers, merges, and the advisor.

use std::hint::black_box;
use std::sync::Arc;

use folkmoot_core::conflict::advisor::{explain, simulated, train};
use folkmoot_core::conflict::detect::within;
use folkmoot_core::conflict::detector::InForce;
use folkmoot_core::conflict::merge::{Rules, Side, merge};
use folkmoot_core::conflict::variables::Spent;
use folkmoot_core::conflict::{ConflictDetector, CustomResolvers, Policies, parse_policy};
use folkmoot_core::document::{DocumentView, Schema, Sibling};
use serde_json::{Map, Value as Json, json};

use super::harness::Harness;
use crate::measurement::Target;

const RESOLVERS: &str = "last_writer first_writer keep_all max min union priority prioritize discard rollback \
                         deep_merge text expr";

/// Measures each resolver, and one policy.
pub fn resolvers(harness: &mut impl Harness) {
    let mut policies = Policies::default();
    for resolver in RESOLVERS.split(' ') {
        let (settings, values) = case(resolver);
        let detector = detector(&format!("[fields.f]\ntype = 'contested'\nresolver = '{resolver}'\n{settings}"));
        let target = if resolver == "last_writer" { Target::AtMost(5.0) } else { Target::None };
        settle(harness, &format!("settle two siblings by {resolver}"), target, &detector, &policies, &values);
    }
    let text = "[[rules]]\nname = 'r'\nwhen = \"size(siblings) > 1 && doc.f != 'x'\"\nresolver = 'min'";
    if let Ok(policy) = parse_policy(text) {
        policies.put("p", policy);
    }
    let detector = detector("[fields.f]\ntype = 'contested'\nresolver = 'max'");
    settle(
        harness,
        "settle two siblings by a policy with one condition",
        Target::None,
        &detector,
        &policies,
        &case("max").1,
    );
    list(harness, &detector);
}

fn detector(schema: &str) -> ConflictDetector {
    ConflictDetector::of(&Arc::new(Schema::parse(schema).unwrap_or_default()))
}

/// The settings of a resolver, and two siblings to resolve.
fn case(resolver: &str) -> (&'static str, [Json; 2]) {
    let states = [json!("paused"), json!("running")];
    match resolver {
        "priority" => ("order = ['running', 'paused', 'stopped']", states),
        "prioritize" => (
            "by = ['confidence', 'sources', 'recency']",
            [json!({"confidence": 0.5, "sources": ["a"]}), json!({"confidence": 0.9, "sources": ["b"]})],
        ),
        "expr" => ("expr = 'siblings[0].value'", states),
        "text" => ("", [json!("the quick fox"), json!("the fox jumps")]),
        "union" => ("", [json!([1, 2]), json!([2, 3])]),
        "deep_merge" => ("", [json!({"a": 1, "b": {"c": 2}}), json!({"a": 2, "b": {"d": 3}})]),
        _ => ("", states),
    }
}

fn view(values: &[Json]) -> DocumentView {
    let sibling = |(n, value): (usize, &Json)| Sibling {
        value: value.clone(),
        dot: format!("{n}"),
        replica: format!("{n}"),
        at: 10 - n as u64,
        base: Some(json!("the fox")),
        no_base: None,
    };
    DocumentView {
        fields: [("f".to_owned(), values[0].clone())].into_iter().collect(),
        siblings: [("f".to_owned(), values.iter().enumerate().map(sibling).collect())].into(),
        ..DocumentView::default()
    }
}

fn settle(
    harness: &mut impl Harness,
    name: &str,
    target: Target,
    detector: &ConflictDetector,
    policies: &Policies,
    values: &[Json],
) {
    let (custom_resolvers, view) = (CustomResolvers::default(), view(values));
    let in_force =
        InForce { policies, custom_resolvers: &custom_resolvers, advisor: None, spent: None, escalations: None };
    harness.over(name, target, |_| view.clone(), |view| detector.settle("things/1", view, in_force));
}

/// Measures how long it takes to find, resolve and list one conflict.
fn list(harness: &mut impl Harness, detector: &ConflictDetector) {
    let (policies, custom_resolvers, view) = (Policies::default(), CustomResolvers::default(), view(&case("max").1));
    let in_force = InForce {
        policies: &policies,
        custom_resolvers: &custom_resolvers,
        advisor: None,
        spent: None,
        escalations: None,
    };
    let name = "detect, settle and list one conflict";
    harness.over(
        name,
        Target::AtMost(1_000.0),
        |_| view.clone(),
        |view| {
            let settlements = detector.settle("things/1", view, in_force);
            within("things/1", view, &settlements, detector, &Spent::default())
        },
    );
}

/// Measures three-way merges of siblings, including all checks.
pub fn merges(harness: &mut impl Harness) {
    let base = flat(20);
    let one_each = [with(&base, &[(3, 1)]), with(&base, &[(11, 2)])];
    let target = Target::AtMost(2_000.0);
    merge_one(harness, "three-way merge, 20 fields, a change on each side", target, &base, &one_each);
    let contested = [with(&base, &[(3, 1), (7, 1)]), with(&base, &[(11, 2), (7, 2)])];
    merge_one(harness, "three-way merge, 20 fields, one of them contested", Target::None, &base, &contested);
    let four: Vec<Json> = (0..4).map(|n| with(&base, &[(n, 1)])).collect();
    merge_one(harness, "merge of four sides, 20 fields, a change on each side", Target::None, &base, &four);
    let nested = |third: i64, eighth: i64| {
        let to = |n| match n {
            3 => third,
            8 => eighth,
            _ => 0,
        };
        Json::Object((0..10).map(|n| (format!("group_{n}"), with(&flat(10), &[(5, to(n))]))).collect())
    };
    let name = "three-way merge, 100 fields in 10 nested objects, a change on each side";
    merge_one(harness, name, Target::None, &nested(0, 0), &[nested(1, 0), nested(0, 1)]);
    let value = nested(0, 0);
    harness.each("for comparison: copy 100 nested fields once", Target::None, || value.clone());
}

fn merge_one(harness: &mut impl Harness, name: &str, target: Target, base: &Json, sides: &[Json]) {
    let rules = Rules::default();
    let sides: Vec<Side<'_>> = sides.iter().zip(1..).map(|(value, rank)| Side { value, rank }).collect();
    harness.each(name, target, || merge(Some(black_box(base)), black_box(&sides), &rules, &|_| Ok(())));
}

/// Creates an object that resembles the document of a machine. Half of its fields are texts, and the others are
/// numbers.
fn flat(fields: usize) -> Json {
    let value = |n: usize| if n.is_multiple_of(2) { json!(format!("value of field {n}")) } else { json!(n) };
    Json::Object((0..fields).map(|n| (format!("field_{n:02}"), value(n))).collect())
}

/// Returns a copy with some changed fields. A change with the value 0 is skipped.
fn with(json: &Json, changes: &[(usize, i64)]) -> Json {
    let mut map: Map<String, Json> = json.as_object().cloned().unwrap_or_default();
    map.extend(changes.iter().filter(|(_, to)| *to != 0).map(|(n, to)| (format!("field_{n:02}"), json!(1_000 + to))));
    Json::Object(map)
}

/// Measures the training of the advisor, and its advice on a new conflict.
pub fn advice(harness: &mut impl Harness) {
    for count in [100, 1_000, 10_000] {
        let decisions = simulated::mixed(true, count, 0.1, 1);
        harness.each(format!("train on {count} simulated decisions"), Target::None, || train(black_box(&decisions)));
    }
    let decisions = simulated::mixed(true, 1_000, 0.1, 1);
    let Ok(model) = train(&decisions) else { return };
    harness.each("advise on a conflict", Target::None, || model.advise(black_box(&decisions[0].case)));
    harness.each("explain an advice", Target::None, || explain(&model, black_box(&decisions[0].case)));
}
