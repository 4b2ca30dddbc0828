//! The input and the output of a resolver. A [`Case`] is one register with concurrent values (*siblings*), together
//! with its document. A [`Verdict`] is what the resolver makes of it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

pub use folkmoot_base::conflict::Overruled;
use serde_json::{Map, Value as Json};

use super::advice::ContestedRegister;
use super::advisor::TrainedModel;
use super::expression::Expression;
use super::variables::StepBudget;
use crate::crdt::NoBase;
use crate::document::Sibling;

/// The input of a resolver: the concurrent values (*siblings*) of one register, and the document that contains the
/// register. Both are replicated state, so two nodes with equal clocks see the same case.
#[derive(Clone, Copy)]
pub struct Case<'a> {
    /// `collection/id`.
    pub document: &'a str,
    /// The [path](crate::document::path) of the register: `field`, or `field.key` for a map.
    pub field: &'a str,
    /// There are at least two siblings. The newest comes first.
    pub siblings: &'a [Sibling],
    /// All fields of the document. A contested field has the value of its last writer.
    pub fields: &'a Map<String, Json>,
    /// Checks the schema's invariants as if the field had the given value.
    pub holds: &'a dyn Fn(&Json) -> Result<(), String>,
    /// The resolvers that the program has registered.
    #[doc(hidden)]
    pub custom_resolvers: &'a CustomResolvers,
    /// Inputs that only some resolvers need.
    #[doc(hidden)]
    pub inputs: ResolverInputs<'a>,
}

/// What some resolvers need besides the conflicting values: the trained model and the facts about the conflict from
/// which `advisor` predicts a person's choice, and the budget that limits the cost of CEL expressions.
#[derive(Clone, Copy, Debug, Default)]
pub struct ResolverInputs<'a> {
    /// The active model. `None` if the advisor is off.
    pub trained_model: Option<&'a TrainedModel>,
    /// The number of registers in the document that have siblings, including this register.
    pub contested: usize,
    /// The severity of the conflict as a number. Higher is more serious.
    pub score: u32,
    /// The evaluation budget. All expressions for this document share it. `None` gives each expression a full budget.
    pub budget: Option<&'a StepBudget>,
}

impl fmt::Debug for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Case").field("document", &self.document).field("field", &self.field).finish_non_exhaustive()
    }
}

impl<'a> Case<'a> {
    /// The value before the concurrent writes: the last one that all siblings descend from.
    pub fn base(&self) -> Result<&'a Json, NoBase> {
        self.siblings.first().map_or(Err(NoBase::NotRecorded), Sibling::base)
    }

    /// Fails if the expression uses `base`, and the base is unknown. `null` would claim that there is no base.
    pub(super) fn check_base_for(&self, expression: &Expression) -> Result<(), String> {
        match self.base() {
            Err(reason) if reason.is_unknown() && expression.uses("base") => Err(reason.to_string()),
            _ => Ok(()),
        }
    }

    /// The concurrent values, the newest first.
    pub fn values(&self) -> impl Iterator<Item = &'a Json> {
        self.siblings.iter().map(|sibling| &sibling.value)
    }

    /// The case as the advisor sees it.
    #[doc(hidden)]
    pub fn contested(&self) -> ContestedRegister<'a> {
        let Self { document, field, siblings, inputs: ResolverInputs { contested, score, .. }, .. } = *self;
        ContestedRegister { document, field, siblings, contested, score }
    }

    /// The value with the latest stamp.
    pub fn newest(&self) -> Option<&'a Json> {
        self.siblings.first().map(|sibling| &sibling.value)
    }
}

/// What a resolver makes of concurrent values: one value, a wait for a decision, or a failure.
#[derive(Clone, Debug, PartialEq)]
pub enum Verdict {
    /// The resolver chose or computed this value.
    Settled(Json),
    /// The value was merged from several siblings. Each change of a sibling is either in the value or in the list of
    /// lost changes.
    Merged(Json, Vec<Overruled>),
    /// The conflict waits for a decision.
    Waits(WaitsFor),
    /// The resolver cannot resolve this conflict, for the given reason.
    Unable(String),
}

impl Verdict {
    /// The resolved value, if there is one.
    pub fn value(&self) -> Option<&Json> {
        match self {
            Verdict::Settled(value) | Verdict::Merged(value, _) => Some(value),
            Verdict::Waits(_) | Verdict::Unable(_) => None,
        }
    }
}

/// Who must decide a conflict that its resolver does not settle automatically.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitsFor {
    /// Somebody must resolve the conflict by hand.
    Person,
    /// A majority of the voters must choose a value.
    Voters,
}

/// A resolver function that the embedding program provides. For the same case it must return the same result on every
/// node.
pub type CustomResolverFn = Arc<dyn Fn(&Case<'_>) -> Result<Json, String> + Send + Sync>;

/// The resolver functions that the embedding program has registered, by name. A schema or a policy selects one with the
/// resolver `custom`.
#[derive(Clone, Default)]
pub struct CustomResolvers(BTreeMap<String, CustomResolverFn>);

impl CustomResolvers {
    /// Adds a resolver, or replaces the one with this name.
    pub fn register(&mut self, name: impl Into<String>, custom: CustomResolverFn) {
        self.0.insert(name.into(), custom);
    }

    /// The resolver that is registered under this name.
    pub fn get(&self, name: &str) -> Option<&CustomResolverFn> {
        self.0.get(name)
    }

    /// All resolvers, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &CustomResolverFn)> {
        self.0.iter().map(|(name, custom)| (name.as_str(), custom))
    }
}

impl fmt::Debug for CustomResolvers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}
