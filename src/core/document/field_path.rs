//! How a user names a value in a document: in filters, sorts, selections, counts, indexes and rules.
//!
//! | text | value |
//! |---|---|
//! | `host` or `doc.host` | a field |
//! | `labels.env` | a member of an object |
//! | `containers[0].image` | a member of the first element of a list |
//! | `labels["example.org/team"]`, `doc["a.b"]` | a member or a field with any name |

use std::fmt;

use serde_json::{Map, Value as Json};

/// A field, and the steps to a value inside it. The path without a field is the id of the document.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldPath {
    pub(crate) field: Option<String>,
    pub(crate) steps: Vec<Step>,
}

/// One step into a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A member of an object.
    Key(String),
    /// An element of a list, counted from 0.
    Index(usize),
}

/// A text is not a path.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a path: write it like labels.env, containers[0].image or labels[\"example.org/team\"]")]
pub struct PathError(String);

impl FieldPath {
    /// Parses the text of a path.
    pub fn parse(text: &str) -> Result<Self, PathError> {
        let steps = match text.strip_prefix("doc").filter(|rest| rest.starts_with(['.', '['])) {
            Some(rest) => parse_steps(rest),
            None => parse_steps(&format!(".{text}")),
        };
        steps.and_then(Self::of_steps).ok_or_else(|| PathError(text.to_owned()))
    }

    /// The path in a schema. A stored schema can have any text there, which then names a field.
    pub fn of_schema(text: &str) -> Self {
        Self::parse(text).unwrap_or_else(|_| Self { field: Some(text.to_owned()), steps: Vec::new() })
    }

    /// `None` unless the first step names a field.
    pub(crate) fn of_steps(mut steps: Vec<Step>) -> Option<Self> {
        let Step::Key(field) = steps.first()?.clone() else { return None };
        steps.remove(0);
        Some(Self { field: Some(field), steps })
    }

    /// `None` for the id.
    pub fn field(&self) -> Option<&str> {
        self.field.as_deref()
    }

    /// The way from the field to the value.
    pub fn steps(&self) -> &[Step] {
        &self.steps
    }

    /// The member of the field in which the value is.
    pub fn first_key(&self) -> Option<&str> {
        if let Step::Key(key) = self.steps.first()? { Some(key) } else { None }
    }

    /// True if both paths name the same value, or if one value is inside the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.field == other.field && self.steps.iter().zip(&other.steps).all(|(a, b)| a == b)
    }

    /// The value among these fields, if there is one.
    pub fn get<'f>(&self, fields: &'f Map<String, Json>) -> Option<&'f Json> {
        self.steps.iter().try_fold(fields.get(self.field()?)?, |value, step| step.get(value))
    }
}

impl Step {
    pub(crate) fn get<'v>(&self, value: &'v Json) -> Option<&'v Json> {
        match self {
            Self::Key(key) => value.get(key),
            Self::Index(index) => value.get(index),
        }
    }

    pub(crate) fn take(&self, mut value: Json) -> Option<Json> {
        match self {
            Self::Key(key) => value.get_mut(key).map(Json::take),
            Self::Index(index) => value.get_mut(index).map(Json::take),
        }
    }
}

/// Parses steps such as `.a[0]["b.c"]`.
fn parse_steps(mut text: &str) -> Option<Vec<Step>> {
    let mut steps = Vec::new();
    while !text.is_empty() {
        let (step, rest) = match text.strip_prefix('.') {
            Some(rest) => split_name(rest)?,
            None => split_brackets(text.strip_prefix('[')?.trim_start())?,
        };
        steps.push(step);
        text = rest;
    }
    Some(steps)
}

fn split_name(text: &str) -> Option<(Step, &str)> {
    let (name, rest) = text.split_at(text.find(['.', '[']).unwrap_or(text.len()));
    (!name.is_empty()).then(|| (Step::Key(name.to_owned()), rest))
}

/// `text` starts after the opening bracket.
fn split_brackets(text: &str) -> Option<(Step, &str)> {
    let (step, rest) = if let Some(quoted) = text.strip_prefix('\'') {
        quoted.split_once('\'').map(|(key, rest)| (Step::Key(key.to_owned()), rest))?
    } else if text.starts_with('"') {
        let mut strings = serde_json::Deserializer::from_str(text).into_iter::<String>();
        (Step::Key(strings.next()?.ok()?), &text[strings.byte_offset()..])
    } else {
        let (digits, rest) = text.split_at(text.find(']')?);
        (Step::Index(digits.trim_end().parse().ok()?), rest)
    };
    Some((step, rest.trim_start().strip_prefix(']')?))
}

/// A text that [`FieldPath::parse`] reads as the same path.
impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_plain = |name: &str| !name.is_empty() && !name.contains(['.', '[', ',']);
        match self.field() {
            None => f.write_str("id")?,
            Some(field) if is_plain(field) && field != "doc" => f.write_str(field)?,
            Some(field) => write!(f, "doc[{}]", Json::from(field))?,
        }
        self.steps.iter().try_for_each(|step| match step {
            Step::Key(key) if is_plain(key) => write!(f, ".{key}"),
            Step::Key(key) => write!(f, "[{}]", Json::from(key.as_str())),
            Step::Index(index) => write!(f, "[{index}]"),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_spelling_finds_its_value() {
        let fields = json!({"a": {"b": [1, {"c.d": 2}], "x-y": 3}, "a.b": 4, "doc": 5});
        for (text, value) in [
            ("a.b[0]", 1),
            ("doc.a.b[1][\"c.d\"]", 2),
            ("a['b'][ 1 ][ 'c.d' ]", 2),
            ("a.x-y", 3),
            ("doc[\"a.b\"]", 4),
            ("doc", 5),
        ] {
            let path = FieldPath::parse(text).unwrap();
            assert_eq!(path.get(fields.as_object().unwrap()), Some(&json!(value)), "{text}");
            assert_eq!(FieldPath::parse(&path.to_string()), Ok(path));
        }
    }

    #[test]
    fn a_text_that_is_no_path_is_refused() {
        for text in ["", "a.", ".a", "a..b", "a[", "a[]", "a[-1]", "a[*]", "a[0]b", "a[\"b]", "[0]", "doc[0]", "doc."] {
            assert!(FieldPath::parse(text).is_err(), "{text}");
        }
    }
}
