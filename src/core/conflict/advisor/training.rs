//! Trains the advisor's model from people's decisions on conflicts: softmax regression by stochastic gradient descent.
//!
//! Training reads the decisions from the oldest to the newest. After each one it moves the weights a step towards the
//! choice that was made. All steps have the same size, so the newest decisions count most, and the model follows people
//! who change their habits. Training first makes several passes over the older decisions. Then it reads the latest
//! decisions once. The model predicts each of them before it learns from it. These predictions are used to calibrate
//! two parameters of the confidence. The first is the temperature (Guo et al., "On Calibration of Modern Neural
//! Networks", 2017). The second is the share of random choices, called slips.

use std::collections::BTreeMap;

use super::case::Decision;
use super::features::{Feature, features};
use super::model::{Calibration, FEATURES_MAX, Model, TrainingInfo, UNIT, VERSION, WEIGHT_MAX, score, softmax};
use crate::crdt::Resolver;

/// Training needs this many decisions. With fewer, it cannot tell habits from chance.
pub const DECISIONS_MIN: usize = 50;
/// The model learns a strategy only if it was chosen at least this many times. Rarer strategies share one class, which
/// gives no advice.
pub const OF_A_STRATEGY_MIN: usize = 10;
/// The maximum number of decisions that training reads. It reads the newest ones. A busy cluster needs months to reach
/// this limit. Even at the limit, training takes less than a second.
pub const DECISIONS_MAX: usize = 10_000;
/// A feature gets a weight only if it occurs in at least this many decisions. If a field has no weight, the model
/// abstains on it.
const FEATURE_OCCURRENCES_MIN: usize = 5;
/// The number of passes over the decisions that are not held out. With more passes, the model learns noise. With fewer,
/// it misses habits that depend on several features.
const PASSES: usize = 5;
/// The learning rate. Doubling it makes the model less accurate. Halving it requires more passes.
const LEARNING_RATE: f64 = 0.05;
/// The latest `1 / HELD_OUT_PART` of the decisions are held out to calibrate the confidence.
const HELD_OUT_PART: usize = 7;
/// At least this many predictions are needed to set the confidence.
const HELD_OUT_MIN: usize = 40;
/// Calibration tries temperatures from 1/4 to 8 in this many steps. Each step adds 9 %.
const TEMPERATURES: u32 = 40;
/// Shares of slips that are tried with each temperature, in thousandths.
const SLIPS: [u32; 10] = [0, 20, 40, 60, 80, 100, 130, 160, 200, 250];

/// The reason why the advisor cannot be trained: people have resolved too few conflicts, in total or with any one
/// strategy. The advisor stays off.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TooFew {
    /// The total is below the minimum.
    #[error("the advisor needs {DECISIONS_MIN} decisions to learn from, but has {have}")]
    Decisions {
        /// The number of usable decisions.
        have: usize,
    },
    /// No strategy was chosen often enough.
    #[error(
        "the advisor stays off: it needs a strategy that was chosen at least {OF_A_STRATEGY_MIN} times, but the most \
         frequent one was chosen {most} times"
    )]
    OfEachStrategy {
        /// The count of the most frequent strategy.
        most: usize,
    },
}

/// Trains a model. The order of `decisions` does not matter.
pub fn train(decisions: &[Decision]) -> Result<Model, TooFew> {
    if decisions.len() < DECISIONS_MIN {
        return Err(TooFew::Decisions { have: decisions.len() });
    }
    let latest = latest(decisions);
    let strategies = strategies(&latest)?;
    let cases: Vec<Vec<Feature>> = latest.iter().map(|decision| features(&decision.case)).collect();
    let names = names(&cases);
    let row = |(case, decision): (&Vec<Feature>, &&Decision)| TrainingExample {
        features: case.iter().filter_map(|(name, value)| Some((*names.get(&**name)?, *value))).collect(),
        class: strategies.binary_search(&decision.strategy).unwrap_or(strategies.len()),
    };
    let rows: Vec<TrainingExample> = cases.iter().zip(&latest).map(row).collect();

    let held_out = (rows.len() / HELD_OUT_PART).max(HELD_OUT_MIN);
    let (earlier, later) = rows.split_at(rows.len() - held_out);
    let mut weights = vec![vec![0.0; names.len() + 1]; strategies.len() + 1];
    for _ in 0..PASSES {
        earlier.iter().for_each(|row| drop(learn(&mut weights, row)));
    }
    let predicted: Vec<(Vec<f64>, usize)> = later.iter().map(|row| (learn(&mut weights, row), row.class)).collect();
    Ok(Model {
        version: VERSION,
        origin: TrainingInfo {
            decisions: decisions.len(),
            window: rows.len(),
            held_out,
            until_ms: latest.last().map_or(0, |last| last.at_ms),
            seed: 0,
        },
        features: names.into_keys().map(str::to_owned).collect(),
        strategies,
        weights: weights.into_iter().map(|row| row.into_iter().map(thousandths).collect()).collect(),
        calibration: calibrated(&predicted),
    })
}

