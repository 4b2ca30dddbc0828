//! Ballots: the numbers that put all attempts to change a register in one order.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::clock::ReplicaId;

/// The number of one attempt to change one register. No two attempts share a ballot: each process counts its rounds
/// upwards, and no two processes share a replica id (rule R4 in `ARCHITECTURE.md`). This also holds for copies of a
/// data directory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Ballot {
    /// A higher round wins over a lower one.
    pub round: u64,
    /// The proposer. It breaks ties within a round.
    pub by: ReplicaId,
}

/// The rounds that are multiples of this number are kept for urgent ballots.
pub const URGENT_ROUNDS: u64 = 1 << 10;

impl Ballot {
    /// The first ballot from this round on that is not urgent.
    pub fn ordinary(round: u64, by: ReplicaId) -> Self {
        Self { round: round + u64::from(round.is_multiple_of(URGENT_ROUNDS)), by }
    }

    /// True if the ballot asks other proposers to pause, because a holder is about to lose its lock.
    pub fn is_urgent(self) -> bool {
        self.round.is_multiple_of(URGENT_ROUNDS)
    }

    /// The next ballot of the same proposer. Voters may promise it before the proposer asks.
    pub fn next(self) -> Self {
        Self::ordinary(self.round + 1, self.by)
    }
}

impl fmt::Display for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.round, self.by)
    }
}

impl fmt::Debug for Ballot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{:?}", self.round, self.by)
    }
}
