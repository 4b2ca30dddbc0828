//! Writes the panic message of a test that expected no conflicts. This *story* explains each conflict: the documents,
//! the writes with their nodes and times, and the partitions between them.
//!
//! `clients/python/folkmoot/testing/story.py` writes the same text.

use std::time::Duration;

use folkmoot_contract::VersionPage;
use folkmoot_core::conflict::difference::excerpt;
use folkmoot_core::conflict::{Class, Conflict};
use folkmoot_core::document::Address;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::Node;
use crate::runtime::handle::wall_ms;

/// A story shows at most this many conflicts, and this many documents of each. It counts the others.
const SHOWN_MAX: usize = 10;
/// For a broken rule or a deletion, it shows this many writes of each document.
const VERSIONS_MAX: usize = 4;
const LAST_WRITES_TITLE: &str =
    "  The last writes, each merged with all earlier ones, which its node may not have had:";
const VALUE_CHARS_MAX: usize = 160;
/// How often a story asks again while the node fetches history.
const POLL: Duration = Duration::from_millis(100);

/// A network partition that a test has made: the groups of nodes, by their indexes, and when it began and ended.
#[derive(Debug, Clone)]
pub(super) struct TestPartition {
    pub groups: Vec<Vec<usize>>,
    /// Only the messages from the first group to the second are dropped.
    pub is_one_way: bool,
    pub from_ms: u64,
    pub until_ms: Option<u64>,
}

impl TestPartition {
    pub fn end(&mut self) {
        self.until_ms.get_or_insert_with(wall_ms);
    }

    pub fn drops(&self, from: usize, to: usize) -> bool {
        let side = |node| self.groups.iter().position(|group| group.contains(&node));
        side(from).zip(side(to)).is_some_and(|(from, to)| from < to || (from > to && !self.is_one_way))
    }

    pub fn describe(&self, nodes: &[Node]) -> String {
        let names = |group: &Vec<usize>| Vec::from_iter(group.iter().map(|node| nodes[*node].name())).join(", ");
        let sides = Vec::from_iter(self.groups.iter().map(names));
        let way = if self.is_one_way { " > " } else { " | " };
        format!("the network is cut: {}", sides.join(way))
    }
}

struct ReportedWrite {
    at_ms: u64,
    node: String,
    document: String,
    /// `None` for a deletion.
    value: Option<Value>,
}

/// Builds the text that explains the conflicts of a test cluster, from the history and the partitions of the test.
pub(super) struct ConflictReport<'a> {
    /// The node that is asked for the history.
    pub node: &'a Node,
    pub nodes: &'a [Node],
    pub started_ms: u64,
    pub partitions: Vec<TestPartition>,
    /// The story waits for missing history until this time.
    pub deadline: Instant,
}

