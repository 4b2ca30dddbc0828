//! `/v1/writes`: several writes share one request, and each gets its own result.
//!
//! The body has two lines for each write: a [`SharedHead`], and the body of the request that it stands for.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Durability;
use crate::receipt::{from_text, to_text};

/// A node tries at most this many writes of one request, because it applies them in one step under its lock.
pub const SHARED_WRITES_MAX: usize = 256;
/// A node tries only the writes within this many bytes of the body. It plans no more under its lock for any write.
pub const SHARED_BYTES_MAX: usize = 64 << 10;
/// A write that reads and replaces this many bytes would delay the others, and needs a request of its own.
pub const SHARED_WRITE_BYTES_MAX: usize = SHARED_BYTES_MAX / 4;

/// A route that creates a task or a message, and whose requests can be shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CreationRoute<'a> {
    /// `POST /v1/queues/{queue}`, with the percent-encoded name of the queue.
    Push(&'a str),
    /// `POST /v1/tasks/{id}`, with the percent-encoded id.
    Task(&'a str),
    /// `POST /v1/messages`.
    Message,
}

impl<'a> CreationRoute<'a> {
    /// The route of a `POST` to this path, which must not have a query.
    pub fn of(path: &'a str) -> Option<Self> {
        if path == "/v1/messages" {
            return Some(Self::Message);
        }
        let (resource, name) = path.strip_prefix("/v1/")?.split_once('/')?;
        match resource {
            _ if name.is_empty() || name.contains('/') => None,
            "queues" => Some(Self::Push(name)),
            "tasks" => Some(Self::Task(name)),
            _ => None,
        }
    }
}

/// The method, the path and the headers of a write in a shared request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct SharedHead<'a> {
    /// `PUT`, `PATCH` or `DELETE` for a document, and `POST` for a batch, a new task or a message.
    pub method: &'a str,
    /// The percent-encoded path, with its query.
    pub path: &'a str,
    /// The media type of the next line.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    pub content_type: Option<&'a str>,
    /// The header `If-Match`.
    #[serde(default, deserialize_with = "crate::condition::never_null", skip_serializing_if = "Option::is_none")]
    pub if_match: Option<String>,
    /// The header `If-None-Match`.
    #[serde(
        borrow,
        default,
        deserialize_with = "crate::condition::never_null",
        skip_serializing_if = "Option::is_none"
    )]
    pub if_none_match: Option<&'a str>,
}

/// The answer to a shared request.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct SharedResults {
    /// The results, in the order of the writes. Null means that the write was not applied, and needs a request of its
    /// own. If the list is too short, the node has not tried the remaining writes.
    pub results: Vec<Option<SharedResult>>,
    /// The clock of the session after all writes: the same as the header `Folkmoot-Clock`.
    pub clock: String,
    /// The durability that the writes without a problem have reached.
    #[serde(serialize_with = "to_text", deserialize_with = "from_text")]
    #[schemars(with = "String")]
    pub durability: Durability,
}

/// The result of one write in a shared request. The write has succeeded unless there is a `problem`.
#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
pub struct SharedResult {
    /// The write's last op, `<replica>:<seq>`. Null if nothing had to change, or if there is a problem.
    pub dot: Option<String>,
    /// Present, and true, if a plain put counted as an edit, as in the receipt of a single write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub put_as_edit: bool,
    /// The id of a message, or of a task that was pushed into a queue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Present for a message. The ids of older messages that the full mailbox has dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dropped: Option<Vec<String>>,
    /// The problem (RFC 9457) with which a request of its own would have been answered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<Value>,
}
