//! The story of a failure: the check, the documents, the writes that collided, their leases, and the faults.
//!
//! It is made from plain data. So the simulator and `folkmoot chaos` share it.

use std::collections::BTreeSet;
use std::fmt;

use folkmoot_core::conflict::difference::text_excerpt;
use serde::Serialize;

use super::fault::{Fault, FaultKind};
use super::invariant::Documents;
use super::leases::Leases;
use super::names::{self, node_name};

/// A story lists at most this many documents, writes and faults. It counts the others.
const SHOWN_MAX: usize = 12;
/// It lists at most this many colliding writes of one node, so that there is room for the other side.
const WRITES_OF_NODE_MAX: usize = 4;
/// Only the latest writes are compared with each other.
const COMPARED_MAX: usize = 2_000;
/// The terminal shows about this many characters of a value, around its differences from the other writes.
const VALUE_CHARS_MAX: usize = 160;

/// A write of a client to one document.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Written {
    /// The time since the start of the run, µs.
    pub at_us: u64,
    /// The node that took the write.
    #[serde(with = "names")]
    pub node: usize,
    /// The document, as `collection/id`.
    pub document: String,
    /// The change as text, such as `put {"cpus":3}`.
    pub change: String,
    /// Without this, two writes count as collided if both were made during a fault that separated their nodes.
    #[serde(skip)]
    pub origin: Option<Origin>,
}

/// The place of a write in the history.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Origin {
    /// The number of the replica that wrote.
    pub writer: usize,
    /// The last op of the write.
    pub seq: u64,
    /// For each writer, the last op that the node had.
    pub seen: Vec<u64>,
}

/// A fault, and when it really began and ended.
#[derive(Clone, Debug, PartialEq)]
pub struct Outage {
    /// The fault, with its nodes.
    pub fault: Fault,
    /// The time since the start of the run, µs.
    pub from_us: u64,
    /// `None` if it had not ended.
    pub until_us: Option<u64>,
}

/// Why a run failed. `Display` gives the text for a terminal.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Story {
    /// What is wrong, in one sentence.
    pub text: String,
    /// The node that showed it, if it is about one node.
    #[serde(with = "names")]
    pub node: Option<usize>,
    /// The time since the start of the run, µs.
    pub at_us: u64,
    /// The documents, as that node showed them.
    pub documents: Documents,
    /// The number of further documents.
    pub more_documents: usize,
    /// The writes that collided. If none did, the last writes to the documents.
    pub writes: Vec<Written>,
    /// The number of further such writes.
    pub more_writes: usize,
    /// True if each of the writes was made without knowing a write of another node.
    pub collided: bool,
    /// True if the writes are those that some node did not get in time.
    pub late: bool,
    /// The faults that separated the writes. If none did, the last faults before the failure.
    pub faults: Vec<String>,
    /// The number of further such faults.
    pub more_faults: usize,
    /// True if the faults separated the writes.
    pub separated: bool,
    /// The leases under which the writes were made, with their fencing tokens.
    pub leases: Vec<String>,
    /// The number of further such leases.
    pub more_leases: usize,
    /// Names a write that came after the end of its lease.
    pub cause: Option<String>,
    /// The command that repeats the run. The caller sets it.
    pub repeat: Option<String>,
}

impl Written {
    /// True if this write was made at another node than an earlier one, which that node did not have.
    fn missed(&self, earlier: &Self, outages: &[Outage]) -> bool {
        let is_cut = |outage: &Outage| outage.from_us <= earlier.at_us && outage.covers(self.at_us);
        self.node != earlier.node
            && match (&earlier.origin, &self.origin) {
                (Some(first), Some(second)) => second.seen.get(first.writer).is_none_or(|seen| *seen < first.seq),
                _ => outages.iter().any(|outage| is_cut(outage) && outage.separates(earlier, self)),
            }
    }
}

impl Outage {
    fn covers(&self, at_us: u64) -> bool {
        self.until_us.is_none_or(|until_us| at_us <= until_us)
    }

