//! `folkmoot-bench headline`: one table of the main figures, each beside its goal.
//!
//! `command` runs the parts, and writes the page. `cluster` measures three real nodes at work, `recovery` their loss,
//! and `alone` a single node.

mod alone;
mod cluster;
mod command;
mod recovery;

pub use command::{HeadlineArgs, headline};
