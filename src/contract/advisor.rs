//! `/v1/advisor`: the advisor learns from earlier decisions, and suggests how to resolve conflicts.

use std::collections::BTreeMap;

use folkmoot_core::conflict::advisor::{Case, Contribution, Evaluation, Explanation, TrainedModel};
use folkmoot_core::crdt::Resolver;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::Receipt;

/// The advisor of a node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Advisor {
    pub on: bool,
    /// The reason why the advisor is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
    /// The number of recorded decisions.
    pub decisions: usize,
    pub answers_from: f64,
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
    pub version: u64,
    pub trained_ms: u64,
    pub by: String,
    pub decisions: usize,
    pub learned_from: usize,
    pub held_out: usize,
    pub strategies: Vec<String>,
    /// For each field, the fraction of earlier decisions that chose each strategy.
    pub habits: BTreeMap<String, BTreeMap<String, f64>>,
}

/// The accuracy of the advice, measured on decisions that were not used for training. The fields `decisions`,
/// `answered` and `right` are counts.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorRating {
    #[schemars(range(min = 0, max = 1))]
    pub coverage: f64,
    /// The fraction of answers that were correct. Null if the advisor gave no answers.
    pub accuracy: Option<f64>,
    #[serde(flatten)]
    #[schemars(with = "Map<String, Value>")]
    pub evaluation: Evaluation,
}

impl From<Evaluation> for AdvisorRating {
    fn from(evaluation: Evaluation) -> Self {
        Self { coverage: evaluation.coverage(), accuracy: evaluation.accuracy(), evaluation }
    }
}

impl From<&TrainedModel> for AdvisorModel {
    fn from(trained_model: &TrainedModel) -> Self {
        let origin = trained_model.model.origin();
        let shares = |of: &BTreeMap<Resolver, f64>| of.iter().map(|(name, share)| (name.to_string(), *share)).collect();
        Self {
            version: trained_model.version,
            trained_ms: trained_model.trained_ms,
            by: trained_model.by.clone(),
            decisions: origin.decisions,
            learned_from: origin.window,
            held_out: origin.held_out,
            strategies: trained_model.model.strategies().iter().map(Resolver::to_string).collect(),
            habits: trained_model.habits.iter().map(|(field, of)| (field.clone(), shares(of))).collect(),
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorTrained {
    pub model: AdvisorModel,
    pub receipt: Receipt,
}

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
    pub confidence: f64,
    /// The reason for abstaining.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub abstains: Option<String>,
    pub version: u64,
    pub explanation: AdvisorVoices,
    #[schemars(with = "Map<String, Value>")]
    pub case: Case,
}

/// The advisor compares the two best strategies. These lists show the features for and against its
/// choice. The strongest feature comes first.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorVoices {
    #[schemars(with = "Option<String>")]
    pub nearest: Option<Resolver>,
    pub confidence: f64,
    #[schemars(with = "Option<String>")]
    pub rather_than: Option<Resolver>,
    pub for_it: Vec<AdvisorVoice>,
    pub against_it: Vec<AdvisorVoice>,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct AdvisorVoice {
    pub feature: String,
    pub value: f64,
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
