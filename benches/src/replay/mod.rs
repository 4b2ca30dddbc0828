//! `folkmoot-bench replay`: feeds a cluster trace to a cluster.
//!
//! [`folkmoot_lab::trace`] turns the files into a plan of writes. `lane` sends the writes, and `drive` runs the lanes.
//! At the end, `verdict` compares the data of the nodes with the plan.

mod drive;
mod lane;
mod verdict;

pub use drive::{ReplayArgs, lane_of, replay};
