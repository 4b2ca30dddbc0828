//! `advisor`: learns from past decisions, and suggests how to resolve a conflict.

use clap::Subcommand;
use folkmoot_contract::{
    Advisor, AdvisorExplanation, AdvisorModel, AdvisorQuestion, AdvisorRating, AdvisorVoice, AdvisorVoices, By,
};
use folkmoot_core::conflict::advisor::training::DECISIONS_MIN;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, many, word};
use serde::Serialize;

use crate::conflicts::{IdSource, actor_name, whole};
use crate::shared_args::RemoteArgs;

/// Suggest how to resolve conflicts, based on past decisions.
///
/// For a new conflict, the advisor suggests a strategy or gives no advice. If the resolver of a field is `advisor`, the
/// suggestion resolves the conflict. For other fields, the suggestion is only displayed. You see it next to conflicts
/// that a person must resolve.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot conflicts advisor show             # show its state and its model
  folkmoot conflicts advisor train            # train a model and use it on all nodes
  folkmoot conflicts advisor show --accuracy  # measure it on decisions that it did not train on
  folkmoot conflicts advisor show 4f0c…       # show its advice on a conflict, and the reasons

The advisor needs 50 decisions for a training. Until then it is off.

Exit codes: 1 if the advisor has too few decisions to train, to measure or to advise, and 4 if the
conflict does not exist.")]
pub enum AdvisorCommand {
    /// Show the state of the advisor and its model, its accuracy, or its advice on a conflict
    Show {
        /// Show the advice on this conflict, and the reasons for it. Give its id, or the first digits
        #[arg(value_name = "CONFLICT")]
        id: Option<String>,
        /// Show the accuracy of the advice, measured on decisions that were not used for training
        #[arg(long, conflicts_with = "id")]
        accuracy: bool,
    },
    /// Train a model on all recorded decisions, and use it at all nodes
    Train {
        /// The name to record as the author of the model [default: $USER]
        #[arg(long, value_name = "NAME")]
        by: Option<String>,
    },
}

/// The output of `show --accuracy`. A rating is null if there are too few decisions.
#[derive(Serialize)]
struct Ratings {
    evaluation: Option<AdvisorRating>,
    since: Option<AdvisorRating>,
}

pub async fn advisor(RemoteArgs { api, command }: RemoteArgs<AdvisorCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    match command {
        AdvisorCommand::Show { id: None, accuracy: false } => output.answer(client.advisor().status().await?, shown),
        AdvisorCommand::Train { by } => {
            let trained = client.advisor().train(&By { by: Some(actor_name(by)) }).await?;
            output.either(&trained, || model(&trained.model))
        }
        AdvisorCommand::Show { id: None, accuracy: true } => {
            let Advisor { why, model, evaluation, since, .. } = client.advisor().status().await?;
            if let Some(why) = why {
                return Err(Error::Failed(format!("nothing to evaluate: {why}")));
            }
            let both = Ratings { evaluation, since };
            output.either(&both, || {
                let held_out = "trained on the first 70 %, tested on the last 30 %";
                let learned = model.map_or(0, |model| model.decisions);
                let few = format!("too few decisions: the first 70 % of {learned} must be at least {DECISIONS_MIN}");
                let earlier = rated("at its training", held_out, &few, both.evaluation.as_ref());
                let since = rated("since then", "the current model", "no decisions yet", both.since.as_ref());
                Block(format!("{earlier}\n{since}"))
            })
        }
        AdvisorCommand::Show { id: Some(id), .. } => {
            let conflict = whole(&client, &id, &[IdSource::Listed]).await?;
            output.answer(client.advisor().explain(&AdvisorQuestion { conflict }).await?, explained)
        }
    }
}

fn shown(status: &Advisor) -> Block {
    Block(match &status.model {
        Some(of) if status.why.is_none() => {
            format!("on: {}\nrecorded now: {}", model(of), many(status.decisions as u64, "decision"))
        }
        _ => format!("off: {}", word(status.why.as_deref().unwrap_or_default())),
    })
}

