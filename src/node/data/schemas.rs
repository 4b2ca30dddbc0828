//! Reads, checks and declares schemas. The checks need no running node.

use std::sync::Arc;

use folkmoot_contract::SchemaEffect;
use folkmoot_core::conflict::detect::conflicts_within;
use folkmoot_core::conflict::variables::StepBudget;
use folkmoot_core::conflict::{Conflict, ConflictDetector};
use folkmoot_core::document::collections::CollectionProperty;
use folkmoot_core::document::patch::text_bytes;
use folkmoot_core::document::rule::Rule;
use folkmoot_core::document::schema::{EMBEDDING_FIELDS, line_of};
use folkmoot_core::document::{Address, DocumentView, Field, Schema, SchemaError, builtin, collections, path};
use folkmoot_core::engine::schemas::{COLLECTION as SCHEMAS, DEFINITION, Origin};
use folkmoot_core::query::FieldPath;
use folkmoot_fleet::upkeep::expiry::check_ttl_delete;
use serde_json::{Map, Value as Json};

use crate::data::DataNode;
use crate::data::impact::{schema_effect, times_to_live};
use crate::{DocumentWrite, Durability, Error, Receipt, WriteBody};

/// The maximum size of all expressions of a schema or a policy. Each node stands still while it parses them, which
/// takes about 10 µs for each byte.
const EXPRESSIONS_BYTES_MAX: usize = 16 << 10;
/// The maximum number of former names in a schema. Each read looks for cells under all of them, 0.1 µs each.
const FORMER_NAMES_MAX: usize = 256;
/// The maximum size of all defaults of a schema. Each read copies them, so they take 8 MiB in a list of 1,000
/// documents.
const DEFAULTS_BYTES_MAX: usize = 8 << 10;
/// The memory for a field of a read document, apart from its name and its value.
const FIELD_BYTES: usize = 64;
/// The maximum size of the mark of an expired document. It has the name of each field with `ttl_ms`, plus 9 bytes.
const MARK_BYTES_MAX: usize = 512;

/// The schemas of the collections. A schema gives each field a type, which decides how concurrent writes merge.
#[derive(Clone, Debug)]
pub struct Schemas {
    pub(super) node: DataNode,
}

impl Schemas {
    /// The active schema of a collection, and its origin. Before [`Node::ready`](crate::Node::ready), a new node knows
    /// only the built-in ones.
    pub fn get(&self, collection: &str) -> (Schema, Origin) {
        let replica = self.node.inner.replica.read();
        let (schema, origin) = replica.schemas().of(collection);
        (Schema::clone(schema), origin)
    }

    /// Declares the schema of a collection for the whole cluster, or replaces it. Waits for the local disk.
    /// Refuses a change that would hide or misread the writes of a node that still has the old schema.
    /// Also refuses a schema that would delete documents, or that many documents would break.
    pub async fn set(&self, collection: &str, schema: &Schema) -> Result<Receipt, Error> {
        Ok(self.node.write(declaration(collection, schema)?, Durability::Local).await?)
    }

    /// Like [`Schemas::set`], even if the schema deletes documents, or if many documents break its rules.
    pub async fn force(&self, collection: &str, schema: &Schema) -> Result<Receipt, Error> {
        Ok(self.node.write_forced(declaration(collection, schema)?, Durability::Local).await?)
    }

    /// Tells what a schema would do to the documents that exist. Changes nothing.
    pub async fn effect(&self, collection: &str, schema: &Schema) -> Result<SchemaEffect, Error> {
        Ok(schema_effect(&self.node, collection, schema.clone()).await?)
    }
}

fn declaration(collection: &str, schema: &Schema) -> Result<Vec<DocumentWrite>, Error> {
    let fields = Map::from_iter([(DEFINITION.to_owned(), schema.to_json())]);
    Ok(vec![DocumentWrite::new(Address::new(SCHEMAS, collection)?, WriteBody::Put(fields))])
}

