//! Trains the advisor, and asks it about conflicts. The advisor is a model that learns from *decisions*, the records of
//! how people resolved earlier conflicts, and recommends a resolver for a new conflict.
//!
//! Training reads all stored decisions. It runs for up to a few seconds on its own thread, and writes the model to the
//! document `advisor/model`. All nodes use this model; the engine reads it (`engine/schemas.rs`). Once there is a
//! model, the cluster retrains it as decisions arrive.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::{AdvisorExplanation, AdvisorModel, AdvisorRating};
use folkmoot_core::conflict::advice::{advisor_case_with_habit, contested_register};
use folkmoot_core::conflict::advisor::model::{ANSWER_FROM, MODEL_BYTES_MAX};
use folkmoot_core::conflict::advisor::trained_model::TRAINED_MODEL_BYTES_MAX;
use folkmoot_core::conflict::advisor::training::{DECISIONS_MAX, DECISIONS_MIN};
use folkmoot_core::conflict::advisor::{
    Advice, Evaluation, Habits, TooFew, TrainedModel, evaluate, explain, split_by_time, train,
};
use folkmoot_core::conflict::decisions::{RecordedDecision, to_training_data};
use folkmoot_core::conflict::resolver::CompiledSettings;
use folkmoot_core::crdt::Resolver;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, AddressError};
use folkmoot_core::engine::conflicts::OUTCOME;
use folkmoot_core::engine::schemas::{ADVISOR, ADVISOR_MODEL, DEFINITION};
use futures::StreamExt;
use serde_json::{Map, Value as Json, json};

use super::conflicts::COLLECTION;
use super::write::{DocumentWrite, Durability, Receipt, WriteBody, WriteError};
use crate::data::DataNode;
use folkmoot_fleet::upkeep::sweep::stagger_rank;

/// The maximum number of decision documents to read. Each takes about 20 µs, so all of them take two seconds.
const DOCUMENTS_MAX: usize = 100_000;
/// The fraction of the decisions that is used to test a model. The latest decisions are the test data, and the earlier
/// ones are the training data.
const TEST_FRACTION: f64 = 0.3;
/// After a decision, the first member waits this long for further ones. Each further member waits this much longer, and
/// trains only if the model is still out of date.
const RETRAIN_AFTER: Duration = Duration::from_secs(5);
const RANK_MAX: u64 = 3;
/// A node rests this many times as long as it has trained. So retraining takes at most 5 % of a core.
const REST_FACTOR: u32 = 19;

/// The reason why the [`Advisor`], which recommends resolvers for conflicts, was not trained or gave no answer.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdvisorError {
    /// There are too few decisions to learn from.
    #[error("{0}; nothing was changed")]
    TooFew(#[from] TooFew),
    /// There is no model yet.
    #[error(
        "there is no model yet. When there are enough decisions, train one with `folkmoot conflicts advisor train`"
    )]
    Off,
    /// No current conflict has this id.
    #[error("there is no conflict {0}: it may have been resolved")]
    NoConflict(String),
    /// This conflict is a violated rule, and has no values to choose from.
    #[error("{0} is a violated rule: the advisor only knows conflicts between values")]
    OfRule(String),
    /// Another training is running on this node.
    #[error("another training is running on this node: wait until it ends")]
    Busy,
    /// The model has this many bytes, which is above the limit.
    #[error("the model has {0} bytes, more than a model may have: shorten the names of fields")]
    Large(usize),
    /// The work ended without a result. This is a bug.
    #[error("the training ended without a result: this is a bug")]
    Lost,
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// Learns from the conflicts that people have resolved, and recommends resolvers.
#[derive(Clone, Debug)]
pub struct Advisor {
    pub(super) node: DataNode,
}

/// A mutex that is held while this node trains the advisor on request, so that a second request is refused.
#[derive(Debug, Default)]
pub(crate) struct TrainingLock(tokio::sync::Mutex<()>);

impl Advisor {
    /// The active model, and how well it predicts the decisions of people.
    pub async fn status(&self) -> Result<folkmoot_contract::Advisor, AdvisorError> {
        self.node.check_has_data().map_err(WriteError::from)?;
        let node = self.node.clone();
        tokio::task::spawn_blocking(move || node.advisor().read_status()).await.map_err(|_| AdvisorError::Lost)
    }

