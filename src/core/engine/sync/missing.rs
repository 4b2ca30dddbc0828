//! Decides when to start a catch-up for ops that a peer has reported and this node lacks. Such ops may be lost, or only
//! late.
//!
//! A report is a control message, so it overtakes the batches that are queued on a busy link. A catch-up that started
//! too early would send their ops a second time.

use super::puller::Puller;
use crate::clock::{Dot, NodeId};
use crate::engine::context::LinkContext;
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::members::peer::Peer;
use crate::engine::{LinkId, Mutant};

/// A link counts as busy for this long after its last backlog, in ms. That covers a lost packet on a slow link.
const BUSY_MS: u64 = 2_000;
/// The time to wait for ops of a third node that a busy link may forward, in ms.
const FORWARDED_MS: u64 = 30_000;

impl Puller {
    pub(super) fn on_backlog(&mut self, peer: NodeId, link: LinkId, cx: &mut LinkContext<'_>) {
        let Some(record) = cx.peers.get_mut(&peer) else { return };
        let Some(link) = record.link.as_mut().filter(|open| open.id == link) else { return };
        link.backlog_until_ms = cx.now.mono_ms() + BUSY_MS;
        record.on_message(cx.now);
        if record.established().is_none() {
            return;
        }
        // If a link suddenly gets slower, heartbeats wait behind the data that is already in the network.
        if cx.now.mono_ms() > record.detector.last_heartbeat_ms() + HEARTBEAT_MS {
            record.detector.on_heartbeat(cx.now.mono_ms());
        }
        self.extend_timeout_for_backlog(peer, cx.membership.has_data(), cx.now);
    }

    /// Pulls ops that a peer reported a second ago, unless they are on their way.
    pub(super) fn pull_missing(&mut self, cx: &mut LinkContext<'_>) {
        if cx.config.planted(Mutant::NeverAskedAgain) {
            return;
        }
        let is_busy = |peer: &Peer| peer.established().is_some_and(|link| link.is_busy(cx.now));
        let mut expected = cx.state.clock().clone();
        for author in cx.peers.values().filter(|peer| is_busy(peer)).filter_map(|peer| peer.replica) {
            cx.state.replica_table().slot(&author).into_iter().for_each(|slot| expected.set(slot, Dot::SEQ_MAX));
        }
        let mut wanted = Vec::new();
        for (id, peer) in cx.peers.iter_mut() {
            let Some((since_ms, mark)) = &peer.missing else { continue };
            let wait_ms = if cx.membership.tree().is_some() && is_busy(peer) {
                FORWARDED_MS
            } else {
                cx.config.limits.missing_ms
            };
            // If expected ops do not come, the next heartbeat of the peer marks them again.
            if expected.covers_all(mark) {
                peer.missing = None;
            } else if cx.now.mono_ms() >= since_ms + wait_ms {
                peer.missing = None;
                wanted.push(*id);
            }
        }
        for peer in wanted {
            self.queue_pull(peer, cx);
        }
    }
}
