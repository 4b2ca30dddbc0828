//! Generates writes to contested registers, with one field for each resolver. Also generates schemas and policies,
//! which change during the run.

use std::sync::LazyLock;

use folkmoot_core::conflict::advisor::simulated::{BY_FIELD, CHANGES, SimulatedOperator};
use folkmoot_core::conflict::advisor::{Decision, Habits, Kind, TrainedModel, simulated, train};
use serde_json::{Value as Json, json};

use super::rng::Rng;

pub const COLLECTION: &str = "contested";

/// The contested fields. Each field is named after the resolver that it usually has.
const FIELDS: [&str; 18] = [
    "last_writer",
    "first_writer",
    "keep_all",
    "max",
    "min",
    "union",
    "deep_merge",
    "priority",
    "prioritize",
    "discard",
    "three_way",
    "text",
    "rollback",
    "expr",
    "custom",
    "vote",
    "manual",
    "advisor",
];

/// Two advisor models, each trained on a simulated operator. The first operator always takes the larger number. The
/// second one does the same at first, and later takes the smaller number.
static MODELS: LazyLock<Vec<Json>> = LazyLock::new(|| [BY_FIELD, CHANGES].into_iter().filter_map(taught_by).collect());

fn taught_by(operator: SimulatedOperator) -> Option<Json> {
    let about_ours = |mut decision: Decision| {
        if decision.case.kind == Kind::Number {
            decision.case.collection = COLLECTION.to_owned();
            decision.case.field = "advisor".to_owned();
        }
        decision
    };
    let decisions: Vec<Decision> = simulated::decisions(operator, 400, 0.0, 3).into_iter().map(about_ours).collect();
    let model = train(&decisions).ok()?;
    let trained_model = TrainedModel::new(1, 0, operator.name, model, &Habits::default(), [(COLLECTION, "advisor")]);
    serde_json::to_value(trained_model).ok()
}

/// A field and a value for it.
pub fn write(rng: &mut Rng, n: i64) -> (String, Json) {
    let words = ["stopped", "paused", "running"];
    let field = rng.pick(&FIELDS).copied().unwrap_or("max");
    let word = words[n as usize % 3];
    let value = match (field, rng.below(8)) {
        ("text", _) => json!(format!("the {word} fox and the {} dog", words[rng.index(3)])),
        (_, 0) => Json::Null,
        ("union", _) => json!([n % 5, word]),
        ("deep_merge" | "three_way", _) => json!({"a": n % 3, "in": {word: n % 4}, "more": [n % 2]}),
        ("prioritize", _) => json!({"says": word, "confidence": (n % 4) as f64 / 4.0, "sources": [word]}),
        ("priority", _) => json!(word),
        (_, 1) => json!(word),
        _ => json!(n % 20),
    };
    (field.to_owned(), value)
}

/// Returns a random schema for `FIELDS`. Sometimes a field is missing or has another resolver, and the rules vary.
pub fn schema(rng: &mut Rng) -> Json {
    let mut fields = serde_json::Map::new();
    for field in FIELDS {
        let resolver = if rng.happens(0.1) { rng.pick(&FIELDS).copied().unwrap_or(field) } else { field };
        if rng.happens(0.1) {
            continue;
        }
        fields.insert(field.to_owned(), declared(rng, resolver));
    }
    let rules = [
        json!({"name": "small", "class": "invariant", "check": "!has(doc.rollback) || doc.rollback == null || doc.rollback < 15"}),
        json!({"name": "not both", "check": "!has(doc.priority) || !has(doc.manual) || doc.priority != 'running' || doc.manual != 3"}),
        json!({"name": "one each", "exclusive": "first_writer"}),
        json!({"name": "bounded", "check": "total < 60", "over": {"collection": COLLECTION, "where": "item.min == doc.min", "sum": "max"}}),
    ];
    let rules: Vec<&Json> = rules.iter().filter(|_| rng.happens(0.7)).collect();
    json!({"fields": fields, "rules": rules})
}

fn declared(rng: &mut Rng, resolver: &str) -> Json {
    // Siblings are a conflict only if the type is `contested`. The conflict returns when the type changes back.
    if rng.happens(0.1) {
        return json!({"type": rng.pick(&["lww", "fww", "max", "mv"])});
    }
    let mut field = json!({"type": "contested", "resolver": resolver});
    match resolver {
        "priority" => field["order"] = json!(["running", "paused", "stopped"]),
        "prioritize" => field["by"] = json!(["confidence", "sources", "recency"]),
        "expr" => field["expr"] = json!("siblings.map(s, s.value)"),
        "custom" => field["custom"] = json!("nobody registered this"),
        _ => {}
    }
    if rng.happens(0.3) {
        field["fallback"] = json!(["max"]);
    }
    field
}

/// Returns a random policy. `None` means that the caller deletes the current policy.
pub fn policy(rng: &mut Rng) -> Option<Json> {
    let rules = [
        json!({"name": "many", "when": "size(siblings) > 2", "resolver": "first_writer"}),
        json!({"name": "sum", "fields": ["m*"], "resolver": "expr", "expr": "size(siblings)"}),
        json!({"name": "wrong", "when": "doc.never.there == 1", "resolver": "min"}),
        json!({"name": "people", "fields": ["manual", "vote"], "when": "id != '1'", "resolver": "manual",
            "escalate": {"to": "freeze", "after_ms": 700}}),
        json!({"name": "patience", "fields": ["manual", "vote"], "resolver": "vote", "fallback": ["first_writer"],
            "escalate": {"to": "fallback", "after_ms": 300}}),
    ];
    let rules: Vec<&Json> = rules.iter().filter(|_| rng.happens(0.5)).collect();
    (!rules.is_empty()).then(|| json!({"about": "drawn by chance", "rules": rules}))
}

/// Returns a random model for the advisor. `None` means that the caller deletes the current model.
pub fn model(rng: &mut Rng) -> Option<Json> {
    if rng.happens(0.25) { None } else { rng.pick(&MODELS).cloned() }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::conflict::advisor::Advice;
    use folkmoot_core::conflict::advisor::simulated::case;
    use folkmoot_core::conflict::{ConflictDetector, parse_policy};
    use folkmoot_core::document::Schema;

    use super::*;

    #[test]
    fn a_generated_model_is_confident_about_its_field() {
        assert_eq!(MODELS.len(), 2);
        for model in MODELS.iter() {
            let trained_model = TrainedModel::parse(&model.to_string()).unwrap();
            let mut case = case();
            case.collection = COLLECTION.to_owned();
            case.field = "advisor".to_owned();
            assert!(
                matches!(trained_model.model.advise(&case), Advice::Use { .. }),
                "{:?}",
                trained_model.model.advise(&case)
            );
        }
    }

    #[test]
    fn generated_schemas_and_policies_are_valid() {
        let mut rng = Rng::new(7);
        for _ in 0..200 {
            let schema = Schema::from_json(&schema(&mut rng).to_string()).unwrap();
            ConflictDetector::check_expressions(&schema).unwrap();
            if let Some(policy) = policy(&mut rng) {
                parse_policy(&policy.to_string()).unwrap();
            }
        }
    }
}
