//! Removes an ephemeral member (a host that is not expected to return) for good, once it has been gone for its
//! [`forget_ms`](crate::engine::Expiry::forget_ms). The member is then *forgotten*.
//!
//! The voters count that time as they count an [absence](super::expiry): only while they have a quorum. Then one of
//! them deletes the member's document, and adds the node to a *mark*, a permanent tombstone that lists forgotten nodes.
//! From then on, members refuse its links, and nothing waits for its return. Only its rows in the clock stay, because
//! an old disk can still hold its dots.
//!
//! Marks are numbered, so that a [fold](crate::crdt::counter::fold), which merges the counter shares of forgotten
//! nodes, can refer to all nodes up to a certain mark. Marks are elements of sets in the documents
//! `members/forgotten-<n>`, so they are replicated and stored like any other data. The marks of
//! [ended](super::ended) starts share these numbers and documents, but have a field of their own, and refuse no link.
//!
//! ```text
//! mark   the number, and the keys of the nodes or starts: all in hex, with spaces between them
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::MembershipView;
use super::expiry::{WRITTEN_AT_ONCE, may_record_absences, turn_ms};
use super::member::{self, GONE_MS, Member};
use crate::clock::{Dot, HybridTime, NodeId};
use crate::crdt::Value;
use crate::crdt::counter::fold::FoldMarks;
use crate::document::{Address, CellKey, Document, Edit, EntryRef, Write};
use crate::engine::Now;

/// The start of the ids of the documents with marks.
pub const MARKS: &str = "forgotten-";
/// A node reads a changed document whole, so each has only this many marks.
const MARKS_PER_DOCUMENT: u64 = 64;
/// The field with the marks of forgotten nodes.
const NODES: &str = "marks";
/// The field with the marks of ended starts.
pub(super) const STARTS: &str = "starts";
/// An element of a set has at most 4 KiB, so a longer mark is split into several with the same number.
const KEYS_PER_ELEMENT: usize = 128;
/// A voter records its count at this interval, so a restart of all voters loses no more.
const RECORD_MS: u64 = 6 * 3_600_000;
/// A deadline is rounded up by at most `1 / BATCH_PART` of the wait, so that members with similar deadlines share one
/// write.
const BATCH_PART: u64 = 12;

/// The ephemeral members that the cluster has removed for good (*forgotten*), and whose links it refuses. Each is
/// listed in a *mark*: a numbered, replicated tombstone for the nodes that were forgotten together. The marks
/// of [ended](super::ended) starts are kept here too, because both kinds share their numbers.
#[derive(Clone, Debug, Default)]
pub struct ForgottenNodes {
    marks: FoldMarks,
    /// Only the marks of nodes.
    writes: BTreeMap<u64, (HybridTime, Dot)>,
    last_fold_mark: u64,
}

impl ForgottenNodes {
    /// The number of each node's mark, by the [key](NodeId::key) of the node.
    pub fn by_node(&self) -> &BTreeMap<u64, u64> {
        &self.marks.nodes
    }

    /// The marks of nodes and of starts.
    pub fn fold_marks(&self) -> &FoldMarks {
        &self.marks
    }

    /// The highest number of a mark of either kind, or 0.
    pub fn last_fold_mark(&self) -> u64 {
        self.last_fold_mark
    }

    /// The number of the node's mark. `None` unless it is forgotten.
    pub fn mark_of(&self, node: &NodeId) -> Option<u64> {
        self.marks.nodes.get(&node.key()).copied()
    }

    /// The highest number of a mark of nodes, or 0.
    pub fn last_mark(&self) -> u64 {
        self.writes.last_key_value().map_or(0, |(number, _)| *number)
    }

    /// The op that has written a mark with this number, and its time.
    pub fn write_of_mark(&self, number: u64) -> Option<(HybridTime, Dot)> {
        self.writes.get(&number).copied()
    }

    /// Adds the marks of a document. A mark is never removed.
    pub(super) fn read(&mut self, document: &Document) {
        for (number, keys, entry) in marks_in(document, NODES) {
            self.last_fold_mark = self.last_fold_mark.max(number);
            self.writes.insert(number, (entry.at, entry.dot));
            for node in keys {
                let known = self.marks.nodes.entry(node).or_default();
                *known = number.max(*known);
            }
        }
        for (number, keys, _) in marks_in(document, STARTS) {
            self.last_fold_mark = self.last_fold_mark.max(number);
            for start in keys {
                let known = self.marks.starts.entry(start).or_insert(number);
                *known = number.min(*known);
            }
        }
    }

