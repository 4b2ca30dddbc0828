//! The ticket that a client sends with its numbered writes, so that a node can recognize retries. A ticket identifies
//! the client, and binds it to the one node that may apply its writes.

use std::fmt;
use std::str::FromStr;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::{Now, Replica};
use xxhash_rust::xxh3::xxh3_64;

use super::horizon::{horizon_ms, issue_ms};

/// Identifies a client that numbers its writes for safe retries. The id is unique among the clients that use the same
/// access token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClientId {
    /// The time at which a node issued the id. It tells expired clients from new ones.
    pub(super) issued_ms: u64,
    pub(super) random: u64,
}

/// What a client sends with each numbered write, so that retries are applied only once: its id, and the node and the
/// process that issued the ticket. Only that node accepts the writes, because only it can know whether it has applied
/// one. A ticket is not a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ticket {
    /// The id of the client. It stays the same when the client moves to another node.
    pub client: ClientId,
    pub(super) node: u64,
    pub(super) replica: u64,
}

/// The error for a text that cannot be parsed as a [`Ticket`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the ticket is malformed: send it as the node returned it")]
pub struct ParseTicketError;

impl Ticket {
    /// Returns a ticket for this process, and stores nothing. The client keeps its previous id if that is still valid.
    pub fn issue(replica: &Replica, previous: Option<Self>, random: u64, now: Now) -> Self {
        let new = ClientId { issued_ms: issue_ms(replica, now), random };
        let is_valid = |id: &ClientId| horizon_ms(replica) < id.issued_ms && id.issued_ms <= new.issued_ms;
        let client = previous.map(|ticket| ticket.client).filter(is_valid).unwrap_or(new);
        Self { client, node: key_of(replica.id().node), replica: replica.id().key() }
    }
}

pub(super) fn key_of(node: NodeId) -> u64 {
    xxh3_64(&node.0)
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}-{:x}-{:x}-{:x}", self.client.issued_ms, self.client.random, self.node, self.replica)
    }
}

impl FromStr for Ticket {
    type Err = ParseTicketError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.splitn(4, '-');
        let mut next = || parts.next().and_then(|part| u64::from_str_radix(part, 16).ok()).ok_or(ParseTicketError);
        Ok(Self { client: ClientId { issued_ms: next()?, random: next()? }, node: next()?, replica: next()? })
    }
}
