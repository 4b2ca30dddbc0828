//! Documents: reads, searches, writes, watches, schemas, expiry and conflicts.
//!
//! Start with [`read`] and [`write`](mod@write).

pub(crate) mod advisor;
pub(crate) mod collection;
pub mod conflicts;
pub(crate) mod drafting;
pub(crate) mod expiry;
pub mod filtered;
pub mod find;
pub mod idempotency;
pub(crate) mod plan;
pub mod read;
pub(crate) mod reserved;
pub mod schemas;
pub mod watch;
pub(crate) mod watchers;
pub mod write;
