//! Lets people list conflicts, resolve them, and undo the result. To resolve a conflict, one transaction writes two
//! documents. It writes the new value to the affected document, and a *decision* to `conflicts/<id>`. The decision
//! records who decided, which value won, and which values lost.
//!
//! [`list`] shows the conflicts, the ledger and the effect of another policy. [`resolve`] resolves and reopens
//! conflicts, and restores overruled values. The module `record` defines the document that records a decision.
//! `deletion` brings back a deleted document with the edits that lost against its deletion.
//! [`partition`] resolves all conflicts of a partition by one rule. `sources` finds the collections whose data a
//! conflict shows.

mod deletion;
mod error;
mod list;
mod partition;
mod record;
mod resolve;
mod sources;
mod tracker;

pub use crate::runtime::sources::DataSources;
pub use error::ResolveError;
pub use folkmoot_contract::ConflictFilter;
pub use folkmoot_core::engine::conflicts::escalation::COLLECTION;
pub use list::{
    Conflicts, conflict_with_sources, list_conflicts_where, list_ledger_where, list_resolved_where,
    missing_conflict_error,
};
pub use partition::{PartitionError, Partitions};
pub use resolve::{Resolution, Resolved};
pub(crate) use tracker::{ConflictTracker, RecoveryKind};
