//! `/v1/locks` and `/v1/voters`: decisions of a quorum.
//!
//! # Known limits
//!
//! - The requests that mirror the HTTP API, and the `token` of a `Decision`, take fencing tokens as plain numbers.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use folkmoot_base::ParseError;
use folkmoot_base::lease::LeaseState;
use folkmoot_base::session::SessionToken;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::url::{decoded, encode};

/// The header in which a request names the locks that its sender holds: the [marks](LockGrant::mark) of their grants,
/// separated by commas.
pub const LOCK_HEADER: &str = "folkmoot-lock";
/// A write can name at most this many locks. Each costs a decision of the voters.
pub const LOCK_MARKS_MAX: usize = 32;
/// The member of the problem `behind` that is true if a node lacks writes that a mark names.
pub const UNDER_LOCK: &str = "under_lock";

/// The advice in the problem of a lock that somebody else holds.
pub const HELD_ADVICE: &str =
    "to wait for it, use a longer `--wait` (`wait_ms`). To tell holders apart, use `--holder`";

/// Asks for a lock.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRequest {
    /// The name of the holder, as shown to people.
    pub holder: String,
    /// The length of the lease, in milliseconds.
    #[schemars(range(min = 100, max = 86_400_000))]
    pub lease_ms: u64,
    /// The maximum time to wait in the queue if somebody else holds the lock.
    #[serde(default)]
    #[schemars(range(max = 30_000))]
    pub wait_ms: u64,
    /// A random request id of 32 hex digits. A second request with the same id gets the same grant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

/// The grant of a lock. It is valid until the lease ends.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LockGrant {
    /// The fencing token. It grows whenever the holder changes, and never shrinks.
    pub token: u64,
    /// The name of the client that has the lock.
    pub holder: String,
    /// The name of the lock.
    pub name: String,
    /// The remaining time of the lease. The node starts to count before it sends the request to the voters.
    pub expires_in_ms: u64,
    /// Covers the writes that came with the grant. Merge it into your session's clock before you read at another node.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub clock: String,
    /// True if this node may lack writes of earlier holders, for example after an expiry. Never set in a renewal.
    #[serde(default)]
    pub writes_may_be_missing: bool,
    /// Send this in the header `Folkmoot-Lock` of your reads and writes. You then see each write that has succeeded
    /// under an earlier grant, at any node, and every later holder sees yours.
    /// Absent in a renewal, for a VM, and while an upgrade of the cluster is not complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<String>,
}

/// Names a grant in the header of a request. Its text is `TOKEN:NAME@VOTERS_VERSION.CONFIRMED@CLUSTER`, or without
/// confirmed writes `TOKEN:NAME@CLUSTER`. Clients pass it on without reading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockMark {
    /// The name of the lock.
    pub name: String,
    /// The fencing token.
    pub token: u64,
    /// The id of the cluster. A program under a lock may write to other clusters too, and these ignore the mark.
    pub cluster: String,
    /// Covers the writes that were acknowledged under the earlier grants. A read waits for them.
    pub confirmed: SessionToken,
    /// The version of the voters at the time of the grant. A later recovery of the majority gives those writes up.
    pub voters_version: u64,
}

impl fmt::Display for LockMark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}@", self.token, encode(&self.name, false))?;
        if !self.confirmed.is_empty() {
            write!(f, "{}.{}@", self.voters_version, self.confirmed)?;
        }
        f.write_str(&self.cluster)
    }
}

impl FromStr for LockMark {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (token, rest) = text.split_once(':')?;
            let (name, rest) = rest.split_once('@')?;
            let (earlier, cluster) = rest.split_once('@').unwrap_or(("0.", rest));
            let (voters_version, confirmed) = earlier.split_once('.')?;
            // A mark that was cut short must not pass for one of another cluster.
            let is_id = cluster.len() == 32 && cluster.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
            let cluster = is_id.then(|| cluster.to_owned())?;
            Some(Self {
                name: decoded(name, false)?,
                token: token.parse().ok()?,
                cluster,
                confirmed: confirmed.parse().ok()?,
                voters_version: voters_version.parse().ok()?,
            })
        };
        parse().ok_or_else(|| {
            ParseError::new(format!("`{text:.80}` is not the mark of a lock: send the `mark` of its grant unchanged"))
        })
    }
}

/// Gives up a lock.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct LockRelease {
    /// The fencing token that the holder got with its lease.
    pub token: u64,
    /// Set this after you have checked the data, so that later holders are no longer warned of the missing writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dismiss_warning: bool,
}

/// The answer to releasing a lock.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct LockReleased {
    /// True if the lock was given up.
    #[schemars(extend("const" = true))]
    pub released: bool,
    /// The name of the lock.
    pub name: String,
}

/// The state of a lock, as reported by a quorum or by a single voter.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Lock")]
pub struct LockView {
    /// The name of the lock.
    pub name: String,
    /// The latest fencing token. Each grant raises it.
    pub token: u64,
    /// Null if the lock is free.
    pub holder: Option<String>,
    /// The length of the lease, in milliseconds.
    pub lease_ms: Option<u64>,
    /// The state of the lease, as the answering node knows it.
    pub lease: Option<LeaseState>,
    /// The time until the lease ends, unless it is renewed. Null unless `lease` is `held`. A holder must not rely on
    /// this value: its own lease began earlier.
    pub expires_in_ms: Option<u64>,
    /// The names of the clients that wait for the lock, in queue order.
    pub waiting: Vec<String>,
}

/// A page of locks that are held, in the order of their names.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Locks {
    /// The entries of this page.
    pub items: Vec<LockView>,
    /// To get the next page, send this name as `after`. Null on the last page.
    pub next: Option<String>,
    /// True if the node is a voter. A node that is not a voter returns an empty list.
    pub is_voter: bool,
    /// True if this node reaches no quorum, so the list may be out of date.
    pub stale: bool,
}

/// The voters of the cluster, as one node sees them.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct Voters {
    /// The version of the voter list. It is 0 until the node has reached its cluster.
    pub version: u64,
    /// Node ids.
    pub voters: Vec<String>,
    /// The name of each voter, by its id. A voter is missing until this node knows it as a member.
    pub names: BTreeMap<String, String>,
    /// True while one set of voters replaces another.
    pub changing: bool,
    /// True if the node that answers can vote.
    pub is_voter: bool,
    /// True if the node reaches a majority of the voters.
    pub quorum: bool,
    /// The ids of the voters that refuse writes. They cannot vote either if their disks are quite full, or fail.
    #[serde(default)]
    pub refusing_writes: Vec<String>,
}

/// Declares that a majority of the voters is lost. Copy `version` from the answer to `GET /v1/voters`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VotersVersion {
    /// Grows with each change of the voters.
    pub version: u64,
}
