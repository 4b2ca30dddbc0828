//! Connects the replica to the [`archive`](crate::history::archive), and finds out when a past time is final.
//!
//! The past can still change while a member has old ops that this node lacks. So each member regularly sends its
//! *clock report*: its whole clock at one time. A time is *final* when every member has sent a clock report after that
//! time, and this node has all ops of these clock reports.

use std::collections::BTreeMap;

use super::Event;
use super::context::Context;
use super::disk::journal::Change;
use super::members::member::Members;
use super::message::Message;
use crate::clock::{Clock, HybridTime, NodeId};
use crate::history::archive::Archive;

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

/// Passes the batches of a committed record to the archive.
pub fn archive_record(archive: &Archive, record: &[u8]) {
    for change in Change::read_all(record) {
        if let Ok(Change::Batch { replica, batch, .. }) = change {
            archive.add_batch(replica, batch.first, batch.last(), batch.ops);
        }
    }
}

impl ClockReports {
    /// The other members that may still have unknown ops with stamps up to `at`.
    pub(super) fn unheard(&self, at: HybridTime, members: &Members, own: NodeId) -> impl Iterator<Item = NodeId> {
        self.heard(members, own).filter(move |(_, heard)| *heard < at).map(|(node, _)| node)
    }

    fn heard(&self, members: &Members, own: NodeId) -> impl Iterator<Item = (NodeId, HybridTime)> {
        members.present().filter(move |node| *node != own).map(|node| (node, self.heard_until(&node)))
    }

    /// The time up to which this node has heard from a member, directly or through the voters. 0 if it never has.
    pub fn heard_until(&self, member: &NodeId) -> HybridTime {
        self.heard.get(member).copied().unwrap_or_default().max(self.final_until)
    }

    /// The time by which a member's timestamps were ahead of this host's clock at its last clock report. A delay of the
    /// clock report only makes the result smaller.
    pub fn clock_ahead_ms(&self, member: &NodeId) -> u64 {
        self.ahead_ms.get(member).copied().unwrap_or_default()
    }

    pub(super) fn send_if_due(&mut self, is_voter: bool, cx: &mut Context<'_>) {
        if cx.now.mono_ms() >= self.due_ms {
            self.due_ms = cx.now.mono_ms() + REPORT_EVERY_MS;
            self.send(&Vec::from_iter(cx.peers.neighbours()), false, is_voter, cx);
        }
    }

    pub(super) fn send(&self, to: &[NodeId], asks: bool, is_voter: bool, cx: &mut Context<'_>) {
        cx.flush_group();
        let at = cx.hybrid.stamp(cx.now.wall_ms);
        // A node that has not caught up may not know all members.
        let heard = self.heard(cx.membership.members(), cx.own.id.node).filter(|_| cx.membership.has_current_data());
        let is_down = |node: &NodeId| is_voter && !cx.membership.overview().reached.contains(node);
        let (down, others): (BTreeMap<_, _>, BTreeMap<_, _>) = heard.partition(|(node, _)| is_down(node));
        let final_until = others.into_values().min().unwrap_or_default().min(at);
        let report = ClockReport { asks, at, final_until, clock: cx.state.clock.clone(), down };
        let message = Message::ClockReport(report);
        to.iter().for_each(|peer| cx.send(*peer, &message));
    }

    pub(super) fn on_report(
        &mut self,
        peer: NodeId,
        mut report: ClockReport,
        is_voter: bool,
        durable: &Clock,
        cx: &mut Context<'_>,
    ) {
        let ahead_ms = report.at.ms().saturating_sub(cx.now.wall_ms);
        // If the sender's clock is ahead, somebody may correct it. Its next ops then have earlier stamps.
        if !cx.hybrid.observe(report.at, cx.now.wall_ms) {
            report.at = HybridTime::end_of_ms(cx.now.wall_ms);
        }
        if report.asks {
            self.send(&[peer], false, is_voter, cx);
        }
        if cx.membership.members().get(&peer).is_some() {
            self.ahead_ms.insert(peer, ahead_ms);
            self.waiting.insert(peer, report);
            self.note_covered(durable, cx.membership.members());
            cx.out.emit(Event::Reported { peer });
        }
    }

    pub(super) fn note_covered(&mut self, durable: &Clock, members: &Members) {
        let ClockReports { waiting, heard, final_until, .. } = self;
        waiting.retain(|node, report| {
            let is_covered = durable.covers_all(&report.clock);
            if is_covered {
                heard.insert(*node, report.at);
                let until = report.final_until.min(report.at);
                *final_until = report.down.values().copied().fold(until, Ord::min).max(*final_until);
                for member in members.present().take_while(|_| !report.down.is_empty()) {
                    let known = heard.entry(member).or_default();
                    *known = report.down.get(&member).map_or(until, |at| until.min(*at)).max(*known);
                }
            }
            !is_covered
        });
    }

    pub(super) fn forget(&mut self, node: &NodeId) {
        self.waiting.remove(node);
        self.heard.remove(node);
        self.ahead_ms.remove(node);
    }
}
