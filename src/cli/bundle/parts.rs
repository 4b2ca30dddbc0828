//! The files of a bundle.

use futures::future::join_all;
use jiff::Timestamp;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::about::build;
use crate::doctor::diagnose;
use crate::doctor::gather::{Facts, FileInfo, Listing, NodeFacts, Probe, Silence, answer};
use crate::settings::keys;

/// The requests to the node. Never add a request whose answer has a secret or the content of a document. For example,
/// the full report of a partition has values of fields, but the list has only counts.
const REQUESTS: [(&str, &str, &str); 6] = [
    ("status.json", "/v1/cluster", "members, firing alerts, digests, and the counts of documents"),
    ("peers.json", "/v1/peers", "connections to other nodes, and their versions"),
    ("voters.json", "/v1/voters", "voters and quorum"),
    ("replicas.json", "/v1/replicas?limit=1000", "starts of nodes, and fences"),
    ("partitions.json", "/v1/partitions?limit=100", "summaries of the latest partitions"),
    ("metrics.txt", "/metrics", "all metrics"),
];

pub struct Part {
    pub name: &'static str,
    pub about: &'static str,
    pub content: Probe<Content>,
}

pub enum Content {
    Json(Value),
    Text(String),
}

pub async fn collect(facts: &Facts, log: Probe<String>) -> Vec<Part> {
    let part = |name, about, content| Part { name, about, content };
    let node = facts.node.as_ref().map_err(|_| "the settings cannot be read: see doctor.txt".to_owned());
    let files = node.clone().and_then(|node| node.files.as_ref().map_err(String::clone));
    let report = diagnose(facts);
    let mut parts = vec![
        part("versions.json", "versions of this command and of the node", to_json(&versions(facts))),
        part("doctor.txt", "findings of `folkmoot doctor`", Ok(Content::Text(format!("{report}\n")))),
        part("doctor.json", "the same findings as JSON", to_json(&report)),
        part("settings.json", "settings, and the source of each", node.clone().and_then(settings)),
        part("host.json", "system, memory, limits and file system", to_json(&host(facts))),
        part("files.txt", "names, sizes and owners in the data directory", files.map(|files| list(&files.listing))),
    ];
    let asked = REQUESTS.map(async |(name, path, about)| part(name, about, ask(node.clone(), name, path).await));
    parts.extend(join_all(asked).await);
    parts.push(part("log.txt", "the end of the log", log.map(Content::Text)));
    parts
}

fn to_json(value: &impl Serialize) -> Probe<Content> {
    serde_json::to_value(value).map(Content::Json).map_err(|error| error.to_string())
}

/// A fact that is not known becomes an object with the reason.
fn known<T: Serialize>(fact: Result<&T, &String>) -> Value {
    let value =
        fact.map_err(String::clone).and_then(|fact| serde_json::to_value(fact).map_err(|error| error.to_string()));
    value.unwrap_or_else(|reason| json!({ "unknown": reason }))
}

fn versions(facts: &Facts) -> Value {
    let node = facts.node.as_ref().ok();
    let format = node.and_then(|node| node.files.as_ref().ok()?.format.as_ref().ok()?.as_ref());
    json!({
        "command": build(),
        "node": node.and_then(|node| Some(&node.live.as_ref().ok()?.view.version)),
        "store": format.map(|it| json!({ "format": it.version, "kind": it.kind, "encrypted": it.is_encrypted() })),
    })
}

/// Uses the parsed settings, and not the given texts: a parsed join string does not serialize its key.
fn settings(node: &NodeFacts) -> Probe<Content> {
    let values = serde_json::to_value(&node.config.settings).map_err(|error| error.to_string())?;
    let origin = |key: &str| node.config.given.get(key).map(|given| given.origin.clone());
    let setting = |key: &str| (key.to_owned(), json!({ "value": values[key], "origin": origin(key) }));
    to_json(&keys().map(setting).collect::<Map<_, _>>())
}

fn host(facts: &Facts) -> Value {
    let node = facts.node.as_ref();
    json!({
        "host": facts.host,
        "node": known(node.map(|node| &node.presence)),
        "process": known(node.and_then(|node| node.process.as_ref())),
        "file_system": known(node.and_then(|node| node.files.as_ref()?.mount.as_ref())),
        "sync_ms": known(node.and_then(|node| node.sync_ms.as_ref())),
    })
}

fn list(listing: &Listing) -> Content {
    let line = |FileInfo { path, is_dir, owner, mode, bytes, modified_s }: &FileInfo| {
        let modified = Timestamp::from_second(*modified_s).unwrap_or_default();
        let slash = if *is_dir { "/" } else { "" };
        format!("{mode:03o} {:<10} {bytes:>12} {modified} {}{slash}\n", owner.name, path.display())
    };
    let gap = listing.gap.iter().map(|gap| format!("This list is not complete: {gap}\n"));
    Content::Text(gap.chain(listing.entries.iter().map(line)).collect())
}

async fn ask(node: Probe<&NodeFacts>, name: &str, path: &str) -> Probe<Content> {
    let node = node?;
    let client = node.client.as_ref().ok_or_else(|| match &node.live {
        Err(Silence::NoAnswer(error)) => format!("the node does not answer: {error}"),
        Err(Silence::Denied) => "the node answers only root, its own user, and admin tokens".to_owned(),
        _ => "the node does not run".to_owned(),
    })?;
    match name.ends_with(".json") {
        true => answer(client.read(path)).await.map(Content::Json),
        false => Ok(Content::Text(String::from_utf8_lossy(&answer(client.get(path)).await?.body).into_owned())),
    }
}
