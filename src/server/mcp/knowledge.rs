//! The tools for statements that may contradict each other, and for values that conflict.

use folkmoot_contract::{Conflict, Conflicts, KnowledgeAdded, KnowledgeItem, KnowledgeListing, Resolution, Resolved};
use folkmoot_core::conflict::dispute::is_dispute;
use folkmoot_core::document::view::present;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use super::call::{Call, segment};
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
    let KnowledgeAdded { id, mut findings, .. } = call.post("/v1/knowledge", item).await?;
    // Each text takes space in the agent's context. A finding without it still names the other statement.
    findings.iter_mut().skip(PAGE_LEN_DEFAULT).for_each(|finding| finding.content.clear());
    Ok(json!({ "id": id, "findings": findings }).into())
}

/// Finds statements and the facts of entities.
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
    let parameters =
        json!({ "text": text, "type": kind, "memory": call.memory, "after": after, "limit": PAGE_LEN_DEFAULT });
    let page: KnowledgeListing = call.get("/v1/knowledge", parameters).await?;
    Ok(json!(page).into())
}

/// Lists fields that got different values at the same time, and statements that contradict or repeat each other.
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
            None if is_dispute(&document) => {
                (shown["class"], shown["values"]) = (json!(field), json!(values));
                shown["shown"] = json!(value.filter(|value| !value.is_array()).unwrap_or_else(|| "both".into()));
            }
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
    /// One of its values, or a new one. For statements, a new one is a text
    #[serde(default, deserialize_with = "present")]
    value: Option<Value>,
    /// Instead of value, for statements: merge, prioritize, discard (the newer) or keep_all
    resolver: Option<String>,
}

pub(super) async fn resolve_conflict(
    call: Call,
    ResolveConflict { id, value, resolver }: ResolveConflict,
) -> ToolResult {
    let path = format!("/v1/conflicts/{}", segment(&id)?);
    let Conflict { document, .. } = call.get(&path, Value::Null).await?;
    if !is_dispute(&document) {
        check_writable(&document)?;
    }
    let resolution = Resolution { value, resolver, by: Some("mcp".to_owned()), ..Resolution::default() };
    let resolved: Resolved = call.post(&format!("{path}/resolve"), resolution).await?;
    Ok(json!({ "document": resolved.conflict.document, "value": resolved.value }).into())
}
