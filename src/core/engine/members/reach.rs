//! Spreads the liveness of members in a large cluster, on a side of a partition that has no voter.
//!
//! One voter is enough to tell a node about all members: see [`overview`](super::overview). Without a voter, the
//! neighbours do it, along the relay tree that batches take. The members form groups there, and *gateways* link the
//! groups. A gateway tells the other group which members of its own group it reaches. The gateway there tells its own
//! group. No report flows back to its source, so a dead member cannot stay alive in a loop.

use std::collections::BTreeSet;

use super::Membership;
use super::membership::MembershipContext;
use crate::clock::NodeId;
use crate::engine::Liveness;
use crate::engine::message::Message;

/// After this time without a voter, the reports decide who is a gateway, in ms.
const VOTERLESS_MS: u64 = 3_000;
/// A node that has not heard a voter since its start waits this much longer for each member, in ms. After a power cut,
/// all members dial the voters at once. If each then took itself for the last gateway, it would dial all the others.
const START_MS_PER_MEMBER: u64 = 300;
const START_MS_MAX: u64 = 60_000;

/// What a node in a large cluster knows while it is cut off from all voters: since when that has lasted, and which
/// members its neighbours report as reachable. These reports replace the voters' view of who is alive.
#[derive(Debug, Default)]
pub(super) struct VoterlessReach {
    /// The time since which this node hears no voter, in ms.
    since_ms: Option<u64>,
    had_voter_overview: bool,
    /// True if this node has heard no voter for [`VOTERLESS_MS`].
    pub is_voterless: bool,
    /// The members that the neighbours reach. Empty while this node hears a voter.
    pub members: BTreeSet<NodeId>,
}

impl Membership {
    pub fn on_reach(&self, peer: NodeId, mut members: BTreeSet<NodeId>, cx: &mut MembershipContext<'_>) {
        members.retain(|node| self.members.contains_key(node));
        if let Some(link) = cx.peers.link_mut(&peer) {
            link.reach = members;
        }
    }

    /// Collects the reports of the neighbours, and sends the own reports that have changed.
    pub(super) fn exchange_reach(&mut self, cx: &mut MembershipContext<'_>) {
        let has_voters = self.tree.is_some() && cx.electorate.voters.is_some();
        let hears_voter = has_voters && self.view(cx).has_voter_overview();
        self.reach.had_voter_overview |= hears_voter;
        let tree = self.tree.as_ref().filter(|_| has_voters && !hears_voter);
        if tree.is_none() && self.reach.since_ms.is_none() {
            return;
        }
        let is_mate = |node: &NodeId| tree.is_some_and(|tree| tree.is_in_own_group(node));
        let [mut members, mut within, mut beyond] = <[BTreeSet<NodeId>; 3]>::default();
        for (node, peer) in cx.peers.iter().filter(|(_, peer)| tree.is_some() && peer.liveness != Liveness::Down) {
            let Some(link) = peer.established() else { continue };
            members.extend(&link.reach);
            match is_mate(node) {
                true => _ = within.insert(*node),
                false => beyond.extend(link.reach.iter().chain([node])),
            }
        }
        let mut reports = Vec::new();
        for (node, peer) in cx.peers.iter_mut() {
            let report = if is_mate(node) { &beyond } else { &within };
            if let Some(link) = peer.link.as_mut().filter(|link| link.established && link.sent_reach != *report) {
                link.sent_reach.clone_from(report);
                reports.push((*node, Message::Reach(report.clone())));
            }
        }
        let since_ms = tree.map(|_| self.reach.since_ms.unwrap_or(cx.now.mono_ms()));
        let start_ms = (START_MS_PER_MEMBER * self.members.present_len() as u64).min(START_MS_MAX);
        let wait_ms = VOTERLESS_MS + if self.reach.had_voter_overview { 0 } else { start_ms };
        let is_voterless = since_ms.is_some_and(|since_ms| cx.now.mono_ms() >= since_ms + wait_ms);
        self.tree_due |= is_voterless != self.reach.is_voterless || members != self.reach.members;
        self.reach = VoterlessReach { since_ms, is_voterless, members, ..self.reach };
        for (peer, report) in reports {
            cx.send(peer, &report);
        }
    }
}
