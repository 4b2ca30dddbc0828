//! The error that the handles of the library return.
//!
//! Inside the project, each interface has an enum of its own, which the server turns into a detailed problem. A program
//! needs fewer distinctions, and wants the same ones from every handle. So each of these enums says to which
//! [`ErrorKind`] a variant belongs, and `?` wraps it in an [`Error`].

use std::fmt;

use crate::ParseError;
use crate::address::AddressError;
use crate::keeper::Lost;
use crate::lock::{LockError, QuorumError};

/// The reason why a call failed. Match on its [`kind`](Error::kind) to decide what to do, and show its message to
/// people.
///
/// The other error types of the library convert into this one, so `?` works across all handles in one function.
pub struct Error {
    kind: ErrorKind,
    cause: Box<dyn std::error::Error + Send + Sync>,
}

/// What a program can do about an [`Error`]. The kinds are the same at an embedded node and through a client.
///
/// The call has changed nothing, unless the kind says otherwise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A name, a value or a setting is malformed or too large, or does not fit the schema. A repeat fails again.
    Invalid,
    /// The stored document cannot be read as your Rust type.
    WrongType,
    /// The document, task, VM or other thing does not exist, as far as the node knows.
    NotFound,
    /// The thing that you create exists already, or a value is not the one that your write expects. Read it, and decide
    /// again.
    PreconditionFailed,
    /// Somebody else has the lock, the task or the VM.
    Held,
    /// You do not have the lock, the task or the VM under this fencing token, or are about to lose it. Stop the work.
    /// **A write under the lock may be applied all the same,** if its message says so.
    NotHolder,
    /// The current state does not allow the call. For example, the task has finished, the worker is drained, or the
    /// field is frozen until its conflict is resolved.
    WrongState,
    /// The worker has too little free capacity.
    NoRoom,
    /// The node reaches no majority of the voters. Writes that need no quorum still work.
    NoQuorum,
    /// The node lacks writes that you have already seen. Try again later, or at another node.
    Behind,
    /// The node no longer has what follows the position of your watch or search. Start again from the beginning.
    PositionExpired,
    /// The node is busy, not ready or not reachable. Try again later, or at another node.
    Unavailable,
    /// The node has reached its memory budget, or its disk is full or has failed. Reads still work.
    Storage,
    /// The token does not allow the call, or one side does not trust the other.
    Denied,
    /// **The write is applied** and spreads to other nodes, but it is not yet as durable as you asked. Do not repeat an
    /// increment. A `Session`, and the collections of a `Client`, report this as [`ErrorKind::OutcomeUnknown`].
    NotDurable,
    /// **The call may have changed something,** or may still do so. Read the state before you repeat it.
    OutcomeUnknown,
    /// The node in your process has stopped, and will not answer again. **A write that was under way may have been
    /// stored.**
    Stopped,
    /// Any other failure. The message says whether anything was changed.
    Other,
}

/// An error that converts into an [`Error`].
#[doc(hidden)]
pub trait Classified: std::error::Error + Send + Sync + 'static {
    /// What a program can do about this error.
    fn error_kind(&self) -> ErrorKind;
}

impl Error {
    /// An error with this kind. `cause` is a message, or another error.
    pub fn new(kind: ErrorKind, cause: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self { kind, cause: cause.into() }
    }

    /// What a program can do about this error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the error of an inner layer, if the cause has this type.
    #[doc(hidden)]
    pub fn downcast<E: Classified>(self) -> Result<E, Self> {
        let kind = self.kind;
        self.cause.downcast().map(|cause| *cause).map_err(|cause| Self { kind, cause })
    }

    /// Like [`Error::downcast`], but borrows the cause.
    #[doc(hidden)]
    pub fn downcast_ref<E: Classified>(&self) -> Option<&E> {
        self.cause.downcast_ref()
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.cause, f)
    }
}

/// `unwrap` and a `main` that returns an error print this form, so it has the message with its advice.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.kind, self.cause)
    }
}

impl std::error::Error for Error {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.cause.source()
    }
}

impl<E: Classified> From<E> for Error {
    fn from(error: E) -> Self {
        Self::new(error.error_kind(), error)
    }
}

impl Classified for ParseError {
    fn error_kind(&self) -> ErrorKind {
        ErrorKind::Invalid
    }
}

impl Classified for AddressError {
    fn error_kind(&self) -> ErrorKind {
        ErrorKind::Invalid
    }
}

impl Classified for Lost {
    fn error_kind(&self) -> ErrorKind {
        ErrorKind::NotHolder
    }
}

impl Classified for LockError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::Held { .. } => ErrorKind::Held,
            Self::NotHolder { .. } => ErrorKind::NotHolder,
            Self::Full => ErrorKind::Unavailable,
            Self::Invalid(_) | Self::Reserved(_) => ErrorKind::Invalid,
            Self::Quorum(error) => error.error_kind(),
        }
    }
}

impl Classified for QuorumError {
    fn error_kind(&self) -> ErrorKind {
        match self {
            Self::NoQuorum { .. } | Self::LostVote | Self::OldKey | Self::NoVoters => ErrorKind::NoQuorum,
            Self::VotersCannotWrite => ErrorKind::NoQuorum,
            Self::Unknown => ErrorKind::OutcomeUnknown,
            Self::Behind => ErrorKind::Behind,
            Self::Unreadable | Self::Busy | Self::Full => ErrorKind::Unavailable,
            Self::Broken => ErrorKind::Stopped,
        }
    }
}
