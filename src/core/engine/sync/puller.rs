//! Decides when this node runs a catch-up (an anti-entropy session that fetches what it lacks), and from which peer. It
//! also retries sessions that stall, and switches from a slow peer to another one.

use std::collections::{BTreeMap, BTreeSet};

use super::flow_control::CatchUpProgress;
use super::joining::Join;
use super::large::PartialCells;
use super::pull::{Pull, PullPhase, PullPurpose};
use super::reuse::{KeptCells, ReuseProgress};
use crate::clock::{Incarnation, NodeId};
use crate::engine::context::LinkContext;
use crate::engine::fingerprint::ShardSet;
use crate::engine::members::peer::Peer;
use crate::engine::message::Message;
use crate::engine::state::join::RepairMode;
use crate::engine::{Limits, Mutant, Now};

/// The delay before a retry, if a peer refused a session or stopped answering.
const RETRY_MS: u64 = 500;
/// Each stall multiplies the time limit of a peer by this factor. On a slow link, an answer waits behind earlier data.
/// With a fixed limit, each new session would only add more such data, and none would ever end.
const STALL_FACTOR: u64 = 4;
/// By default, the longest time limit is 192 s.
const STALLS_MAX: u32 = 3;
/// A slow session runs this long before a waiting peer gets a turn, in ms. The time doubles with each slow peer,
/// because the slow link is then more likely this node's own.
const TRIAL_MS: u64 = 5_000;
/// The same if parked batches wait for the other peer, in ms.
const URGENT_TRIAL_MS: u64 = 250;
/// Above this speed, another peer would hardly be faster.
const FAST_BYTES_PER_S: u64 = 4 << 20;
/// The pause after a catch-up that was too large. Each attempt transfers as much as the memory holds.
const TOO_LARGE_PAUSE_MS: u64 = 600_000;

/// Schedules the catch-ups and repairs of this node. Only one session runs at a time, and the others wait.
#[derive(Debug)]
pub struct Puller {
    wanted: BTreeSet<NodeId>,
    /// The wanted peer that has what parked batches wait for. It comes before the others.
    urgent: Option<NodeId>,
    /// The time of the next attempt for each peer that refused a session or stopped answering.
    retries_ms: BTreeMap<NodeId, u64>,
    /// The number of stalled sessions of each peer, since its link came up or a session with it was fast.
    stalls: BTreeMap<NodeId, u32>,
    /// The next repair.
    repair: Option<(NodeId, ShardSet, RepairMode)>,
    pub(super) current: Option<Pull>,
    /// The catch-up that is being joined. No session starts meanwhile.
    pub(super) join: Option<Join>,
    /// True from the arrival of a chunk until [`Puller::finish_if_complete`] has looked at it.
    pub(super) has_new_chunk: bool,
    pub(super) kept: KeptCells,
    pub(super) unfinished: PartialCells,
    /// The number of symbols that were wasted on comparisons of states that broke off. It is reset when a catch-up that
    /// covers the whole state ends.
    pub(super) lost_symbols: usize,
    /// The speed, in bytes per second, of each peer whose session was abandoned for being too slow. It is kept until
    /// the long catch-up has ended.
    slow: BTreeMap<NodeId, u64>,
    pub(super) next_session: u64,
    too_large_bytes: Option<u64>,
    /// No session starts before this time.
    pub(super) paused_until_ms: u64,
    /// True from the end of a join until the batches that have waited for it are applied. No session starts meanwhile,
    /// because it would fetch their ops again.
    pub(super) awaits_parked: bool,
}

impl Puller {
    pub fn new(incarnation: &Incarnation) -> Self {
        let (seed, _) = incarnation.0.split_first_chunk().unwrap_or((&[0; 8], &[]));
        Self {
            wanted: BTreeSet::new(),
            urgent: None,
            retries_ms: BTreeMap::new(),
            stalls: BTreeMap::new(),
            repair: None,
            current: None,
            join: None,
            has_new_chunk: false,
            kept: KeptCells::default(),
            unfinished: PartialCells::default(),
            lost_symbols: 0,
            slow: BTreeMap::new(),
            next_session: u64::from_le_bytes(*seed),
            too_large_bytes: None,
            paused_until_ms: 0,
            awaits_parked: false,
        }
    }

