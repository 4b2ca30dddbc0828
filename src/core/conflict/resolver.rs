//! Runs a *resolver*, which turns the concurrent values of a register (a [`Case`]) into one value. If the resolver
//! fails, its fallbacks are tried in order.
//!
//! The result of a deterministic resolver depends only on the case. A node computes it at the first read after a change
//! of the document. It does not write the result back, because two nodes that wrote their results would create new
//! siblings. A coordinated resolver, such as `vote` or `manual`, waits for a decision instead.

use serde_json::Value as Json;

use super::advice::advise;
use super::advisor::Advice;
use super::case::{Case, Verdict, WaitsFor};
use super::expression::Expression;
use super::merge::MergeRules;
use super::variables::{StepBudget, Variables};
use super::{choosing, knowledge, merging, min_max};
use crate::crdt::Resolver;
use crate::crdt::extreme::Extremum;
use crate::document::patch::text_bytes;
use crate::document::settings::{EXPRESSION_BYTES_MAX, Settings};

/// The variables that an `expr` can use.
pub const EXPR_VARIABLES: &[&str] = &["siblings", "base", "doc", "id", "field"];

/// The settings of a field's resolver, with their CEL expression and their merge rules parsed once for use on many
/// conflicts.
#[derive(Debug, Default)]
pub struct CompiledSettings {
    /// The options of the resolver.
    pub settings: Settings,
    /// `None` if `expr` is missing or does not parse in this version.
    pub expression: Option<Expression>,
    /// The merge rules. The default rules apply if `merge` is missing or does not parse in this version.
    pub merge: MergeRules,
}

impl CompiledSettings {
    /// Parses the options once, for use on many conflicts.
    pub fn new(settings: &Settings) -> Self {
        let expression = settings.expr.as_deref().and_then(|text| Expression::parse(text).ok());
        let merge = settings.merge.as_ref().and_then(|json| MergeRules::parse(&json.to_string()).ok());
        Self { settings: settings.clone(), expression, merge: merge.unwrap_or_default() }
    }

    /// True if these settings name a resolver that gets the whole document.
    pub fn reads_document(&self) -> bool {
        self.settings.expr.is_some() || self.settings.custom.is_some()
    }
}

/// The result of trying a field's resolver, and then its fallbacks, on concurrent values: which resolver was used, what
/// it decided, and why the others failed.
#[derive(Clone, Debug, PartialEq)]
pub struct ResolverOutcome {
    /// The first resolver that settles the conflict or waits for a decision. If all resolvers fail, this is the first
    /// resolver that was tried.
    pub resolver: Resolver,
    /// What the resolver decided.
    pub verdict: Verdict,
    /// The errors of the other resolvers that were tried, as `resolver: cause`.
    pub errors: Vec<String>,
}

/// Tries a resolver, then its fallbacks in turn.
pub fn resolve(case: &Case<'_>, resolver: Resolver, prepared: &CompiledSettings) -> ResolverOutcome {
    let mut first = None;
    let mut errors = Vec::new();
    for resolver in std::iter::once(resolver).chain(prepared.settings.fallback.iter().copied()) {
        match run_resolver(case, resolver, prepared) {
            Verdict::Unable(cause) => {
                errors.push(format!("{}: {cause}", resolver.name()));
                first.get_or_insert((resolver, Verdict::Unable(cause)));
            }
            verdict => return ResolverOutcome { resolver, verdict, errors },
        }
    }
    // The verdict already contains the first error.
    errors.drain(..1.min(errors.len()));
    let (resolver, verdict) = first.unwrap_or((resolver, Verdict::Waits(WaitsFor::Person)));
    ResolverOutcome { resolver, verdict, errors }
}

/// Ends a wait: tries the fallbacks, and skips those that wait too. If none gives a value, the wait goes on.
pub fn fall_back(case: &Case<'_>, prepared: &CompiledSettings, mut waiting: ResolverOutcome) -> ResolverOutcome {
    for &resolver in &prepared.settings.fallback {
        match run_resolver(case, resolver, prepared) {
            Verdict::Unable(cause) => waiting.errors.push(format!("{}: {cause}", resolver.name())),
            Verdict::Waits(_) => {}
            verdict => return ResolverOutcome { resolver, verdict, ..waiting },
        }
    }
    waiting
}

