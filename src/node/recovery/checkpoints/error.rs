//! The errors of operations on checkpoints.

use folkmoot_contract::base::error::{Classified, ErrorKind};
use folkmoot_core::engine::checkpoint::CheckpointError;

use crate::store::{EnvelopeError, READ_ONLY_ADVICE};
use crate::{Broken, RunError};

/// The reason why an operation on checkpoints failed. No failure leaves an incremental checkpoint without the files
/// that it builds on.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointsError {
    /// The path or URL cannot be used, or does not say clearly which checkpoint it means.
    #[error("{0}")]
    Location(String),
    /// The checkpoint does not exist.
    #[error("{0}")]
    NotFound(String),
    /// The state of this node is no safe copy of the cluster's state.
    #[error("no checkpoint was written: {0}")]
    NotReady(&'static str),
    /// The request is unsafe, or the node has no destination.
    #[error("{0}")]
    Refused(String),
    /// The request would delete checkpoints of other nodes, and does not have `force`. The text says which.
    #[error("{0}. Nothing was changed. To go ahead, set `force` (see \"Commands that ask\" in CHANGELOG.md)")]
    NeedsForce(String),
    /// A file is damaged, has a newer format, or lacks its parent.
    #[error("{0}")]
    Unusable(String),
    /// A file is encrypted, and the key is missing or wrong.
    #[error("{0}")]
    NeedsKey(String),
    /// An older version has encrypted a file, and only that version can read it.
    #[error("{0}")]
    OlderEncryption(String),
    /// The destination has no free space.
    #[error("{0}; free some space, for example with `folkmoot checkpoint rm`, or change --checkpoint-to")]
    Full(String),
    /// The node may not write to this destination.
    #[error("cannot write to {0}: it is read-only for the node; {READ_ONLY_ADVICE}")]
    ReadOnly(String),
    /// The destination did not answer in time.
    #[error("{0}; check the mount or the server that has the checkpoints")]
    NoAnswer(String),
    /// The destination reported an error.
    #[error("cannot {action} {place}: {cause}; check that it exists and that this user has access to it")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The path or URL.
        place: String,
        /// What went wrong.
        cause: String,
    },
    /// A bug has stopped the node.
    #[error(transparent)]
    Broken(#[from] Broken),
}

impl Classified for CheckpointsError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::NotReady(_) => ErrorKind::Unavailable,
            Self::Refused(_)
            | Self::NeedsForce(_)
            | Self::Location(_)
            | Self::NeedsKey(_)
            | Self::OlderEncryption(_) => ErrorKind::WrongState,
            Self::Unusable(_) => ErrorKind::Invalid,
            Self::Full(_) | Self::ReadOnly(_) | Self::NoAnswer(_) | Self::Io { .. } => ErrorKind::Storage,
            Self::Broken(_) => ErrorKind::Stopped,
        }
    }
}

pub(super) type Result<T, E = CheckpointsError> = std::result::Result<T, E>;

impl CheckpointsError {
    pub(crate) fn from_envelope_error(file: &str, error: EnvelopeError) -> Self {
        match error {
            EnvelopeError::Damaged => Self::Unusable(format!("{file} cannot be restored: {error}")),
            EnvelopeError::OlderFormat => Self::OlderEncryption(format!("{file}: {error}")),
            EnvelopeError::NoKey | EnvelopeError::WrongKey => Self::NeedsKey(format!("{file}: {error}")),
        }
    }
}

impl From<CheckpointError> for CheckpointsError {
    fn from(error: CheckpointError) -> Self {
        Self::Unusable(error.to_string())
    }
}

impl From<CheckpointsError> for RunError {
    fn from(error: CheckpointsError) -> Self {
        match error {
            CheckpointsError::Location(text) | CheckpointsError::NotFound(text) => Self::Settings(text),
            CheckpointsError::Unusable(text) => Self::Integrity(text),
            CheckpointsError::NeedsKey(text) | CheckpointsError::OlderEncryption(text) => Self::Denied(text),
            error => Self::Failed(error.to_string()),
        }
    }
}
