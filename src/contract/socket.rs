//! `/v1/ws`: the frames of the WebSocket, and the summary of its connections. docs/websocket.md has the protocol.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    AlertView, ConflictNote, DocumentDeleted, DocumentLeft, DocumentPut, DroppedMessages, InboxMessage, Replay,
};

/// The close code after an invalid frame.
pub const CLOSE_BAD_FRAME: u16 = 4400;
/// The close code after the token expired or was revoked.
pub const CLOSE_BAD_TOKEN: u16 = 4401;
/// The close code for a client that was silent or too slow.
pub const CLOSE_TIMEOUT: u16 = 4408;

/// A frame that a client sends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case", deny_unknown_fields)]
pub enum ClientFrame {
    Subscribe(Subscribe),
    Unsubscribe {
        sub: String,
    },
    /// The client has processed all events up to `seq`.
    Ack {
        seq: u64,
    },
    Ping,
}

/// Opens a subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subscribe {
    /// The name of the subscription on this connection. The client chooses it.
    pub sub: String,
    /// `docs`, `watch`, `changes`, `conflicts`, `alerts` or `messages`.
    pub kind: String,
    /// The start of `collection/id`. For `docs`, it must name a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// Only for `docs`: a filter, as in `host == "ash"`.
    #[serde(rename = "where", skip_serializing_if = "Option::is_none")]
    pub filter: Option<String>,
    /// Only for `watch`: first replay the changes from this time on. `since` has priority.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// Only for `watch`: also report when conflicts begin and end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub conflicts: bool,
    /// Only for `messages`: the receiver.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Only for `messages`: the groups of the receiver.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Only for `messages`: read the messages among the agents of this task.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task: Option<String>,
    /// Continue after the event with this position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// The `clock` of an event, or a `Folkmoot-Clock`. A node that is behind this clock refuses the subscription.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock: Option<String>,
}

/// A frame that a node sends.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "kebab-case")]
pub enum ServerFrame {
    Hello {
        /// The name of the node.
        node: String,
        timeout_ms: u64,
        window_bytes: u64,
    },
    Subscribed {
        sub: String,
    },
    Unsubscribed {
        sub: String,
    },
    Event {
        /// Counts the events of the connection, from 1.
        seq: u64,
        sub: String,
        /// A clock like the header `Folkmoot-Clock`. It covers this event and all earlier ones.
        clock: String,
        /// Like the header `Folkmoot-Clock-Dropped`: `reads` or `writes`, if `clock` was full.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        clock_dropped: Option<String>,
        #[serde(flatten)]
        event: Box<SubscriptionEvent>,
    },
    /// Ends the subscription `sub`. If `sub` is missing, the node then closes the connection.
    Error {
        #[serde(skip_serializing_if = "Option::is_none")]
        sub: Option<String>,
        /// The same object as in a refusal over HTTP.
        problem: Value,
    },
    Pong,
    /// A frame of a newer node. Ignore it.
    #[serde(other)]
    Unknown,
}

/// An event of a subscription.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum SubscriptionEvent {
    Enter(DocumentPut),
    Update(DocumentPut),
    Leave(DocumentLeft),
    /// A document of a `watch` was created or changed.
    Put(DocumentPut),
    /// A document of a `watch` was deleted.
    Delete(DocumentDeleted),
    /// The first event of a `watch` with `from`.
    Replay(Replay),
    /// At least one document has changed. The event does not say which.
    Changed {
        position: String,
    },
    /// A conflict began or changed.
    Conflict(ConflictNote),
    ConflictEnded(ConflictNote),
    Message(InboxMessage),
    Dropped(DroppedMessages),
    /// All firing alerts of the node.
    Alerts {
        alerts: Vec<AlertView>,
        position: String,
    },
    /// The subscription has sent the current state.
    Synced {
        position: String,
        /// Only for `docs`: the number of documents that have entered and not left.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        documents: Option<u64>,
    },
    /// The subscription cannot continue. It now sends the current state and `synced` again.
    Gap {
        detail: String,
        position: String,
    },
}

impl SubscriptionEvent {
    /// The event `synced` of a subscription that counts no documents.
    pub fn synced(position: String) -> Self {
        Self::Synced { position, documents: None }
    }

    /// The value of `since` that continues after this event.
    pub fn position(&self) -> &str {
        match self {
            Self::Enter(put) | Self::Update(put) | Self::Put(put) => &put.position,
            Self::Delete(deleted) => &deleted.position,
            Self::Replay(replay) => &replay.position,
            Self::Leave(left) => &left.position,
            Self::Conflict(note) | Self::ConflictEnded(note) => &note.position,
            Self::Changed { position } => position,
            Self::Message(message) => &message.position,
            Self::Dropped(dropped) => &dropped.position,
            Self::Alerts { position, .. } | Self::Synced { position, .. } | Self::Gap { position, .. } => position,
        }
    }
}

/// The WebSocket connections of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SocketSummary {
    pub connections: u64,
    pub connections_max: u64,
    pub subscriptions: u64,
    pub subscriptions_max: u64,
    /// The connections whose next event waits for an acknowledgement.
    pub waiting: u64,
    /// The memory that unsent events over 4 KiB have reserved.
    pub reserved_bytes: u64,
    /// The events that the node has sent since its start.
    pub events: u64,
    /// The connections that have ended since the node's start, by reason.
    pub closed: BTreeMap<String, u64>,
    /// The tokens that have a connection, sorted by id. Connections without a token are not listed.
    pub tokens: Vec<SocketToken>,
}

/// The WebSocket connections of one token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SocketToken {
    pub id: String,
    pub connections: u64,
    pub subscriptions: u64,
}
