//! `folkmoot-bench sustained`: long runs of writes to one node. Unlike short turns, they include the flushes,
//! checkpoints and compactions of each system.
//!
//! `command` runs the parts. `rates` compares the speed with etcd and Redis, `size` measures a node with many
//! documents, and `backlog` checks that the background work keeps up.

mod backlog;
mod command;
mod pauses;
mod rates;
mod size;

pub use command::{SustainedArgs, sustained};
