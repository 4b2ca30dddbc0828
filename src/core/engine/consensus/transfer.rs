//! Changes the set of voters, by joint consensus. The old voters list their registers, and each register is proposed
//! again without a change. So both the old and the new set have accepted its value before the change is complete.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::selection::VoterSelection;
use super::state::Action;
use super::{Consensus, ConsensusContext};
use crate::clock::{Clock, NodeId};
use crate::engine::Liveness;
use crate::engine::hooks::Mutant;
use crate::engine::io::Event;
use crate::engine::paxos::message::LISTED_MAX;
use crate::engine::paxos::request::{VOTERS, VotersChange};
use crate::engine::paxos::{
    ConsensusMessage, FreedClock, QuorumReply, QuorumRequest, QuorumRequestId, QuorumResult, Voter, Voters,
};

/// The maximum number of registers to transfer at once.
const AT_ONCE: usize = 16;

/// The progress of a change of voters. Only the leader of the change tracks it. Each step can be repeated, so another
/// node can take over.
#[derive(Debug, Default)]
pub struct RegisterTransfer {
    /// The version of the voters during this change.
    version: u64,
    /// The progress of each old voter in listing its registers.
    listed: BTreeMap<Voter, ListingProgress>,
    names: BTreeSet<String>,
    /// The registers for which any request was decided during this change. The new set has accepted them too, so they
    /// need no transfer.
    decided: BTreeSet<Arc<str>>,
    reaccepting: BTreeMap<QuorumRequestId, String>,
    change: Option<QuorumRequestId>,
}

/// How far one old voter has come in sending the names of its registers, during a change of voters.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ListingProgress {
    /// A page of names was requested. Holds the last name that was received, and the time of the request, in µs.
    Requested(Option<String>, u64),
    Whole,
}

/// The time limit for a voter to list its registers, in µs. After this time, the request is repeated.
const LIST_US: u64 = 1_000_000;

impl RegisterTransfer {
    pub(super) fn record_decided(&mut self, register: &Arc<str>, version: u64) {
        if self.version == version {
            self.names.remove(&**register);
            self.decided.insert(register.clone());
        }
    }
}

impl Consensus {
    /// The founder of a cluster is its first voter.
    pub(in crate::engine) fn become_first_voter(&mut self) {
        self.store_voters(Voters::founded_by(self.own_voter()));
    }

    /// Makes this node the only voter.
    pub(in crate::engine) fn recover_voters(&mut self, cx: &ConsensusContext<'_>) -> Voters {
        while self.has_old_registers() {
            self.remove_old_registers();
        }
        let voters = Voters::recovered_by(self.own_voter(), self.voters.as_ref(), cx.now.wall_ms);
        self.raise_freed(&FreedClock { since: voters.version, clock: Clock::new() }, cx);
        self.adopt_voters(voters.clone(), cx);
        voters
    }

    /// Makes this node the only voter of a restored cluster. See [`Voters::restored_by`].
    pub(in crate::engine) fn restore_voters(
        &mut self,
        token_max: u64,
        taken_ms: u64,
        cx: &ConsensusContext<'_>,
    ) -> Voters {
        let wall_ms = if cx.planted(Mutant::RestoreRepeatsToken) { taken_ms } else { cx.now.wall_ms };
        let voters = Voters::restored_by(self.own_voter(), token_max, taken_ms, wall_ms);
        self.adopt_voters(voters.clone(), cx);
        voters
    }

    /// Adopts voters received from another node. A later version always wins, because it was decided.
    pub(super) fn on_voters(&mut self, voters: Voters, cx: &ConsensusContext<'_>) {
        if self.voters.as_ref().is_none_or(|known| known.version < voters.version) {
            self.adopt_voters(voters, cx);
            self.check_rollback(cx);
        }
    }

    fn adopt_voters(&mut self, voters: Voters, cx: &ConsensusContext<'_>) {
        let floor = self.voters.as_ref().map(Voters::floor);
        self.store_voters(voters.clone());
        if floor != Some(voters.floor()) {
            self.sweep.begin(self.position(&self.id.node), cx.now.mono_us);
        }
        self.promises.clear();
        self.send_to_neighbours(&ConsensusMessage::Voters(voters.clone()), cx);
        self.actions.extend([Action::Persist, Action::Emit(Event::VotersChanged(voters))]);
    }

