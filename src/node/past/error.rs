//! The errors of requests about the past.

use super::ParseMomentError;
use crate::contract::{Coverage, Time};
use crate::document::AddressError;
use crate::history::archive::ArchiveError;
use crate::node::WriteError;

/// Only `Interrupted` can follow a write. After all other errors, nothing was written.
#[derive(Debug, thiserror::Error)]
pub enum PastError {
    #[error(transparent)]
    Name(#[from] AddressError),
    #[error(transparent)]
    Moment(#[from] ParseMomentError),
    #[error("this node knows no checkpoint `{0}`: `folkmoot checkpoint ls` lists them")]
    NoCheckpoint(String),
    #[error("the history of this node does not have this write: ask the node that took the write, or give a time")]
    NoWrite,
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    #[error(
        "{}; nothing was written. Choose another time, or check the changes with --force --dry-run",
        .0.warnings().join("; ")
    )]
    Unreliable(Coverage),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error("the restore stopped halfway. Repeat it to finish it, or undo it with --at {undo_at}. Last step: {cause}")]
    Interrupted { cause: Box<PastError>, undo_at: Time },
}
