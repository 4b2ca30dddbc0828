//! `folkmoot-bench writes`: compares durable writes on one node with etcd, with Redis, and with one disk sync.
//!
//! `command` starts the servers and runs the rounds. `load` is the client for all servers. `requests` has the requests
//! of each system, and `grpc` those of etcd. `watch` measures the delay of events. `report` computes the medians, and
//! checks the targets.

mod command;
mod grpc;
mod load;
mod report;
mod requests;
mod watch;

pub use command::{WritesArgs, measure, writes};
pub use load::{KEYS, Protocol, Server};
pub use report::{Rounds, Speed};
pub use requests::{BATCH_LEN, ETCD_LEASE, LEASE_S, Request, nats_message, nats_request};

/// The numbers of clients that write at the same time.
const CLIENTS: [usize; 3] = [1, 8, 64];
