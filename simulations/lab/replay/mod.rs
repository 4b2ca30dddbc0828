//! `folkmoot cluster replay`: feeds a cluster trace to a cluster.
//!
//! `trace` reads the files. `plan` assigns tasks to workers, and turns the events into writes. `lane` sends the writes,
//! and `drive` runs the lanes. At the end, `verdict` compares the data of the nodes with the plan.

mod drive;
mod lane;
mod plan;
mod trace;
mod verdict;

pub(crate) use drive::lane_of;
pub use drive::{ReplayArgs, TraceFiles, replay};
