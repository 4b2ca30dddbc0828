//! Finds the time up to which this node has received the writes of its peers, so that timeouts do not act on stale
//! data.
//!
//! A timer that deletes data or takes over work does so because no renewal has arrived. But the renewal may wait in a
//! socket, because this node was frozen or its link is slow. Old heartbeats wait there too, so their arrival proves
//! nothing.
//!
//! So each heartbeat carries the sender's monotonic time, and repeats the last time that it got from the receiver, like
//! a TCP timestamp (RFC 7323, section 3). When this node has all ops that a heartbeat reports, it is *synced* with the
//! peer up to the repeated time.
//!
//! A [quiet](super::probes) peer sends no regular heartbeats, so most such peers were last heard many seconds ago. The
//! few that answered a probe most recently therefore stand in for all of them. That is enough to see that a timer is
//! due. Before a timer deletes, the node asks all peers.

use super::membership::MembershipContext;
use super::peer::Peer;
use super::probes::CLOSE_MS;
use super::{Membership, MembershipView};
use crate::clock::{Clock, NodeId};
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::message::{HeartbeatKind, Timestamps};
use crate::engine::{Liveness, Mutant, Now};

/// A longer pause between two ticks means that the process was frozen, in ms.
const FROZEN_MS: u64 = 2_000;
/// A peer that has sent nothing for this long is cut off, and not just slow, in ms.
const SILENT_MS: u64 = 5_000;
/// After a start or a freeze, the node waits this long for its missing links, in ms. It dials once a second.
const DIAL_MS: u64 = 2_000;
/// After a start or a freeze, a node without any link waits this long. Then it goes on alone, in ms.
const ALONE_MS: u64 = 10_000;
/// A node is up to date if it is synced up to this long ago, in ms. On a good link, that is three heartbeats at most.
const UP_TO_DATE_MS: u64 = 3_000;

/// Detects that this process has just started, or has woken from a freeze (a long gap between two ticks). Its data may
/// then be stale, so timers must not act until it has synced with its peers.
#[derive(Debug)]
pub(super) struct WakeDetector {
    ticked_ms: u64,
    /// The time of the start or of the end of a freeze, until the node has synced with all peers that it hears.
    pub woke_ms: Option<u64>,
}

impl WakeDetector {
    pub fn new(now: Now) -> Self {
        Self { ticked_ms: now.mono_ms(), woke_ms: Some(now.mono_ms()) }
    }

    fn was_frozen(&self, now: Now) -> bool {
        now.mono_ms() > self.ticked_ms + FROZEN_MS
    }
}

impl<'a> MembershipView<'a> {
    /// The latest time up to which this node has the writes of at least half of the peers that it hears. A timer that
    /// deletes or expires must measure ages at this time. So one slow peer stops no timer here, and both sides of a
    /// partition go on. `None` after a start or a freeze, until the node has caught up.
    pub fn synced_until(&self, now: Now) -> Option<Now> {
        let has_answered = |id: &NodeId| self.membership.prober.answered.iter().any(|(node, _)| node == id);
        let counts = |id: &NodeId| has_answered(id) || self.config.planted(Mutant::OldAnswersCount);
        let heard =
            self.peers.iter().filter(|(id, peer)| self.is_in_contact(peer, now) && (!peer.is_quiet() || counts(id)));
        self.synced_with_until(heard.map(|(_, peer)| peer), now)
    }

    /// Like [`Self::synced_until`], but all quiet peers count. The time is old, unless
    /// [`Replica::probe_all_links`](crate::engine::Replica::probe_all_links) has just asked them.
    pub fn synced_with_all_until(&self, now: Now) -> Option<Now> {
        let counts = |peer: &&Peer| self.is_in_contact(peer, now) || peer.is_quiet() && peer.liveness != Liveness::Down;
        self.synced_with_until(self.peers.values().filter(counts), now)
    }

    fn synced_with_until(&self, peers: impl Iterator<Item = &'a Peer>, now: Now) -> Option<Now> {
        let is_alone = self.membership.members.present().all(|node| node == self.own.id.node);
        if is_alone || self.config.planted(Mutant::StaleTimers) {
            return Some(now);
        }
        if self.membership.wake_detector.woke_ms.is_some() || self.membership.wake_detector.was_frozen(now) {
            return None;
        }
        let mut times: Vec<u64> = peers.map(|peer| peer.synced_ms).collect();
        times.sort_unstable();
        let behind_ms = times.get(times.len() / 2).map_or(0, |synced_ms| now.mono_ms().saturating_sub(*synced_ms));
        Some(Now { wall_ms: now.wall_ms.saturating_sub(behind_ms), mono_us: now.mono_us - behind_ms * 1_000 })
    }

