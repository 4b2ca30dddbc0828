//! History, audit, checkpoints and backups.

pub mod audit;
pub mod backup;
pub mod checkpoints;
mod concurrent_history;
pub mod disaster;
pub mod disk_budget;
mod history;
pub mod history_cluster;
mod s3;
mod shipping;
mod timeline;
