//! Decides which links get a heartbeat, and detects failures on the links that get hardly any.
//!
//! A *steady* link has a heartbeat in each round, in both directions, and the [`detector`](super::detector) judges it.
//! The links between voters are steady. So are all links of a small cluster. All other links are *quiet*: a heartbeat
//! is a probe or its answer, as in SWIM (Das et al., 2002). So the cost of an idle member does not grow with the
//! cluster.
//!
//! - Each [`PROBE_MS`], a node probes its next link, in an order of its own.
//! - Only a probe without an answer makes a quiet link down. Any message of the peer counts as an answer.
//! - A node that loses a link sends a [`Message::Suspicion`] to its peers, unless it has heard this suspicion. Each
//!   peer then probes its own link to that member, and believes only its own probe.
//! - A node that loses a link also *sweeps*: it probes all its links once.
//! - A link is also probed if it was silent for [`SILENCE_MS`], or if a request on it gets no answer.
//! - A link rests for two round trips after each probe. Otherwise the probes would keep an overloaded cluster
//!   overloaded.
//!
//! Each heartbeat says which kind it is. So the two ends of a link need not agree on whether it is steady.

use std::collections::{BTreeSet, VecDeque};

use xxhash_rust::xxh3::xxh3_128;

use super::Membership;
use super::membership::MembershipContext;
use super::peer::{Link, Peer};
use crate::clock::{Clock, NodeId};
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::message::{HeartbeatKind, HeartbeatStatus, MemberAttributes, Message, ProcessPhase};
use crate::engine::paxos::Voters;
use crate::engine::{Liveness, Mutant, Now, Output};

/// The interval between two regular probes of a node, in ms.
pub const PROBE_MS: u64 = 1_000;
/// The time for an answer, in ms. Three round trips of the link come on top. The probe is repeated twice meanwhile.
const ANSWER_MS: u64 = 1_100;
/// A longer round trip was a pause of one of the nodes, and says nothing about the link.
const ROUND_TRIP_MS_MAX: u64 = 2_000;
/// The least time between two sweeps, in ms.
const SWEEP_PAUSE_MS: u64 = 2_000;
/// The least time between two sweeps or suspicions, in usual round trips. An overloaded node loses links all the time.
const PAUSE_ROUND_TRIPS: u64 = 10;
/// No link is silent for longer, in ms. Regular probes alone are too rare for that, because a voter has a link to each
/// member and probes only one each second. This also keeps the mappings of a NAT alive.
const SILENCE_MS: u64 = 45_000;
/// The interval at which a member probes its home voter, in ms.
const HOME_MS: u64 = 5_000;
/// The link to a peer that is down is closed after this much silence, in ms. TCP resends at longer and longer
/// intervals, so a new connection notices the end of an outage sooner.
pub(super) const CLOSE_MS: u64 = 7_000;
/// The reason for closing it.
pub const SILENT: &str = "the peer does not answer";
/// The number of answers from which a node concludes how far it is [synced](super::freshness).
const ANSWERS_KEPT: usize = 3;

/// The failure detection state of one link: whether the peer sends regular heartbeats, when this node last probed it,
/// whether an answer is outstanding, and the round-trip time.
#[derive(Debug, Default)]
pub struct ProbeState {
    /// True if the peer sends no regular heartbeats.
    pub(super) is_quiet: bool,
    /// True if the peer expects regular heartbeats.
    was_steady: bool,
    /// The time of the oldest probe that has no answer, in ms.
    pub(super) unanswered_since_ms: Option<u64>,
    /// The time of the last probe, in ms.
    probed_ms: u64,
    /// True if a probe is wanted, and waits for the end of the link's rest.
    is_due: bool,
    round_trip_ms: u64,
    /// The usual round trip of this node's latest probes on any link. It shows an overload sooner.
    usual_ms: u64,
    /// The number of rounds since a request that has no answer.
    waited_rounds: Option<u8>,
    /// True if another node has suspected the peer since its last message.
    is_suspected: bool,
    /// The place of the link in an order that differs from node to node.
    pub(in crate::engine) position: u64,
}

