//! The answer to a write, and the token of a lock.

use std::fmt;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::Durability;

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Receipt {
    /// The write's last op, `<replica>:<seq>`. Null if nothing had to change, and the request had no idempotency key.
    pub dot: Option<String>,
    /// The clock of the session after the write: the same as the header `Folkmoot-Clock`.
    pub clock: String,
    /// The durability that was reached.
    #[serde(serialize_with = "to_text", deserialize_with = "from_text")]
    #[schemars(with = "String")]
    pub durability: Durability,
    /// The number of quorum decisions about the document so far. Present only if a quorum decided this write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Present, and true, if a plain put counted as an edit, usually because it was too large to write all its values
    /// again. It has then written only the differences, and loses against a concurrent deletion.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub put_as_edit: bool,
    /// True if an earlier request with the same idempotency key made the write. It is not a part of the body: the
    /// client's methods for single documents take it from the header `Idempotent-Replayed`.
    #[serde(skip)]
    pub replayed: bool,
}

/// The fencing token that a holder got with its lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LockToken {
    /// The fencing token that the holder got with its lease.
    pub token: u64,
}

pub(crate) fn to_text<S: Serializer>(value: &impl fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

pub(crate) fn from_text<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(
    deserializer: D,
) -> Result<T, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
}
