//! Schemas declare the type of each field in a collection, and how its conflicts are resolved.
//!
//! ```toml
//! [fields.power_state]
//! type = "contested"
//! resolver = "last_writer"
//! ```
//!
//! | key | applies to | meaning |
//! |---|---|---|
//! | `type` | all, required | how the field merges, see [`FieldKind`] |
//! | `resolver` | `contested`, `map` | how siblings are resolved, see [`Resolver`]. [`Settings`] lists more keys |
//! | `overflow` | counters, `map` | what happens when a counter reaches its limit, see [`Overflow`] |
//! | `disable_wins` | `flag`, `map` | if true, a disable wins over a concurrent enable. By default, the enable wins |
//! | `inner` | `map` | the type of every key. By default, the type of each key is inferred |
//! | `keeps_base` | `contested` | if true, each write stores the value that it replaces, for any resolver |
//! | `ttl_ms` | any | the field expires when its newest entry is older than this. It keeps its value |
//! | `history` | any | if false, the field is absent from past states, and a restore leaves it alone |
//! | `default` | all but `quorum` | the value that readers see while a document lacks the field |
//! | `renamed_from` | all but `quorum` | the former names of the field, the oldest first |
//!
//! A schema can also have [`Rule`]s for whole documents, see [`rule`](super::rule). Three more keys apply to the whole
//! collection: `index`, `ttl_delete` and `embed`, see [`Schema`]. In TOML they come before the first table.

use std::collections::BTreeMap;
use std::fmt;

use folkmoot_base::error::{Classified, ErrorKind};
use serde::Deserialize;
use serde::de::{self, Deserializer, MapAccess, Visitor};
use serde_json::{Map, Value as Json, json};

use super::address::check_collection;
use super::evolution::FORMER_NAMES_MAX;
use super::json::{JsonError, is_object, parse};
use super::rule::{Rule, bounded_rules};
use super::settings::{Criterion, Settings};
use super::toml::from_toml;
use super::view::present;
use crate::crdt::cell::FIELD_BYTES_MAX;
use crate::crdt::{FieldKind, Overflow, Resolver, map};

pub use folkmoot_base::named::Named;

/// The maximum number of fields in a schema or in a write.
pub const FIELDS_MAX: usize = 1024;
/// The maximum number of indexes of a collection. Each write updates all of them.
pub const INDEXES_MAX: usize = 8;
/// The fields that [`Schema::embed`] adds: the vector, the name of its model, and a hash that ties it to its text.
pub const EMBEDDING_FIELDS: [&str; 3] = ["embedding", "embedding_model", "embedding_hash"];

/// The schema of a collection: the type and the resolver of each declared field, the rules for whole documents, and the
/// indexes. The types of all undeclared fields are inferred.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "RawSchema")]
pub struct Schema {
    /// The declared fields, by name.
    #[doc(hidden)]
    pub fields: BTreeMap<String, Field>,
    /// The settings of the fields' resolvers.
    #[doc(hidden)]
    pub settings: BTreeMap<String, Settings>,
    /// Conditions that the documents should meet. A violation is reported as a conflict.
    #[doc(hidden)]
    pub rules: Vec<Rule>,
    /// The fields that have an index. `labels.env` names a member of a field.
    pub index: Vec<String>,
    /// If true, a document is deleted after its time to live.
    pub ttl_delete: bool,
    /// The path of a text. A node with an embeddings endpoint stores the vector of this text in `embedding`.
    pub embed: Option<String>,
    pub(super) defaults: BTreeMap<String, Json>,
    /// The former names of each renamed field, the oldest first. They include its name, if it got an old name back.
    pub(super) renamed_from: BTreeMap<String, Vec<String>>,
    /// The current name for each former name.
    pub(super) renamed_to: BTreeMap<String, String>,
}

/// The schema of a collection as a user writes it in TOML or JSON. It is only used for parsing, and is then converted
/// into the schema that the node works with.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawSchema {
    #[serde(default, deserialize_with = "bounded_fields")]
    fields: BTreeMap<String, CheckedDeclaration>,
    #[serde(default, deserialize_with = "bounded_rules")]
    rules: Vec<Rule>,
    #[serde(default, deserialize_with = "bounded_index")]
    index: Vec<String>,
    #[serde(default)]
    ttl_delete: bool,
    embed: Option<FieldName>,
}

impl TryFrom<RawSchema> for Schema {
    type Error = String;

