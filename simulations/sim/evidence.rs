//! Records the writes of clients and the times of faults, and makes the [`Story`] of a run that failed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::conflict::Conflict;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Edit, Write};
use folkmoot_core::engine::Replica;
use serde_json::json;

use super::invariant::Documents;
use super::leases::Leases;
use super::names::node_name;
use super::oracle::Finding;
use super::story::{Origin, Outage, Story, Written};
use super::trace::What;
use super::world::World;

/// A story draws on the latest writes, up to this many. It says so if there were more.
const WRITES_MAX: usize = 50_000;

#[derive(Debug, Default)]
pub struct Evidence {
    pub writes: VecDeque<Written>,
    /// Only a scenario about the user's own program records them.
    pub leases: Leases,
    has_dropped: bool,
    /// The replicas at which clients wrote. An [`Origin`] has indexes into this list.
    writers: Vec<ReplicaId>,
    /// The collections that clients wrote to.
    pub collections: BTreeSet<String>,
    /// The faults that have begun, by their index in the plan.
    pub outages: BTreeMap<usize, Outage>,
    /// The host of each id of a node.
    ids: BTreeMap<String, usize>,
    /// The node that the finding is about.
    node: Option<usize>,
    /// The documents that the finding is about. Without any, these are the documents that its text names.
    documents: Documents,
    /// If the finding is about the siblings of a conflict, their dots.
    dots: Vec<String>,
}

pub(super) fn seq_of(replica: &Replica, writer: &ReplicaId) -> u64 {
    replica.state().replica_table().slot(writer).map_or(0, |slot| replica.state().clock().get(slot))
}

pub(super) fn has_op(replica: &Replica, writer: &ReplicaId, seq: u64) -> bool {
    seq_of(replica, writer) >= seq
}

/// A write in a few words.
pub(super) fn describe(write: &Write) -> String {
    let edit = |edit: &Edit| match edit {
        Edit::Set { field, value } => format!("set {field} to {value}"),
        Edit::Unset { field } => format!("unset {field}"),
        Edit::Incr { field, by } => format!("incr {field} by {by}"),
        Edit::Add { field, value } => format!("add {value} to {field}"),
        Edit::Remove { field, value } => format!("remove {value} from {field}"),
        Edit::SetKey { field, key, value } => format!("set {field}.{key} to {value}"),
        Edit::UnsetKey { field, key } => format!("unset {field}.{key}"),
        Edit::IncrKey { field, key, by } => format!("incr {field}.{key} by {by}"),
        Edit::Siblings { field, .. } => format!("reopen the conflict of {field}"),
        Edit::Splice { field, .. } | Edit::SpliceIn { field, .. } => format!("edit the text {field}"),
        Edit::NotJson { field, .. } => format!("give {field} a value that is no JSON"),
    };
    match write {
        Write::Put(fields) => format!("put {}", json!(fields)),
        Write::Edits(edits) | Write::Upsert(edits) => edits.iter().map(edit).collect::<Vec<_>>().join(", "),
        Write::Diff(write) | Write::Indivisible(_, write) => describe(write),
        Write::Revision(revision) => format!("patch {}", json!(revision.clone().into_values())),
        Write::Delete => "delete".to_owned(),
    }
}

impl World {
    /// Records the write that a client has just made at a node.
    pub(super) fn record_write(&mut self, node: usize, document: String, change: String) {
        let (Some(replica), evidence) = (self.hosts[node].replica(), &mut self.evidence) else { return };
        let writer = evidence.writers.iter().position(|writer| *writer == replica.id()).unwrap_or_else(|| {
            evidence.writers.push(replica.id());
            evidence.writers.len() - 1
        });
        let seen = evidence.writers.iter().map(|writer| seq_of(replica, writer)).collect();
        let origin = Some(Origin { writer, seq: replica.own_seq(), seen });
        evidence.collections.insert(collection_of(&document).to_owned());
        if evidence.writes.len() == WRITES_MAX {
            evidence.has_dropped = evidence.writes.pop_front().is_some();
        }
        evidence.writes.push_back(Written { at_us: self.now_us, node, document, change, origin });
    }

    /// Ends the run, unless it has failed before. `node` is `None` if the finding is about the whole cluster.
    pub(super) fn fail(&mut self, oracle: &'static str, node: Option<usize>, text: String) {
        if self.finding.is_none() {
            let host = node.unwrap_or(0);
            let text = self.with_names(&text);
            self.note(host, None, What::Finding, || format!("{oracle}: {text}"));
            self.finding = Some(Finding { oracle, node: host, at_us: self.now_us, text });
            self.evidence.node = node;
        }
    }

