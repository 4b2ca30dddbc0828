//! The advisor's classifier, which predicts the resolver that people would choose for a conflict. It is a softmax
//! regression with an integer weight for each named feature and resolver, and it abstains unless it is confident
//! enough.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::case::{Case, STRATEGIES};
use super::features::{features, field_feature};
use super::trained_model::TRAINED_MODEL_BYTES_MAX;
use crate::crdt::Resolver;

/// With less confidence than this, the model gives no advice.
pub const ANSWER_FROM: f64 = 0.8;
/// The version of the JSON format. A model of another version is refused and must be trained again.
pub const VERSION: u32 = 1;
/// The maximum size of a model as JSON.
pub const MODEL_BYTES_MAX: usize = 256 * 1024;
/// The maximum number of features in a model. A feature takes up to 205 bytes for its name, and up to 8 bytes for each
/// of its 14 weights. All features together take at most 162 KB. So a trained model always fits into
/// [`MODEL_BYTES_MAX`], unless its names consist of characters that JSON escapes.
pub const FEATURES_MAX: usize = 512;
/// Weights and the temperature are kept in thousandths.
pub const UNIT: f64 = 1000.0;
/// The largest weight, in thousandths. With this limit, the sum for any possible case stays within the integers that an
/// f64 represents exactly.
pub const WEIGHT_MAX: i32 = 999_999;

/// The advisor's trained classifier: the weights with which it predicts the resolver that people would choose for a
/// conflict. A model comes from [`super::train`], or from a checked [`TrainedModel`](super::TrainedModel) of another
/// node.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Model {
    pub(super) version: u32,
    pub(super) origin: TrainingInfo,
    /// Sorted, without duplicates.
    pub(super) features: Vec<String>,
    pub(super) strategies: Vec<Resolver>,
    /// There is one row for each entry of `strategies`. An extra row at the end stands for all other strategies. A row
    /// has a weight for each feature, then the bias.
    pub(super) weights: Vec<Vec<i32>>,
    pub(super) calibration: Calibration,
}

/// Two parameters that turn the model's raw scores into probabilities, fitted so that its confidence matches how often
/// it is right. Both are in thousandths.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Calibration {
    /// Scores are divided by the temperature. A value above 1 means that the uncalibrated model was overconfident.
    pub temperature: u32,
    /// The share of *slips*: decisions that the features cannot explain, such as mistakes.
    pub slips: u32,
}

/// Facts about the training data of a model: how many decisions it learned from, and the time of the last one.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrainingInfo {
    /// The total number of decisions that were passed to `train`.
    pub decisions: usize,
    /// The number of decisions that training used. It uses the newest ones.
    pub window: usize,
    /// The number of decisions that were used to calibrate the confidence. The model predicted each of them before it
    /// learned from it.
    pub held_out: usize,
    /// The time of the last decision. A fair evaluation looks at later ones only.
    pub until_ms: u64,
    /// Always 0, because training draws no random numbers.
    pub seed: u64,
}

/// The reason why a stored JSON text cannot be loaded as the advisor's model by this version of Folkmoot.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ModelParseError {
    /// The model has this many bytes, which is above the limit.
    #[error("the model has {0} bytes, more than the {TRAINED_MODEL_BYTES_MAX} allowed: train again")]
    Long(usize),
    /// The data does not have the form of a model.
    #[error("it is not a valid model of version {VERSION}: {0}; train again")]
    Shape(String),
}

/// The answer of the advisor's classifier to one conflict: the resolver that people would probably choose, or the
/// reason why it makes no suggestion.
#[derive(Clone, PartialEq, Debug)]
pub enum Advice {
    /// The model suggests a resolver.
    Use {
        /// Its choice.
        strategy: Resolver,
        /// The estimated probability that it is right, from 0 to 1.
        confidence: f64,
    },
    /// The model gives no advice, for this reason.
    Abstain(AbstainReason),
}

/// The reason why the advisor abstains from suggesting a resolver for a conflict.
#[derive(Clone, PartialEq, Debug)]
pub enum AbstainReason {
    /// The training data had too few decisions on this field.
    NeverSeen {
        /// The collection and the field of the conflict.
        place: String,
    },
    /// The model predicts one of the strategies that were chosen too rarely to be learned.
    Rare {
        /// The confidence of the best strategy, from 0 to 1.
        confidence: f64,
    },
    /// No strategy is likely enough.
    Unsure {
        /// The best strategy.
        nearest: Resolver,
        /// The confidence of the best strategy, from 0 to 1.
        confidence: f64,
    },
}