fn model(model: &AdvisorModel) -> String {
    let AdvisorModel { version, by, learned_from, decisions, strategies, .. } = model;
    let by = word(by);
    let names = strategies.join(", ");
    format!("model {version} by {by}, learned from {learned_from} of {decisions} decisions: {names}")
}

fn rated(when: &str, how: &str, few: &str, rated: Option<&AdvisorRating>) -> String {
    let Some(AdvisorRating { coverage, accuracy, evaluation }) = rated else {
        return format!("{when}: {few} ({how})");
    };
    let percent = |share: f64| format!("{:.1} %", share * 100.0);
    let right = accuracy.map_or_else(|| "-".to_owned(), percent);
    let decisions = evaluation.decisions;
    let answered = percent(*coverage);
    let plain = evaluation.accuracy_by_frequency().map(percent);
    let plain = plain.map(|share| format!("; always taking the most frequent choice: {share}")).unwrap_or_default();
    format!("{when}: {decisions} decisions, {answered} answered, {right} of these right{plain} ({how})")
}

fn explained(answer: &AdvisorExplanation) -> Block {
    let advice = match &answer.advice {
        Some(strategy) => format!("{strategy}, {:.0} %", answer.confidence * 100.0),
        None => format!("no advice: {}", word(answer.abstains.as_deref().unwrap_or_default())),
    };
    let voices = |voices: &[AdvisorVoice], mark: &str| {
        let line = |voice: &AdvisorVoice| format!("\n  {mark} {} ({:+.2})", word(&voice.feature), voice.weight);
        voices.iter().map(line).collect::<String>()
    };
    let AdvisorVoices { for_it, against_it, .. } = &answer.explanation;
    Block(format!("{advice}{}{}", voices(for_it, "for"), voices(against_it, "against")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rating(coverage: f64, accuracy: Option<f64>) -> AdvisorRating {
        let calibration = json!({"expected_error": 0.0, "expected_error_answered": 0.0, "bins": []});
        let answer = json!({"coverage": coverage, "accuracy": accuracy, "decisions": 30, "not_later": 0, "answered": 15,
            "right": 13, "right_by_frequency": 9, "calibration": calibration,
            "per_strategy": {"max": {"chosen": 9, "advised": 8, "right": 7}}});
        let rating: AdvisorRating = serde_json::from_value(answer.clone()).unwrap();
        assert_eq!(json!(rating), answer);
        rating
    }

    #[test]
    fn an_evaluation_shows_percentages_or_why_it_is_missing() {
        let answer = rating(0.5, Some(0.875));
        assert_eq!(
            rated("now", "so", "few", Some(&answer)),
            "now: 30 decisions, 50.0 % answered, 87.5 % of these right; always taking the most frequent choice: 60.0 % \
             (so)"
        );
        assert!(rated("now", "so", "too few", None).contains("too few"));
        let silent = rating(0.0, None);
        assert!(rated("now", "so", "few", Some(&silent)).contains("- of these right"));
    }

    #[test]
    fn the_reasons_are_listed_below_the_advice() {
        let voice = |feature: &str, weight: f64| json!([{"feature": feature, "value": 1.0, "weight": weight}]);
        let case = json!({"collection": "vms", "field": "f", "kind": "number", "siblings": 2, "conflicting_fields": 1,
            "similarity": 0.0, "apart_ms": 1, "severity": "low"});
        let answer = json!({"advice": "max", "confidence": 0.91, "version": 1, "case": case, "explanation": {
            "nearest": "max", "confidence": 0.91, "rather_than": null,
            "for_it": voice("kind=number", 1.5), "against_it": voice("siblings>2", -0.25)}});
        let answer: AdvisorExplanation = serde_json::from_value(answer).unwrap();
        assert_eq!(explained(&answer).0, "max, 91 %\n  for kind=number (+1.50)\n  against siblings>2 (-0.25)");
    }
}
