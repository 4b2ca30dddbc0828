//! The requests and responses of the HTTP API, with one file for each resource.
//!
//! The server, the client and the command line all use these types, and the OpenAPI description is generated from them,
//! so none of the four can drift away from the others.

#![warn(missing_docs)]

mod advisor;
mod agents;
mod alerts;
mod audit;
pub mod boot_clock;
mod cache;
mod capacity;
mod checkpoints;
mod client_string;
mod cluster;
mod condition;
mod conflicts;
mod consistency;
mod delivery;
mod documents;
mod durability;
pub mod etag;
mod find;
mod health;
mod history;
mod idempotency;
mod keys;
mod knowledge;
mod list;
mod locks;
mod messages;
mod nearest;
mod partitions;
mod policies;
mod problem;
mod receipt;
mod redact;
mod replicas;
mod schemas;
mod services;
mod shared;
mod socket;
mod tasks;
mod time;
mod tokens;
mod unique_keys;
pub mod unix;
pub mod url;
mod vms;
mod watch;
mod workers;

#[doc(hidden)]
pub use folkmoot_base as base;
pub use folkmoot_base::ParseError;
pub use folkmoot_base::conflict::{Sibling, present};

pub use self::advisor::*;
pub use self::agents::*;
pub use self::alerts::*;
pub use self::audit::*;
pub use self::cache::*;
pub use self::capacity::*;
pub use self::checkpoints::*;
pub use self::client_string::*;
pub use self::cluster::*;
pub use self::conflicts::*;
pub use self::consistency::*;
pub use self::delivery::*;
pub use self::documents::*;
pub use self::durability::*;
pub use self::find::*;
pub use self::health::*;
pub use self::history::*;
pub use self::idempotency::*;
pub use self::keys::*;
pub use self::knowledge::*;
pub use self::list::*;
pub use self::locks::*;
pub use self::messages::*;
pub use self::nearest::*;
pub use self::partitions::*;
pub use self::policies::*;
pub use self::problem::*;
pub use self::receipt::*;
pub use self::redact::*;
pub use self::replicas::*;
pub use self::schemas::*;
pub use self::services::*;
pub use self::shared::*;
pub use self::socket::*;
pub use self::tasks::*;
pub use self::time::*;
pub use self::tokens::*;
pub use self::unique_keys::*;
pub use self::vms::*;
pub use self::watch::*;
pub use self::workers::*;
#[doc(hidden)]
pub use folkmoot_system::machine::host_name;