impl ProbeState {
    pub(super) fn new(own: &NodeId, peer: &NodeId) -> Self {
        Self { position: xxh3_128(&[own.0, peer.0].concat()) as u64, ..Self::default() }
    }

    /// The time that an answer is expected to take. It includes the time that both nodes need to get to a message.
    pub(in crate::engine) fn expected_round_trip_ms(&self) -> u64 {
        self.round_trip_ms.max(self.usual_ms)
    }

    fn has_rested(&self, now_ms: u64) -> bool {
        now_ms >= self.probed_ms + 2 * self.expected_round_trip_ms()
    }

    /// The greeting has taken this long, which is two round trips.
    pub(super) fn on_established(&mut self, took_ms: u64) {
        self.round_trip_ms = (took_ms / 2).min(ROUND_TRIP_MS_MAX);
    }

    /// Call this after a message that the peer must answer. Without an answer, a probe follows.
    pub(in crate::engine) fn expect_answer(&mut self) {
        self.waited_rounds.get_or_insert(0);
    }

    pub(super) fn on_message(&mut self) {
        self.unanswered_since_ms = None;
        self.waited_rounds = None;
        self.is_suspected = false;
    }

    pub(super) fn on_sent(&mut self, beat: HeartbeatKind, now: Now) {
        self.was_steady = beat == HeartbeatKind::Steady;
        if beat != HeartbeatKind::Answer {
            self.probed_ms = now.mono_ms();
            self.is_due = false;
            self.unanswered_since_ms.get_or_insert(now.mono_ms());
        }
    }

    /// The state of a quiet peer.
    pub(super) fn liveness(&self, now_ms: u64) -> Liveness {
        let waited_ms = self.unanswered_since_ms.map_or(0, |asked_ms| now_ms.saturating_sub(asked_ms));
        match waited_ms.saturating_sub(3 * self.expected_round_trip_ms()) {
            ANSWER_MS.. => Liveness::Down,
            late_ms if late_ms >= ANSWER_MS / 2 => Liveness::Suspect,
            _ => Liveness::Alive,
        }
    }
}

/// Schedules this node's SWIM-style probes across all its links: which link is probed next, when all links are probed
/// at once (a *sweep*), and which suspected members must be reported to the peers.
#[derive(Debug, Default)]
pub(super) struct Prober {
    /// The time and the place of the next regular probe.
    due_ms: u64,
    next_position: u64,
    is_sweep_due: bool,
    next_sweep_ms: u64,
    /// The lost members that the peers have not been told of.
    suspects: BTreeSet<NodeId>,
    next_suspicion_ms: u64,
    /// The peers that have answered last, and the time that each took, in ms.
    pub answered: VecDeque<(NodeId, u64)>,
    /// The voter that gets the metrics of this host. `None` if this node is a voter, or reaches none.
    pub home: Option<NodeId>,
    /// The state that this node last sent to all its peers.
    announced: Option<(u64, bool, MemberAttributes, bool, ProcessPhase)>,
    /// The last time at which this process stalled, in ms.
    stalled_ms: u64,
}

impl Prober {
    /// The median of the last answers, so that one slow peer does not count.
    fn usual_ms(&self) -> u64 {
        let mut times: [u64; ANSWERS_KEPT] = std::array::from_fn(|n| self.answered.get(n).map_or(0, |(_, ms)| *ms));
        times.sort_unstable();
        times[ANSWERS_KEPT / 2]
    }
}

impl Peer {
    /// True if the peer has a link on which it sends no regular heartbeats.
    pub fn is_quiet(&self) -> bool {
        self.established().is_some_and(|link| link.probing.is_quiet)
    }

