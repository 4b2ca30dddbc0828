//! The advisor's active model, in the form in which it is replicated: as JSON in the document `advisor/model`, which is
//! the same on every node.
//!
//! One input of the model is the *habit* of the person who last resolved a conflict of the field: how often they chose
//! each resolver. All nodes read this habit from the document, so nodes with equal clocks get the same advice.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::case::{Case, FIELD_BYTES_MAX};
use super::evaluation::Evaluation;
use super::habit::Habits;
use super::model::{FEATURES_MAX, MODEL_BYTES_MAX, Model, ModelParseError};
use crate::crdt::Resolver;

/// The maximum size of a [`TrainedModel`] as JSON. The text contains a model, the habits for at most 512 fields, and
/// some kilobytes of evaluation. A habit has up to 13 shares and takes 800 bytes with its field's name. The text fits
/// into one register, whose limit is 1 MiB.
pub const TRAINED_MODEL_BYTES_MAX: usize = 3 * MODEL_BYTES_MAX;

/// The advisor's model as the cluster stores it: the weights, people's earlier choices on each field, and the facts
/// about the training.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct TrainedModel {
    /// Grows by one with every training.
    pub version: u64,
    /// The time of the training, in milliseconds since the Unix epoch.
    pub trained_ms: u64,
    /// Who started the training.
    pub by: String,
    /// The learned weights.
    pub model: Model,
    /// The result of [`Habits::recent_shares`] at the time of training, for each field that the model knows. The key is
    /// `collection.field`.
    pub habits: BTreeMap<String, BTreeMap<Resolver, f64>>,
    /// The evaluation of another model, which was trained on the earlier decisions only and tested on the later ones.
    pub evaluation: Option<Evaluation>,
}

impl TrainedModel {
    /// Keeps only the habits of the fields that `model` knows. The model abstains on all other fields. `places`
    /// contains pairs of a collection and a field name.
    pub fn new<'a>(
        version: u64,
        trained_ms: u64,
        by: &str,
        model: Model,
        habits: &Habits,
        places: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        let known = |(collection, field): &(&str, &str)| model.has_feature(&format!("field={collection}.{field}"));
        let habit = |(collection, field): (&str, &str)| {
            (format!("{collection}.{field}"), habits.recent_shares(collection, field))
        };
        let habits = places.into_iter().filter(known).map(habit).collect();
        Self { version, trained_ms, by: by.to_owned(), model, habits, evaluation: None }
    }

    /// Parses and checks the JSON text that is stored in the document `advisor/model`.
    pub fn parse(text: &str) -> Result<Self, ModelParseError> {
        if text.len() > TRAINED_MODEL_BYTES_MAX {
            return Err(ModelParseError::Long(text.len()));
        }
        let trained_model: Self =
            serde_json::from_str(text).map_err(|error| ModelParseError::Shape(error.to_string()))?;
        let shares = trained_model.habits.values().flat_map(BTreeMap::values).all(|share| (0.0..=1.0).contains(share));
        trained_model.model.check().map_err(|what| ModelParseError::Shape(what.to_owned()))?;
        match (shares, trained_model.habits.len() <= FEATURES_MAX, trained_model.by.len() <= FIELD_BYTES_MAX) {
            (true, true, true) => Ok(trained_model),
            (false, ..) => Err(ModelParseError::Shape("a habit is not a number from 0 to 1".to_owned())),
            (_, false, _) => Err(ModelParseError::Shape("it has too many habits".to_owned())),
            (.., false) => Err(ModelParseError::Shape("its `by` is too long".to_owned())),
        }
    }

    /// The share of each strategy in earlier decisions about the field of this case.
    pub fn habit(&self, case: &Case) -> BTreeMap<Resolver, f64> {
        self.habits.get(&case.place()).cloned().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::super::simulated::{self, BY_FIELD};
    use super::super::train;
    use super::*;

    fn trained_model() -> TrainedModel {
        let decisions = simulated::decisions(BY_FIELD, 200, 0.0, 1);
        let model = train(&decisions).unwrap();
        let mut habits = Habits::default();
        habits.record("vms", "memory_mb", "ann", Resolver::Max);
        habits.record("nobody", "asked", "ann", Resolver::Max);
        TrainedModel::new(3, 5, "ann", model, &habits, [("vms", "memory_mb"), ("nobody", "asked")])
    }

    #[test]
    fn a_model_round_trips_and_keeps_only_the_habits_of_known_fields() {
        let trained_model = trained_model();
        let text = serde_json::to_string(&trained_model).unwrap();
        assert_eq!(TrainedModel::parse(&text), Ok(trained_model.clone()));
        assert_eq!(trained_model.habits.keys().collect::<Vec<_>>(), ["vms.memory_mb"]);
        assert_eq!(trained_model.habit(&simulated::case()), BTreeMap::from([(Resolver::Max, 1.0)]));
    }

    #[test]
    fn an_invalid_model_text_is_refused() {
        let error_of = |spoil: fn(&mut serde_json::Value)| {
            let mut json = serde_json::to_value(trained_model()).unwrap();
            spoil(&mut json);
            TrainedModel::parse(&json.to_string()).unwrap_err().to_string()
        };
        assert!(error_of(|json| json["model"]["weights"] = serde_json::json!([])).contains("weights"));
        assert!(error_of(|json| json["habits"]["vms.memory_mb"]["max"] = 7.into()).contains("number from 0 to 1"));
        assert!(error_of(|json| json["by"] = "x".repeat(500).into()).contains("too long"));
        assert!(matches!(TrainedModel::parse(&" ".repeat(TRAINED_MODEL_BYTES_MAX + 1)), Err(ModelParseError::Long(_))));
    }
}
