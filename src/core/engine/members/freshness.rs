//! Tells how current this node's data is: whether it has the data of its cluster at all, whether it has caught up since
//! its start, and up to which time it has the writes of its peers.
//!
//! # Having the data
//!
//! A node that has just joined, or has lost its store, has never received the full state of its cluster, so its empty
//! state must not be mistaken for the cluster's data.
//!
//! The node that creates a cluster has the data. Every other node gets it by a catch-up from a node that has it.
//! A catch-up from another node is no proof, because that node may have lost its store too. The cluster id is no proof
//! either, because a node stores the id before it catches up.
//!
//! # Being synced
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
use crate::document::codec::encode_serde;
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::message::{HeartbeatKind, Timestamps};
use crate::engine::rows::keys::{HAS_DATA, REQUIRED_LEVEL};
use crate::engine::rows::persist::{StoreTree, WriteBatch};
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

/// A persistent flag that says whether this node has ever had the full state of its cluster, because it created the
/// cluster or caught up from a node that had the state.
#[derive(Debug)]
pub(super) struct HasDataFlag {
    /// This node has the data.
    pub is_set: bool,
    /// The value of the row [`HAS_DATA`].
    stored: Option<bool>,
}

impl HasDataFlag {
    /// The row is missing in a new store.
    pub fn load(stored: Option<bool>) -> Self {
        Self { is_set: stored.unwrap_or(false), stored }
    }
}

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
    /// True if this node has had the whole state of its cluster at some time. The state may be old. The result stays
    /// true for as long as the store exists.
    pub fn has_data(&self) -> bool {
        self.membership.has_data()
    }

    /// True if this node has the data, and has met another member since its start or is the only member. Until then,
    /// the node may lack acknowledged writes, because its disk may have been restored from a copy.
    ///
    /// An ephemeral member counts only until it has had the time to answer. It has often ended together with this node.
    pub fn has_caught_up(&self) -> bool {
        let has_waited = self.membership.wake_detector.woke_ms.is_none();
        let has_ended =
            |id: &NodeId| has_waited && self.members().is_ephemeral(id) && self.liveness(id) == Liveness::Down;
        let alone = || self.members().present().all(|id| id == self.own.id.node || has_ended(&id));
        self.membership.cluster().is_some() && self.has_data() && (self.membership.has_synced || alone())
    }

    /// True if this node has no link, although it has had the time to dial since its start or its last freeze.
    pub(in crate::engine) fn is_without_links(&self) -> bool {
        let WakeDetector { ticked_ms, woke_ms } = &self.membership.wake_detector;
        woke_ms.is_none_or(|woke_ms| *ticked_ms >= woke_ms + DIAL_MS) && self.peers.established_ids().next().is_none()
    }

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

    /// How old the data of this node may be, in ms. With a quorum, this is the time since [`Self::synced_until`]. Without
    /// one, it is the time since this node last had all writes of one of the members that it cannot reach. `None` if the
    /// node has not caught up since it started or froze.
    pub fn lag_ms(&self, now: Now) -> Option<u64> {
        let mut synced_ms = self.synced_until(now)?.mono_ms();
        if !self.has_quorum() && !self.unreachable().is_empty() {
            let lost = self.unreachable().iter().filter_map(|node| self.peers.get(node));
            synced_ms = synced_ms.min(lost.map(|peer| peer.synced_ms).max().filter(|ms| *ms > 0)?);
        }
        Some(now.mono_ms().saturating_sub(synced_ms))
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

    /// True if this node is [synced](Self::synced_until) up to a moment ago. A timer that takes over must check this.
    pub fn is_up_to_date(&self, now: Now) -> bool {
        self.synced_until(now).is_some_and(|synced| now.mono_ms() <= synced.mono_ms() + UP_TO_DATE_MS)
    }

    /// True if this node is [up to date](Self::is_up_to_date) and reaches a quorum. Both sides of a partition soon
    /// count as up to date, so check this instead if only one side may act.
    pub fn is_up_to_date_with_quorum(&self, now: Now) -> bool {
        self.has_quorum() && self.is_up_to_date(now)
    }

    /// True if this node, which started or woke at `woke_ms`, has synced with every peer that is worth waiting for.
    fn has_synced_since_waking(&self, woke_ms: u64, now: Now) -> bool {
        if self.peers_in_contact(now).any(|peer| peer.synced_ms < woke_ms) {
            return false;
        }
        // The other members may be down, so wait only a limited time for their links.
        let is_alone = self.peers_in_contact(now).next().is_none();
        let wait_ms = if is_alone { ALONE_MS } else { DIAL_MS };
        if now.mono_ms() >= woke_ms + wait_ms {
            return true;
        }
        // There is no need to wait if no link is missing.
        self.wanted_links().iter().all(|node| self.peers.get(node).is_some_and(|peer| peer.synced_ms >= woke_ms))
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
    /// See [`MembershipView::has_data`].
    pub fn has_data(&self) -> bool {
        self.data.is_set
    }

    /// True if this node has the data, and has caught up with another member since its start. Unlike
    /// [`MembershipView::has_caught_up`], it makes no exception for a node that is alone.
    pub fn has_current_data(&self) -> bool {
        self.has_data() && self.has_synced
    }

    /// Call this when this node has all ops of a peer. `brings_data`: a catch-up has brought the data of the cluster.
    pub fn on_synced(&mut self, brings_data: bool) {
        self.has_synced = true;
        self.data.is_set |= brings_data;
    }

    /// Adds the rows of the flag and of the required feature level, if they have changed.
    pub fn take_rows(&mut self, rows: &mut WriteBatch) {
        if self.data.stored.replace(self.has_data()) != Some(self.has_data()) {
            rows.put(StoreTree::Quarantine, HAS_DATA, vec![u8::from(self.has_data())]);
        }
        if let Some(level) = self.members.gate.take_unstored() {
            rows.put(StoreTree::Quarantine, REQUIRED_LEVEL, encode_serde(&level));
        }
    }

    /// Adds all rows, for a rewrite of the store.
    pub fn add_all_rows(&self, rows: &mut WriteBatch) {
        rows.put(StoreTree::Quarantine, HAS_DATA, vec![u8::from(self.has_data())]);
        rows.put(StoreTree::Quarantine, REQUIRED_LEVEL, encode_serde(&self.members.required_level()));
    }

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
        for (_, peer) in cx.peers.iter_mut() {
            peer.finish_syncing(cx.state.clock());
        }
        let Some(woke_ms) = self.wake_detector.woke_ms else { return };
        if self.view(cx).has_synced_since_waking(woke_ms, cx.now) {
            self.wake_detector.woke_ms = None;
        }
    }
}

impl Peer {
    /// True if this node has all ops that the linked peer had stored at some moment after `at_ms`, which is a time of
    /// this node's monotonic clock. So no wall clock matters. Ops that a fence keeps out count as missing.
    pub fn is_synced_after(&self, at_ms: u64) -> bool {
        self.synced_ms > at_ms && self.established().is_some_and(|link| link.beyond_fence.is_empty())
    }

    /// Call this after the report of the same heartbeat. `own` is this node's clock.
    pub(in crate::engine) fn on_timestamps(&mut self, times: Timestamps, beat: HeartbeatKind, own: &Clock, now: Now) {
        self.finish_syncing(own);
        let Peer { link: Some(link), durable, synced_ms, .. } = self else { return };
        link.echo_ms = link.echo_ms.max(times.sent_ms);
        link.answered_ms = link.answered_ms.max(times.echo_ms);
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
