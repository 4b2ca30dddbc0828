//! `/v1/locks`, `/v1/voters` and `/v1/ballots`: decisions of a quorum.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::engine::consensus::{self, LeaseState};

/// Asks for a lock.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRequest {
    /// The name of the holder, as shown to people.
    pub holder: String,
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
    /// How long to wait in the queue while another holds the lock.
    #[serde(default)]
    #[schemars(range(max = 30_000))]
    pub wait_ms: u64,
    /// 32 hex digits, drawn at random. A second request with the same digits gets the same grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

/// The grant of a lock. It is valid until the lease ends.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LockGrant {
    /// The fencing token. It grows whenever the holder changes, and never shrinks.
    pub token: u64,
    pub holder: String,
    pub name: String,
    /// The rest of the lease, counted from before the request was sent to the voters.
    pub expires_in_ms: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LockReleased {
    #[schemars(extend("const" = true))]
    pub released: bool,
    pub name: String,
}

/// A lock as a quorum, or one voter, knows it.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Lock {
    pub name: String,
    pub token: u64,
    /// Null if the lock is free.
    pub holder: Option<String>,
    pub lease_ms: Option<u64>,
    /// The state of the lease, as the answering node knows it.
    pub lease: Option<LeaseState>,
    /// The holders that wait for the lock, in their order.
    pub waiting: Vec<String>,
}

impl Lock {
    /// Shows a lock. `lease` is the state of its lease, as far as this node knows.
    pub fn of(name: &str, lock: &consensus::Lock, lease: LeaseState) -> Self {
        let held = lock.held.as_ref();
        Self {
            name: name.to_owned(),
            token: lock.token,
            holder: held.map(|held| held.holder.clone()),
            lease_ms: held.map(|held| held.lease_ms),
            lease: held.map(|_| lease),
            waiting: lock.waiters.iter().map(|waiter| waiter.holder.clone()).collect(),
        }
    }
}

/// A page of locks that are held, in the order of their names.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Locks {
    pub items: Vec<Lock>,
    /// The name to continue after; null on the last page.
    pub next: Option<String>,
    /// False if the node is not a voter. Then the list is empty.
    pub is_voter: bool,
    /// The list may be out of date, because this node reaches no quorum.
    pub stale: bool,
}

/// The nodes that decide by a majority, as one node knows them.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Voters {
    /// 0 until the node has reached its cluster.
    pub version: u64,
    /// Node ids.
    pub voters: Vec<String>,
    pub changing: bool,
    pub is_voter: bool,
    /// The node reaches a majority of the voters.
    pub quorum: bool,
}

/// Declares a majority of the voters lost. `version` is the version of the voters that `GET /v1/voters` shows.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VotersVersion {
    pub version: u64,
}

/// Results of a node's ballots since its start.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
pub struct Ballots {
    pub decided: u64,
    pub no_quorum: u64,
    pub unknown: u64,
    pub refused: u64,
    /// Ballots that lost to another node's ballot and were tried again.
    pub overtaken: u64,
}
