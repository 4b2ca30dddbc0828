//! The requests that a node can have the voters decide, and their replies. A request changes a lock, the decided fields
//! of a document, or the set of voters.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::lock::{ExpiredGrant, Lock, LockChange, LockVerdict};
use super::{
    AcceptedValue, ChangeResult, Confirmation, DecidedFields, DocumentRegister, FieldsChange, FieldsOutcome,
    FieldsVerdict, HandoverChange, RegisterChange, Voter, Voters,
};
use crate::clock::ReplicaId;
use crate::document::codec::{decode_serde, encode_serde};

pub use folkmoot_base::lock::QuorumError;

pub const VOTERS: &str = "voters";
/// The prefix of the name of a document's register. The register holds the document's lock and its decided fields.
pub const DOCUMENT_REGISTER_PREFIX: &str = "guard/";

/// A change of one register, which a majority of the voters must decide.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum QuorumRequest {
    Lock(LockChange),
    /// Like `Lock`, and keeps track of the writes of the holders.
    Handover(LockChange, HandoverChange),
    /// Checks that a lock is still held, and records the writes that were made under it.
    Confirm(Confirmation),
    /// Releases a grant that was not delivered, unless somebody has claimed or renewed it since.
    PassOn(ExpiredGrant),
    Fields(FieldsChange),
    Voters(VotersChange),
    /// Make the new voters accept the register unchanged.
    Reaccept,
    /// Only gets the voters' promise, so that the next request needs one round trip.
    Prepare,
    /// Reads a lock without a ballot, so that its holder keeps the voters' promise.
    Peek,
}

/// The reply to a request that a majority of the voters has answered.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum QuorumReply {
    Lock(LockVerdict),
    Fields(FieldsVerdict),
    /// The voters after this decision. Another node's change may have come first.
    Voters(Voters),
    Reaccepted,
    Prepared,
    /// The lock after all earlier decisions. It may also have a later change that is never decided.
    Peeked(Lock),
    /// All registers, as a majority has accepted them.
    Registers(Arc<Registers>),
    /// A newer version of this program wrote the register. This request did not change it.
    Unreadable,
    /// The voters do not have the register, and this node may lack the document. Nothing was changed.
    Behind,
}

/// A change of the register that holds the set of voters.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum VotersChange {
    /// Begin to replace the voters with `set`. This does nothing if the current voters are no longer `from`.
    Begin { from: Voters, set: Vec<Voter> },
    /// The new set has accepted every register.
    Complete { from: Voters },
    /// Begin a new epoch with the same voters. `round` is the highest ballot round so far.
    Epoch { from: Voters, round: u64 },
}

impl RegisterChange for VotersChange {
    type Verdict = Voters;

    fn apply(&self, current: Option<&[u8]>) -> ChangeResult<Voters> {
        let (Self::Begin { from, .. } | Self::Complete { from } | Self::Epoch { from, .. }) = self;
        // The register can be empty, because the founder of the cluster becomes the first voter without a ballot.
        let known: Option<Voters> = current.and_then(|value| decode_serde(value).ok());
        // The register can be outdated, because a recovery also sets the voters without a ballot.
        let now = known.filter(|known| known.version >= from.version).unwrap_or_else(|| from.clone());
        let next = match self {
            _ if now.version != from.version => None,
            Self::Begin { set, .. } => now.begin(set.clone()),
            Self::Complete { .. } => now.complete(),
            Self::Epoch { round, .. } => now.in_new_epoch(*round),
        };
        match next {
            Some(next) => ChangeResult::Write(encode_serde(&next), next),
            None => ChangeResult::Keep(now),
        }
    }
}

/// The requests of one decision, in the form in which a proposer applies them to a register. The voters may have
/// garbage-collected (*freed*) the register, so the requests come with the data to rebuild it: a lower bound for new
/// fencing tokens, and the decided fields from this node's copy of the document.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct PreparedRequests {
    /// Each is applied to the value that the one before it has left.
    pub requests: Vec<QuorumRequest>,
    pub proposer: ReplicaId,
    /// The round of the ballot.
    pub round: u64,
    /// The version of the voters that are asked.
    pub voters_version: u64,
    /// True if the requests are applied to a value that is known to be decided.
    pub follows_decision: bool,
    /// All new tokens and versions must be above this number.
    pub floor: u64,
    /// The decided fields in the document. `None` if this node may lack the document.
    pub published: Option<DecidedFields>,
}

