//! Backups and the audit: checkpoints of the whole state, the restore of a lost cluster from a checkpoint, and the
//! signed log of events, conflicts and decisions.

pub(crate) mod audit;
mod audit_text;
pub mod checkpoints;
pub(crate) mod disaster;