impl ConflictReport<'_> {
    pub async fn render(&self, conflicts: &[Conflict]) -> String {
        let count = conflicts.len();
        let mut parts = vec![format!("the cluster has {count} conflict{}", if count == 1 { "" } else { "s" })];
        let mut sorted = Vec::from_iter(conflicts);
        sorted.sort_by_key(|conflict| (&conflict.document, &conflict.field, &conflict.rule));
        for conflict in sorted.into_iter().take(SHOWN_MAX) {
            parts.push(self.explain(conflict).await);
        }
        parts.extend((count > SHOWN_MAX).then(|| format!("and {} more", count - SHOWN_MAX)));
        parts.join("\n\n")
    }

    async fn explain(&self, conflict: &Conflict) -> String {
        let mut lines = vec![headline(conflict)];
        // A broken rule has no siblings, and a deletion is not among them.
        let (title, mut writes) = match conflict.siblings.len() > 1 && conflict.class != Class::Deletion {
            true => ("  The writes:", self.siblings(conflict)),
            false => (LAST_WRITES_TITLE, self.last_writes(conflict, &mut lines).await),
        };
        writes.sort_by(|a, b| (a.at_ms, &a.node).cmp(&(b.at_ms, &b.node)));
        lines.push(title.to_owned());
        lines.extend(writes.iter().map(|ReportedWrite { at_ms, node, document, value }| {
            let rivals = writes.iter().filter(|it| it.document == *document).filter_map(|it| it.value.as_ref());
            let value = value.as_ref().map_or_else(|| "deleted".to_owned(), |value| short(value, rivals));
            format!("    {}  {node}  {document}  {value}", self.seconds(*at_ms))
        }));
        let cuts = Vec::from_iter(self.partitions.iter().filter(|cut| self.separates(cut, &writes)));
        lines.push(String::from(if cuts.is_empty() { "  No fault separated them." } else { "  What separated them:" }));
        for cut in cuts {
            let from = self.seconds(cut.from_ms);
            let until = self.seconds(cut.until_ms.unwrap_or_else(wall_ms));
            lines.push(format!("    {from} to {until}  {}", cut.describe(self.nodes)));
        }
        lines.join("\n")
    }

    fn siblings(&self, conflict: &Conflict) -> Vec<ReportedWrite> {
        let written = |sibling: &folkmoot_contract::Sibling| {
            let id = sibling.replica.split('/').next().unwrap_or_default();
            let node = self.nodes.iter().find(|node| node.id().to_string() == id).map_or(id, Node::name).to_owned();
            let value = Some(sibling.own_value().clone());
            ReportedWrite { at_ms: sibling.at, node, document: conflict.document.clone(), value }
        };
        conflict.siblings.iter().map(written).collect()
    }

    /// Adds a line to `notes` for what it leaves out.
    async fn last_writes(&self, conflict: &Conflict, notes: &mut Vec<String>) -> Vec<ReportedWrite> {
        let mut writes = Vec::new();
        let mut documents = vec![conflict.document.clone()];
        documents.extend(conflict.others.iter().cloned());
        documents.extend(self.counted(conflict, notes).into_iter().flatten().filter(|it| *it != conflict.document));
        for document in documents.iter().take(SHOWN_MAX) {
            let Ok(address) = Address::parse(document) else { continue };
            match self.versions(&address).await {
                Ok(history) => writes.extend(history.items.into_iter().rev().map(|version| ReportedWrite {
                    at_ms: version.at.0.ms(),
                    node: version.by.join(", "),
                    document: document.clone(),
                    value: version.written.or(version.fields).map(Value::Object),
                })),
                Err(error) => notes.push(format!("  The writes of {document} are unknown: {error}")),
            }
        }
        let more = documents.len().saturating_sub(SHOWN_MAX);
        notes.extend((more > 0).then(|| format!("  {more} more documents are involved.")));
        writes
    }

    /// After a partition, a node gets the documents first, and their history a moment later. Without this wait, the
    /// story would lack the writes of the other side, and so also the partition.
    async fn versions(&self, address: &Address) -> Result<VersionPage, String> {
        loop {
            let history = self.node.history().versions(address, None, VERSIONS_MAX).await;
            let history = history.map_err(|error| error.to_string())?;
            if history.coverage.complete_from.is_some() {
                return Ok(history);
            }
            if Instant::now() >= self.deadline {
                return Err(String::from("the node is still fetching their history"));
            }
            sleep(POLL).await;
        }
    }

    /// The documents that a rule with `over` counts. If its `where` is not a simple join, it returns all candidates.
    fn counted(&self, conflict: &Conflict, notes: &mut Vec<String>) -> Option<Vec<String>> {
        let (collection, id) = conflict.document.split_once('/')?;
        let (schema, _) = self.node.schemas().get(collection);
        let over = schema.rules.iter().find(|rule| Some(&rule.name) == conflict.rule.as_ref())?.over.as_ref()?;
        let own = self.node.read(&Address::new(collection, id).ok()?).ok()?.document?.view.fields;
        let is_name = |name: &&str| name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let join = over.condition.split_once("==").and_then(|(item, other)| {
            let wanted = match other.trim() {
                "id" => json!(id),
                other => own.get(other.strip_prefix("doc.").filter(is_name)?)?.clone(),
            };
            Some((item.trim().strip_prefix("item.").filter(is_name)?, wanted))
        });
        notes.extend(join.is_none().then(|| format!("  The rule counts only the items where {}", over.condition)));
        let listed = self.node.data().documents(&over.collection, None);
        let mut items = Vec::from_iter(listed.map(|(id, item)| (id, item.view.fields)));
        items.retain(|(_, item)| join.as_ref().is_none_or(|(field, wanted)| item.get(*field) == Some(wanted)));
        Some(items.into_iter().map(|(id, _)| format!("{}/{id}", over.collection)).collect())
    }

    /// True if the cut could keep a write from the node of a later one.
    fn separates(&self, cut: &TestPartition, writes: &[ReportedWrite]) -> bool {
        let index = |write: &ReportedWrite| self.nodes.iter().position(|node| node.name() == write.node);
        let parts = |first: &ReportedWrite, second: &ReportedWrite| {
            let in_time = cut.from_ms.max(first.at_ms) <= second.at_ms
                && cut.until_ms.is_none_or(|until_ms| first.at_ms <= until_ms);
            in_time && index(first).zip(index(second)).is_some_and(|(from, to)| cut.drops(from, to))
        };
        writes.iter().any(|first| writes.iter().any(|second| parts(first, second)))
    }

    /// The time since the start of the cluster.
    fn seconds(&self, at_ms: u64) -> String {
        format!("{:.3} s", at_ms.saturating_sub(self.started_ms) as f64 / 1e3)
    }
}

fn headline(conflict: &Conflict) -> String {
    let what = match (&conflict.rule, &conflict.field) {
        (Some(rule), _) => format!("the rule `{rule}` is broken"),
        (None, Some(field)) => format!("the field `{field}` has concurrent values"),
        (None, None) => format!("a conflict of the class {}", conflict.class.name()),
    };
    let cause = conflict.cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
    let seen = conflict.value.as_ref().filter(|_| conflict.field.is_some());
    let rivals = conflict.siblings.iter().map(|sibling| &sibling.value);
    let seen = seen.map(|value| format!(". Readers see {}", short(value, rivals))).unwrap_or_default();
    format!("{}: {what} ({}){cause}{seen}", conflict.document, conflict.status.name())
}

fn short<'v>(value: &Value, rivals: impl Iterator<Item = &'v Value>) -> String {
    excerpt(value, &Vec::from_iter(rivals), VALUE_CHARS_MAX)
}
