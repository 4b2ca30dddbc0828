//! The rules of a schema are conditions for whole documents. Fields merge independently, so a merged document can break
//! a rule.
//!
//! ```toml
//! [[rules]]
//! name = "a stopped vm does not migrate"
//! check = "!(doc.power_state == 'stopped' && doc.migration == 'running')"
//!
//! [[rules]]
//! name = "a host holds its vms"
//! class = "invariant"
//! severity = "critical"
//! over = { collection = "vms", where = "item.host == id", sum = "memory_mb" }
//! check = "total <= doc.memory_mb"
//!
//! [[rules]]
//! name = "one vm for each address"
//! exclusive = "address"
//! ```
//!
//! `check` and `where` are CEL expressions. A `check` can use `doc` and `id`. The key `over` selects the documents of
//! another collection that match `where`. With `over`, a `check` can use two more variables: `count` is the number of
//! selected documents, and `total` adds up the field named in `sum`. An `exclusive` field must have a different value
//! in every document of the collection.

pub use folkmoot_base::conflict::Severity;
use serde::{Deserialize, Deserializer, Serialize, de};

use super::address::check_collection;
use super::schema::check_field_name;
use super::settings::check_length;

/// The maximum number of rules in a schema. Each is checked whenever a document of the collection changes.
pub const RULES_MAX: usize = 64;
/// The maximum number of `over` and `exclusive` rules in a schema. Each such rule reads the whole collection after a
/// change.
pub const OVER_MANY_MAX: usize = 8;
const NAME_BYTES_MAX: usize = 128;

/// A condition that documents must meet. A violation that no node could refuse is reported as a conflict.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// Identifies the rule in reports.
    pub name: String,
    /// The class of that conflict. By default, it follows from the form of the rule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<Class>,
    /// Overrides the severity of that conflict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// The document breaks the rule if this expression is false.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<String>,
    /// The documents of another collection that the check can use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub over: Option<Over>,
    /// The path of a value that must differ in each document.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exclusive: Option<String>,
    /// With `false`, a write may break a rule about one document, which is then only reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub enforce: Option<bool>,
}

/// The `over` clause of a schema's rule. It selects documents of another collection, counts them, and can add up one of
/// their fields, so that the rule can check a limit such as the memory of all VMs on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Over {
    /// The collection to select from.
    pub collection: String,
    /// The expression that selects the documents. It can use `item`, `item_id`, `doc` and `id`.
    #[serde(rename = "where")]
    pub condition: String,
    /// The path of the number to add up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sum: Option<String>,
}

/// The kind of conflict that is reported when documents break a rule of their schema: fields that contradict each
/// other, an exceeded limit, or two claims to one resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Class {
    /// Merged fields contradict each other.
    Semantic,
    /// A limit is exceeded.
    Invariant,
    /// Two documents claim the same exclusive resource.
    Contention,
}

impl Rule {
    /// Returns the declared class. The default depends on whether the rule uses `exclusive` or `over`.
    pub fn class(&self) -> Class {
        let by_form = match (&self.exclusive, &self.over) {
            (Some(_), _) => Class::Contention,
            (None, Some(_)) => Class::Invariant,
            (None, None) => Class::Semantic,
        };
        self.class.unwrap_or(by_form)
    }

    /// True if a node refuses a write that breaks this rule.
    pub fn refuses_writes(&self) -> bool {
        self.check.is_some() && self.over.is_none() && self.enforce != Some(false)
    }

    /// The path in `exclusive` or `sum`.
    pub fn path(&self) -> Option<&str> {
        self.exclusive.as_deref().or_else(|| self.over.as_ref()?.sum.as_deref())
    }

    fn check(&self) -> Result<(), String> {
        let name = &self.name;
        if name.is_empty() || name.len() > NAME_BYTES_MAX || name.chars().any(char::is_control) {
            return Err(format!("the name of a rule must have 1 to {NAME_BYTES_MAX} bytes and no control characters"));
        }
        match (&self.check, &self.exclusive) {
            (Some(text), None) => check_length("check", text)?,
            (None, Some(field)) if self.over.is_none() => check_field_name(field).map_err(|error| error.to_string())?,
            _ => return Err(format!("the rule `{name}` needs either `check` or `exclusive` (`over` needs `check`)")),
        }
        if self.enforce == Some(true) && !self.refuses_writes() {
            return Err(format!("no node can enforce the rule `{name}`, because it spans documents: remove `enforce`"));
        }
        if let Some(over) = &self.over {
            check_collection(&over.collection).map_err(|error| error.to_string())?;
            check_length("where", &over.condition)?;
            over.sum.as_deref().map_or(Ok(()), check_field_name).map_err(|error| error.to_string())?;
        }
        Ok(())
    }
}

pub(super) fn bounded_rules<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Rule>, D::Error> {
    let rules = Vec::<Rule>::deserialize(deserializer)?;
    let over_many = rules.iter().filter(|rule| rule.over.is_some() || rule.exclusive.is_some()).count();
    if over_many > OVER_MANY_MAX {
        let message =
            format!("a schema can have at most {OVER_MANY_MAX} rules over many documents (`over`, `exclusive`)");
        return Err(de::Error::custom(message));
    }
    if rules.len() > RULES_MAX {
        return Err(de::Error::custom(format!("a schema can have at most {RULES_MAX} rules")));
    }
    let mut names = std::collections::BTreeSet::new();
    for rule in &rules {
        rule.check().map_err(de::Error::custom)?;
        if !names.insert(&rule.name) {
            return Err(de::Error::custom(format!("the rule `{}` is declared twice", rule.name)));
        }
    }
    Ok(rules)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::Schema;

    #[test]
    fn a_rule_round_trips_and_its_form_determines_its_class() {
        let text = "[[rules]]\nname = \"a\"\ncheck = \"doc.x < 3\"\n[[rules]]\nname = \"b\"\nexclusive = \"ip\"\n\
                    [[rules]]\nname = \"c\"\nseverity = \"critical\"\ncheck = \"total < doc.m\"\n\
                    over = { collection = \"vms\", where = \"item.host == id\", sum = \"m\" }\n";
        let schema = Schema::parse(text).unwrap();
        let classes: Vec<Class> = schema.rules.iter().map(Rule::class).collect();
        assert_eq!(classes, [Class::Semantic, Class::Contention, Class::Invariant]);
        assert_eq!(Schema::parse(&schema.to_json().to_string()), Ok(schema));
    }

    #[test]
    fn incomplete_ambiguous_and_duplicate_rules_are_refused() {
        let refused = |rule: &str| Schema::parse(&format!("[[rules]]\n{rule}\n")).unwrap_err().cause;
        assert!(refused("name = \"a\"").contains("needs either `check`"));
        assert!(refused("name = \"a\"\ncheck = \"true\"\nexclusive = \"ip\"").contains("needs either"));
        assert!(refused("name = \"a\"\nchekc = \"true\"").contains("chekc"));
        assert!(refused("name = \"a\"\ncheck = \"true\"\n[[rules]]\nname = \"a\"\ncheck = \"true\"").contains("twice"));
    }
}
