//! `folkmoot-bench growth`: measures how the costs grow with the data, and with the cluster.
//!
//! `command` runs each size in its own process. `nodes` simulates a cluster. `report` writes the page.

mod command;
mod nodes;
mod report;

pub use command::{GrowthArgs, growth};
pub use nodes::node_costs;
