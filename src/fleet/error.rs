//! Sorts the errors of the applications into the kinds on which a program acts.
//!
//! A client sorts the problems of the server into the same kinds. So when you give a variant another problem in the
//! server, change its kind here too.

use folkmoot_base::error::{Classified, ErrorKind};
use folkmoot_base::lock::QuorumError;
use folkmoot_core::document::PlanError;

use crate::agents::AgentError;
use crate::cache::CacheError;
use crate::capacity::CapacityError;
use crate::deciding::DecideError;
use crate::messages::MessageError;
use crate::services::ServiceError;
use crate::tasks::TaskError;
use crate::vms::VmError;
use crate::workers::WorkerError;
use crate::write::{Broken, WriteError};

impl Classified for Broken {
    fn error_kind(&self) -> ErrorKind {
        if self.lacks_data() { ErrorKind::Unavailable } else { ErrorKind::Stopped }
    }
}

impl Classified for WriteError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } | Self::Plan { error: PlanError::Missing, .. } => ErrorKind::NotFound,
            Self::Precondition { .. } | Self::Patch { .. } => ErrorKind::PreconditionFailed,
            Self::Frozen { .. } => ErrorKind::WrongState,
            Self::Runs { .. } => ErrorKind::Held,
            Self::Reserved { .. }
            | Self::Definition { .. }
            | Self::Prerequisites { .. }
            | Self::TaskField { .. }
            | Self::GateClosed { .. }
            | Self::UnknownClock { .. }
            | Self::Unrelated { .. }
            | Self::BreaksRule { .. }
            | Self::PathAsField { .. }
            | Self::Plan { .. }
            | Self::TooLarge { .. } => ErrorKind::Invalid,
            Self::MemoryFull | Self::Storage(_) => ErrorKind::Storage,
            Self::NotDurable(_) | Self::NotReplicated { .. } | Self::Unconfirmed { .. } => ErrorKind::NotDurable,
            Self::LockLost { .. } => ErrorKind::NotHolder,
            Self::LockUnchecked { cause: QuorumError::Unknown, .. } => ErrorKind::Unavailable,
            Self::LockUnchecked { cause, .. } => cause.error_kind(),
            Self::Busy { .. } | Self::Fenced(_) => ErrorKind::Unavailable,
            Self::ShuttingDown => ErrorKind::Stopped,
            Self::Broken(error) => error.error_kind(),
            Self::Decide(error) | Self::NotDeleted { error, .. } => error.error_kind(),
        }
    }
}

impl Classified for DecideError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::NotArrived(_) => ErrorKind::Unavailable,
            Self::Differs { .. } => ErrorKind::PreconditionFailed,
            Self::Held { .. } => ErrorKind::Held,
            Self::NotHolder { .. } => ErrorKind::NotHolder,
            Self::Field { .. } | Self::TooLarge(_) | Self::Invalid(_) | Self::Reserved(_) => ErrorKind::Invalid,
            Self::ShuttingDown => ErrorKind::Stopped,
            Self::Quorum(error) => error.error_kind(),
        }
    }
}

impl Classified for TaskError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::Exists(_) => ErrorKind::PreconditionFailed,
            Self::Claimed { .. } => ErrorKind::Held,
            Self::Superseded(_) | Self::TimedOut(_) => ErrorKind::NotHolder,
            Self::NoRoom { .. } => ErrorKind::NoRoom,
            Self::Contended(_) => ErrorKind::Unavailable,
            Self::State { .. }
            | Self::GateClosed
            | Self::Unfit { .. }
            | Self::Paused(_)
            | Self::Cancelled
            | Self::Expired
            | Self::Early { .. }
            | Self::Blocked(_)
            | Self::Withheld(_) => ErrorKind::WrongState,
            Self::Decide(error) => error.error_kind(),
            Self::Lock(error) => error.error_kind(),
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for VmError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) | Self::Deleted(_) => ErrorKind::NotFound,
            Self::Exists(_) => ErrorKind::PreconditionFailed,
            Self::Runs { .. } | Self::Manual { .. } | Self::Pinned { .. } | Self::NotSilent { .. } => ErrorKind::Held,
            Self::Namesake { .. } | Self::OtherHardware { .. } | Self::Stray { .. } => ErrorKind::Held,
            Self::NoRoom { .. } => ErrorKind::NoRoom,
            Self::NotRunBy { .. } => ErrorKind::NotHolder,
            Self::KeptStopped(_) | Self::Withheld(_) => ErrorKind::WrongState,
            Self::Decide(error) => error.error_kind(),
            Self::Lock(error) => error.error_kind(),
            Self::Write(error) => error.error_kind(),
            Self::Capacity(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for CapacityError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NoWorker(_) | Self::NoRight(_) => ErrorKind::NotFound,
            Self::NoRoom { .. } | Self::Occupied { .. } | Self::TooLow { .. } => ErrorKind::NoRoom,
            Self::NotGone(_) | Self::Withheld(_) => ErrorKind::WrongState,
            Self::Contended(_) | Self::TooManyWorkers | Self::Unreadable => ErrorKind::Unavailable,
            Self::Decide(error) => error.error_kind(),
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for WorkerError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) => ErrorKind::NotFound,
            Self::Capacity(error) => error.error_kind(),
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for ServiceError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound(_) | Self::NoInstance(_) => ErrorKind::NotFound,
            Self::Starting => ErrorKind::Unavailable,
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for AgentError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } => ErrorKind::NotFound,
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for MessageError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Full | Self::TooManyWatches(_) => ErrorKind::Unavailable,
            Self::MailboxFull { .. } => ErrorKind::WrongState,
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}

impl Classified for CacheError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Write(error) => error.error_kind(),
            _ => ErrorKind::Invalid,
        }
    }
}
