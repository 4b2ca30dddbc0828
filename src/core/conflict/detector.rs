//! Applies a schema to documents: resolves the fields that have concurrent values, and checks the conditions (*rules*)
//! that the schema sets for whole documents. Their CEL expressions are parsed only once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::{Map, Value as Json};

use super::advisor::TrainedModel;
use super::case::{Case, CustomResolvers, ResolverInputs, Verdict};
use super::detect::{COUNTED_REGISTERS_MAX, conflict_id, score};
use super::expression::Expression;
use super::knowledge;
use super::merge::{MergeRules, Strategy};
use super::policies::{Policies, PolicyMatch};
use super::policy::{Escalate, To};
use super::resolver::{CompiledSettings, EXPR_VARIABLES, ResolverOutcome, fall_back, resolve, run_resolver};
use super::variables::{StepBudget, Variables};
use crate::crdt::{FieldKind, Resolver};
use crate::document::field_path::FieldPath;
use crate::document::rule::{Class, Rule};
use crate::document::{DocumentView, Schema, Sibling, path};

/// The maximum number of errors that a conflict shows.
const FAILURES_MAX: usize = 4;

/// The schema of one collection with its CEL expressions parsed. It resolves the fields of a document that have
/// concurrent values, and checks whether the document breaks a rule of the schema.
#[derive(Debug, Default)]
pub struct ConflictDetector {
    schema: Arc<Schema>,
    compiled_settings: BTreeMap<String, CompiledSettings>,
    rules: Vec<CompiledRule>,
}

/// A rule of a schema that is ready to be evaluated, because its CEL expressions are parsed. If an expression does not
/// parse in this version, each evaluation returns the parse error.
#[derive(Debug)]
pub struct CompiledRule {
    /// The rule as the schema declares it.
    pub rule: Rule,
    /// The fields of `doc` that the check reads. `None` if it may read any.
    pub(crate) fields: Option<BTreeSet<String>>,
    /// The parsed [`Rule::path`].
    pub(crate) path: Option<FieldPath>,
    /// The expression that must hold.
    pub check: Option<Result<Expression, String>>,
    /// The expression that selects documents of the other collection.
    pub condition: Option<Result<Expression, String>>,
}

/// A schema contains an expression that does not parse.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {cause}")]
pub struct BadExpression {
    /// The field or the rule that contains the expression.
    pub place: String,
    /// An excerpt of the schema. Search the schema for it to find the faulty line.
    pub text: String,
    /// What is wrong.
    pub cause: String,
}

/// What came of resolving one register with concurrent values: which resolver was used and which policy chose it, the
/// resolver's verdict, and the errors on the way. The conflict that clients see is built from it.
#[derive(Clone, Debug, PartialEq)]
pub struct RegisterResolution {
    /// The [`path`] of the register.
    pub field: String,
    /// The resolver that was chosen.
    pub resolver: Resolver,
    /// What the resolver decided.
    pub verdict: Verdict,
    /// The policy rule that chose the resolver, as `policy@version/rule`. `None` if the schema chose it.
    pub policy: Option<String>,
    /// The first errors from evaluating policy conditions and from trying other resolvers.
    pub errors: Vec<String>,
    /// True if a policy condition or a resolver failed, and gave the unknown base as its reason.
    pub lacks_base: bool,
    /// True if the chosen resolver may add up changes. Two equal siblings are then two changes.
    pub adds_up: bool,
    /// The severity of the conflict as a number. Higher is more serious.
    pub score: u32,
    /// The action that the policy rule takes if the conflict waits for too long.
    pub escalate: Option<Escalate>,
    /// True if the wait for a decision has timed out.
    pub is_timed_out: bool,
    /// What readers see differently because of this resolution.
    pub correction: Correction,
}

/// How the resolution of a register changes the merged view of its document. It changes nothing if the last writer wins.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Correction {
    /// The value that replaces the one of the last writer.
    pub value: Option<Json>,
    /// True if the siblings are equal, and their changes do not add up. Readers then see no siblings.
    pub hides_siblings: bool,
}

