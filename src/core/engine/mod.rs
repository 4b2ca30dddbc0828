//! Layer 5 of the core: the replication engine. Its centre is the replica, a state machine that holds a node's data and
//! runs gossip, anti-entropy, membership and consensus. It gets inputs and the time, and returns outputs for the caller
//! to carry out. See [`Replica`] for the contract.
//!
//! The engine has layers of its own. Each module imports only those below it in this table.
//!
//! | layer | | |
//! |---|---|---|
//! | 5 | [`replica`] | owns the parts, routes the inputs, and collects the outputs |
//! | 4, observers | [`partition`] | reports of finished partitions |
//! | | [`audit`] | a hash chain of findings and decisions |
//! | | [`checkpoint`] | files with the whole state |
//! | | [`indexes`] | the indexes on fields that schemas declare |
//! | | [`conflicts`] | open conflicts, votes on them, and the ledger of resolved ones |
//! | 3, protocols | [`disk`] | commits, flushes, the start from a store, and removal of old data |
//! | | [`session`] | the tokens with which clients read their own writes on any node |
//! | | [`past`] | feeds the archive of past ops; finds out when a past time is final |
//! | | [`consensus`] | decisions by a majority of the voters |
//! | | [`gossip`] | the batches of other nodes, as they arrive |
//! | | [`sync`] | catch-up and repair between two nodes |
//! | | [`write`](mod@write) | local writes |
//! | | `context`, [`outgoing`] | what these parts may change; signs and sends this node's ops |
//! | | [`frontier`] | what the next batch of this node depends on |
//! | 2 | [`members`] | members, links to them, failure detection, eviction, fencing |
//! | | [`wire`] | encodes the messages of one link |
//! | 1 | [`arrivals`], [`vms`], [`schemas`] | ages of ops; the VMs of each worker; schemas and policies in use |
//! | | [`state`] | the documents, their clock, and the feed of their changes |
//! | 0, plain types | `outbox`, [`io`] | the inputs and outputs of the replica |
//! | | [`rows`], [`message`] | what is stored, and what is sent |
//! | | [`paxos`] | the algorithm of the consensus, and its values |
//! | | `config`, [`incident`], [`fingerprint`] | settings; faults for the operator; the digest of the documents |
//! | | `work`, [`keys`] | keeps each step short, however large the state is; signatures |
//! | | [`hooks`], [`timing`], [`limits`] | planted bugs, durations, bounds |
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
pub(crate) mod frontier;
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
pub use disk::load::{LoadError, LoadedDocuments, LoadedStore, PageReader, StoreLoader};
pub use hooks::Mutant;
pub use incident::Incident;
pub use io::{DiskWriteId, Event, Input, LinkId, Liveness, Now, Output};
pub use limits::Limits;
pub use outbox::ReplicaStatistics;
pub use replica::restore::{CheckpointContents, RestoringReplica};
pub use replica::rules::BrokenRule;
pub use replica::{Replica, housekeeping};
pub use sync::flow_control::CatchUpProgress;
pub use sync::iblt;
pub use sync::unsent::{UnsentDocument, UnsentRefusal, UnsentWrites};
pub use work::Deferred;
pub use write::AwaitedDurability;