/// Checks that a schema works for its collection. `text` is the source of the schema: errors name a line in it.
pub fn check(collection: &str, schema: &Schema, text: &str) -> Result<(), SchemaError> {
    let error = |line: Option<usize>, cause: String| SchemaError { line: line.unwrap_or(1), column: 1, cause };
    if CollectionProperty::System.holds_for(collection) {
        let cause = format!(
            "the types of `{collection}` are fixed, because all nodes depend on them: declare a schema for another \
             collection"
        );
        return Err(error(None, cause));
    }
    let conditions =
        schema.rules.iter().flat_map(|rule| rule.check.iter().chain(rule.over.iter().map(|it| &it.condition)));
    let expressions = conditions.chain(schema.settings.values().flat_map(|settings| &settings.expr));
    check_expressions(expressions).map_err(|cause| error(None, cause))?;
    builtin::check(collection, schema).map_err(|bad| error(line_of(text, &bad.field), bad.to_string()))?;
    // A name like `host,size` is nearly always a mistake: the index would be on one field with a comma in its name.
    let is_mistake = |name: &&String| {
        !name.starts_with("doc[") && FieldPath::of_schema(name).field().is_some_and(|field| field.contains([',', '[']))
    };
    if let Some(name) = schema.index.iter().find(is_mistake) {
        let cause = format!(
            "`index` has `{name}`, but an index has one field or member: write index = [\"host\", \"labels.env\"]. If \
             a field has this name, write doc[\"NAME\"]"
        );
        return Err(error(line_of(text, "index"), cause));
    }
    for path in schema.rules.iter().filter_map(Rule::path) {
        FieldPath::parse(path).map_err(|bad| error(line_of(text, path), bad.to_string()))?;
    }
    let embedded = schema.embed.as_deref().map(FieldPath::of_schema);
    let embedded = embedded.as_ref().and_then(FieldPath::field);
    if embedded.is_some_and(|it| EMBEDDING_FIELDS.contains(&it) || collections::find(collection).is_some()) {
        let cause = "`embed` must name a field with a text, in a collection of your own";
        return Err(error(line_of(text, "embed"), cause.to_owned()));
    }
    let detector = ConflictDetector::new(&Arc::new(schema.clone()));
    let embedded = embedded.filter(|name| schema.current_name(name) != *name);
    if let Some((place, name)) = detector.rule_with_former_name().or(embedded.map(|name| ("embed", name))) {
        let cause = format!("`{place}` uses the former name `{name}`: write `{}` there", schema.current_name(name));
        return Err(error(line_of(text, place), cause));
    }
    if schema.ttl_delete {
        check_ttl_delete(collection, schema).map_err(|cause| error(line_of(text, "ttl_delete"), cause))?;
    }
    if times_to_live(schema).iter().map(|(name, _)| name.len() + 9).sum::<usize>() > MARK_BYTES_MAX {
        let cause = "too many fields have `ttl_ms`: with `ttl_delete`, each expired document records all their names. \
                     Keep `ttl_ms` only on the fields that your writers renew";
        return Err(error(line_of(text, "ttl_delete"), cause.to_owned()));
    }
    if schema.fields.keys().map(|name| schema.names(name).count() - 1).sum::<usize>() > FORMER_NAMES_MAX {
        let cause = format!(
            "the fields have more than {FORMER_NAMES_MAX} former names together, and each read looks for all of them: copy \
             the values to new fields instead"
        );
        return Err(error(None, cause));
    }
    let defaults = schema.fields.keys().filter_map(|name| Some(name.len() + text_bytes(schema.default_of(name)?)));
    if defaults.map(|bytes| bytes + FIELD_BYTES).sum::<usize>() > DEFAULTS_BYTES_MAX {
        let cause = format!(
            "the defaults take more than {} KiB, and each read copies them: declare fewer or shorter ones",
            DEFAULTS_BYTES_MAX >> 10
        );
        return Err(error(None, cause));
    }
    ConflictDetector::check_expressions(schema).map_err(|bad| {
        let begin = bad.text.lines().next().unwrap_or_default();
        error(text.lines().position(|line| line.contains(begin)).map(|line| line + 1), bad.to_string())
    })
}

/// Limits the size of all expressions of a schema or a policy.
pub(super) fn check_expressions<'a>(expressions: impl Iterator<Item = &'a String>) -> Result<(), String> {
    match expressions.map(String::len).sum::<usize>() {
        ..=EXPRESSIONS_BYTES_MAX => Ok(()),
        bytes => Err(format!(
            "its expressions have {bytes} bytes together, but at most {EXPRESSIONS_BYTES_MAX} are allowed: shorten or \
             remove some"
        )),
    }
}

/// A dry run of a schema that is not declared yet. It finds the values of existing documents that would not fit their
/// types, and the rules that the documents would break.
#[derive(Debug)]
pub struct SchemaDryRun {
    schema: Arc<Schema>,
    detector: ConflictDetector,
}

impl SchemaDryRun {
    /// Prepares `schema` as if it were declared for `collection`.
    pub fn new(collection: &str, schema: Schema) -> Self {
        let schema = Arc::new(builtin::effective_schema(collection, schema));
        Self { detector: ConflictDetector::new(&schema), schema }
    }

    /// Describes each value that does not fit its type, and each broken rule. Skips rules over several documents.
    pub fn violations(&self, name: &str, fields: Map<String, Json>) -> Vec<String> {
        let mut found = Vec::new();
        let Some(fields) = self.with_names_and_defaults(fields) else {
            return vec!["it has values under two names of a renamed field, which would merge".to_owned()];
        };
        for (field, value) in &fields {
            let Some(declared) = self.schema.field(field) else { continue };
            found.extend(misfit(&path::join(field, None), declared, value));
            if let (Some(inner), Some(keys)) = (declared.of_key(), value.as_object()) {
                found.extend(
                    keys.iter().filter_map(|(key, value)| misfit(&path::join(field, Some(key)), &inner, value)),
                );
            }
        }
        found.extend(self.broken_rules(name, fields, &StepBudget::default()).into_iter().map(|it| {
            format!("the rule `{}` is broken: {}", it.rule.unwrap_or_default(), it.cause.unwrap_or_default())
        }));
        found
    }

    /// The conflicts of a document with the rules for single documents.
    pub(super) fn broken_rules(&self, name: &str, fields: Map<String, Json>, spent: &StepBudget) -> Vec<Conflict> {
        let Some(fields) = self.with_names_and_defaults(fields) else { return Vec::new() };
        let mut view = DocumentView::default();
        view.fields = fields;
        conflicts_within(name, &view, &[], &self.detector, spent)
    }

    /// The fields with the names and defaults of the schema. `None` if the values of two names would merge.
    pub(super) fn with_names_and_defaults(&self, fields: Map<String, Json>) -> Option<Map<String, Json>> {
        let mut fields = self.schema.with_current_names(fields).ok()?;
        for name in self.schema.fields.keys() {
            if let Some(default) = self.schema.default_of(name) {
                fields.entry(name).or_insert_with(|| default.clone());
            }
        }
        Some(fields)
    }
}

fn misfit(path: &str, field: &Field, value: &Json) -> Option<String> {
    if field.kind.accepts(value) {
        return None;
    }
    let shown: String = value.to_string().chars().take(60).collect();
    Some(format!("`{path}` is {shown}, but the type {} takes {}", field.kind, field.kind.expected()))
}