    /// True if the fault could keep the first write from the node of the second.
    fn separates(&self, first: &Written, second: &Written) -> bool {
        use FaultKind::*;
        let Fault { kind, node, peer, groups, .. } = &self.fault;
        let side = |node| groups.iter().flatten().position(|group| group.contains(&node));
        let is_between = match kind {
            Partition | Split => side(first.node).zip(side(second.node)).is_some_and(|(a, b)| a != b),
            OneWay => *node == Some(first.node) && peer.is_none_or(|peer| peer == second.node),
            Ring | Bridge | Swizzle | Loss | Slow => true,
            Skew | Jump | Join => false,
            _ => *node == Some(first.node) || *node == Some(second.node),
        };
        is_between && self.from_us <= second.at_us && self.covers(first.at_us)
    }
}

impl fmt::Display for Outage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let fault = &self.fault;
        let from = seconds(self.from_us);
        match self.until_us {
            Some(until_us) if until_us == self.from_us => write!(f, "{fault}, at {from}"),
            Some(until_us) => write!(f, "{fault}, from {from} to {}", seconds(until_us)),
            None => write!(f, "{fault}, since {from}"),
        }
    }
}

impl Story {
    /// Tells why `node` showed these `documents` at the time `at_us`. `writes` and `outages` are those of the whole
    /// run, in the order of time. A deleted document can be listed without fields.
    pub fn new<'a>(
        text: String,
        node: Option<usize>,
        at_us: u64,
        documents: Documents,
        writes: impl IntoIterator<Item = &'a Written>,
        outages: &[Outage],
    ) -> Self {
        let is_related = |write: &&Written| write.at_us <= at_us && documents.contains_key(&write.document);
        let writes: Vec<&Written> = writes.into_iter().filter(is_related).collect();
        let compared = &writes[writes.len().saturating_sub(COMPARED_MAX)..];
        let (collided, separating) = collisions(compared, outages);
        let mut story = Self { text, node, at_us, collided: !collided.is_empty(), ..Self::default() };
        let mut all = writes.clone();
        if story.collided {
            all = collided.into_iter().map(|at| compared[at]).collect();
        }
        for write in all.iter().rev() {
            let of_node = story.writes.iter().filter(|shown| shown.node == write.node).count();
            if story.writes.len() < SHOWN_MAX && (!story.collided || of_node < WRITES_OF_NODE_MAX) {
                story.writes.insert(0, (*write).clone());
            }
        }
        story.more_writes = all.len() - story.writes.len();
        story.separated = !separating.is_empty();
        let matters = |(at, outage): &(usize, &Outage)| match story.separated {
            true => separating.contains(at),
            false => outage.from_us <= at_us,
        };
        let mut faults: Vec<String> =
            outages.iter().enumerate().filter(matters).map(|(_, it)| it.to_string()).collect();
        story.more_faults = faults.len().saturating_sub(SHOWN_MAX);
        story.faults = faults.split_off(story.more_faults);
        story.more_documents = documents.len().saturating_sub(SHOWN_MAX);
        story.documents = documents.into_iter().take(SHOWN_MAX).collect();
        story
    }

    /// Adds the leases of the writers.
    #[must_use]
    pub fn with_leases(self, leases: &Leases) -> Self {
        let (mut leases, cause) = leases.explain(&self.writes, self.at_us);
        let more_leases = leases.len().saturating_sub(SHOWN_MAX);
        Self { leases: leases.split_off(more_leases), more_leases, cause, ..self }
    }

    /// Lists the writes that did not reach all nodes in time, in place of collisions.
    pub(super) fn with_late(self, writes: &[&Written]) -> Self {
        let more_writes = writes.len().saturating_sub(SHOWN_MAX);
        Self { writes: writes[more_writes..].iter().copied().cloned().collect(), more_writes, late: true, ..self }
    }
}

