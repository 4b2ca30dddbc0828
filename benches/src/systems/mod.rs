//! Starts Folkmoot and the systems that it is compared with, on the loopback interface.
//!
//! `servers` starts and stops any of them, and `relay` delays the traffic between their nodes. The other files have the
//! flags of one system each.

mod etcd;
mod nats;
mod redis;
mod relay;
mod servers;

pub use relay::Relays;
pub use servers::{FIRST_KEY, Servers, metric, scrape, version};
