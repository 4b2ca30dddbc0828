//! The errors with which a write to the documents of a node can fail. Each says whether anything was written.

use folkmoot_base::lock::QuorumError;
pub use folkmoot_base::lock::Reserved;
use folkmoot_core::document::{Address, PlanError, SchemaError, Write};
use folkmoot_core::engine::write as engine;

use super::deciding::DecideError;
use super::host::Host;
use super::tasks::{ATTEMPTS, OFFLINE, TaskError};

/// The reason why the store refuses writes, or why it could not save a write.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{cause}")]
pub struct StorageTrouble {
    /// True if the disk is full. False if the disk failed or does not respond.
    pub is_full: bool,
    /// The error of the disk.
    pub cause: String,
}

/// The error of a node that has stopped because of a bug. Its state in memory may be wrong, so it answers nothing until
/// it is started again. A handle gets this error too after `Node::shutdown`, or if it outlives the last `Node`.
///
/// A new node gives the same error until it has the data of its cluster. That one passes: see [`Broken::lacks_data`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.message())]
pub struct Broken {
    /// The failure that stopped the node.
    pub cause: String,
}

impl Broken {
    const DROPPED: &str = "its last `Node` was dropped";
    const SHUT_DOWN: &str = "it was shut down";
    const NO_DATA: &str = "this node has not received the data of its cluster yet";

    #[doc(hidden)]
    pub fn no_data() -> Self {
        Self { cause: Self::NO_DATA.to_owned() }
    }

    /// True if the node runs, but still waits for the data of its cluster. Nothing was changed, so repeat the call
    /// after `Node::ready`.
    pub fn lacks_data(&self) -> bool {
        self.cause == Self::NO_DATA
    }

    #[doc(hidden)]
    pub fn shut_down() -> Self {
        Self { cause: Self::SHUT_DOWN.to_owned() }
    }

    /// True if the node has stopped because of `Node::shutdown`.
    pub fn is_shut_down(&self) -> bool {
        self.cause == Self::SHUT_DOWN
    }

    /// True if a bug has stopped the node, and not the program that owns it.
    pub fn is_bug(&self) -> bool {
        !self.is_shut_down() && !self.is_dropped() && !self.lacks_data()
    }

    #[doc(hidden)]
    pub fn dropped() -> Self {
        Self { cause: Self::DROPPED.to_owned() }
    }

    /// True if the node has stopped because its last `Node` was dropped, and not because of a bug.
    pub fn is_dropped(&self) -> bool {
        self.cause == Self::DROPPED
    }

    fn message(&self) -> String {
        let cause = &self.cause;
        let stopped = "this node has stopped because";
        match cause.as_str() {
            Self::NO_DATA => format!(
                "{cause}, so it refuses reads and writes; nothing was changed. Ask another node, or wait until this \
                 one is ready (`/readyz`, or `Node::ready` in Rust). `folkmoot status` says what it waits for. \
                 See \"Wait until a new node is ready\" in CHANGELOG.md"
            ),
            Self::DROPPED => format!("{stopped} {cause}. Keep a `Node` for as long as you use its handles"),
            Self::SHUT_DOWN => format!("{stopped} {cause}. Start a new node, and use its handles"),
            _ => format!("{stopped} of a bug: {cause}. Restart the node, and report the bug with its log"),
        }
    }
}

