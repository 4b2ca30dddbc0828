//! Policies: ordered rules that select resolvers.

use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::named::{Named, named};
use crate::resolver::{Criterion, EXPRESSION_BYTES_MAX, Resolver, Settings};

/// The definition of a policy, with its expressions as text.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Policy {
    /// A description for people.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub about: String,
    /// The rules, in the order in which they are tried.
    #[serde(default)]
    pub rules: Vec<Rule>,
}

/// A rule of a policy. An empty `collections` matches all collections except `disputes`. An empty `fields` matches
/// all fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RuleText", into = "RuleText")]
pub struct Rule {
    /// Identifies the rule in reports.
    pub name: String,
    /// The collections to which the rule applies.
    pub collections: Vec<String>,
    /// Names of fields, or prefixes followed by `*`.
    pub fields: Vec<String>,
    /// A condition in CEL that a conflict must meet.
    pub when: Option<String>,
    /// Chooses or merges concurrent values.
    pub resolver: Resolver,
    /// The options of the resolver.
    pub settings: Settings,
    /// What happens if the conflict stays open.
    pub escalate: Option<Escalate>,
}

/// The action to take when a conflict has waited too long.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Escalate {
    /// The next step for a conflict that stays open.
    pub to: To,
    /// The delay before the action. It starts at the time of the newest sibling.
    pub after_ms: u64,
}

impl Escalate {
    /// True if the escalation ends the wait. It is the only one that changes what readers see.
    pub fn is_timeout(self) -> bool {
        self.to == To::Fallback
    }
}

named! {
    /// The next step for a conflict that stays open.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum To {
        /// The conflict is reported by a message and to the webhook, and stays as it is.
        Notify => "notify",
        /// The conflict waits for voters.
        Vote => "vote",
        /// The conflict waits for a person.
        Manual => "manual",
        /// The conflict waits for a person. Until this person decides, nobody else may write the field.
        Freeze => "freeze",
        /// The wait ends, and the first resolver in the rule's `fallback` that gives a value settles the conflict.
        Fallback => "fallback",
    }
}

impl To {
    /// The inverse of [`Self::name`].
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|to| to.name() == name)
    }
}

impl Rule {
    /// True if the rule escalates to its fallback.
    pub fn has_timeout(&self) -> bool {
        self.escalate.is_some_and(Escalate::is_timeout)
    }
}

/// A rule in its written form.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RuleText {
    name: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    collections: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fields: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    when: Option<String>,
    resolver: Named<Resolver>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    order: Vec<Json>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    by: Vec<Criterion>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    expr: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    custom: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    merge: Option<Json>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    fallback: Vec<Named<Resolver>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    escalate: Option<Escalate>,
}

impl TryFrom<RuleText> for Rule {
    type Error = String;

    fn try_from(text: RuleText) -> Result<Self, String> {
        let RuleText { name, collections, fields, when, resolver, order, by, expr, custom, merge, fallback, escalate } =
            text;
        if name.is_empty() || name.len() > 128 || name.chars().any(char::is_control) {
            return Err("the name of a rule must have 1 to 128 bytes and no control characters".to_owned());
        }
        if when.as_ref().is_some_and(|when| when.len() > EXPRESSION_BYTES_MAX) {
            return Err(format!("`when` can have at most {EXPRESSION_BYTES_MAX} bytes"));
        }
        let fallback = fallback.into_iter().map(|resolver| resolver.0).collect();
        let settings = Settings { order, by, expr, custom, merge, fallback };
        settings.check(resolver.0)?;
        Ok(Self { name, collections, fields, when, resolver: resolver.0, settings, escalate })
    }
}

impl From<Rule> for RuleText {
    fn from(rule: Rule) -> Self {
        let Rule { name, collections, fields, when, resolver, settings, escalate } = rule;
        let Settings { order, by, expr, custom, merge, fallback } = settings;
        let fallback = fallback.into_iter().map(Named).collect();
        let resolver = Named(resolver);
        Self { name, collections, fields, when, resolver, order, by, expr, custom, merge, fallback, escalate }
    }
}

/// This schema is written by hand, because a rule has a different form in JSON than in memory.
impl schemars::JsonSchema for Policy {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "PolicyDefinition".into()
    }

    fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let text = schemars::json_schema!({ "type": "string" });
        schemars::json_schema!({
            "type": "object",
            "additionalProperties": false,
            "properties": { "about": text, "rules": { "type": "array", "items": {
                "type": "object", "required": ["name", "resolver"], "properties": { "name": text, "resolver": text, "when": text },
            } } },
        })
    }
}
