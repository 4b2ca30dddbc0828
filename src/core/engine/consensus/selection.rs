//! Chooses the members that vote. `transfer` carries out each change.
//!
//! - A member that abstains does not vote, unless it is the last voter.
//! - No member becomes a voter if its version lacks the feature level that the cluster uses (see the *gate*).
//! - A member that is stopping does not become a voter. A voter that [stops](super::stop) gives its vote to a member
//!   that has caught up, and keeps it if there is none.
//! - Members that every node can dial come first. A member behind NAT votes only while fewer than three others do.
//! - Among equals, a member from the region with the fewest voters comes first.
//!
//! A running voter gives way only to a strictly better member. So the set settles, even if several nodes propose
//! changes at once.

use super::stop::has_heard_of_stop;
use super::{Consensus, ConsensusContext};
use crate::clock::NodeId;
use crate::engine::Liveness;
use crate::engine::hooks::Mutant;
use crate::engine::members::peer::Peer;
use crate::engine::message::{MemberAttributes, ProcessPhase, Reachability};
use crate::engine::paxos::{Voter, Voters};

/// Neither an absent voter nor a NAT shrinks the set below this size. A smaller set survives no failure.
const VOTERS_MIN: usize = 3;

/// Chooses the set of voters that should replace the current set, `voters`, from the members and their liveness as this
/// node sees them.
pub(super) struct VoterSelection<'a> {
    pub consensus: &'a Consensus,
    pub voters: &'a Voters,
    pub cx: &'a ConsensusContext<'a>,
}

