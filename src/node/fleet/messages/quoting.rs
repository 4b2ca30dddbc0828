//! Builds the messages that the node itself composes for workers and agents: the broadcast of an item of their shared
//! knowledge, and the reports of contradictions in that knowledge and of conflicting writes. The messages quote the
//! affected texts and values, shortened to fit. Every node builds the same messages from the same state.

use std::collections::BTreeSet;

use folkmoot_core::conflict::difference::{excerpt, text_excerpt};
use folkmoot_core::conflict::knowledge::{Statement, StatementPair, is_knowledge_conflict, statements};
use folkmoot_core::conflict::policy::To;
use folkmoot_core::conflict::{Class, Conflict};
use folkmoot_core::document::DocumentView;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::rule::Severity;
use folkmoot_core::engine::Replica;
use folkmoot_fleet::knowledge::Item;
use folkmoot_fleet::messages::{BODY_BYTES_MAX, OutgoingMessage, Priority, Recipient};
use folkmoot_fleet::{agents, tasks, vms, workers};
use serde_json::{Value as Json, json};

use crate::DataSources;
use crate::fleet::knowledge;

/// The sender of the messages that the nodes send themselves.
const NODES: &str = "folkmoot";
/// This group gets each conflict that a policy escalates to `notify`.
const OVERDUE_GROUP: &str = "conflicts";
/// This field of any document names further receivers.
const NOTIFY: &str = "notify";
/// The collections whose documents have a holder or a source. See [`affected_recipients`].
const WITH_HOLDERS: [&str; 4] = [tasks::COLLECTION, vms::COLLECTION, workers::COLLECTION, knowledge::COLLECTION];
/// The quoted texts and values of one message share this size. The rest of the body has room for names.
const QUOTED_BYTES_MAX: usize = BODY_BYTES_MAX / 2;
/// A conflict goes to at most this many mailboxes, and quotes at most this many values.
const RECIPIENTS_MAX: usize = 16;
const VALUES_MAX: usize = 7;
/// A character takes up to this many bytes in JSON.
const ESCAPED_BYTES_MAX: usize = 6;
/// A contradiction quotes at most this many pairs of words.
const OPPOSED_MAX: usize = 8;

/// The message that broadcasts an item of knowledge.
pub(crate) fn knowledge_message(item: &Item, to: Recipient) -> OutgoingMessage {
    let from = if is_name(&item.source) { &item.source } else { NODES };
    OutgoingMessage {
        from: from.to_owned(),
        to,
        priority: Priority::of_urgency(item.urgency),
        body: quote(item, QUOTED_BYTES_MAX),
        kind: Some("knowledge".to_owned()),
        about: Some(format!("{}/{}", knowledge::COLLECTION, item.id)),
        ..OutgoingMessage::default()
    }
}

/// The messages to the sources of two items that contradict each other.
fn contradiction_messages(
    conflict: &Conflict,
    about: &DataSources,
    view: &DocumentView,
) -> Option<Vec<OutgoingMessage>> {
    let pair = StatementPair::from_fields(&view.fields)?;
    let mut items = statements(&conflict.siblings)?;
    items.sort_by(|a, b| a.id.cmp(&b.id));
    let opposed: Json = pair.opposed.iter().take(OPPOSED_MAX).map(|pair| shortened(&json!(pair), 128)).collect();
    let quote = |it: &Statement| {
        json!({
            "id": it.id, "type": it.kind, "content": shortened(&json!(it.sentence()), QUOTED_BYTES_MAX / 2),
            "source": shortened(&json!(it.sources.join(", ")), 512), "confidence": it.confidence, "urgency": it.urgency,
        })
    };
    let outgoing = OutgoingMessage {
        from: NODES.to_owned(),
        priority: Priority::of_urgency(items.iter().fold(0, |most, it| it.urgency.max(most))),
        body: json!({ "conflict": conflict.id, "items": items.each_ref().map(quote), "opposed": opposed }),
        id: Some(format!("contradiction-{}", conflict.id)),
        kind: Some("contradiction".to_owned()),
        about: Some(about.to_string()),
        ..OutgoingMessage::default()
    };
    let sources: BTreeSet<&String> = items.iter().flat_map(|item| &item.sources).filter(|it| is_name(it)).collect();
    let to = |source: &String| OutgoingMessage { to: Recipient::One(source.clone()), ..outgoing.clone() };
    Some(sources.into_iter().take(RECIPIENTS_MAX).map(to).collect())
}

/// False if [`conflict_messages`] has no reports. Most conflicts concern nobody, and this tells so without a view of
/// the document.
pub(super) fn may_have_reports(conflict: &Conflict, replica: &Replica) -> bool {
    let collection = collection_of(&conflict.document);
    conflict.escalated == Some(To::Notify)
        || conflict.class == Class::Contradiction
        || WITH_HOLDERS.contains(&collection)
        // A declared field can have a default, or another name.
        || replica.schemas().of(collection).0.field(NOTIFY).is_some()
        || replica.state().document(&conflict.document).is_some_and(|it| it.cells_of(NOTIFY).next().is_some())
}

