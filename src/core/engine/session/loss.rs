//! Decides whether the writes that a session waits for are lost for good, so that its client can go on without them.
//!
//! Two things must be true. First, no node that the cluster reaches has them, which an [inquiry](super::inquiry) finds
//! out. Second, their writer cannot bring them: its node has answered the inquiry, or the cluster has given up on it.
//!
//! Other members that are off do not count, although one of them could have a copy. In a large cluster, some member is
//! always off, so the session would never continue.
//!
//! # Known limits
//!
//! - If the only permanent member starts from a restored disk and reaches no ephemeral member for 10 s, it answers
//!   requests with a session token although it may lack their writes. So does a node that is cut off and starts from a
//!   disk that was copied during its last run, but only for the sessions that it has served last.
//! - If a session has lost writes of a start that no reachable member has heard of, it waits for every permanent member
//!   that is off, for up to an hour. In a large cluster, only a node that reaches a voter can tell that writes are
//!   lost.

use super::inquiry::can_answer;
use super::{SessionToken, Sessions};
use crate::clock::Slot;
use crate::engine::Mutant;
use crate::engine::members::fence::FenceState;
use crate::engine::message::Question;

impl Sessions<'_> {
    /// The token with which a session can continue, if it has seen writes that are lost. `None` if it has not, or if
    /// waiting can help. Call [`Replica::inquire_about`](crate::engine::Replica::inquire_about) first, and wait while
    /// [`Self::is_inquiring`].
    pub fn surviving_part(&self, token: &SessionToken) -> Option<SessionToken> {
        if !self.has_omitted_writes(token) || self.satisfies(token) {
            return None;
        }
        if !self.is_of_other_cluster(token) && self.missing_replica_count(token) > 0 {
            let question = self.question_about(token)?;
            if !self.is_denied_by_all(&question) && !self.config.planted(Mutant::LostUnasked) {
                return None;
            }
        }
        let mut surviving = self.present_part(token);
        self.add_marks(&mut surviving);
        Some(surviving)
    }

    /// True while this node waits for the members to say whether they have the writes that it lacks of this token.
    pub fn is_inquiring(&self, token: &SessionToken) -> bool {
        self.question_about(token).is_some_and(|question| self.inquiries.is_open(&question))
    }

    /// What to ask the members. `None` if their answers would not matter.
    pub(in crate::engine) fn question_about(&self, token: &SessionToken) -> Option<Question> {
        if !self.has_omitted_writes(token) || self.is_of_other_cluster(token) {
            return None;
        }
        let mut beyond = Vec::new();
        for entry in token.writes() {
            let slot = self.state.replica_table().slot_of_key(entry.key);
            let seq = slot.map_or(0, |slot| self.state.clock().get(slot));
            if seq >= entry.seq {
                continue;
            }
            if self.waits_for_writer(slot, seq + 1) {
                return None;
            }
            beyond.push((entry.key, seq));
        }
        beyond.sort_unstable();
        let question = Question { beyond, is_forwarded: false };
        (!question.beyond.is_empty() && !self.may_get(&question)).then_some(question)
    }

    /// True if the writer of an op cannot be asked now, and may come back with it.
    fn waits_for_writer(&self, slot: Option<Slot>, seq: u64) -> bool {
        let membership = self.membership;
        let members = membership.members();
        let writer = slot.map(|slot| self.state.replica_table().id(slot).node);
        if self.config.planted(Mutant::OnlyOwnLossTold) && writer != Some(membership.own.id.node) {
            return true;
        }
        if writer.is_some_and(|node| membership.is_reached(&node)) {
            return false;
        }
        // The majority may have got the op before it gave up on the writer.
        if !membership.has_quorum() && members.present().any(|node| !membership.is_reached(&node)) {
            return true;
        }
        match writer {
            _ if slot.is_some_and(|slot| self.is_discarded(slot, seq)) => false,
            Some(node) if members.has_left(&node) => false,
            Some(node) if members.is_present(&node) => true,
            // The op may be from any member that has restarted while it was cut off.
            _ => self.expects_a_member(),
        }
    }

    /// True if a permanent member is out of reach, and has not been so for long.
    fn expects_a_member(&self) -> bool {
        let away = self.membership.away();
        self.membership.members().present_entries().any(|(node, member)| {
            let is_long_gone = member.absent_ms > 0 || away.contains(node);
            !is_long_gone && !member.expiry.is_ephemeral && !self.membership.is_reached(node)
        })
    }

    fn is_discarded(&self, slot: Slot, seq: u64) -> bool {
        self.fences.barring_state(slot, seq) == Some(FenceState::Discarded)
    }

    /// True if this node has one of the ops in question, or may soon have it.
    pub(in crate::engine) fn may_get(&self, question: &Question) -> bool {
        let is_salvaging = self.salvaged.is_waiting(self.state) && !self.membership.membership.has_current_data();
        if is_salvaging || self.state.join_stage().is_some() {
            return true;
        }
        question.beyond.iter().any(|&(key, seq)| self.may_get_op(key, seq.saturating_add(1)))
    }

    /// The reported clocks of the peers do not count. They never go down, and each peer answers for itself.
    fn may_get_op(&self, key: u64, seq: u64) -> bool {
        let mut linked = self.membership.peers.values().filter(|peer| can_answer(peer));
        let is_running = linked.any(|peer| peer.replica.is_some_and(|replica| replica.key() == key));
        let Some(slot) = self.state.replica_table().slot_of_key(key) else { return is_running };
        let is_own = self.state.replica_table().id(slot).node == self.membership.own.id.node;
        let has_op = self.state.clock().get(slot) >= seq;
        // The writer keeps a discarded op until it restarts, but gives it to nobody.
        if self.is_discarded(slot, seq) {
            return has_op && !is_own;
        }
        // After a power cut, the members return one by one, and the last one may have saved what this node has lost.
        if is_own && self.inquiries.has_just_started() && self.expects_a_member() {
            return true;
        }
        has_op
            || is_running
            || self.may_apply_parked(slot, seq)
            || self.fences.barring_state(slot, seq).is_some() && self.fences.has_quarantined(slot)
    }

    /// The batch of a peer expires if its dependencies are lost. One from this node's disk stays parked for ever, so it
    /// counts only while somebody has the op that it waits for.
    fn may_apply_parked(&self, slot: Slot, seq: u64) -> bool {
        let Some((sender, awaited)) = self.parked.first_from(slot, seq) else { return false };
        let mut linked = self.membership.peers.values().filter(|peer| can_answer(peer));
        sender != self.membership.own.id.node
            || self.state.clock().covers(awaited)
            || linked.any(|peer| peer.durable.covers(awaited))
    }

    /// True if every node that the cluster reaches now has said that it lacks the ops.
    fn is_denied_by_all(&self, question: &Question) -> bool {
        let Some(lacking) = self.inquiries.result(question) else { return false };
        let membership = self.membership;
        let peers = membership.peers.iter().map(|(node, _)| *node);
        let mut nodes = membership.members().present().chain(peers).chain([membership.own.id.node]);
        nodes.all(|node| lacking.contains(&node) || !membership.is_reached(&node))
    }
}
