//! Runs the replica: its lock, the driver of its outputs, the threads of the disk, and their supervision.
//!
//! It calls no application. The layers above wait for its signals, read its [`ring`], or give it a listener (`driver`).
//! Start with `handle`.

pub(crate) mod archive;
pub(crate) mod attributes;
mod bottleneck;
pub(crate) mod chaos;
pub mod deadline;
pub(crate) mod disk;
pub(crate) mod disk_budget;
pub(crate) mod driver;
pub mod front_thread;
pub(crate) mod handle;
pub mod huge_pages;
pub(crate) mod log_budget;
pub(crate) mod memory;
pub mod metrics;
pub mod names;
pub(crate) mod open;
pub(crate) mod pressure;
pub(crate) mod process;
pub(crate) mod requests;
mod rest;
pub mod ring;
pub mod settings;
pub(crate) mod shared;
mod signatures;
pub(crate) mod sources;
pub(crate) mod stop;
pub mod supervisor;
pub(crate) mod watchdog;
pub(crate) mod watchers;
pub(crate) mod write_id;
mod writers;
