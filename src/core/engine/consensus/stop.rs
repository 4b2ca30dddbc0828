//! What a node waits for before it stops in good order. Nobody knows whether a host that stops will return, so a voter
//! hands its vote to another member if it can. Otherwise, replacing the hosts one by one would lose the quorum.
//!
//! 1. The node announces the phase [`Stopping`](crate::engine::message::ProcessPhase::Stopping) on all its links. Each
//!    peer answers at once with its own phase, and each voter adds the members that it reaches.
//! 2. If one of these members could vote, the node waits until that member is ready, and proposes it in its own place
//!    ([`selection`](super::selection)). This is an ordinary change of voters.
//! 3. It stays until the change is complete, and the new voters have it on their disks.
//!
//! Without such a member, the stop takes one round trip longer, and the node remains a voter. The others remember its
//! announcement, and give its vote to the first member that can take it. If they are too few for that, the node first
//! waits a moment for a host that may just have joined.

use super::selection::VoterSelection;
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::Liveness;
use crate::engine::hooks::Mutant;
use crate::engine::message::ProcessPhase;
use crate::engine::paxos::Voter;

/// The time that a new host needs to dial the voters after it has joined through another member, in ms.
const NEWCOMER_MS: u64 = 2_000;

/// True if this node, which has announced its stop, should go on for the sake of the voters. That can stay true for
/// ever, so the caller must limit its wait.
pub(in crate::engine) fn is_needed(consensus: &Consensus, cx: &ConsensusContext<'_>) -> bool {
    let electorate = consensus.electorate();
    let own = consensus.own_voter();
    let Some(voters) = consensus.voters() else { return false };
    // The voters cannot change without a quorum. A member that leaves has handed over its vote before it stops.
    if electorate.check_quorum(cx.peers).is_err() || cx.members.has_left(&own.node) {
        return false;
    }
    if cx.planted(Mutant::StopsAtOnce) {
        return false;
    }
    let all = voters.all();
    let is_reached = |voter: &&Voter| electorate.reaches(cx.peers, voter);
    let others = || all.iter().filter(is_reached).filter_map(|voter| Some((&voter.node, cx.peers.get(&voter.node)?)));
    // A new voter that has missed the end of a change would still need a majority of the old ones.
    if others().any(|(_, peer)| peer.voters < voters.version) {
        return true;
    }
    if !voters.contains(&own) {
        return false;
    }
    if voters.next.is_some() || others().any(|(node, _)| !has_heard_of_stop(node, cx)) {
        return true;
    }
    // A host that has just joined may have a link to another voter, but not yet to this one.
    let overviews = others().filter_map(|(_, peer)| peer.established()?.overview.as_ref());
    let linked = cx.peers.iter().filter(|(_, peer)| peer.liveness == Liveness::Alive).map(|(node, _)| node);
    let mut running = linked.chain(overviews.flat_map(|overview| overview.reached.iter()));
    let selection = VoterSelection { consensus, voters, cx };
    if running.any(|node| selection.may_succeed(node)) {
        return true;
    }
    // A member that does not vote tells nobody of a host that has joined through it. That matters only if the other
    // voters cannot replace this node after its end.
    let is_irreplaceable = !voters.is_quorum(|voter| *voter != own && electorate.reaches(cx.peers, voter));
    let may_hide_newcomer = cx.peers.iter().any(|(node, peer)| {
        let goes_on = peer.liveness == Liveness::Alive && peer.phase != ProcessPhase::Stopping;
        goes_on && voters.with_node(node).next().is_none()
    });
    let is_early = cx.stopping_since_ms.is_some_and(|since_ms| cx.now.mono_ms() < since_ms + NEWCOMER_MS);
    is_irreplaceable && may_hide_newcomer && is_early && !cx.planted(Mutant::NewcomerMissed)
}

/// True if the peer has answered a heartbeat that this node sent after it began to stop.
pub(super) fn has_heard_of_stop(peer: &NodeId, cx: &ConsensusContext<'_>) -> bool {
    let link = cx.peers.established(peer);
    link.zip(cx.stopping_since_ms).is_some_and(|(link, since_ms)| link.answered_ms >= since_ms)
}
