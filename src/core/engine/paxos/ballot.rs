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

impl Ballot {
    /// The next ballot of the same proposer. Voters may promise it before the proposer asks.
    pub fn next(self) -> Self {
        Self { round: self.round + 1, ..self }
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
