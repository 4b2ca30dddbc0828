//! Consensus: a majority of the voters makes each decision, so a split network cannot decide twice. Each register has
//! its own single-decree, leaderless consensus. The algorithm is from Rystsov, "CASPaxos: Replicated State Machines
//! without logs" (2018).
//!
//! | | |
//! |---|---|
//! | [`number`] | ballots, which identify attempts and put them in order |
//! | [`voters`] | the nodes that decide, and how that set changes |
//! | [`acceptor`] | the promises and accepted values of one voter |
//! | [`proposal`] | one attempt to change one register, from the first question to the decision |
//! | [`request`] | the kinds of requests |
//! | [`decision`] | a change of decided fields, as programs request it |
//! | [`lock`], [`fields`], [`guard`] | locks; decided fields of a document; the register that holds both |
//! | [`message`] | messages between nodes |
//! | `state` | [`Consensus`], the state at one node, and its interface to the replica |
//! | `attempts`, `answers` | how this node sends and retries requests; how it answers as a voter |
//! | `selection`, `transfer` | which members should vote; the change from one set of voters to another |
//! | `survey` | reads all registers from a majority, for a checkpoint |
//! | [`sweep`], `freed` | frees unused registers; tells whether a document is new enough to rebuild its register |
//! | `storage`, `rollback` | the rows on the disk; detects that a voter's disk was rolled back |
//! | `publish`, [`vote`] | writes decided fields into their document; votes on conflicts |
//!
//! [`Consensus`] does no I/O and never waits: it returns actions. The models in `tests/ballots` check ballots, voters,
//! acceptors, proposals and locks. Where possible, they try every order of messages.

#[allow(missing_docs, reason = "only our own crates use it")]
pub mod acceptor;
mod answers;
mod attempts;
pub mod decision;
pub(crate) mod fields;
mod freed;
pub(crate) mod guard;
pub mod lock;
#[allow(missing_docs, reason = "only our own crates use it")]
pub(crate) mod message;
pub(crate) mod number;
#[allow(missing_docs, reason = "only our own crates use it")]
pub(crate) mod proposal;
pub(in crate::engine) mod publish;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod request;
mod rollback;
mod selection;
mod state;
mod storage;
mod survey;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod sweep;
mod transfer;
pub(crate) mod vote;
pub(crate) mod voters;

#[cfg(test)]
mod tests;

pub use acceptor::{Accepted, Acceptor, Answer, Question};
pub use decision::{Decision, DecisionError, Take};
pub use fields::{FieldValue, Fields, FieldsChange, FieldsOutcome, FieldsVerdict};
pub use folkmoot_base::lease::{Duty, Lease};
pub use freed::Freed;
pub use guard::Guard;
pub use lock::{LeaseState, Lock};
pub use message::BallotMessage;
pub use number::Ballot;
pub use proposal::{Applied, Change, Promise, Proposal, Step};
pub use request::{QuorumReply, QuorumRequest};
pub use rollback::DurabilityEvidence;
pub(in crate::engine) use state::{Action, Context};
pub use state::{BallotTally, Consensus, Due, QuorumError, QuorumRequestId, QuorumResult};
pub use survey::Registers;
pub use vote::OUTCOME;
pub use voters::{StoreId, Voter, Voters};
