//! Reports of partitions. Once a partition is over, each node records which members it could not reach, and for how
//! long. It also records the documents that either side changed, and their conflicts.
//!
//! | | |
//! |---|---|
//! | [`tracker`] | tracks the members that are away, and those that came back a moment ago |
//! | `reconnection` | compares two members when they meet again |
//! | `comparison` | compares the documents that the two sides changed |
//! | `cause` | tells the conflicts that the partition caused from all others |
//! | `locks` | finds the locks that got a new holder |
//! | `report` | writes the report once a partition is over |
//! | [`observation`] | the document: its fields, its limits, and how it is read |
//!
//! An observation is the report of one node, in a document that only this node writes. Every node combines all
//! observations of a partition into one report, which is the same on every node; see
//! `folkmoot_fleet::partitions`.
//!
//! If a process ends during a partition, its observation is lost.

mod cause;
mod comparison;
mod locks;
pub mod observation;
mod reconnection;
mod report;
pub(crate) mod tracker;

#[cfg(test)]
mod tests;

pub use observation::{ConflictRef, Lost, Moved, Observation};
pub(super) use report::documents_of_report;
pub use report::observations;
pub(super) use tracker::PartitionContext;
pub use tracker::PartitionTracker;

/// The collection of observations.
pub const COLLECTION: &str = "partitions";
/// The field of a document that holds the observation.
pub const FIELD: &str = "observed";
