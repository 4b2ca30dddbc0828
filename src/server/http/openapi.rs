//! `/openapi.json`: describes the API. The description and the router are built from the same lists of operations.

use std::collections::BTreeMap;

use folkmoot_contract::Role;
use schemars::generate::{SchemaGenerator, SchemaSettings};
use schemars::{JsonSchema, Schema, json_schema};
use serde_json::{Map, Value, json};

use super::operation::{ApiRequest, HandlerResult, Operation, Operations, answer};
use super::permission::{Permission, Subject};
use super::problem::{Kind, MEDIA_TYPE};
use super::query::{Parameter, Takes};
use super::routes;
use crate::socket;

/// Where the description keeps the schemas of all types.
const PLACE: &str = "/components/schemas";

/// Gives the schema of a body, or a reference to it. The generator collects the schemas of types.
pub(crate) type Shape = fn(&mut SchemaGenerator) -> Schema;

pub(crate) const TEXT: Shape = |_| named("Text");
pub(crate) const SCHEMA_TEXT: Shape = |_| named("SchemaText");
pub(crate) const OBJECT: Shape = |_| named("Object");

pub(crate) const fn of<T: JsonSchema>() -> Shape {
    SchemaGenerator::subschema_for::<T>
}

/// A reference to a schema that is written by hand.
fn named(schema: &str) -> Schema {
    json_schema!({ "$ref": format!("#{PLACE}/{schema}") })
}

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /openapi.json", "describe", describe)
        .needs(Role::Read, Subject::Nothing)
        .without_data()
        .description("This description.");
}

async fn describe(req: ApiRequest) -> HandlerResult {
    Ok(answer(&req.clock, &description()))
}

pub(crate) fn description() -> Value {
    let mut paths: Map<String, Value> = Map::new();
    let settings = SchemaSettings::draft2020_12();
    let settings = settings.with(|settings| {
        settings.definitions_path = PLACE.into();
        settings.meta_schema = None;
    });
    let mut generator = settings.into_generator();
    for operation in routes::operations() {
        let path = paths.entry(operation.path.replace("{*", "{")).or_insert_with(|| json!({}));
        path[operation.method.as_str().to_ascii_lowercase()] = described(operation, &mut generator);
    }
    let mut schemas = schemas();
    for (name, schema) in generator.take_definitions(true) {
        schemas[name] = schema;
    }
    let kind = |kind: &Kind| json!({ "type": kind.urn(), "status": kind.status(), "title": kind.title() });
    let kinds: Vec<Value> = Kind::ALL.iter().map(kind).collect();
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": "Folkmoot",
            "version": env!("CARGO_PKG_VERSION"),
            "license": { "name": "MIT OR Apache-2.0" },
            "description": "One node of a replicated state store. Every answer to a valid HTTP request has the header \
                            Folkmoot-Clock. Send it with the next request, to any node: the answer then reflects \
                            everything that this session has written and read. Every error is a problem (RFC 9457) \
                            with a stable `type`.",
        },
        "paths": paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": {
                "type": "http",
                "scheme": "bearer",
                "description": "A secret from `folkmoot token create --bearer`. Each operation names the lowest role \
                                that may call it. By default, programs on the node's host need no token.",
            } },
        },
        "x-problem-types": kinds,
    })
}

fn described(operation: &Operation, generator: &mut SchemaGenerator) -> Value {
    let mut described = json!({
        "operationId": operation.id,
        "summary": operation.description,
        "parameters": parameters(operation),
        "responses": responses(operation, generator),
    });
    if let Permission::Needs(role, _) = operation.permission {
        described["security"] = json!([{ "token": [role] }]);
    }
    if !operation.accepts.is_empty() {
        let content: Map<_, _> = operation
            .accepts
            .iter()
            .map(|(media, shape)| ((*media).to_owned(), json!({ "schema": shape(generator) })))
            .collect();
        described["requestBody"] = json!({ "required": true, "content": content });
    }
    operation.key_use.describe(&mut described);
    described
}

