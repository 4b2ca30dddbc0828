//! History, audit, checkpoints and backups.

pub mod audit;
pub mod backup;
pub mod checkpoints;
pub mod disaster;
pub mod disk_budget;
mod concurrent_history;
mod history;
pub mod history_cluster;
mod s3;
mod shipping;
mod timeline;
