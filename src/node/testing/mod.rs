//! A cluster inside one process, for tests.
//!
//! `cluster` starts the nodes, cuts them, and waits for them. `report` explains a conflict.

mod cluster;
mod report;
#[cfg(test)]
mod tests;

pub use cluster::{PartitionGuard, TestCluster};