    /// Trains a model on all stored decisions, and activates it on all nodes.
    pub async fn train(&self, by: &str, durability: Durability) -> Result<(AdvisorModel, Receipt), AdvisorError> {
        let _alone = self.node.state.training.0.try_lock().map_err(|_| AdvisorError::Busy)?;
        let advisor = self.clone();
        let by = by.to_owned();
        let trained = tokio::task::spawn_blocking(move || advisor.train_model(&by, advisor.decisions().1))
            .await
            .map_err(|_| AdvisorError::Lost)?;
        self.activate(trained?, durability).await
    }

    /// Trains again if there is a model, and the decisions have changed since its training.
    async fn retrain(&self) -> Result<(), AdvisorError> {
        let Some(old) = self.model() else { return Ok(()) };
        let advisor = self.clone();
        let learned = (old.model.training_info().decisions, old.model.training_info().until_ms);
        let train_if_due = move || {
            let (_, recorded) = advisor.decisions();
            let present = (recorded.len(), recorded.first().map_or(0, |latest| latest.at_ms));
            (present != learned).then(|| advisor.train_model(advisor.node.name(), recorded)).transpose()
        };
        let trained = tokio::task::spawn_blocking(train_if_due).await.map_err(|_| AdvisorError::Lost)??;
        // Meanwhile, somebody may have trained the advisor, or switched it off.
        if let Some(trained) = trained.filter(|_| self.model().is_some_and(|model| model.version == old.version)) {
            self.activate(trained, Durability::Memory).await?;
        }
        Ok(())
    }

    fn model(&self) -> Option<Arc<TrainedModel>> {
        self.node.inner.replica.read().schemas().advisor().cloned()
    }

    async fn activate(
        &self,
        trained_model: TrainedModel,
        durability: Durability,
    ) -> Result<(AdvisorModel, Receipt), AdvisorError> {
        let fields = Map::from_iter([(DEFINITION.to_owned(), json!(trained_model))]);
        let write = DocumentWrite::new(Address::new(ADVISOR, ADVISOR_MODEL)?, WriteBody::Put(fields));
        let receipt = self.node.write(vec![write], durability).await?;
        Ok((summary_of(&trained_model), receipt))
    }

    /// Asks the advisor about a current conflict. The advisor does not have to be the resolver of that conflict.
    pub fn explain(&self, id: &str) -> Result<AdvisorExplanation, AdvisorError> {
        let replica = self.node.read_data().map_err(WriteError::from)?;
        let trained_model = replica.schemas().advisor().ok_or(AdvisorError::Off)?;
        let conflict = replica.conflicts().get(id).ok_or_else(|| AdvisorError::NoConflict(id.to_owned()))?;
        let register = contested_register(&conflict, replica.conflicts().contested_registers(&conflict.document));
        let register = register.ok_or_else(|| AdvisorError::OfRule(id.to_owned()))?;
        let case = advisor_case_with_habit(trained_model, register);
        let explanation = explain(&trained_model.model, &case);
        let (advice, abstains) = match trained_model.model.advise(&case) {
            Advice::Use { strategy, .. } => (Some(strategy.to_string()), None),
            Advice::Abstain(why) => (None, Some(why.to_string())),
        };
        let confidence = explanation.confidence;
        let version = trained_model.version;
        let explanation = explanation.into();
        Ok(AdvisorExplanation { advice, confidence, abstains, version, explanation, case })
    }

    fn read_status(&self) -> folkmoot_contract::Advisor {
        let trained_model = self.model();
        let (decisions, mut recorded) = self.decisions();
        let (since, why) = match &trained_model {
            Some(trained_model) => {
                let learned = trained_model.model.training_info().decisions;
                let rated = evaluate(&trained_model.model, &to_training_data(&mut recorded, learned).0);
                ((rated.decisions > 0).then(|| rated.into()), None)
            }
            None if decisions < DECISIONS_MIN => (None, Some(TooFew::Decisions { have: decisions }.to_string())),
            // Only the total is checked here. The training checks the number of decisions per strategy.
            None => {
                (None, Some(format!("there is no model yet, but {decisions} decisions are available to train one")))
            }
        };
        folkmoot_contract::Advisor {
            on: trained_model.is_some(),
            why,
            decisions,
            answers_from: ANSWER_FROM,
            evaluation: trained_model
                .as_ref()
                .and_then(|trained_model| trained_model.evaluation.clone())
                .map(AdvisorRating::from),
            model: trained_model.as_deref().map(summary_of),
            since,
        }
    }