    fn try_from(written: RawSchema) -> Result<Self, String> {
        let RawSchema { fields, rules, index, ttl_delete, embed } = written;
        let mut schema = Self { rules, index, ttl_delete, embed: embed.map(|name| name.0), ..Self::default() };
        for (name, declared) in fields {
            if declared.settings != Settings::default() {
                schema.settings.insert(name.clone(), declared.settings);
            }
            if !declared.renamed_from.is_empty() {
                schema.renamed_from.insert(name.clone(), declared.renamed_from);
            }
            schema.defaults.extend(declared.default.map(|default| (name.clone(), default)));
            schema.fields.insert(name, declared.field);
        }
        // Two nodes can compute the vector of one text. That is no conflict.
        for name in EMBEDDING_FIELDS.iter().filter(|_| schema.embed.is_some()) {
            schema.fields.entry((*name).to_owned()).or_insert(Field::of(FieldKind::Lww));
        }
        schema.index_names()?;
        Ok(schema)
    }
}

/// Everything that a schema says about one field, after validation: its merge rules, the settings of its resolver, its
/// default and its former names.
#[derive(Deserialize)]
#[serde(try_from = "Declaration")]
struct CheckedDeclaration {
    field: Field,
    settings: Settings,
    default: Option<Json>,
    renamed_from: Vec<String>,
}

/// How a schema says that one field merges: its CRDT type, the resolver for concurrent values, and options such as a
/// time to live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Field {
    /// The type, which decides how concurrent writes merge.
    pub kind: FieldKind,
    /// Chooses or merges concurrent values.
    pub resolver: Resolver,
    /// Applies only to counters: what happens at the bound.
    pub overflow: Overflow,
    /// Applies only to flags. If true, a disable wins over a concurrent enable.
    pub disable_wins: bool,
    /// The kind of every key, if the field is a map. With `None`, the kind of each key is inferred.
    pub inner: Option<FieldKind>,
    /// A value expires this many milliseconds after it was written.
    pub ttl_ms: Option<u64>,
    /// If true, each write of a contested value also stores the value that it replaces.
    pub keeps_base: bool,
    /// If false, the archive leaves out the ops on this field.
    pub has_history: bool,
}

/// An error in a schema's text. Lines and columns count from 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {cause}")]
pub struct SchemaError {
    /// The line of the mistake, counted from 1.
    pub line: usize,
    /// The position within that line.
    pub column: usize,
    /// What is wrong.
    pub cause: String,
}

impl Classified for SchemaError {
    fn error_kind(&self) -> ErrorKind {
        ErrorKind::Invalid
    }
}

impl Schema {
    /// Adds the fields and rules that only `base` has. If both schemas declare a field, the declaration in this schema
    /// wins. But a field for which `relied_on` returns true must keep a compatible type, see
    /// [`Field::serves_as`]. If its type is not compatible, the declaration in `base` wins.
    #[doc(hidden)]
    pub fn over(mut self, base: &Self, relied_on: impl Fn(&str) -> bool) -> Self {
        for (name, field) in &base.fields {
            self.remove_default_and_renames(name);
            match self.fields.get_mut(name) {
                Some(_) if !relied_on(name) => {}
                Some(own) if own.serves_as(field) => {
                    own.ttl_ms = own.ttl_ms.or(field.ttl_ms);
                    own.has_history &= field.has_history;
                }
                _ => {
                    self.fields.insert(name.clone(), *field);
                    self.settings.remove(name);
                    let settings = base.settings.get(name).map(|settings| (name.clone(), settings.clone()));
                    self.settings.extend(settings);
                }
            }
        }
        let new = |rule: &&Rule| self.rules.iter().all(|own| own.name != rule.name);
        let inherited: Vec<Rule> = base.rules.iter().filter(new).cloned().collect();
        self.rules.extend(inherited);
        self
    }

    /// Parses JSON if the text starts with `{`, otherwise TOML.
    pub fn parse(text: &str) -> Result<Self, SchemaError> {
        match is_object(text) {
            true => Self::from_json(text),
            false => from_toml(text).map_err(|error| with_field_name(text, with_right_place(error))),
        }
    }

    /// Parses the output of [`Schema::to_json`].
    pub fn from_json(text: &str) -> Result<Self, SchemaError> {
        from_json(text)
    }

