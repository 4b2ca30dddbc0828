//! One client for all systems, so that each gets the same requests in its own protocol.
//!
//! `load` sends the requests, and times them. `requests` has the requests of each system, and `grpc` those of etcd.
//! `watch` measures the delay of events.

mod grpc;
mod load;
mod locks;
mod requests;
mod watch;

pub use load::{KEYS, Protocol, Server};
pub use requests::{BATCH_CLIENTS, BATCH_LEN, ETCD_LEASE, Ids, LEASE_S, Request, nats_message, nats_request};