impl Correction {
    fn new(register: &str, view: &DocumentView, value: Option<&Json>, adds_up: bool) -> Self {
        let value = value.filter(|value| path::get(&view.fields, register) != Some(value)).cloned();
        let hides_siblings = !adds_up && view.siblings.get(register).is_some_and(|siblings| are_equal(siblings));
        Self { value, hides_siblings }
    }

    /// Writes the result of the resolver into the view.
    pub fn apply(&self, register: &str, view: &mut DocumentView) {
        if let Some(value) = &self.value {
            path::set(&mut view.fields, register, value.clone());
        }
        if self.hides_siblings {
            view.siblings.remove(register);
        }
    }
}

/// Looks up whether a conflict has been escalated because it waited too long for a decision. Each escalation is
/// recorded in a replicated note, the document `conflicts/<id>`, so all nodes get the same answer without reading the
/// time.
pub trait Escalations: std::fmt::Debug {
    /// The action in the note about the conflict with this id. `None` if the conflict was not escalated.
    fn escalation(&self, conflict: &str) -> Option<To>;
}

/// Everything besides the schema that a [`ConflictDetector`] needs to resolve conflicts: the policies, custom
/// resolvers, advisor's model and escalations that are currently in force, and the budget for expressions.
#[derive(Clone, Copy, Debug)]
pub struct ResolutionContext<'a> {
    /// The policies in use.
    pub policies: &'a Policies,
    /// The resolvers that the program has registered.
    pub custom_resolvers: &'a CustomResolvers,
    /// The advisor's model.
    pub advisor: Option<&'a TrainedModel>,
    /// The evaluation budget. All expressions for the document share it. `None` gives each expression a full budget.
    pub budget: Option<&'a StepBudget>,
    /// With `None`, no wait times out.
    pub escalations: Option<&'a dyn Escalations>,
}

impl ConflictDetector {
    /// Parses the expressions of a schema once, for use on many documents.
    pub fn new(schema: &Arc<Schema>) -> Self {
        let parse = |text: &String| Expression::parse(text).map_err(|error| error.to_string());
        let ready = |rule: &Rule| {
            let check = rule.check.as_ref().map(parse);
            CompiledRule {
                fields: check.as_ref().map_or(Some(BTreeSet::new()), |check| check.as_ref().ok()?.members_of("doc")),
                check,
                condition: rule.over.as_ref().map(|over| parse(&over.condition)),
                path: rule.path().map(FieldPath::of_schema),
                rule: rule.clone(),
            }
        };
        let prepared = |(name, settings): (&String, _)| (name.clone(), CompiledSettings::new(settings));
        Self {
            compiled_settings: schema.settings.iter().map(prepared).collect(),
            rules: schema.rules.iter().map(ready).collect(),
            schema: schema.clone(),
        }
    }

    /// Checks that every expression of a schema parses.
    pub fn check_expressions(schema: &Schema) -> Result<(), BadExpression> {
        let try_parse = |place: String, text: &str, sees: &[&str]| match Expression::parse_with_variables(text, sees) {
            Ok(_) => Ok(()),
            Err(error) => Err(BadExpression { place, text: text.to_owned(), cause: error.to_string() }),
        };
        for (name, settings) in &schema.settings {
            settings
                .expr
                .as_deref()
                .map_or(Ok(()), |text| try_parse(format!("field `{name}`"), text, EXPR_VARIABLES))?;
            if let Some(merge) = &settings.merge {
                MergeRules::parse(&merge.to_string()).map_err(|error| BadExpression {
                    place: format!("field `{name}`"),
                    text: "merge".to_owned(),
                    cause: error.cause,
                })?;
            }
        }
        for rule in &schema.rules {
            let place = || format!("rule `{}`", rule.name);
            let sees: &[&str] = if rule.over.is_some() { &["doc", "id", "total", "count"] } else { &["doc", "id"] };
            rule.check.as_deref().map_or(Ok(()), |text| try_parse(place(), text, sees))?;
            let sees = &["item", "item_id", "doc", "id"];
            rule.over.as_ref().map_or(Ok(()), |over| try_parse(place(), &over.condition, sees))?;
        }
        Ok(())
    }