    /// The definition as a user would write it.
    pub fn to_json(&self) -> Json {
        let written = |(name, field): (&String, &Field)| {
            let mut json = field.to_json();
            if let Some(settings) = self.settings.get(name) {
                settings.write_into(&mut json);
            }
            if let Some(default) = self.defaults.get(name) {
                json["default"] = default.clone();
            }
            if let Some(names) = self.renamed_from.get(name) {
                json["renamed_from"] = json!(names);
            }
            (name.clone(), json)
        };
        let fields: Map<_, _> = self.fields.iter().map(written).collect();
        let mut json = json!({ "fields": fields });
        if !self.rules.is_empty() {
            json["rules"] = json!(self.rules);
        }
        if !self.index.is_empty() {
            json["index"] = json!(self.index);
        }
        if let Some(field) = &self.embed {
            json["embed"] = json!(field);
        }
        if self.ttl_delete {
            json["ttl_delete"] = true.into();
        }
        json
    }

    /// The declaration of the field that has or had this name, if the schema has one.
    #[doc(hidden)]
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.get(self.current_name(name))
    }
}

/// Parses a text with several collections: `[collections.vms.fields.power_state]`.
pub fn parse_file(text: &str) -> Result<BTreeMap<String, Schema>, SchemaError> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        #[serde(default)]
        collections: BTreeMap<CollectionName, Schema>,
    }
    let file: File = from_toml(text)?;
    Ok(file.collections.into_iter().map(|(name, schema)| (name.0, schema)).collect())
}

/// In TOML, a key belongs to the table above it. If a known key is in the wrong table, this says where it belongs.
fn with_right_place(error: SchemaError) -> SchemaError {
    let key = error.cause.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
    let advice = match key.unwrap_or_default() {
        "index" => "`index` belongs to the whole collection: write index = [\"NAME\"] before the first table",
        "ttl_delete" => "`ttl_delete` belongs to the whole collection: move this line before the first table",
        "embed" => "`embed` belongs to the whole collection: move this line before the first table",
        "ttl_ms" => "`ttl_ms` belongs to one field: move this line below [fields.NAME]",
        _ => return error,
    };
    SchemaError { cause: advice.to_owned(), ..error }
}

/// Adds the name of the faulty field to an error. Also adds the field's line number if the parser did not report one.
fn with_field_name(text: &str, error: SchemaError) -> SchemaError {
    let read: Option<Json> = from_toml(text).ok();
    let fields = read.as_ref().and_then(|read| read["fields"].as_object());
    let faulty = |field: &Json| serde_json::from_value::<CheckedDeclaration>(field.clone()).is_err();
    let Some(name) = fields.and_then(|fields| Some(fields.iter().find(|(_, field)| faulty(field))?.0)) else {
        return error;
    };
    let (line, column) = match (error.line, error.column) {
        (1, 1) => (line_of(text, name).unwrap_or(1), 1),
        known => known,
    };
    SchemaError { line, column, cause: format!("field `{name}`: {}", error.cause) }
}

/// Returns the line that declares a field. Lines count from 1. The function looks for the name in a table header,
/// before `=`, or in quotes.
pub fn line_of(text: &str, name: &str) -> Option<usize> {
    let quoted = Json::from(name).to_string();
    let declares = |line: &str| {
        let line = line.trim();
        let header = line.strip_prefix("[fields.").and_then(|rest| rest.split_once(']')).map(|(named, _)| named.trim());
        let key = line.split_once('=').map(|(key, _)| key.trim());
        let dotted = key.and_then(|key| key.strip_prefix("fields.")).or(key);
        [header, dotted].into_iter().flatten().any(|found| found == name || found == quoted)
    };
    let declared = text.lines().position(declares);
    declared.or_else(|| text.lines().position(|line| line.contains(&quoted))).map(|at| at + 1)
}

/// An invalid field name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FieldNameError {
    /// The name has this many bytes: none, or too many.
    #[error("the field name has {0} bytes: use 1 to {FIELD_BYTES_MAX}")]
    Length(usize),
    /// The name contains a control character.
    #[error("the field name {0:?} contains a control character: remove it")]
    Control(String),
}

/// Refuses a name that is empty, is too long, or has control characters.
pub fn check_field_name(name: &str) -> Result<(), FieldNameError> {
    if name.is_empty() || name.len() > FIELD_BYTES_MAX {
        return Err(FieldNameError::Length(name.len()));
    }
    // Each write checks each name, and nearly all are printable ASCII.
    if name.bytes().any(|byte| !(b' '..=b'~').contains(&byte)) && name.chars().any(char::is_control) {
        return Err(FieldNameError::Control(name.to_owned()));
    }
    Ok(())
}

impl Field {
    /// A field of this kind, with defaults for everything else.
    pub fn of(kind: FieldKind) -> Self {
        Self {
            kind,
            resolver: Resolver::default(),
            overflow: Overflow::default(),
            disable_wins: false,
            inner: None,
            ttl_ms: None,
            keeps_base: false,
            has_history: true,
        }
    }

