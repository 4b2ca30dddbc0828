//! History, audit, checkpoints and backups.

pub mod audit;
pub mod backup;
mod buckets;
pub mod checkpoints;
mod concurrent_history;
pub mod disaster;
pub mod disk_budget;
pub mod fake_s3;
mod history;
pub mod history_cluster;
mod late_mount;
mod s3;
mod shipping;
mod timeline;
