//! The applications on top of documents. [`folkmoot_fleet`] has their rules, and this folder gives them a real host.

pub(crate) mod agents;
pub(crate) mod cache;
pub(crate) mod capacity;

pub(crate) mod host;
pub(crate) mod instances;
pub mod knowledge;

pub(crate) mod messages;
pub(crate) mod presence;
pub(crate) mod services;

pub(crate) mod tasks;
mod vm_status;
pub(crate) mod vms;
pub(crate) mod workers;

/// The handles of the applications that keep state in memory. The other handles need only the node.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub cache: cache::Cache,
    pub instances: instances::Instances,
    pub knowledge: knowledge::Knowledge,
    pub services: services::Services,
}
