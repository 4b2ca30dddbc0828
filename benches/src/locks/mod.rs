//! `folkmoot-bench locks`: measures how long a quorum takes to decide. The result is compared with etcd, and with the
//! time of one disk sync.
//!
//! `service` sends the same requests to Folkmoot and to etcd. `speed` measures both systems and the disk.
//! `alone` measures only Folkmoot. `command` runs the rounds, and `rows` computes their medians.

mod alone;
mod command;
mod rows;
mod service;
mod speed;

pub use command::{LocksArgs, locks};

/// The number of clients that send requests at the same time when a rate is measured.
const CLIENTS: u64 = 16;
