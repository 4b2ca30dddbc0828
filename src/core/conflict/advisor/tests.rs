//! Tests the advisor on simulated decisions.

use serde_json::json;

use super::simulated::{self, BY_FIELD, CHANGES, OPERATORS};
use super::*;
use crate::crdt::Resolver;

/// Trains a model on the first 70 % of the decisions, and evaluates it on the rest.
fn trained(decisions: Vec<Decision>) -> (Model, Evaluation) {
    let (earlier, later) = split_by_time(decisions, 0.3);
    let model = train(&earlier).unwrap();
    let evaluation = evaluate(&model, &later);
    (model, evaluation)
}

/// `cargo test --release -p folkmoot-core --lib advisor::tests::figures -- --ignored --nocapture`
#[test]
#[ignore = "prints the figures of docs/internals/figures.md"]
fn figures() {
    println!("simulated decisions: 2,000 each, trained on the first 70 %, evaluated on the last 30 %, seeds 11-13");
    println!("| habit | noise | answered | right | most frequent choice | calibration error | of the answered |");
    for noise in [0.05, 0.1, 0.2] {
        for operator in OPERATORS {
            line(operator.name, noise, |seed| simulated::decisions(operator, 2000, noise, seed));
        }
        line("four people, each with a collection of their own", noise, |seed| {
            simulated::mixed_decisions(true, 2000, noise, seed)
        });
        line("five people who take turns at random", noise, |seed| {
            simulated::mixed_decisions(false, 2000, noise, seed)
        });
    }
}

fn line(name: &str, noise: f64, decisions: impl Fn(u64) -> Vec<Decision>) {
    let runs: Vec<(Model, Evaluation)> = (11..=13).map(|seed| trained(decisions(seed))).collect();
    let mean = |of: &dyn Fn(&Evaluation) -> f64| runs.iter().map(|(_, e)| of(e)).sum::<f64>() / runs.len() as f64;
    let answered: usize = runs.iter().map(|(_, e)| e.answered).sum();
    let share = |right: usize| right as f64 / answered.max(1) as f64 * 100.0;
    println!(
        "| {name} | {:.0} % | {:.1} % | {:.1} % | {:.1} % | {:.3} | {:.3} |",
        noise * 100.0,
        mean(&|e| e.coverage()) * 100.0,
        share(runs.iter().map(|(_, e)| e.right).sum()),
        share(runs.iter().map(|(_, e)| e.right_by_frequency).sum()),
        mean(&|e| e.calibration.expected_error),
        mean(&|e| e.calibration.expected_error_answered),
    );
}

#[test]
fn the_model_learns_the_habit_of_each_operator() {
    for operator in OPERATORS {
        let (_, evaluation) = trained(simulated::decisions(operator, 1500, 0.05, 7));
        assert!(evaluation.accuracy().unwrap() > 0.85, "{}: {evaluation:?}", operator.name);
        assert!(evaluation.accuracy() > evaluation.accuracy_by_frequency().map(|share| share - 0.01), "{evaluation:?}");
        assert!(evaluation.coverage() > 0.5, "{}: {evaluation:?}", operator.name);
        assert!(evaluation.calibration.expected_error_answered < 0.08, "{}: {evaluation:?}", operator.name);
    }
}

#[test]
fn the_model_rarely_advises_if_decisions_follow_no_habit() {
    let (_, evaluation) = trained(simulated::mixed_decisions(false, 1500, 0.1, 7));
    assert!(evaluation.coverage() < 0.05, "{evaluation:?}");
    let (_, evaluation) = trained(simulated::decisions(BY_FIELD, 1500, 1.0, 7));
    assert_eq!(evaluation.answered, 0, "{evaluation:?}");
}

#[test]
fn the_model_follows_a_change_of_habits() {
    let (_, evaluation) = trained(simulated::decisions(CHANGES, 2000, 0.05, 7));
    let of = |strategy| evaluation.per_strategy.get(&strategy).copied().unwrap_or_default();
    assert!(of(Resolver::Min).right > 50 && of(Resolver::Max).advised < 5, "{:?}", evaluation.per_strategy);
}