/// The reason why a write failed. Nothing was written, unless the variant says otherwise.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WriteError {
    /// Only a built-in command may change the document.
    #[error("{error}")]
    Reserved {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// Names the document and the command.
        error: Reserved,
    },
    /// A schema or a policy is refused.
    #[error("{address} {error}; nothing was written")]
    Definition {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// What is wrong.
        error: DefinitionError,
    },
    /// The document does not exist.
    #[error("{address} does not exist; nothing was written")]
    NotFound {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
    },
    /// The document does not meet the condition of the request.
    #[error("{address} does not meet the condition of the request; nothing was written")]
    Precondition {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// Its current tag, if it exists.
        etag: Option<String>,
    },
    /// A field is frozen until its conflict is resolved.
    #[error("`{field}` of {address} is frozen until its conflict {id} is resolved; nothing was written")]
    Frozen {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// The name of the field.
        field: String,
        /// The id of the conflict.
        id: String,
    },
    /// A VM cannot be deleted or listed as stopped while a host runs it, because it would keep running.
    #[error("{host} runs {address}; nothing was written")]
    Runs {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// The worker that runs it.
        host: String,
    },
    /// The deletion of a task, of a VM with orders, of a job's record or of a capacity needs a decision, which failed.
    /// No document was deleted, but the voters may have cancelled or emptied some. Repeat the request.
    #[error("{address} was not deleted, because the voters must first end their decisions about it: {error}")]
    NotDeleted {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// Why the decision failed.
        error: DecideError,
    },
    /// Only the creation of a task says what it waits for.
    #[error(
        "a write cannot change `{field}` of {address}: to let a task wait for others, create it with `folkmoot task \
         create --after`; nothing was written"
    )]
    Prerequisites {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// The name of the field.
        field: &'static str,
    },
    /// A plain write would change the attempts of a task, or whether it is an offline task.
    #[error("a write cannot change `{field}` of {address}: {}; nothing was written", advice_on_task_field(field))]
    TaskField {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// The name of the field.
        field: &'static str,
    },
    /// A write would make a task or a queue offline while members of version 0.5 may run.
    #[error("{address} cannot be offline yet, and nothing was written: {}", TaskError::GateClosed)]
    GateClosed {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
    },
    /// A plain write gives a task a clock that this node cannot confirm. A worker would wait for it in vain.
    #[error("`pushed_clock` of {address} names writes that this node lacks: leave the field out; nothing was written")]
    UnknownClock {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
    },
    /// A plain write would create a document in a reserved collection, without any field of that collection.
    #[error(
        "Folkmoot itself uses the collection `{}`, and {address} would have none of its fields: keep your own data \
         in another collection, such as `my-{}`, or use {owner} (see \"Keep your own data out of the reserved \
         collections\" in CHANGELOG.md); nothing was written",
        .address.collection(),
        .address.collection()
    )]
    Unrelated {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// What creates the documents of the collection.
        owner: &'static str,
    },
    /// The document would break a rule of its schema.
    #[error("{address} would break the rule `{rule}` of its schema: {cause}; nothing was written")]
    BreaksRule {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The document that the request names.
        address: Address,
        /// The name of the rule.
        rule: String,
        /// Why its check fails.
        cause: String,
    },
    /// An increment would start a counter whose name looks like a path into another field.
    #[error(
        "`{field}` would be a new field beside `{outer}`. To count in a key of `{outer}`, give the field and the key \
         separately. For a field with this name, declare it in the schema; nothing was written"
    )]
    PathAsField {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// The name in the increment.
        field: String,
        /// The field with which the name starts.
        outer: String,
    },
    /// An edit does not fit its field.
    #[error("{error}; nothing was written")]
    Plan {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// What is wrong.
        error: PlanError,
    },
    /// A patch cannot be applied.
    #[error("{reason}; nothing was written")]
    Patch {
        /// The position of the failed write in its batch, counted from 0.
        index: usize,
        /// What is wrong.
        reason: String,
    },
    /// The write exceeds a size limit.
    #[error("{detail}; nothing was written")]
    TooLarge {
        /// Names the limit.
        detail: String,
    },
    /// The node has reached its memory budget. It still takes deletions, and writes that do not add data.
    #[error("this node has reached its memory budget, and the write would add data; nothing was written")]
    MemoryFull,
    /// The node cannot write to its disk.
    #[error("{0}; nothing was written")]
    Storage(StorageTrouble),
    /// Readers see the write, and other nodes receive it. But the write may be lost if this node stops before the disk
    /// recovers.
    #[error("{0}; the write is applied here and spreads to other nodes. This node keeps trying to store it")]
    NotDurable(StorageTrouble),
    /// The node is overloaded. Try again.
    #[error("{detail}; nothing was written")]
    Busy {
        /// The cause, as readable text.
        detail: String,
    },
    /// This node has applied the write, but too few replicas confirmed it in time.
    #[error("this node has applied the write, but only {reached} of {wanted} replicas confirmed it in time")]
    NotReplicated {
        /// The number of replicas that the request asked for.
        wanted: u16,
        /// The number that confirmed it.
        reached: u16,
    },
    /// The writer does not hold a lock that its write names. A write that is applied merges with those of the later
    /// holders as a concurrent one.
    #[error("the lock `{lock}` is not held under the token {token} any more; {}", fate_of_write(*.is_applied))]
    LockLost {
        /// The name of the lock.
        lock: String,
        /// The writer's fencing token.
        token: u64,
        /// True if this node had applied the write before the voters refused it.
        is_applied: bool,
    },
    /// This node cannot tell whether the writer still holds a lock that its write names.
    #[error("cannot check that the lock `{lock}` is still held, so nothing was written: {}", reason_of(*.cause))]
    LockUnchecked {
        /// The name of the lock.
        lock: String,
        /// Why the voters gave no answer.
        cause: QuorumError,
    },
    /// This node has applied a write under a lock, but the next holder may not see it.
    #[error(
        "this node has applied the write, but the voters did not confirm it, so the next holder of the lock `{lock}` \
         may not see it"
    )]
    Unconfirmed {
        /// The name of the lock.
        lock: String,
    },
    /// A decision by the voters failed. The inner error says whether the change may have been made.
    #[error("{0}")]
    Decide(DecideError),
    /// A quorum has fenced this node's replica.
    #[error("{0}; nothing was written")]
    Fenced(String),
    /// The node is stopping, and takes no more requests.
    #[error("this node is shutting down; nothing was written")]
    ShuttingDown,
    /// The node has stopped, and a write that was under way may have been stored. Or it has no data yet.
    #[error(transparent)]
    Broken(#[from] Broken),
}

