//! `/v1/messages` and `/v1/inboxes`: messages between workers and agents.

use folkmoot_base::messages::{Priority, TTL_MS_MAX};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Receipt;

/// A message to send.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NewMessage {
    /// The name of a worker or an agent, `group:NAME`, or `all`.
    pub to: String,
    /// Any JSON, up to 16 KiB.
    pub body: Value,
    /// The name of the sender. The default is `anonymous`. A receiver with this name does not get the message through
    /// a group or through `all`.
    pub from: Option<String>,
    /// The default is `normal`.
    pub priority: Option<Priority>,
    /// The message expires after this many milliseconds. The default is 7 days.
    #[schemars(range(min = 1, max = TTL_MS_MAX))]
    pub ttl_ms: Option<u64>,
    /// If you set an id, you can safely repeat a request that got no answer.
    pub id: Option<String>,
    /// Sends the message among the agents of this task. If `from` is one of them, the message is also its heartbeat.
    pub task: Option<String>,
}

impl NewMessage {
    /// A message with the default options.
    pub fn new(to: &str, body: Value) -> Self {
        Self { to: to.to_owned(), body, ..Self::default() }
    }
}

/// The result of sending a message.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Sent {
    /// Identifies the message.
    pub id: String,
    /// The ids of older messages that the full mailbox has dropped, although a receiver may not have them yet.
    pub dropped: Vec<String>,
    /// Confirms the write.
    pub receipt: Receipt,
}

/// A page of an inbox: the highest priority first, and the oldest message first within a priority.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InboxPage {
    /// The messages, in the order of delivery.
    pub items: Vec<InboxItem>,
    /// The position after this page. Send it as `since`, or acknowledge it.
    pub next: String,
    /// True if more messages are waiting.
    pub more: bool,
}

/// A message, or the notice that messages were dropped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum InboxItem {
    /// A message for the receiver.
    Message(InboxMessage),
    /// A notice that a full mailbox lost messages.
    Dropped(DroppedMessages),
}

/// A message that a receiver gets.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct InboxMessage {
    /// Identifies the message.
    pub id: String,
    /// The name that the sender chose.
    pub from: String,
    /// The name of the receiver, `group:NAME`, or `all`.
    pub to: String,
    /// How urgent the message is.
    pub priority: Priority,
    /// The content: any JSON value.
    pub body: Value,
    /// `knowledge`, `contradiction` or `conflict` if a node made the body. Otherwise null.
    pub kind: Option<String>,
    /// The name of the token that sent the message. Null if the sender had no token.
    pub token: Option<String>,
    /// The time of the send, in milliseconds since 1970, by the clock of the sender's node.
    pub at_ms: u64,
    /// Covers this message, and all earlier items.
    pub position: String,
}

/// A full mailbox has dropped at least one message that the receiver had not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct DroppedMessages {
    /// The mailbox: the name of the receiver, `group:NAME`, or `all`.
    pub to: String,
    /// The priority of the lost messages.
    pub priority: Priority,
    /// Covers this notice, and all earlier items.
    pub position: String,
}

/// Says which messages a receiver has handled.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Acknowledgement {
    /// The `position` of the last handled item, or the `next` of a page.
    pub position: String,
    /// The task, if the inbox was read with one.
    pub task: Option<String>,
}

impl InboxItem {
    /// The position from which to continue after this item.
    pub fn position(&self) -> &str {
        match self {
            Self::Message(message) => &message.position,
            Self::Dropped(dropped) => &dropped.position,
        }
    }
}
