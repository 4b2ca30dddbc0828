//! Voters, ballots and requests for tests.

use super::lock::{LockChange, RequestId, Waiter};
use super::{Ballot, StoreId, Voter};
use crate::clock::{Incarnation, NodeId, ReplicaId};

pub(in crate::engine) fn voter(n: u8) -> Voter {
    Voter { node: NodeId([n; 32]), store: StoreId([n; 16]) }
}

pub(in crate::engine) fn ballot(round: u64, by: u8) -> Ballot {
    Ballot { round, by: ReplicaId { node: NodeId([by; 32]), incarnation: Incarnation([by; 16]) } }
}

/// A waiter with a lease that is longer than any test.
pub(in crate::engine) fn waiter(n: u128) -> Waiter {
    Waiter { holder: format!("h{n}"), request: RequestId(n), lease_ms: 60_000 }
}

pub(in crate::engine) fn acquire(n: u128) -> LockChange {
    LockChange::Acquire { waiter: waiter(n), waits: false, expired: None }
}

pub(in crate::engine) fn queue(n: u128) -> LockChange {
    LockChange::Acquire { waiter: waiter(n), waits: true, expired: None }
}