fn advice_on_task_field(field: &str) -> &'static str {
    match field {
        OFFLINE => {
            "only the creation makes a task an offline task, so create a new one, or give your own field another name"
        }
        ATTEMPTS => "the nodes record the attempts there, so leave the field out, or give your own field another name",
        _ => "an attempt of this task awaits the voters, so leave the field out",
    }
}

fn fate_of_write(is_applied: bool) -> &'static str {
    if is_applied {
        "the write may be applied, but the next holder may not see it, and it can turn up as a conflict"
    } else {
        "nothing was written"
    }
}

/// The usual texts of these errors speak of a change that may have been made, or of writes that need no quorum.
fn reason_of(cause: QuorumError) -> String {
    match cause {
        QuorumError::NoQuorum { reached, voters } => {
            format!("no quorum, because this node reaches {reached} of the {voters} voters")
        }
        QuorumError::Unknown | QuorumError::Broken => "the voters did not answer in time".to_owned(),
        cause => cause.to_string(),
    }
}

/// The reason why a node refuses a document that defines a schema, a policy for conflicts, or the model with which the
/// advisor suggests how to resolve them.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DefinitionError {
    /// The name of the document or the form of the write is wrong.
    #[error("{0}")]
    Form(String),
    /// The definition is malformed.
    #[error("is not valid, at {0}")]
    Invalid(SchemaError),
    /// The definition is well formed, but cannot be used. The text says why.
    #[error("{0}")]
    Unusable(String),
    /// The definition would delete documents, or change many of them. The text says what it would do.
    #[error("{0}")]
    NeedsForce(String),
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
            engine::WriteError::MemoryFull => WriteError::MemoryFull,
            error @ (engine::WriteError::Fenced { .. } | engine::WriteError::ReplicaEnded) => {
                WriteError::Fenced(error.to_string())
            }
            error @ (engine::WriteError::TooLarge { .. } | engine::WriteError::Address(_)) => {
                WriteError::TooLarge { detail: error.to_string() }
            }
        }
    }
}

/// Fails if a quorum fenced this node. A fenced node cannot write. So it should not request a lock for work that
/// needs writes.
pub(super) fn check_fence<H: Host>(host: &H) -> Result<(), WriteError> {
    host.read_replica(|replica| replica.check_unfenced()).map_err(|error| WriteError::of(&[], error))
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

/// Lets an error with a variant `Write` report a broken node in one way, for reads and for writes.
#[doc(hidden)]
#[macro_export]
macro_rules! broken_as_write_error {
    ($error:ident) => {
        impl From<$crate::write::Broken> for $error {
            fn from(broken: $crate::write::Broken) -> Self {
                Self::Write(broken.into())
            }
        }
    };
}
