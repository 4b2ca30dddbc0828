//! `folkmoot-bench`: measures this build on this machine, and prints the results as a table.
//! `cargo bench` gives the cases of [`hot_paths`] to criterion.
//!
//! `measurement` defines a row of the table. `core` measures the core in this process. `cluster` measures clusters of
//! real processes over HTTP. `command` runs both. `locks` is a subcommand that compares Folkmoot's locks with etcd's.
//! `writes` compares durable writes with etcd and Redis. Both comparisons use `systems` to start them, and `sync` to
//! measure the disk. `history` measures the cost of history and checkpoints. `find` compares searches with SQLite.
//! `sockets` measures the WebSocket. `cache` measures the hit rate of the cache. `nearest` measures the search by
//! embeddings. `load` has the long runs: a high load, an overload, and a soak with faults. `peers` compares with etcd,
//! Redis and NATS, and checks all targets. `growth` measures larger and larger sizes. Both use `run` to run their
//! parts, `page` to write the results, and `plot` to draw them. `part` takes one measurement in a new process.
//! `metrics` measures the cost of metrics and alerts. `queues` compares claims from long and short queues.
//! `sustained` compares long runs with etcd, Redis and nginx. `scratch` removes the data of a run.
//! `replay` feeds a production trace to a cluster. `trial` runs a large fleet for an hour, with the trace and faults.
//! `headline` measures the main figures. Like `peers`, it uses `targets` to show each beside its goal.

#[path = "../../src/allocator.rs"]
pub mod allocator;
mod cache;
mod cluster;
mod command;
mod core;
mod find;
mod growth;
mod headline;
mod history;
mod load;
mod locks;
mod measurement;
mod metrics;
mod nearest;
mod page;
mod part;
mod peers;
mod plot;
mod queues;
mod replay;
mod run;
mod scratch;
mod sockets;
mod sustained;
mod sync;
mod systems;
mod targets;
mod trial;
mod writes;

pub use crate::command::main;
pub use crate::core::{BATCH_LEN_MAX, Harness, hot_paths};
pub use crate::measurement::Target;
