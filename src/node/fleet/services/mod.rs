//! Health checks of services on a real node. [`folkmoot_fleet::services`] decides when a check runs
//! and what its result means. This module connects to the services, and starts the commands.
//!
//! Start with `handle`. `targets` decides which addresses a check may use.

mod commands;
mod handle;
mod lookups;
mod prober;
mod targets;

pub use commands::{NamedCommand, reap_orphans};
pub use handle::{CheckSettings, Services};
pub(crate) use prober::{NodeProber, run_checks};
pub use targets::CheckTarget;
