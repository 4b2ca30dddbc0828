//! The grant of a lock, and the reasons why the voters refuse a request.

use std::cmp::Ordering;
use std::fmt::{self, Debug};

use serde::{Deserialize, Serialize};

use crate::address::Address;
use crate::session::SessionToken;

/// The warning for a holder whose grant has `writes_may_be_missing`.
pub const WRITES_MAY_BE_MISSING: &str =
    "earlier writes may be missing, because a holder has died or its node is cut off: check what you read";

/// The fencing token of a grant. A later holder of the same lock, task or VM always has a greater one.
///
/// Send it with each request to the resource that the lease protects. That resource must remember the greatest token
/// that it has seen, and refuse lower ones. In JSON and as text, it is a plain number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct FencingToken(u64);

impl FencingToken {
    /// The token with this number, which you have stored or got from the HTTP API.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// The number of the token.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for FencingToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// A lock that was granted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Grant<T> {
    /// The name of the lock.
    pub name: String,
    /// The name of the client that has the lock.
    pub holder: String,
    /// Increases whenever the holder changes. The protected resource rejects lower tokens.
    pub token: u64,
    /// After this time, others may get the lock. So renew the lease well before this time. The lease is measured from
    /// the moment just before the request was sent.
    pub expires: T,
    /// The writes of the earlier holders. Wait for them before you read at another node.
    pub clock: SessionToken,
    /// Covers the writes that were acknowledged under the earlier grants. It is short, and goes into the grant's mark.
    #[doc(hidden)]
    pub confirmed: SessionToken,
    /// False if this node has all that the earlier holders wrote. Only `acquire` and `claim` wait for these
    /// writes, so it is always true in a renewal, for a VM, and for a lock that a decision takes.
    pub writes_may_be_missing: bool,
}

impl<T> Grant<T> {
    /// A grant that promises nothing about earlier writes.
    pub fn new(name: &str, holder: &str, token: u64, expires: T) -> Self {
        let name = name.to_owned();
        let holder = holder.to_owned();
        let (clock, confirmed) = Default::default();
        Self { name, holder, token, expires, clock, confirmed, writes_may_be_missing: true }
    }

    /// The token, in the type that the handles take.
    pub fn fencing_token(&self) -> FencingToken {
        FencingToken::new(self.token)
    }
}

/// The reason why an operation on a lock failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another client has the lock.
    #[error("`{holder}` has the lock, under the token {token}")]
    Held {
        /// The name of that client.
        holder: String,
        /// Its fencing token.
        token: u64,
    },
    /// The caller does not have the lock.
    #[error("{}", not_held("the lock", *token, *now))]
    NotHolder {
        /// The fencing token in the request.
        token: u64,
        /// The latest fencing token of the lock.
        now: u64,
    },
    /// The queue of the lock is at its limit.
    #[error("the queue of this lock is full: try again later")]
    Full,
    /// The request is malformed. The text says how.
    #[error("{0}")]
    Invalid(String),
    /// The voters gave no decision.
    #[error(transparent)]
    Quorum(#[from] QuorumError),
    /// Only a built-in command may change the document.
    #[error(transparent)]
    Reserved(#[from] Reserved),
}

/// Explains why a token is refused. `now` is the newest token.
pub fn not_held(lock: &str, token: u64, now: u64) -> String {
    let ended = format!("{lock} is no longer held under the token {token}: it ran out or was released");
    match token.cmp(&now) {
        Ordering::Greater if now == 0 => format!("{lock} has never been held: check the name"),
        Ordering::Greater => {
            format!("{lock} was never held under the token {token}: the newest token is {now}")
        }
        Ordering::Equal => ended,
        Ordering::Less => format!("{ended}. Its token is now {now}"),
    }
}

/// The reason why nothing was decided.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QuorumError {
    /// No majority is reachable. Nothing was changed.
    #[error(
        "no quorum: this node reaches {reached} of the {voters} voters, and a majority must agree. Nothing was \
         changed. Writes that need no quorum still work"
    )]
    NoQuorum {
        /// The number of reachable voters.
        reached: usize,
        /// The number of all voters.
        voters: usize,
    },
    /// This node lost its vote, because its disk was restored, copied or replaced. Nothing was changed.
    #[error(
        "no quorum: this node is no longer a voter, because its disk was restored, copied or replaced. It becomes a \
         voter again by itself when it reaches a majority of the voters. If that majority is lost for good, run \
         `folkmoot members recover`. Nothing was changed"
    )]
    LostVote,
    /// The voters did not answer in time, and too many of them report that they refuse writes. Nothing was changed.
    #[error(
        "no quorum: too many voters refuse writes, and a voter cannot vote while its disk is full or fails. \
         `folkmoot members ls --voters` marks them, and `folkmoot status` on their hosts says why. Nothing was changed"
    )]
    VotersCannotWrite,
    /// The cluster has gone on without this node.
    #[error(
        "no quorum: this node has an old cluster key, so the key was rotated or the cluster was restored without it. \
         Nothing was changed. Ask another node"
    )]
    OldKey,
    /// This node has not reached its cluster yet. Nothing was changed.
    #[error("no quorum: this node has not reached its cluster yet, and knows no voters. Nothing was changed")]
    NoVoters,
    /// The voters did not answer in time. The change may have been made.
    #[error(
        "the outcome is unknown: the voters did not answer in time. The change may have been made. Try again, and if \
         this goes on, check them with `folkmoot members ls --voters`"
    )]
    Unknown,
    /// A newer version wrote the data. Nothing was changed.
    #[error("a newer version of this program wrote this data: upgrade this node. Nothing was changed")]
    Unreadable,
    /// This node must catch up first. Nothing was changed.
    #[error("this node has not caught up with its cluster yet. Nothing was changed; try again soon")]
    Behind,
    /// Too many requests are pending. Nothing was changed.
    #[error("too many requests to the voters are pending. Nothing was changed; try again soon")]
    Busy,
    /// The voters cannot store more registers. Nothing was changed.
    #[error(
        "the voters have reached their limit of locks and decided documents. They free old ones only while all voters \
         answer: bring a lost voter back, add a member, or evict the lost one. Nothing was changed"
    )]
    Full,
    /// The node has stopped, because of a bug or because its program has stopped it. The change may have been made.
    #[error(
        "this node has stopped because of a bug, because it was shut down, or because its last `Node` was dropped: \
         start it again. The change may have been made"
    )]
    Broken,
}

/// A plain request for a document that belongs to a built-in command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{address} can only be changed by {owner}; nothing was changed")]
pub struct Reserved {
    /// The document that the request names.
    pub address: Address,
    /// The commands that may change it.
    pub owner: &'static str,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_and_expired_tokens_get_different_errors() {
        let said = [9, 3, 2].map(|token| not_held("the lock", token, 3));
        assert!(said[0].ends_with("was never held under the token 9: the newest token is 3"), "{said:?}");
        assert!(said[1].ends_with("it ran out or was released") && said[2].ends_with("Its token is now 3"), "{said:?}");
    }
}
