//! Sorts the errors of a client into the kinds that an embedded node has too.

use folkmoot_contract::ProblemKind;
use folkmoot_contract::base::error::{Classified, ErrorKind};

use super::{Error, Problem, SessionError, WatchError};

impl Classified for Error {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Address(_) | Self::Name(_) | Self::Value(_) | Self::TooLarge(_) => ErrorKind::Invalid,
            Self::Setup(_) => ErrorKind::Other,
            Self::Unreachable { .. } | Self::NoAnswer { is_write: false, .. } => ErrorKind::Unavailable,
            Self::Untrusted { .. } => ErrorKind::Denied,
            Self::NoAnswer { .. } | Self::Answer { .. } => ErrorKind::OutcomeUnknown,
            Self::Refused(problem) => kind_of(problem),
        }
    }
}

impl Classified for SessionError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Refused(problem) => kind_of(problem),
            Self::Unavailable(_) | Self::QueueFull { .. } => ErrorKind::Unavailable,
            Self::Behind(_) => ErrorKind::Behind,
            Self::Untrusted(_) => ErrorKind::Denied,
            Self::OutcomeUnknown(_) => ErrorKind::OutcomeUnknown,
            Self::Invalid(_) => ErrorKind::Invalid,
        }
    }
}

impl Classified for WatchError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Gap(_) => ErrorKind::PositionExpired,
            Self::TooLarge { .. } => ErrorKind::Other,
            Self::Client(error) => error.error_kind(),
        }
    }
}

fn kind_of(problem: &Problem) -> ErrorKind {
    use ProblemKind::{Behind, Held, NoQuorum, NoRoom, NotHolder, NotReplicated, Storage, StorageFull, Unconfirmed};
    match (problem.applied(), problem.kind()) {
        (Some(true), Some(NotReplicated | Unconfirmed | Storage | StorageFull)) => ErrorKind::NotDurable,
        (Some(true) | None, _) => ErrorKind::OutcomeUnknown,
        (_, Some(Held)) => ErrorKind::Held,
        (_, Some(NotHolder)) => ErrorKind::NotHolder,
        (_, Some(NoRoom)) => ErrorKind::NoRoom,
        (_, Some(NoQuorum)) => ErrorKind::NoQuorum,
        (_, Some(Behind)) => ErrorKind::Behind,
        (_, Some(ProblemKind::PatchConflict)) => ErrorKind::PreconditionFailed,
        (_, Some(ProblemKind::StaleTicket)) => ErrorKind::OutcomeUnknown,
        (_, Some(Storage | StorageFull | ProblemKind::MemoryFull)) => ErrorKind::Storage,
        // The status also sorts the problems that only a newer node knows.
        _ => match problem.status {
            401 | 403 => ErrorKind::Denied,
            404 => ErrorKind::NotFound,
            409 => ErrorKind::WrongState,
            410 => ErrorKind::PositionExpired,
            412 => ErrorKind::PreconditionFailed,
            408 | 429 | 500.. => ErrorKind::Unavailable,
            _ => ErrorKind::Invalid,
        },
    }
}