impl VoterSelection<'_> {
    /// The next set of voters, if a change is due. A majority of the new set must be able to answer. Otherwise the
    /// change would never end.
    pub(super) fn wanted_voters(&self) -> Option<Vec<Voter>> {
        let can_answer = |set: &Vec<Voter>| set.iter().filter(|voter| self.can_answer(voter)).count() > set.len() / 2;
        let candidates = self.candidates();
        let replaced = self.voters.set.iter().filter_map(|voter| self.replaced_voter(voter, &candidates));
        replaced
            .chain(self.voters_without_own(&candidates))
            .chain(self.voters_without_stopped(&candidates))
            .chain(self.voters_without_down(&candidates))
            .chain(self.better_voters(&candidates))
            .chain(self.grown_voters(&candidates))
            .find(can_answer)
    }

    /// True if a running node could take the vote of this node, now or once it has caught up. The node may be so new
    /// that nothing is known about it yet.
    pub(super) fn may_succeed(&self, node: &NodeId) -> bool {
        let members = self.cx.members;
        let is_barred = members.contains_key(node) && members.is_barred_by_gate(node);
        let others = without(self.voters, &self.consensus.own_voter());
        let is_suitable = |peer: &Peer| {
            let is_needless = peer.attributes.is_behind_nat() && self.reachable(&others).len() >= VOTERS_MIN;
            !(peer.attributes.abstains || peer.cannot_write || self.is_stopping(node) || is_needless)
        };
        self.voters.with_node(node).next().is_none()
            && !(members.has_left(node) || members.is_ephemeral(node) || is_barred)
            && self.cx.peers.get(node).is_none_or(is_suitable)
    }

    /// The next set, if this node is a voter that is stopping.
    fn voters_without_own(&self, candidates: &[Voter]) -> Option<Vec<Voter>> {
        let own = self.consensus.own_voter();
        if !self.is_stopping(&own.node) || !self.voters.contains(&own) {
            return None;
        }
        let mut set = without(self.voters, &own);
        let successor = self.best(candidates, &set);
        set.extend(successor);
        (successor.is_some() || self.cx.planted(Mutant::HandoverShrinks)).then_some(set)
    }

    /// The next set, if a voter has stopped in good order and still has its vote. Its successor may have come too late,
    /// or it was killed during its stop.
    fn voters_without_stopped(&self, candidates: &[Voter]) -> Option<Vec<Voter>> {
        let has_stopped = |voter: &&Voter| {
            let peer = self.cx.peers.get(&voter.node).filter(|_| !self.cx.planted(Mutant::StoppedVoterAwaited));
            peer.is_some_and(|peer| peer.phase == ProcessPhase::Stopping && peer.liveness == Liveness::Down)
        };
        let mut set = without(self.voters, self.voters.set.iter().find(has_stopped)?);
        let successors = Vec::from_iter(candidates.iter().copied().filter(|new| self.has_caught_up(&new.node)));
        set.push(self.best(&successors, &set)?);
        Some(set)
    }

    /// The next set, if this voter has left, abstains, or has a new store.
    fn replaced_voter(&self, voter: &Voter, candidates: &[Voter]) -> Option<Vec<Voter>> {
        let member = self.cx.members.get(&voter.node)?;
        let mut set = without(self.voters, voter);
        let has_new_store = member.acceptor.is_some_and(|store| store != voter.store);
        if member.left
            || self.attributes(voter).abstains
            || has_new_store && self.cx.members.is_barred_by_gate(&voter.node)
        {
            // Add the replacement in the same change. A smaller set may not survive the next failure.
            set.extend(self.best(candidates, &set));
        } else {
            let store = member.acceptor.filter(|store| *store != voter.store && self.is_ready(&voter.node))?;
            set.push(Voter { node: voter.node, store });
        }
        Some(set)
    }

    /// The next set, if a voter that is down can be replaced or removed.
    fn voters_without_down(&self, candidates: &[Voter]) -> Option<Vec<Voter>> {
        for gone in &self.voters.set {
            if !self.consensus.down_voters.contains_key(&gone.node) {
                continue;
            }
            let mut set = without(self.voters, gone);
            if let Some(successor) = self.successor_of_down(gone, candidates, &set) {
                set.push(successor);
                return Some(set);
            }
        }
        if self.voters.set.len() <= VOTERS_MIN {
            return None;
        }
        // Remove a lost voter even without a replacement. The others then need fewer votes for a decision, and they
        // free registers only while all voters are reachable.
        for gone in &self.voters.set {
            let is_away = self.cx.overview.away.contains(&gone.node) && !self.cx.planted(Mutant::LostVoterKept);
            if self.is_down_too_long(&gone.node) && (is_away || self.consensus.has_many_registers(self.cx)) {
                return Some(without(self.voters, gone));
            }
        }
        None
    }

    /// The candidate that should now join the `others` in the place of a voter that is down.
    fn successor_of_down(&self, gone: &Voter, candidates: &[Voter], others: &[Voter]) -> Option<Voter> {
        // A member with the same host name replaces the voter at once.
        let name = self.host_name(gone);
        if let Some(namesake) = candidates.iter().find(|candidate| self.host_name(candidate) == name) {
            return Some(*namesake);
        }
        // Any other member waits, because the voter may come back.
        if !self.is_down_too_long(&gone.node) {
            return None;
        }
        self.best(candidates, others)
    }

    /// True if the voter had been down for `replace_voters_after_ms` at the last check.
    fn is_down_too_long(&self, node: &NodeId) -> bool {
        let Some(since_ms) = self.consensus.down_voters.get(node) else { return false };
        self.consensus.down_checked_ms >= since_ms.saturating_add(self.cx.config.replace_voters_after_ms)
    }

    fn host_name(&self, voter: &Voter) -> Option<&str> {
        self.cx.members.get(&voter.node).map(|member| member.name.as_str())
    }

    /// True if the node can become a voter, or return as a voter with a new store. It must have reported the current
    /// version of the voters. This report proves that the node has caught up with the voters and has removed any old
    /// registers.
    fn is_ready(&self, node: &NodeId) -> bool {
        let of_peer = || self.cx.peers.get(node).map_or(0, |peer| peer.voters);
        self.voters.version == if *node == self.consensus.id.node { self.consensus.version_reported } else { of_peer() }
    }

    /// True if a peer has caught up, and can store the votes that a handover brings.
    fn has_caught_up(&self, node: &NodeId) -> bool {
        let is_current = |peer: &Peer| {
            peer.phase != ProcessPhase::Starting
                && peer.established().is_some_and(|link| link.has_data)
                && !peer.cannot_write
                && !self.cx.overview.away.contains(node)
        };
        self.cx.peers.get(node).is_some_and(is_current) || self.cx.planted(Mutant::SuccessorBehind)
    }

    fn is_stopping(&self, node: &NodeId) -> bool {
        if *node == self.consensus.id.node {
            return self.cx.stopping_since_ms.is_some();
        }
        let has_announced = self.cx.peers.get(node).is_some_and(|peer| peer.phase == ProcessPhase::Stopping);
        has_announced && !self.cx.planted(Mutant::SuccessorStops)
    }

    /// The members that can become voters, in order of ids.
    fn candidates(&self) -> Vec<Voter> {
        self.cx.members.present().filter_map(|node| self.candidate(node)).collect()
    }

    /// The voter that this member would be, if it can become one.
    fn candidate(&self, node: NodeId) -> Option<Voter> {
        let is_voter = self.voters.with_node(&node).next().is_some();
        if is_voter || self.cx.members.is_barred_by_gate(&node) {
            return None;
        }
        let store = self.cx.members.get(&node)?.acceptor?;
        let voter = Voter { node, store };
        if !self.is_ready(&node) || !self.can_answer(&voter) {
            return None;
        }
        let attributes = self.attributes(&voter);
        if attributes.abstains || self.is_stopping(&node) {
            return None;
        }
        // A member cannot be ranked until it is known whether it is behind NAT.
        if attributes.reachability == Reachability::Unknown {
            return None;
        }
        // Hosts often stop together. So a node that is stopping trusts only what it has heard since then.
        if self.cx.stopping_since_ms.is_some() && !(has_heard_of_stop(&node, self.cx) && self.has_caught_up(&node)) {
            return None;
        }
        Some(voter)
    }

    /// Adds two voters to an odd set, or one voter to an even set. So the new size is odd. An even size has no benefit:
    /// four voters are slower than three, and do not tolerate more failures.
    fn grown_voters(&self, candidates: &[Voter]) -> Option<Vec<Voter>> {
        let size = Some((self.voters.set.len() + 1) | 1).filter(|size| *size <= self.cx.config.limits.voters)?;
        let mut set = self.voters.set.clone();
        while set.len() < size {
            set.push(self.best(candidates, &set)?);
        }
        // One member behind NAT can break a tie. Two would add nothing, because they depend on the same relay.
        let behind_nat = set[self.voters.set.len()..].iter().filter(|new| self.attributes(new).is_behind_nat()).count();
        (behind_nat == 0 || behind_nat == 1 && size == VOTERS_MIN).then_some(set)
    }

    /// The set in which a better member replaces a voter, or which drops needless voters behind NAT. This is not
    /// urgent, so it waits until all voters answer.
    fn better_voters(&self, candidates: &[Voter]) -> Option<Vec<Voter>> {
        let is_known = |voter: &Voter| self.attributes(voter).reachability != Reachability::Unknown;
        if !self.voters.set.iter().all(|voter| self.can_answer(voter) && is_known(voter)) {
            return None;
        }
        let worst = self.voters.set.iter().max_by_key(|voter| self.rank(voter, &without(self.voters, voter)))?;
        let mut set = without(self.voters, worst);
        let is_better = |new: &Voter| self.rank(new, &set) < self.rank(worst, &set);
        if let Some(new) = self.best(candidates, &set).filter(is_better) {
            set.push(new);
            return Some(set);
        }
        Some(self.reachable(&self.voters.set)).filter(|set| (VOTERS_MIN..self.voters.set.len()).contains(&set.len()))
    }

    /// The candidate that should join `set`.
    fn best(&self, candidates: &[Voter], set: &[Voter]) -> Option<Voter> {
        let best = candidates.iter().filter(|new| !set.contains(new)).min_by_key(|new| self.rank(new, set))?;
        (!self.attributes(best).is_behind_nat() || self.reachable(set).len() < VOTERS_MIN).then_some(*best)
    }

    /// How well a voter suits beside the `others`. Lower is better.
    fn rank(&self, voter: &Voter, others: &[Voter]) -> (bool, usize) {
        let region = |voter: &Voter| self.cx.members.get(&voter.node).map(|member| &member.region);
        let near = others.iter().filter(|other| region(other) == region(voter)).count();
        (self.attributes(voter).is_behind_nat(), if self.cx.planted(Mutant::RegionsIgnored) { 0 } else { near })
    }

    fn reachable(&self, set: &[Voter]) -> Vec<Voter> {
        set.iter().filter(|voter| !self.attributes(voter).is_behind_nat()).copied().collect()
    }

    fn attributes(&self, voter: &Voter) -> MemberAttributes {
        let of_peer = || self.cx.peers.get(&voter.node).map(|peer| peer.attributes).unwrap_or_default();
        let mut attributes = if voter.node == self.consensus.id.node { self.cx.attributes } else { of_peer() };
        attributes.abstains &= !self.cx.planted(Mutant::AbstainerVotes);
        if self.cx.planted(Mutant::NatIgnored) {
            attributes.reachability = Reachability::Reachable;
        }
        attributes
    }

    /// True if the node is alive and has the store of this voter.
    fn can_answer(&self, voter: &Voter) -> bool {
        let store = self.cx.members.get(&voter.node).and_then(|member| member.acceptor);
        let is_alive = || self.cx.peers.get(&voter.node).is_some_and(|peer| peer.liveness == Liveness::Alive);
        store == Some(voter.store) && (voter.node == self.consensus.id.node || is_alive())
    }
}

fn without(voters: &Voters, voter: &Voter) -> Vec<Voter> {
    voters.set.iter().filter(|other| *other != voter).copied().collect()
}
