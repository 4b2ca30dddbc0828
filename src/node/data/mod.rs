//! Documents: reads, searches, writes, watches, schemas, conflicts, past states and imports.
//!
//! Start with [`DataNode`], then [`read`] and [`write`](mod@write).

pub(crate) mod advisor;
pub(crate) mod collection;
pub mod conflicts;
pub(crate) mod drafting;
mod effect;
#[cfg(test)]
mod expiry_tests;
pub mod filtered;
pub mod find;
mod handle;
mod host;
pub mod idempotency;
pub(crate) mod import;
mod parts;
pub mod past;
pub(crate) mod plan;
pub mod read;
pub(crate) mod reserved;
pub mod schemas;

pub mod watch;
pub mod write;

pub use handle::DataNode;
pub(crate) use handle::{DataState, Extensions, FindCheckpoint};
