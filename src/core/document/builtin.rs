//! The schemas of the built-in collections. They declare the types that inference would get wrong. They also declare
//! every field that a built-in workflow (task queues, VMs, workers, …) reads or writes.
//!
//! A user's schema for such a collection can add fields, and change how conflicts are settled. If it gives a field a
//! type that would break a built-in workflow, [`check`] refuses the schema. If such a schema is stored anyway,
//! [`effective_schema`] ignores the type.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use super::evolution::IncompatibleChange;
use super::schema::{Schema, parse_file};

static SCHEMAS: LazyLock<BTreeMap<String, Schema>> =
    LazyLock::new(|| parse_file(include_str!("builtin.toml")).expect("the text is ours, and a test parses it"));

/// Built-in fields that no workflow needs. A user's schema may give them any type.
const UNUSED: [(&str, &str); 5] =
    [("agents", "heartbeat"), ("workers", "cpu"), ("workers", "disk"), ("workers", "load"), ("workers", "memory")];

/// The error for a user's schema of a built-in collection, such as `vms`, that declares a field in a way that would
/// break the built-in workflows.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "field `{field}` of `{collection}` must stay of type {needed}, because the built-in commands need it: leave the \
     field out of your schema, or choose another name"
)]
pub struct BuiltinFieldError {
    /// The collection that the schema describes.
    pub collection: String,
    /// The field whose declaration does not fit.
    pub field: String,
    /// The declaration that the built-in commands need.
    pub needed: String,
}

/// Returns `None` for a collection without a built-in schema.
pub fn builtin(collection: &str) -> Option<&'static Schema> {
    SCHEMAS.get(collection)
}

/// All built-in schemas, by collection.
pub fn builtins() -> &'static BTreeMap<String, Schema> {
    &SCHEMAS
}

/// Checks that the built-in workflows still work with a user's schema.
pub fn check(collection: &str, schema: &Schema) -> Result<(), BuiltinFieldError> {
    for (name, needed) in builtin(collection).into_iter().flat_map(|built_in| &built_in.fields) {
        let needed = if schema.default_of(name).is_some() || schema.names(name).nth(1).is_some() {
            format!("{}, without a default or another name", needed.described())
        } else if is_relied_on(collection, name) && schema.field(name).is_some_and(|own| !own.serves_as(needed)) {
            needed.described()
        } else {
            continue;
        };
        return Err(BuiltinFieldError { collection: collection.to_owned(), field: name.clone(), needed });
    }
    Ok(())
}

/// Checks that `new` can replace the `active` schema of a collection. For built-in fields, [`check`] decides instead.
pub fn check_change(collection: &str, active: &Schema, new: &Schema) -> Result<(), IncompatibleChange> {
    active.check_change(new, |name| builtin(collection).is_some_and(|built_in| built_in.field(name).is_some()))
}

/// Returns the effective schema of a collection. It combines the user's `schema` with the built-in schema.
pub fn effective_schema(collection: &str, schema: Schema) -> Schema {
    match builtin(collection) {
        Some(built_in) => schema.over(built_in, |field| is_relied_on(collection, field)),
        None => schema,
    }
}

fn is_relied_on(collection: &str, field: &str) -> bool {
    !UNUSED.contains(&(collection, field))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_built_in_schemas_parse() {
        let heartbeat = builtin("workers").unwrap().fields["heartbeat"];
        assert_eq!(heartbeat.ttl_ms, Some(15_000));
        assert!(builtins().len() >= 5 && builtin("nothing-of-ours").is_none());
    }

    #[test]
    fn a_type_that_breaks_a_workflow_is_refused_or_ignored_if_already_stored() {
        let wrong = [
            ("tasks", "state", "type = \"lww\""),
            ("tasks", "payload", "type = \"quorum\""),
            ("vms", "disks", "type = \"map\""),
            ("vms", "running_on", "type = \"gset\""),
            ("workers", "heartbeat", "type = \"max\""),
            ("workers", "labels", "type = \"map\"\ninner = \"pncounter\""),
            ("replicas", "fence", "type = \"gset\""),
            ("capacity", "escrow", "type = \"contested\""),
            ("conflicts", "status", "type = \"mv\""),
        ];
        for (collection, field, declared) in wrong {
            let schema = Schema::parse(&format!("[fields.{field}]\n{declared}\n[fields.mine]\ntype = \"mv\"")).unwrap();
            let error = check(collection, &schema).unwrap_err();
            assert_eq!((error.field.as_str(), error.collection.as_str()), (field, collection));
            let held = effective_schema(collection, schema);
            assert_eq!(held.fields[field], builtin(collection).unwrap().fields[field], "{collection}.{field}");
            assert!(held.field("mine").is_some());
        }
    }

    #[test]
    fn a_schema_may_add_fields_and_change_unused_fields() {
        let schema = |text: &str| Schema::parse(text).unwrap();
        let customer = schema("[fields.customer]\ntype = \"lww\"\n[fields.payload]\ntype = \"lww\"");
        assert_eq!(check("tasks", &customer), Ok(()));
        assert_eq!(check("workers", &schema("[fields.cpu]\ntype = \"max\"")), Ok(()));
        assert_eq!(check("notes", &schema("[fields.state]\ntype = \"gset\"")), Ok(()));
        // Without a time to live, a worker that stopped reporting would count as alive forever.
        let heartbeat = |text: &str| effective_schema("workers", schema(text)).fields["heartbeat"].ttl_ms;
        assert_eq!(heartbeat("[fields.heartbeat]\ntype = \"lww\""), Some(15_000));
        assert_eq!(heartbeat("[fields.heartbeat]\ntype = \"lww\"\nttl_ms = 60000"), Some(60_000));
    }
}
