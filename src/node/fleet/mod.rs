//! The Rust API of the applications that a node offers on top of its documents, such as tasks, VMs, workers, services
//! and messages. [`folkmoot_fleet`] has their rules, without any I/O, and this folder runs them on a real node.

pub(crate) mod agents;
pub(crate) mod cache;
pub(crate) mod capacity;

pub(crate) mod embedded;
pub(crate) mod host;
mod hosted_workers;
pub(crate) mod instances;
pub mod knowledge;

pub(crate) mod messages;
pub(crate) mod presence;
mod queue_backlog;
pub(crate) mod services;
mod standbys;

mod task_waits;
pub mod tasks;
pub(crate) mod unfit_tasks;
pub(crate) mod vm_status;
pub(crate) mod vms;
mod worker_figures;
pub(crate) mod workers;

/// Holds the handles of those built-in applications that keep state in memory, such as the cache and service discovery,
/// so that all callers of a node share that state. The other handles, such as those of tasks and VMs, need only the
/// node, and are made on demand.
#[derive(Debug)]
pub(crate) struct Fleet {
    pub cache: cache::Cache,
    pub instances: instances::Instances,
    pub knowledge: knowledge::Knowledge,
    pub services: services::Services,
}
