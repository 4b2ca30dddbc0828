//! How a query names a value in a document: the id, a field, or a member of a field such as `labels.env`.

use std::borrow::Cow;
use std::fmt;

use serde_json::{Map, Value as Json};

use super::{Filter, QueryError, hints};
use crate::document::{KeyLookup, NamedParts};

/// The maximum length of a list of columns. An answer repeats the selected names for each document.
pub const COLUMNS_BYTES_MAX: usize = 1024;
/// The maximum number of names in a list of columns.
const COLUMNS_MAX: usize = 32;

/// Gives a query access to one document: its id, and the values of its fields as clients read them.
pub trait FieldSource {
    /// The collection decides which [`shorthands`] apply. Empty if it is unknown.
    fn collection(&self) -> &str {
        ""
    }

    /// The name of the document within its collection.
    fn id(&self) -> &str;
    /// The resolved value of a field. `None` if the document does not have the field.
    fn field(&self, name: &str) -> Option<Cow<'_, Json>>;

    /// One key of a field, if the source can read it faster than the whole field.
    fn key(&self, _field: &str, _key: &str) -> KeyLookup<'_> {
        KeyLookup::Unknown
    }
}

/// An id, and all fields of the document.
impl FieldSource for (&str, &Map<String, Json>) {
    fn id(&self) -> &str {
        self.0
    }

    fn field(&self, name: &str) -> Option<Cow<'_, Json>> {
        self.1.get(name).map(Cow::Borrowed)
    }
}

/// A collection, an id, and all fields of the document.
impl FieldSource for (&str, &str, &Map<String, Json>) {
    fn collection(&self) -> &str {
        self.0
    }

    fn id(&self) -> &str {
        self.1
    }

    fn field(&self, name: &str) -> Option<Cow<'_, Json>> {
        self.2.get(name).map(Cow::Borrowed)
    }
}

/// Members that a query can name like fields, each with the field that contains it. A VM keeps `cpus` and `memory_mb`
/// in one field, so that they merge together. A real field with such a name wins.
pub fn shorthands(collection: &str) -> &'static [(&'static str, &'static str)] {
    if collection == "vms" { &[("cpus", "size"), ("memory_mb", "size")] } else { &[] }
}

/// The name of a field, followed by the keys of members inside it. The empty path is the id of the document.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldPath(pub(super) Vec<String>);

impl FieldPath {
    /// Parses the name of a field or a member: `labels.env`, `labels["a.b"]` or `doc.host`. Any other text is split at
    /// its dots.
    pub fn parse(name: &str) -> Self {
        let is_expression = name.contains('[') || name.starts_with("doc.");
        let parsed = is_expression.then(|| Filter::parse(name).ok()?.into_path()).flatten();
        parsed.unwrap_or_else(|| Self(name.split('.').map(str::to_owned).collect()))
    }

    /// `None` for the id.
    pub fn field(&self) -> Option<&str> {
        self.0.first().map(String::as_str)
    }

    /// True if both paths name the same value, or if one value is inside the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.field() == other.field() && self.0.iter().zip(&other.0).all(|(a, b)| a == b)
    }

    /// The field that has the value, if this path starts with one of the [`shorthands`].
    pub fn shorthand_field(&self, collection: &str) -> Option<&'static str> {
        shorthands(collection).iter().find(|(name, _)| self.field() == Some(*name)).map(|(_, container)| *container)
    }

    /// The value in a document. A missing field or member is null.
    pub fn read<'a>(&self, document: &'a dyn FieldSource) -> Cow<'a, Json> {
        let Some((field, keys)) = self.0.split_first() else { return Cow::Owned(document.id().into()) };
        let member = |value: Cow<'a, Json>, key: &String| match value {
            Cow::Borrowed(value) => value.get(key).map(Cow::Borrowed),
            Cow::Owned(mut value) => value.get_mut(key).map(|member| Cow::Owned(member.take())),
        };
        let contained = || member(document.field(self.shorthand_field(document.collection())?)?, field);
        let (value, keys) = match keys.first().map_or(KeyLookup::Unknown, |key| document.key(field, key)) {
            KeyLookup::Found(value) => (Some(value), &keys[1..]),
            KeyLookup::Missing => (None, keys),
            KeyLookup::Unknown => (document.field(field).or_else(contained), keys),
        };
        value.and_then(|value| keys.iter().try_fold(value, member)).unwrap_or(Cow::Owned(Json::Null))
    }

    /// Adds the parts of a document that [`FieldPath::read`] needs.
    pub fn add_to(&self, parts: &mut NamedParts, collection: &str) {
        let Some(field) = self.field() else { return };
        parts.add(field, self.0.get(1).map(String::as_str));
        if let Some(container) = self.shorthand_field(collection) {
            parts.add(container, Some(field));
        }
    }
}

