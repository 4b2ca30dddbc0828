//! How well the advisor works, and why it gives an advice.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::resolver::Resolver;

/// The result of an evaluation. All shares and confidences are between 0 and 1.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Evaluation {
    /// The number of evaluated decisions.
    pub decisions: usize,
    /// The number of decisions that were skipped because they are not newer than the training data.
    pub not_later: usize,
    /// The number of decisions for which the model gave advice.
    pub answered: usize,
    /// How many of these answers matched the decision.
    pub right: usize,
    /// The number of correct predictions of a simple baseline, which always suggests the most frequent earlier choice
    /// on the field. Decisions without advice from the model are left out.
    pub right_by_frequency: usize,
    /// The results for each resolver.
    pub per_strategy: BTreeMap<Resolver, OfStrategy>,
    /// How well the confidence predicts the accuracy.
    pub calibration: Reliability,
}

/// The results for one strategy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OfStrategy {
    /// How often people chose this strategy.
    pub chosen: usize,
    /// How often the model advised this strategy.
    pub advised: usize,
    /// How often the model advised this strategy and people also chose it.
    pub right: usize,
}

/// How well the confidence matches the share of correct predictions. It covers all decisions on fields that the model
/// knows, even if the model gave no advice.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Reliability {
    /// Expected calibration error: the mean gap between the confidence and the share of correct predictions. The mean
    /// is taken over ten bins (Naeini, Cooper and Hauskrecht, 2015).
    pub expected_error: f64,
    /// Like `expected_error`, but only for the decisions for which the model gave advice.
    pub expected_error_answered: f64,
    /// The results, grouped by confidence.
    pub bins: Vec<Bin>,
}

/// The predictions with a similar confidence.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Bin {
    /// The number of predictions.
    pub decisions: usize,
    /// The number of correct predictions.
    pub right: usize,
    /// The mean confidence.
    pub confidence: f64,
}

impl Evaluation {
    /// The share of answers that are right. `None` if there is no answer.
    pub fn accuracy(&self) -> Option<f64> {
        (self.answered > 0).then(|| self.right as f64 / self.answered as f64)
    }

    /// The accuracy of the baseline. Decisions without advice from the model are left out.
    pub fn accuracy_by_frequency(&self) -> Option<f64> {
        (self.answered > 0).then(|| self.right_by_frequency as f64 / self.answered as f64)
    }

    /// The share of decisions for which the model gave advice.
    pub fn coverage(&self) -> f64 {
        self.answered as f64 / self.decisions.max(1) as f64
    }
}

/// The explanation is exact, not an estimate: the model adds up one term for each feature, and the explanation lists
/// the largest terms.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Explanation {
    /// The likeliest strategy. `None` stands for all strategies that were chosen too rarely to be learned.
    pub nearest: Option<Resolver>,
    /// The estimated probability that the strategy is right, from 0 to 1.
    pub confidence: f64,
    /// The second likeliest strategy. The listed features show why the model prefers `nearest`.
    pub rather_than: Option<Resolver>,
    /// The features that favour `nearest`, sorted by descending weight.
    pub for_it: Vec<Contribution>,
    /// The features that favour the second best strategy.
    pub against_it: Vec<Contribution>,
}

/// A feature of the case, and its influence on the decision.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Contribution {
    /// The name of a property of the conflict.
    pub feature: String,
    /// The value of the feature in this case.
    pub value: f64,
    /// How much this feature adds to the lead of the likeliest strategy. A total lead of 1 makes that
    /// strategy 2.7 times as likely as the second, before the temperature is applied.
    pub weight: f64,
}
