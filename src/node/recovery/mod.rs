//! Ways to go back: the history, the audit, checkpoints and imports.

pub(crate) mod archive;
pub(crate) mod audit;
pub mod checkpoints;
pub(crate) mod disaster;
pub(crate) mod import;
pub(crate) mod parts;
pub mod past;
