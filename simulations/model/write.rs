//! The routes by which a client writes a document.

use std::fmt;

use serde_json::{Map, Value as Json, json};

pub type Fields = Map<String, Json>;

#[derive(Clone, Debug, PartialEq)]
pub enum Write {
    Put(Fields),
    /// A put with an `If-Match` that holds if the document exists.
    ConditionalPut(Fields),
    Import(Fields),
    /// The document after the function of an `update`. A client sends its [differences](crate::client::update_steps).
    Update(Fields),
    MergePatch(Fields),
    JsonPatch(Vec<PatchStep>),
    /// Creates the document if it is missing.
    Operations(Vec<Operation>),
    Delete,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    pub field: &'static str,
    pub key: Option<&'static str>,
    pub verb: Verb,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Verb {
    Set(Json),
    Unset,
    Incr(i64),
    Add(Json),
    Remove(Json),
    Splice { at: usize, delete: usize, insert: String },
}

/// A step of a JSON Patch. A path is a JSON Pointer without escapes.
#[derive(Clone, Debug, PartialEq)]
pub enum PatchStep {
    Add(String, Json),
    Replace(String, Json),
    Remove(String),
    Move { from: String, to: String },
}

impl PatchStep {
    pub fn to_json(&self) -> Json {
        match self {
            Self::Add(path, value) => json!({"op": "add", "path": path, "value": value}),
            Self::Replace(path, value) => json!({"op": "replace", "path": path, "value": value}),
            Self::Remove(path) => json!({"op": "remove", "path": path}),
            Self::Move { from, to } => json!({"op": "move", "from": from, "path": to}),
        }
    }

    pub(crate) fn path(&self) -> &str {
        let (Self::Add(path, _) | Self::Replace(path, _) | Self::Remove(path) | Self::Move { to: path, .. }) = self;
        path
    }

    /// Returns `None` if the step does not apply.
    pub(crate) fn apply(&self, root: &mut Json) -> Option<()> {
        let (parent, last) = self.path().rsplit_once('/')?;
        if let Self::Move { from, to } = self {
            let value = root.pointer(from)?.clone();
            Self::Remove(from.clone()).apply(root)?;
            return Self::Add(to.clone(), value).apply(root);
        }
        match (self, root.pointer_mut(parent)?) {
            (Self::Add(_, value), Json::Object(members)) => drop(members.insert(last.to_owned(), value.clone())),
            (Self::Add(_, value), Json::Array(items)) => {
                let at = if last == "-" { items.len() } else { last.parse().ok().filter(|at| *at <= items.len())? };
                items.insert(at, value.clone());
            }
            (Self::Replace(_, value), parent) => *parent.pointer_mut(&format!("/{last}"))? = value.clone(),
            (Self::Remove(_), Json::Object(members)) => drop(members.remove(last)?),
            (Self::Remove(_), Json::Array(items)) => {
                items.remove(last.parse().ok().filter(|at| *at < items.len())?);
            }
            _ => return None,
        }
        Some(())
    }
}

/// The result of a merge patch (RFC 7396).
pub(crate) fn merged(old: Option<&Json>, patch: &Json) -> Json {
    let Json::Object(patch) = patch else { return patch.clone() };
    let mut members = old.and_then(Json::as_object).cloned().unwrap_or_default();
    for (key, value) in patch {
        match value {
            Json::Null => members.remove(key),
            _ => members.insert(key.clone(), merged(members.get(key), value)),
        };
    }
    Json::Object(members)
}

/// Returns `None` if the range is outside the text.
pub(crate) fn spliced(text: &str, at: usize, delete: usize, insert: &str) -> Option<Json> {
    let letters = Vec::from_iter(text.chars());
    let before = letters.get(..at)?;
    let after = letters.get(at + delete..)?;
    Some(json!(String::from_iter(before) + insert + &String::from_iter(after)))
}

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Put(fields) => write!(f, "put {}", json!(fields)),
            Self::ConditionalPut(fields) => write!(f, "put --if-match {}", json!(fields)),
            Self::Import(fields) => write!(f, "import {}", json!(fields)),
            Self::Update(fields) => write!(f, "update to {}", json!(fields)),
            Self::MergePatch(patch) => write!(f, "patch {}", json!(patch)),
            Self::JsonPatch(steps) => write!(f, "patch {}", Json::from_iter(steps.iter().map(PatchStep::to_json))),
            Self::Operations(all) => f.write_str(&Vec::from_iter(all.iter().map(Operation::to_string)).join(", ")),
            Self::Delete => f.write_str("delete"),
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.key.map_or(self.field.to_owned(), |key| format!("{}[{key}]", self.field));
        match &self.verb {
            Verb::Set(value) => write!(f, "set {place} {value}"),
            Verb::Unset => write!(f, "unset {place}"),
            Verb::Incr(by) => write!(f, "incr {place} {by}"),
            Verb::Add(value) => write!(f, "add {place} {value}"),
            Verb::Remove(value) => write!(f, "remove {place} {value}"),
            Verb::Splice { at, delete, insert } => write!(f, "splice {place} at {at}: -{delete} +{insert:?}"),
        }
    }
}
