//! The self-check: detects that nodes have different data although they have applied the same ops (silent divergence),
//! and repairs it. It compares the digests of *shards*, which are hash buckets of documents.
//!
//! The *meet* of two clocks covers the ops that both nodes have. If a shard has no dots above the meet, its entries
//! must be the same on both nodes, however busy the cluster is. Every `Limits::self_check_ms`, each node compares the
//! digests of these shards with one peer. It chooses the peers in turn. If a digest differs, the node asks up to
//! `ASKED_MAX` peers. It also asks them if a heartbeat shows the same clock but a different state. An idle node
//! needs no such round, because each heartbeat compares the digests of the whole state.
//!
//! For each shard, a strict majority decides which entries are correct. The majority is computed over this node and the
//! peers that it asked. A node in the minority takes the entries of the majority. Without a majority, the nodes keep
//! the union of their entries. This loses nothing, but it may restore removed values, and an alert says so. A repair
//! that does not help is repeated with growing pauses.

use std::collections::BTreeMap;

use super::puller::Puller;
use super::request_clock::{check_request_clock, clock_for_request};
use crate::clock::{Clock, NodeId};
use crate::engine::context::LinkContext;
use crate::engine::fingerprint::{SHARDS, ShardSet};
use crate::engine::message::{Digests, Message, RequestClock};
use crate::engine::state::join::RepairMode;
use crate::engine::{Incident, Mutant, Now};

/// The maximum number of peers to ask when a digest differs.
const ASKED_MAX: usize = 8;
/// Answers that take longer than this are ignored.
const TIMEOUT_MS: u64 = 1_000;
/// The pause after the first repair. It doubles with each further repair, until a check finds no difference.
const PAUSE_MS: u64 = 200;
/// The maximum pause between two repairs.
const PAUSE_MS_MAX: u64 = 60_000;

/// A peer's answer in the self-check: a digest of each shard (hash bucket) of its documents. A shard with ops that only
/// one of the two nodes has cannot be compared, so it is listed in `touched` and has no digest.
#[derive(Debug)]
pub struct ShardDigests {
    pub clock: Clock,
    pub floor: Clock,
    pub touched: ShardSet,
    pub shard_digests: Vec<u32>,
}

/// Runs the periodic self-check of this node: it compares the digests of its shards with those of peers, and requests a
/// repair if the states have silently diverged.
#[derive(Debug)]
pub struct SelfChecker {
    due_ms: u64,
    /// The peer that was asked last. The next round asks the peer with the next higher id.
    last: Option<NodeId>,
    next_session: u64,
    round: Option<SelfCheckRound>,
    /// The number of consecutive rounds that started a repair on this node.
    repairs: u32,
    not_before_ms: u64,
    /// The digests that a heartbeat has confirmed since the last check.
    pub(super) confirmed: Option<Digests>,
}

/// One round of the self-check: the peers that were asked for the digests of their shards, and their answers so far.
#[derive(Debug, Default)]
struct SelfCheckRound {
    since_ms: u64,
    everyone: bool,
    asked: BTreeMap<NodeId, u64>,
    answers: BTreeMap<NodeId, ShardComparison>,
}

impl SelfCheckRound {
    /// The peers' digests of a shard that can be compared with `own`, which is the digest that this node has now.
    fn votes_on(&self, shard: usize, own: u32) -> Vec<(NodeId, u32)> {
        let mut votes = Vec::new();
        for (peer, answer) in &self.answers {
            // Ignore a peer's digest if the shard has changed on this node since the digest arrived.
            if answer.comparable.contains(shard) && answer.ours[shard] == own {
                votes.push((*peer, answer.theirs[shard]));
            }
        }
        votes
    }
}

/// One peer's shard digests in a round of the self-check, together with this node's digests at the moment of the
/// answer, and the shards for which the two can be compared.
#[derive(Debug)]
struct ShardComparison {
    comparable: ShardSet,
    theirs: Vec<u32>,
    ours: Vec<u32>,
}

impl ShardComparison {
    fn differs(&self) -> impl Iterator<Item = usize> + '_ {
        self.comparable.iter().filter(|shard| self.theirs[*shard] != self.ours[*shard])
    }
}

