//! Reads the facts that the doctor evaluates. Nothing here changes a file, takes a lock, or waits without a limit.
//!
//! Start reading in `facts`.

mod bounded;
mod facts;
mod files;
mod host;
mod live;
mod ports;
mod process;
mod service;

pub use bounded::{Probe, answer, bounded, output_of};
pub use facts::{Facts, NodeFacts};
#[cfg(test)]
pub use files::Owner;
pub use files::{FileInfo, Files, Listing, Mount};
pub use live::{Live, Offset, Silence};
pub use ports::{Port, PortState, Seed};
pub use process::{Presence, Process};