    /// The write that adds the next mark to this field. `None` if there are no keys.
    pub(super) fn plan_mark(&self, field: &str, keys: &[u64]) -> Option<(Address, Write)> {
        let number = self.last_fold_mark.saturating_add(1);
        let add = |keys: &[u64]| {
            let words = Vec::from_iter([number].iter().chain(keys).map(|word| format!("{word:x}")));
            Edit::Add { field: field.into(), value: words.join(" ").into() }
        };
        let address = Address::new(member::COLLECTION, &format!("{MARKS}{}", number / MARKS_PER_DOCUMENT)).ok()?;
        (!keys.is_empty()).then(|| (address, Write::Upsert(keys.chunks(KEYS_PER_ELEMENT).map(add).collect())))
    }
}

/// The marks in one field of a document: the number, the keys and the entry of each.
fn marks_in<'a>(document: &'a Document, field: &'a str) -> impl Iterator<Item = (u64, Vec<u64>, EntryRef<'a>)> {
    document.cells_of(field).filter_map(|cell| {
        let Ok(Value::Str(mark)) = Value::decode(CellKey::decode(cell.key)?.sub) else { return None };
        let mut words = mark.split(' ').filter_map(|word| u64::from_str_radix(word, 16).ok());
        let number = words.next()?;
        let keys = Vec::from_iter(words);
        Some((number, keys, cell.live_entries().next()?))
    })
}

/// A timer for each ephemeral member that has left or expired. When it is due, a voter records for how long the member
/// has been gone, or forgets the member for good. The timers run only while this node is a voter with a quorum.
#[derive(Debug, Default)]
pub(super) struct ForgetTimers {
    /// For how long this process has been a voter with a quorum, in ms. The deadlines are times of this clock.
    pub counted_ms: u64,
    /// The deadline, and for how long the member will have been gone by then.
    by_node: BTreeMap<NodeId, (u64, u64)>,
    by_time: BTreeSet<(u64, NodeId)>,
}

impl ForgetTimers {
    pub fn is_empty(&self) -> bool {
        self.by_node.is_empty()
    }

    /// Call this after the member's document has changed.
    pub fn update(&mut self, node: NodeId, member: Option<&Member>) {
        if let Some((due_ms, _)) = self.by_node.remove(&node) {
            self.by_time.remove(&(due_ms, node));
        }
        let Some(member) = member.filter(|member| member.left && member.expiry.is_ephemeral) else { return };
        let wait_ms = member.expiry.forget_ms.saturating_sub(member.gone_ms).min(RECORD_MS);
        let due_ms = (self.counted_ms + wait_ms).next_multiple_of((wait_ms / BATCH_PART).max(1));
        self.by_node.insert(node, (due_ms, member.gone_ms.saturating_add(due_ms - self.counted_ms)));
        self.by_time.insert((due_ms, node));
    }
}

/// What a voter records about an ephemeral member (a short-lived host) that has left or timed out: either for how long
/// it has been gone, or that it is now removed for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GoneUpdate {
    /// The member has been gone for this long, in ms.
    For(u64),
    /// The member has been gone for long enough, and is forgotten: its document is deleted, and it cannot return.
    ForGood,
}

/// The records that this node must write now.
pub(in crate::engine) fn updates_due(view: MembershipView<'_>, now: Now) -> Vec<(NodeId, GoneUpdate)> {
    let ForgetTimers { counted_ms, by_node, by_time } = &view.membership.forget_timers;
    let is_idle = by_time.first().is_none_or(|(due_ms, _)| due_ms > counted_ms);
    if is_idle || !may_record_absences(view, now) {
        return Vec::new();
    }
    let voters = view.electorate.voters.map(|voters| voters.nodes()).unwrap_or_default();
    let turn_ms = turn_ms(&voters, view.own.id.node);
    let mut due = Vec::new();
    for (due_ms, node) in by_time {
        if due.len() == WRITTEN_AT_ONCE || due_ms + turn_ms > *counted_ms {
            break;
        }
        // A member that has just returned must catch up before it can say so.
        if voters.contains(node) || view.has_link_to_voter(node) {
            continue;
        }
        let Some(member) = view.members().get(node) else { continue };
        let Some(&(_, gone_ms)) = by_node.get(node) else { continue };
        let update = if gone_ms >= member.expiry.forget_ms { GoneUpdate::ForGood } else { GoneUpdate::For(gone_ms) };
        due.push((*node, update));
    }
    due
}

