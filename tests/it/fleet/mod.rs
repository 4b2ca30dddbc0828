//! VMs, tasks, workers and the other applications.

pub mod cache;
pub mod capacity;
pub mod deletion;
pub mod discovery;
pub mod drain;
pub mod fit;
pub mod idle;
pub mod jobs;
pub mod messages;
pub mod offline;
pub mod prerequisites;
pub mod queue_metrics;
pub mod retention;
pub mod services;
pub mod task_fields;
pub mod tasks;
pub mod templates;
pub mod vms;
pub mod worker_figures;
pub mod workers;
