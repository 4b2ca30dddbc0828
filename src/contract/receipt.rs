//! The answer to a write, and the token of a lock.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Receipt {
    /// The write's last op, `<replica>:<seq>`. Null if nothing had to change, and the request had no idempotency key.
    pub dot: Option<String>,
    /// The clock of the session after the write: the same as the header `Folkmoot-Clock`.
    pub clock: String,
    /// The durability that was reached.
    pub durability: String,
    /// The number of quorum decisions about the document so far. Present only if a quorum decided this write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// True if an earlier request with the same idempotency key made the write. It is not a part of the body: the
    /// client's methods for single documents take it from the header `Idempotent-Replayed`.
    #[serde(skip)]
    pub replayed: bool,
}

/// The fencing token that a holder got with its lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "LockToken")]
pub struct FencingToken {
    /// The fencing token that the holder got with its lease.
    pub token: u64,
}