    /// Sends the voters to a peer that reported an older version.
    pub(in crate::engine) fn handle_voters_version(&mut self, peer: NodeId, known: u64) {
        if let Some(voters) = self.voters.as_ref().filter(|voters| voters.version > known) {
            self.actions.push(Action::Send { to: peer, message: ConsensusMessage::Voters(voters.clone()) });
        }
    }

    /// Takes the next step towards the wanted set of voters. Usually only the leader does this. A voter can also begin
    /// a change if it has too many registers, or if it is stopping.
    pub(in crate::engine) fn adjust_voters(&mut self, cx: &ConsensusContext<'_>) {
        let Some(voters) = self.voters.clone() else { return };
        let hands_over = cx.stopping_since_ms.is_some() && voters.contains(&self.own_voter());
        // The leader may have missed registers, so it may not know that the other voters have too many.
        let may_begin = voters.next.is_none() && (hands_over || self.has_many_registers(cx));
        if self.transfer.change.is_some() || !(may_begin || self.leads_changes(&voters, cx)) {
            return;
        }
        let change = match &voters.next {
            Some(_) if !self.transfer(&voters, cx) => return,
            Some(_) => VotersChange::Complete { from: voters },
            None => match (VoterSelection { consensus: self, voters: &voters, cx }).wanted_voters() {
                Some(set) => VotersChange::Begin { from: voters, set },
                None => return,
            },
        };
        if cx.planted(Mutant::ReplacedAlone)
            && !self.down_voters.is_empty()
            && let VotersChange::Begin { from, set } = &change
            && let Some(alone) = from.begin(set.clone()).and_then(|joint| joint.complete())
        {
            return self.on_voters(alone, cx);
        }
        self.change_voters(change, cx);
    }

    /// True if this node is the live voter with the lowest id. In a large cluster, only voters have links to all
    /// candidates. If all voters have left, the live member with the lowest id leads. Several leaders do no harm: the
    /// voters decide between their proposals. Members that the gate bars do not count.
    fn leads_changes(&self, voters: &Voters, cx: &ConsensusContext<'_>) -> bool {
        let own = self.id.node;
        for node in voters.nodes() {
            if !cx.members.is_present(&node) {
                continue;
            }
            if node == own {
                return true;
            }
            if liveness_as_leader(&node, cx) == Liveness::Alive {
                return false;
            }
        }
        cx.members.is_leader(&own, |node| liveness_as_leader(node, cx))
    }

    /// Asks the voters to change the set of voters. Does nothing while another change is pending.
    pub(super) fn change_voters(&mut self, change: VotersChange, cx: &ConsensusContext<'_>) {
        if self.transfer.change.is_none() {
            // Store the id first, because the result may arrive before `propose_to_register` returns.
            self.transfer.change = Some(self.next_request_id());
            self.propose_to_register(VOTERS, QuorumRequest::Voters(change), cx);
        }
    }

    /// Continues to transfer the registers to the new set. Returns true if the transfer is complete.
    fn transfer(&mut self, voters: &Voters, cx: &ConsensusContext<'_>) -> bool {
        if self.transfer.version != voters.version {
            self.transfer = RegisterTransfer { version: voters.version, ..RegisterTransfer::default() };
        }
        if cx.planted(Mutant::VoterChangeForgotten) {
            return true;
        }
        // A majority of the old set lists its registers. From then on, that majority refuses proposers that do not know
        // of the change.
        let old = Voters { next: None, ..voters.clone() };
        if !old.is_quorum(|voter| self.transfer.listed.get(voter) == Some(&ListingProgress::Whole)) {
            for voter in &voters.set {
                let after = match self.transfer.listed.get(voter) {
                    None => None,
                    Some(ListingProgress::Requested(after, at_us)) if cx.now.mono_us >= at_us + LIST_US => {
                        after.clone()
                    }
                    Some(_) => continue,
                };
                self.request_listing(*voter, voters.version, after, cx);
            }
            return false;
        }
        // If a request fails at once, its name returns to `names`. The next heartbeat retries it.
        let room = AT_ONCE.saturating_sub(self.transfer.reaccepting.len());
        let next: Vec<String> = self.transfer.names.iter().take(room).cloned().collect();
        for name in next {
            self.transfer.names.remove(&name);
            self.transfer.reaccepting.insert(self.next_request_id(), name.clone());
            self.propose_to_register(&name, QuorumRequest::Reaccept, cx);
        }
        self.transfer.names.is_empty() && self.transfer.reaccepting.is_empty()
    }

