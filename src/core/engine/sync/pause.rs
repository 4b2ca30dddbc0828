//! Pauses the gossip to this node while a long catch-up needs its link.
//!
//! A node that has missed ops can only park the live batches that follow them. If it must drop some, or if a gap is
//! left, the next catch-up brings their ops a second time. A link that is over half full would then never catch up.
//!
//! So the node asks the senders to pause, and fetches the new ops in *rounds*: one catch-up after the other. Each op
//! crosses the link once, and each round is shorter than the one before, as long as the link carries more than the
//! cluster writes. After a short round, the gossip resumes, and a last catch-up closes the gap to the live batches.

use super::puller::Puller;
use crate::clock::NodeId;
use crate::engine::Now;
use crate::engine::context::LinkContext;
use crate::engine::message::{Message, PROTOCOL_OF_0_6};

/// A catch-up, or the wait of a batch, is short if it takes less than this, in ms.
const SHORT_MS: u64 = 1_000;
/// Live batches crowd a link if the catch-up gets at most this many bytes for each of theirs. Fewer do no harm, even if
/// they cross the link twice.
const CROWDED_RATIO: u64 = 4;
/// The last catch-up begins this long after the senders have heard of the resumption, in ms. Its snapshot must have all
/// ops that they have left out, and these may first have to reach the peer that serves it.
const OVERLAP_MS: u64 = 200;

/// Whether this node has asked peers to pause their gossip. The links record which peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum GossipPause {
    #[default]
    Off,
    /// The current round began at `since_ms`, and the one before took `previous_ms`.
    Rounds { since_ms: u64, previous_ms: u64 },
    /// The last catch-up shares the link with the live batches. On a nearly full link it is long, but must not begin
    /// another pause while these batches can be parked.
    Ending,
}

/// What a batch that cannot be applied says about the parked batches.
#[derive(Clone, Copy, Debug)]
pub(in crate::engine) enum Congestion {
    /// The batch has found no room.
    Full,
    /// The batches of its replica have waited for `waited_ms`. All parked batches have this many `bytes`.
    Waiting { waited_ms: u64, bytes: usize },
}

impl GossipPause {
    /// Asks the sender of a batch to pause, if its batches get in the way of the running catch-up.
    pub fn on_congestion(&mut self, peer: NodeId, congestion: Congestion, puller: &Puller, cx: &mut LinkContext<'_>) {
        if !self.is_in_the_way(congestion, puller, cx.now) {
            return;
        }
        let Some(link) = cx.peers.link_mut(&peer) else { return };
        if link.is_paused_by_us || link.protocol < PROTOCOL_OF_0_6 {
            return;
        }
        link.is_paused_by_us = true;
        cx.send(peer, &Message::PauseGossip(true));
        if !matches!(self, Self::Rounds { .. }) {
            *self = Self::Rounds { since_ms: cx.now.mono_ms(), previous_ms: u64::MAX };
        }
    }

    fn is_in_the_way(&self, congestion: Congestion, puller: &Puller, now: Now) -> bool {
        let Some(pull) = puller.current.as_ref().filter(|pull| pull.link.is_some()) else { return false };
        match congestion {
            Congestion::Full => now.mono_ms() >= pull.started_ms + SHORT_MS,
            Congestion::Waiting { waited_ms, .. } if waited_ms < SHORT_MS || *self == Self::Ending => false,
            Congestion::Waiting { bytes, .. } => puller.progress(now).is_some_and(|progress| {
                progress.left_ms > Some(2 * SHORT_MS) && progress.received_bytes <= CROWDED_RATIO * bytes as u64
            }),
        }
    }

    /// A catch-up from `peer` has ended. Queues the next round, or resumes the gossip.
    pub fn on_caught_up(&mut self, peer: NodeId, puller: &mut Puller, cx: &mut LinkContext<'_>) {
        let Self::Rounds { since_ms, previous_ms } = *self else { return };
        let took_ms = cx.now.mono_ms().saturating_sub(since_ms);
        // On a far link, the round trips alone can keep the rounds from becoming short.
        if took_ms < SHORT_MS || took_ms >= previous_ms {
            self.resume(puller, cx);
        } else {
            *self = Self::Rounds { since_ms: cx.now.mono_ms(), previous_ms: took_ms };
        }
        puller.queue_pull(peer, cx);
    }

    /// No pause outlasts the catch-ups, however they have ended.
    pub fn on_tick(&mut self, puller: &mut Puller, cx: &mut LinkContext<'_>) {
        match self {
            Self::Rounds { .. } if !puller.is_running() && !puller.awaits_parked => self.resume(puller, cx),
            Self::Ending if puller.is_idle() => *self = Self::Off,
            _ => {}
        }
    }

    fn resume(&mut self, puller: &mut Puller, cx: &mut LinkContext<'_>) {
        *self = Self::Ending;
        for peer in cx.peers.linked() {
            let Some(link) = cx.peers.link_mut(&peer).filter(|link| link.is_paused_by_us) else { continue };
            link.is_paused_by_us = false;
            // A congested link has inflated this estimate.
            let round_trip_ms = link.probing.expected_round_trip_ms().min(SHORT_MS / 2);
            puller.paused_until_ms = puller.paused_until_ms.max(cx.now.mono_ms() + round_trip_ms + OVERLAP_MS);
            cx.send(peer, &Message::PauseGossip(false));
        }
    }
}
