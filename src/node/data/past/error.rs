//! The errors of requests that read, compare or restore past states of documents.

use folkmoot_contract::base::shell;
use folkmoot_contract::{Coverage, Time};
use folkmoot_core::document::AddressError;
use folkmoot_core::history::archive::ArchiveError;
use folkmoot_fleet::broken_as_write_error;

use super::ParseMomentError;
use crate::{ImportError, WriteError};

/// The reason why a past state could not be read or restored. Only `Interrupted` can follow a write. After all other
/// errors, nothing was written.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PastError {
    /// A name is not valid.
    #[error(transparent)]
    Name(#[from] AddressError),
    /// The time cannot be parsed.
    #[error(transparent)]
    Moment(#[from] ParseMomentError),
    /// No checkpoint has this id.
    #[error("this node knows no checkpoint `{0}`: `folkmoot checkpoint ls` lists them")]
    NoCheckpoint(String),
    /// The checkpoint with this id has a time that is too early.
    #[error(
        "the checkpoint {0} was written with a clock that was behind, so its time is unknown. Give a time instead, or \
         compare it with `folkmoot checkpoint diff`"
    )]
    WrongClock(String),
    /// The checkpoint is from another cluster.
    #[error(
        "the checkpoint {id} is from another cluster, such as the one before `run --restore`, so this history does not \
         have its time. Compare it with `folkmoot checkpoint diff`{}",
        .start.map(|start| format!(", or use the start of this history: {start}")).unwrap_or_default()
    )]
    OtherCluster {
        /// The id of the checkpoint.
        id: String,
        /// The start of this cluster's history, if it is known.
        start: Option<Time>,
    },
    /// The request selects no document.
    #[error(
        "`{documents}` selects no document, neither now nor at {at}: check the name and the time. For a deleted \
         document, use a time before the deletion"
    )]
    NoDocument {
        /// The name or prefix in the request.
        documents: String,
        /// The time in the request.
        at: Time,
    },
    /// This text is both the name of a document and a prefix.
    #[error(
        "`{0}` is the name of a document, and also stands for the start of names; nothing was written. Give {exact} to \
         restore only this document, or add --force to restore all documents whose names start like this",
        exact = shell::quote(&["=", .0].concat())
    )]
    Ambiguous(String),
    /// The history does not have the write that names the time.
    #[error("the history of this node does not have this write: ask the node that took the write, or give a time")]
    NoWrite,
    /// The history cannot be read.
    #[error(transparent)]
    Archive(#[from] ArchiveError),
    /// The past state may be incomplete, so nothing was restored.
    #[error(
        "{}; nothing was written. {}, or check the changes with --force --dry-run",
        .0.warnings().join("; "),
        other_time(.0)
    )]
    Unreliable(Coverage),
    /// The time is before the start of the cluster, so nothing was restored.
    #[error(
        "the cluster did not exist at {}, so the restore would delete every selected document; nothing was written. \
         Choose a later time, such as one from `folkmoot history DOCUMENT`, or check the changes with --force --dry-run",
        .0.at
    )]
    BeforeCluster(Coverage),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// Holds an [`ImportError::Partial`]. This variant occurs only as the cause of `Interrupted`.
    #[error("{0}")]
    Partial(Box<ImportError>),
    /// The restore stopped after it had written some documents.
    #[error(
        "the restore stopped halfway. Repeat it to finish it, or undo it with --at {undo_at}. {}Last step: {cause}",
        String::from_iter(.partial.iter().map(|name| format!("{name} is only partly written. ")))
    )]
    Interrupted {
        /// What went wrong.
        cause: Box<PastError>,
        /// A restore to this time undoes these writes.
        undo_at: Time,
        /// The documents that earlier steps have written only in part.
        partial: Vec<String>,
    },
}

broken_as_write_error!(PastError);

fn other_time(coverage: &Coverage) -> String {
    match coverage.complete_from {
        _ if coverage.future => "Choose another time".to_owned(),
        Some(start) => format!("Try `--at {start}`"),
        None => "Try again later or on another node".to_owned(),
    }
}
