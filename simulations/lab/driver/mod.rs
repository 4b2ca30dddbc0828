//! The driver of faults: it starts node processes, hurts them, and waits until they have recovered. Every tool that
//! runs real nodes with faults uses [`Driver`]. A node is an index into the names of the plan.
//!
//! On loopback, the nodes carry out the faults of their links themselves, so the driver needs no root. With
//! [`Packets`], the network drops the packets of a cut.
//!
//! | | |
//! |---|---|
//! | `fault` | the faults |
//! | `links` | the cuts and delays that hold, and what they mean for each link |
//! | `nodes` | the driver: it owns the processes, and applies the faults |
//! | `guests` | the nodes that other programs bring into the cluster |
//! | `waits` | waits for a quorum, for equal nodes, and for checked rules |
//! | [`namespace`] | hosts: network namespaces on one switch |
//! | [`switch`] | the rules for packets between hosts: losses, cuts and delays |
//! | `wire` | the thread that moves packets between the hosts' devices |

mod fault;
mod guests;
mod links;
pub mod namespace;
mod nodes;
pub mod switch;
mod waits;
mod wire;

pub use fault::{Fault, Packets};
pub use folkmoot_sim::node_name;
pub use guests::{Guest, GuestWork};
pub use links::Links;
pub use namespace::{Hosts, obstacle};
pub use nodes::{Driver, Ended, NodeInfo, NodeState};
