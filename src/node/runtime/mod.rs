//! Runs the replica, the state machine that holds a node's data and does no I/O itself. This layer has the replica's
//! lock, the driver that carries out its outputs, the threads that write to the disk, and their supervision.
//!
//! The runtime never calls the layers above it directly. They wait for its signals, read the recent changes from its
//! [`ring`], or register a listener (see `driver`). Start reading in `handle`.

pub(crate) mod archive;
mod bottleneck;
pub(crate) mod callbacks;
pub(crate) mod chaos;
pub mod deadline;
pub(crate) mod disk;
pub(crate) mod disk_budget;
pub(crate) mod driver;
pub mod front_thread;
pub(crate) mod handle;
pub mod huge_pages;
mod idle;
pub(crate) mod log_limiter;
pub(crate) mod memory;
pub mod metrics;
pub mod names;
pub(crate) mod open;
pub(crate) mod pressure;
pub(crate) mod process;
pub(crate) mod reachability;
pub(crate) mod recent;
pub(crate) mod replica_lock;
pub(crate) mod requests;
pub(crate) mod retry;
mod rewrites;
pub mod ring;
mod scrub;
mod signatures;
pub(crate) mod sources;
pub mod startup;
pub(crate) mod stop;
pub mod supervisor;
pub mod trees;
pub(crate) mod trust;
pub(crate) mod watchdog;
pub(crate) mod watchers;
pub(crate) mod write_id;
mod writers;
