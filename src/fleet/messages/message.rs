//! The types for the messages between workers and agents: recipients, outgoing and stored messages, errors, and limits.

use std::fmt;

pub use folkmoot_base::messages::{Priority, TTL_MS_MAX};
use folkmoot_core::document::AddressError;
use folkmoot_core::document::address::ID_BYTES_MAX;
use serde::{Deserialize, Serialize};
use serde_json::Value as Json;

use crate::broken_as_write_error;
use crate::name::{NameError, check_name, shortened};
use crate::write::WriteError;

/// A mailbox keeps this many messages of each priority. So a flood of unimportant messages drops no urgent one.
pub const KEPT_MAX: usize = 1_000;
/// The maximum size of a body, as JSON text. So the bodies of one mailbox and priority take at most 16 MiB.
pub const BODY_BYTES_MAX: usize = 16 << 10;
/// A node refuses new messages and receivers while it has this many. Nothing else limits the number of mailboxes.
pub const MESSAGES_MAX: usize = 500_000;
/// The maximum number of groups in one inbox. Each group costs a subscription one watch.
pub const GROUPS_MAX: usize = 16;
/// The time to live of a message that sets none: 7 days.
pub const TTL_MS_DEFAULT: u64 = 7 * 86_400_000;
const GROUP: &str = "group:";

/// The addressee of a message, which also names its mailbox: one receiver, a group, or everybody. As text, it is
/// `NAME`, `group:NAME` or `all`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recipient {
    /// The receiver with this name.
    One(String),
    /// Every receiver that reads this group.
    Group(String),
    /// Every receiver.
    #[default]
    All,
}

impl Recipient {
    pub(super) fn check(&self) -> Result<(), NameError> {
        match self {
            Self::One(name) => check_name("a receiver", name),
            Self::Group(name) => check_name("a group", name),
            Self::All => Ok(()),
        }
    }
}

impl From<&str> for Recipient {
    fn from(text: &str) -> Self {
        match text.strip_prefix(GROUP) {
            Some(group) => Self::Group(group.to_owned()),
            None if text == "all" => Self::All,
            None => Self::One(text.to_owned()),
        }
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(name) => f.write_str(name),
            Self::Group(name) => write!(f, "{GROUP}{name}"),
            Self::All => f.write_str("all"),
        }
    }
}

/// A message as its sender submits it: the recipient, the body, and options such as the priority and the time to live.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct OutgoingMessage {
    /// The name of the sender. Nobody checks it.
    pub from: String,
    /// Who gets the message.
    pub to: Recipient,
    /// Each task has its own mailboxes, for its agents.
    pub task: Option<String>,
    /// How urgent the message is.
    pub priority: Priority,
    /// The body has its own field in the document.
    #[serde(skip)]
    pub body: Json,
    /// The time to live. `None` means [`TTL_MS_DEFAULT`].
    pub ttl_ms: Option<u64>,
    /// A repeat with the same id, sender, token, mailbox and priority is the same message.
    pub id: Option<String>,
    /// Set only if the node made the body: `knowledge`, `contradiction` or `conflict`.
    pub kind: Option<String>,
    /// The document that the body quotes. Only a reader with access to it gets the message.
    pub about: Option<String>,
    /// The name of the access token that sent the message.
    pub token: Option<String>,
}

impl OutgoingMessage {
    /// A message of normal priority. `to` is `NAME`, `group:NAME` or `all`.
    pub fn new(from: &str, to: &str, body: Json) -> Self {
        Self { from: from.to_owned(), to: to.into(), body, ..Self::default() }
    }

    /// True if a node sends the message by itself.
    pub(super) fn is_report(&self) -> bool {
        matches!(self.kind.as_deref(), Some("conflict" | "contradiction"))
    }