fn parameters(operation: &Operation) -> Vec<Value> {
    let in_path =
        operation.path.split('/').filter_map(|segment| segment.strip_prefix('{')?.strip_suffix('}')).map(|name| {
            let name = name.trim_start_matches('*');
            let (description, schema) = match name {
                "collection" => ("The collection.", json!({ "type": "string", "pattern": "^[a-z][a-z0-9_-]{0,63}$" })),
                _ => (
                    "The name, percent-encoded. It can contain `/`.",
                    json!({ "type": "string", "minLength": 1, "maxLength": 512 }),
                ),
            };
            json!({ "name": name, "in": "path", "required": true, "description": description, "schema": schema })
        });
    let in_query = operation.all_parameters().into_iter().map(|parameter| {
        json!({ "name": parameter.name, "in": "query", "description": parameter.description, "schema": taken(parameter) })
    });
    let clock = ("Folkmoot-Clock", "The `Folkmoot-Clock` of the session's last answer.");
    let locks = (
        "Folkmoot-Lock",
        "The `mark` of each lock that the writer holds, separated by commas. The write then succeeds only if these \
         locks are still held, and every later holder sees it. After `unconfirmed`, a repeat with the same key or \
         number writes nothing, and asks the voters again.",
    );
    let locks_of_read = (
        "Folkmoot-Lock",
        "The `mark` of each lock that the reader holds, separated by commas. The node waits for the writes that were \
         acknowledged under the earlier grants. If it still lacks them, it answers `behind` with `under_lock: true`.",
    );
    let locks = operation.honours_locks.then_some(&locks).or(operation.reads_under_locks().then_some(&locks_of_read));
    let headers = operation.headers.iter().chain([&clock]).chain(locks).map(
        |(name, description)| json!({ "name": name, "in": "header", "description": description, "schema": { "type": "string" } }),
    );
    in_path.chain(in_query).chain(headers).collect()
}

fn taken(parameter: &Parameter) -> Value {
    match parameter.takes {
        Takes::Text { bytes_max } => json!({ "type": "string", "maxLength": bytes_max }),
        Takes::Integer { min, max } => json!({ "type": "integer", "minimum": min, "maximum": max }),
        Takes::Flag => json!({ "type": "boolean" }),
        Takes::OneOf(words) => json!({ "type": "string", "enum": words }),
        Takes::Durability => json!({ "type": "string", "pattern": "^(memory|local|quorum|replicas:[1-9][0-9]*)$" }),
    }
}

fn responses(operation: &Operation, generator: &mut SchemaGenerator) -> Value {
    let mut by_status: BTreeMap<u16, Vec<Kind>> = BTreeMap::new();
    for kind in operation.all_problems() {
        by_status.entry(kind.status()).or_default().push(kind);
    }
    let clock = json!({ "Folkmoot-Clock": {
        "description": "The session's clock after this answer. Send it with the next request.",
        "schema": { "type": "string" },
    }, "Folkmoot-Clock-Dropped": {
        "description": "Present if the clock was full, and has dropped the oldest reads, or also own writes.",
        "schema": { "type": "string", "enum": folkmoot_node::Dropped::ALL.map(|dropped| dropped.name()) },
    } });
    let (media, shape) = operation.gives;
    let mut good_headers = clock.clone();
    if operation.id == "readDocument" {
        good_headers["ETag"] = json!({
            "description": "The document's tag. Nodes with the same state give the same tag.",
            "schema": { "type": "string" },
        });
    }
    let mut responses = Map::new();
    if operation.id == socket::OPEN {
        responses.insert("101".into(), json!({ "description": "The WebSocket is open.", "headers": clock }));
    } else {
        let content = json!({ media: { "schema": shape(generator) } });
        responses.insert("200".into(), json!({ "description": "Done.", "headers": good_headers, "content": content }));
    }
    if operation.id == "readDocument" {
        responses.insert(
            "304".into(),
            json!({ "description": "The document still has the tag in If-None-Match.", "headers": clock }),
        );
    }
    for (status, kinds) in by_status {
        let lines: Vec<_> = kinds.iter().map(|kind| format!("`{}`: {}.", kind.urn(), kind.title())).collect();
        let content = json!({ MEDIA_TYPE: { "schema": named("Problem") } });
        responses.insert(
            status.to_string(),
            json!({ "description": lines.join("\n"), "headers": clock, "content": content }),
        );
    }
    Value::Object(responses)
}

