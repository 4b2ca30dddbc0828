//! Connects the replica to the [`archive`](crate::history::archive), and finds out when a past time is final.
//!
//! The past can still change while a member has old ops that this node lacks. So each member regularly sends its
//! *clock report*: its whole clock at one time. A time is *final* when every member has sent a clock report after that
//! time, and this node has all ops of these clock reports.

use std::collections::BTreeMap;

use super::disk::journal::Change;
use super::message::Message;
use super::{Event, Mutant, Now, Replica};
use crate::clock::{Clock, HybridTime, NodeId};
use crate::history::archive::{Archive, Flaw, Live, Omitted, Snapshot, Surroundings};

const REPORT_EVERY_MS: u64 = 5_000;

/// A member had this clock at this time. Its later ops have later stamps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClockReport {
    /// True if the receiver must answer with its own clock report.
    pub asks: bool,
    pub at: HybridTime,
    /// The sender has heard from all members up to this time, except those in `down`. Through it, a node also hears
    /// from members to which it has no link.
    pub final_until: HybridTime,
    pub clock: Clock,
    /// The members that a voter cannot reach, each with the time up to which the voter has heard from it.
    pub down: BTreeMap<NodeId, HybridTime>,
}

#[derive(Debug, Default)]
pub struct ClockReports {
    /// The last clock report of each member, until the durable clock covers it.
    waiting: BTreeMap<NodeId, ClockReport>,
    /// The time of each member's last covered clock report, whether it went to this node or to a voter.
    heard: BTreeMap<NodeId, HybridTime>,
    /// The latest final time that a member has reported in a covered clock report.
    final_until: HybridTime,
    /// The time by which each member's last clock report was ahead of this host's clock, in ms.
    ahead_ms: BTreeMap<NodeId, u64>,
    due_ms: u64,
}

impl ClockReports {
    pub(super) fn forget(&mut self, node: &NodeId) {
        self.waiting.remove(node);
        self.heard.remove(node);
        self.ahead_ms.remove(node);
    }
}

/// Passes the batches of a committed record to the archive.
pub fn archive_record(archive: &Archive, record: &[u8]) {
    for change in Change::read_all(record) {
        if let Ok(Change::Batch { replica, batch, .. }) = change {
            archive.add_batch(replica, batch.first, batch.last(), batch.ops);
        }
    }
}

impl Replica {
    /// The fields that today's schemas declare with `history = false`.
    pub fn omitted_fields(&self) -> Omitted {
        let mut omitted = Omitted::default();
        for (collection, schema) in self.schemas.active() {
            let fields = schema.fields.iter().filter(|(_, field)| !field.has_history);
            fields.flat_map(|(field, _)| schema.names(field)).for_each(|field| omitted.insert(collection, field));
        }
        omitted
    }

    /// Describes the committed state for the archive.
    pub fn live(&self) -> Live {
        let flaws = [
            (Mutant::AnyBase, Flaw::AnyBase),
            (Mutant::GapsIgnored, Flaw::GapsIgnored),
            (Mutant::ReplacedAcrossCells, Flaw::ReplacedAcrossCells),
            (Mutant::DiscardedReturn, Flaw::DiscardedReturn),
        ];
        Live {
            replica_table: self.state.replica_table.clone(),
            clock: self.durable().clone(),
            omitted: self.omitted_fields(),
            flaw: flaws.into_iter().find(|(mutant, _)| self.config.hooks.planted(*mutant)).map(|(_, flaw)| flaw),
        }
    }

    pub fn surroundings(&self, now: Now) -> Surroundings {
        // A fenced replica is not trusted.
        let is_fenced =
            |id| self.state.replica_table.slot(&id).is_some_and(|slot| self.fences.bars(slot, u64::MAX).is_some());
        let trusted =
            self.peers.iter().filter(|(_, peer)| peer.established().is_some() && !peer.replica.is_some_and(is_fenced));
        let (peers, repaired) = (trusted.map(|(node, _)| *node).collect(), self.tally.entries_mended);
        Surroundings { live: self.live(), peers, wall_ms: now.wall_ms, mono_ms: now.mono_ms(), repaired }
    }

    pub fn base_snapshot(&self) -> Snapshot {
        let live = Live { clock: self.state.clock.clone(), ..self.live() };
        Snapshot { live, documents: self.state.snapshot(), latest: self.state.latest }
    }

