//! How a query reads the value at a [`FieldPath`], and how it lists such paths.

use std::borrow::Cow;

use serde_json::{Map, Value as Json};

use super::{QueryError, hints};
use crate::document::field_path::{FieldPath, Step};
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

impl FieldPath {
    /// The field that has the value, if this path starts with one of the [`shorthands`].
    pub fn shorthand_field(&self, collection: &str) -> Option<&'static str> {
        shorthands(collection).iter().find(|(name, _)| self.field() == Some(*name)).map(|(_, container)| *container)
    }

    /// The value in a document. A missing field, member or element is null.
    pub fn read<'a>(&self, document: &'a dyn FieldSource) -> Cow<'a, Json> {
        let Some(field) = self.field() else { return Cow::Owned(document.id().into()) };
        let enter = |value: Cow<'a, Json>, step: &Step| match value {
            Cow::Borrowed(value) => step.get(value).map(Cow::Borrowed),
            Cow::Owned(value) => step.take(value).map(Cow::Owned),
        };
        let contained =
            || enter(document.field(self.shorthand_field(document.collection())?)?, &Step::Key(field.into()));
        let (value, steps) = match self.first_key().map_or(KeyLookup::Unknown, |key| document.key(field, key)) {
            KeyLookup::Found(value) => (Some(value), &self.steps[1..]),
            KeyLookup::Missing => (None, self.steps()),
            KeyLookup::Unknown => (document.field(field).or_else(contained), self.steps()),
        };
        value.and_then(|value| steps.iter().try_fold(value, enter)).unwrap_or(Cow::Owned(Json::Null))
    }

    /// Adds the parts of a document that [`FieldPath::read`] needs.
    pub fn add_to(&self, parts: &mut NamedParts, collection: &str) {
        let Some(field) = self.field() else { return };
        parts.add(field, self.first_key());
        if let Some(container) = self.shorthand_field(collection) {
            parts.add(container, Some(field));
        }
    }
}

/// A place where the text of a query names a field directly, as in `host == "ash"`. The name may be a typo, so the
/// caller checks that the field exists. The form `doc.host` is not a mention, because it may name a field that no
/// document has yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldMention {
    /// The name of the field.
    pub field: String,
    /// The whole path, which starts with the field.
    pub path: FieldPath,
    pub(super) offset: usize,
}

impl FieldMention {
    /// `None` for the id.
    pub(super) fn of(path: &FieldPath, offset: usize) -> Option<Self> {
        Some(Self { field: path.field()?.to_owned(), path: path.clone(), offset })
    }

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

    fn parse(item: &str, offset: usize) -> Result<Self, String> {
        let name = item.strip_prefix('-').unwrap_or(item);
        let path = match name {
            "" => return Err("the name of a field is missing: write a list like host,memory_mb".to_owned()),
            "id" => FieldPath::default(),
            _ => FieldPath::parse(name).map_err(|error| error.to_string())?,
        };
        let is_bare = !name.starts_with("doc.") && !name.starts_with("doc[");
        let mention = FieldMention::of(&path, offset + item.len() - name.len()).filter(|_| is_bare);
        Ok(Self { name: name.to_owned(), path, descending: name.len() < item.len(), mention })
    }
}
