//! The tools that read, write and find documents.

use std::collections::BTreeMap;

use folkmoot_contract::base::pattern::unmatched_star;
use folkmoot_contract::etag::version;
use folkmoot_contract::url::query;
use folkmoot_contract::{Document, Embedding, Listing, NearestQuery, Neighbours};
use folkmoot_core::document::Address;
use folkmoot_core::document::address::check_collection;
use http::Method;
use schemars::JsonSchema;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use crate::call::{Call, Failure, document_path};
use crate::tool::{ToolResult, check_writable, page_len};

/// Reads a shared JSON document. `siblings` lists values that were written concurrently.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Read {
    /// collection/id, such as notes/plan
    document: String,
    /// A past time: ISO, or an age such as -2h
    at: Option<String>,
    /// As in write_document
    marks: Option<Vec<String>>,
}

pub(crate) async fn read(mut call: Call, Read { document, at, marks }: Read) -> ToolResult {
    call.lock_marks.extend(marks.into_iter().flatten());
    let path = document_path("/v1/docs", &Address::parse(&document)?) + &query(&json!({ "at": at }));
    let reply = call.exchange(Method::GET, path, None).await?;
    let document: Document = reply.parse()?;
    document.coverage.iter().flat_map(|coverage| coverage.warnings()).for_each(|warning| call.warn(warning));
    Ok(shown(Document { etag: reply.etag.or(document.etag), ..document }).into())
}

/// Creates, changes or deletes a document. Concurrent changes of different fields merge.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Write {
    /// collection/id
    document: String,
    /// Fields to set. Objects merge with the old value, and null removes a field
    set: Option<Map<String, Value>>,
    /// Integers to add to counters, by field
    increment: Option<BTreeMap<String, i64>>,
    delete: Option<bool>,
    /// Write only if the document still has this etag
    if_match: Option<String>,
    /// Each `mark` that acquire_lock gave you for a lock that you still hold
    marks: Option<Vec<String>>,
}

pub(crate) async fn write(mut call: Call, write: Write) -> ToolResult {
    let Write { document, set, increment, delete, if_match, marks } = write;
    call.lock_marks.extend(marks.into_iter().flatten());
    let address = Address::parse(&document)?;
    check_writable(&document)?;
    let mut writes = Vec::new();
    writes.extend(set.map(|fields| json!({ "op": "patch", "fields": fields, "upsert": true })));
    let ops: Vec<_> =
        increment.into_iter().flatten().map(|(field, by)| json!({ "field": field, "incr": by })).collect();
    if !ops.is_empty() {
        writes.push(json!({ "op": "patch", "ops": ops, "upsert": true }));
    }
    match (delete.unwrap_or(false), writes.is_empty()) {
        (true, true) => writes.push(json!({ "op": "delete" })),
        (false, false) => {}
        _ => return Err(Failure::new("give `set` or `increment`, or only `delete`; nothing was changed")),
    }
    for write in &mut writes {
        write["collection"] = json!(address.collection());
        write["id"] = json!(address.id());
    }
    if let (Some(first), Some(etag)) = (writes.first_mut(), if_match) {
        first["if_match"] = json!(format!("\"{}\"", etag.trim_matches('"')));
    }
    call.post::<IgnoredAny>("/v1/batch", json!({ "writes": writes })).await?;
    Ok(json!({ "saved": true }).into())
}

/// Lists or finds the documents of a collection, such as tasks.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Find {
    collection: String,
    /// A CEL filter, such as owner == "ada" && size > 2
    #[serde(rename = "where")]
    filter: Option<String>,
    /// The start of the ids
    prefix: Option<String>,
    /// Fields, such as owner,-size
    sort: Option<String>,
    /// Return only these fields, such as owner,size
    select: Option<String>,
    /// A text or a vector. Ranks by the similarity of the field `embedding`
    near: Option<Near>,
    /// The `next` of the last page
    after: Option<String>,
    limit: Option<usize>,
    /// As in write_document
    marks: Option<Vec<String>>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(untagged, expecting = "`near` must be a text, or an array of numbers")]
enum Near {
    Text(String),
    Vector(Vec<f64>),
}

pub(crate) async fn find(mut call: Call, find: Find) -> ToolResult {
    let Find { collection, filter, prefix, sort, select, near, after, limit, marks } = find;
    call.lock_marks.extend(marks.into_iter().flatten());
    check_collection(&collection)?;
    let limit = page_len(limit);
    if let Some(near) = near {
        if sort.is_some() || after.is_some() {
            return Err(Failure::new("`near` gives one page, the most similar first: leave out `sort` and `after`"));
        }
        let prefix = prefix.unwrap_or_default();
        let query = match near {
            Near::Text(text) => NearestQuery::of_text(text),
            Near::Vector(vector) => NearestQuery::of(Embedding::Numbers(vector)),
        };
        let search = NearestQuery { limit, prefix, filter, select, ..query };
        return nearest(&call, &collection, search).await;
    }
    let parameters =
        json!({ "where": filter, "prefix": prefix, "sort": sort, "select": select, "after": after, "limit": limit });
    let page: Listing = call.get(&format!("/v1/docs/{collection}"), parameters).await?;
    if page.items.is_empty() && page.next.is_none() && after.is_none() {
        refuse_star(prefix.as_deref().unwrap_or_default())?;
    }
    page.findings.warning.into_iter().for_each(|warning| call.warn(warning));
    Ok(json!({ "items": page.items.into_iter().map(shown).collect::<Vec<_>>(), "next": page.next }).into())
}

async fn nearest(call: &Call, collection: &str, search: NearestQuery) -> ToolResult {
    let prefix = search.prefix.clone();
    let found: Neighbours = call.post(&format!("/v1/nearest/{collection}"), search).await?;
    if found.items.is_empty() {
        refuse_star(&prefix)?;
    }
    found.warning.into_iter().for_each(|warning| call.warn(warning));
    let items = found.items.into_iter().map(|neighbour| {
        let mut item = shown(neighbour.document);
        item["score"] = json!(neighbour.score);
        item
    });
    Ok(json!({ "items": items.collect::<Vec<_>>() }).into())
}

fn refuse_star(prefix: &str) -> ToolResult<()> {
    unmatched_star("`prefix`", prefix).map(Failure::new).map_or(Ok(()), Err)
}

/// Leaves out the parts that an agent does not need, and those that are empty.
fn shown(Document { id, fields, siblings, expired_fields, stale, etag, .. }: Document) -> Value {
    let mut shown = json!({ "id": id, "fields": fields, "etag": etag.as_deref().map(version) });
    for (field, siblings) in siblings {
        shown["siblings"][field] = siblings.into_iter().map(|sibling| sibling.value).collect();
    }
    for (key, fields) in [("expired_fields", expired_fields), ("stale", stale)] {
        if !fields.is_empty() {
            shown[key] = json!(fields);
        }
    }
    shown
}