impl fmt::Display for AbstainReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AbstainReason::NeverSeen { place } => write!(f, "too few decisions on `{place}` to learn from"),
            AbstainReason::Rare { .. } => f.write_str("this looks like a case for a strategy that was rarely chosen"),
            AbstainReason::Unsure { nearest, confidence } => {
                let sure = confidence * 100.0;
                let need = ANSWER_FROM * 100.0;
                write!(f, "the best guess is `{nearest}`, with a confidence of {sure:.0} %, but {need:.0} % are needed")
            }
        }
    }
}

impl Model {
    /// The model as it is stored.
    pub fn to_json(&self) -> String {
        // The model contains only strings, integers, lists and structs. Serializing them cannot fail.
        serde_json::to_string(self).unwrap_or_default()
    }

    pub(super) fn check(&self) -> Result<(), &'static str> {
        let sound = [
            (self.version == VERSION, "it has a different version"),
            (self.features.len() <= FEATURES_MAX, "it has too many features"),
            (self.features.is_sorted_by(|a, b| a < b), "its features are not in order"),
            (self.strategies.is_sorted_by(|a, b| a < b), "its strategies are not in order"),
            (!self.strategies.is_empty(), "it names no strategy"),
            (self.strategies.iter().all(|named| STRATEGIES.contains(named)), "it names an unknown strategy"),
            (self.weights.len() == self.strategies.len() + 1, "it has too few or too many rows of weights"),
            (self.weights.iter().all(|row| row.len() == self.features.len() + 1), "a row has the wrong length"),
            (self.weights.iter().flatten().all(|w| (-WEIGHT_MAX..=WEIGHT_MAX).contains(w)), "a weight is too large"),
            ((1..=WEIGHT_MAX as u32).contains(&self.calibration.temperature), "its temperature is out of bounds"),
            (self.calibration.slips <= UNIT as u32, "its share of unexplained decisions is above 100 %"),
        ];
        sound.iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, what)| Err(what))
    }

    /// Returns the strategy that people would likely choose, if the model is confident enough.
    pub fn advise(&self, case: &Case) -> Advice {
        if !self.has_feature(&field_feature(case)) {
            return Advice::Abstain(AbstainReason::NeverSeen { place: case.place() });
        }
        let (class, confidence) = self.predict(case);
        match self.strategies.get(class) {
            None => Advice::Abstain(AbstainReason::Rare { confidence }),
            Some(&nearest) if confidence < ANSWER_FROM => {
                Advice::Abstain(AbstainReason::Unsure { nearest, confidence })
            }
            Some(&strategy) => Advice::Use { strategy, confidence },
        }
    }

    /// The facts about the data from which the model learned.
    pub fn training_info(&self) -> &TrainingInfo {
        &self.origin
    }

    /// Strategies that were chosen often enough to be learned.
    pub fn strategies(&self) -> &[Resolver] {
        &self.strategies
    }

    /// Returns the likeliest class and its confidence. In a tie, the first class wins. The class after the last
    /// strategy stands for all other strategies.
    pub(super) fn predict(&self, case: &Case) -> (usize, f64) {
        let shares = self.confidences(case);
        let first = (0, shares.first().copied().unwrap_or_default());
        shares.into_iter().enumerate().fold(first, |best, next| if next.1 > best.1 { next } else { best })
    }

    fn confidences(&self, case: &Case) -> Vec<f64> {
        let features = self.known_features(case);
        let mut shares: Vec<f64> = self.weights.iter().map(|row| score(row, &features) / UNIT).collect();
        self.calibration.apply(&mut shares);
        // The number of held-out decisions limits the confidence.
        let cap = confidence_limit(self.origin.held_out);
        shares.iter_mut().for_each(|share| *share = share.min(cap));
        shares
    }

    /// The features of the case that this model knows, each with its index in the rows of weights.
    pub(super) fn known_features(&self, case: &Case) -> Vec<(usize, f64)> {
        features(case).iter().filter_map(|(name, value)| Some((self.index(name)?, *value))).collect()
    }

    pub(super) fn has_feature(&self, feature: &str) -> bool {
        self.index(feature).is_some()
    }

    fn index(&self, feature: &str) -> Option<usize> {
        self.features.binary_search_by(|known| known.as_str().cmp(feature)).ok()
    }
}

impl Calibration {
    /// Leaves the confidences unchanged.
    pub const NONE: Self = Self { temperature: UNIT as u32, slips: 0 };

