//! Feeds committed ops to the [`archive`](crate::history::archive), which answers reads of past states, and finds out
//! when the state at a past time can no longer change.
//!
//! The past can still change while a member has old ops that this node lacks. So each member regularly sends a *clock
//! report*: its whole vector clock, with the current time. A time is *final* when every member has sent a clock report
//! after that time, and this node has all ops of these clock reports.
//!
//! Clock reports travel with heartbeats. On a quiet link (one without regular heartbeats), they travel only to and from
//! voters, so a time becomes final after about a minute. A node that cannot wait asks its neighbours, and the voters
//! then ask all members.

use std::collections::BTreeMap;

use super::Event;
use super::context::LinkContext;
use super::members::Electorate;
use super::members::member::Members;
use super::message::{ClockReport, HeartbeatKind, Message};
use super::rows::journal::JournalChange;
use crate::clock::{Clock, HybridTime, NodeId};
use crate::history::archive::Archive;

/// The least time between two regular clock reports on a link, in ms.
const REPORT_EVERY_MS: u64 = 4_800;
/// A voter asks the members at most this often, in ms.
const REQUEST_EVERY_MS: u64 = 1_000;
/// A voter gives up on a request after this time, in ms.
const REQUEST_MS: u64 = 10_000;

/// Sends and collects clock reports, and tracks for each member the time up to which this node has all its ops. This
/// tells whether a read of the past is final, or whether late ops could still change the answer.
#[derive(Debug, Default)]
pub struct ClockReports {
    /// The last clock report of each member, until the durable clock covers it.
    waiting: BTreeMap<NodeId, ClockReport>,
    /// The time of each member's last covered clock report, whether it went to this node or to a voter.
    reported: BTreeMap<NodeId, HybridTime>,
    /// The latest final time that a member has reported in a covered clock report.
    final_until: HybridTime,
    /// The time by which each member's last clock report was ahead of this host's clock, in ms.
    ahead_ms: BTreeMap<NodeId, u64>,
    /// What this node tells others about the members, and when it must be computed again, in ms.
    summary: (FinalitySummary, u64),
    /// The members that wait until this voter has heard from all, each with the time that it asked for, and with the
    /// end of its request, in ms.
    requests: BTreeMap<NodeId, (HybridTime, u64)>,
    next_request_ms: u64,
}

/// Tells up to which time the past is final, because no late writes of other members can still arrive, and which
/// unreachable members are exceptions. It is cached, because computing it visits all members. See the fields of the
/// same names in [`ClockReport`].
#[derive(Debug, Default)]
struct FinalitySummary {
    final_until: HybridTime,
    down: BTreeMap<NodeId, HybridTime>,
}

/// Passes the batches of a committed record to the archive. Returns true if a catch-up in it has left a gap.
pub fn archive_record(archive: &Archive, record: &[u8]) -> bool {
    let mut has_gap = false;
    for change in JournalChange::read_all(record).flatten() {
        has_gap |= matches!(change, JournalChange::Joined { .. });
        if let JournalChange::Batch { replica, batch, .. } = change {
            archive.add_batch(replica, batch.first, batch.last(), batch.ops);
        }
    }
    has_gap
}

impl ClockReports {
    /// The other members that may still have unknown ops with stamps up to `at`.
    pub(super) fn unreported_members(
        &self,
        at: HybridTime,
        members: &Members,
        own: NodeId,
    ) -> impl Iterator<Item = NodeId> {
        self.reported_times(members, own).filter(move |(_, heard)| *heard < at).map(|(node, _)| node)
    }

    fn reported_times(&self, members: &Members, own: NodeId) -> impl Iterator<Item = (NodeId, HybridTime)> {
        members.present().filter(move |node| *node != own).map(|node| (node, self.reported_until(&node)))
    }

    /// The time up to which this node has heard from a member, directly or through the voters. 0 if it never has.
    pub fn reported_until(&self, member: &NodeId) -> HybridTime {
        self.reported.get(member).copied().unwrap_or_default().max(self.final_until)
    }

    /// The time by which a member's timestamps were ahead of this host's clock at its last clock report. A delay of the
    /// clock report only makes the result smaller.
    pub fn clock_ahead_ms(&self, member: &NodeId) -> u64 {
        self.ahead_ms.get(member).copied().unwrap_or_default()
    }

    /// Call this after each heartbeat.
    pub(super) fn send_if_due(
        &mut self,
        peer: NodeId,
        beat: HeartbeatKind,
        electorate: Electorate<'_>,
        cx: &mut LinkContext<'_>,
    ) {
        let Some(link) = cx.peers.established(&peer) else { return };
        let is_due = link.clock_reported_ms.is_none_or(|at_ms| cx.now.mono_ms() >= at_ms + REPORT_EVERY_MS);
        if is_due && (beat == HeartbeatKind::Steady || electorate.is_local_voter() || is_voter_node(&peer, electorate))
        {
            self.send(&[peer], false, electorate, cx);
        } else if is_due && self.clock_ahead_ms(&peer) > cx.config.max_clock_skew_ms {
            // Otherwise this node would never learn that the peer's clock was corrected.
            self.request_reports(&[peer], electorate, cx);
        }
    }

    /// Sends clock reports that these peers must answer.
    pub(super) fn request_reports(&mut self, peers: &[NodeId], electorate: Electorate<'_>, cx: &mut LinkContext<'_>) {
        self.send(peers, true, electorate, cx);
    }