    /// Returns the peer of the current session, and the number of bytes staged so far.
    pub fn current(&self) -> Option<(NodeId, usize)> {
        self.current.as_ref().map(|pull| (pull.peer, pull.bytes())).or(self.join.as_ref().map(Join::source))
    }

    /// The peer and the number of the current session.
    #[cfg(test)]
    pub(in crate::engine) fn session(&self) -> Option<(NodeId, u64)> {
        self.current.as_ref().map(|pull| (pull.peer, pull.session))
    }

    /// `None` if no catch-up is running, and none has broken off.
    pub fn progress(&self, now: Now) -> Option<CatchUpProgress> {
        if let Some(join) = &self.join {
            return Some(join.progress());
        }
        let kept = self.kept.cells.bytes() as u64;
        let waiting =
            CatchUpProgress { peer: None, received_bytes: kept, left_bytes: None, left_ms: None, joined_cells: None };
        let Some(pull) = &self.current else { return (kept > 0).then_some(waiting) };
        let peer = pull.link.map(|_| pull.peer);
        let PullPhase::Receiving(arrived) = pull.phase else {
            return Some(CatchUpProgress { peer, received_bytes: kept + pull.reused.bytes() as u64, ..waiting });
        };
        let ms = |bytes: u64| bytes.saturating_mul(1_000).checked_div(arrived.bytes_per_s(now.mono_ms()));
        let left_ms = peer.and(pull.left_bytes).and_then(ms);
        let received_bytes = pull.bytes() as u64;
        Some(CatchUpProgress { peer, received_bytes, left_bytes: pull.left_bytes, left_ms, ..waiting })
    }

    /// The estimated size of a catch-up that has exceeded [`Limits::staged_bytes`], until a later one succeeds.
    pub fn too_large_bytes(&self) -> Option<u64> {
        self.too_large_bytes
    }

    /// A peer counts as fast until it was slow.
    fn bytes_per_s(&self, peer: &NodeId) -> u64 {
        self.slow.get(peer).copied().unwrap_or(u64::MAX)
    }

    /// Call this when a chunk has arrived. Returns true if the session must give way to a peer that may be faster.
    pub(super) fn should_switch_peer(&mut self, now: Now) -> bool {
        let Some(Pull { peer, purpose: PullPurpose::CatchUp, phase: PullPhase::Receiving(arrived), .. }) = self.current
        else {
            return false;
        };
        let trial_ms = TRIAL_MS << self.slow.len().min(16);
        let rate = arrived.bytes_per_s(now.mono_ms());
        let gives_way = now.mono_ms() >= arrived.since_ms + trial_ms
            && rate < FAST_BYTES_PER_S
            && self.progress(now).is_some_and(|progress| progress.left_ms > Some(2 * trial_ms))
            && self.wanted.iter().any(|other| *other != peer && self.bytes_per_s(other) / 2 > rate);
        if gives_way {
            self.slow.insert(peer, rate);
            self.wanted.insert(peer);
        }
        gives_way
    }

    /// The link of `peer` is busy. The answer may wait behind other data, or a large cell may be on its way.
    pub(super) fn extend_timeout_for_backlog(&mut self, peer: NodeId, has_data: bool, now: Now) {
        let Some(pull) = self.current.as_mut().filter(|pull| pull.peer == peer) else { return };
        // A member does not queue behind the batches of one peer while it needs something from another.
        if pull.start.is_some() || !has_data || self.wanted.iter().all(|other| *other == peer) {
            pull.touched_ms = now.mono_ms();
        }
    }

    pub(super) fn on_finished(&mut self, peer: NodeId, was_fast: bool) {
        self.too_large_bytes = None;
        if was_fast {
            self.stalls.remove(&peer);
        }
        if self.kept.cells.len() == 0 {
            self.slow.clear();
        }
    }

    /// False if there is neither a session nor a join, or if the session waits for its link.
    pub(in crate::engine) fn is_running(&self) -> bool {
        self.join.is_some() || self.current.as_ref().is_some_and(|pull| pull.link.is_some())
    }

    /// True if no catch-up runs or waits for its start.
    pub(super) fn is_idle(&self) -> bool {
        !self.is_running() && !self.awaits_parked && self.wanted.is_empty()
    }

    /// The factor for the time limit of a session with `peer`. A slow peer must not hold up a faster one.
    fn stall_factor(&self, peer: &NodeId) -> u64 {
        let peers = self.wanted.iter().chain(self.repair.iter().map(|(peer, ..)| peer)).chain([peer]);
        STALL_FACTOR.pow(peers.map(|peer| self.stalls.get(peer).copied().unwrap_or(0)).min().unwrap_or(0))
    }

