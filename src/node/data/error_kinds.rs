//! Sorts the errors of this layer into the kinds on which a program acts.

use folkmoot_contract::base::error::{Classified, ErrorKind};

use super::conflicts::{PartitionError, ResolveError};
use super::find::FindError;
use super::find::embedder::EmbedError;
use super::idempotency::IdempotencyError;
use super::past::PastError;
use super::read::Behind;
use super::watch::WatchError;

impl Classified for Behind {
    fn error_kind(&self) -> ErrorKind {
        ErrorKind::Behind
    }
}

impl Classified for IdempotencyError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Reused | Self::Quorum | Self::Address(_) => ErrorKind::Invalid,
            Self::Full(_) | Self::ShareUsed(_) => ErrorKind::Unavailable,
            Self::Numbered(_) => ErrorKind::OutcomeUnknown,
            Self::Write(error) => error.error_kind(),
        }
    }
}

impl Classified for WatchError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Expired { .. } | Self::Forgotten => ErrorKind::PositionExpired,
            Self::TooMany | Self::TooLarge => ErrorKind::Unavailable,
            Self::NoCollection | Self::Filter(_) => ErrorKind::Invalid,
            Self::Broken(error) => error.error_kind(),
        }
    }
}

impl Classified for FindError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::CursorExpired => ErrorKind::PositionExpired,
            Self::Embed(EmbedError::Failed(_)) => ErrorKind::Unavailable,
            Self::Stopped => ErrorKind::Stopped,
            Self::Broken(error) => error.error_kind(),
            Self::Past(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for PastError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NoDocument { .. } => ErrorKind::NotFound,
            Self::Archive(_) => ErrorKind::Unavailable,
            Self::Unreliable(_) => ErrorKind::WrongState,
            Self::Partial(_) | Self::Interrupted { .. } => ErrorKind::OutcomeUnknown,
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for ResolveError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) | Self::Over { .. } | Self::NotDecided(_) | Self::NotInLedger(_) => ErrorKind::NotFound,
            Self::Reopened { .. } | Self::WrittenSince { .. } => ErrorKind::PreconditionFailed,
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for PartitionError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::OneSide | Self::NoMajority | Self::UncertainSides | Self::NoSuchSide(_) => ErrorKind::Invalid,
            Self::Incomplete | Self::Archive(_) => ErrorKind::Unavailable,
            Self::Write(error) => error.error_kind(),
        }
    }
}
