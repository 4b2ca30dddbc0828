//! Changes the set of voters. Before the change is complete, both sets accept the value of every register.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::message::LISTED_MAX;
use super::request::{VOTERS, VotersChange};
use super::state::Action;
use super::{
    BallotMessage, Consensus, Context, Freed, QuorumReply, QuorumRequest, QuorumRequestId, QuorumResult, Voter, Voters,
};
use crate::clock::{Clock, NodeId};
use crate::engine::hooks::Mutant;
use crate::engine::io::Event;
use crate::engine::members::detector::Liveness;

/// The maximum number of registers to transfer at once.
const AT_ONCE: usize = 16;
/// The absence of a voter never shrinks the set below this size. A smaller set survives no failure.
const VOTERS_MIN: usize = 3;

/// The progress of a change of voters. Only the leader of the change tracks it. Each step can be repeated, so another
/// node can take over.
#[derive(Debug, Default)]
pub struct Transfer {
    /// The version of the voters during this change.
    version: u64,
    /// The progress of each old voter in listing its registers.
    listed: BTreeMap<Voter, Listing>,
    names: BTreeSet<String>,
    /// The registers for which any request was decided during this change. The new set has accepted them too, so they
    /// need no transfer.
    decided: BTreeSet<Arc<str>>,
    again: BTreeMap<QuorumRequestId, String>,
    change: Option<QuorumRequestId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Listing {
    /// A pending request: the last name that was received, and the time of the request, in µs.
    PreparedRequest(Option<String>, u64),
    Whole,
}

/// The time limit for a voter to list its registers, in µs. After this time, the request is repeated.
const LIST_US: u64 = 1_000_000;

impl Transfer {
    pub(super) fn note_decided(&mut self, register: &Arc<str>, version: u64) {
        if self.version == version {
            self.names.remove(&**register);
            self.decided.insert(register.clone());
        }
    }
}

impl Consensus {
    /// The founder of a cluster is its first voter.
    pub(in crate::engine) fn found(&mut self) {
        self.keep_voters(Voters::founded_by(self.own()));
    }

    /// Makes this node the only voter.
    pub(super) fn recover_voters(&mut self, cx: &Context<'_>) -> Voters {
        while self.has_old_registers() {
            self.remove_old_registers();
        }
        let voters = Voters::recovered_by(self.own(), self.voters.as_ref(), cx.now.wall_ms);
        self.raise_freed(&Freed { since: voters.version, clock: Clock::new() }, cx);
        self.take_voters(voters.clone(), cx);
        voters
    }

    /// Makes this node the only voter of a restored cluster. See [`Voters::restored_by`].
    pub(in crate::engine) fn restore_voters(&mut self, token_max: u64, taken_ms: u64, cx: &Context<'_>) -> Voters {
        let wall_ms = if cx.planted(Mutant::RestoreRepeatsToken) { taken_ms } else { cx.now.wall_ms };
        let voters = Voters::restored_by(self.own(), token_max, taken_ms, wall_ms);
        self.take_voters(voters.clone(), cx);
        voters
    }

    /// Adopts voters received from another node. A later version always wins, because it was decided.
    pub(super) fn on_voters(&mut self, voters: Voters, cx: &Context<'_>) {
        if self.voters.as_ref().is_none_or(|known| known.version < voters.version) {
            self.take_voters(voters, cx);
            self.check_rollback(cx);
        }
    }

    fn take_voters(&mut self, voters: Voters, cx: &Context<'_>) {
        let floor = self.voters.as_ref().map(Voters::floor);
        self.keep_voters(voters.clone());
        if floor != Some(voters.floor()) {
            self.sweep.begin(self.place(&self.id.node), cx.now.mono_us);
        }
        self.promises.clear();
        self.say_to_neighbours(&BallotMessage::Voters(voters.clone()), cx);
        self.actions.extend([Action::Persist, Action::Emit(Event::VotersChanged(voters))]);
    }

