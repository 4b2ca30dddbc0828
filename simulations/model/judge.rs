//! Compares a document with the results that the page allows.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::{Value as Json, json};

use crate::history::{History, Writes};
use crate::nested::NestedSiblings;
use crate::read::{Reader, is_missing};
use crate::schema::Schema;
use crate::tree::Tree;
use crate::write::Fields;

/// A document as a reader sees it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Document {
    pub fields: Fields,
    /// The concurrent values of a field, or of a key in it. They include the winner.
    pub siblings: BTreeMap<(String, Option<String>), Vec<Json>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Judged {
    Right,
    /// Nothing is wrong, but the page says nothing of one value. So the model cannot follow further writes.
    Unspecified,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// What is wrong, in a few words that do not depend on the values.
    pub kind: &'static str,
    pub text: String,
}

/// One allowed result for a field or a key.
#[derive(Clone, Debug)]
pub(crate) struct Outcome<'a> {
    pub pattern: Pattern<'a>,
    pub siblings: Siblings,
}

#[derive(Clone, Debug)]
pub(crate) enum Pattern<'a> {
    Missing,
    Value(Json),
    Keys(BTreeMap<&'a str, Vec<Outcome<'a>>>),
    Tree(Tree<'a>),
    Unspecified,
}

/// Neither the order nor repeats count.
#[derive(Clone, Debug)]
pub(crate) enum Siblings {
    Exactly(Vec<Json>),
    /// These values are listed, unless readers see them.
    AtLeast(Vec<Json>),
    /// Some values are listed.
    Some,
    Nested(NestedSiblings),
}

impl History {
    /// Judges what a node with this schema shows after the writes `seen`.
    pub fn judge(&self, schema: &Schema, seen: Writes, shown: Option<&Document>) -> Result<Judged, Fault> {
        let fault = |kind, text: String| Err(Fault { kind, text });
        let shown = match (shown, self.exists(seen)) {
            (None, false) => return Ok(Judged::Right),
            (None, true) => return fault("missing document", "there is no document".to_owned()),
            (Some(shown), false) => return fault("needless document", format!("{shown}, instead of no document")),
            (Some(shown), true) => shown,
        };
        if let Some(name) = shown.fields.keys().find(|name| schema.0.iter().all(|field| field.name != *name)) {
            return fault("unknown field", format!("{shown} has the field {name}"));
        }
        let mut judged = Judged::Right;
        for field in &schema.0 {
            let mut allowed = Reader { history: self, field, seen }.field();
            for outcome in allowed.iter_mut().filter(|outcome| matches!(outcome.pattern, Pattern::Missing)) {
                outcome.pattern = field.default.clone().map_or(Pattern::Missing, Pattern::Value);
            }
            let value = shown.fields.get(field.name);
            let listed = |key: Option<&str>| {
                let mut places = shown.siblings.iter();
                let found = places.find(|((name, inner), _)| name == field.name && inner.as_deref() == key);
                Some(found.map_or(&[][..], |(_, values)| values))
            };
            if !allowed.iter().any(|outcome| outcome.allows(value, None, &listed)) {
                let is_value_right = allowed.iter().any(|outcome| outcome.allows(value, None, &|_| None));
                let kind = if is_value_right { "wrong siblings" } else { "wrong value" };
                return fault(kind, format!("{shown}, but {} must be {}", field.name, one_of(&allowed)));
            }
            if allowed.iter().any(|outcome| matches!(outcome.pattern, Pattern::Unspecified)) {
                judged = Judged::Unspecified;
            }
        }
        Ok(judged)
    }
}

/// Returns the siblings of the field, or of a key. `None` skips the check.
type Listed<'a> = dyn Fn(Option<&str>) -> Option<&'a [Json]> + 'a;

impl<'a> Outcome<'a> {
    pub fn of(pattern: Pattern<'a>) -> Self {
        Self { pattern, siblings: Siblings::Exactly(Vec::new()) }
    }

    /// Equal values are no siblings.
    pub fn among(value: Json, mut siblings: Vec<Json>) -> Self {
        if siblings.iter().all(|sibling| *sibling == siblings[0]) {
            siblings.clear();
        }
        Self { pattern: Pattern::Value(value), siblings: Siblings::Exactly(siblings) }
    }

    /// One value that fits the pattern.
    pub fn example(&self) -> Option<Json> {
        match &self.pattern {
            Pattern::Value(value) => Some(value.clone()),
            Pattern::Keys(keys) => {
                let present = keys.iter().filter(|(_, all)| !all.first().is_some_and(is_missing));
                present.map(|(key, all)| Some((*key, all.first()?.example()?))).collect()
            }
            _ => None,
        }
    }

    /// True if the pattern allows several values for one of its keys.
    pub fn has_uncertain_key(&self) -> bool {
        let Pattern::Keys(keys) = &self.pattern else { return false };
        keys.values().any(|all| all.windows(2).any(|pair| pair[0].example() != pair[1].example()))
    }

    fn allows(&self, value: Option<&Json>, key: Option<&str>, listed: &Listed<'_>) -> bool {
        let fits = match (&self.pattern, value) {
            (Pattern::Unspecified, _) | (Pattern::Missing, None) => true,
            (Pattern::Value(right), Some(value)) => right == value,
            (Pattern::Tree(tree), Some(value)) => tree.find(value).is_some(),
            (Pattern::Keys(keys), Some(Json::Object(members))) => {
                let allows = |key, all: &[Self]| all.iter().any(|one| one.allows(members.get(key), Some(key), listed));
                members.keys().all(|key| keys.contains_key(key.as_str()))
                    && keys.iter().all(|(key, all)| allows(*key, all))
            }
            _ => false,
        };
        fits && listed(key).is_none_or(|listed| match &self.siblings {
            Siblings::Exactly(all) => {
                all.iter().all(|it| listed.contains(it)) && listed.iter().all(|it| all.contains(it))
            }
            Siblings::AtLeast(all) => all.iter().all(|it| listed.contains(it) || Some(it) == value),
            Siblings::Some => !listed.is_empty(),
            Siblings::Nested(siblings) => siblings.allows(value, listed),
        })
    }
}

fn one_of(outcomes: &[Outcome<'_>]) -> String {
    let mut texts = Vec::from_iter(outcomes.iter().map(Outcome::to_string));
    texts.dedup();
    texts.join(" or ")
}

impl fmt::Display for Outcome<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.pattern {
            Pattern::Missing => f.write_str("missing")?,
            Pattern::Value(value) => write!(f, "{value}")?,
            Pattern::Keys(keys) => {
                let keys = Vec::from_iter(keys.iter().map(|(key, all)| format!("{key}: {}", one_of(all))));
                write!(f, "{{{}}}", keys.join(", "))?;
            }
            Pattern::Tree(tree) => write!(f, "{tree}")?,
            Pattern::Unspecified => f.write_str("any value")?,
        }
        match &self.siblings {
            Siblings::Exactly(all) if !all.is_empty() => write!(f, " with the siblings {}", json!(all)),
            Siblings::AtLeast(all) if !all.is_empty() => write!(f, " with at least the siblings {}", json!(all)),
            Siblings::Some => f.write_str(" with siblings"),
            Siblings::Nested(siblings) => write!(f, " with the live leaves {}", siblings.describe()),
            _ => Ok(()),
        }
    }
}

impl fmt::Display for Document {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", json!(self.fields))?;
        self.siblings.iter().try_for_each(|((field, key), values)| {
            let key = key.as_ref().map_or(String::new(), |key| format!("[{key}]"));
            write!(f, " (siblings of {field}{key}: {})", json!(values))
        })
    }
}
