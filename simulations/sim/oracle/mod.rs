//! Oracles check the invariants that must always hold. Each oracle has its own file. Oracles use only the public
//! interface of a replica, and keep their own record of all writes ([`ledger`]).
//!
//! | invariant | checked by |
//! |---|---|
//! | at every step, the state equals the result of merging all ops that the clock covers | [`state`] |
//! | a batch is visible as a whole or not at all | [`state`] |
//! | a write is visible only with everything that its writer had applied | [`causality`] |
//! | no dot is issued twice with different content, and a node's own clock has no gaps | [`ledger`] |
//! | an acknowledged write survives while a disk that acknowledged it is intact | [`durability`] |
//! | a removed entry does not come back | [`removal`] |
//! | a reader with a session does not go back in time | [`session`] |
//! | a counter is the sum of the increments that the clock covers | [`counter`] |
//! | conflicts follow from the state, and every overruled value is in the node's `history::ledger` | [`conflicts`] |
//! | each merge has the base and the result that the full history gives | [`merges`] |
//! | a node shows what the reference model of merges allows | [`laws`] |
//! | at every step, each index equals a full scan | [`indexes`] |
//! | a past state is the join of the ops that are stamped up to its time | [`past`] |
//! | the audit on a disk matches its signed heads | [`audit`] |
//! | one holder for each token, one set of voters for each version, one value for each ballot | [`locks`] |
//! | the holder of a lock has the writes of the earlier holders, or is told that it may not | [`handover`] |
//! | the holder of a lock has each write that was confirmed under an earlier token | [`locked_writes`] |
//! | the decisions of a quorum form one history, and nodes read only decided values | [`decisions`] |
//! | only one host runs a VM: the one that a quorum chose | [`vms`] |
//! | only a quorum evicts members | [`evictions`] |
//! | only members that the quorum has long been without expire | [`expiry`] |
//! | tasks change state only as allowed, each has one worker at a time, and every task ends | [`tasks`] |
//! | each report on a task is its result or a listed attempt, and none stays provisional after the heal | [`attempts`] |
//! | all nodes report the same partitions, and a planned partition is among them | [`partitions`] |
//! | placements stay within a worker's limits, and acknowledged placements are not lost | [`capacity`] |
//! | a node that knows of a fence applies no writes beyond it, except writes that another member has already applied | [`replicas`] |
//! | the age of a value does not depend on the clock of its writer | [`ages`] |
//! | a chain of checkpoints holds the state of its node, and a restore repeats no token | [`checkpoints`] |
//! | a cache returns no invalidated or expired value, and computes a key once at a time | [`cache`] |
//! | a stale metric attracts no work, and a burst of work is spread | [`metrics`] |
//! | no message is lost or shown twice, and the messages of a sender keep their order | [`messages`] |
//! | a repeated write counts once, and the records of clients are bounded | [`repeats`] |
//! | a breaker never opens for a healthy service, and connected nodes show each change in time | [`services`] |
//! | an instance is taken out and returns in time, and a steady one causes no writes | [`instances`] |
//! | each node knows which members run, also without a link to them | [`members`] |
//! | the most suitable members vote, and a voter that stops hands its vote only to a fit member | [`voters`] |
//! | after a freeze, no timer runs before the node has caught up | [`timers`] |
//! | a copy from a watch equals a read, and voters and other members give the same answers | [`views`] |
//! | after the deletion of all data and the end of all retentions, nothing is left over | [`leftovers`] |
//! | buffers are bounded | [`bounds`] |
//! | all nodes reach equal clocks, states and bytes within a bounded time | [`agreement`] |

pub mod ages;
pub mod agreement;
pub mod attempts;
pub mod audit;
pub mod bounds;
pub mod cache;
pub mod capacity;
pub mod causality;
pub mod checkpoints;
pub mod conflicts;
pub mod counter;
pub mod decisions;
pub mod durability;
pub mod evictions;
pub mod expiry;
pub mod fence;
pub mod handover;
pub mod indexes;
pub mod instances;
pub mod laws;
pub mod ledger;
pub mod leftovers;
pub mod liveness;
pub mod locked_writes;
pub mod locks;
pub mod lost_writes;
pub mod members;
pub mod merges;
pub mod messages;
pub mod metrics;
pub mod partitions;
pub mod past;
pub mod removal;
pub mod repeats;
pub mod replicas;
pub mod services;
pub mod session;
pub mod state;
pub mod tasks;
pub mod timers;
pub mod views;
pub mod vms;
pub mod voters;

use std::fmt;

use serde::Serialize;

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The name of the check that failed.
    pub oracle: &'static str,
    /// The index of the node at which it failed.
    #[serde(with = "crate::names")]
    pub node: usize,
    /// The virtual time of the failure, in microseconds.
    pub at_us: u64,
    /// What is wrong, as readable text.
    pub text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.oracle, self.text)
    }
}

/// The result of a check. The caller adds the node and the time.
pub type Verdict = Result<(), Violation>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub oracle: &'static str,
    pub text: String,
}

pub(super) fn wrong(oracle: &'static str, text: impl Into<String>) -> Verdict {
    Err(Violation { oracle, text: text.into() })
}

/// Compares all values with the first value, and returns the first unequal pair. Returns `None` if all are equal.
fn differing<T: PartialEq>(mut accounts: impl Iterator<Item = T>) -> Option<(T, T)> {
    let first = accounts.next()?;
    let other = accounts.find(|other| *other != first)?;
    Some((first, other))
}
