//! Reads, writes, searches and watches of documents.

mod authors;
mod conditions;
pub mod filtered;
pub mod find;
pub mod idempotency;
mod import;
pub mod json;
mod lost_writes;
pub mod mistakes;
pub mod nearest;
mod paths;
mod rules;
pub mod schema_changes;
pub mod schemas;
pub mod session;
pub mod snapshots;
mod splices;
pub mod texts;