    /// Sends the voters to a peer that reported an older version.
    pub(in crate::engine) fn handle_version(&mut self, peer: NodeId, known: u64) {
        if let Some(voters) = self.voters.as_ref().filter(|voters| voters.version > known) {
            self.actions.push(Action::Send { to: peer, message: BallotMessage::Voters(voters.clone()) });
        }
    }

    /// Takes the next step towards the wanted set of voters. Usually only the leader does this. A voter with too many
    /// registers can also begin a change.
    pub(in crate::engine) fn adjust_voters(&mut self, cx: &Context<'_>) {
        let Some(voters) = self.voters.clone() else { return };
        // If the leader is not a voter, it does not know that the voters have too many registers.
        let may_begin = voters.next.is_none() && self.is_crowded(cx);
        // In a large cluster, each group may have a leader. The voters decide between their proposals.
        let liveness = |node: &NodeId| cx.peers.get(node).map_or(Liveness::Down, |peer| peer.liveness);
        if self.transfer.change.is_some() || !(may_begin || cx.members.leads(&self.id.node, liveness)) {
            return;
        }
        let change = match &voters.next {
            Some(_) if !self.transfer(&voters, cx) => return,
            Some(_) => VotersChange::Complete { from: voters },
            None => match self.wanted_voters(&voters, cx) {
                Some(set) => VotersChange::Begin { from: voters, set },
                None => return,
            },
        };
        if cx.planted(Mutant::ReplacedAlone)
            && !self.gone.is_empty()
            && let VotersChange::Begin { from, set } = &change
            && let Some(alone) = from.begin(set.clone()).and_then(|joint| joint.complete())
        {
            return self.on_voters(alone, cx);
        }
        self.change_voters(change, cx);
    }

    /// Asks the voters to change the set of voters. Does nothing while another change is pending.
    pub(super) fn change_voters(&mut self, change: VotersChange, cx: &Context<'_>) {
        if self.transfer.change.is_none() {
            // Store the id first, because the result may arrive before `ask` returns.
            self.transfer.change = Some(self.next_ask());
            self.ask(VOTERS, QuorumRequest::Voters(change), cx);
        }
    }

    /// Continues to transfer the registers to the new set. Returns true if the transfer is complete.
    fn transfer(&mut self, voters: &Voters, cx: &Context<'_>) -> bool {
        if self.transfer.version != voters.version {
            self.transfer = Transfer { version: voters.version, ..Transfer::default() };
        }
        if cx.planted(Mutant::VoterChangeForgotten) {
            return true;
        }
        // A majority of the old set lists its registers. From then on, that majority refuses proposers that do not know
        // of the change.
        let old = Voters { next: None, ..voters.clone() };
        if !old.is_quorum(|voter| self.transfer.listed.get(voter) == Some(&Listing::Whole)) {
            for voter in &voters.set {
                let after = match self.transfer.listed.get(voter) {
                    None => None,
                    Some(Listing::PreparedRequest(after, at_us)) if cx.now.mono_us >= at_us + LIST_US => after.clone(),
                    Some(_) => continue,
                };
                self.ask_to_list(*voter, voters.version, after, cx);
            }
            return false;
        }
        // If a request fails at once, its name returns to `names`. The next heartbeat retries it.
        let room = AT_ONCE.saturating_sub(self.transfer.again.len());
        let next: Vec<String> = self.transfer.names.iter().take(room).cloned().collect();
        for name in next {
            self.transfer.names.remove(&name);
            self.transfer.again.insert(self.next_ask(), name.clone());
            self.ask(&name, QuorumRequest::Again, cx);
        }
        self.transfer.names.is_empty() && self.transfer.again.is_empty()
    }

    fn ask_to_list(&mut self, voter: Voter, version: u64, after: Option<String>, cx: &Context<'_>) {
        self.transfer.listed.insert(voter, Listing::PreparedRequest(after.clone(), cx.now.mono_us));
        self.say(voter.node, BallotMessage::List { version, after }, cx);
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
        self.answer_later(peer, BallotMessage::Listed { version, store: self.store(), after, registers });
    }