    /// Finds a rule that uses a former name of a field, and returns both names. Rules see only the current names.
    pub fn rule_with_former_name(&self) -> Option<(&str, &str)> {
        let schema = &*self.schema;
        let mut former =
            schema.fields.keys().flat_map(|field| schema.names(field).filter(move |name| *name != field.as_str()));
        former.find_map(|name| {
            // No field has an empty name. So a check that looks at this name uses the document as a whole.
            let uses = |it: &&CompiledRule| {
                it.rule.exclusive.is_some() && it.has_path_in(name) || it.reads_field(name) && !it.reads_field("")
            };
            Some((self.rules.iter().find(uses)?.rule.name.as_str(), name))
        })
    }

    /// The rules of the schema, with their parsed expressions.
    pub fn rules(&self) -> &[CompiledRule] {
        &self.rules
    }

    /// The resolver that the schema declares for a register. The keys of a map use the declaration of the map.
    fn declared_resolver(&self, register: &str) -> Resolver {
        self.schema.field(&path::field(register)).map(|field| field.resolver).unwrap_or_default()
    }

    /// The type that the schema declares for a register. Returns `None` if the type is undeclared or is `contested`.
    /// Resolvers apply only in these two cases. Any other register has siblings only if it contains values of the wrong
    /// type.
    fn declared_type(&self, register: &str) -> Option<FieldKind> {
        let (name, key) = path::split(register);
        let field = self.schema.field(&name)?;
        let kind = if key.is_none() { Some(field.kind) } else { field.inner };
        kind.filter(|kind| *kind != FieldKind::Contested)
    }

    /// The settings that the schema gives to the resolvers of a register.
    pub fn resolver_settings(&self, register: &str) -> Option<&CompiledSettings> {
        self.compiled_settings.get(&*path::field(register))
    }

    /// Replaces the value of each contested register with the result of its resolver, and returns the outcomes.
    /// Resolvers see the last writer's value in all other fields, so no resolver depends on another's result.
    pub fn resolve_registers(
        &self,
        document: &str,
        view: &mut DocumentView,
        in_force: ResolutionContext<'_>,
    ) -> Vec<RegisterResolution> {
        let settle = |field: &String| self.resolve_register(document, field, view, in_force);
        let settlements: Vec<RegisterResolution> = view.siblings.keys().map(settle).collect();
        settlements.iter().for_each(|settlement| settlement.correction.apply(&settlement.field, view));
        settlements
    }

    fn resolve_register(
        &self,
        document: &str,
        field: &str,
        view: &DocumentView,
        in_force: ResolutionContext<'_>,
    ) -> RegisterResolution {
        let is_merged = view.assigned.contains(field) || view.overruled.contains_key(field);
        let kind = self.declared_type(field);
        if (kind.is_some() || is_merged)
            && let Some(shown) = path::get(&view.fields, field).cloned()
        {
            let cause =
                |kind| format!("the schema declares the type {kind}, which chooses among values of other types");
            return RegisterResolution {
                field: field.to_owned(),
                resolver: Resolver::default(),
                verdict: Verdict::Settled(shown),
                policy: None,
                lacks_base: false,
                adds_up: false,
                errors: kind.filter(|_| !is_merged).map(cause).into_iter().collect(),
                score: view.siblings.get(field).map_or(0, Vec::len) as u32,
                escalate: None,
                is_timed_out: false,
                correction: Correction::new(field, view, None, false),
            };
        }
        self.with_case(document, field, view, in_force, |case, choice, mut errors, described| {
            let is_reopened = knowledge::is_reopened(document, view);
            let choice = choice.filter(|_| !is_reopened);
            let (resolver, described) = match choice {
                Some(choice) => (choice.resolver, choice.settings),
                None if is_reopened => (Resolver::Manual, described),
                None => (self.declared_resolver(field), described),
            };
            let adds_up = match resolver {
                Resolver::ThreeWay => described.merge.uses_strategy(Strategy::SumOfChanges),
                resolver => matches!(resolver, Resolver::Expr | Resolver::Custom) && case.base().is_ok(),
            };
            let resolver = if !adds_up && are_equal(case.siblings) { Resolver::LastWriter } else { resolver };
            let resolved = resolve(case, resolver, described);
            let escalate = choice.and_then(|choice| choice.escalate);
            let noted = || in_force.escalations?.escalation(&conflict_id(&[document, field], case.siblings));
            let is_timed_out = escalate.is_some_and(Escalate::is_timeout)
                && resolved.verdict.value().is_none()
                && noted() == Some(To::Fallback);
            let ResolverOutcome { resolver, verdict, errors: unable } =
                if is_timed_out { fall_back(case, described, resolved) } else { resolved };
            errors.extend(unable);
            let mut causes =
                errors.iter().chain(if let Verdict::Unable(cause) = &verdict { Some(cause) } else { None });
            let lacks_base =
                case.base().is_err_and(|why| why.is_unknown() && causes.any(|it| it.contains(&why.to_string())));
            // Hundreds of conditions can fail for each conflict. Only those errors stay that the conflict shows.
            errors.truncate(if lacks_base { FAILURES_MAX } else { 1 });
            errors.shrink_to_fit();
            RegisterResolution {
                field: field.to_owned(),
                resolver,
                correction: Correction::new(field, view, verdict.value(), adds_up),
                verdict,
                policy: choice.map(|choice| format!("{}@{}/{}", choice.policy, choice.version, choice.rule)),
                errors,
                lacks_base,
                adds_up,
                score: case.inputs.score,
                escalate,
                is_timed_out,
            }
        })
    }

