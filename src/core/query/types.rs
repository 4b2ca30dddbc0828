//! Finds a comparison that can never be true because of its types, such as `memory_mb == "2048"`.
//!
//! A schema does not say whether a field has numbers or strings. So the check looks at some documents.

use serde_json::Value as Json;

use super::condition::{Condition, type_of};
use super::{FieldPath, FieldSource};
use crate::document::KeyLookup;
use crate::document::field_path::Step;

/// Finds the comparisons in a filter that can never be true, because the field has another type than the literal. It
/// looks at a sample of documents, and suspects each comparison until a document has the right type for it.
#[derive(Debug, Default)]
pub struct TypeCheck<'f>(Vec<Comparison<'f>>);

#[derive(Debug)]
struct Comparison<'f> {
    path: &'f FieldPath,
    /// The types of the literals.
    wanted: Vec<&'static str>,
    /// Describes the first value of another type.
    mistake: Option<String>,
}

impl<'f> TypeCheck<'f> {
    pub(super) fn of(condition: &'f Condition) -> Self {
        let mut check = Self::default();
        let mut open = vec![condition];
        while let Some(condition) = open.pop() {
            match condition {
                Condition::And(both) | Condition::Or(both) => open.extend(both.iter().rev()),
                Condition::Not(inner) => open.push(inner),
                Condition::OneOf(path, literals) => check.add(path, literals),
                Condition::Compare { path, literal, .. } => check.add(path, std::slice::from_ref(literal)),
                _ => {}
            }
        }
        check
    }

    /// True if more documents cannot change the result.
    pub fn is_done(&self) -> bool {
        self.0.is_empty()
    }

    /// Clears the comparisons whose types fit this document.
    pub fn observe(&mut self, document: &dyn FieldSource) {
        self.0.retain_mut(|comparison| !comparison.fits(document));
    }

    /// Describes a comparison whose field had only values of other types.
    pub fn into_mismatch(self) -> Option<String> {
        self.0.into_iter().find_map(|comparison| comparison.mistake)
    }

    fn add(&mut self, path: &'f FieldPath, literals: &[Json]) {
        let wanted: Vec<_> = literals.iter().filter(|literal| !literal.is_null()).map(type_of).collect();
        if !wanted.is_empty() {
            self.0.push(Comparison { path, wanted, mistake: None });
        }
    }
}

impl Comparison<'_> {
    fn fits(&mut self, document: &dyn FieldSource) -> bool {
        let value = self.path.read(document);
        let fits = self.wanted.contains(&type_of(&value));
        if !fits && self.mistake.is_none() {
            self.mistake = if value.is_null() { self.no_object(document) } else { Some(self.wrong_type(&value)) };
        }
        fits
    }

    fn wrong_type(&self, value: &Json) -> String {
        let path = self.path;
        let wanted = self.wanted[0];
        let advice = match value {
            Json::Array(_) => ": look for an element with `in`, as in \"gpu\" in tags",
            Json::Object(_) => ": name one of its members",
            Json::String(_) => ": put the value in quotes",
            _ if wanted == "a string" => ": remove the quotes",
            _ => "",
        };
        format!("`{path}` is {}, but the filter compares it with {wanted}{advice}", type_of(value))
    }

    /// Describes a path that asks a list or a string for a member, such as `tags.length`.
    fn no_object(&self, document: &dyn FieldSource) -> Option<String> {
        let (Step::Key(member), outer) = self.path.steps().split_last()? else { return None };
        if outer.is_empty() && document.key(self.path.field()?, member) != KeyLookup::Unknown {
            return None;
        }
        let parent = FieldPath { field: self.path.field.clone(), steps: outer.to_vec() };
        let value = parent.read(document);
        (value.is_array() || value.is_string()).then(|| {
            format!("`{parent}` is {}, so it has no member `{member}`: write size(…) for its length", type_of(&value))
        })
    }
}
