//! `folkmoot-bench peers`: compares Folkmoot with etcd, Redis and NATS.
//!
//! `comparisons` says what is compared, and what each system promises. `rounds` measures that, and `sync` the disk.
//! `report` writes the page. Start reading in `command`.

mod command;
mod comparisons;
mod report;
mod rounds;
mod sync;

pub use command::{PeersArgs, peers};
