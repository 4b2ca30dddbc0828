//! The tools that wait for new changes, and that list past changes.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_contract::{DocumentVersion, Event, FieldDiff, VersionPage};
use folkmoot_core::document::Address;
use futures::StreamExt;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use crate::advice::WATCH_AGAIN;
use crate::call::{Call, Events, Failure, WatchStep, document_path};
use crate::layout::{OBSERVATIONS, entity_id};
use crate::tool::{PAGE_LEN_MAX, ToolResult, page_len, wait_ms};

/// After its first change, a watch collects further changes for this long. It is also the shortest wait.
const COLLECT_TIME: Duration = Duration::from_millis(100);
/// A larger change is reported without its fields. So a full page has at most 1.6 MiB.
const CHANGE_BYTES_MAX: usize = 16 << 10;

/// Waits until documents change, and returns the changes. Pass `next` as `since` to miss none.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Watch {
    /// The start of the names, such as tasks/, or jobs/*/state
    prefix: String,
    since: Option<String>,
    /// 0 to 30
    wait_seconds: Option<u64>,
}

pub(crate) async fn watch(call: Call, Watch { prefix, since, wait_seconds }: Watch) -> ToolResult {
    let wait = Duration::from_millis(wait_ms(wait_seconds)?).max(COLLECT_TIME);
    let mut events = call.watch(prefix, since).await?;
    let (mut next, _) = next_change(&mut events).await?;
    let mut changes = Vec::new();
    let mut deadline = Instant::now() + wait;
    while changes.len() < PAGE_LEN_MAX
        && let Ok(step) = timeout_at(deadline, next_change(&mut events)).await
    {
        let (position, change) = step?;
        if let Some(change) = change {
            changes.push(change);
            deadline = deadline.min(Instant::now() + COLLECT_TIME);
        }
        next = position.or(next);
    }
    Ok(json!({ "changes": changes, "next": next }).into())
}

/// Returns the next position, and the change that led to it, if any.
async fn next_change(events: &mut Events) -> ToolResult<(Option<String>, Option<Value>)> {
    let ended = || Failure::new("the node has ended the watch: call again with the same `since`");
    let (position, step) = events.next().await.ok_or_else(ended)??;
    match step {
        WatchStep::Idle => Ok((position, None)),
        WatchStep::Change(event) => Ok((position, describe(*event))),
        WatchStep::TooLarge(document) => Ok((position, Some(too_large(&document)))),
        WatchStep::Gap => Err(Failure::new(format!("changes were lost: {WATCH_AGAIN}"))),
    }
}

fn describe(event: Event) -> Option<Value> {
    match event {
        Event::Delete(it) => Some(json!({ "document": format!("{}/{}", it.collection, it.id), "deleted": true })),
        Event::Put(put) => {
            let document = format!("{}/{}", put.collection, put.document.id);
            Some(match serde_json::to_string(&put).unwrap_or_default().len() > CHANGE_BYTES_MAX {
                true => too_large(&document),
                false => {
                    let etag = put.document.etag.as_deref().map(folkmoot_contract::etag::version);
                    json!({ "document": document, "fields": put.document.fields, "etag": etag })
                }
            })
        }
        _ => None,
    }
}

fn too_large(document: &str) -> Value {
    json!({ "document": document, "too_large_to_show": true })
}

/// Lists when and on which node a document or an entity changed, the newest change first. Includes deleted facts.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct ReadHistory {
    /// collection/id
    document: Option<String>,
    /// Or the name of an entity
    entity: Option<String>,
    /// The `next` of the last page
    before: Option<String>,
    limit: Option<usize>,
}

pub(crate) async fn history(call: Call, ReadHistory { document, entity, before, limit }: ReadHistory) -> ToolResult {
    let address = match (&document, &entity) {
        (Some(document), None) => Address::parse(document)?,
        (None, Some(name)) => Address::new(&call.memory, &entity_id(name))?,
        _ => return Err(Failure::new("give either `document` or `entity`")),
    };
    let parameters = json!({ "before": before, "limit": page_len(limit) });
    let history: VersionPage = call.get(&document_path("/v1/history", &address), parameters).await?;
    history.coverage.warnings().into_iter().for_each(|warning| call.warn(warning));
    if history.items.iter().any(|version| !version.complete) {
        call.warn("the history of this node lacks some writes".to_owned());
    }
    let changes: Vec<_> = history.items.into_iter().filter_map(|it| past_change(it, entity.is_some())).collect();
    Ok(json!({ "changes": changes, "next": history.next }).into())
}

fn past_change(mut version: DocumentVersion, is_entity: bool) -> Option<Value> {
    let concurrent_with = std::mem::take(&mut version.concurrent_with);
    let overruled = std::mem::take(&mut version.overruled);
    let mut change = effect_of(version, is_entity)?;
    if !concurrent_with.is_empty() {
        change["concurrent_with"] = json!(concurrent_with);
    }
    // Without a visible change, `written` has these values.
    if !overruled.is_empty() && change.get("written").is_none() {
        change["overruled"] = json!(overruled);
    }
    Some(change)
}

/// For an entity, shows the observations that came and went, instead of the maps that store them.
fn effect_of(DocumentVersion { at, by, diff, written, .. }: DocumentVersion, is_entity: bool) -> Option<Value> {
    let Some(diff) = diff else {
        let mut written = written?;
        if let Some(observations) = written.get_mut(OBSERVATIONS).filter(|_| is_entity) {
            *observations = only_in(&Some(observations.take()), &None);
        }
        return Some(json!({ "at": at, "by": by, "change": "none", "written": written }));
    };
    let mut change = json!({ "at": at, "by": by, "change": diff.change });
    if !is_entity {
        change["fields"] = json!(diff.fields);
        return Some(change);
    }
    for FieldDiff { field, before, after } in &diff.fields {
        if field == OBSERVATIONS {
            change["added"] = only_in(after, before);
            change["removed"] = only_in(before, after);
        } else if let ("entityType", Some(entity_type)) = (field.as_str(), after) {
            change["entityType"] = entity_type.clone();
        }
    }
    Some(change)
}

/// The observations that only the first map has.
fn only_in(first: &Option<Value>, second: &Option<Value>) -> Value {
    fn texts(map: &Option<Value>) -> impl Iterator<Item = &str> {
        map.iter().filter_map(Value::as_object).flat_map(|map| map.values()).filter_map(Value::as_str)
    }
    let mut seen: BTreeSet<&str> = texts(second).collect();
    texts(first).filter(|text| seen.insert(*text)).collect()
}
