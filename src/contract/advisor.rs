//! `/v1/advisor`: the advisor learns from earlier decisions, and suggests how to resolve conflicts.

use std::collections::BTreeMap;

use folkmoot_base::advisor::Case;
use folkmoot_base::evaluation::{Contribution, Evaluation, Explanation};
use folkmoot_base::resolver::Resolver;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Receipt;

/// The advisor of a node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Advisor {
    /// True if the advisor gives advice.
    pub on: bool,
    /// The reason why the advisor is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// The number of recorded decisions.
    pub decisions: usize,
    /// The lowest confidence at which it answers, from 0 to 1.
    pub answers_from: f64,
    /// The model in use, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub model: Option<AdvisorModel>,
    /// The rating of a model that was trained on the earlier decisions and tested on the later ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evaluation: Option<AdvisorRating>,
    /// The rating of the active model. It covers the decisions that were made after the model was trained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<AdvisorRating>,
}

/// The active model.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorModel {
    /// Grows with each training.
    pub version: u64,
    /// The time of the training, in milliseconds since the Unix epoch.
    pub trained_ms: u64,
    /// Who started the training.
    pub by: String,
    /// The number of decisions that the training had.
    pub decisions: usize,
    /// How many of them the model learned from.
    pub learned_from: usize,
    /// How many of them were kept back to measure the accuracy.
    pub held_out: usize,
    /// The resolvers that the model can suggest.
    pub strategies: Vec<String>,
    /// For each field, the fraction of earlier decisions that chose each strategy.
    pub habits: BTreeMap<String, BTreeMap<String, f64>>,
}

/// The accuracy of the advice, measured on decisions that were not used for training. The fields `decisions`,
/// `answered` and `right` are counts.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorRating {
    /// The share of the decisions that got advice, from 0 to 1.
    #[schemars(range(min = 0, max = 1))]
    pub coverage: f64,
    /// The fraction of answers that were correct. Null if the advisor gave no answers.
    pub accuracy: Option<f64>,
    /// The detailed results.
    #[serde(flatten)]
    #[schemars(with = "Map<String, Value>")]
    pub evaluation: Evaluation,
}

impl From<Evaluation> for AdvisorRating {
    fn from(evaluation: Evaluation) -> Self {
        Self { coverage: evaluation.coverage(), accuracy: evaluation.accuracy(), evaluation }
    }
}

/// The result of a training.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorTrained {
    /// The new model.
    pub model: AdvisorModel,
    /// Confirms the write.
    pub receipt: Receipt,
}

/// Asks the advisor about a conflict.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AdvisorQuestion {
    /// The id of a conflict.
    pub conflict: String,
}

/// The advice on a conflict, and the reasons.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorExplanation {
    /// The strategy. Null if the advisor abstains.
    pub advice: Option<String>,
    /// The estimated probability that the strategy is right, from 0 to 1.
    pub confidence: f64,
    /// The reason for abstaining.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abstains: Option<String>,
    /// The version of the model that answered.
    pub version: u64,
    /// The reasons for the answer.
    pub explanation: AdvisorVoices,
    /// The conflict as the model sees it.
    #[schemars(with = "Map<String, Value>")]
    pub case: Case,
}

/// The advisor compares the two best strategies. These lists show the features for and against its
/// choice. The strongest feature comes first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorVoices {
    /// The best strategy, even if its confidence is too low for advice.
    #[schemars(with = "Option<String>")]
    pub nearest: Option<Resolver>,
    /// The estimated probability that the strategy is right, from 0 to 1.
    pub confidence: f64,
    /// The second best strategy.
    #[schemars(with = "Option<String>")]
    pub rather_than: Option<Resolver>,
    /// The features that favour the best strategy.
    pub for_it: Vec<AdvisorVoice>,
    /// The features that favour the second best strategy.
    pub against_it: Vec<AdvisorVoice>,
}

/// The influence of one feature on the advice.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorVoice {
    /// The name of a property of the conflict.
    pub feature: String,
    /// The value of the feature in this conflict.
    pub value: f64,
    /// How strongly the feature affects the choice.
    pub weight: f64,
}

impl From<Explanation> for AdvisorVoices {
    fn from(explanation: Explanation) -> Self {
        let Explanation { nearest, confidence, rather_than, for_it, against_it } = explanation;
        let voice = |Contribution { feature, value, weight }| AdvisorVoice { feature, value, weight };
        Self {
            nearest,
            confidence,
            rather_than,
            for_it: for_it.into_iter().map(voice).collect(),
            against_it: against_it.into_iter().map(voice).collect(),
        }
    }
}