    /// The next session to start. A repair comes first, because there is at most one, and it is small.
    pub(super) fn take_next_session(&mut self, cx: &LinkContext<'_>) -> Option<(NodeId, PullPurpose)> {
        if let Some((peer, shards, how)) = self.repair.take() {
            return Some((peer, PullPurpose::Repair(shards, how)));
        }
        let urgent = self.urgent.take().filter(|peer| self.wanted.contains(peer));
        // If many nodes have missed the ops of many others, each should fetch different ones, and then pass them on.
        let rank = |id: &NodeId| {
            let ahead = |peer: &Peer| peer.durable.above(cx.state.clock()).count();
            (
                self.bytes_per_s(id),
                cx.peers.get(id).map(ahead),
                cx.peers.established(id).map(|link| link.probing.position),
            )
        };
        let best = urgent.or_else(|| self.wanted.iter().copied().max_by_key(rank))?;
        self.wanted.take(&best).map(|peer| (peer, PullPurpose::CatchUp))
    }

    /// True if a repair is waiting or running.
    pub(super) fn is_repairing(&self) -> bool {
        self.repair.is_some()
            || self.current.as_ref().is_some_and(|pull| pull.purpose != PullPurpose::CatchUp && pull.link.is_some())
    }
}

impl Puller {
    /// Catches up with `peer` as soon as no other session runs.
    pub(super) fn queue_pull(&mut self, peer: NodeId, cx: &mut LinkContext<'_>) {
        // If the link of an earlier request went down, that request gets no answer. So it does not count here.
        let asked = |pull: &Pull| pull.peer == peer && pull.start.is_none() && pull.link.is_some();
        let asked_already = self.current.as_ref().is_some_and(asked);
        if !asked_already {
            self.wanted.insert(peer);
            self.start_pull(cx);
        }
    }

    /// Starts a catch-up with `peer` now. A catch-up with a slow peer gives way, because that one host would hold up the
    /// writes of all others. Returns false if the running session goes on.
    pub(super) fn pull_at_once(&mut self, peer: NodeId, cx: &mut LinkContext<'_>) -> bool {
        if self.is_running() {
            let Some(pull) = self.current.as_ref().filter(|pull| self.should_give_way(pull, &peer, cx)) else {
                return false;
            };
            // If that peer still has more afterwards, its reports say so.
            self.slow.insert(pull.peer, pull.bytes_per_s(cx.now));
            self.abandon_pull(cx);
        }
        self.urgent = Some(peer);
        self.queue_pull(peer, cx);
        true
    }

    fn should_give_way(&self, pull: &Pull, to: &NodeId, cx: &LinkContext<'_>) -> bool {
        if pull.purpose != PullPurpose::CatchUp || pull.peer == *to || cx.peers.is_slow(to, cx.now) {
            return false;
        }
        // Earlier stalls have raised the time limit of this session, but they are no reason to let these batches wait.
        let has_stalled = cx.now.mono_ms() >= pull.touched_ms + cx.config.limits.session_stall_ms;
        let has_had_trial = cx.now.mono_ms() >= pull.started_ms + (URGENT_TRIAL_MS << self.slow.len().min(16));
        let may_be_faster = !self.slow.contains_key(to) && !self.is_own_link_slow(pull.bytes_per_s(cx.now));
        has_stalled || has_had_trial && cx.peers.is_slow(&pull.peer, cx.now) && may_be_faster
    }

    /// True if an earlier peer was about as slow as this. A third one would then hardly be faster.
    fn is_own_link_slow(&self, bytes_per_s: u64) -> bool {
        self.slow.values().any(|earlier| *earlier < 2 * bytes_per_s && bytes_per_s < 2 * *earlier)
    }

    /// Repairs some shards from the state of `peer`, as soon as no other session runs.
    pub(super) fn queue_repair(&mut self, peer: NodeId, shards: ShardSet, how: RepairMode, cx: &mut LinkContext<'_>) {
        self.repair = Some((peer, shards, how));
        self.start_pull(cx);
    }