impl fmt::Display for FieldPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() { f.write_str("id") } else { f.write_str(&self.0.join(".")) }
    }
}

/// A place where the text of a query names a field directly, as in `host == "ash"`. The name may be a typo, so the
/// caller checks that the field exists. The form `doc.host` is not a mention, because it may name a field that no
/// document has yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldMention {
    /// The name of the field.
    pub field: String,
    pub(super) offset: usize,
}

impl FieldMention {
    /// The error for a field that does not exist. `text` is the query that contains the mention.
    pub fn unknown_field_error(&self, text: &str) -> QueryError {
        let field = &self.field;
        let quoted = Json::from(self.field.as_str());
        let advice = hints::for_name(text.get(..self.offset).unwrap_or_default(), field)
            .map_or_else(|| format!("correct the name, or write doc[{quoted}] to use it anyway"), str::to_owned);
        self.error(text, format!("no document has the field `{field}`: {advice}"))
    }

    /// An error that points at this place in the query `text`.
    pub fn error(&self, text: &str, cause: String) -> QueryError {
        QueryError::at(text, self.offset, cause)
    }
}

/// One item of a query's list of fields to select or to sort by, such as `host,-memory_mb`. A minus asks for descending
/// order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// The name as the user wrote it, without the minus.
    pub name: String,
    /// The field, or the part of it, to read.
    pub path: FieldPath,
    /// True if a minus comes before the name.
    pub descending: bool,
    /// Where the query names the field.
    pub mention: Option<FieldMention>,
}

impl Column {
    /// Parses a comma-separated list of names. A name is `id`, `host`, `labels.env`, or starts with `doc` as in a
    /// filter.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, QueryError> {
        let mut columns = Vec::new();
        let mut offset = 0;
        let mut depth = 0usize;
        let is_separator = |c: char| {
            depth = (depth + usize::from(c == '[')).saturating_sub(usize::from(c == ']'));
            c == ',' && depth == 0
        };
        for item in text.split(is_separator) {
            if columns.len() == COLUMNS_MAX {
                return Err(QueryError::at(text, offset, format!("too many fields: name at most {COLUMNS_MAX}")));
            }
            let start = offset + item.len() - item.trim_start().len();
            columns.push(Self::parse(item.trim(), start).map_err(|cause| QueryError::at(text, start, cause))?);
            offset += item.len() + 1;
        }
        Ok(columns)
    }

    fn parse(item: &str, offset: usize) -> Result<Self, &'static str> {
        let name = item.strip_prefix('-').unwrap_or(item);
        let (path, mention) = if name == "id" {
            (FieldPath::default(), None)
        } else if name.starts_with("doc.") || name.starts_with("doc[") {
            let path = Filter::parse(name).ok().and_then(Filter::into_path);
            (path.ok_or("this is not the name of a field: write it like doc[\"name\"]")?, None)
        } else if name.split('.').any(str::is_empty) {
            return Err("the name of a field is missing: write a list like host,memory_mb");
        } else {
            let path = FieldPath::parse(name);
            let offset = offset + item.len() - name.len();
            let mention = path.field().map(|field| FieldMention { field: field.to_owned(), offset });
            (path, mention)
        };
        Ok(Self { name: name.to_owned(), path, descending: name.len() < item.len(), mention })
    }
}
