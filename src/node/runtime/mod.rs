//! Starts a node and keeps it running: its settings, threads, lock, supervision, metrics and alerts.
//!
//! Start with [`builder`], then [`handle`].

pub mod alerts;
pub(crate) mod applications;
mod bottleneck;
pub(crate) mod builder;
pub(crate) mod chaos;
pub(crate) mod disk;
pub(crate) mod disk_budget;
pub(crate) mod driver;
pub mod front_thread;
pub(crate) mod handle;
pub mod huge_pages;
pub mod measurements;
pub mod memory;
pub mod metrics;
pub(crate) mod open;
pub(crate) mod pressure;
pub mod process;
pub mod scrape;
pub mod settings;
pub(crate) mod shared;
pub(crate) mod signatures;
pub(crate) mod status;
pub mod supervisor;
pub(crate) mod sweep;
pub(crate) mod trends;
pub(crate) mod watchdog;
mod writers;