    /// Sends a message of the archive. Does nothing without a link to the peer.
    pub fn send_for_archive(&mut self, peer: NodeId, message: &[u8]) {
        if self.peers.get(&peer).is_some_and(|peer| peer.established().is_some()) {
            self.send(peer, &Message::Archive(message));
        }
    }

    /// The other members that may still have unknown ops with stamps up to `at`.
    pub fn unheard(&self, at: HybridTime) -> impl Iterator<Item = NodeId> {
        self.heard().filter(move |(_, heard)| *heard < at).map(|(node, _)| node)
    }

    fn heard(&self) -> impl Iterator<Item = (NodeId, HybridTime)> {
        self.members.present().filter(|node| *node != self.id.node).map(|node| (node, self.heard_until(&node)))
    }

    /// The time up to which this node has heard from a member, directly or through the voters. 0 if it never has.
    pub fn heard_until(&self, member: &NodeId) -> HybridTime {
        self.clock_reports.heard.get(member).copied().unwrap_or_default().max(self.clock_reports.final_until)
    }

    /// The time by which a member's timestamps were ahead of this host's clock at its last clock report. A delay of the
    /// clock report only makes the result smaller.
    pub fn clock_ahead_ms(&self, member: &NodeId) -> u64 {
        self.clock_reports.ahead_ms.get(member).copied().unwrap_or_default()
    }

    /// Asks the neighbours for a clock report that is later than `at`.
    pub fn request_clock_reports(&mut self, at: HybridTime, now: Now) {
        let _ = self.hybrid.observe(at, now.wall_ms);
        self.persistence.hurry();
        self.send_clock_report(&Vec::from_iter(self.neighbours()), true, now);
        self.settle(now);
    }

    pub(super) fn send_clock_report_if_due(&mut self, now: Now) {
        if now.mono_ms() >= self.clock_reports.due_ms {
            self.clock_reports.due_ms = now.mono_ms() + REPORT_EVERY_MS;
            self.send_clock_report(&Vec::from_iter(self.neighbours()), false, now);
        }
    }

    fn send_clock_report(&mut self, to: &[NodeId], asks: bool, now: Now) {
        self.flush_group(now);
        let at = self.hybrid.stamp(now.wall_ms);
        // A node that has not caught up may not know all members.
        let heard = self.heard().filter(|_| self.met && self.has_data());
        let is_down = |node: &NodeId| self.consensus.votes_here() && !self.overviews.own.reached.contains(node);
        let (down, others): (BTreeMap<_, _>, BTreeMap<_, _>) = heard.partition(|(node, _)| is_down(node));
        let final_until = others.into_values().min().unwrap_or_default().min(at);
        let report = ClockReport { asks, at, final_until, clock: self.state.clock.clone(), down };
        let message = Message::ClockReport(report);
        to.iter().for_each(|peer| self.send(*peer, &message));
    }

    pub(super) fn on_clock_report(&mut self, peer: NodeId, mut report: ClockReport, now: Now) {
        let ahead_ms = report.at.ms().saturating_sub(now.wall_ms);
        // If the sender's clock is ahead, somebody may correct it. Its next ops then have earlier stamps.
        if !self.hybrid.observe(report.at, now.wall_ms) {
            report.at = HybridTime::end_of_ms(now.wall_ms);
        }
        if report.asks {
            self.send_clock_report(&[peer], false, now);
        }
        if self.members.get(&peer).is_some() {
            self.clock_reports.ahead_ms.insert(peer, ahead_ms);
            self.clock_reports.waiting.insert(peer, report);
            self.note_covered_reports();
            self.emit(Event::Reported { peer });
        }
    }

    pub(super) fn note_covered_reports(&mut self) {
        let ClockReports { waiting, heard, final_until, .. } = &mut self.clock_reports;
        waiting.retain(|node, report| {
            let is_covered = self.persistence.durable.covers_all(&report.clock);
            if is_covered {
                heard.insert(*node, report.at);
                let until = report.final_until.min(report.at);
                *final_until = report.down.values().copied().fold(until, Ord::min).max(*final_until);
                for member in self.members.present().take_while(|_| !report.down.is_empty()) {
                    let known = heard.entry(member).or_default();
                    *known = report.down.get(&member).map_or(until, |at| until.min(*at)).max(*known);
                }
            }
            !is_covered
        });
    }
}