    /// Call this once for each round of heartbeats. A voter collects clock reports from the members on behalf of the
    /// nodes that have no links to them, and answers these nodes once it has heard from all or their requests time out.
    pub(super) fn answer_requests(&mut self, electorate: Electorate<'_>, cx: &mut LinkContext<'_>) {
        let Some(latest) = self.requests.values().map(|(at, _)| *at).max() else { return };
        self.summarize(electorate, cx);
        let final_until = self.summary.0.final_until;
        let now_ms = cx.now.mono_ms();
        let done = self.requests.extract_if(.., |_, (at, until_ms)| final_until >= *at || now_ms >= *until_ms);
        let done = Vec::from_iter(done.map(|(node, _)| node));
        self.send(&done, false, electorate, cx);
        if !self.requests.is_empty() && now_ms >= self.next_request_ms {
            self.next_request_ms = now_ms + REQUEST_EVERY_MS;
            let unheard = Vec::from_iter(cx.peers.established_ids().filter(|node| self.reported_until(node) < latest));
            self.request_reports(&unheard, electorate, cx);
        }
    }

    fn summarize(&mut self, electorate: Electorate<'_>, cx: &LinkContext<'_>) {
        // A node that has not caught up may not know all members.
        let heard =
            self.reported_times(cx.membership.members(), cx.own.id.node).filter(|_| cx.membership.has_current_data());
        let is_voter = electorate.is_local_voter();
        let mut down = BTreeMap::new();
        let mut until = None::<HybridTime>;
        for (node, at) in heard {
            match is_voter && !cx.membership.overview().reached.contains(&node) {
                true => _ = down.insert(node, at),
                false => until = Some(until.map_or(at, |until| until.min(at))),
            }
        }
        self.summary =
            (FinalitySummary { final_until: until.unwrap_or_default(), down }, cx.now.mono_ms() + REPORT_EVERY_MS);
    }

    fn send(&mut self, to: &[NodeId], wants_reply: bool, electorate: Electorate<'_>, cx: &mut LinkContext<'_>) {
        // An earlier summary stays true. A voter of a large cluster sends too many reports to visit all members for
        // each.
        if cx.membership.tree().is_none() || cx.now.mono_ms() >= self.summary.1 {
            self.summarize(electorate, cx);
        }
        cx.flush_open_batch();
        let at = cx.hybrid.stamp(cx.now.wall_ms);
        let FinalitySummary { final_until, down } = &self.summary.0;
        let final_until = at.min(*final_until);
        let clock = cx.state.clock().clone();
        let down = down.clone();
        let message = Message::ClockReport(ClockReport { wants_reply, at, final_until, clock, down });
        for peer in to {
            cx.peers.link_mut(peer).into_iter().for_each(|link| link.clock_reported_ms = Some(cx.now.mono_ms()));
            cx.send(*peer, &message);
        }
    }

    pub(super) fn on_report(
        &mut self,
        peer: NodeId,
        mut report: ClockReport,
        electorate: Electorate<'_>,
        durable: &Clock,
        cx: &mut LinkContext<'_>,
    ) {
        let ahead_ms = report.at.ms().saturating_sub(cx.now.wall_ms);
        // If the sender's clock is ahead, somebody may correct it. Its next ops then have earlier stamps.
        if !cx.hybrid.observe(report.at, cx.now.wall_ms) {
            report.at = HybridTime::end_of_ms(cx.now.wall_ms);
        }
        if report.wants_reply {
            self.send(&[peer], false, electorate, cx);
            // A voter has links to all members itself.
            if electorate.is_local_voter() && cx.membership.tree().is_some() && !is_voter_node(&peer, electorate) {
                self.requests.entry(peer).or_insert((report.at, cx.now.mono_ms() + REQUEST_MS));
            }
        }
        if cx.membership.members().get(&peer).is_some() {
            self.ahead_ms.insert(peer, ahead_ms);
            self.waiting.insert(peer, report);
            self.apply_covered_reports(durable, cx.membership.members());
            cx.out.emit(Event::Reported { peer });
        }
    }

    pub(super) fn apply_covered_reports(&mut self, durable: &Clock, members: &Members) {
        let ClockReports { waiting, reported, final_until, .. } = self;
        waiting.retain(|node, report| {
            let is_covered = durable.covers_all(&report.clock);
            if is_covered {
                reported.insert(*node, report.at);
                let until = report.final_until.min(report.at);
                *final_until = report.down.values().copied().fold(until, Ord::min).max(*final_until);
                for member in members.present().take_while(|_| !report.down.is_empty()) {
                    let known = reported.entry(member).or_default();
                    *known = report.down.get(&member).map_or(until, |at| until.min(*at)).max(*known);
                }
            }
            !is_covered
        });
    }

    pub(super) fn forget(&mut self, is_gone: impl Fn(&NodeId) -> bool) {
        self.waiting.retain(|node, _| !is_gone(node));
        self.reported.retain(|node, _| !is_gone(node));
        self.ahead_ms.retain(|node, _| !is_gone(node));
    }
}

fn is_voter_node(node: &NodeId, electorate: Electorate<'_>) -> bool {
    electorate.voters.is_some_and(|voters| voters.with_node(node).next().is_some())
}
