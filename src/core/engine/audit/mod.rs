//! The audit log of this node: a tamper-evident hash chain of records about conflicts, decisions, and changes of
//! members, policies and tokens. This folder decides what is recorded and kept, and `history::audit` defines the chain.
//!
//! | file | purpose |
//! |---|---|
//! | [`log`], [`rows`] | hold the chain in memory, remove its oldest records, and buffer changes for the disk |
//! | [`queries`] | reads, exports and verifies chains |
//! | [`conflict_limiter`], [`turnover`] | group the records of conflicts and of ephemeral members if there are many |
//! | [`timeline`] | records lost members, moved VMs and alerts, within a budget |
//! | [`signed_heads`] | stores the signed chain heads of all members |
//! | [`imported_chains`] | stores imported chains of other nodes |
//! | [`events`], [`decisions`], [`tokens`] | turn events into records |
//! | [`recorded_conflicts`] | remembers which open conflicts are already recorded, even after a restart |
//! | [`publish`] | publishes this node's own signed head |
//! | [`counts`] | counts events for metrics |
//!
//! Records are not replicated and change no digest. Only the newest signed head is replicated. The node writes it to
//! the field `audit` of `members/<node>` at most once a minute.

pub(crate) mod conflict_limiter;
pub(crate) mod counts;
mod decisions;
mod events;
pub(crate) mod imported_chains;
pub(crate) mod log;
mod publish;
mod queries;
pub(crate) mod recorded_conflicts;
mod rows;
pub(crate) mod signed_heads;
mod timeline;
mod tokens;
mod turnover;

#[cfg(test)]
mod restart_tests;
#[cfg(test)]
mod tests;

pub use counts::AuditCounts;
pub use imported_chains::ChainImportError;
pub use log::Audit;
pub(super) use log::AuditContext;
pub use queries::Verified;