#[test]
fn training_fails_with_too_few_decisions() {
    let decisions = simulated::decisions(BY_FIELD, 49, 0.0, 1);
    let few = train(&decisions).unwrap_err();
    assert_eq!(few, TooFew::Decisions { have: 49 });
    assert!(few.to_string().contains("but has 49"), "{few}");

    let scattered = simulated::decisions(BY_FIELD, 60, 1.0, 1);
    let few = train(&scattered).unwrap_err();
    assert!(matches!(few, TooFew::OfEachStrategy { most } if most < 10), "{few:?}");
}

#[test]
fn a_strategy_chosen_fewer_than_ten_times_is_never_advised() {
    let mut decisions = simulated::decisions(BY_FIELD, 400, 0.0, 2);
    decisions.retain({
        let mut manual = 0;
        move |decision| {
            manual += usize::from(decision.strategy == Resolver::Manual);
            decision.strategy != Resolver::Manual || manual <= 9
        }
    });
    let model = train(&decisions).unwrap();
    let rare = Resolver::Manual;
    assert!(!model.strategies().contains(&rare), "{:?}", model.strategies());
    for decision in decisions.iter().filter(|decision| decision.strategy == rare) {
        assert!(matches!(model.advise(&decision.case), Advice::Abstain(_)), "{decision:?}");
    }
}

#[test]
fn the_same_decisions_make_the_same_model_in_any_order() {
    let mut decisions = simulated::mixed_decisions(true, 500, 0.1, 3);
    let model = train(&decisions).unwrap();
    decisions.reverse();
    assert_eq!(train(&decisions).unwrap().to_json(), model.to_json());
}

#[test]
fn a_model_of_many_fields_is_valid_and_within_its_limits() {
    let mut decisions = simulated::mixed_decisions(true, 3000, 0.5, 3);
    for (n, decision) in decisions.iter_mut().enumerate() {
        decision.case.field = format!("{:0>128}", n % 550);
        decision.case.collection = format!("{:0>64}", n % 550);
    }
    let model = train(&decisions).unwrap();
    assert_eq!(model.features.len(), model::FEATURES_MAX);
    assert_eq!(model.check(), Ok(()));
    assert!(model.to_json().len() <= model::MODEL_BYTES_MAX);
}

#[test]
fn a_single_habit_is_advised_with_a_confidence_below_one() {
    let mut decisions = simulated::decisions(BY_FIELD, 200, 0.0, 3);
    decisions.iter_mut().for_each(|decision| decision.strategy = Resolver::Union);
    let model = train(&decisions).unwrap();
    let Advice::Use { strategy: Resolver::Union, confidence } = model.advise(&decisions[0].case) else {
        panic!("{:?}", model.advise(&decisions[0].case))
    };
    assert!((0.9..1.0).contains(&confidence), "{confidence}");
}

#[test]
fn the_error_for_an_invalid_case_names_the_field() {
    let refused = |spoil: fn(&mut Case), said: &str| {
        let mut case = simulated::case();
        assert_eq!(case.check(), Ok(()));
        spoil(&mut case);
        let error = case.check().unwrap_err().to_string();
        assert!(error.contains(said), "{error}");
    };
    refused(|case| case.collection.clear(), "`collection` has 0 bytes");
    refused(|case| case.field = "x".repeat(200), "`field` has 200 bytes");
    refused(|case| case.similarity = 1.5, "`similarity` must be a number");
    refused(|case| case.completeness = vec![0.1, -0.1], "`completeness` must be a number");
    refused(|case| case.siblings = 1, "`siblings` describes 1");
    refused(|case| case.sources = vec!["a".into(), "b".into(), "c".into()], "`sources` describes 3");
}

#[test]
fn siblings_of_two_kinds_are_mixed() {
    assert_eq!(Kind::of(&[json!(1), json!(2.5)]), Kind::Number);
    assert_eq!(Kind::of(&[json!(1), json!("1")]), Kind::Mixed);
    assert_eq!(Kind::of(&[json!({}), json!({"a": 1})]), Kind::Object);
}