    /// Turns the scores of the classes into shares that add up to 1. It assumes that a slip picks each strategy with
    /// the same probability.
    pub(super) fn apply(self, scores: &mut [f64]) {
        let temperature = f64::from(self.temperature) / UNIT;
        scores.iter_mut().for_each(|score| *score /= temperature);
        softmax(scores);
        let slips = f64::from(self.slips) / UNIT;
        let rest = scores.len().saturating_sub(1);
        for (class, share) in scores.iter_mut().enumerate() {
            // The last class stands for every strategy that has no class of its own.
            let strategies = if class == rest { STRATEGIES.len().saturating_sub(rest) } else { 1 };
            *share = (1.0 - slips) * *share + slips * strategies as f64 / STRATEGIES.len() as f64;
        }
    }
}

/// The highest confidence that `held_out` correct predictions can justify, by Laplace's rule of succession.
fn confidence_limit(held_out: usize) -> f64 {
    (held_out as f64 + 1.0) / (held_out as f64 + 2.0)
}

/// The sum of each feature times its weight, plus the bias at the end of the row.
pub(super) fn score<W: Copy + Into<f64>>(row: &[W], features: &[(usize, f64)]) -> f64 {
    let bias = row.last().map_or(0.0, |bias| (*bias).into());
    let weighed = |(at, value): &(usize, f64)| {
        let weight: f64 = row[*at].into();
        weight * value
    };
    features.iter().map(weighed).fold(bias, |sum, term| sum + term)
}

/// Turns scores into shares that add up to 1. The exponential is computed in software, so that every machine gets the
/// same bits.
pub(super) fn softmax(scores: &mut [f64]) {
    let highest = scores.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let mut sum = 0.0;
    for score in scores.iter_mut() {
        *score = libm::exp(*score - highest);
        sum += *score;
    }
    scores.iter_mut().for_each(|share| *share /= sum);
}

#[cfg(test)]
mod tests {
    use super::super::simulated;
    use super::*;

    /// A model with one field, one more feature, and two strategies.
    fn model() -> Model {
        Model {
            version: VERSION,
            origin: TrainingInfo { decisions: 100, window: 100, held_out: 98, until_ms: 0, seed: 0 },
            features: vec![field_feature(&simulated::case()), "kind=number".into()],
            strategies: vec![Resolver::LastWriter, Resolver::Max],
            weights: vec![vec![500, -900, 0], vec![0, 2500, -100], vec![0, 0, -2000]],
            calibration: Calibration { temperature: 900, slips: 20 },
        }
    }

    #[test]
    fn every_machine_computes_the_same_bits() {
        let confidences: Vec<u64> = model().confidences(&simulated::case()).iter().map(|c| c.to_bits()).collect();
        // `BITS` was computed on one machine. If the test fails on another machine, nodes can disagree on advice.
        assert_eq!(confidences, BITS);
    }

    const BITS: [u64; 3] = [4586363183798621888, 4606579166039443562, 4582556584221132037];

    #[test]
    fn an_invalid_model_is_refused() {
        let spoilt: [fn(&mut Model); 10] = [
            |model| model.version = 2,
            |model| model.features.reverse(),
            |model| model.strategies.clear(),
            |model| model.weights.truncate(2),
            |model| model.weights[1].truncate(1),
            |model| model.weights[0][0] = i32::MIN,
            |model| model.calibration.temperature = 0,
            |model| model.calibration.slips = 1001,
            |model| model.strategies.swap(0, 1),
            |model| model.strategies[1] = Resolver::Advisor,
        ];
        for (at, spoil) in spoilt.iter().enumerate() {
            let mut model = model();
            spoil(&mut model);
            assert!(model.check().is_err(), "{at}");
        }
        assert_eq!(model().check(), Ok(()));
    }

    #[test]
    fn the_model_abstains_on_low_confidence_unknown_fields_and_rare_strategies() {
        let case = simulated::case();
        assert!(matches!(model().advise(&case), Advice::Use { strategy: Resolver::Max, .. }));
        let unsure = Model { calibration: Calibration { temperature: 9000, slips: 0 }, ..model() };
        let Advice::Abstain(why) = unsure.advise(&case) else { panic!("{unsure:?}") };
        assert!(why.to_string().contains("80 % are needed"), "{why}");
        let elsewhere = Case { field: "another".into(), ..case.clone() };
        assert!(matches!(model().advise(&elsewhere), Advice::Abstain(AbstainReason::NeverSeen { .. })));
        let mut rare = model();
        rare.weights[2][2] = 9000;
        assert!(matches!(rare.advise(&case), Advice::Abstain(AbstainReason::Rare { .. })));
    }

    #[test]
    fn the_number_of_held_out_decisions_limits_the_confidence() {
        let mut model = model();
        model.weights[1][2] = 99_000;
        model.calibration.slips = 0;
        for (held_out, most) in [(0, 0.5), (3, 0.8), (98, 0.99)] {
            model.origin.held_out = held_out;
            assert_eq!(model.predict(&simulated::case()), (1, most));
        }
    }
}
