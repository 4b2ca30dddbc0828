//! The list of tools.
//!
//! A tool is an `async fn` with a struct of arguments. The doc comments of that struct are the tool's description. An
//! agent reads all descriptions in every conversation, so keep them short: a test allows 4,000 tokens in total.

use std::sync::LazyLock;

use folkmoot_contract::WAIT_MS_MAX;
use folkmoot_core::document::address::collection_of;
use folkmoot_node::runtime::names::is_system;
use futures::future::BoxFuture;
use rmcp::model::{self, ToolAnnotations};
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use schemars::{JsonSchema, Schema};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::call::{Call, Failure};
use crate::{advice, changes, coordination, delivery, documents, knowledge, memory, queues};

/// The maximum size of the result of a read. It has room for the largest value, 1 MiB. A result is sent as text and as
/// JSON, and the official SDK refuses a message over 10 MiB.
pub(crate) const RESULT_BYTES_MAX: usize = 2 << 20;
/// A page has few items, because each one takes space in the agent's context.
pub(crate) const PAGE_LEN_DEFAULT: usize = 20;
pub(crate) const PAGE_LEN_MAX: usize = 100;
/// A search shows at most this much of one text.
pub(crate) const EXCERPT_BYTES_MAX: usize = 1 << 10;

pub(crate) static TOOLS: LazyLock<Vec<Tool>> = LazyLock::new(|| {
    use Effect::{Adds, Changes, Reads};
    vec![
        Tool::new("create_entities", Adds, memory::create_entities),
        Tool::new("create_relations", Adds, memory::create_relations),
        Tool::new("add_observations", Adds, memory::add_observations),
        Tool::new("delete_entities", Changes, memory::delete_entities),
        Tool::new("delete_observations", Changes, memory::delete_observations),
        Tool::new("delete_relations", Changes, memory::delete_relations),
        Tool::new("read_graph", Reads, memory::read_graph),
        Tool::new("search_nodes", Reads, memory::search_nodes),
        Tool::new("open_nodes", Reads, memory::open_nodes),
        Tool::new("read_document", Reads, documents::read),
        Tool::new("write_document", Changes, documents::write),
        Tool::new("find_documents", Reads, documents::find),
        Tool::new("watch_documents", Reads, changes::watch),
        Tool::new("read_history", Reads, changes::history),
        Tool::new("create_task", Adds, coordination::create_task),
        Tool::new("list_tasks", Reads, coordination::list_tasks),
        Tool::new("claim_task", Adds, coordination::claim_task),
        Tool::new("report_progress", Adds, coordination::report_progress),
        Tool::new("complete_task", Adds, coordination::complete_task),
        Tool::new("retry_task", Adds, coordination::retry_task),
        Tool::new("cancel_tasks", Changes, queues::cancel_tasks),
        Tool::new("pause_queue", Changes, queues::pause_queue),
        Tool::new("check_delivery", Reads, delivery::check),
        Tool::new("acquire_lock", Adds, coordination::acquire_lock),
        Tool::new("release_lock", Adds, coordination::release_lock),
        Tool::new("send_message", Adds, coordination::send_message),
        Tool::new("read_messages", Adds, coordination::read_messages),
        Tool::new("add_knowledge", Adds, knowledge::add),
        Tool::new("search_knowledge", Reads, knowledge::search),
        Tool::new("list_conflicts", Reads, knowledge::list_conflicts),
        Tool::new("resolve_conflict", Changes, knowledge::resolve_conflict),
    ]
});

pub(crate) type ToolResult<T = Answer> = Result<T, Failure>;

/// The result of a tool. Some clients show the text to the agent, and others the JSON.
#[derive(Debug)]
pub(crate) struct Answer {
    pub text: String,
    pub json: Value,
}

impl From<Value> for Answer {
    fn from(json: Value) -> Self {
        Self { text: json.to_string(), json }
    }
}

/// Clients use this to decide whether they ask the user before a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect {
    Reads,
    Adds,
    /// The tool can replace or delete data.
    Changes,
}

pub(crate) struct Tool {
    pub description: model::Tool,
    effect: Effect,
    run: Box<dyn Fn(Call, Value) -> BoxFuture<'static, ToolResult> + Send + Sync>,
}

