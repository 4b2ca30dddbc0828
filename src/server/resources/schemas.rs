//! `/v1/schemas`: the types of a collection's fields.
//!
//! A schema is the field `definition` of the document `schemas/<collection>`. So it replicates like any document.

use std::collections::BTreeSet;

use folkmoot_contract::{CollectionSchema, CollectionSchemas, SchemaDefinition, SchemaEffect};
use folkmoot_core::document::address::check_collection;
use folkmoot_core::document::builtin::builtins;
use folkmoot_core::document::toml::{Table, from_toml};
use folkmoot_core::document::{Address, Schema, SchemaError};
use folkmoot_core::engine::schemas::{COLLECTION, Origin};
use folkmoot_node::Receipt;
use folkmoot_node::data::schemas;

use super::definition;
use super::docs::DURABILITY;
use crate::http::body::{JSON, Received};
use crate::http::operation::{ApiRequest, HandlerResult, Operations, answer};
use crate::http::problem::{Kind, Problem};

/// The maximum number of declared schemas in one list.
const LIST_MAX: usize = 1_000;

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/schemas", "listSchemas", list)
        .for_admins()
        .description(
            "Lists the declared schemas, at most 1,000, and the built-in ones. In other collections, the types of \
             fields are inferred.",
        )
        .gives::<CollectionSchemas>();
    api.on("GET /v1/schemas/{collection}", "readSchema", read)
        .for_admins()
        .description("Shows the schema that this node uses for a collection, and its origin.")
        .gives::<CollectionSchema>();
    api.on("PUT /v1/schemas/{collection}", "putSchema", put)
        .for_admins()
        .honours_key()
        .description(
            "Declares the schema of a collection, and activates it on all nodes. Without `force`, it is refused \
             if it would delete documents soon, or if more than ten would begin to break a rule. The problem then has \
             `needs_force`.",
        )
        .takes(&[&DURABILITY, &definition::FORCE])
        .headers(&[
            ("If-Match", "The schema's document must have one of these tags. Otherwise the answer is 412."),
            ("If-None-Match", "`*`: only if the collection has no declared schema."),
        ])
        .body_or_toml::<SchemaDefinition>()
        .problems(&[Kind::BadSchema]);
    api.on("POST /v1/schemas/{collection}/check", "checkSchema", check)
        .for_admins()
        .needs_no_key()
        .description(
            "Tells which documents a schema would delete, and how many would break its rules. Changes nothing.",
        )
        .body_or_toml::<SchemaDefinition>()
        .problems(&[Kind::BadSchema, Kind::ShuttingDown]);
}

async fn list(req: ApiRequest) -> HandlerResult {
    let (declared, _) = req.node.list(COLLECTION, "", None, LIST_MAX)?;
    let clock = req.clock_now();
    let declared = declared.iter().map(|(id, _)| id.as_str());
    let collections: BTreeSet<&str> = declared.chain(builtins().keys().map(String::as_str)).collect();
    let items = collections.into_iter().map(|collection| described(&req, collection)).collect();
    Ok(answer(&clock, &CollectionSchemas { items, clock: clock.to_string() }))
}

async fn read(req: ApiRequest) -> HandlerResult {
    check_collection(req.name())?;
    let seen = req.node.read(&Address::new(COLLECTION, req.name())?)?.token;
    let clock = req.clock_with(&seen);
    let schema = CollectionSchema { clock: Some(clock.to_string()), ..described(&req, req.name()) };
    Ok(answer(&clock, &schema))
}

fn described(req: &ApiRequest, collection: &str) -> CollectionSchema {
    let (schema, origin) = req.node.schemas().get(collection);
    let origin = match origin {
        Origin::Declared => "declared",
        Origin::Builtin => "builtin",
        Origin::Inferred => "inferred",
    };
    let collection = collection.to_owned();
    let origin = origin.to_owned();
    CollectionSchema { collection, origin, definition: schema.to_json(), clock: None }
}

async fn put(req: ApiRequest) -> HandlerResult<Receipt> {
    check_collection(req.name())?;
    let schema = parse(req.name(), req.received()?)?;
    definition::define(&req, Address::new(COLLECTION, req.name())?, schema.to_json()).await
}