impl SelfChecker {
    pub fn new(now: Now) -> Self {
        Self {
            due_ms: now.mono_ms(),
            last: None,
            next_session: 0,
            round: None,
            repairs: 0,
            not_before_ms: now.mono_ms(),
            confirmed: None,
        }
    }
}

impl SelfChecker {
    /// Begins or ends a round if it is time.
    pub(super) fn check_if_due(&mut self, puller: &mut Puller, cx: &mut LinkContext<'_>) {
        match &self.round {
            Some(round) if cx.now.mono_ms() >= round.since_ms + TIMEOUT_MS => self.evaluate_round(puller, cx),
            // A node without the data has nothing to check, and needs its link for the catch-up.
            None if !cx.membership.has_data() && puller.is_running() => {}
            None if cx.now.mono_ms() >= self.due_ms => {
                self.due_ms = cx.now.mono_ms() + cx.config.limits.self_check_ms;
                if self.confirmed.take() == Some(cx.state.digests()) && self.repairs == 0 {
                    return;
                }
                let peers: Vec<NodeId> = cx.peers.established_ids().collect();
                let next = peers.iter().find(|peer| self.last.is_none_or(|last| **peer > last));
                if let Some(peer) = next.or(peers.first()).copied() {
                    self.last = Some(peer);
                    self.begin_round(vec![peer], false, cx);
                }
            }
            _ => {}
        }
    }

    /// Handles a peer that has the same clock but a different state.
    pub(super) fn on_diverged(&mut self, peer: NodeId, puller: &Puller, cx: &mut LinkContext<'_>) {
        cx.out.raise(Incident::Diverged { peer: peer.into() }, cx.now);
        self.begin_full_round(puller, cx);
    }

    /// Starts the next check at once, to find out if a repair helped.
    pub(super) fn check_again(&mut self, now: Now) {
        self.due_ms = now.mono_ms();
    }

    fn begin_full_round(&mut self, puller: &Puller, cx: &mut LinkContext<'_>) {
        let asks_already = self.round.as_ref().is_some_and(|round| round.everyone);
        if !asks_already && !puller.is_repairing() && cx.now.mono_ms() >= self.not_before_ms {
            let peers = cx.peers.established_ids().take(ASKED_MAX).collect();
            self.begin_round(peers, true, cx);
        }
    }

    fn begin_round(&mut self, peers: Vec<NodeId>, everyone: bool, cx: &mut LinkContext<'_>) {
        cx.flush_open_batch();
        let mut round = SelfCheckRound { since_ms: cx.now.mono_ms(), everyone, ..SelfCheckRound::default() };
        for peer in peers {
            self.next_session += 1;
            let session = self.next_session;
            round.asked.insert(peer, session);
            let clock = clock_for_request(everyone, cx);
            cx.send(peer, &Message::Check { session, clock });
        }
        cx.out.statistics.checks += 1;
        self.round = Some(round);
    }

    pub(super) fn on_shard_digests(
        &mut self,
        peer: NodeId,
        session: u64,
        theirs: ShardDigests,
        puller: &mut Puller,
        cx: &mut LinkContext<'_>,
    ) {
        let expected = self.round.as_ref().is_some_and(|round| round.asked.get(&peer) == Some(&session));
        if !expected {
            return;
        }
        cx.flush_open_batch();
        let mut meet = cx.state.clock().clone();
        meet.meet(&theirs.clock);
        // If the meet does not cover both floors, one side may have deleted tombstones above the meet. Without them,
        // this node cannot tell which shards changed.
        let comparable = if meet.covers_all(&theirs.floor) && meet.covers_all(cx.state.floor()) {
            let touched = touched_above(&meet, cx);
            (0..SHARDS).filter(|shard| !touched.contains(*shard) && !theirs.touched.contains(*shard)).collect()
        } else {
            ShardSet::none()
        };
        let mut sums = vec![0; SHARDS];
        let untouched = (0..SHARDS).filter(|shard| !theirs.touched.contains(*shard));
        untouched.zip(theirs.shard_digests).for_each(|(shard, sum)| sums[shard] = sum);
        let answer = ShardComparison { comparable, theirs: sums, ours: cx.state.shard_digests() };
        let Some(round) = &mut self.round else { return };
        round.answers.insert(peer, answer);
        if round.answers.len() == round.asked.len() {
            self.evaluate_round(puller, cx);
        }
    }

