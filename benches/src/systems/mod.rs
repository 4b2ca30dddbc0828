//! Starts Folkmoot and the systems that it is compared with, on the loopback interface.
//!
//! `servers` starts and stops any of them. The other files have the flags of one system each.

mod etcd;
mod nats;
mod redis;
mod servers;

pub use servers::{FIRST_KEY, Servers, metric, scrape, version};
