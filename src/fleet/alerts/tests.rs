//! Tests of the rules and the evaluator. `sim/alert_tests.rs` causes the conditions of the built-in alerts.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_core::clock::Millis;
use folkmoot_core::engine::Now;
use folkmoot_core::engine::members::gate;
use folkmoot_core::engine::test_cluster::TestCluster;
use xxhash_rust::xxh3::xxh3_64;

use super::*;

fn rules(toml: &str) -> Result<Rules, RuleError> {
    Rules::new(&toml::from_str(toml).unwrap(), Some(Millis(1_000)))
}

/// The wall clock jumps back and forth, which must not matter.
fn at(second: u64) -> Now {
    Now { wall_ms: 1_700_000_000_000 + second % 2 * 3_600_000, mono_us: second * 1_000_000 }
}

/// Evaluates one sample each second. Returns the changes with their seconds.
fn changes(toml: &str, values: impl IntoIterator<Item = Option<f64>>) -> Vec<(u64, State)> {
    let mut evaluator = Evaluator::new(rules(toml).unwrap());
    let step = |(second, value): (u64, Option<f64>)| {
        evaluator.sample_metrics(|_| only(value), at(second));
        evaluator.evaluate(Vec::new(), at(second)).into_iter().map(move |alert| (second, alert.state))
    };
    (0..).zip(values).flat_map(step).collect()
}

fn only(value: Option<f64>) -> BTreeMap<String, f64> {
    value.into_iter().map(|value| (String::new(), value)).collect()
}

fn levels(levels: &[(usize, f64)]) -> Vec<Option<f64>> {
    levels.iter().flat_map(|(seconds, value)| vec![Some(*value); *seconds]).collect()
}

#[test]
fn an_alert_waits_for_its_duration_and_survives_short_pauses() {
    let rule = "a = { metric = 'folkmoot_x', above = 5, for = '3s', keep = '4s' }";
    assert_eq!(changes(rule, levels(&[(3, 9.0), (1, 5.0), (3, 9.0), (9, 0.0)])), []);
    let flapping = levels(&[(4, 9.0), (2, 0.0), (1, 9.0), (9, 0.0)]);
    assert_eq!(changes(rule, flapping), [(3, State::Firing), (10, State::Resolved)]);
}

#[test]
fn a_threshold_applies_to_the_mean_of_a_complete_window() {
    let rule = "a = { metric = 'folkmoot_x', above = 5, window = '9s' }";
    assert_eq!(changes(rule, levels(&[(20, 0.0), (1, 49.0), (20, 0.0)])), []);
    assert_eq!(changes(rule, levels(&[(20, 10.0), (20, 0.0)])), [(9, State::Firing), (24, State::Resolved)]);
}

#[test]
fn a_missing_gauge_is_not_zero_but_a_missing_counter_is() {
    assert_eq!(
        changes("a = { metric = 'folkmoot_x', below = 1 }", [None, Some(f64::NAN), Some(0.0)]),
        [(2, State::Firing)]
    );
    let rate = "a = { metric = 'folkmoot_x_total', rate = true, above = 0 }";
    assert_eq!(changes(rate, [None, None, Some(1.0), Some(1.0)]), [(2, State::Firing), (3, State::Resolved)]);
    assert_eq!(changes(rate, [Some(7.0), Some(7.0)]), [], "the first sample is no increase");
}

#[test]
fn a_deviation_needs_a_full_window_and_a_real_change() {
    let rule = "a = { metric = 'folkmoot_x', deviation = 2, window = '100s' }";
    assert_eq!(changes(rule, levels(&[(10, 1.0), (50, 900.0)])), [], "the window is not full");
    assert_eq!(changes(rule, levels(&[(200, 0.1), (50, 0.105)])), [], "σ is 0, but the change is small");
    assert_eq!(changes(rule, levels(&[(300, 0.0)])), []);
    for level in [0.2, 0.0] {
        // The new level is normal when it fills a fifth of the window.
        let changes = changes(rule, levels(&[(200, 0.1), (100, level)]));
        assert!(matches!(changes[..], [(206, State::Firing), (220 | 221, State::Resolved)]), "{changes:?}");
    }
    let tolerant = "a = { metric = 'folkmoot_x', deviation = 2, window = '100s', min_change = 3 }";
    assert_eq!(changes(tolerant, levels(&[(200, 0.0), (50, 3.0)])), []);
}