    /// Builds the case for a contested register and passes it to `answer`. `answer` also receives the matching policy
    /// rule, the errors from policy conditions, and the resolver settings from the schema.
    fn with_case<R>(
        &self,
        document: &str,
        field: &str,
        view: &DocumentView,
        in_force: ResolutionContext<'_>,
        answer: impl FnOnce(&Case<'_>, Option<PolicyMatch<'_>>, Vec<String>, &CompiledSettings) -> R,
    ) -> R {
        let mut case = Case {
            document,
            field,
            siblings: view.siblings.get(field).map_or(&[][..], Vec::as_slice),
            fields: &view.fields,
            holds: &|value| self.keeps_invariants(document, view, field, value, in_force.budget),
            custom_resolvers: in_force.custom_resolvers,
            inputs: ResolverInputs::default(),
        };
        let contested = view.contested_registers().min(COUNTED_REGISTERS_MAX);
        let score = score(&case, contested, self.has_invariants());
        case.inputs = ResolverInputs { trained_model: in_force.advisor, contested, score, budget: in_force.budget };
        let other_names = if self.schema.has_renames() { self.schema.register_names(field) } else { Vec::new() };
        let (choice, failed) = in_force.policies.first_match(&case, &other_names, score);
        let unprepared = CompiledSettings::default();
        answer(&case, choice, failed, self.resolver_settings(field).unwrap_or(&unprepared))
    }

    /// Tries one resolver on a contested register. It uses the settings of the matching policy rule or of the schema.
    /// There are no fallbacks, because the caller asked for this resolver by name.
    pub fn try_resolver(
        &self,
        document: &str,
        register: &str,
        view: &DocumentView,
        resolver: Resolver,
        in_force: ResolutionContext<'_>,
    ) -> Verdict {
        if !view.siblings.contains_key(register) {
            return Verdict::Unable("it has no siblings".to_owned());
        }
        self.with_case(document, register, view, in_force, |case, choice, _, declared| {
            let described = choice.iter().map(|choice| choice.settings).chain([declared]);
            let fit = described.map(|prepared| (prepared, prepared.settings.suffice(resolver)));
            match fit.min_by_key(|(_, fit)| fit.is_err()) {
                Some((_, Err(cause))) => {
                    Verdict::Unable(format!("{cause}, and neither the schema nor a policy gives it"))
                }
                fit => run_resolver(case, resolver, fit.map_or(declared, |(prepared, _)| prepared)),
            }
        })
    }

