//! Decides when to ask peers to dial this node back, and concludes whether it is behind a NAT. The caller passes in the
//! time, in ms.
//!
//! The node asks once on each new link. After failures, it keeps asking the peer that has failed most often, until that
//! peer reaches it.

use std::collections::BTreeMap;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::LinkId;
use folkmoot_core::engine::message::Reachability;

/// The node is behind a NAT when one peer has failed this often in a row. One failure can be bad luck.
const FAILURES_MIN: u32 = 2;
/// The wait after the first failure. It doubles with each further one.
const RETRY_MS_MIN: u64 = 500;
/// The longest wait between two requests, so that an opened firewall is noticed within a minute.
const RETRY_MS_MAX: u64 = 60_000;
/// This many failures in a row take 15 to 35 s, which is longer than the usual stall of an overloaded host.
const LASTING_FAILURES: u32 = 6;
/// Lasting failures of a peer still count for this long after its link has ended. Otherwise a restart of that peer
/// could change this node's reachability, and with it the choice of voters.
const REMEMBERED_MS: u64 = 600_000;

/// Concludes whether this node is behind a NAT, from the attempts of its peers to dial it back. It also schedules the
/// requests for these attempts.
#[derive(Debug, Default)]
pub struct ReachabilityTracker {
    peers: BTreeMap<NodeId, Peer>,
    reachability: Reachability,
}

#[derive(Debug, Default)]
struct Peer {
    link: Option<LinkId>,
    /// The last time at which the peer had a link.
    seen_at: u64,
    /// The peer has answered on its current link.
    has_answered: bool,
    failures: u32,
    /// `None` during a request, and after a success.
    due_at: Option<u64>,
}

impl ReachabilityTracker {
    pub fn reachability(&self) -> Reachability {
        self.reachability
    }

    /// Takes all current links. Returns those on which to ask now.
    pub fn take_due_requests(&mut self, links: &BTreeMap<NodeId, LinkId>, now: u64) -> Vec<(NodeId, LinkId)> {
        for (id, link) in links {
            let peer = self.peers.entry(*id).or_default();
            peer.seen_at = now;
            if peer.link.replace(*link) != Some(*link) {
                peer.has_answered = false;
                peer.due_at = Some(now);
            }
        }
        self.peers.retain(|id, peer| {
            links.contains_key(id) || peer.failures >= LASTING_FAILURES && now < peer.seen_at + REMEMBERED_MS
        });
        self.conclude();
        let worst = links.keys().max_by_key(|id| self.peers.get(*id).map(|peer| peer.failures));
        let take = |(id, link): (&NodeId, &LinkId)| {
            let peer = self.peers.get_mut(id).filter(|peer| !peer.has_answered || worst == Some(id))?;
            peer.due_at.take_if(|at| *at <= now).map(|_| (*id, *link))
        };
        links.iter().filter_map(take).collect()
    }

    /// The time of the next call to [`take_due_requests`](Self::take_due_requests), if nothing else happens.
    pub fn next_due_ms(&self, now: u64) -> Option<u64> {
        self.peers.values().filter_map(|peer| peer.due_at).filter(|at| *at > now).min()
    }

    /// `reached` is `None` if the peer gave no answer. That proves nothing.
    pub fn on_answer(&mut self, id: &NodeId, link: LinkId, reached: Option<bool>, now: u64) {
        let Some(peer) = self.peers.get_mut(id).filter(|peer| peer.link == Some(link)) else { return };
        let wait = (RETRY_MS_MIN << peer.failures.min(16)).min(RETRY_MS_MAX);
        peer.due_at = (reached != Some(true)).then_some(now + wait);
        if let Some(reached) = reached {
            peer.has_answered = true;
            peer.failures = if reached { 0 } else { peer.failures + 1 };
        }
        self.conclude();
    }

    /// While answers are missing, the last conclusion stays.
    fn conclude(&mut self) {
        if self.peers.values().any(|peer| peer.failures >= FAILURES_MIN) {
            self.reachability = Reachability::BehindNat;
        } else if !self.peers.is_empty() && self.peers.values().all(|peer| peer.has_answered && peer.failures == 0) {
            self.reachability = Reachability::Reachable;
        }
    }
}
