//! Typed documents of the built-in collections, and workflows of several steps. The layers below do not know these
//! collections.
//!
//! Like the layers below, this layer does no I/O, reads no clock and draws no random numbers. A workflow uses its
//! [`Host`] for all three.

#![warn(missing_docs)]

pub mod agents;
pub mod alerts;
pub mod cache;
pub mod capacity;
pub mod deciding;
pub mod disaster;
pub mod handover;
pub mod host;
pub mod knowledge;
pub mod leases;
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