    /// The value that a voter proposes for a contested register. The fallback resolvers are tried in order. The default
    /// fallback is `last_writer`. `None` if no fallback gives a value.
    pub fn vote_proposal(
        &self,
        document: &str,
        register: &str,
        view: &DocumentView,
        in_force: ResolutionContext<'_>,
    ) -> Option<Json> {
        if !view.siblings.contains_key(register) {
            return None;
        }
        self.with_case(document, register, view, in_force, |case, choice, _, declared| {
            let prepared = choice.map_or(declared, |choice| choice.settings);
            let fallbacks: &[Resolver] = match &prepared.settings.fallback[..] {
                [] => &[Resolver::LastWriter],
                fallbacks => fallbacks,
            };
            fallbacks.iter().find_map(|resolver| run_resolver(case, *resolver, prepared).value().cloned())
        })
    }

    /// Returns true if any rule concerns a single document.
    pub fn has_single_document_rules(&self) -> bool {
        self.rules.iter().any(|ready| ready.rule.over.is_none() && ready.rule.check.is_some())
    }

    /// True if the schema lets the conflict of one register depend on other fields of its document.
    pub fn relates_fields(&self) -> bool {
        self.has_single_document_rules()
            || self.schema.has_renames()
            || self.compiled_settings.values().any(CompiledSettings::reads_document)
    }

    pub(super) fn has_invariants(&self) -> bool {
        self.rules.iter().any(|ready| ready.rule.class() == Class::Invariant)
    }

    /// Checks the invariants that read this register, as if the register contained `value`. Other invariants do not
    /// matter: they may be broken because of another field.
    fn keeps_invariants(
        &self,
        document: &str,
        view: &DocumentView,
        register: &str,
        value: &Json,
        spent: Option<&StepBudget>,
    ) -> Result<(), String> {
        let own = self.rules.iter().filter(|ready| ready.rule.class() == Class::Invariant && ready.rule.over.is_none());
        let mut at_stake = own.filter(|ready| ready.reads_field(&path::field(register))).peekable();
        if at_stake.peek().is_none() {
            return Ok(());
        }
        let fields = with_register_value(&view.fields, register, value);
        let own = StepBudget::default();
        let variables = document_variables(document, &fields, spent.unwrap_or(&own));
        at_stake.find_map(|ready| ready.violation(&variables)).map_or(Ok(()), Err)
    }
}

fn are_equal(siblings: &[Sibling]) -> bool {
    siblings.windows(2).all(|pair| pair[0].value == pair[1].value)
}

impl CompiledRule {
    pub(crate) fn reads_field(&self, field: &str) -> bool {
        self.fields.as_ref().is_none_or(|fields| fields.contains(field))
    }

    /// True if the path in `exclusive` or `sum` starts with this field.
    pub(crate) fn has_path_in(&self, field: &str) -> bool {
        self.path.as_ref().is_some_and(|path| path.field() == Some(field))
    }

    /// Explains how a document breaks this rule. A rule whose evaluation fails counts as broken, with the error as the
    /// cause.
    pub fn violation(&self, variables: &Variables<'_>) -> Option<String> {
        let expression = match self.check.as_ref()? {
            Ok(expression) => expression,
            Err(cause) => return Some(cause.clone()),
        };
        match expression.holds(variables) {
            Ok(true) => None,
            Ok(false) => Some(format!("`{}` does not hold", expression.text())),
            Err(cause) => Some(cause),
        }
    }
}

/// The variables that a single-document rule can use.
pub fn document_variables<'a>(
    document: &'a str,
    fields: &'a Map<String, Json>,
    spent: &'a StepBudget,
) -> Variables<'a> {
    Variables::new(spent).with("doc", fields).with("id", id_of(document))
}

/// The id within `collection/id`.
pub fn id_of(document: &str) -> &str {
    document.split_once('/').map_or(document, |(_, id)| id)
}

fn with_register_value(fields: &Map<String, Json>, register: &str, value: &Json) -> Map<String, Json> {
    let mut fields = fields.clone();
    path::set(&mut fields, register, value.clone());
    fields
}

#[cfg(test)]
mod tests;
