//! The audit of one node: a chain of records about what was found, decided, overruled and undone. Changes to old
//! records are detected.
//!
//! Each [`Record`] contains the hash of the previous one, so a changed record no longer matches the next one. That
//! alone is not enough, because an attacker with write access to the disk can compute all hashes again. So a node
//! regularly signs the head of its chain, and gives this [`SignedHead`] to other nodes. From then on, [`verify()`]
//! detects every change to the records that the signed head covers.
//!
//! | module | purpose |
//! |---|---|
//! | [`record`], [`detail`] | a record, its limits and its encoding |
//! | [`chain`], [`row`] | appending to a chain, loading it, and its keys on disk |
//! | [`signed_head`], [`retention`] | signed chain heads; removing old records so that the rest stays verifiable |
//! | [`verify`](mod@verify), [`verifier`], [`finding`] | detecting deleted, edited, exchanged and cut-off records |
//! | [`index`], [`query`] | finding records |
//! | [`pattern_finder`], [`patterns`], [`frequent`] | frequent, recurring and flapping conflicts, and their outcomes |
//! | [`rollback`] | states to go back to |
//! | [`export`](mod@export), [`import`](mod@import), [`imported_chains`] | JSON lines, and the chains of other nodes |
//!
//! Start reading in [`chain`]. `docs/cluster/audit.md` explains what a chain can prove and what it cannot.

pub mod chain;
pub(crate) mod detail;
pub mod export;
mod flapping;
pub(crate) mod frequent;
mod hash;
pub mod import;
pub(crate) mod imported_chains;
pub(crate) mod index;
mod line;
#[cfg(test)]
mod mutation_tests;
pub mod pattern_finder;
pub mod patterns;
pub(crate) mod query;
mod reader;
pub(crate) mod record;
pub(crate) mod retention;
pub mod rollback;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod row;
pub(crate) mod signed_head;
#[cfg(test)]
mod test_chain;
pub(crate) mod verifier;
pub mod verify;

pub use chain::{AuditHashChain, Head};
pub use detail::{HOSTS, STAMPS};
pub use export::export;
pub use finding::{Finding, Report};
pub use folkmoot_base::audit::Kind;
pub use folkmoot_base::finding;
pub use hash::Hash;
pub use import::{ImportError, Imported, import};
pub use imported_chains::ImportedChainRanges;
pub use index::AuditIndex;
pub use line::RecordLine;
pub use pattern_finder::{PatternFinder, Window};
pub use query::{Page, Query};
pub use record::{AuditEntry, Record, RecordError, RecordRef};
pub use retention::{AuditRetention, Base};
pub use rollback::{RollbackMark, RollbackPoint, rollback_points};
pub use row::AuditRow;
pub use signed_head::{SignFn, SignedHead, VerifySignatureFn};
pub use verify::{verify, verify_copy};