    /// Returns true if code that expects the type `needed` can read and write this field. `contested` and `lww` both
    /// hold one value and can replace each other. All other types must match exactly.
    pub fn serves_as(&self, needed: &Field) -> bool {
        let alike =
            |own: FieldKind, needed: FieldKind| own == needed || own.is_plain_register() && needed.is_plain_register();
        let keys_alike = match (self.inner, needed.inner) {
            (Some(own), Some(needed)) => alike(own, needed),
            (own, None) => own.is_none_or(FieldKind::is_plain_register),
            (None, Some(_)) => false,
        };
        alike(self.kind, needed.kind) && keys_alike
    }

    /// The value closest to `past` that a write can give this field, which now has the value `live`. `None` stands for
    /// a missing field.
    #[doc(hidden)]
    pub fn nearest_value(&self, past: Option<Json>, live: &Json) -> Option<Json> {
        match (self.inner, past) {
            (Some(inner), Some(Json::Object(past))) => Some(map::nearest(inner, past, live)),
            (_, past) => self.kind.nearest(past, live),
        }
    }

    /// The type of the field, and of its keys.
    pub fn described(&self) -> String {
        self.inner.map_or_else(|| self.kind.to_string(), |inner| format!("{} with keys of type {inner}", self.kind))
    }

    /// Returns the rules for the keys of a map, or `None` if the schema does not declare their type.
    pub fn of_key(&self) -> Option<Field> {
        self.inner.map(|kind| self.with_kind(kind))
    }

    /// Returns a copy of this field with another kind and without `inner`.
    pub fn with_kind(&self, kind: FieldKind) -> Field {
        Field { kind, inner: None, ..*self }
    }

    fn to_json(self) -> Json {
        let mut json = json!({ "type": self.kind.name() });
        if self.kind == FieldKind::Contested || self.resolver != Resolver::default() {
            json["resolver"] = self.resolver.name().into();
        }
        if self.overflow != Overflow::default() {
            json["overflow"] = self.overflow.name().into();
        }
        if self.disable_wins {
            json["disable_wins"] = true.into();
        }
        if let Some(inner) = self.inner {
            json["inner"] = inner.name().into();
        }
        if let Some(ttl_ms) = self.ttl_ms {
            json["ttl_ms"] = ttl_ms.into();
        }
        if !self.has_history {
            json["history"] = false.into();
        }
        if self.keeps_base && !self.resolver.needs_base() {
            json["keeps_base"] = true.into();
        }
        json
    }
}

pub(crate) fn from_json<T: de::DeserializeOwned>(text: &str) -> Result<T, SchemaError> {
    parse(text).map_err(|JsonError { line, column, cause, .. }| SchemaError { line, column, cause })
}

/// The declaration of one field in a schema (its type, resolver and options), as a user writes it in TOML or JSON and
/// before it is validated.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Declaration {
    #[serde(rename = "type")]
    kind: Named<FieldKind>,
    resolver: Option<Named<Resolver>>,
    overflow: Option<Named<Overflow>>,
    disable_wins: Option<bool>,
    inner: Option<Named<FieldKind>>,
    ttl_ms: Option<u64>,
    #[serde(default)]
    order: Vec<Json>,
    #[serde(default)]
    by: Vec<Criterion>,
    expr: Option<String>,
    custom: Option<String>,
    merge: Option<Json>,
    #[serde(default)]
    fallback: Vec<Named<Resolver>>,
    keeps_base: Option<bool>,
    history: Option<bool>,
    #[serde(default, deserialize_with = "present")]
    default: Option<Json>,
    #[serde(default, deserialize_with = "former_names")]
    renamed_from: Vec<String>,
}

impl TryFrom<Declaration> for CheckedDeclaration {
    type Error = String;