/// The reports of a conflict, one for each affected mailbox. `view` shows the conflict's document.
pub(super) fn conflict_messages(
    conflict: &Conflict,
    sources: &DataSources,
    view: &DocumentView,
) -> Vec<OutgoingMessage> {
    let is_overdue = conflict.escalated == Some(To::Notify);
    if conflict.class == Class::Contradiction && !is_overdue {
        return contradiction_messages(conflict, sources, view).unwrap_or_default();
    }
    let mut recipients = affected_recipients(&conflict.document, view);
    if is_overdue {
        let sources = statements(&conflict.siblings).into_iter().flatten().flat_map(|it| it.sources);
        let is_knowledge = is_knowledge_conflict(&conflict.document);
        recipients.extend(sources.filter(|it| is_knowledge && is_name(it)).map(|it| (None, Recipient::One(it))));
    }
    let mut recipients: BTreeSet<_> = recipients.into_iter().take(RECIPIENTS_MAX).collect();
    recipients.extend(is_overdue.then(|| (None, Recipient::Group(OVERDUE_GROUP.to_owned()))));
    if recipients.is_empty() {
        return Vec::new();
    }
    let bytes_max = QUOTED_BYTES_MAX / (conflict.siblings.len().clamp(1, VALUES_MAX) + 1);
    let rivals = Vec::from_iter(conflict.siblings.iter().take(VALUES_MAX).map(|sibling| &sibling.value));
    let values = rivals.iter().map(|value| around_differences(value, &rivals, bytes_max));
    let outgoing = OutgoingMessage {
        from: NODES.to_owned(),
        priority: match conflict.severity {
            Severity::Critical => Priority::Urgent,
            Severity::Warning => Priority::High,
            Severity::Info => Priority::Normal,
        },
        body: json!({
            "id": conflict.id,
            "document": conflict.document,
            "field": shortened(&json!(conflict.field), 1 << 10),
            "rule": shortened(&json!(conflict.rule), 1 << 10),
            "cause": shortened(&json!(conflict.cause), 1 << 10),
            "status": conflict.status,
            "overdue": is_overdue,
            "values": values.collect::<Vec<_>>(),
            "shown": around_differences(&json!(conflict.value), &rivals, bytes_max),
        }),
        id: Some(format!("{}-{}", if is_overdue { "overdue" } else { "conflict" }, conflict.id)),
        kind: Some("conflict".to_owned()),
        about: Some(sources.to_string()),
        ..OutgoingMessage::default()
    };
    recipients.into_iter().map(|(task, to)| OutgoingMessage { task, to, ..outgoing.clone() }).collect()
}

/// The mailboxes that a document names, each with its task. Concurrent values of a field count too.
fn affected_recipients(document: &str, view: &DocumentView) -> BTreeSet<(Option<String>, Recipient)> {
    let names = |field: &str| -> Vec<String> {
        let siblings = view.siblings.get(field).into_iter().flatten().map(|sibling| &sibling.value);
        let values = view.fields.get(field).into_iter().chain(siblings);
        let elements = values.flat_map(|value| value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice));
        elements.filter_map(Json::as_str).map(str::to_owned).collect()
    };
    let (collection, id) = document.split_once('/').unwrap_or_default();
    let (task, holders) = match (collection, agents::task_and_agent(id)) {
        (tasks::COLLECTION, Some((task, agent))) => (Some(task.to_owned()), vec![agent.to_owned()]),
        (tasks::COLLECTION, None) => (None, names("worker")),
        (vms::COLLECTION, _) => (None, [names("host"), names("running_on")].concat()),
        (workers::COLLECTION, _) => (None, vec![id.to_owned()]),
        (knowledge::COLLECTION, _) => (None, names("source")),
        _ => (None, Vec::new()),
    };
    let holders = holders.into_iter().filter(|name| is_name(name)).map(|name| (task.clone(), Recipient::One(name)));
    holders.chain(names(NOTIFY).iter().map(|to| (None, to.as_str().into()))).collect()
}

fn is_name(name: &str) -> bool {
    folkmoot_fleet::name::check_name("a receiver", name).is_ok()
}

fn quote(item: &Item, bytes_max: usize) -> Json {
    json!({
        "id": item.id,
        "type": item.kind,
        "content": shortened(&json!(item.content), bytes_max),
        "source": item.source,
        "confidence": item.confidence,
        "urgency": item.urgency,
    })
}

/// A value with more than `bytes_max` bytes of JSON becomes a text that shows where it differs from its rivals.
fn around_differences(value: &Json, rivals: &[&Json], bytes_max: usize) -> Json {
    if value.to_string().len() <= bytes_max {
        return value.clone();
    }
    let chars_max = bytes_max / ESCAPED_BYTES_MAX;
    let text = match value {
        Json::String(own) => text_excerpt(own, &Vec::from_iter(rivals.iter().filter_map(|it| it.as_str())), chars_max),
        _ => excerpt(value, rivals, chars_max),
    };
    shortened(&Json::String(text), bytes_max)
}

/// A value with more than `bytes_max` bytes of JSON becomes the start of its text, followed by `…`.
fn shortened(value: &Json, bytes_max: usize) -> Json {
    let json = value.to_string();
    if json.len() <= bytes_max {
        return value.clone();
    }
    let text = value.as_str().unwrap_or(&json);
    let mut len = bytes_max;
    loop {
        let start = json!(format!("{}…", &text[..text.floor_char_boundary(len)]));
        // Escapes make the JSON longer than the text.
        if len == 0 || start.to_string().len() <= bytes_max {
            return start;
        }
        len = len * 7 / 8;
    }
}