impl RegisterChange for PreparedRequests {
    type Verdict = Vec<QuorumReply>;

    fn apply(&self, current: Option<&[u8]>) -> ChangeResult<Vec<QuorumReply>> {
        let mut written = None;
        let mut replies = Vec::with_capacity(self.requests.len());
        for request in &self.requests {
            match self.apply_request(request, written.as_deref().or(current)) {
                ChangeResult::Write(value, reply) => {
                    written = Some(value);
                    replies.push(reply);
                }
                ChangeResult::Keep(reply) => replies.push(reply),
            }
        }
        match written {
            Some(value) => ChangeResult::Write(value, replies),
            None => ChangeResult::Keep(replies),
        }
    }
}

impl PreparedRequests {
    fn apply_request(&self, request: &QuorumRequest, current: Option<&[u8]>) -> ChangeResult<QuorumReply> {
        match request {
            QuorumRequest::Lock(change) => {
                self.apply_to_register(current, |guard| QuorumReply::Lock(change.apply(&mut guard.lock)))
            }
            QuorumRequest::Handover(change, handover) => {
                self.apply_to_register(current, |guard| QuorumReply::Lock(handover.apply(change, guard)))
            }
            QuorumRequest::Confirm(confirmation) => self.apply_to_register(current, |guard| {
                QuorumReply::Lock(confirmation.apply(self.proposer.key(), self.voters_version, &mut guard.lock))
            }),
            QuorumRequest::PassOn(grant) => self.apply_to_register(current, |DocumentRegister { lock, .. }| {
                let is_unchanged = lock.held.as_ref().is_some_and(|held| held.as_expired(lock.token) == *grant);
                let change = if is_unchanged { LockChange::Release { token: grant.token } } else { LockChange::Read };
                QuorumReply::Lock(change.apply(lock))
            }),
            QuorumRequest::Fields(change) => self.apply_to_register(current, |guard| {
                let before = guard.fields.version;
                let outcome = guard.apply_fields_change(change);
                if guard.fields.version != before {
                    guard.writer = Some(self.proposer.node);
                }
                QuorumReply::Fields(FieldsVerdict { outcome, register: guard.clone() })
            }),
            QuorumRequest::Voters(change) => change.apply(current).map(QuorumReply::Voters),
            QuorumRequest::Reaccept => match current {
                Some(value) => ChangeResult::Write(value.to_vec(), QuorumReply::Reaccepted),
                None => ChangeResult::Keep(QuorumReply::Reaccepted),
            },
            QuorumRequest::Prepare => ChangeResult::Keep(QuorumReply::Prepared),
            QuorumRequest::Peek => unreachable!("a peek has no ballot"),
        }
    }

    fn apply_to_register(
        &self,
        current: Option<&[u8]>,
        change: impl FnOnce(&mut DocumentRegister) -> QuorumReply,
    ) -> ChangeResult<QuorumReply> {
        let before = match (current, &self.published) {
            (Some(value), _) => DocumentRegister::decode(Some(value)),
            (None, Some(published)) => Ok(DocumentRegister::rebuild(self.floor, published.clone())),
            (None, None) => return ChangeResult::Keep(QuorumReply::Behind),
        };
        let Ok(before) = before else { return ChangeResult::Keep(QuorumReply::Unreadable) };
        // A voter that missed the freeing still has the old value, with a lower token and version. So even a read must
        // store the rebuilt value. Otherwise a later read through that voter would go back.
        let rebuilt = (current.is_none() && self.floor > 0).then(|| before.encode());
        let changed = before.change(self.floor, |guard| {
            let confirmed = &mut guard.lock.confirmed;
            confirmed.are_stored |= self.follows_decision && !confirmed.last.is_empty();
            let earlier = guard.lock.grant_id();
            let mut reply = change(guard);
            if guard.lock.grant_id() != earlier {
                [&mut guard.lock].into_iter().chain(reply.lock_mut()).for_each(|lock| lock.mark_lease(self.round));
            }
            reply
        });
        match (changed, rebuilt) {
            (ChangeResult::Keep(verdict), Some(value)) => ChangeResult::Write(value, verdict),
            (applied, _) => applied,
        }
    }
}

