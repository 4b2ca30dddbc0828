//! The errors of a write.

use folkmoot_core::document::{Address, PlanError, SchemaError, Write};
use folkmoot_core::engine::write as engine;

use super::deciding::DecideError;
use super::host::Host;

/// The reason why the store refuses writes, or why it could not save a write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
pub struct StorageTrouble {
    /// True if the disk is full. False if the disk failed or does not respond.
    pub is_full: bool,
    pub cause: String,
}

/// A bug has stopped the node. Its state in memory may be wrong, so it answers nothing until it is started again.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this node has stopped because of a bug: {cause}. Restart the node, and report the bug with its log")]
pub struct Broken {
    pub cause: String,
}

/// A plain request for a document that belongs to a built-in command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{address} can only be changed by {owner}; nothing was changed")]
pub struct Reserved {
    pub address: Address,
    pub owner: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    #[error("{error}")]
    Reserved { index: usize, error: Reserved },
    #[error("{address} {error}; nothing was written")]
    Definition { index: usize, address: Address, error: DefinitionError },
    #[error("{address} does not exist; nothing was written")]
    NotFound { index: usize, address: Address },
    #[error("{address} does not meet the condition of the request; nothing was written")]
    Precondition { index: usize, address: Address, etag: Option<String> },
    #[error("`{field}` of {address} is frozen until its conflict {id} is resolved; nothing was written")]
    Frozen { index: usize, address: Address, field: String, id: String },
    /// A VM cannot be deleted while a host runs it, because the lock of the host would remain.
    #[error("{host} runs {address}; nothing was written")]
    Runs { index: usize, address: Address, host: String },
    #[error("{error}; nothing was written")]
    Plan { index: usize, error: PlanError },
    #[error("{reason}; nothing was written")]
    Patch { index: usize, reason: String },
    #[error("{detail}; nothing was written")]
    TooLarge { detail: String },
    #[error("{0}; nothing was written")]
    Storage(StorageTrouble),
    /// Readers see the write, and other nodes receive it. But the write may be lost if this node stops before the disk
    /// recovers.
    #[error("{0}; the write is applied here and spreads to other nodes. This node keeps trying to store it")]
    NotDurable(StorageTrouble),
    #[error("{detail}; nothing was written")]
    Busy { detail: String },
    #[error("the write is stored on this node, but only {reached} of {wanted} replicas confirmed it in time")]
    NotReplicated { wanted: u16, reached: u16 },
    #[error("{0}")]
    Decide(DecideError),
    #[error("{0}; nothing was written")]
    Fenced(String),
    #[error("this node is shutting down; nothing was written")]
    ShuttingDown,
    /// A write that was under way may have been stored.
    #[error(transparent)]
    Broken(#[from] Broken),
}

/// The reason why a document cannot be a schema, a policy or the model of the advisor.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionError {
    /// The name of the document or the form of the write is wrong.
    #[error("{0}")]
    Form(String),
    #[error("is not valid, at {0}")]
    Invalid(SchemaError),
    #[error("{0}")]
    Unusable(String),
}

impl WriteError {
    /// Converts the error that the engine returned for `writes`. None of these writes was applied.
    pub fn of(writes: &[(Address, Write)], error: engine::WriteError) -> Self {
        match error {
            engine::WriteError::Plan { address, cause: PlanError::Missing } => {
                let index = writes.iter().position(|(of, _)| *of == address).unwrap_or_default();
                WriteError::NotFound { index, address }
            }
            engine::WriteError::Plan { address, cause } => {
                let index = writes.iter().position(|(of, _)| *of == address).unwrap_or_default();
                WriteError::Plan { index, error: cause }
            }
            error @ engine::WriteError::Fenced { .. } => WriteError::Fenced(error.to_string()),
            error @ (engine::WriteError::TooLarge { .. } | engine::WriteError::Address(_)) => {
                WriteError::TooLarge { detail: error.to_string() }
            }
        }
    }
}

/// Fails if a quorum fenced this node. A fenced node cannot write. So it should not request a lock for work that
/// needs writes.
pub(super) fn check_fence<H: Host>(host: &H) -> Result<(), WriteError> {
    host.look(|replica| replica.check_fence(1)).map_err(|error| WriteError::of(&[], error))
}

impl From<DecideError> for WriteError {
    fn from(error: DecideError) -> Self {
        match error {
            DecideError::NotFound(address) => Self::NotFound { index: 0, address },
            DecideError::ShuttingDown => Self::ShuttingDown,
            error => Self::Decide(error),
        }
    }
}