/// The indexes of the writes that collided, and of the outages between them. If a fault separated some writes, those
/// that only the usual delay separated are left out.
fn collisions(writes: &[&Written], outages: &[Outage]) -> (BTreeSet<usize>, BTreeSet<usize>) {
    let mut raced = BTreeSet::new();
    let mut separated = BTreeSet::new();
    let mut separating = BTreeSet::new();
    for (later, second) in writes.iter().enumerate() {
        for (earlier, first) in writes[..later].iter().enumerate().filter(|(_, first)| second.missed(first, outages)) {
            raced.extend([earlier, later]);
            for (at, _) in outages.iter().enumerate().filter(|(_, outage)| outage.separates(first, second)) {
                separated.extend([earlier, later]);
                separating.insert(at);
            }
        }
    }
    (if separated.is_empty() { raced } else { separated }, separating)
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.node.map(|node| format!(" on {}", node_name(node))).unwrap_or_default();
        write!(f, "{}\n  Found at {}{place}.", self.text, seconds(self.at_us))?;
        let short = |document: &str, text: &str| {
            let rivals = self.writes.iter().filter(|write| write.document == document);
            text_excerpt(text, &Vec::from_iter(rivals.map(|write| write.change.as_str())), VALUE_CHARS_MAX)
        };
        let document = |(name, fields): (&String, _)| {
            format!("{name}  {}", short(name, &serde_json::to_string(fields).unwrap_or_default()))
        };
        section(f, "The documents", self.documents.iter().map(document), self.more_documents)?;
        let title = match self.collided {
            _ if self.late => "These writes had not reached all nodes",
            true => "These writes collided. A node made each of them without knowing one of the others",
            // Without origins, only the collisions across a fault are known.
            false if self.writes.iter().all(|write| write.origin.is_none()) => "The last writes to these documents",
            false => "No writes collided. The last writes to these documents",
        };
        let line = |write: &Written| {
            let Written { at_us, node, document, change, .. } = write;
            format!("{:>9}  {}  {document}  {}", seconds(*at_us), node_name(*node), short(document, change))
        };
        section(f, title, self.writes.iter().map(line), self.more_writes)?;
        if self.collided && !self.separated {
            write!(f, "\n  No fault separated them: a write takes time to reach the other nodes.")?;
        }
        section(f, "The leases", self.leases.iter().cloned(), self.more_leases)?;
        section(f, "The likely cause", self.cause.iter().cloned(), 0)?;
        let title = if self.separated { "What separated them" } else { "The faults until then" };
        section(f, title, self.faults.iter().cloned(), self.more_faults)?;
        section(f, "Repeat the run", self.repeat.iter().cloned(), 0)
    }
}

fn section(f: &mut fmt::Formatter<'_>, title: &str, lines: impl Iterator<Item = String>, more: usize) -> fmt::Result {
    let mut lines = lines.chain((more > 0).then(|| format!("and {more} more"))).peekable();
    if lines.peek().is_some() {
        write!(f, "\n  {title}:")?;
    }
    lines.try_for_each(|line| write!(f, "\n    {line}"))
}

/// A time of a run, such as `1.250 s`.
pub fn seconds(us: u64) -> String {
    format!("{}.{:03} s", us / 1_000_000, us / 1_000 % 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_origins_the_writes_on_both_sides_of_a_fault_collide() {
        let fault = Fault { groups: Some(vec![vec![0], vec![1, 2]]), ..Fault::default() };
        let other = Fault { kind: FaultKind::Pause, node: Some(2), ..Fault::default() };
        let outages = [fault, other].map(|fault| Outage { fault, from_us: 10, until_us: Some(20) });
        let writes = [(5, 1, "a/1"), (11, 0, "a/1"), (12, 1, "a/other"), (13, 1, "a/1"), (25, 0, "a/1")]
            .map(|(at_us, node, name)| Written { at_us, node, document: name.into(), ..Written::default() });
        let story =
            Story::new("wrong".into(), None, 30, [("a/1".into(), Default::default())].into(), &writes, &outages);
        assert_eq!(story.writes, [writes[1].clone(), writes[3].clone()]);
        assert!(story.collided && story.separated);
        assert!(matches!(&story.faults[..], [one] if one.starts_with("partition node-1 | node-2 node-3, from")));
    }
}
