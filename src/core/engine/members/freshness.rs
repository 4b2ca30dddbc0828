//! Tells timers up to which time this node has the writes of its peers.
//!
//! A timer that deletes or takes over concludes from silence: no renewal has arrived. But the renewal may wait in a
//! socket, because this node was frozen or its link is slow. Old heartbeats wait there too, so their arrival proves
//! nothing.
//!
//! So each heartbeat carries the sender's monotonic time, and repeats the last time that it got from the receiver, like
//! a TCP timestamp (RFC 7323, section 3). When this node has all ops that a heartbeat reports, it is *synced* with the
//! peer up to the repeated time.

use super::membership::Context;
use super::peer::Peer;
use super::{Membership, MembershipView};
use crate::clock::Clock;
use crate::engine::{Mutant, Now};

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

/// The times in a heartbeat, in ms of the monotonic clocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Timestamps {
    /// The sender's time.
    pub sent_ms: u64,
    /// The latest `sent_ms` that the sender has got on this link, or 0.
    pub echo_ms: u64,
}

#[derive(Debug)]
pub(super) struct Freshness {
    ticked_ms: u64,
    /// The time of the start or of the end of a freeze, until the node has synced with all peers that it hears.
    woke_ms: Option<u64>,
}

impl Freshness {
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
    pub fn synced(&self, now: Now) -> Option<Now> {
        let is_alone = self.membership.members.present().all(|node| node == self.own.id.node);
        if is_alone || self.config.planted(Mutant::StaleTimers) {
            return Some(now);
        }
        if self.membership.freshness.woke_ms.is_some() || self.membership.freshness.was_frozen(now) {
            return None;
        }
        let mut times: Vec<u64> = self.heard_peers(now).map(|peer| peer.synced_ms).collect();
        times.sort_unstable();
        let behind_ms = times.get(times.len() / 2).map_or(0, |synced_ms| now.mono_ms().saturating_sub(*synced_ms));
        Some(Now { wall_ms: now.wall_ms.saturating_sub(behind_ms), mono_us: now.mono_us - behind_ms * 1_000 })
    }

    /// True if this node is [synced](Self::synced) up to a moment ago. A timer that takes over must check this.
    pub fn is_up_to_date(&self, now: Now) -> bool {
        self.synced(now).is_some_and(|synced| now.mono_ms() <= synced.mono_ms() + UP_TO_DATE_MS)
    }

    /// The peers that have sent something lately. After a link breaks, its peer counts while its ops are missing here.
    fn heard_peers(self, now: Now) -> impl Iterator<Item = &'a Peer> {
        let heard = self.peers.values().filter(move |peer| now.mono_ms() < peer.heard_ms + SILENT_MS);
        heard.filter(move |peer| peer.established().is_some() || !self.state.clock.covers_all(&peer.durable))
    }
}

impl Membership {
    /// Call this on every tick, to notice a freeze.
    pub fn on_tick(&mut self, now: Now) {
        if self.freshness.was_frozen(now) {
            self.freshness.woke_ms = Some(now.mono_ms());
        }
        self.freshness.ticked_ms = now.mono_ms();
    }

    /// Ends the wait after a start or a freeze. Half of the peers are not enough here: they may have been frozen too.
    pub fn finish_waking(&mut self, cx: &Context<'_>) {
        let Some(woke_ms) = self.freshness.woke_ms else { return };
        let is_synced = |peer: &Peer| peer.synced_ms >= woke_ms;
        let wait_ms = if self.view(cx).heard_peers(cx.now).next().is_some() { DIAL_MS } else { ALONE_MS };
        let has_all = || self.view(cx).wanted_links().iter().all(|node| cx.peers.get(node).is_some_and(is_synced));
        if self.view(cx).heard_peers(cx.now).all(is_synced) && (cx.now.mono_ms() >= woke_ms + wait_ms || has_all()) {
            self.freshness.woke_ms = None;
        }
    }
}

impl Peer {
    /// Call this after the report of the same heartbeat. `own` is this node's clock.
    pub(in crate::engine) fn on_timestamps(&mut self, times: Timestamps, own: &Clock, now: Now) {
        let Peer { link: Some(link), durable, synced_ms, .. } = self else { return };
        link.echo_ms = link.echo_ms.max(times.sent_ms);
        // The first heartbeat has no echo, but it follows this node's hello.
        let at_ms = times.echo_ms.max(link.since_ms).min(now.mono_ms());
        let has = |clock: &Clock| own.covers_all(clock);
        // While writes go on, the latest report can always be ahead. So keep an earlier one until it is covered.
        if let Some((earlier_ms, _)) = link.syncing.take_if(|(_, clock)| has(clock)) {
            *synced_ms = earlier_ms.max(*synced_ms);
        }
        if has(durable) {
            *synced_ms = at_ms.max(*synced_ms);
        } else {
            link.syncing.get_or_insert_with(|| (at_ms, durable.clone()));
        }
    }
}
