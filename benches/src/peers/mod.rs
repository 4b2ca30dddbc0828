//! `folkmoot-bench peers`: compares Folkmoot with etcd, Redis and NATS, and checks every performance target.
//!
//! `comparisons` says what is compared, and what each system promises. `rounds` measures that. `targets` measures the
//! targets. `report` writes the page. Start reading in `command`.

mod command;
mod comparisons;
mod report;
mod rounds;
mod targets;

pub use command::{PeersArgs, peers};