    fn train_model(&self, by: &str, mut recorded: Vec<RecordedDecision>) -> Result<TrainedModel, AdvisorError> {
        let version =
            self.node.inner.replica.read().schemas().advisor().map_or(0, |trained_model| trained_model.version) + 1;
        let (decisions, habits) = to_training_data(&mut recorded, usize::MAX);
        let model = train(&decisions)?;
        let evaluation = evaluation(&mut recorded);
        let places = recorded.iter().map(RecordedDecision::collection_and_field);
        let mut trained_model = TrainedModel::new(version, self.node.now().wall_ms, by, model, &habits, places);
        trained_model.evaluation = evaluation;
        // Refuse a model that other nodes could not read.
        let bytes = (trained_model.model.to_json().len(), json!(trained_model).to_string().len());
        if bytes.0 > MODEL_BYTES_MAX || bytes.1 > TRAINED_MODEL_BYTES_MAX {
            return Err(AdvisorError::Large(bytes.1));
        }
        Ok(trained_model)
    }

    /// Returns the number of stored decisions, and a list of the latest [`DECISIONS_MAX`] decisions.
    fn decisions(&self) -> (usize, Vec<RecordedDecision>) {
        let mut count = 0;
        let mut kept = Vec::new();
        let documents = self.node.documents(COLLECTION, None).take(DOCUMENTS_MAX);
        for recorded in documents.filter_map(|(_, resolved)| self.parse_decision(&resolved.view.fields)) {
            count += 1;
            kept.push(recorded);
            if kept.len() >= 2 * DECISIONS_MAX {
                retain_latest(&mut kept);
            }
        }
        retain_latest(&mut kept);
        (count, kept)
    }

    fn parse_decision(&self, fields: &Map<String, Json>) -> Option<RecordedDecision> {
        // The outcome of a vote says nothing about the habits of people.
        if fields.get("how").is_some_and(|how| how == OUTCOME) {
            return None;
        }
        let document = fields.get("document")?.as_str()?;
        let field = fields.get("field")?.as_str()?;
        let collection = collection_of(document);
        let detector = self.node.inner.replica.read().schemas().detector(collection);
        let unprepared = CompiledSettings::default();
        RecordedDecision::read(fields, detector.resolver_settings(field).unwrap_or(&unprepared))
    }
}

/// Retrains the model as decisions arrive. Runs until the node stops.
pub(crate) async fn retrain_on_decisions(node: DataNode) {
    let retrain = async {
        loop {
            let turn = stagger_rank(&node.inner.replica.read()).min(RANK_MAX);
            tokio::time::sleep(RETRAIN_AFTER * (1 + turn as u32)).await;
            // A node that is behind may lack decisions, or the removal of the model.
            if node.inner.replica.read().membership().synced_until(node.now()).is_none() {
                continue;
            }
            let Ok(mut decisions) = node.watch(&format!("{COLLECTION}/"), Some(node.newest_position())) else {
                continue;
            };
            let started = Instant::now();
            if turn < RANK_MAX
                && let Err(error) = node.advisor().retrain().await
            {
                tracing::warn!(%error, "the advisor keeps its old model");
            }
            tokio::time::sleep(started.elapsed() * REST_FACTOR).await;
            decisions.next().await;
        }
    };
    tokio::select! {
        () = node.stopping() => {}
        _ = retrain => {}
    }
}

/// Trains on the earlier decisions, and tests with the later ones. The later decisions have no influence on the
/// training. Returns `None` if there are too few decisions to train on.
fn evaluation(recorded: &mut [RecordedDecision]) -> Option<Evaluation> {
    let earlier = split_by_time(to_training_data(recorded, usize::MAX).0, TEST_FRACTION).0.len();
    let (mut decisions, _): (_, Habits) = to_training_data(recorded, earlier);
    let later = decisions.split_off(earlier);
    let model = train(&decisions).ok()?;
    Some(evaluate(&model, &later))
}

fn retain_latest(recorded: &mut Vec<RecordedDecision>) {
    recorded.sort_by_key(|recorded| std::cmp::Reverse(recorded.at_ms));
    recorded.truncate(DECISIONS_MAX);
}

fn summary_of(trained_model: &TrainedModel) -> AdvisorModel {
    let origin = trained_model.model.training_info();
    let shares = |of: &BTreeMap<Resolver, f64>| of.iter().map(|(name, share)| (name.to_string(), *share)).collect();
    AdvisorModel {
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
