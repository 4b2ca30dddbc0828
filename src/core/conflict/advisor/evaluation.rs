//! Evaluates the advisor's model on people's decisions that it was not trained on: how often it would have given
//! advice, how often that advice would have been right, and how well its confidence is calibrated.

use std::collections::BTreeMap;

pub use folkmoot_base::evaluation::{Bin, Evaluation, OfStrategy, Reliability};

use super::case::Decision;
use super::model::{AbstainReason, Advice, Model};
use crate::crdt::Resolver;

/// Predictions are grouped by confidence into this many bins of equal width.
const BINS: usize = 10;

/// Splits the decisions by time. The earlier part is for training, and the later part is for evaluation. `share` is the
/// relative size of the later part. Decisions with the same time stay together in the earlier part.
pub fn split_by_time(mut decisions: Vec<Decision>, share: f64) -> (Vec<Decision>, Vec<Decision>) {
    decisions.sort_by_key(|decision| decision.at_ms);
    let earlier = decisions.len() - (decisions.len() as f64 * share.clamp(0.0, 1.0)) as usize;
    let last = earlier.checked_sub(1).and_then(|at| decisions.get(at)).map(|decision| decision.at_ms);
    let cut = decisions.partition_point(|decision| last.is_some_and(|last| decision.at_ms <= last));
    let later = decisions.split_off(cut);
    (decisions, later)
}

/// Evaluates the model. Counts only the decisions that are newer than its training data.
pub fn evaluate(model: &Model, decisions: &[Decision]) -> Evaluation {
    let later: Vec<&Decision> = decisions.iter().filter(|d| d.at_ms > model.training_info().until_ms).collect();
    let mut per_strategy = BTreeMap::<Resolver, OfStrategy>::new();
    let mut guesses = Vec::new();
    let mut answered = 0;
    let mut right = 0;
    let mut right_by_frequency = 0;
    for decision in &later {
        per_strategy.entry(decision.strategy).or_default().chosen += 1;
        let advice = model.advise(&decision.case);
        if let Advice::Use { strategy, .. } = advice {
            let hit = strategy == decision.strategy;
            let of = per_strategy.entry(strategy).or_default();
            of.advised += 1;
            of.right += usize::from(hit);
            answered += 1;
            right += usize::from(hit);
            right_by_frequency += usize::from(most_frequent(&decision.case.habit) == Some(decision.strategy));
        }
        guesses.extend(Prediction::of(model, &advice, decision));
    }
    let calibration = reliability(&guesses);
    let not_later = decisions.len() - later.len();
    let decisions = later.len();
    Evaluation { decisions, not_later, answered, right, right_by_frequency, per_strategy, calibration }
}

/// Returns the most frequent choice. In a tie, the first one wins.
fn most_frequent(habit: &BTreeMap<Resolver, f64>) -> Option<Resolver> {
    habit.iter().rev().max_by(|a, b| a.1.total_cmp(b.1)).map(|(strategy, _)| *strategy)
}

/// The model's best guess for one past decision, whether or not the model was confident enough to give it as advice.
struct Prediction {
    confidence: f64,
    right: bool,
    answered: bool,
}

impl Prediction {
    /// Returns `None` for a field that the model does not know, because the model has no confidence there.
    fn of(model: &Model, advice: &Advice, decision: &Decision) -> Option<Self> {
        if matches!(advice, Advice::Abstain(AbstainReason::NeverSeen { .. })) {
            return None;
        }
        let (class, confidence) = model.predict(&decision.case);
        let chosen = model.strategies().binary_search(&decision.strategy).unwrap_or(model.strategies().len());
        Some(Self { confidence, right: class == chosen, answered: matches!(advice, Advice::Use { .. }) })
    }
}

fn reliability(guesses: &[Prediction]) -> Reliability {
    let answered = bins(guesses.iter().filter(|guess| guess.answered));
    let bins = bins(guesses.iter());
    let expected_error_answered = expected_error(&answered);
    let expected_error = expected_error(&bins);
    Reliability { expected_error, expected_error_answered, bins }
}

fn bins<'a>(guesses: impl Iterator<Item = &'a Prediction>) -> Vec<Bin> {
    let mut bins = vec![Bin::default(); BINS];
    for guess in guesses {
        let bin = &mut bins[((guess.confidence * BINS as f64) as usize).min(BINS - 1)];
        bin.decisions += 1;
        bin.right += usize::from(guess.right);
        bin.confidence += guess.confidence;
    }
    for bin in bins.iter_mut().filter(|bin| bin.decisions > 0) {
        bin.confidence /= bin.decisions as f64;
    }
    bins
}

fn expected_error(bins: &[Bin]) -> f64 {
    let all: usize = bins.iter().map(|bin| bin.decisions).sum();
    let gap = |bin: &Bin| (bin.confidence * bin.decisions as f64 - bin.right as f64).abs();
    bins.iter().map(gap).sum::<f64>() / all.max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::super::simulated::{self, BY_FIELD};
    use super::super::train;
    use super::*;

    #[test]
    fn only_decisions_later_than_the_training_count() {
        let decisions = simulated::decisions(BY_FIELD, 400, 0.05, 3);
        let (earlier, later) = split_by_time(decisions.clone(), 0.25);
        assert_eq!((earlier.len(), later.len()), (300, 100));
        let model = train(&earlier).unwrap();
        let evaluation = evaluate(&model, &decisions);
        assert_eq!((evaluation.decisions, evaluation.not_later), (100, 300));
        assert_eq!(Evaluation { not_later: 0, ..evaluation }, evaluate(&model, &later));
    }

    #[test]
    fn a_split_keeps_decisions_with_the_same_time_together() {
        let mut decisions = simulated::decisions(BY_FIELD, 10, 0.0, 3);
        decisions[5..9].iter_mut().for_each(|decision| decision.at_ms = 7);
        decisions[..5].iter_mut().for_each(|decision| decision.at_ms = 1);
        let (earlier, later) = split_by_time(decisions, 0.4);
        assert_eq!((earlier.len(), later.len()), (9, 1));
        assert_eq!(split_by_time(Vec::new(), 0.4), (vec![], vec![]));
    }

    #[test]
    fn the_expected_error_is_the_gap_between_confidence_and_accuracy() {
        let guess = |confidence, right| Prediction { confidence, right, answered: confidence >= 0.8 };
        let samples = [guess(0.95, true), guess(0.95, false), guess(0.55, true), guess(0.55, true)];
        let seen = reliability(&samples);
        // At 0.95, one of the two predictions is right. At 0.55, both are.
        assert!((seen.expected_error - (0.45 * 2.0 + 0.45 * 2.0) / 4.0).abs() < 1e-9, "{seen:?}");
        assert!((seen.expected_error_answered - 0.45).abs() < 1e-9, "{seen:?}");
        assert_eq!(seen.bins[9].decisions, 2);
    }
}
