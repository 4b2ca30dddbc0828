//! Layer 5: the replica. It gets inputs and the time, and returns outputs. See [`Replica`] for the contract.
//!
//! | | |
//! |---|---|
//! | [`replica`], [`io`] | the struct that owns the parts below; its inputs and its outputs |
//! | `config`, `context`, `outbox` | what a part gets, and what it gives back |
//! | [`state`], [`index`], [`fingerprint`] | the documents, an index of their dots, and their digest |
//! | [`write`](mod@write), `growth` | local writes, and their limit in memory |
//! | [`session`] | the tokens with which clients read their own writes on any node |
//! | [`inheritance`] | merges the counter shares of earlier starts |
//! | [`message`], [`wire`] | the messages between nodes, and how they carry clocks |
//! | [`gossip`] | new batches on their way to every node |
//! | [`sync`] | catch-up and repair between two nodes |
//! | [`members`] | members, links to them, failure detection, eviction, fencing |
//! | [`consensus`] | decisions by a majority of the voters |
//! | [`conflicts`], [`schemas`] | open conflicts and the ledger of resolved ones; schemas and policies in use |
//! | [`indexes`], [`vms`] | the indexes on fields that schemas declare; the VMs of each worker |
//! | [`partition`] | reports of finished partitions |
//! | [`past`] | the link to the archive, and when a past time is final |
//! | [`audit`] | a hash chain of findings and decisions |
//! | [`disk`] | the log, the rows of the store, and removal of old data |
//! | [`checkpoint`] | files with the whole state |
//! | [`keys`], [`incident`], [`arrivals`] | signatures, incidents, ages of ops |
//! | `work` | keeps each step short, however large the state is |
//! | [`limits`], [`timing`], [`hooks`] | bounds, durations, planted bugs |
//!
//! Nothing here reads a clock, a socket or a disk, and nothing iterates over an unordered map.

pub mod arrivals;
pub mod audit;
pub mod checkpoint;
mod config;
pub mod conflicts;
pub mod consensus;
mod context;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod disk;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod fingerprint;
pub(crate) mod gossip;
pub mod hooks;
pub mod incident;
pub mod indexes;
pub mod io;
pub mod keys;
pub mod limits;
pub mod members;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod message;
mod outbox;
pub(crate) mod outgoing;
pub mod partition;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod past;
pub mod paxos;
pub(crate) mod replica;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod rows;
pub mod schemas;
pub mod session;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod state;
pub(crate) mod sync;
pub mod timing;
pub mod vms;
pub(crate) mod wire;
mod work;
pub mod write;

#[cfg(test)]
mod cluster_tests;
#[cfg(test)]
mod fixture;
#[cfg(test)]
mod part_tests;
#[doc(hidden)]
pub mod test_cluster;

pub use config::{Config, Expiry};
pub use disk::load::{LoadError, Loaded, Loader};
pub use hooks::Mutant;
pub use incident::Incident;
pub use io::{Event, Input, LinkId, Liveness, Now, Output, Ticket};
pub use limits::Limits;
pub use outbox::Tally;
pub use replica::restore::{Contents, Restoring};
pub use replica::{Replica, own};
pub use sync::iblt;
pub use sync::pace::Progress;
pub use work::Deferred;
pub use write::Awaited;
