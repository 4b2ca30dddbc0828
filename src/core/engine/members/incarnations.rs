//! Tracks which incarnation of each member (one run of its process) is live, so that readers know whether the status
//! that it wrote last is still current.
//!
//! A node writes the state of a worker or of a health check only when that state changes. So its silence can mean that
//! nothing has changed, or that the node has failed. What it wrote last holds only while its incarnation is *live*:
//! it runs, can be reached, and can write.

use std::collections::BTreeMap;

use super::membership::MembershipContext;
use super::{Membership, MembershipView};
use crate::clock::{NodeId, ReplicaId};
use crate::engine::{Event, Liveness, Now};

/// For each member, the incarnation (one run of its process) that is live and able to write, and the previous one with
/// the time at which it stopped. A status such as "this worker is up" holds only while the incarnation that wrote it is
/// live, so this tells since when nobody has kept it current.
#[derive(Debug, Default)]
pub(super) struct LiveIncarnations(BTreeMap<NodeId, MemberIncarnations>);

/// The incarnation (one run of the process) of a member that is now reachable and able to write, and the previous such
/// incarnation. Readers use them to tell whether a status that the member wrote is still current.
#[derive(Debug, Default)]
struct MemberIncarnations {
    current: Option<ReplicaId>,
    /// The last incarnation that has stopped being live, and the monotonic time at which it stopped, in ms.
    previous: Option<(ReplicaId, u64)>,
}

impl LiveIncarnations {
    pub fn forget(&mut self, node: &NodeId) {
        self.0.remove(node);
    }
}

impl MembershipView<'_> {
    /// True while this incarnation of a node runs, can be reached, and can write.
    pub fn is_live(&self, replica: &ReplicaId) -> bool {
        self.live_incarnation(&replica.node) == Some(*replica)
    }

    /// The time since this incarnation of a node was last live, in ms. `None` if this process does not know.
    pub fn not_live_for_ms(&self, replica: &ReplicaId, now: Now) -> Option<u64> {
        let known = self.membership.incarnations.0.get(&replica.node);
        if self.is_live(replica) || known.is_some_and(|known| known.current == Some(*replica)) {
            return Some(0);
        }
        let (_, end_ms) = known?.previous.filter(|(ended, _)| ended == replica)?;
        Some(now.mono_ms().saturating_sub(end_ms))
    }

    /// True if this node or a voter reaches the member, even if the link from this node is broken.
    /// The member's writes then arrive through other nodes.
    pub fn is_reached(&self, node: &NodeId) -> bool {
        self.liveness(node) != Liveness::Down || self.voters_reach(node) == Some(true)
    }

    /// True if the member has reported that it refuses writes. What it wrote last may be outdated.
    pub fn cannot_write(&self, node: &NodeId) -> bool {
        match self.peers.get(node).filter(|peer| peer.liveness != Liveness::Down) {
            _ if *node == self.own.id.node => self.membership.cannot_write,
            Some(peer) => peer.cannot_write,
            None => self.membership.overviews.is_unwritable(node),
        }
    }

    /// True if the member has restarted, and its new member document has not arrived here. This node may then lack all
    /// writes of the new incarnation.
    pub fn is_unannounced(&self, node: &NodeId) -> bool {
        let Some(announced) = self.members().get(node).and_then(|member| member.replica) else { return false };
        match self.peers.get(node).filter(|peer| peer.liveness != Liveness::Down) {
            _ if *node == self.own.id.node => false,
            Some(peer) => peer.replica.is_some_and(|linked| linked != announced),
            None => self.others_reach_another_incarnation(&announced),
        }
    }

    fn live_incarnation(&self, node: &NodeId) -> Option<ReplicaId> {
        let replica = match self.peers.get(node).filter(|peer| peer.liveness != Liveness::Down) {
            _ if *node == self.own.id.node => Some(self.own.id),
            _ if !self.members().is_present(node) || !self.is_reached(node) => None,
            Some(peer) => peer.replica,
            None => self.members().get(node)?.replica.filter(|it| !self.others_reach_another_incarnation(it)),
        };
        replica.filter(|_| !self.cannot_write(node))
    }
}

/// Records which incarnation of each of these members is live now, and when the previous one stopped.
pub(super) fn update(membership: &mut Membership, nodes: &[NodeId], cx: &mut MembershipContext<'_>) {
    let mut has_changed = false;
    for node in nodes {
        let view = membership.view(cx);
        let before = membership.incarnations.0.get(node).and_then(|known| known.current);
        let current = view.live_incarnation(node);
        if current == before || !membership.members.is_present(node) {
            continue;
        }
        // A failure is noticed late, so it counts from the last time at which the peer was seen.
        let lost = cx.peers.get(node).filter(|peer| peer.liveness == Liveness::Down && view.wants_link(node));
        let end_ms = lost.map_or(cx.now.mono_ms(), |peer| peer.seen_ms(cx.now));
        let known = membership.incarnations.0.entry(*node).or_default();
        *known = MemberIncarnations { current, previous: before.map(|before| (before, end_ms)).or(known.previous) };
        has_changed = true;
    }
    if has_changed {
        cx.out.emit(Event::LiveIncarnationChanged);
    }
}