impl Tool {
    fn new<A, F>(name: &'static str, effect: Effect, run: fn(Call, A) -> F) -> Self
    where
        A: DeserializeOwned + JsonSchema + 'static,
        F: Future<Output = ToolResult> + Send + 'static,
    {
        let run = move |call: Call, arguments: Value| -> BoxFuture<'static, ToolResult> {
            match serde_json::from_value(arguments) {
                Ok(arguments) => Box::pin(run(call, arguments)),
                Err(error) => {
                    let message = format!("invalid arguments for {name}: {error}; nothing was changed");
                    Box::pin(std::future::ready(Err(Failure::new(message))))
                }
            }
        };
        let settings = SchemaSettings::draft2020_12().with(|settings| settings.inline_subschemas = true);
        let schema = settings.with_transform(RecursiveTransform(simplify)).into_generator().into_root_schema_for::<A>();
        Self { description: describe(name, effect, &schema), effect, run: Box::new(run) }
    }

    pub fn named(name: &str) -> Option<&'static Self> {
        TOOLS.iter().find(|tool| tool.description.name == name)
    }

    pub async fn call(&self, call: Call, arguments: Map<String, Value>) -> ToolResult {
        let answer = (self.run)(call, Value::Object(arguments)).await.map_err(advice::for_agent)?;
        // The result of a write is always sent, because the agent must learn that the write was made.
        if self.effect == Effect::Reads && answer.text.len() > RESULT_BYTES_MAX {
            return Err(too_large());
        }
        Ok(answer)
    }
}

pub(crate) fn too_large() -> Failure {
    Failure::new(format!(
        "the result is larger than {} MiB: ask for less. Use search_nodes for the memory, or `limit` and \
         `select` in find_documents",
        RESULT_BYTES_MAX >> 20
    ))
}

/// An agent on the node's host has the role `admin`. Without this check, a malicious text could trick the agent into
/// creating a token, for example.
pub(crate) fn check_writable(document: &str) -> ToolResult<()> {
    let collection = collection_of(document);
    if is_system(collection) {
        let advice = "Ask the user to do this with the command `folkmoot`";
        return Err(Failure::new(format!("tools cannot change the system collection `{collection}`. {advice}")));
    }
    Ok(())
}

/// Shortens a text for an error message.
pub(crate) fn shown(text: &str) -> &str {
    &text[..text.floor_char_boundary(80)]
}

/// A `limit` above the maximum is not an error, because the agent can continue with `next`.
pub(crate) fn page_len(limit: Option<usize>) -> usize {
    limit.unwrap_or(PAGE_LEN_DEFAULT).clamp(1, PAGE_LEN_MAX)
}

pub(crate) fn wait_ms(seconds: Option<u64>) -> ToolResult<u64> {
    match seconds.unwrap_or(0).saturating_mul(1_000) {
        wait_ms @ ..=WAIT_MS_MAX => Ok(wait_ms),
        _ => Err(Failure::new(format!("`wait_seconds` can be at most {}: call again to wait", WAIT_MS_MAX / 1_000))),
    }
}

fn describe(name: &'static str, effect: Effect, schema: &Schema) -> model::Tool {
    let mut schema = schema.as_object().cloned().unwrap_or_default();
    let description = schema
        .remove("description")
        .and_then(|description| description.as_str().map(str::to_owned))
        .unwrap_or_default();
    // Some clients refuse an object without `properties`.
    let arguments = schema.entry("properties").or_insert_with(|| Map::new().into());
    arguments.as_object_mut().into_iter().flat_map(Map::values_mut).for_each(list_all_types);
    let mut annotations = ToolAnnotations::default();
    match effect {
        Effect::Reads => annotations.read_only_hint = Some(true),
        Effect::Adds | Effect::Changes => annotations.destructive_hint = Some(effect == Effect::Changes),
    }
    let mut tool = model::Tool::new(name, description, schema);
    tool.annotations = Some(annotations);
    tool
}

/// Some clients send an argument as a string if its schema names no type. They would turn 8 into "8".
fn list_all_types(argument: &mut Value) {
    if let Some(argument) = argument.as_object_mut().filter(|argument| !argument.contains_key("type")) {
        let plain = ["string", "number", "boolean", "null", "object"].map(|name| json!({ "type": name }));
        let all = plain.into_iter().chain([json!({ "type": "array", "items": {} })]);
        argument.entry("anyOf").or_insert_with(|| all.collect());
    }
}

/// Removes the keywords that cost tokens and tell an agent nothing. Some models also refuse a list of types.
fn simplify(schema: &mut Schema) {
    let Some(schema) = schema.as_object_mut() else { return };
    for keyword in ["$schema", "title", "format", "minimum", "default", "additionalProperties"] {
        schema.remove(keyword);
    }
    if let Some(Value::Array(types)) = schema.get("type") {
        let first = types.first().cloned().unwrap_or_default();
        schema.insert("type".to_owned(), first);
    }
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ");
    }
}
