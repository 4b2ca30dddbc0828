//! What a fleet does with its documents: running VMs, handing out tasks, checking services, raising alerts and the
//! like.
//!
//! Each application gives types to the documents of its built-in collections. An operation of several steps, such as
//! reserving capacity and then asking the voters for a VM, is a *workflow*. Workflows get I/O, time and random numbers
//! only from their [`Host`], so the simulator can run them too, and crash them between two steps.
//!
//! Start reading in [`host`]. The background tasks that delete or take over data are in [`upkeep`].

#![warn(missing_docs)]

pub mod agents;
pub mod alerts;
pub mod arrival;
pub mod cache;
pub mod capacity;
pub mod deciding;
pub mod deletion;
pub mod disaster;
mod error;
pub mod handover;
pub mod host;
pub mod knowledge;
pub mod leases;
pub mod locked_writes;
pub mod members;
pub mod messages;
pub mod partitions;
pub mod presence;
pub mod repeats;
pub mod runs;
pub mod services;
pub mod tasks;
pub mod upkeep;
pub mod vector;
pub mod vms;
pub mod wall_clock;
pub mod workers;
pub mod write;

pub use folkmoot_base::name;
pub use host::Host;
