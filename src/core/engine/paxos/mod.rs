//! The algorithm behind [`consensus`](super::consensus), and the values that it decides. Each register has its own
//! single-decree, leaderless consensus: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018).
//!
//! | | |
//! |---|---|
//! | [`ballot`] | ballots, which identify attempts and put them in order |
//! | [`voters`] | the nodes that decide, and how that set changes |
//! | [`acceptor`] | the promises and accepted values of one voter |
//! | [`proposal`] | one attempt to change one register, from the first question to the decision |
//! | [`request`] | the kinds of requests |
//! | [`decision`] | a change of decided fields, as programs request it |
//! | [`lock`], [`fields`], [`register`] | locks; decided fields of a document; the register that holds both |
//! | [`handover`] | the writes that a lock passes to its next holder |
//! | [`message`] | messages between nodes |
//!
//! Nothing here knows a link, a disk or the state. So the models in `tests/ballots` can check ballots, voters,
//! acceptors, proposals and locks. Where possible, they try every order of messages.

#[allow(missing_docs, reason = "only our own crates use it")]
pub mod acceptor;
pub(crate) mod ballot;
pub(crate) mod confirmed;
pub mod decision;
pub(crate) mod fields;
pub(crate) mod handover;
pub mod lock;
#[allow(missing_docs, reason = "only our own crates use it")]
pub(crate) mod message;
#[allow(missing_docs, reason = "only our own crates use it")]
pub(crate) mod proposal;
pub(crate) mod register;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod request;
pub(crate) mod voters;

#[cfg(test)]
pub(super) mod samples;

pub use acceptor::{AcceptedValue, Acceptor, Answer, Question};
pub use ballot::Ballot;
pub use confirmed::{Confirmation, ConfirmedWrite, ConfirmedWrites};
pub use decision::{Decision, DecisionError, Take};
pub use fields::{DecidedFields, EncodedFieldValue, FieldsChange, FieldsOutcome, FieldsVerdict};
pub use folkmoot_base::lease::{Duty, Lease};
pub use handover::{Handover, HandoverChange, Tenure, Warning, WarningChange};
pub use lock::{LeaseState, Lock};
pub use message::{ConsensusMessage, DeferredAnswer, DeputyAnswer, DurabilityEvidence, ForwardedChange, FreedClock};
pub use proposal::{ChangeResult, Promise, Proposal, ProposerStep, RegisterChange};
pub use register::DocumentRegister;
pub use request::{QuorumError, QuorumReply, QuorumRequest, QuorumRequestId, QuorumResult, Registers};
pub use voters::{StoreId, Voter, Voters};