    pub(super) fn fail_with(&mut self, oracle: &'static str, host: usize, text: String, documents: Documents) {
        if self.finding.is_none() {
            self.evidence.documents = documents;
            self.fail(oracle, Some(host), text);
        }
    }

    pub(super) fn fail_at_conflict(&mut self, oracle: &'static str, host: usize, text: String, conflict: &Conflict) {
        if self.finding.is_none() {
            self.evidence.dots = conflict.siblings.iter().map(|sibling| sibling.dot.clone()).collect();
            let names = conflict.others.iter().chain([&conflict.document]);
            self.fail_with(oracle, host, text, self.shown(host, names.map(String::as_str)));
        }
    }

    /// These documents at a node. A document that the node does not show has no fields.
    pub(super) fn shown<'a>(&self, host: usize, names: impl Iterator<Item = &'a str>) -> Documents {
        let fields = |name| Some(self.hosts[host].replica()?.view(name)?.fields);
        names.map(|name| (name.to_owned(), fields(name).unwrap_or_default())).collect()
    }

    /// Remembers the id under which a host runs, in its long and its short form.
    pub(super) fn note_id(&mut self, host: usize) {
        let id = self.hosts[host].node;
        for form in [id.to_string(), id.short()] {
            self.evidence.ids.entry(form).or_insert(host);
        }
    }

    /// Replaces the ids of nodes in a text by their names.
    pub(super) fn with_names(&self, text: &str) -> String {
        let is_gap = |c: char| !c.is_ascii_alphanumeric();
        let named = |piece: &str| {
            let (word, gap) = piece.split_at(piece.trim_end_matches(is_gap).len());
            self.evidence.ids.get(word).map_or_else(|| piece.to_owned(), |host| node_name(*host) + gap)
        };
        text.split_inclusive(is_gap).map(named).collect()
    }

    pub(super) fn story(&self) -> Option<Story> {
        let finding = self.finding.as_ref()?;
        let evidence = &self.evidence;
        let mut documents = evidence.documents.clone();
        if documents.is_empty() {
            let words: BTreeSet<&str> = finding.text.split([' ', ',', ':', ';', '"']).collect();
            let named = evidence.writes.iter().map(|write| write.document.as_str()).filter(|it| words.contains(it));
            documents = self.shown(finding.node, BTreeSet::from_iter(named).into_iter());
        }
        let mut outages: Vec<Outage> = evidence.outages.values().cloned().collect();
        outages.sort_by_key(|outage| outage.from_us);
        let mut text = finding.text.clone();
        if evidence.has_dropped {
            text += &format!(" (only the last {WRITES_MAX} writes were kept)");
        }
        let has = |host: usize, write: &Written| {
            let both = self.hosts[host].replica().zip(write.origin.as_ref());
            both.is_none_or(|(replica, origin)| has_op(replica, &evidence.writers[origin.writer], origin.seq))
        };
        if finding.oracle == "liveness" {
            let stayers = self.stayers();
            let is_late = |write: &&Written| {
                documents.contains_key(&write.document) && stayers.iter().any(|host| !has(*host, write))
            };
            let late: Vec<&Written> = evidence.writes.iter().filter(is_late).collect();
            return Some(Story::new(text, evidence.node, finding.at_us, documents, [], &outages).with_late(&late));
        }
        let mut writes: Vec<&Written> = evidence.dots.iter().filter_map(|dot| self.write_of(dot, &documents)).collect();
        writes.sort_by_key(|write| write.at_us);
        if writes.len() < 2 {
            // Only the writes that had arrived can explain what a node shows.
            writes = evidence.writes.iter().filter(|write| has(finding.node, write)).collect();
        }
        Some(Story::new(text, evidence.node, finding.at_us, documents, writes, &outages).with_leases(&evidence.leases))
    }

    /// The write that made the op `<replica>:<seq>` in one of the documents.
    fn write_of(&self, dot: &str, documents: &Documents) -> Option<&Written> {
        let (replica, seq) = dot.rsplit_once(':')?;
        let replica: ReplicaId = replica.parse().ok()?;
        let seq: u64 = seq.parse().ok()?;
        let has_op = |origin: &Origin| self.evidence.writers[origin.writer] == replica && origin.seq >= seq;
        let mut writes = self.evidence.writes.iter();
        writes.find(|write| documents.contains_key(&write.document) && write.origin.as_ref().is_some_and(has_op))
    }
}