    fn evaluate_round(&mut self, puller: &mut Puller, cx: &mut LinkContext<'_>) {
        let Some(round) = self.round.take() else { return };
        let differing: Vec<NodeId> = round
            .answers
            .iter()
            .filter(|(_, answer)| answer.differs().next().is_some())
            .map(|(peer, _)| *peer)
            .collect();
        for peer in &differing {
            cx.out.raise(Incident::Diverged { peer: (*peer).into() }, cx.now);
        }
        if differing.is_empty() {
            self.repairs = 0;
        } else if !round.everyone {
            self.begin_full_round(puller, cx);
        } else if let Some((peer, shards, how)) = self.verdict(&round, cx)
            && !cx.config.planted(Mutant::NeverMended)
        {
            let pause_ms = (PAUSE_MS << self.repairs.min(16)).min(PAUSE_MS_MAX);
            self.repairs += 1;
            self.not_before_ms = cx.now.mono_ms() + pause_ms;
            puller.queue_repair(peer, shards, how, cx);
        }
    }

    /// The peer to take entries from, and the shards to repair. `None` if this node agrees with the majority
    /// everywhere.
    fn verdict(&self, round: &SelfCheckRound, cx: &LinkContext<'_>) -> Option<(NodeId, ShardSet, RepairMode)> {
        let own_digests = cx.state.shard_digests();
        let mut shards: Vec<usize> = round.answers.values().flat_map(ShardComparison::differs).collect();
        shards.sort_unstable();
        shards.dedup();

        // The shards to repair, by the peer that has the entries.
        let mut outvoted: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        let mut undecided: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for shard in shards {
            let own = own_digests[shard];
            let votes = round.votes_on(shard, own);
            if has_majority(own, own, &votes) {
                continue;
            }
            if let Some((peer, _)) = votes.iter().find(|(_, digest)| has_majority(*digest, own, &votes)) {
                outvoted.entry(*peer).or_default().push(shard);
            } else if let Some((peer, _)) = votes.iter().find(|(_, digest)| *digest != own) {
                undecided.entry(*peer).or_default().push(shard);
            }
        }

        // A repair has one peer and one mode. The union comes last, because it may restore removed values.
        let (by_peer, mode) =
            if outvoted.is_empty() { (undecided, RepairMode::Union) } else { (outvoted, RepairMode::Take) };
        let (peer, shards) = by_peer.into_iter().max_by_key(|(_, shards)| shards.len())?;
        Some((peer, shards.into_iter().collect(), mode))
    }
}

/// True if more than half of the nodes have this digest of a shard. This node votes for `own`, and its peers as in
/// `votes`.
fn has_majority(digest: u32, own: u32, votes: &[(NodeId, u32)]) -> bool {
    let agreeing = votes.iter().filter(|(_, theirs)| *theirs == digest).count() + usize::from(own == digest);
    2 * agreeing > votes.len() + 1
}

pub(super) fn on_check(peer: NodeId, session: u64, clock: &RequestClock, cx: &mut LinkContext<'_>) {
    cx.flush_open_batch();
    check_request_clock(peer, clock, cx);
    let mut meet = clock.clock.clone();
    meet.meet(cx.state.clock());
    let touched = touched_above(&meet, cx);
    let shard_digests = cx.state.shard_digests().into_iter().enumerate();
    let shard_digests = shard_digests.filter(|(shard, _)| !touched.contains(*shard)).map(|(_, sum)| sum).collect();
    let clock = cx.state.clock().clone();
    let floor = cx.state.floor().clone();
    cx.send(peer, &Message::ShardDigests { session, clock, floor, touched, shard_digests });
}

fn touched_above(meet: &Clock, cx: &LinkContext<'_>) -> ShardSet {
    if cx.config.planted(Mutant::TouchedCompared) {
        return ShardSet::none();
    }
    // A visit reads only a hash here. At this limit, hardly a shard is left to compare.
    cx.state.shards_above(meet, cx.config.limits.visited_at_once.saturating_mul(4))
}
