//! Decides whether a client's numbered write is new or a retry, from the record that the cluster keeps of that client's
//! last write.
//!
//! The name of a record is `repeats/client/TIME-HASH`, so the oldest id comes first. The hash covers the id and the
//! name of the token. The only field has the number of the last write, a hash of its request, and the created id.

use folkmoot_core::clock::{Dot, HybridTime};
use folkmoot_core::crdt::Value;
use folkmoot_core::document::{Address, AddressError, Document};
use folkmoot_core::engine::{Mutant, Now, Replica};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value as Json, json};

use super::horizon::{horizon_ms, issue_ms};
use super::ticket::{Ticket, key_of};

pub(super) const RECORDS: &str = "repeats/client/";
pub(super) const LAST: &str = "last";

/// A member's clock report counts only if it is this much later than the start of this process. Until then, the last
/// batches of the previous process may be on their way to that member.
const IN_FLIGHT_MS: u64 = 1_000;
/// After this time, a started node stops waiting for the members. In a large cluster, their reports take up to 10 s.
const MEMBERS_WAIT_MS: u64 = 15_000;

/// The identity of a write that a client may retry: the client's ticket, its sequence number for the write, and a hash
/// of the request. A retry has the same identity, which is how a node recognizes it.
#[derive(Clone, Debug)]
pub struct NumberedWrite {
    ticket: Ticket,
    number: u64,
    fingerprint: String,
    address: Address,
}

/// The verdict on a write that a client has numbered: it is new and must be applied, or it is a retry of a write that
/// was already applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Admission {
    /// Apply the write together with [`NumberedWrite::record`], before anything else changes the replica.
    New,
    /// The write was applied before. Answer when it is durable.
    Repeat {
        /// The last op of the write.
        dot: Dot,
        /// The id of the item that the write created, or an empty text.
        created_id: String,
    },
}

/// The reason why a node refuses a write that a client has numbered for safe retries. An earlier attempt of the write
/// may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// The number belongs to a different request.
    #[error("the client has used this number for a different request")]
    Reused,
    /// The request comes late.
    #[error("the client has already made a later write")]
    Overtaken,
    /// The record of the client may have been deleted.
    #[error("the ticket has expired")]
    Expired,
    /// Only another node can know whether it has applied the write.
    #[error("the ticket is from another node")]
    OtherNode,
    /// The node may accept the write soon.
    #[error("this node has restarted, and is asking the other members for the writes that it may have lost")]
    CatchingUp,
    /// An unreachable member may have the write.
    #[error("this node has restarted since it issued the ticket, and has not heard from all members since then")]
    Restarted,
}

impl NumberedWrite {
    /// Each `scope` has its own clients. `fingerprint` is a hash of the request.
    pub fn new(scope: &str, ticket: Ticket, number: u64, fingerprint: String) -> Result<Self, AddressError> {
        let mut hasher = blake3::Hasher::new();
        let hash = hasher.update(&ticket.client.random.to_le_bytes()).update(scope.as_bytes()).finalize().to_hex();
        let address = Address::parse(&format!("{RECORDS}{:012x}-{}", ticket.client.issued_ms, &hash[..24]))?;
        Ok(Self { ticket, number, fingerprint, address })
    }

    /// The name of the client's record.
    pub fn address(&self) -> &Address {
        &self.address
    }

    /// True if the write would add a record. Apply [`plan_expiry`](super::plan_expiry) first.
    pub fn is_of_new_client(&self, replica: &Replica) -> bool {
        !replica.state().is_visible(self.address.as_str())
    }

    /// Decides whether the write is new. `uptime_ms` is the time since the start of this process.
    pub fn admit(&self, replica: &Replica, uptime_ms: u64, now: Now) -> Result<Admission, Refusal> {
        let planted = |mutant| replica.config().hooks.planted(mutant);
        let last = replica.state().document(self.address.as_str()).and_then(highest::<(u64, String, String)>);
        if let Some(((number, fingerprint, created_id), dot)) = last {
            if number == self.number {
                let is_same = fingerprint == self.fingerprint;
                return if is_same { Ok(Admission::Repeat { dot, created_id }) } else { Err(Refusal::Reused) };
            }
            if number > self.number && !planted(Mutant::LateWriteApplied) {
                return Err(Refusal::Overtaken);
            }
        } else if self.ticket.client.issued_ms > issue_ms(replica, now) {
            // A forged time must not reach the horizon.
            return Err(Refusal::Expired);
        }
        // A record does not help here: a concurrent write may have brought back an old version of it.
        if self.ticket.client.issued_ms <= horizon_ms(replica) {
            return Err(Refusal::Expired);
        }
        if self.ticket.node != key_of(replica.id().node) {
            return if planted(Mutant::RepeatedAnywhere) { Ok(Admission::New) } else { Err(Refusal::OtherNode) };
        }
        let is_issuer = self.ticket.replica == replica.id().key() || planted(Mutant::RestartUnheeded);
        // Nobody waits for a member that has expired since, but it may have the write.
        let has_expiry =
            replica.members().latest_expiry().is_some_and(|(at, _)| at.ms() >= self.ticket.client.issued_ms);
        if is_issuer || !has_expiry && has_earlier_writes(replica, uptime_ms, now) {
            return Ok(Admission::New);
        }
        Err(if uptime_ms < MEMBERS_WAIT_MS { Refusal::CatchingUp } else { Refusal::Restarted })
    }

    /// The fields of the record. Put them in the last write of the transaction, so that the record has its last op.
    pub fn record(&self, created_id: &str) -> Map<String, Json> {
        fields_of(json!([self.number, self.fingerprint, created_id]))
    }
}

/// True if this node has all writes that its earlier processes sent to any member.
fn has_earlier_writes(replica: &Replica, uptime_ms: u64, now: Now) -> bool {
    let ahead_ms =
        replica.members().present().map(|member| replica.clock_reports().clock_ahead_ms(&member)).max().unwrap_or(0);
    let since_ms = now.wall_ms.saturating_sub(uptime_ms) + ahead_ms + IN_FLIGHT_MS;
    replica.membership().has_caught_up()
        && replica.members_with_unknown_ops(HybridTime::from_ms(since_ms)).next().is_none()
}

/// The highest of the concurrent values of a document, with the last op of its writer in this document.
pub(super) fn highest<T: DeserializeOwned + Ord>(document: &Document) -> Option<(T, Dot)> {
    let values = document.cells_of(LAST).flat_map(|cell| cell.live_entries()).filter_map(|entry| {
        Some((serde_json::from_value::<T>(Value::decode(entry.value?).ok()?.into_json()).ok()?, entry.dot))
    });
    let (value, dot) = values.max()?;
    let dots = document.cells().flat_map(|cell| cell.live_entries()).map(|entry| entry.dot);
    Some((value, dots.filter(|other| other.slot() == dot.slot()).max()?))
}

pub(super) fn fields_of(last: Json) -> Map<String, Json> {
    Map::from_iter([(LAST.to_owned(), last)])
}

pub(super) fn issued_ms_of(name: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix(RECORDS)?.split_once('-')?.0, 16).ok()
}