/// Returns true if this resolver and its fallbacks can leave a conflict open. A conflict stays open if one of them
/// waits for a decision, or if all of them fail.
pub fn may_wait(resolver: Resolver, settings: &Settings) -> bool {
    for resolver in std::iter::once(resolver).chain(settings.fallback.iter().copied()) {
        match resolver {
            Resolver::LastWriter | Resolver::FirstWriter | Resolver::KeepAll | Resolver::Priority => return false,
            Resolver::Vote | Resolver::Advisor | Resolver::Manual => return true,
            // These resolvers can fail, for example if the base is unknown. After a failure, the next one is tried.
            Resolver::Max
            | Resolver::Min
            | Resolver::Union
            | Resolver::Prioritize
            | Resolver::DeepMerge
            | Resolver::Discard
            | Resolver::ThreeWay
            | Resolver::Text
            | Resolver::Rollback
            | Resolver::Merge
            | Resolver::Expr
            | Resolver::Custom => {}
        }
    }
    true
}

/// Tries one resolver, without its fallbacks.
pub fn run_resolver(case: &Case<'_>, resolver: Resolver, prepared: &CompiledSettings) -> Verdict {
    let as_values = || resolve_values(case, resolver, prepared);
    match knowledge::is_knowledge_conflict(case.document) {
        true => knowledge::resolve(case, resolver, &prepared.settings, as_values),
        false => as_values(),
    }
}

fn resolve_values(case: &Case<'_>, resolver: Resolver, prepared: &CompiledSettings) -> Verdict {
    let settings = &prepared.settings;
    match resolver {
        Resolver::LastWriter => choosing::settle_on(case.newest()),
        Resolver::FirstWriter => choosing::settle_on(case.values().last()),
        Resolver::KeepAll => merging::keep_all(case),
        Resolver::Max => min_max::resolve(case, Extremum::Largest),
        Resolver::Min => min_max::resolve(case, Extremum::Smallest),
        Resolver::Union => merging::union(case),
        Resolver::DeepMerge => merging::deep_merge(case, &prepared.merge),
        Resolver::Priority => choosing::priority(case, settings),
        Resolver::Prioritize => choosing::prioritize(case, settings),
        Resolver::Discard => choosing::discard(case),
        Resolver::ThreeWay => merging::three_way(case, &prepared.merge),
        Resolver::Text => merging::texts(case),
        Resolver::Rollback => choosing::rollback(case),
        Resolver::Expr => match &prepared.expression {
            Some(expression) => by_expression(case, expression),
            None => Verdict::Unable("this version of the program cannot read the field's expression".into()),
        },
        Resolver::Custom => by_custom(case, settings.custom.as_deref().unwrap_or_default()),
        Resolver::Merge => {
            Verdict::Unable("it merges only statements of knowledge: use deep_merge, three_way or text".into())
        }
        Resolver::Vote => Verdict::Waits(WaitsFor::Voters),
        Resolver::Advisor => by_advice(case, prepared),
        Resolver::Manual => Verdict::Waits(WaitsFor::Person),
    }
}

/// Applies the strategy that people would likely choose. If the advisor abstains, the fallback is tried.
fn by_advice(case: &Case<'_>, prepared: &CompiledSettings) -> Verdict {
    let Some(trained_model) = case.inputs.trained_model else {
        return Verdict::Unable("the advisor is off: no model is trained".into());
    };
    match advise(trained_model, case.contested()) {
        Advice::Abstain(why) => Verdict::Unable(format!("the advisor abstains: {why}")),
        Advice::Use { strategy: Resolver::Priority, .. } if prepared.settings.order.is_empty() => {
            Verdict::Unable("the advisor chose `priority`, but the field has no `order`".into())
        }
        Advice::Use { strategy, .. } => run_resolver(case, strategy, prepared),
    }
}

fn by_expression(case: &Case<'_>, expression: &Expression) -> Verdict {
    let own = StepBudget::default();
    let variables = Variables::new(case.inputs.budget.unwrap_or(&own))
        .with("siblings", case.siblings)
        .with("base", case.base().unwrap_or(&Json::Null))
        .with("doc", case.fields)
        .with("id", case.document)
        .with("field", case.field);
    match case.check_base_for(expression).and_then(|()| expression.evaluate(&variables)) {
        Ok(value) if is_inflated(&value, case) => Verdict::Unable(
            "the expression gives a value that is far larger than the document: let it choose or combine the values"
                .to_owned(),
        ),
        Ok(value) => Verdict::Settled(value),
        Err(cause) => Verdict::Unable(cause),
    }
}

