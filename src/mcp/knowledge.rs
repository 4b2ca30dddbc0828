//! The tools for statements that may contradict each other, and for values that conflict.

use folkmoot_contract::{
    Conflict, ConflictPage, KnowledgeAdded, KnowledgeItem, KnowledgeListing, Resolution, Resolved,
};
use folkmoot_core::conflict::knowledge::is_knowledge_conflict;
use folkmoot_core::document::view::present;
use folkmoot_fleet::knowledge::{Class, TextQuery};
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::call::{Call, segment};
use crate::tool::{EXCERPT_BYTES_MAX, PAGE_LEN_DEFAULT, PAGE_LEN_MAX, ToolResult, check_writable};

/// Shares a statement. Returns at once the earlier statements that it contradicts or repeats.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Add {
    /// Such as fact. Only statements of one type are compared
    #[serde(rename = "type")]
    kind: String,
    content: String,
    source: Option<String>,
    /// 0 to 1
    confidence: Option<f64>,
}

pub(crate) async fn add(call: Call, Add { kind, content, source, confidence }: Add) -> ToolResult {
    let item = KnowledgeItem { kind, content, source, confidence, ..KnowledgeItem::default() };
    let KnowledgeAdded { id, mut findings, .. } = call.post("/v1/knowledge", item).await?;
    findings.retain(|finding| finding.class != Class::Overlap);
    // Each text takes space in the agent's context. A finding without it still names the other statement.
    findings.iter_mut().skip(PAGE_LEN_DEFAULT).for_each(|finding| finding.content.clear());
    Ok(json!({ "id": id, "findings": findings }).into())
}

/// Finds statements and the facts of entities, the best first.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Search {
    /// Keywords or a question
    text: Option<String>,
    #[serde(rename = "type")]
    kind: Option<String>,
    /// The `next` of the last page
    after: Option<String>,
}

pub(crate) async fn search(call: Call, Search { text, kind, after }: Search) -> ToolResult {
    let parameters =
        json!({ "text": text, "type": kind, "memory": call.memory, "after": after, "limit": PAGE_LEN_DEFAULT });
    let mut page: KnowledgeListing = call.get("/v1/knowledge", parameters).await?;
    let query = text.as_deref().and_then(TextQuery::of);
    for item in &mut page.items {
        let is_long = |value: &Value| value.to_string().len() > EXCERPT_BYTES_MAX;
        let content = item.remove("content").and_then(|it| it.as_str().map(str::to_owned)).unwrap_or_default();
        if content.len() > EXCERPT_BYTES_MAX || item.values().any(is_long) {
            call.warn("long texts are cut; read_document (knowledge/ID) and open_nodes return them whole".to_owned());
        }
        item.retain(|_, value| !is_long(value));
        item.insert("content".to_owned(), TextQuery::excerpt(query.as_ref(), &content, EXCERPT_BYTES_MAX).into());
    }
    Ok(json!(page).into())
}

/// Lists fields that got different values at the same time, and statements that contradict or repeat each other.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ListConflicts {
    collection: Option<String>,
    /// Also list statements that only share a part
    overlaps: Option<bool>,
    /// The `next` of the last page
    after: Option<String>,
}

/// One call skips the overlaps of at most this many pages. Its `next` then continues.
const SKIPPED_PAGES_MAX: usize = 100;

pub(crate) async fn list_conflicts(
    call: Call,
    ListConflicts { collection, overlaps, after }: ListConflicts,
) -> ToolResult {
    let is_wanted = |it: &Conflict| overlaps == Some(true) || it.class != Class::Overlap.name();
    let mut items = Vec::new();
    let mut next = after;
    for _ in 0..SKIPPED_PAGES_MAX {
        let parameters = json!({ "collection": collection, "after": next, "limit": PAGE_LEN_MAX });
        let page: ConflictPage = call.get("/v1/conflicts", parameters).await?;
        if page.behind {
            call.warn("the list does not reflect a new policy or schema yet: ask again".to_owned());
        }
        items.extend(page.items.into_iter().filter(is_wanted));
        next = page.next;
        if items.len() > PAGE_LEN_DEFAULT {
            items.truncate(PAGE_LEN_DEFAULT);
            next = items.last().map(|it| it.id.clone());
        }
        if items.len() == PAGE_LEN_DEFAULT || next.is_none() || page.behind {
            break;
        }
    }
    let shown = |Conflict { id, document, field, rule, status, value, siblings, .. }| {
        let values: Vec<_> = siblings.into_iter().map(|sibling| sibling.value).collect();
        let mut shown = json!({ "id": id, "document": document, "status": status });
        match rule {
            Some(rule) => shown["broken_rule"] = json!(rule),
            None if is_knowledge_conflict(&document) => {
                shown["class"] = json!(field);
                shown["values"] = json!(values);
                shown["shown"] = json!(value.filter(|value| !value.is_array()).unwrap_or_else(|| "both".into()));
            }
            None => {
                shown["field"] = json!(field);
                shown["shown"] = json!(value);
                shown["values"] = json!(values);
            }
        }
        shown
    };
    Ok(json!({ "items": items.into_iter().map(shown).collect::<Vec<_>>(), "next": next }).into())
}

/// Ends a conflict from list_conflicts.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResolveConflict {
    id: String,
    /// One of its values, or a new one. For statements, a new one is a text
    #[serde(default, deserialize_with = "present")]
    value: Option<Value>,
    /// Instead of value, for statements: merge, prioritize, discard (the newer) or keep_all
    resolver: Option<String>,
}

pub(crate) async fn resolve_conflict(
    call: Call,
    ResolveConflict { id, value, resolver }: ResolveConflict,
) -> ToolResult {
    let path = format!("/v1/conflicts/{}", segment(&id)?);
    let Conflict { document, .. } = call.get(&path, Value::Null).await?;
    if !is_knowledge_conflict(&document) {
        check_writable(&document)?;
    }
    let resolution = Resolution { value, resolver, by: Some("mcp".to_owned()), ..Resolution::default() };
    let resolved: Resolved = call.post(&format!("{path}/resolve"), resolution).await?;
    Ok(json!({ "document": resolved.conflict.document, "value": resolved.value }).into())
}