#[test]
fn noise_is_no_deviation_but_a_shift_of_the_noise_is() {
    let mut uniform = (0_u64..).map(|n| xxh3_64(&n.to_le_bytes()) as f64 / u64::MAX as f64);
    // The sum of twelve uniform numbers is nearly normal, with σ = 1.
    let mut noise = |mean: f64| Some(mean - 6.0 + uniform.by_ref().take(12).sum::<f64>());
    // The shift is short, because a lasting one becomes normal.
    let values: Vec<_> = (0..3_010).map(|second| noise(if second < 3_000 { 0.0 } else { 6.0 })).collect();
    let changes = changes("a = { metric = 'folkmoot_x', deviation = 2, window = '360s' }", values);
    assert!(matches!(changes[..], [(3_004..=3_006, State::Firing)]), "{changes:?}");
}

#[test]
fn a_text_names_the_value_and_its_limit() {
    let rule = "a = { metric = 'folkmoot_x', labels = { state = 'new' }, above = 5, summary = 'Too many' }";
    let mut evaluator = Evaluator::new(rules(rule).unwrap());
    evaluator.sample_metrics(|_| only(Some(100.0 / 3.0)), at(0));
    let fired = evaluator.evaluate(Vec::new(), at(0));
    assert_eq!(fired[0].condition.text, r#"Too many: folkmoot_x{state="new"} is 33.33, which is above 5"#);
}

#[test]
fn built_in_alerts_can_be_tuned_and_turned_off() {
    let lag = |value| Condition { value: Some(value), ..Condition::new("lag", "") };
    let tuned = "lag = { above = 2, for = '0s', severity = 'critical' }\nfenced.enabled = false";
    let mut evaluator = Evaluator::new(rules(tuned).unwrap());
    assert_eq!(evaluator.evaluate(vec![lag(2.0), Condition::new("fenced", "")], at(0)), []);
    assert_eq!(evaluator.active(), []);
    assert_eq!(evaluator.evaluate(vec![lag(2.5)], at(1))[0].severity, AlertSeverity::Critical);
}

#[test]
fn new_rules_keep_the_unchanged_windows_and_resolve_the_removed_alerts() {
    let kept = "kept = { metric = 'folkmoot_x', above = 1, window = '2s' }";
    let removed = "removed = { metric = 'folkmoot_x', above = 1, keep = '1h' }";
    let mut evaluator = Evaluator::new(rules(&format!("{kept}\n{removed}")).unwrap());
    (0..3).for_each(|second| evaluator.sample_metrics(|_| only(Some(2.0)), at(second)));
    assert_eq!(evaluator.evaluate(Vec::new(), at(2)).len(), 2);
    evaluator.set_rules(rules(kept).unwrap());
    let changes = evaluator.evaluate(Vec::new(), at(3));
    assert!(matches!(&changes[..], [alert] if alert.condition.kind == "removed" && alert.state == State::Resolved));
}

#[test]
fn a_new_threshold_does_not_resolve_an_alert_that_is_still_true() {
    let rule = |above: u32| rules(&format!("a = {{ metric = 'folkmoot_x', above = {above}, window = '5s' }}")).unwrap();
    let mut evaluator = Evaluator::new(rule(1));
    let mut changes = Vec::new();
    for second in 0..20 {
        evaluator.set_rules(rule(second as u32 / 2));
        evaluator.sample_metrics(|_| only(Some(7.0)), at(second));
        changes.extend(evaluator.evaluate(Vec::new(), at(second)).iter().map(|alert| (second, alert.state)));
    }
    assert_eq!(changes, [(5, State::Firing), (14, State::Resolved)]);
}

#[test]
fn the_score_loses_points_only_for_firing_alerts() {
    let score = |evaluator: &Evaluator| area_scores(&evaluator.active()).iter().map(|part| part.points).sum::<u32>();
    let mut evaluator = Evaluator::default();
    let conditions = || ["no_quorum", "voter_lost", "mended"].map(|kind| Condition::new(kind, "")).to_vec();
    for (second, expected) in [(0, 100), (2, 90), (5, 80)] {
        evaluator.evaluate(conditions(), at(second));
        assert_eq!(score(&evaluator), expected);
    }
    assert_eq!(area_scores(&evaluator.active())[0].causes, ["no_quorum", "voter_lost"]);
}

#[test]
fn the_lists_are_bounded() {
    let mut evaluator = Evaluator::default();
    for round in 0..3 {
        let fenced = |n| Condition { subject: format!("{n}"), ..Condition::new("fenced", "") };
        evaluator.evaluate((0..500).map(fenced).collect(), at(2 * round));
        assert_eq!(evaluator.active().len(), SUBJECTS_MAX + 1);
        assert!(evaluator.active()[0].condition.text.ends_with("436 more"));
        evaluator.evaluate(Vec::new(), at(2 * round + 1));
    }
    assert_eq!(evaluator.resolved().count(), RESOLVED_MAX);
}

#[test]
fn a_bad_rule_is_refused_with_its_cause() {
    for (toml, cause) in [
        ("partiton.enabled = false", "no built-in alert has this name"),
        ("partition.above = 1", "has no `above`"),
        ("diverged.for = '1s'", "has no `for`"),
        ("lag.for = '30'", "`for`: `30` is not a time"),
        ("lag.above = nan", "finite"),
        ("A = { metric = 'folkmoot_x', above = 1 }", "a-z, 0-9"),
        ("a = { metric = 'folkmoot_x{a=\"b\"}', above = 1 }", "Put labels in `labels`"),
        ("a = { metric = 'folkmoot_x', above = 1, below = 0 }", "exactly one"),
        ("a = { metric = 'folkmoot_x', above = 1, window = '1s' }", "two samples"),
        ("a = { metric = 'folkmoot_x', above = 1, window = '3h' }", "at most 8640 samples"),
        ("a = { metric = 'folkmoot_x', deviation = 2, window = '30s' }", "`window` must be at least 40s"),
        ("a = { metric = 'folkmoot_x', above = 1, by = 'a', window = '7m' }", "at most 360 samples"),
        ("a = { metric = 'folkmoot_x', above = 1, by = 'a,b' }", "one label"),
        ("a = { metric = 'folkmoot_x', deviation = 0 }", "above 0"),
    ] {
        let error = rules(toml).unwrap_err().to_string();
        assert!(error.contains(cause), "{toml}: {error}");
    }
    let many: String = (0..65).map(|n| format!("r{n} = {{ metric = 'folkmoot_x', above = 1 }}\n")).collect();
    assert_eq!(rules(&many), Err(RuleError::TooMany));
}

#[test]
fn a_finding_fires_only_after_a_second_inspection_and_holds_until_the_next() {
    let mut evaluator = Evaluator::default();
    let split = vec![Condition::new("vm_split", "")];
    evaluator.set_findings("a", split.clone(), at(0));
    assert!((0..9).all(|second| evaluator.evaluate(Vec::new(), at(second)).is_empty()));
    evaluator.set_findings("a", split, at(9));
    assert_eq!(evaluator.evaluate(Vec::new(), at(9))[0].state, State::Firing);
    evaluator.set_findings("b", Vec::new(), at(50));
    assert_eq!(evaluator.evaluate(Vec::new(), at(50)), []);
    evaluator.set_findings("a", Vec::new(), at(51));
    assert_eq!(evaluator.evaluate(Vec::new(), at(51))[0].state, State::Resolved);
}

#[test]
fn an_older_member_is_named_once_the_gate_is_open() {
    let named = |world: &TestCluster| {
        let conditions = Sampler::default().sample(world.replica(0), &HostFacts::default(), world.now).conditions;
        Vec::from_iter(conditions.into_iter().filter(|it| it.kind == "outdated_member").map(|it| it.subject))
    };
    let mut world = TestCluster::of_level(4, gate::LEVEL_OF_0_5);
    world.upgrade(0);
    world.upgrade(1);
    world.settle();
    assert_eq!(named(&world), [""; 0]);
    world.edit(0, &format!("members/{}", world.id(0)), gate::opening_edit(gate::FEATURE_LEVEL));
    world.settle();
    assert_eq!(BTreeSet::from_iter(named(&world)), ["n2", "n3"].map(String::from).into());
    world.upgrade(2);
    world.settle();
    assert_eq!(named(&world), ["n3"]);
}