    /// True if this node is [synced](Self::synced) up to a moment ago. A timer that takes over must check this.
    pub fn is_up_to_date(&self, now: Now) -> bool {
        self.synced_until(now).is_some_and(|synced| now.mono_ms() <= synced.mono_ms() + UP_TO_DATE_MS)
    }

    /// True if the peer has sent something lately. After a link breaks, its peer counts while its ops are missing here.
    fn is_in_contact(&self, peer: &Peer, now: Now) -> bool {
        now.mono_ms() < peer.last_message_ms + SILENT_MS
            && (peer.established().is_some() || !self.state.clock().covers_all(&peer.durable))
    }

    fn peers_in_contact(self, now: Now) -> impl Iterator<Item = &'a Peer> {
        self.peers.values().filter(move |peer| self.is_in_contact(peer, now))
    }
}

impl Membership {
    /// Call this on every tick, to notice a freeze. If the freeze was so long that the peers have closed their links,
    /// returns the time of its start, in ms.
    pub fn on_tick(&mut self, cx: &mut MembershipContext<'_>) -> Option<u64> {
        if self.wake_detector.was_frozen(cx.now) {
            self.wake_detector.woke_ms = Some(cx.now.mono_ms());
        }
        if cx.now.mono_ms() > self.wake_detector.ticked_ms + 2 * HEARTBEAT_MS {
            self.on_stall(cx);
        }
        let ticked_ms = std::mem::replace(&mut self.wake_detector.ticked_ms, cx.now.mono_ms());
        (cx.now.mono_ms() >= ticked_ms + CLOSE_MS).then_some(ticked_ms)
    }

    /// Ends the wait after a start or a freeze, once this node is synced with all peers that it hears. Half of the
    /// peers are not enough here: they may have been frozen too.
    pub fn finish_waking(&mut self, cx: &mut MembershipContext<'_>) {
        // The ops that a quiet peer has reported can arrive long before its next heartbeat.
        cx.peers.iter_mut().for_each(|(_, peer)| peer.finish_syncing(cx.state.clock()));
        let Some(woke_ms) = self.wake_detector.woke_ms else { return };
        let is_synced = |peer: &Peer| peer.synced_ms >= woke_ms;
        let wait_ms = if self.view(cx).peers_in_contact(cx.now).next().is_some() { DIAL_MS } else { ALONE_MS };
        let has_all = || self.view(cx).wanted_links().iter().all(|node| cx.peers.get(node).is_some_and(is_synced));
        if self.view(cx).peers_in_contact(cx.now).all(is_synced) && (cx.now.mono_ms() >= woke_ms + wait_ms || has_all())
        {
            self.wake_detector.woke_ms = None;
        }
    }
}

impl Peer {
    /// Call this after the report of the same heartbeat. `own` is this node's clock.
    pub(in crate::engine) fn on_timestamps(&mut self, times: Timestamps, beat: HeartbeatKind, own: &Clock, now: Now) {
        self.finish_syncing(own);
        let Peer { link: Some(link), durable, synced_ms, .. } = self else { return };
        link.echo_ms = link.echo_ms.max(times.sent_ms);
        // The first heartbeat has no echo, but it follows this node's hello.
        let at_ms = times.echo_ms.max(link.since_ms).min(now.mono_ms());
        if own.covers_all(durable) {
            *synced_ms = at_ms.max(*synced_ms);
        } else if beat != HeartbeatKind::Probe {
            // While writes go on, the latest report can always be ahead. So keep an earlier one until it is covered. A
            // probe repeats the time of the previous contact, which is too old to be worth that.
            link.syncing.get_or_insert_with(|| (at_ms, durable.clone()));
        }
    }

    fn finish_syncing(&mut self, own: &Clock) {
        let covered = self.link.as_mut().and_then(|link| link.syncing.take_if(|(_, clock)| own.covers_all(clock)));
        self.synced_ms = covered.map_or(0, |(at_ms, _)| at_ms).max(self.synced_ms);
    }
}
