//! Reads, checks and declares schemas. The checks need no running node.

use std::sync::Arc;

use folkmoot_core::conflict::ConflictDetector;
use folkmoot_core::conflict::detect::within;
use folkmoot_core::conflict::variables::Spent;
use folkmoot_core::crdt::FieldKind;
use folkmoot_core::document::collections::Property;
use folkmoot_core::document::schema::{EMBEDDING_FIELDS, line_of};
use folkmoot_core::document::{Address, DocumentView, Field, Schema, SchemaError, builtin, collections, path};
use folkmoot_core::engine::schemas::{COLLECTION as SCHEMAS, DEFINITION, Origin};
use folkmoot_core::query::Path;
use folkmoot_fleet::upkeep::marking::check_ttl_delete;
use serde_json::{Map, Value as Json};

#[cfg(doc)]
use crate::Node;
use crate::data::DataNode;
use crate::{CollectionError, DocumentWrite, Durability, Receipt, WriteBody};

/// The schemas of the collections. A schema gives each field a type, which decides how concurrent writes merge.
#[derive(Clone, Debug)]
pub struct Schemas {
    node: DataNode,
}

impl DataNode {
    /// See [`Node::schemas`].
    pub(crate) fn schemas(&self) -> Schemas {
        Schemas { node: self.clone() }
    }

    /// The active schema of a collection. Do not call this under the replica's lock.
    pub(crate) fn schema_of(&self, collection: &str) -> Arc<Schema> {
        self.inner.replica.read().schemas().of(collection).0.clone()
    }
}

impl Schemas {
    /// The active schema of a collection, and its origin.
    pub fn get(&self, collection: &str) -> (Schema, Origin) {
        let replica = self.node.inner.replica.read();
        let (schema, origin) = replica.schemas().of(collection);
        (Schema::clone(schema), origin)
    }

    /// Declares the schema of a collection for the whole cluster, or replaces it. Waits for the local disk.
    /// Refuses a change that would hide or misread the writes of a node that still has the old schema.
    pub async fn set(&self, collection: &str, schema: &Schema) -> Result<Receipt, CollectionError> {
        let fields = Map::from_iter([(DEFINITION.to_owned(), schema.to_json())]);
        let write = DocumentWrite::new(Address::new(SCHEMAS, collection)?, WriteBody::Put(fields));
        Ok(self.node.write(vec![write], Durability::Local).await?)
    }
}

/// Checks that a schema works for its collection. `text` is the source of the schema: errors name a line in it.
pub fn check(collection: &str, schema: &Schema, text: &str) -> Result<(), SchemaError> {
    let error = |line: Option<usize>, cause: String| SchemaError { line: line.unwrap_or(1), column: 1, cause };
    if Property::System.holds_for(collection) {
        let cause = format!(
            "the types of `{collection}` are fixed, because all nodes depend on them: declare a schema for another \
             collection"
        );
        return Err(error(None, cause));
    }
    builtin::check(collection, schema).map_err(|bad| error(line_of(text, &bad.field), bad.to_string()))?;
    // A name like `host,size` is nearly always a mistake: the index would be on one field with a comma in its name.
    let is_mistake = |name: &&String| {
        !name.starts_with("doc[") && Path::dotted(name).field().is_some_and(|field| field.contains([',', '[']))
    };
    if let Some(name) = schema.index.iter().find(is_mistake) {
        let cause = format!(
            "`index` has `{name}`, but an index has one field or member: write index = [\"host\", \"labels.env\"]. If \
             a field has this name, write doc[\"NAME\"]"
        );
        return Err(error(line_of(text, "index"), cause));
    }
    if schema
        .embed
        .as_deref()
        .is_some_and(|it| EMBEDDING_FIELDS.contains(&it) || collections::find(collection).is_some())
    {
        let cause = "`embed` must name a field with a text, in a collection of your own";
        return Err(error(line_of(text, "embed"), cause.to_owned()));
    }
    let detector = ConflictDetector::of(&Arc::new(schema.clone()));
    let embedded = schema.embed.as_deref().filter(|name| schema.current_name(name) != *name);
    if let Some((place, name)) = detector.rule_with_former_name().or(embedded.map(|name| ("embed", name))) {
        let cause = format!("`{place}` uses the former name `{name}`: write `{}` there", schema.current_name(name));
        return Err(error(line_of(text, place), cause));
    }
    if schema.ttl_delete {
        check_ttl_delete(collection, schema).map_err(|cause| error(line_of(text, "ttl_delete"), cause))?;
    }
    ConflictDetector::check(schema).map_err(|bad| {
        let begin = bad.text.lines().next().unwrap_or_default();
        error(text.lines().position(|line| line.contains(begin)).map(|line| line + 1), bad.to_string())
    })
}

/// Compares existing documents with a schema that is not declared yet.
#[derive(Debug)]
pub struct Trial {
    schema: Arc<Schema>,
    detector: ConflictDetector,
}

impl Trial {
    /// Prepares `schema` as if it were declared for `collection`.
    pub fn new(collection: &str, schema: Schema) -> Self {
        let schema = Arc::new(builtin::in_force(collection, schema));
        Self { detector: ConflictDetector::of(&schema), schema }
    }

    /// Describes each value that does not fit its type, and each broken rule. Skips rules over several documents.
    pub fn misfits(&self, name: &str, fields: Map<String, Json>) -> Vec<String> {
        let mut found = Vec::new();
        let Ok(mut fields) = self.schema.with_current_names(fields) else {
            return vec!["it has values under two names of a renamed field, which would merge".to_owned()];
        };
        for name in self.schema.fields.keys() {
            if let Some(default) = self.schema.default_of(name) {
                fields.entry(name).or_insert_with(|| default.clone());
            }
        }
        for (field, value) in &fields {
            let Some(declared) = self.schema.field(field) else { continue };
            found.extend(misfit(&path::join(field, None), declared, value));
            if let (Some(inner), Some(keys)) = (declared.of_key(), value.as_object()) {
                found.extend(
                    keys.iter().filter_map(|(key, value)| misfit(&path::join(field, Some(key)), &inner, value)),
                );
            }
        }
        let view = DocumentView { fields, ..DocumentView::default() };
        let broken = within(name, &view, &[], &self.detector, &Spent::default()).into_iter();
        found.extend(broken.map(|it| {
            format!("the rule `{}` is broken: {}", it.rule.unwrap_or_default(), it.cause.unwrap_or_default())
        }));
        found
    }
}

fn misfit(path: &str, field: &Field, value: &Json) -> Option<String> {
    if field.kind == FieldKind::Contested || field.kind.fits(value) {
        return None;
    }
    let shown: String = value.to_string().chars().take(60).collect();
    Some(format!("`{path}` is {shown}, but the type {} takes {}", field.kind, field.kind.expected()))
}
