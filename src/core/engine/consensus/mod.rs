//! Consensus: a majority of the voters makes each decision, so a split network cannot decide twice. This folder runs
//! the algorithm of [`paxos`](super::paxos) at one node, with its links, its timers and its disk.
//!
//! | | |
//! |---|---|
//! | `state` | [`Consensus`], the state at one node, and its interface to the replica |
//! | `requests`, `attempts` | the queue of each register; how this node asks the voters, and retries |
//! | `promises`, `forwarding` | saves the first round trip; lets one voter propose all changes of a contended lock |
//! | `rivals` | tells which registers other nodes are at work on; lets a request yield to them |
//! | `peeking`, `urgency` | lets waiters read a lock without a ballot; lets a holder overtake the ballots of others |
//! | `answers` | how this node answers as a voter |
//! | `confirming` | lets votes wait for the writes under a lock; lets these writes share a decision |
//! | `selection`, `transfer` | which members should vote; the change from one set of voters to another |
//! | `stop` | what a node waits for before it stops in good order |
//! | `survey` | reads all registers from a majority, for a checkpoint |
//! | [`sweep`], `freed` | frees unused registers; tells whether a document is new enough to rebuild its register |
//! | `warnings` | the locks that warn of missing writes, and when to check them |
//! | `storage` | keeps the rows on the disk, and detects that a voter's disk was rolled back |
//! | `publish`, [`owners`] | copies decided fields into their document, but not into a later one of that name |
//!
//! [`Consensus`] does no I/O and never waits: it returns actions.

mod answers;
mod attempts;
mod confirming;
mod forwarding;
mod freed;
pub mod owners;
mod peeking;
mod promises;
pub(in crate::engine) mod publish;
mod requests;
mod rivals;
mod selection;
mod state;
pub(in crate::engine) mod stop;
mod storage;
mod survey;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod sweep;
mod transfer;
mod urgency;
mod warnings;

#[cfg(test)]
mod tests;

pub use rivals::Rival;
pub(in crate::engine) use state::{Action, ConsensusContext};
pub use state::{Consensus, ConsensusStatistics};