    pub(super) fn check(&self) -> Result<(), MessageError> {
        check_name("a sender", &self.from)?;
        check_task(self.task.as_deref())?;
        self.to.check()?;
        self.id.as_deref().map_or(Ok(()), |id| check_name("a message", id))?;
        if let Some(ttl_ms) = self.ttl_ms.filter(|ttl_ms| !(1..=TTL_MS_MAX).contains(ttl_ms)) {
            return Err(MessageError::Ttl(ttl_ms));
        }
        match self.body.to_string().len() {
            ..=BODY_BYTES_MAX => Ok(()),
            len => Err(MessageError::TooLong(len)),
        }
    }
}

pub(super) fn check_task(task: Option<&str>) -> Result<(), MessageError> {
    if task.is_none_or(|task| (1..=ID_BYTES_MAX).contains(&task.len())) { Ok(()) } else { Err(MessageError::Task) }
}

/// A message as a receiver reads it: what the sender submitted, with its id and the time of the send.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Message {
    /// The id that the sender chose, or else an id that the node generated.
    pub id: String,
    /// The time of the send, by the clock of the sender's node.
    pub at_ms: u64,
    /// What the sender submitted.
    pub outgoing: OutgoingMessage,
}

/// A notice to a receiver that it has lost messages: a full mailbox has dropped at least one that the receiver had not
/// acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Dropped {
    /// The recipient of the lost messages.
    pub to: Recipient,
    /// The priority of the lost messages.
    pub priority: Priority,
}

/// The reason why an operation on messages failed. Nothing was changed, unless the cause says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MessageError {
    /// A name is empty, is too long, or has control characters.
    #[error("{0}; nothing was changed")]
    Name(#[from] NameError),
    /// The body has this many bytes, which is above the limit.
    #[error(
        "a message can have at most {BODY_BYTES_MAX} bytes of JSON, but has {0}: store it in a document, and send the \
         name of the document; nothing was changed"
    )]
    TooLong(usize),
    /// The time to live is out of range.
    #[error("a message cannot live for {0} ms: choose a time from 1 ms to 30 days; nothing was changed")]
    Ttl(u64),
    /// The inbox names more groups than allowed.
    #[error(
        "an inbox can have at most {GROUPS_MAX} groups: read the other groups with another name; nothing was changed"
    )]
    TooManyGroups,
    /// The name of the task is empty or too long.
    #[error("the name of a task must have 1 to {ID_BYTES_MAX} bytes; nothing was changed")]
    Task,
    /// The text is not a position from an earlier answer.
    #[error(
        "`{0}` is not a position in an inbox: send the position of an earlier answer unchanged; nothing was changed"
    )]
    Position(String),
    /// The node has reached its limit of messages and receivers.
    #[error(
        "this node has reached its limit of {MESSAGES_MAX} messages and receivers: wait until some expire; nothing \
         was changed"
    )]
    Full,
    /// The mailbox of one receiver is full of unread messages of this priority.
    #[error(
        "the mailbox of `{receiver}` is full with {KEPT_MAX} unread messages of the priority {priority}: send again when \
         the receiver has acknowledged some, as `folkmoot message ls --ack` does; nothing was changed"
    )]
    MailboxFull {
        /// The name of the receiver.
        receiver: String,
        /// The priority of the refused message.
        priority: Priority,
    },
    /// A name does not make a valid address of a document.
    #[error("{0}; nothing was changed")]
    Address(#[from] AddressError),
    /// This name must not begin with `group:`.
    #[error(
        "`{0}` cannot be the name of a group or a receiver: leave out `group:`. To read the messages to a group, give \
         your own name, and list the group in `groups`; nothing was changed"
    )]
    GroupPrefix(String),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The node has this many watches, which is its limit. So the subscription cannot start.
    #[error("this node already serves {0} watches, which is the limit")]
    TooManyWatches(usize),
}

broken_as_write_error!(MessageError);

impl MessageError {
    pub(super) fn position(text: &str) -> Self {
        Self::Position(shortened(text))
    }
}
