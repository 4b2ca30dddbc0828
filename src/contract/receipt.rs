//! The answer to a write, and the token of a lock.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::session::SessionToken;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::Durability;

/// The result of a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Receipt {
    /// The write's last op, `<replica>:<seq>`. Null if nothing had to change, and the request had no idempotency key.
    #[schemars(with = "Option<String>")]
    pub dot: Option<WriteId>,
    /// The clock of the session after the write: the same as the header `Folkmoot-Clock`.
    #[serde(serialize_with = "to_text", deserialize_with = "from_text")]
    #[schemars(with = "String")]
    pub clock: SessionToken,
    /// The durability that was reached.
    #[serde(serialize_with = "to_text", deserialize_with = "from_text")]
    #[schemars(with = "String")]
    pub durability: Durability,
    /// The number of quorum decisions about the document so far. Present only if a quorum decided this write.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// True if an earlier request with the same idempotency key made the write. It is not a part of the body: the
    /// client's methods for single documents take it from the header `Idempotent-Replayed`.
    #[serde(skip)]
    pub replayed: bool,
}

/// Identifies a write by its last op. It prints as `<replica>:<seq>`.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WriteId {
    replica: ReplicaId,
    seq: u64,
    /// The API prints the id of every write, and base58 is slow.
    replica_text: Arc<str>,
}

impl WriteId {
    /// The write of this replica that ends with the op `seq`.
    pub fn new(replica: ReplicaId, seq: u64) -> Self {
        Self { replica, seq, replica_text: replica.to_string().into() }
    }

    /// Another write of the same replica. This is cheaper than [`WriteId::new`].
    pub fn with_seq(&self, seq: u64) -> Self {
        Self { seq, ..self.clone() }
    }

    /// The replica that made the write.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// The number of the op. A later write of the same replica has a higher number.
    pub fn seq(&self) -> u64 {
        self.seq
    }
}

impl fmt::Display for WriteId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.replica_text, self.seq)
    }
}

impl Serialize for WriteId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for WriteId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let id = text.rsplit_once(':').and_then(|(replica, seq)| {
            Some(Self { replica: replica.parse().ok()?, seq: seq.parse().ok()?, replica_text: replica.into() })
        });
        id.ok_or_else(|| de::Error::custom("the id of a write is `<replica>:<seq>`"))
    }
}

/// The fencing token that a holder got with its lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(rename = "LockToken")]
pub struct FencingToken {
    /// The fencing token that the holder got with its lease.
    pub token: u64,
}

fn to_text<S: Serializer>(value: &impl fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

fn from_text<'de, D: Deserializer<'de>, T: FromStr<Err: fmt::Display>>(deserializer: D) -> Result<T, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
}
