//! Explains the advisor's suggestion for a conflict: lists the features that weigh most for and against the suggested
//! resolver, compared with the runner-up.

pub use folkmoot_base::evaluation::{Contribution, Explanation};

use super::case::Case;
use super::model::{Model, UNIT, score};

/// An explanation lists at most this many features for the strategy, and as many against it.
const CONTRIBUTIONS_MAX: usize = 5;

/// Explains the likeliest strategy, even if the model abstains.
pub fn explain(model: &Model, case: &Case) -> Explanation {
    let (nearest, confidence) = model.predict(case);
    let known = model.known_features(case);
    let others = (0..model.weights.len()).filter(|class| *class != nearest);
    let second = others
        .max_by(|a, b| score(&model.weights[*a], &known).total_cmp(&score(&model.weights[*b], &known)))
        .unwrap_or(nearest);
    let mut voices: Vec<Contribution> = known
        .iter()
        .map(|&(at, value)| {
            let gap = f64::from(model.weights[nearest][at]) - f64::from(model.weights[second][at]);
            Contribution { feature: model.features[at].clone(), value, weight: gap * value / UNIT }
        })
        .collect();
    voices.sort_by(|a, b| b.weight.abs().total_cmp(&a.weight.abs()).then_with(|| a.feature.cmp(&b.feature)));
    let (for_it, against_it): (Vec<Contribution>, Vec<Contribution>) =
        voices.into_iter().filter(|voice| voice.weight != 0.0).partition(|voice| voice.weight > 0.0);
    Explanation {
        nearest: model.strategies.get(nearest).copied(),
        confidence,
        rather_than: model.strategies.get(second).copied(),
        for_it: for_it.into_iter().take(CONTRIBUTIONS_MAX).collect(),
        against_it: against_it.into_iter().take(CONTRIBUTIONS_MAX).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::simulated::{self, CAUTIOUS};
    use super::super::{Severity, train};
    use super::*;
    use crate::crdt::Resolver;

    #[test]
    fn an_explanation_lists_the_deciding_feature_first() {
        let model = train(&simulated::decisions(CAUTIOUS, 1000, 0.05, 5)).unwrap();
        let case = Case { severity: Severity::Critical, ..simulated::case() };
        let explanation = explain(&model, &case);
        assert_eq!(explanation.nearest, Some(Resolver::Manual));
        assert_eq!(explanation.for_it[0].feature, "severity=critical");
        assert!(
            explanation.for_it.iter().all(|voice| voice.weight > 0.0) && explanation.for_it.len() <= CONTRIBUTIONS_MAX
        );
        assert!(explanation.against_it.iter().all(|voice| voice.weight < 0.0));
        assert_ne!(explanation.rather_than, explanation.nearest);
    }
}
