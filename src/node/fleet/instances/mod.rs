//! Service discovery: programs register as *instances* of a service, and clients look up the healthy ones. Nothing here
//! needs a quorum.
//!
//! Start with `handle`. `catalog` has the instances of all members, and `hosts` says which members are reachable.
//! [`folkmoot_fleet::services::OwnInstances`] checks the instances of this node, and `last_pass` remembers when one
//! of these checks last passed.

mod catalog;
mod handle;
mod hosts;
mod last_pass;

pub use catalog::{CatalogPart, ListedInstance};
pub use handle::Instances;
pub(crate) use handle::run_discovery;
pub use hosts::MemberHost;
