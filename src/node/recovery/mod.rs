//! Backups and evidence: checkpoints, the restore of a lost cluster, and the audit.

pub(crate) mod audit;
mod audit_text;
pub mod checkpoints;
pub(crate) mod disaster;