/// True if the result of an expression is far larger than its inputs. Such a result is refused, because each node keeps
/// the result for each conflict, and two loops of a short expression can make megabytes.
fn is_inflated(value: &Json, case: &Case<'_>) -> bool {
    let inputs = || case.values().chain(case.base().ok()).chain(case.fields.values()).map(text_bytes).sum::<usize>();
    text_bytes(value).checked_sub(EXPRESSION_BYTES_MAX).is_some_and(|bytes| bytes > 2 * inputs())
}

fn by_custom(case: &Case<'_>, name: &str) -> Verdict {
    match case.custom_resolvers.get(name) {
        None => Verdict::Unable(format!("this program has no custom resolver `{name}`")),
        Some(custom) => custom(case).map_or_else(Verdict::Unable, Verdict::Settled),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Map, json};

    use super::*;
    use crate::conflict::advisor::simulated::{self, BY_FIELD};
    use crate::conflict::advisor::{Habits, TrainedModel, train};
    use crate::conflict::case::{CustomResolvers, ResolverInputs};
    use crate::document::Sibling;

    /// Trains a model on simulated decisions. The simulated operator chooses the larger number and the newest state.
    fn trained_model() -> TrainedModel {
        let decisions = simulated::decisions(BY_FIELD, 600, 0.0, 3);
        let model = train(&decisions).unwrap();
        TrainedModel::new(1, 0, "ann", model, &Habits::default(), [("vms", "memory_mb"), ("vms", "owner")])
    }

    #[track_caller]
    fn verdict(
        field: &str,
        values: [Json; 2],
        settings: Settings,
        trained_model: Option<&TrainedModel>,
    ) -> (Resolver, Verdict) {
        let [newest, oldest] = values;
        let sibling = |value: Json, n: u64| {
            let replica = format!("worker-{n}/0a");
            Sibling {
                value,
                dot: format!("{replica}:1"),
                replica,
                at: 100_000 - n * 30_000,
                base: None,
                no_base: None,
                written: None,
                author: None,
            }
        };
        let none = Map::new();
        let custom_resolvers = CustomResolvers::default();
        let case = Case {
            document: "vms/1",
            field,
            siblings: &[sibling(newest, 1), sibling(oldest, 2)],
            fields: &none,
            holds: &|_| Ok(()),
            custom_resolvers: &custom_resolvers,
            inputs: ResolverInputs { trained_model, contested: 1, score: 2, budget: None },
        };
        let resolved = resolve(&case, Resolver::Advisor, &CompiledSettings::new(&settings));
        (resolved.resolver, resolved.verdict)
    }

    #[test]
    fn the_advisor_applies_the_learned_strategy_including_manual() {
        let trained_model = trained_model();
        let asked = |field: &str, values| verdict(field, values, Settings::default(), Some(&trained_model));
        assert_eq!(asked("memory_mb", [json!(3), json!(9)]), (Resolver::Advisor, Verdict::Settled(json!(9))));
        assert_eq!(asked("owner", [json!("ann"), json!("ben")]).1, Verdict::Waits(WaitsFor::Person));
    }

    #[test]
    fn if_the_advisor_abstains_the_fallback_applies_or_the_reason_is_reported() {
        let trained_model = trained_model();
        let values = || [json!(3), json!(9)];
        let fallback = Settings { fallback: vec![Resolver::Min], ..Settings::default() };
        for (field, trained_model, why) in
            [("nobody_asked", Some(&trained_model), "abstains: too few decisions"), ("memory_mb", None, "is off")]
        {
            assert_eq!(
                verdict(field, values(), fallback.clone(), trained_model),
                (Resolver::Min, Verdict::Settled(json!(3)))
            );
            let (_, alone) = verdict(field, values(), Settings::default(), trained_model);
            assert!(matches!(&alone, Verdict::Unable(cause) if cause.contains(why)), "{alone:?}");
        }
    }
}
