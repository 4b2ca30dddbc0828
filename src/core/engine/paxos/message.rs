//! The messages of the consensus protocol, and their size limits. A vote counts for the node that the connection
//! authenticates. Node ids inside a message do not matter.

use serde::{Deserialize, Serialize};

use super::acceptor::RegisterBytes;
use super::confirmed::CONFIRMED_BYTES_MAX;
use super::lock::{HOLDER_MAX, LEASE_MS_MAX, LockChange, LockVerdict, NAME_MAX, RequestId};
use super::request::DOCUMENT_REGISTER_PREFIX;
use super::{AcceptedValue, Answer, Ballot, ConfirmedWrites, Handover, HandoverChange, Question, StoreId, Voters};
use crate::clock::{Clock, Incarnation, NodeId};
use crate::document::codec::DecodeError;

/// The maximum length of a register's name, in bytes.
pub const REGISTER_MAX: usize = DOCUMENT_REGISTER_PREFIX.len() + NAME_MAX;
/// The maximum length of a register's value without its confirmed writes, in bytes.
pub const VALUE_MAX: usize = 64 << 10;
const WHOLE_VALUE_MAX: usize = VALUE_MAX + CONFIRMED_BYTES_MAX;
/// All rounds must be below this limit. At a million rounds a second, a cluster reaches this limit after a hundred
/// thousand years.
pub const ROUND_MAX: u64 = 1 << 62;
/// The maximum length of a nomination, in bytes. A voter with a longer value abstains.
pub const NOMINATION_MAX: usize = 16 << 10;
/// The maximum number of register names in one message.
pub const LISTED_MAX: usize = 256;

/// A message of the consensus protocol: a Paxos question or answer, or a step in changing the voters, voting on a
/// conflict, freeing registers, or reading them for a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConsensusMessage {
    /// The voters, as the sender knows them.
    Voters(Voters),
    Question {
        register: String,
        /// The version of the voters that the proposer uses.
        version: u64,
        question: Question,
    },
    Answer {
        register: String,
        ballot: Ballot,
        /// The store that holds the promise or the accepted value.
        store: StoreId,
        answer: Answer,
    },
    /// Asks for the names of the registers that follow the name `after`.
    List {
        version: u64,
        after: Option<String>,
    },
    Listed {
        version: u64,
        store: StoreId,
        after: Option<String>,
        registers: Vec<String>,
    },
    /// Asks which value the voter nominates for this conflict.
    Nominate {
        conflict: String,
    },
    /// The answer to `Nominate`. `value` is in canonical form. `None` means that the voter abstains.
    Nominated {
        conflict: String,
        store: StoreId,
        value: Option<Vec<u8>>,
    },
    /// A lock was passed to this request. The client that sent the request must claim the lock.
    Passed {
        request: RequestId,
    },
    /// Asks the receiver which of these registers are idle there, too.
    Idle {
        version: u64,
        registers: Vec<IdleRegister>,
    },
    /// The answer to `Idle`: the registers that are idle at the sender, too.
    Agreed {
        version: u64,
        store: StoreId,
        /// The first register in the question.
        first: String,
        registers: Vec<String>,
    },
    /// Tells the receiver to free these registers. All voters agreed.
    Free {
        version: u64,
        registers: Vec<IdleRegister>,
    },
    /// Asks for the accepted values of the registers that follow the name `after`.
    Survey {
        survey: u64,
        version: u64,
        after: Option<String>,
    },
    Surveyed {
        survey: u64,
        store: StoreId,
        registers: Vec<(String, AcceptedValue)>,
        /// The `after` of the next question. `None` if no registers are left.
        next: Option<String>,
    },
    /// The voter has no room for this register.
    Full {
        register: String,
    },
    /// Like `Survey`, but the answer leaves out its registers if they have this digest. Since protocol 3.
    SurveyUnlessSame {
        survey: u64,
        version: u64,
        after: Option<String>,
        digest: u128,
    },
    /// Asks the receiver to propose this change of a lock as the sender's deputy. Only sent once the gate is open for
    /// level 4.
    Forward {
        register: String,
        /// Names the request in the answer.
        id: u64,
        change: Box<ForwardedChange>,
    },
    /// The answer to `Forward`.
    Forwarded {
        id: u64,
        answer: Box<DeputyAnswer>,
    },
    /// Asks for the accepted value of one register, without a ballot. Only sent once the gate is open for level 4.
    Peek {
        register: String,
        /// Names the request in the answer.
        id: u64,
        version: u64,
    },
    /// The answer to `Peek`.
    Peeked {
        id: u64,
        store: StoreId,
        accepted: Option<AcceptedValue>,
    },
}

/// A change of a contended lock, which one node asks another to propose for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedChange {
    pub change: LockChange,
    pub handover: Option<HandoverChange>,
    /// The highest round in which the change may be proposed.
    pub round_max: u64,
    /// True if the change is a release, and an earlier attempt has found its token valid.
    pub releasing: bool,
}

/// What became of a [`ForwardedChange`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(clippy::large_enum_variant, reason = "the message boxes it")]
pub enum DeputyAnswer {
    Decided {
        verdict: LockVerdict,
        /// This and `confirmed` belong to the verdict's lock, whose encoding leaves them out.
        handover: Handover,
        confirmed: ConfirmedWrites,
        /// The deputy's next ballot.
        ballot: Ballot,
        /// The register after the whole decision.
        value: Option<RegisterBytes>,
    },
    /// The deputy will not propose the change again.
    Declined {
        /// The latest ballot, if its proposer may take the change.
        next: Option<Ballot>,
        /// True if an attempt of the deputy may still be decided.
        accepting: bool,
        /// As in the change.
        releasing: bool,
    },
}