/// A person's decision on a conflict, in the numeric form from which the advisor's classifier learns. Each feature is
/// identified by its index in the weights, and `class` is the resolver that the person chose.
struct TrainingExample {
    features: Vec<(usize, f64)>,
    class: usize,
}

/// Moves the weights a step towards the choice. Returns the scores of the classes before the step.
fn learn(weights: &mut [Vec<f64>], row: &TrainingExample) -> Vec<f64> {
    let scores: Vec<f64> = weights.iter().map(|weights| score(weights, &row.features)).collect();
    let mut shares = scores.clone();
    softmax(&mut shares);
    for (class, (weights, share)) in weights.iter_mut().zip(shares).enumerate() {
        let step = LEARNING_RATE * (if class == row.class { 1.0 } else { 0.0 } - share);
        row.features.iter().for_each(|(at, value)| weights[*at] += step * value);
        weights.last_mut().into_iter().for_each(|bias| *bias += step);
    }
    scores
}

/// Returns the last [`DECISIONS_MAX`] decisions in chronological order. Decisions with the same time are sorted by
/// their text, so that the order of the input does not matter.
fn latest(decisions: &[Decision]) -> Vec<&Decision> {
    let mut sorted: Vec<&Decision> = decisions.iter().collect();
    sorted.sort_by_cached_key(|decision| (decision.at_ms, serde_json::to_string(decision).unwrap_or_default()));
    sorted.split_off(sorted.len().saturating_sub(DECISIONS_MAX))
}

/// The strategies that were chosen often enough, sorted.
fn strategies(decisions: &[&Decision]) -> Result<Vec<Resolver>, TooFew> {
    let mut counts = BTreeMap::<Resolver, usize>::new();
    for decision in decisions {
        *counts.entry(decision.strategy).or_default() += 1;
    }
    let most = counts.values().copied().max().unwrap_or_default();
    counts.retain(|_, count| *count >= OF_A_STRATEGY_MIN);
    if counts.is_empty() { Err(TooFew::OfEachStrategy { most }) } else { Ok(counts.into_keys().collect()) }
}

/// The most frequent features, sorted by name, each with its index.
fn names(cases: &[Vec<Feature>]) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (name, _) in cases.iter().flatten() {
        *counts.entry(name).or_default() += 1;
    }
    let mut often: Vec<(&str, usize)> =
        counts.into_iter().filter(|(_, count)| *count >= FEATURE_OCCURRENCES_MIN).collect();
    often.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    often.truncate(FEATURES_MAX);
    often.sort_unstable();
    often.into_iter().enumerate().map(|(at, (name, _))| (name, at)).collect()
}

/// Rounds to the precision of the model.
fn thousandths(weight: f64) -> i32 {
    (weight * UNIT).round().clamp(f64::from(-WEIGHT_MAX), f64::from(WEIGHT_MAX)) as i32
}

/// The calibration under which the actual choices are most likely, given the predicted scores.
fn calibrated(predicted: &[(Vec<f64>, usize)]) -> Calibration {
    let loss = |calibration: Calibration| -> f64 {
        let loss = |(scores, chosen): &(Vec<f64>, usize)| {
            let mut shares = scores.clone();
            calibration.apply(&mut shares);
            -libm::log(shares[*chosen])
        };
        predicted.iter().map(loss).sum()
    };
    let temperatures = (0..=TEMPERATURES).map(|step| (250.0 * libm::exp2(f64::from(step) / 8.0)) as u32);
    let tried = temperatures.flat_map(|temperature| SLIPS.map(|slips| Calibration { temperature, slips }));
    let best = tried.map(|tried| (loss(tried), tried)).min_by(|a, b| a.0.total_cmp(&b.0));
    best.map_or(Calibration::NONE, |(_, best)| best)
}
