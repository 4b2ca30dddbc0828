//! `folkmoot-bench headline`: one table of the main figures, each beside its goal.
//!
//! `command` runs the parts, and writes the page. `cluster` measures three real nodes at work, `recovery` their loss,
//! `updates` the bytes of partial updates, `alone` a single node, and `metrics` the cost of its metrics. `targets` puts
//! each figure beside its goal.

mod alone;
mod cluster;
mod command;
mod metrics;
mod recovery;
mod targets;
mod updates;

pub use command::{HeadlineArgs, headline};