    /// Ends the current session before its last chunk, and keeps its cells for the next one.
    pub(super) fn abandon_pull(&mut self, cx: &mut LinkContext<'_>) {
        let Some(mut pull) = self.current.take() else { return };
        if pull.link.is_some() {
            cx.out.statistics.pulls_broken += 1;
            cx.send(pull.peer, &Message::SyncCancel { session: pull.session });
        }
        if let (PullPurpose::CatchUp, PullPhase::Reconciling(own)) = (&pull.purpose, &pull.phase) {
            self.lost_symbols += own.decoder.symbols_received();
        }
        if let PullPhase::Reusing(ReuseProgress::Sorting { .. }) = pull.phase {
            pull.reused.append(std::mem::take(&mut self.kept.cells));
        }
        if pull.purpose == PullPurpose::CatchUp && !cx.config.planted(Mutant::ProgressDropped) {
            self.kept.replace_if_better(pull.staged.merge(pull.reused), cx.now);
        }
    }

    /// Ends the current session, and frees its cells. The link stays, because the peer has done nothing wrong.
    pub(super) fn on_pull_too_large(&mut self, peer: NodeId, bytes: u64, cx: &mut LinkContext<'_>) {
        self.abandon_pull(cx);
        self.kept = KeptCells::default();
        self.unfinished = PartialCells::default();
        self.wanted.insert(peer);
        self.too_large_bytes = Some(bytes);
        self.paused_until_ms = cx.now.mono_ms() + TOO_LARGE_PAUSE_MS;
    }

    /// Called when the peer ends a session. If the catch-up had started, this node asks again at once. If it had not
    /// started, the peer is busy, so this node asks again later.
    pub(super) fn on_sync_gone(&mut self, peer: NodeId, session: u64, cx: &mut LinkContext<'_>) {
        if let Some(started) = self.pull_mut(peer, session).map(|pull| pull.start.is_some()) {
            let is_repair = self.current.as_ref().is_some_and(|pull| pull.purpose != PullPurpose::CatchUp);
            self.abandon_pull(cx);
            if is_repair {
                // The next self-check finds the remaining differences.
            } else if started {
                self.wanted.insert(peer);
            } else if !cx.fences.is_fenced(cx.state.replica_table(), &peer) {
                self.retries_ms.insert(peer, cx.now.mono_ms() + RETRY_MS);
            }
            self.start_pull(cx);
        }
    }

    /// The link broke. Its session waits until the peer comes back.
    pub(super) fn suspend_pull(&mut self, peer: NodeId, cx: &mut LinkContext<'_>) {
        self.wanted.remove(&peer);
        self.retries_ms.remove(&peer);
        self.stalls.remove(&peer);
        if let Some(pull) = self.current.as_mut().filter(|pull| pull.peer == peer) {
            pull.link = None;
            cx.out.statistics.pulls_broken += 1;
            self.start_pull(cx);
        }
    }

    /// Ends a session that stalled or waited too long for its link. Also starts the retries that are due.
    pub(super) fn check_pulls(&mut self, cx: &mut LinkContext<'_>) {
        if let Some(pull) = &self.current {
            let Limits { session_stall_ms, session_resume_ms, .. } = cx.config.limits;
            let round_trip_ms =
                cx.peers.established(&pull.peer).map_or(0, |link| link.probing.expected_round_trip_ms());
            let stall_ms = session_stall_ms * self.stall_factor(&pull.peer) + 3 * round_trip_ms;
            let patience_ms = if pull.link.is_some() { stall_ms } else { session_resume_ms };
            if cx.now.mono_ms() >= pull.touched_ms + patience_ms {
                if pull.link.is_some() {
                    let stalls = self.stalls.entry(pull.peer).or_insert(0);
                    *stalls = (*stalls + 1).min(STALLS_MAX);
                }
                if pull.purpose == PullPurpose::CatchUp {
                    // Ask the other peers first. Otherwise a peer that never answers could block all catch-ups.
                    self.wanted.remove(&pull.peer);
                    self.retries_ms.insert(pull.peer, cx.now.mono_ms() + RETRY_MS);
                }
                self.abandon_pull(cx);
            }
        } else {
            self.kept.expire(cx.now);
            self.unfinished.expire(cx.now);
        }
        let due: Vec<NodeId> =
            self.retries_ms.iter().filter(|(_, at)| **at <= cx.now.mono_ms()).map(|(peer, _)| *peer).collect();
        for peer in due {
            self.retries_ms.remove(&peer);
            self.wanted.insert(peer);
        }
        self.start_pull(cx);
    }
}