impl QuorumRequest {
    pub(in crate::engine) fn lock_change(&self) -> Option<&LockChange> {
        if let Self::Lock(change) | Self::Handover(change, _) = self { Some(change) } else { None }
    }

    /// Records that voters were asked to accept this value.
    pub(in crate::engine) fn record_proposed(&mut self, value: &[u8]) {
        if let Self::Fields(change) = self
            && let Ok(guard) = DocumentRegister::decode(Some(value))
        {
            change.proposed = change.proposed.into_iter().chain([guard.fields.version]).min();
        }
    }
}

impl QuorumReply {
    /// True if a change of fields was not applied. Its ballot only completes the decision of another request.
    pub(in crate::engine) fn is_refusal_of_fields(&self) -> bool {
        matches!(self, Self::Fields(verdict) if !matches!(verdict.outcome, FieldsOutcome::Done | FieldsOutcome::Unknown))
    }

    fn lock_mut(&mut self) -> Option<&mut Lock> {
        match self {
            Self::Lock(verdict) => Some(verdict.lock_mut()),
            Self::Fields(verdict) => Some(&mut verdict.register.lock),
            _ => None,
        }
    }
}

impl<V> ChangeResult<V> {
    fn map<T>(self, convert: impl FnOnce(V) -> T) -> ChangeResult<T> {
        match self {
            Self::Write(value, verdict) => ChangeResult::Write(value, convert(verdict)),
            Self::Keep(verdict) => ChangeResult::Keep(convert(verdict)),
        }
    }
}

/// Identifies a request that this node has submitted to consensus, so that the caller can match the result to it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct QuorumRequestId(pub u64);

/// The reply to one request to the voters, or the reason why there was no decision.
pub type QuorumResult = Result<QuorumReply, QuorumError>;

/// The value that was accepted for each consensus register, by the register's name. A checkpoint saves the locks and
/// the decided fields in this form.
pub type Registers = BTreeMap<String, AcceptedValue>;

#[cfg(test)]
mod tests {
    use super::super::samples::voter;
    use super::*;
    use crate::clock::{Incarnation, NodeId};

    #[test]
    fn a_change_of_voters_needs_the_current_voters_and_is_idempotent() {
        let first = Voters::founded_by(voter(1));
        let begin = VotersChange::Begin { from: first.clone(), set: vec![voter(1), voter(2)] };
        let ChangeResult::Write(value, joint) = begin.apply(None) else { panic!("not begun") };
        assert_eq!((joint.version, joint.next.as_ref().map(Vec::len)), (2, Some(2)));
        assert_eq!(begin.apply(Some(&value)), ChangeResult::Keep(joint.clone()), "asked again");
        let other = VotersChange::Begin { from: first.clone(), set: vec![voter(3)] };
        assert_eq!(other.apply(Some(&value)), ChangeResult::Keep(joint.clone()), "too late");
        assert_eq!(VotersChange::Complete { from: first }.apply(Some(&value)), ChangeResult::Keep(joint.clone()));
        let complete = VotersChange::Complete { from: joint };
        let ChangeResult::Write(_, done) = complete.apply(Some(&value)) else { panic!("not done") };
        assert_eq!((done.version, done.set.len(), done.next), (3, 2, None));
    }

    #[test]
    fn a_read_stores_a_register_that_may_have_been_freed() {
        let read = |floor| PreparedRequests {
            requests: vec![QuorumRequest::Lock(LockChange::Read)],
            proposer: ReplicaId { node: NodeId([1; 32]), incarnation: Incarnation([1; 16]) },
            round: 101,
            voters_version: 1,
            follows_decision: false,
            floor,
            published: Some(DecidedFields::default()),
        };
        assert!(matches!(read(0).apply(None), ChangeResult::Keep(_)), "nothing is freed before the first epoch");
        let ChangeResult::Write(value, _) = read(100).apply(None) else {
            panic!("an old copy could win the next read")
        };
        assert_eq!(DocumentRegister::decode(Some(&value)).unwrap().lock.token, 100);
        assert!(matches!(read(100).apply(Some(&value)), ChangeResult::Keep(_)));
    }
}
