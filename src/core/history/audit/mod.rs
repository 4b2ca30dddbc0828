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
//! | [`verify`](mod@verify), [`walk`], [`finding`] | detecting deleted, edited, exchanged and cut-off records |
//! | [`index`], [`query`] | finding records |
//! | [`survey`], [`patterns`], [`frequent`] | frequent, recurring and flapping conflicts, and how they were settled |
//! | [`mark`] | states to go back to |
//! | [`export`](mod@export), [`import`](mod@import), [`archive`] | JSON lines, and the chains of other nodes |
//!
//! Start reading in [`chain`]. `docs/cluster/audit.md` explains what a chain can prove and what it cannot.

pub(crate) mod archive;
pub mod chain;
pub(crate) mod detail;
pub mod export;
mod flapping;
pub(crate) mod frequent;
mod hash;
pub mod import;
pub(crate) mod index;
mod line;
pub mod mark;
#[cfg(test)]
mod mutation_tests;
pub mod patterns;
pub(crate) mod query;
mod reader;
pub(crate) mod record;
pub(crate) mod retention;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod row;
pub(crate) mod signed_head;
pub mod survey;
#[cfg(test)]
mod test_chain;
pub mod verify;
pub(crate) mod walk;

pub use archive::Archive;
pub use chain::{Chain, Head};
pub use detail::HOSTS;
pub use export::export;
pub use finding::{Finding, Report};
pub use folkmoot_base::audit::Kind;
pub use folkmoot_base::finding;
pub use hash::Hash;
pub use import::{ImportError, Imported, import};
pub use index::Index;
pub use line::RecordLine;
pub use mark::{Mark, RollbackPoint, rollback_points};
pub use query::{Page, Query};
pub use record::{Entry, Record, RecordError, RecordRef};
pub use retention::{Base, Retention};
pub use row::Row;
pub use signed_head::{Check, Sign, SignedHead};
pub use survey::{Survey, Window};
pub use verify::{verify, verify_copy};
