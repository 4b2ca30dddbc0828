//! A minimal MCP client for `/mcp`.

use serde_json::{Value, json};

use crate::harness::{Http, Reply};

pub fn request(tool: &str, arguments: Value) -> Value {
    json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": { "name": tool, "arguments": arguments } })
}

pub async fn post(http: &Http, headers: &[(&str, &str)], request: Value) -> Reply {
    let headers = [headers, &[("accept", "application/json, text/event-stream")]].concat();
    http.ask("POST", "/mcp", &headers, request).await
}

/// Calls a tool that must succeed. Returns its JSON.
pub async fn call(http: &Http, tool: &str, arguments: Value) -> Value {
    succeeded(post(http, &[], request(tool, arguments)).await.ok())
}

#[track_caller]
pub fn succeeded(response: Value) -> Value {
    let result = &response["result"]["structuredContent"];
    assert!(result.is_object() && response["result"]["isError"].is_null(), "{response}");
    result.clone()
}

/// Returns the message of a tool that has failed.
#[track_caller]
pub fn failed(response: Value) -> String {
    assert_eq!(response["result"]["isError"], true, "{response}");
    response["result"]["content"][0]["text"].as_str().unwrap().to_owned()
}

pub fn entity(name: &str, observations: &[&str]) -> Value {
    json!({ "name": name, "entityType": "thing", "observations": observations })
}

pub fn relation(from: &str, relation_type: &str, to: &str) -> Value {
    json!({ "from": from, "to": to, "relationType": relation_type })
}
