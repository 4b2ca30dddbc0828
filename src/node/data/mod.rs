//! Documents: reads, searches, writes, watches, schemas, conflicts, past states and imports.
//!
//! Start with [`DataNode`], then [`read`] and [`write`](mod@write). The methods of `DataNode` are only the entry
//! points. The steps of a feature are functions in its own module, which take a `&DataNode`.

pub(crate) mod advisor;
pub mod conflicts;
pub(crate) mod decided;
mod error_kinds;
mod expiry;
#[cfg(test)]
mod expiry_tests;
pub mod export;
pub mod filtered;
pub mod find;
mod handle;
mod host;
pub mod idempotency;
mod impact;
pub(crate) mod import;
mod marks;
mod multipart;
pub mod past;
pub(crate) mod plan;
pub(crate) mod plan_queues;
pub mod read;
pub mod request_size;
pub mod requester;
pub(crate) mod reserved;
pub mod schemas;
pub mod shared_reads;
pub(crate) mod snapshot;
pub mod verbatim;
pub mod watch;
pub mod write;

pub use handle::DataNode;
pub(crate) use handle::{DataState, FindCheckpoint, UpperLayerHooks};