    /// True if this quiet peer needs a probe now. `woke_ms` is set while this node syncs after a start or a freeze.
    fn needs_probe(&self, woke_ms: Option<u64>, now_ms: u64) -> bool {
        let Some(Link { probing, syncing, .. }) = &self.link else { return false };
        if !probing.has_rested(now_ms) {
            return false;
        }
        if probing.is_due {
            return true;
        }
        // Only a probe can tell whether a quiet peer is down.
        let is_unanswered = probing.unanswered_since_ms.is_some() || probing.waited_rounds > Some(1);
        if is_unanswered || self.liveness != Liveness::Alive || now_ms >= self.last_message_ms + SILENCE_MS {
            return true;
        }
        // A node that wakes needs a report from the peer. But while the ops of the last report are missing, a new one
        // would not help.
        syncing.is_none() && woke_ms.is_some_and(|woke_ms| self.synced_ms < woke_ms)
    }

    /// The time since which this node waits in vain for the peer, in ms.
    fn silent_since_ms(&self) -> u64 {
        let asked_ms = self.established().and_then(|link| link.probing.unanswered_since_ms);
        let linked_ms = self.link.as_ref().map_or(0, |link| link.since_ms);
        asked_ms.filter(|_| self.is_quiet()).unwrap_or(self.last_message_ms).max(linked_ms)
    }
}

impl Membership {
    /// Probes all links in one of the next rounds.
    pub fn probe_all_links(&mut self) {
        self.prober.is_sweep_due = true;
    }

    /// The kind of this node's next heartbeat to a peer. `quiet` is the kind for a quiet link.
    pub fn heartbeat_kind_for(&self, peer: &NodeId, quiet: HeartbeatKind, cx: &MembershipContext<'_>) -> HeartbeatKind {
        let votes = || cx.electorate.voters.is_some_and(|voters| voters.with_node(peer).next().is_some());
        if self.is_all_steady(cx) || cx.electorate.is_local_voter() && votes() { HeartbeatKind::Steady } else { quiet }
    }

    /// A node without the data learns from heartbeats who has it.
    fn is_all_steady(&self, cx: &MembershipContext<'_>) -> bool {
        self.members.present_len() <= cx.config.limits.voters || !self.has_data()
    }

    /// The peers that get a heartbeat in this round. `voters`: see `Consensus::version_to_report`.
    pub fn due_heartbeats(&mut self, voters: u64, cx: &mut MembershipContext<'_>) -> Vec<NodeId> {
        let now_ms = cx.now.mono_ms();
        // The voters choose the next voters by these facts, so a change must not wait for its turn.
        let facts = Some((voters, self.has_data(), self.attributes, self.cannot_write, self.phase()));
        let has_news = std::mem::replace(&mut self.prober.announced, facts) != facts;
        let usual_ms = self.prober.usual_ms();
        let is_sweep = self.take_sweep(now_ms);
        let all_voters = cx.electorate.voters.map(Voters::nodes).unwrap_or_default();
        let is_all_steady = self.is_all_steady(cx);
        let is_voter = cx.electorate.is_local_voter();
        let is_steady = |id: &NodeId| is_all_steady || is_voter && all_voters.contains(id);
        self.prober.home = if is_voter { None } else { choose_home(&all_voters, cx) };
        let next = self.next_probe_target(is_steady, cx);

        let mut due = Vec::new();
        for (id, peer) in cx.peers.iter_mut() {
            let Some(link) = peer.link.as_mut().filter(|link| link.established) else { continue };
            let probing = &mut link.probing;
            probing.usual_ms = usual_ms;
            probing.waited_rounds = probing.waited_rounds.map(|rounds| rounds.saturating_add(1));
            // A link that rests now keeps its turn for a later round.
            let is_home_due = self.prober.home == Some(*id) && now_ms >= probing.probed_ms + HOME_MS;
            probing.is_due |= is_sweep || next == Some(*id) || is_home_due;

            // The last heartbeat of a steady link tells the peer that no more will come.
            let is_regular = is_steady(id) || probing.was_steady;
            // The probes of a peer that fills its link may wait behind its data. So it must hear from this node.
            let is_busy = now_ms < link.backlog_until_ms;
            if is_regular || has_news || is_busy || peer.needs_probe(self.wake_detector.woke_ms, now_ms) {
                due.push(*id);
            }
        }
        due
    }