/// The writes for these records.
pub(in crate::engine) fn plan(due: &[(NodeId, GoneUpdate)], marks: &ForgottenNodes) -> Vec<(Address, Write)> {
    let write = |(node, gone): &(NodeId, GoneUpdate)| {
        let write = match gone {
            GoneUpdate::For(ms) => Write::Edits(vec![Edit::Set { field: GONE_MS.into(), value: (*ms).into() }]),
            GoneUpdate::ForGood => Write::Delete,
        };
        Some((member::address(*node).ok()?, write))
    };
    let new = due.iter().filter(|(node, gone)| *gone == GoneUpdate::ForGood && marks.mark_of(node).is_none());
    let mark = marks.plan_mark(NODES, &Vec::from_iter(new.map(|(node, _)| node.key())));
    mark.into_iter().chain(due.iter().filter_map(write)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::message::LinkRefusal;
    use crate::engine::test_cluster::TestCluster;
    use crate::engine::{Event, Expiry};

    const FORGET_MS: u64 = 40_000;

    /// Three voters, and the member 3, which is cut off and has expired a few seconds ago.
    fn with_expired_member(is_ephemeral: bool) -> TestCluster {
        let mut world = TestCluster::new(3);
        world.run(20_000);
        let lost = world.join_as("lost");
        world.nodes[lost].replica.config.expiry = Expiry { after_ms: 5_000, forget_ms: FORGET_MS, is_ephemeral };
        world.announce(lost);
        world.settle();
        world.partition(&[3], &[0, 1, 2]);
        world.run(12_000);
        assert!(world.replica(0).members().has_expired(&world.id(3)));
        world
    }

    fn is_forgotten(world: &TestCluster) -> [bool; 3] {
        [0, 1, 2].map(|node| world.replica(node).members().is_forgotten(&world.id(3)))
    }

    #[test]
    fn only_time_with_a_quorum_counts() {
        let mut world = with_expired_member(true);
        world.partition(&[0], &[1, 2]);
        world.partition(&[1], &[2]);
        world.run(2 * FORGET_MS);
        world.heal();
        world.partition(&[3], &[0, 1, 2]);
        world.run(FORGET_MS / 2);
        assert_eq!(is_forgotten(&world), [false; 3]);
        world.run(FORGET_MS);
        assert_eq!(is_forgotten(&world), [true; 3]);
    }

    #[test]
    fn a_permanent_member_is_never_forgotten() {
        let mut world = with_expired_member(false);
        world.run(2 * FORGET_MS);
        assert_eq!(is_forgotten(&world), [false; 3]);
    }

    #[test]
    fn a_forgotten_node_is_refused_also_after_a_restart_and_satisfies_no_token() {
        let mut world = with_expired_member(true);
        world.set(3, "notes/unsent", "n", 1);
        world.run(2 * FORGET_MS);
        (0..3).for_each(|node| world.restart(node, None));
        world.heal();
        world.run(20_000);
        let is_refusal = |event: &Event| matches!(event, Event::Refused { refusal: LinkRefusal::Forgotten, .. });
        assert!(world.nodes[3].events.iter().any(is_refusal));
        let voter = world.replica(0);
        assert!(!voter.state().is_visible("notes/unsent") && !voter.members().contains_key(&world.id(3)));
        let token = voter.sessions().token_of_all(voter.state().clock());
        assert_eq!([1, 3].map(|node| world.replica(node).sessions().satisfies(&token)), [true, false]);
    }

    #[test]
    fn a_long_wait_is_recorded_in_steps() {
        let mut countdowns = ForgetTimers::default();
        let node = NodeId([1; 32]);
        let mut member = Member { left: true, expiry: Expiry::EPHEMERAL, ..Member::default() };
        for hours in [6, 12, 18, 24] {
            countdowns.update(node, Some(&member));
            (countdowns.counted_ms, member.gone_ms) = countdowns.by_node[&node];
            assert_eq!([countdowns.counted_ms, member.gone_ms], [hours * 3_600_000; 2]);
        }
    }
}
