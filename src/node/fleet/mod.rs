//! The applications on top of documents. [`folkmoot_fleet`] has their rules, and this folder gives them a real host.

pub mod agents;
pub mod cache;
pub mod capacity;
pub mod host;
pub mod knowledge;
pub mod messages;
pub mod services;
pub mod tasks;
pub mod vms;
pub mod workers;
pub(crate) mod workflows;