async fn check(req: ApiRequest) -> HandlerResult<SchemaEffect> {
    check_collection(req.name())?;
    let schema = parse(req.name(), req.received()?)?;
    Ok(req.node.schemas().effect(req.name(), &schema).await?)
}

/// Returns status 400 if the body is not valid JSON or TOML. Returns status 422 if the body parses but is not a valid
/// schema. Both errors include the line number.
fn parse(collection: &str, received: &Received) -> Result<Schema, Problem> {
    let text = received.text()?;
    let schema = if received.media == JSON {
        received.json::<serde::de::IgnoredAny>()?;
        Schema::from_json(text)
    } else {
        if let Err(SchemaError { line, cause, .. }) = from_toml::<Table>(text) {
            let detail = format!("the body is not valid TOML, at line {line}: {cause}");
            return Err(Problem::new(Kind::BadJson, detail).with("line", line));
        }
        Schema::parse(text)
    };
    let schema = schema.map_err(|error| refused(&error))?;
    schemas::check(collection, &schema, text).map_err(|error| refused(&error))?;
    Ok(schema)
}

fn refused(error: &SchemaError) -> Problem {
    definition::not_valid(Kind::BadSchema, "schema", error)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::test_server::Server;

    const TOML: [(&str, &str); 1] = [("content-type", "application/toml")];

    #[tokio::test]
    async fn an_invalid_schema_is_refused_with_its_line_number() {
        let server = Server::start().await;
        let json = async |body: &str| {
            server.ask("PUT", "/v1/schemas/crates", &[("content-type", JSON)], body.as_bytes()).await
        };
        assert!(json("{\n\"fields\": }").await.problem("bad-json").contains("line 2"));
        assert!(json("{\"fields\":{\"a\":{\"type\":\"nonsense\"}}}").await.problem("bad-schema").contains("line"));
        let broken = server.ask("PUT", "/v1/schemas/crates", &TOML, b"[fields.a]\ntype = \n").await;
        assert!(broken.problem("bad-json").contains("line 2"));
        server.ask("PUT", "/v1/schemas/crates", &TOML, b"\xff").await.problem("bad-json");
        server.ask("PUT", "/v1/schemas/crates", &[], b"{}").await.problem("media-type");
        server.json("PUT", "/v1/schemas/VMS", json!({"fields": {}})).await.problem("bad-name");
        server.json("PUT", "/v1/schemas/members", json!({"fields": {}})).await.problem("bad-schema");
        let plain = b"[fields.customer]\ntype = \"lww\"\n[fields.state]\ntype = \"lww\"\n";
        let refused = server.ask("PUT", "/v1/schemas/tasks", &TOML, plain).await.problem("bad-schema");
        assert!(
            refused.contains("line 3") && refused.contains("`state` of `tasks` must stay of type quorum"),
            "{refused}"
        );
        let written = json!({"definition": {"fields": {"state": {"type": "lww"}}}});
        server.json("PUT", "/v1/docs/schemas/tasks", written).await.problem("bad-schema");
        assert_eq!(server.get("/v1/schemas/crates").await.value()["origin"], "inferred");
    }

    #[tokio::test]
    async fn a_schema_cannot_be_broken_by_writing_its_document() {
        let server = Server::start().await;
        let put = async |id: &str, body: Value| server.json("PUT", &format!("/v1/docs/schemas/{id}"), body).await;
        put("vms", json!({"x": 1})).await.problem("does-not-fit");
        put("vms", json!({"definition": {"fields": {"a": {"type": "nonsense"}}}})).await.problem("bad-schema");
        put("a/b", json!({"definition": {"fields": {}}})).await.problem("does-not-fit");
        let merge = server.json("PATCH", "/v1/docs/schemas/vms?upsert=true", json!({"definition": 1})).await;
        merge.problem("does-not-fit");
        let batch = json!({"writes": [{"op": "put", "collection": "schemas", "id": "vms", "fields": {}}]});
        assert!(server.json("POST", "/v1/batch", batch).await.problem("does-not-fit").starts_with("write 0: "));
        let whole = put("vms", json!({"definition": {"fields": {"a": {"type": "lww"}}}})).await;
        assert_eq!(whole.status, 200, "an export can be imported again");
        assert_eq!(server.ask("DELETE", "/v1/docs/schemas/vms", &[], b"").await.status, 200);
    }
}