    fn take_sweep(&mut self, now_ms: u64) -> bool {
        let is_due = self.prober.is_sweep_due && now_ms >= self.prober.next_sweep_ms;
        if is_due {
            let pause_ms = SWEEP_PAUSE_MS.max(PAUSE_ROUND_TRIPS * self.prober.usual_ms());
            self.prober.is_sweep_due = false;
            self.prober.next_sweep_ms = now_ms + pause_ms;
        }
        is_due
    }

    /// The link whose regular probe is due.
    fn next_probe_target(&mut self, is_steady: impl Fn(&NodeId) -> bool, cx: &MembershipContext<'_>) -> Option<NodeId> {
        let Prober { due_ms, next_position, .. } = &mut self.prober;
        if cx.now.mono_ms() < *due_ms {
            return None;
        }
        *due_ms = (*due_ms + PROBE_MS).max(cx.now.mono_ms() + PROBE_MS - HEARTBEAT_MS);
        let live = cx.peers.iter().filter(|(_, peer)| peer.liveness == Liveness::Alive);
        let quiet = live.filter_map(|(id, peer)| Some((*id, peer.established().filter(|_| !is_steady(id))?)));
        let (id, link) = quiet.min_by_key(|(_, link)| link.probing.position.wrapping_sub(*next_position))?;
        *next_position = link.probing.position.wrapping_add(1);
        Some(id)
    }

    /// Handles the status of a heartbeat. Returns true if the peer needs an answer.
    pub fn on_heartbeat_status(
        &mut self,
        peer: NodeId,
        status: HeartbeatStatus,
        echo_ms: u64,
        cx: &mut MembershipContext<'_>,
    ) -> bool {
        let is_steady_here = self.heartbeat_kind_for(&peer, HeartbeatKind::Answer, cx) == HeartbeatKind::Steady;
        let Some(record) = cx.peers.get_mut(&peer) else { return false };
        let Some(Link { probing, .. }) = &mut record.link else { return false };
        if std::mem::replace(&mut record.cannot_write, status.cannot_write) != status.cannot_write {
            self.changed.insert(peer);
        }
        let begins_to_stop = status.phase == ProcessPhase::Stopping && record.phase != ProcessPhase::Stopping;
        record.phase = record.phase.max(status.phase);
        let was_quiet = std::mem::replace(&mut probing.is_quiet, status.kind != HeartbeatKind::Steady);
        if status.kind == HeartbeatKind::Answer && echo_ms > 0 {
            let sample_ms = cx.now.mono_ms().saturating_sub(echo_ms).min(ROUND_TRIP_MS_MAX);
            probing.round_trip_ms = (probing.round_trip_ms + sample_ms) / 2;
            let answered = &mut self.prober.answered;
            answered.retain(|(node, _)| *node != peer);
            answered.push_front((peer, sample_ms));
            answered.truncate(ANSWERS_KEPT);
        }
        if was_quiet && status.kind == HeartbeatKind::Steady {
            record.restart_detector(cx.now);
        }
        // A voter that stops waits for this answer, and for the members that this node reaches.
        if begins_to_stop {
            self.send_overview(cx);
        }
        begins_to_stop || status.kind == HeartbeatKind::Probe || status.kind == HeartbeatKind::Steady && !is_steady_here
    }

    /// Call this when a peer with a link has just gone down. If the link itself was closed, all peers notice that.
    pub(super) fn on_silent(&mut self, peer: NodeId, cx: &MembershipContext<'_>) {
        let Some(link) = cx.peers.established(&peer) else { return };
        self.prober.is_sweep_due |= !cx.config.planted(Mutant::NeverSwept);
        // Only a voter reaches the peers of the member in other groups.
        if (!link.probing.is_suspected || cx.electorate.is_local_voter()) && !cx.config.planted(Mutant::SuspicionKept) {
            self.prober.suspects.insert(peer);
        }
    }

