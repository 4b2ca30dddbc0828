//! `folkmoot bench writes`: compares durable writes on one node with etcd, with Redis, and with one disk sync.
//!
//! `command` starts the servers and runs the rounds. `load` is the client for all servers. `redis` starts Redis.
//! `report` computes the medians, and compares them with the targets.

mod command;
mod load;
mod redis;
mod report;

pub use command::{WritesArgs, measure, writes};
pub use load::{KEYS, Protocol, Server};

/// The numbers of clients that write at the same time.
const CLIENTS: [usize; 3] = [1, 8, 64];
