//! Hosts with faults between them.
//!
//! | | |
//! |---|---|
//! | [`namespace`] | hosts: network namespaces on one switch |
//! | [`switch`] | the rules for packets between hosts: losses, cuts and delays |
//! | `wire` | the thread that moves packets between the hosts' devices |

pub mod namespace;
pub mod switch;
mod wire;

pub use namespace::{Hosts, obstacle};