    fn request_listing(&mut self, voter: Voter, version: u64, after: Option<String>, cx: &ConsensusContext<'_>) {
        self.transfer.listed.insert(voter, ListingProgress::Requested(after.clone(), cx.now.mono_us));
        self.send(voter.node, ConsensusMessage::List { version, after }, cx);
    }

    pub(super) fn on_list(&mut self, peer: NodeId, version: u64, after: Option<String>) {
        let known = self.voters.as_ref().is_some_and(|voters| voters.version == version);
        if !known || !self.is_voter(&self.id.node) {
            return;
        }
        let from: Option<Arc<str>> = after.as_deref().map(Arc::from);
        let names = self.acceptor.registers_after(from.as_ref());
        let registers = names.take(LISTED_MAX).map(|name| name.to_string()).collect();
        // The change must be on the disk before this answer is sent.
        self.actions.push(Action::Persist);
        self.answer_when_durable(peer, ConsensusMessage::Listed { version, store: self.store(), after, registers });
    }

    pub(super) fn on_listed(
        &mut self,
        voter: Voter,
        version: u64,
        after: Option<String>,
        registers: Vec<String>,
        cx: &ConsensusContext<'_>,
    ) {
        let transfer = &mut self.transfer;
        let asked =
            |listing: &ListingProgress| matches!(listing, ListingProgress::Requested(asked, _) if *asked == after);
        // Ignore an answer that comes twice, is about another change, or comes from a voter that was not asked.
        if transfer.version != version || !transfer.listed.get(&voter).is_some_and(asked) {
            return;
        }
        let last = registers.last().cloned().filter(|_| registers.len() == LISTED_MAX);
        let decided = &transfer.decided;
        transfer.names.extend(registers.into_iter().filter(|name| name != VOTERS && !decided.contains(&**name)));
        if last.is_some() {
            return self.request_listing(voter, version, last, cx);
        }
        transfer.listed.insert(voter, ListingProgress::Whole);
        self.adjust_voters(cx);
    }

    /// Handles the result of a request. Returns true if the request belongs to a change of voters.
    pub(super) fn on_transfer_result(
        &mut self,
        id: QuorumRequestId,
        outcome: &QuorumResult,
        cx: &ConsensusContext<'_>,
    ) -> bool {
        let transfer = &mut self.transfer;
        if let Some(name) = transfer.reaccepting.remove(&id) {
            if outcome.is_err() {
                transfer.names.insert(name);
            } else {
                self.adjust_voters(cx);
            }
            return true;
        }
        if transfer.change != Some(id) {
            return false;
        }
        transfer.change = None;
        if let Ok(QuorumReply::Voters(voters)) = outcome {
            self.on_voters(voters.clone(), cx);
            self.adjust_voters(cx);
        }
        true
    }

    /// Records when each voter went down. If a voter was already down when this node started, the time of the first
    /// check is used.
    pub(in crate::engine) fn record_down_voters(&mut self, is_up_to_date: bool, cx: &ConsensusContext<'_>) {
        let Some(voters) = &self.voters else { return };
        // A node that was frozen may not have noticed yet that a voter is back.
        if is_up_to_date {
            self.down_checked_ms = cx.now.mono_ms();
        }
        let is_down = |node: &NodeId| {
            *node != self.id.node && cx.peers.get(node).is_none_or(|peer| peer.liveness == Liveness::Down)
        };
        let down: BTreeSet<NodeId> = voters.nodes().into_iter().filter(is_down).collect();
        self.down_voters.retain(|node, _| down.contains(node));
        for node in down {
            self.down_voters.entry(node).or_insert(cx.now.mono_ms());
        }
    }
}

/// The status of a peer in the choice of a leader, where one that the gate bars counts as down.
fn liveness_as_leader(node: &NodeId, cx: &ConsensusContext<'_>) -> Liveness {
    match cx.peers.get(node) {
        Some(peer) if !cx.members.is_barred_by_gate(node) => peer.liveness,
        _ => Liveness::Down,
    }
}