    /// Returns the peers to probe at once.
    pub fn on_suspicion(&self, members: &BTreeSet<NodeId>, cx: &mut MembershipContext<'_>) -> Vec<NodeId> {
        let needs_probe = |member: &&NodeId| {
            cx.peers.link_mut(member).is_some_and(|Link { probing, .. }| {
                probing.is_suspected = true;
                probing.is_due |= probing.is_quiet && probing.unanswered_since_ms.is_none();
                probing.is_due && probing.has_rested(cx.now.mono_ms())
            })
        };
        members.iter().filter(needs_probe).copied().collect()
    }

    /// The peers to probe at once, because somebody waits until they have the ops in `clock`.
    pub fn quiet_peers_lacking(&self, clock: &Clock, cx: &MembershipContext<'_>) -> Vec<NodeId> {
        let may_probe =
            |link: &Link| link.probing.is_quiet && cx.now.mono_ms() >= link.probing.probed_ms + HEARTBEAT_MS / 2;
        let lacks = |peer: &Peer| peer.established().is_some_and(may_probe) && !peer.durable.covers_all(clock);
        cx.peers.iter().filter(|(_, peer)| lacks(peer)).map(|(id, _)| *id).collect()
    }

    /// Tells the peers of the lost members, and closes the links that have been silent for too long.
    pub fn report_losses(&mut self, cx: &mut MembershipContext<'_>) {
        let prober = &mut self.prober;
        let now_ms = cx.now.mono_ms();
        prober.suspects.retain(|peer| cx.peers.get(peer).is_some_and(|peer| peer.liveness == Liveness::Down));
        let suspicion = (!prober.suspects.is_empty() && now_ms >= prober.next_suspicion_ms).then(|| {
            prober.next_suspicion_ms = now_ms + PAUSE_ROUND_TRIPS * prober.usual_ms();
            Message::Suspicion(std::mem::take(&mut prober.suspects))
        });
        for (id, peer) in cx.peers.iter_mut() {
            let is_over = cx.now.mono_ms() >= peer.silent_since_ms().max(self.prober.stalled_ms) + CLOSE_MS;
            let Some(link) = &mut peer.link else { continue };
            // A peer without a cluster, or with another one, has no reason to speak after its hello.
            let is_awaited = link.established || !link.greeted || link.wire.is_negotiating_base();
            if peer.liveness == Liveness::Down && is_over && is_awaited {
                cx.out.push(Output::Disconnect { peer: *id, link: link.id, reason: SILENT.into() });
            } else if let Some(suspicion) = suspicion.as_ref().filter(|_| peer.liveness != Liveness::Down) {
                link.send(*id, suspicion, cx.state.replica_table(), cx.out);
            }
        }
    }

    /// This process has not run for a while. The answers to its probes may wait in its sockets (Dadgar et al.,
    /// "Lifeguard", 2018).
    pub(super) fn on_stall(&mut self, cx: &mut MembershipContext<'_>) {
        self.prober.stalled_ms = cx.now.mono_ms();
        let awaited = cx.peers.iter_mut().filter(|(_, peer)| peer.liveness != Liveness::Down);
        for link in awaited.flat_map(|(_, peer)| &mut peer.link) {
            link.probing.unanswered_since_ms = link.probing.unanswered_since_ms.map(|_| cx.now.mono_ms());
        }
    }
}

/// The live voter that comes first in this node's own order of its links, so that the members spread over the voters.
fn choose_home(voters: &BTreeSet<NodeId>, cx: &MembershipContext<'_>) -> Option<NodeId> {
    let live = voters.iter().filter_map(|id| {
        let peer = cx.peers.get(id).filter(|peer| peer.liveness == Liveness::Alive)?;
        Some((*id, peer.established()?))
    });
    let (home, _) = live.min_by_key(|(_, link)| link.probing.position)?;
    Some(home)
}