impl ConsensusMessage {
    /// The sender's store, if this message is an answer. `None` for all other messages.
    pub fn store(&self) -> Option<StoreId> {
        match self {
            Self::Answer { store, .. }
            | Self::Listed { store, .. }
            | Self::Surveyed { store, .. }
            | Self::Peeked { store, .. }
            | Self::Nominated { store, .. }
            | Self::Agreed { store, .. } => Some(*store),
            _ => None,
        }
    }

    /// Checks the size limits of a received message.
    pub fn check(&self) -> Result<(), DecodeError> {
        let name = |register: &String| (1..=REGISTER_MAX).contains(&register.len());
        let fits = match self {
            Self::Voters(voters) => voters.is_well_formed(),
            Self::Question { register, question, .. } => {
                let value = match question {
                    Question::Prepare { .. } => 0,
                    Question::Accept { value, .. } => value.len(),
                };
                name(register) && question.ballot().round < ROUND_MAX && value <= WHOLE_VALUE_MAX
            }
            Self::Answer { register, answer, .. } => {
                let fits = match answer {
                    Answer::Promised { accepted: Some(accepted) } => accepted.value.len() <= WHOLE_VALUE_MAX,
                    Answer::Refused { promised } => promised.round < ROUND_MAX,
                    _ => true,
                };
                name(register) && fits
            }
            Self::List { after, .. } | Self::Survey { after, .. } | Self::SurveyUnlessSame { after, .. } => {
                after.iter().all(name)
            }
            Self::Surveyed { registers, next, .. } => {
                let fits = |(register, AcceptedValue { ballot, value }): &(String, AcceptedValue)| {
                    name(register) && ballot.round < ROUND_MAX && value.len() <= WHOLE_VALUE_MAX
                };
                next.iter().all(name) && registers.iter().all(fits) && registers.len() <= LISTED_MAX
            }
            Self::Listed { after, registers, .. } => {
                after.iter().chain(registers).all(name) && registers.len() <= LISTED_MAX
            }
            Self::Nominate { conflict } => name(conflict),
            Self::Nominated { conflict, value, .. } => {
                name(conflict) && value.as_ref().is_none_or(|value| value.len() <= NOMINATION_MAX)
            }
            Self::Full { register } | Self::Peek { register, .. } => name(register),
            Self::Peeked { accepted, .. } => {
                accepted.iter().all(|it| it.ballot.round < ROUND_MAX && it.value.len() <= WHOLE_VALUE_MAX)
            }
            Self::Passed { .. } => true,
            Self::Forward { register, change, .. } => {
                let fits = match &change.change {
                    LockChange::Acquire { waiter, .. } => {
                        waiter.holder.len() <= HOLDER_MAX && waiter.lease_ms <= LEASE_MS_MAX
                    }
                    _ => true,
                };
                name(register) && register.starts_with(DOCUMENT_REGISTER_PREFIX) && fits
            }
            Self::Forwarded { answer, .. } => match &**answer {
                DeputyAnswer::Decided { ballot, value, .. } => {
                    ballot.round < ROUND_MAX && value.as_ref().is_none_or(|value| value.len() <= WHOLE_VALUE_MAX)
                }
                DeputyAnswer::Declined { next, .. } => next.is_none_or(|ballot| ballot.round < ROUND_MAX),
            },
            Self::Idle { registers, .. } | Self::Free { registers, .. } => {
                registers.iter().all(|idle| name(&idle.register)) && registers.len() <= LISTED_MAX
            }
            Self::Agreed { first, registers, .. } => {
                registers.iter().chain([first]).all(name) && registers.len() <= LISTED_MAX
            }
        };
        if fits { Ok(()) } else { Err(DecodeError::Bounds("a ballot")) }
    }
}

/// A voter's answer that may be sent only after the next commit is on the disk, with the node to send it to.
pub type DeferredAnswer = (NodeId, ConsensusMessage);

/// Names a register that is unused (*idle*) at one voter, and could be freed. The voters exchange these entries, and
/// free a register only if all of them agree.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IdleRegister {
    pub register: String,
    /// True if the register has decided fields.
    pub(in crate::engine) is_decided: bool,
    /// A hash of the accepted value. `None` if this voter accepted no value.
    pub(in crate::engine) value: Option<u128>,
}

/// A node's last report of how much is durable on its disk: the number of its own ops, or of its commits with votes.
/// Peers keep the report and send it back, so that the node notices if its disk was rolled back, and stops voting.
/// Reports from its earlier incarnations are not needed, because a disk that was rolled back to one of them lacks all
/// ops in the last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DurabilityEvidence {
    /// The id of the node's acceptor store at that time.
    pub store: StoreId,
    /// Tells the replicas of one node apart.
    pub incarnation: Incarnation,
    /// The last durable op of that incarnation, or the number of commits with votes in that store.
    pub seq: u64,
}

/// What a voter remembers about the registers that it has garbage-collected (*freed*). Their last decided values remain
/// only in the documents, so a node may rebuild such a register from its document only if the node has all ops of
/// `clock`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FreedClock {
    /// The version of the voters after the last recovery, or 0. A recovery starts the clock again, because some ops of
    /// the old clock may be lost with the old voters.
    pub since: u64,
    /// Covers the writes that published the last decisions of these registers.
    pub clock: Clock,
}
