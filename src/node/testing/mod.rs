//! A cluster inside one process, for tests.
//!
//! `cluster` starts the nodes, cuts them, and waits for them. `story` explains a conflict.

mod cluster;
mod story;
#[cfg(test)]
mod tests;

pub use cluster::{PartitionGuard, TestCluster, TestClusterError};