    pub(super) fn on_listed(
        &mut self,
        voter: Voter,
        version: u64,
        after: Option<String>,
        registers: Vec<String>,
        cx: &Context<'_>,
    ) {
        let transfer = &mut self.transfer;
        let asked = |listing: &Listing| matches!(listing, Listing::PreparedRequest(asked, _) if *asked == after);
        // Ignore an answer that comes twice, is about another change, or comes from a voter that was not asked.
        if transfer.version != version || !transfer.listed.get(&voter).is_some_and(asked) {
            return;
        }
        let last = registers.last().cloned().filter(|_| registers.len() == LISTED_MAX);
        let decided = &transfer.decided;
        transfer.names.extend(registers.into_iter().filter(|name| name != VOTERS && !decided.contains(&**name)));
        if last.is_some() {
            return self.ask_to_list(voter, version, last, cx);
        }
        transfer.listed.insert(voter, Listing::Whole);
        self.adjust_voters(cx);
    }

    /// Handles the result of a request. Returns true if the request belongs to a change of voters.
    pub(super) fn on_own(&mut self, id: QuorumRequestId, outcome: &QuorumResult, cx: &Context<'_>) -> bool {
        let transfer = &mut self.transfer;
        if let Some(name) = transfer.again.remove(&id) {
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

    /// The next set of voters, if a change is due. A majority of the new set must be able to answer. Otherwise the
    /// change would never end.
    fn wanted_voters(&self, voters: &Voters, cx: &Context<'_>) -> Option<Vec<Voter>> {
        let can_answer =
            |set: &Vec<Voter>| set.iter().filter(|voter| self.can_answer(voter, cx)).count() > set.len() / 2;
        let changes = self.replaced_voters(voters, cx).chain(self.voters_without_gone(voters, cx));
        changes.chain(self.grown_voters(voters, cx)).find(can_answer)
    }

    /// The possible next sets. Each one replaces or removes a voter that left, or updates the store id of one voter.
    fn replaced_voters(&self, voters: &Voters, cx: &Context<'_>) -> impl Iterator<Item = Vec<Voter>> {
        voters.set.iter().filter_map(move |voter| {
            let member = cx.members.get(&voter.node)?;
            let others = voters.set.iter().filter(|other| *other != voter).copied();
            let new = member.acceptor.filter(|store| *store != voter.store && self.is_ready(&voter.node, voters, cx));
            match new {
                // Add the replacement in the same change. A smaller set may not survive the next failure.
                _ if member.left => Some(others.chain(self.candidates(voters, cx).first().copied()).collect()),
                Some(store) => Some(others.chain([Voter { node: voter.node, store }]).collect()),
                None => None,
            }
        })
    }

    /// Records when each voter went down. If a voter was already down when this node started, the time of the first
    /// check is used.
    pub(in crate::engine) fn note_gone(&mut self, is_up_to_date: bool, cx: &Context<'_>) {
        let Some(voters) = &self.voters else { return };
        // A node that was frozen may not have noticed yet that a voter is back.
        if is_up_to_date {
            self.gone_checked_ms = cx.now.mono_ms();
        }
        let is_down = |node: &NodeId| {
            *node != self.id.node && cx.peers.get(node).is_none_or(|peer| peer.liveness == Liveness::Down)
        };
        let down: BTreeSet<NodeId> = voters.nodes().into_iter().filter(is_down).collect();
        self.gone.retain(|node, _| down.contains(node));
        for node in down {
            self.gone.entry(node).or_insert(cx.now.mono_ms());
        }
    }

    /// The set of voters in which a member replaces one voter that is down. A member with the same host name replaces
    /// the voter at once. Any other member waits for `replace_voters_after_ms`, because the voter may come back.
    fn voters_without_gone(&self, voters: &Voters, cx: &Context<'_>) -> Option<Vec<Voter>> {
        let candidates = self.candidates(voters, cx);
        let name = |node: &NodeId| cx.members.get(node).map(|member| member.name.as_str());
        let is_over = |node: &NodeId| {
            let since_ms = self.gone.get(node);
            since_ms.is_some_and(|since_ms| {
                self.gone_checked_ms >= since_ms.saturating_add(cx.config.replace_voters_after_ms)
            })
        };
        let replacement = |gone: &Voter| {
            let namesake = candidates.iter().find(|candidate| name(&candidate.node) == name(&gone.node));
            let namesake = namesake.filter(|_| self.gone.contains_key(&gone.node));
            namesake.or_else(|| candidates.first().filter(|_| is_over(&gone.node))).copied()
        };
        let without = |gone: &Voter, new: Option<Voter>| {
            let others = voters.set.iter().filter(|other| *other != gone).copied();
            others.chain(new).collect::<Vec<Voter>>()
        };
        let replaced = voters.set.iter().find_map(|gone| Some(without(gone, Some(replacement(gone)?))));
        // Voters free registers only while all voters are reachable. So remove a lost voter even without a replacement.
        let is_lost = |gone: &&Voter| {
            let blocks = cx.overview.away.contains(&gone.node) && self.acceptor.len() > cx.config.limits.registers;
            voters.set.len() > VOTERS_MIN && is_over(&gone.node) && (blocks || self.is_crowded(cx))
        };
        replaced.or_else(|| voters.set.iter().find(is_lost).map(|gone| without(gone, None)))
    }

    /// True if this voter has more than half of the maximum number of registers.
    pub(super) fn is_crowded(&self, cx: &Context<'_>) -> bool {
        self.acceptor.len() > cx.config.limits.registers_max / 2
    }

    /// True if the node can become a voter, or return as a voter with a new store. It must have reported the current
    /// version of the voters. This report proves that the node has caught up with the voters and has removed any old
    /// registers.
    fn is_ready(&self, node: &NodeId, voters: &Voters, cx: &Context<'_>) -> bool {
        let of_peer = || cx.peers.get(node).map_or(0, |peer| peer.voters);
        voters.version == if *node == self.id.node { self.version_reported } else { of_peer() }
    }

    /// The members that can become voters, in order of ids.
    fn candidates(&self, voters: &Voters, cx: &Context<'_>) -> Vec<Voter> {
        let as_voter = |node: NodeId| {
            let store = cx.members.get(&node)?.acceptor?;
            let is_voter = voters.at(&node).next().is_some();
            Some(Voter { node, store })
                .filter(|voter| !is_voter && self.is_ready(&node, voters, cx) && self.can_answer(voter, cx))
        };
        cx.members.present().filter_map(as_voter).collect()
    }

    /// Adds two voters to an odd set, or one voter to an even set. So the new size is odd. An even size has no benefit:
    /// four voters are slower than three, and do not tolerate more failures.
    fn grown_voters(&self, voters: &Voters, cx: &Context<'_>) -> Option<Vec<Voter>> {
        let candidates = self.candidates(voters, cx);
        let pair = if voters.set.len() % 2 == 1 { 2 } else { 1 };
        let has_room = voters.set.len() + pair <= cx.config.limits.voters;
        let new = candidates.get(..pair).filter(|_| has_room)?;
        Some(voters.set.iter().chain(new).copied().collect())
    }

    /// True if the node is alive and has the store of this voter.
    fn can_answer(&self, voter: &Voter, cx: &Context<'_>) -> bool {
        let store = cx.members.get(&voter.node).and_then(|member| member.acceptor);
        let is_alive = || cx.peers.get(&voter.node).is_some_and(|peer| peer.liveness == Liveness::Alive);
        store == Some(voter.store) && (voter.node == self.id.node || is_alive())
    }
}
