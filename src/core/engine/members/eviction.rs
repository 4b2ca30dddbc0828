//! Evicts a lost member, so that nobody waits for it any more. A quorum must agree, so that the two sides of a
//! partition cannot evict each other. After the quorum has agreed, an ordinary write records the eviction, see
//! [`departure_edit`].

use serde_json::json;

use super::{MembershipView, member};
use crate::clock::NodeId;
use crate::crdt::Value;
use crate::document::plan::Edit;
use crate::document::{Address, AddressError};
use crate::engine::Liveness;
use crate::engine::hooks::Mutant;
use crate::engine::io::Now;
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::{FieldsChange, FieldsOutcome, QuorumError, QuorumReply, QuorumResult};

/// The decided field of the member's document. It records who evicted the member, and when.
const EVICTED: &str = "evicted";

/// The reason why a member cannot be evicted. The voters were not asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum NotLost {
    /// No member has this id.
    #[error("no member has the id {0}")]
    NoSuchMember(NodeId),
    /// A node cannot evict itself.
    #[error("a node cannot evict itself: use `folkmoot members leave`")]
    Itself,
    /// The member has left, or was evicted already.
    #[error("{0} has left or was evicted already")]
    Gone(NodeId),
    /// This node still hears from the node that is said to be lost.
    #[error("{0} is not lost: this node still hears from it. Stop it first, or run `folkmoot members leave` on it")]
    Alive(NodeId),
    /// A name does not make a valid address of a document.
    #[error(transparent)]
    Address(#[from] AddressError),
}

/// The reason why a quorum did not agree to evict a member. The member is not evicted. If the result is unknown, the
/// quorum may still have agreed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EvictionNotAgreed {
    /// The voters gave no decision.
    Quorum(QuorumError),
    /// Somebody holds the lock of the member's document.
    Held {
        /// The name of the client that has the lock.
        holder: String,
        /// The fencing token that the holder got with its lease.
        token: u64,
    },
}

/// The edit that marks a member as gone. It is used both for leaving and for eviction.
pub fn departure_edit() -> Edit {
    Edit::Set { field: "status".into(), value: json!("left") }
}

impl<'a> MembershipView<'a> {
    /// Returns the address of the member's document, and the change to send to a quorum. Fails if this node hears from
    /// the member.
    pub fn plan_eviction(
        &self,
        member: &NodeId,
        by: &str,
        request: RequestId,
        now: Now,
    ) -> Result<(Address, FieldsChange), NotLost> {
        let known = self.membership.members.get(member).ok_or(NotLost::NoSuchMember(*member))?;
        match self.liveness(member) {
            _ if *member == self.own.id.node => return Err(NotLost::Itself),
            _ if known.left && !known.has_expired() => return Err(NotLost::Gone(*member)),
            Liveness::Alive => return Err(NotLost::Alive(*member)),
            Liveness::Suspect | Liveness::Down => {}
        }
        let evicted = Value::encode_json(&json!({ "by": by, "at_ms": now.wall_ms }));
        let set = vec![(EVICTED.to_owned(), Some(evicted))];
        Ok((member::address(*member)?, FieldsChange { set, ..FieldsChange::read(request) }))
    }

    /// Checks that the quorum decided the eviction. Write the departure only after this succeeds.
    pub fn check_eviction_agreed(&self, outcome: &QuorumResult) -> Result<(), EvictionNotAgreed> {
        if self.config.planted(Mutant::EvictedAlone) {
            return Ok(());
        }
        match outcome {
            Ok(QuorumReply::Fields(verdict)) if verdict.outcome == FieldsOutcome::Done => Ok(()),
            Ok(QuorumReply::Fields(verdict)) => {
                let lock = &verdict.register.lock;
                let holder = lock.held.as_ref().map(|held| held.holder.clone()).unwrap_or_default();
                Err(EvictionNotAgreed::Held { holder, token: lock.token })
            }
            Ok(_) => Err(EvictionNotAgreed::Quorum(QuorumError::Unknown)),
            Err(error) => Err(EvictionNotAgreed::Quorum(*error)),
        }
    }

    /// True if the cluster counts this node as gone. If the node is still running, it announces itself again, see
    /// [`Replica::announce_self`](crate::engine::Replica::announce_self).
    pub fn is_marked_as_left(&self) -> bool {
        self.membership.members.get(&self.own.id.node).is_some_and(|member| member.left)
    }
}
