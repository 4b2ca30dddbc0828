//! The tools that wait for new changes, and that list past changes.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_contract::url::query;
use folkmoot_contract::{DocumentVersion, FieldDiff, History};
use folkmoot_core::document::Address;
use futures::StreamExt;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout_at};

use super::call::{Call, Events, Failure, document_path};
use super::layout::{OBSERVATIONS, entity_id};
use super::tool::{Outcome, PAGE_LEN_MAX, page_len, wait_ms};

/// After its first change, a watch collects further changes for this long. It is also the shortest wait.
const COLLECT_TIME: Duration = Duration::from_millis(100);
/// A larger change is reported without its fields. So a full page has at most 1.6 MiB.
const CHANGE_BYTES_MAX: usize = 16 << 10;

/// Waits until documents change, and returns the changes. Pass `next` as `since` to miss none.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Watch {
    /// The start of the names, such as tasks/
    prefix: String,
    since: Option<String>,
    /// 0 to 30
    wait_seconds: Option<u64>,
}

pub(super) async fn watch(call: Call, Watch { prefix, since, wait_seconds }: Watch) -> Outcome {
    let wait = Duration::from_millis(wait_ms(wait_seconds)?).max(COLLECT_TIME);
    let stream = call.open(format!("/v1/watch{}", query(&json!({ "prefix": prefix, "since": since })))).await?;
    let mut events = EventReader { stream, unread: Vec::new() };
    // The first event is `ready`. It has the position at which the watch begins.
    let mut next = events.next().await?.id;
    let (mut changes, mut deadline) = (Vec::new(), Instant::now() + wait);
    while changes.len() < PAGE_LEN_MAX
        && let Ok(event) = timeout_at(deadline, events.next()).await
    {
        let event = event?;
        if event.name == "gap" {
            return Err(Failure::new("changes were lost: watch without `since`, and then read the documents again"));
        }
        if let Some(change) = event.change() {
            changes.push(change);
            deadline = deadline.min(Instant::now() + COLLECT_TIME);
        }
        next = event.id.or(next);
    }
    Ok(json!({ "changes": changes, "next": next }).into())
}

/// Splits a stream into server-sent events.
struct EventReader {
    stream: Events,
    unread: Vec<u8>,
}

struct Event {
    name: String,
    id: Option<String>,
    data: String,
}

impl EventReader {
    async fn next(&mut self) -> Outcome<Event> {
        let mut searched = 0;
        let len = loop {
            if let Some(at) = self.unread[searched..].windows(2).position(|pair| pair == b"\n\n") {
                break searched + at + 2;
            }
            searched = self.unread.len().saturating_sub(1);
            let ended = || Failure::new("the node has ended the watch: call again with the same `since`");
            self.unread.extend_from_slice(&self.stream.next().await.ok_or_else(ended)??);
        };
        let bytes: Vec<u8> = self.unread.drain(..len).collect();
        let text = String::from_utf8_lossy(&bytes);
        let line = |start: &str| text.lines().find_map(|line| line.strip_prefix(start)).map(str::to_owned);
        Ok(Event {
            name: line("event: ").unwrap_or_default(),
            id: line("id: "),
            data: line("data: ").unwrap_or_default(),
        })
    }
}

impl Event {
    /// `None` for an event that only keeps the stream alive.
    fn change(&self) -> Option<Value> {
        let data: Value = serde_json::from_str(&self.data).ok()?;
        let document = format!("{}/{}", data["collection"].as_str()?, data["id"].as_str()?);
        Some(match self.name.as_str() {
            "delete" => json!({ "document": document, "deleted": true }),
            _ if self.data.len() > CHANGE_BYTES_MAX => json!({ "document": document, "too_large_to_show": true }),
            _ => json!({ "document": document, "fields": data["fields"] }),
        })
    }
}

/// Lists when and on which node a document or an entity changed, the newest change first. Includes deleted facts.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ReadHistory {
    /// collection/id
    document: Option<String>,
    /// Or the name of an entity
    entity: Option<String>,
    /// The `next` of the last page
    before: Option<String>,
    limit: Option<usize>,
}

pub(super) async fn history(call: Call, ReadHistory { document, entity, before, limit }: ReadHistory) -> Outcome {
    let address = match (&document, &entity) {
        (Some(document), None) => Address::parse(document)?,
        (None, Some(name)) => Address::new(&call.memory, &entity_id(name))?,
        _ => return Err(Failure::new("give either `document` or `entity`")),
    };
    let parameters = json!({ "before": before, "limit": page_len(limit) });
    let history: History = call.get(&document_path("/v1/history", &address), parameters).await?;
    history.coverage.warnings().into_iter().for_each(|warning| call.warn(warning));
    if history.items.iter().any(|version| !version.complete) {
        call.warn("the history of this node lacks some writes".to_owned());
    }
    let changes: Vec<_> = history.items.into_iter().filter_map(|it| past_change(it, entity.is_some())).collect();
    Ok(json!({ "changes": changes, "next": history.next }).into())
}

/// For an entity, shows the observations that came and went, instead of the maps that store them.
fn past_change(DocumentVersion { at, by, diff, written, .. }: DocumentVersion, is_entity: bool) -> Option<Value> {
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
            (change["added"], change["removed"]) = (only_in(after, before), only_in(before, after));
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