/// The schemas that no Rust type describes.
fn schemas() -> Value {
    let text = json!({ "type": "string" });
    json!({
        "Problem": {
            "type": "object",
            "required": ["type", "title", "status", "detail", "instance"],
            "properties": {
                "type": { "type": "string", "enum": Kind::ALL.iter().map(|kind| kind.urn()).collect::<Vec<_>>() },
                "title": text,
                "status": { "type": "integer" },
                "detail": { "type": "string", "description": "The cause, and what to do." },
                "instance": { "type": "string", "description": "The path of the request." },
                "line": { "type": "integer" },
                "column": { "type": "integer" },
                "parameter": text,
                "field": text,
                "index": { "type": "integer", "description": "The index of the failed write in the batch." },
                "etag": { "type": ["string", "null"], "description": "The document's current tag." },
                "applied": {
                    "type": "boolean",
                    "description": "False if the request has changed nothing. True if all or a part of it may be \
                                    applied.",
                },
                "reasons": { "type": "array", "items": text },
            },
        },
        "SchemaText": {
            "type": "string",
            "description": "The content of the JSON body, written as TOML. In a schema, the table `[fields.restarts]` \
                            declares the field `restarts`.",
        },
        "Object": { "type": "object" },
        "Text": text,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::test_server::Server;

    #[tokio::test]
    async fn every_operation_is_described_once_and_answers() {
        let server = Server::start().await;
        let description = server.get("/openapi.json").await.value();
        let described: usize =
            description["paths"].as_object().unwrap().values().map(|path| path.as_object().unwrap().len()).sum();
        assert_eq!(described, routes::operations().count());
        let ids: BTreeSet<_> = routes::operations().map(|operation| operation.id).collect();
        assert_eq!(ids.len(), routes::operations().count());
        for operation in routes::operations() {
            let path = operation
                .path
                .replace("{collection}", "vms")
                .replace("{*id}", "a")
                .replace("{id}", "a")
                .replace("{name}", "a")
                .replace("/v1/watch", "/v1/watch?x");
            let answer = server.ask(operation.method.as_str(), &path, &[], b"{").await;
            assert_ne!(answer.status, 405, "{operation:?} is routed");
            let kind = if answer.status == 404 { answer.value()["type"].clone() } else { Value::Null };
            assert_ne!(kind, Kind::NoSuchPath.urn(), "{operation:?} is routed");
            let responses = &description["paths"][operation.path.replace("{*", "{")]
                [operation.method.as_str().to_ascii_lowercase()]["responses"];
            let listed = &responses[answer.status.to_string()];
            assert!(listed.is_object(), "{operation:?} lists {}", answer.status);
        }
    }

    #[test]
    fn every_reference_resolves_and_every_schema_is_used() {
        let description = description();
        let text = description.to_string();
        let used: BTreeSet<_> = text
            .split("#/components/schemas/")
            .skip(1)
            .filter_map(|rest| rest.split('"').next())
            .map(str::to_owned)
            .collect();
        let there: BTreeSet<_> = description["components"]["schemas"].as_object().unwrap().keys().cloned().collect();
        assert_eq!(used, there);
    }

    #[test]
    fn every_kind_of_problem_is_among_some_operations_responses() {
        let paths = description()["paths"].to_string();
        let mut missing = Kind::ALL.iter().filter(|kind| !paths.contains(&kind.urn()));
        assert_eq!((missing.next(), missing.next()), (Some(&Kind::NoSuchPath), None));
    }
}
