//! The tools for statements that may contradict each other, and for values that conflict.

use folkmoot_contract::{Conflict, Conflicts, Document, KnowledgeAdded, KnowledgeItem, KnowledgeListing, Resolved};
use folkmoot_core::document::Address;
use folkmoot_node::fleet::knowledge::COLLECTION;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, document_path, segment};
use super::tool::{PAGE_LEN_DEFAULT, ToolResult, check_writable};

/// Shares a statement. Returns at once the earlier statements that it contradicts or repeats.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Add {
    /// Such as fact. Only statements of one type are compared
    #[serde(rename = "type")]
    kind: String,
    content: String,
    source: Option<String>,
    /// 0 to 1
    confidence: Option<f64>,
}

pub(super) async fn add(call: Call, Add { kind, content, source, confidence }: Add) -> ToolResult {
    let item = KnowledgeItem { kind, content, source, confidence, ..KnowledgeItem::default() };
    let added: KnowledgeAdded = call.post("/v1/knowledge", item).await?;
    let mut findings = Vec::new();
    for finding in &added.findings {
        let mut shown = json!(finding);
        // The statement is saved, so a failed read must not fail the call. The finding still names the other one.
        if findings.len() < PAGE_LEN_DEFAULT
            && let Ok(mut other) = statement(&call, &finding.id).await
        {
            shown["content"] = other.fields.remove("content").unwrap_or_default();
            shown["source"] = other.fields.remove("source").unwrap_or_default();
        }
        findings.push(shown);
    }
    Ok(json!({ "id": added.id, "findings": findings }).into())
}

async fn statement(call: &Call, id: &str) -> ToolResult<Document> {
    call.get(&document_path("/v1/docs", &Address::new(COLLECTION, id)?), Value::Null).await
}

/// Finds statements from add_knowledge.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Search {
    /// Words that must all occur
    text: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    /// The `next` of the last page
    after: Option<String>,
}

pub(super) async fn search(call: Call, Search { text, kind, after }: Search) -> ToolResult {
    let parameters = json!({ "text": text, "type": kind, "after": after, "limit": PAGE_LEN_DEFAULT });
    let mut page: KnowledgeListing = call.get("/v1/knowledge", parameters).await?;
    for item in &mut page.items {
        item.remove("embedding");
    }
    Ok(json!(page).into())
}

/// Lists fields that got different values at the same time, and the value that readers see.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ListConflicts {
    collection: Option<String>,
    /// The `next` of the last page
    after: Option<String>,
}

pub(super) async fn list_conflicts(call: Call, ListConflicts { collection, after }: ListConflicts) -> ToolResult {
    let parameters = json!({ "collection": collection, "after": after, "limit": PAGE_LEN_DEFAULT });
    let page: Conflicts = call.get("/v1/conflicts", parameters).await?;
    if page.behind {
        call.warn("the list does not reflect a new policy or schema yet: ask again".to_owned());
    }
    let shown = |Conflict { id, document, field, rule, status, value, siblings, .. }| {
        let values: Vec<_> = siblings.into_iter().map(|sibling| sibling.value).collect();
        let mut shown = json!({ "id": id, "document": document, "status": status });
        match rule {
            Some(rule) => shown["broken_rule"] = json!(rule),
            None => (shown["field"], shown["shown"], shown["values"]) = (json!(field), json!(value), json!(values)),
        }
        shown
    };
    Ok(json!({ "items": page.items.into_iter().map(shown).collect::<Vec<_>>(), "next": page.next }).into())
}

/// Ends a conflict from list_conflicts.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ResolveConflict {
    id: String,
    /// One of its values, or a new one
    value: Value,
}

pub(super) async fn resolve_conflict(call: Call, ResolveConflict { id, value }: ResolveConflict) -> ToolResult {
    let path = format!("/v1/conflicts/{}", segment(&id)?);
    check_writable(&call.get::<Conflict>(&path, Value::Null).await?.document)?;
    let resolved: Resolved = call.post(&format!("{path}/resolve"), json!({ "value": value, "by": "mcp" })).await?;
    Ok(json!({ "document": resolved.conflict.document, "value": resolved.value }).into())
}