    fn try_from(declared: Declaration) -> Result<Self, String> {
        let kind = declared.kind.0;
        let inner = declared.inner.map(|inner| inner.0);
        let only_for = |key: &str, given: bool, right: bool, kinds: &str| {
            if given && !right {
                Err(format!("a field of type {kind} cannot have `{key}`: it is only for {kinds}"))
            } else {
                Ok(())
            }
        };
        let is_map = kind == FieldKind::Map;
        only_for("resolver", declared.resolver.is_some(), is_map || kind == FieldKind::Contested, "contested and map")?;
        only_for("overflow", declared.overflow.is_some(), is_map || kind.is_counter(), "gcounter, pncounter and map")?;
        only_for("disable_wins", declared.disable_wins.is_some(), is_map || kind == FieldKind::Flag, "flag and map")?;
        only_for("inner", inner.is_some(), is_map, "map")?;
        if let Some(inner) = inner.filter(|inner| !inner.fits_map()) {
            return Err(format!(
                "the keys of a map cannot be of type {inner}: use a counter, flag, max, min, lww, fww, mv or contested"
            ));
        }
        if declared.ttl_ms == Some(0) {
            return Err("`ttl_ms` must be at least 1: with 0, the field would expire at once".to_owned());
        }
        let resolver = declared.resolver.map_or_else(Resolver::default, |resolver| resolver.0);
        let settings = Settings {
            order: declared.order,
            by: declared.by,
            expr: declared.expr,
            custom: declared.custom,
            merge: declared.merge,
            fallback: declared.fallback.into_iter().map(|resolver| resolver.0).collect(),
        };
        settings.check(resolver)?;
        let contested = kind == FieldKind::Contested;
        only_for("keeps_base", declared.keeps_base.is_some(), contested, "contested")?;
        let needs_base = std::iter::once(&resolver).chain(&settings.fallback).any(|resolver| resolver.needs_base());
        let field = Field {
            kind,
            resolver,
            overflow: declared.overflow.map_or_else(Overflow::default, |overflow| overflow.0),
            disable_wins: declared.disable_wins.unwrap_or(false),
            inner,
            ttl_ms: declared.ttl_ms,
            has_history: declared.history != Some(false),
            keeps_base: (contested || is_map) && (needs_base || declared.keeps_base == Some(true)),
        };
        let default = declared.default;
        let renamed_from = declared.renamed_from;
        if kind == FieldKind::Quorum && (default.is_some() || !renamed_from.is_empty()) {
            return Err("a field of type quorum cannot have `default` or `renamed_from`, because the voters use no \
                        schema: add a new field, and write it with `folkmoot patch --durability quorum`"
                .to_owned());
        }
        default.as_ref().map_or(Ok(()), |default| field.check_default(default))?;
        Ok(CheckedDeclaration { field, settings, default, renamed_from })
    }
}

#[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(try_from = "String")]
struct CollectionName(String);

impl TryFrom<String> for CollectionName {
    type Error = super::AddressError;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        check_collection(&name).map(|()| Self(name))
    }
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct FieldName(String);

impl TryFrom<String> for FieldName {
    type Error = FieldNameError;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        check_field_name(&name).map(|()| Self(name))
    }
}

fn former_names<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let names = serde_json::from_value::<Vec<FieldName>>(Json::deserialize(deserializer)?)
        .map_err(|error| de::Error::custom(format!("write renamed_from = [\"OLD_NAME\"] ({error})")))?;
    if names.len() > FORMER_NAMES_MAX {
        let cause = format!("`renamed_from` has more than {FORMER_NAMES_MAX} names: copy the values to a new field");
        return Err(de::Error::custom(cause));
    }
    Ok(names.into_iter().map(|name| name.0).collect())
}

fn bounded_index<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    let names: Vec<String> = Vec::<FieldName>::deserialize(deserializer)?.into_iter().map(|name| name.0).collect();
    if names.len() > INDEXES_MAX {
        return Err(de::Error::custom(format!("`index` has {} fields: name at most {INDEXES_MAX}", names.len())));
    }
    for (at, name) in names.iter().enumerate() {
        if names[..at].contains(name) {
            return Err(de::Error::custom(format!("`index` names `{name}` twice: name it once")));
        }
        if !name.contains('[') && name.split('.').any(str::is_empty) {
            return Err(de::Error::custom(format!("`index` has `{name}`: write a name before and after each dot")));
        }
    }
    Ok(names)
}

fn bounded_fields<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, CheckedDeclaration>, D::Error> {
    struct FieldsVisitor;
    impl<'de> Visitor<'de> for FieldsVisitor {
        type Value = BTreeMap<String, CheckedDeclaration>;
        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a table of fields, each with its type")
        }
        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut fields = BTreeMap::new();
            while let Some(FieldName(name)) = map.next_key()? {
                if fields.len() == FIELDS_MAX {
                    return Err(de::Error::custom(format!(
                        "more than {FIELDS_MAX} fields: declare fewer, or use a map"
                    )));
                }
                if fields.contains_key(&name) {
                    return Err(de::Error::custom(format!("field `{name}` is declared twice")));
                }
                fields.insert(name, map.next_value()?);
            }
            Ok(fields)
        }
    }
    deserializer.deserialize_map(FieldsVisitor)
}

#[cfg(test)]
mod tests;
