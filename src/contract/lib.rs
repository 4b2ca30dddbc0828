//! Requests and responses of the HTTP API, one file for each resource.
//!
//! The API, the client and the command line share these types, so each type is defined only once. The OpenAPI
//! description is generated from them.

mod advisor;
mod agents;
mod alerts;
mod audit;
mod cache;
mod capacity;
mod checkpoints;
mod client_string;
mod cluster;
mod conflicts;
mod documents;
mod find;
mod health;
mod history;
mod keys;
mod knowledge;
mod list;
mod locks;
mod messages;
mod nearest;
mod partitions;
mod policies;
mod receipt;
mod replicas;
mod schemas;
mod services;
mod socket;
mod tasks;
mod time;
mod tokens;
pub mod url;
mod vms;
mod watch;
mod workers;

pub use self::{
    advisor::*, agents::*, audit::*, cache::*, capacity::*, checkpoints::*, client_string::*, cluster::*, conflicts::*,
    documents::*, find::*, health::*, history::*, keys::*, knowledge::*, list::*, locks::*, messages::*, partitions::*,
    policies::*, receipt::*, replicas::*, schemas::*, services::*, socket::*, tasks::*, time::*, tokens::*, vms::*,
    watch::*, workers::*,
};

pub use self::alerts::*;
pub use self::nearest::*;
pub use crate::document::view::{Sibling, present};
