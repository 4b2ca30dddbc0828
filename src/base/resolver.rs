//! The ways to resolve a conflict, and their settings.

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::named::named;

named! {
    /// The rule that resolves the siblings of a contested register at each read.
    ///
    /// The first five resolvers need only the siblings, so this module can apply them. The others may also need
    /// settings, the document or a decision: see `conflict::resolver`. If they find no result, readers see the last
    /// writer's value.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Resolver as "resolver" {
        /// The latest write wins.
        #[default]
        LastWriter => "last_writer",
        /// The earliest write wins.
        FirstWriter => "first_writer",
        /// The value is the array of the different values, newest first. A single value is not wrapped in an array.
        KeepAll => "keep_all",
        /// The largest value wins.
        Max => "max",
        /// The smallest value wins.
        Min => "min",
        /// The union of the elements of all siblings.
        Union => "union",
        /// Merges objects key by key.
        DeepMerge => "deep_merge",
        /// The value that comes first in a declared order.
        Priority => "priority",
        /// The sibling that is best by declared criteria.
        Prioritize => "prioritize",
        /// Ignores all concurrent writes and keeps the previous value.
        Discard => "discard",
        /// Compares each sibling with the previous value, and merges the changes.
        ThreeWay => "three_way",
        /// Merges the edits of a text.
        Text => "text",
        /// The newest value that satisfies the schema's invariants.
        Rollback => "rollback",
        /// The result of a CEL expression.
        Expr => "expr",
        /// The result of a function in the program that embeds the node.
        Custom => "custom",
        /// A quorum of voters decides.
        Vote => "vote",
        /// A model picks the resolver. The model is trained on the decisions of this cluster.
        Advisor => "advisor",
        /// A person decides.
        Manual => "manual",
        /// Two statements of knowledge become one statement that names both sources.
        Merge => "merge",
    }
}

impl Resolver {
    /// Returns true if the resolver needs the value that the siblings replaced. With such a resolver, each entry also
    /// stores its ancestry: see `crdt::ancestry` in the core.
    pub fn needs_base(self) -> bool {
        matches!(self, Resolver::Discard | Resolver::ThreeWay | Resolver::Text | Resolver::Rollback)
    }
}

/// The maximum length of a CEL expression. Longer expressions take longer to parse and to evaluate.
pub const EXPRESSION_BYTES_MAX: usize = 1024;

/// The maximum number of values in `order`.
const ORDER_MAX: usize = 256;

/// The maximum number of resolvers in `fallback`.
const FALLBACK_MAX: usize = 8;

/// The options of a resolver. Each resolver reads only its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// For `priority`: the values, the most preferred first. For the criterion `source`: the sources.
    pub order: Vec<Json>,
    /// For `prioritize`: the criteria by which the siblings are ranked.
    pub by: Vec<Criterion>,
    /// The expression in CEL that computes the result.
    pub expr: Option<String>,
    /// The name of a resolver that the program has registered.
    pub custom: Option<String>,
    /// The merge rules, not parsed yet. `conflict::merge` parses them.
    pub merge: Option<Json>,
    /// The resolvers to try, in order, if this one gives no value.
    pub fallback: Vec<Resolver>,
}

/// A criterion to compare siblings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Criterion {
    /// The later write wins.
    Recency,
    /// The value with the higher `confidence` wins.
    Confidence,
    /// The value with more names in its `sources` wins. If a value has no `sources`, the nodes that wrote it are
    /// counted instead.
    Sources,
    /// The value with the higher `urgency` wins.
    Urgency,
    /// The value whose `source`, or one of whose `sources`, comes first in `order` wins.
    Source,
}

impl Settings {
    /// Checks that all settings belong to `resolver` or to a fallback, and that none is missing.
    pub fn check(&self, resolver: Resolver) -> Result<(), String> {
        let tried = || std::iter::once(resolver).chain(self.fallback.iter().copied());
        let uses = |wanted: &[Resolver]| tried().any(|resolver| wanted.contains(&resolver));
        let owned = |key: &str, given: bool, owners: &[Resolver]| match given && !uses(owners) {
            true => Err(format!("the resolver {resolver} does not use `{key}`: it is only for {}", owners[0])),
            false => Ok(()),
        };
        let by_source = self.by.contains(&Criterion::Source);
        if by_source && self.order.is_empty() {
            return Err("the criterion `source` needs `order`: list the sources, the most trusted first".to_owned());
        }
        owned("order", !self.order.is_empty() && !by_source, &[Resolver::Priority, Resolver::Advisor])?;
        owned("by", !self.by.is_empty(), &[Resolver::Prioritize, Resolver::Advisor])?;
        owned("expr", self.expr.is_some(), &[Resolver::Expr])?;
        owned("custom", self.custom.is_some(), &[Resolver::Custom])?;
        owned("merge", self.merge.is_some(), &[Resolver::ThreeWay, Resolver::DeepMerge, Resolver::Advisor])?;
        tried().try_for_each(|resolver| self.suffice(resolver))?;
        if self.order.len() > ORDER_MAX {
            return Err(format!("`order` can have at most {ORDER_MAX} values"));
        }
        if self.fallback.len() > FALLBACK_MAX {
            return Err(format!("`fallback` can have at most {FALLBACK_MAX} resolvers"));
        }
        self.expr.as_deref().map_or(Ok(()), |text| check_length("expr", text))
    }

    /// Checks that `resolver` has its required settings.
    pub fn suffice(&self, resolver: Resolver) -> Result<(), String> {
        let (key, given) = match resolver {
            Resolver::Priority => ("order", !self.order.is_empty()),
            Resolver::Expr => ("expr", self.expr.is_some()),
            Resolver::Custom => ("custom", self.custom.is_some()),
            _ => return Ok(()),
        };
        if given { Ok(()) } else { Err(format!("the resolver {resolver} needs `{key}`")) }
    }

    /// Adds these settings to the JSON declaration of a field.
    pub fn write_into(&self, field: &mut Json) {
        let Json::Object(members) = field else { return };
        let mut put = |key: &str, value: Option<Json>| {
            members.extend(value.map(|value| (key.to_owned(), value)));
        };
        put("order", (!self.order.is_empty()).then(|| self.order.clone().into()));
        put("by", (!self.by.is_empty()).then(|| serde_json::json!(self.by)));
        put("expr", self.expr.clone().map(Json::from));
        put("custom", self.custom.clone().map(Json::from));
        put("merge", self.merge.clone());
        let names = || self.fallback.iter().map(|resolver| Json::from(resolver.name())).collect();
        put("fallback", (!self.fallback.is_empty()).then(names));
    }
}

/// Refuses an expression that is too long. `key` names its setting.
pub fn check_length(key: &str, text: &str) -> Result<(), String> {
    match text.len() > EXPRESSION_BYTES_MAX {
        true => Err(format!("`{key}` has {} bytes: use at most {EXPRESSION_BYTES_MAX}", text.len())),
        false => Ok(()),
    }
}
