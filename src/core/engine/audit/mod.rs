//! The audit log of this node: a tamper-evident hash chain of records about conflicts, decisions, and changes of
//! members, policies and tokens. This folder decides what is recorded and kept, and `history::audit` defines the chain.
//!
//! | file | purpose |
//! |---|---|
//! | [`log`], [`rows`] | hold the chain in memory, and buffer changes for the disk |
//! | [`look`] | reads, exports and verifies chains |
//! | [`retain`] | removes the oldest records |
//! | [`flood`], [`turnover`] | group the records of conflicts and of ephemeral members if there are many |
//! | [`timeline`] | records lost members, moved VMs and alerts, within a budget |
//! | [`signed_heads`] | stores the signed chain heads of all members |
//! | [`imported_chains`] | stores imported chains of other nodes |
//! | [`events`], [`decisions`], [`tokens`] | turn events into records |
//! | [`recorded_conflicts`] | remembers which open conflicts are already recorded, even after a restart |
//! | [`damage`] | records that a damaged store was replaced |
//! | [`publish`] | publishes this node's own signed head |
//! | [`counts`] | counts events for metrics |
//!
//! Records are not replicated and change no digest. Only the newest signed head is replicated. The node writes it to
//! the field `audit` of `members/<node>` at most once a minute.

pub(crate) mod counts;
pub(crate) mod damage;
mod decisions;
mod events;
pub(crate) mod flood;
pub(crate) mod imported_chains;
pub(crate) mod log;
mod look;
mod publish;
pub(crate) mod recorded_conflicts;
mod retain;
mod rows;
pub(crate) mod signed_heads;
mod timeline;
mod tokens;
mod turnover;

#[cfg(test)]
mod restart_tests;
#[cfg(test)]
mod tests;

pub use counts::Counts;
pub use imported_chains::ChainImportError;
pub use log::Audit;
pub(super) use log::Context;
pub use look::Verified;
