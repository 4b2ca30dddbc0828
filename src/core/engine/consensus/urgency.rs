//! Protects a holder from the nodes that ask for its lock. A holder that is far from the voters needs two slow round
//! trips for a decision, and a near node overtakes it in between. So the others could end its lease, or fail its writes,
//! just by asking whether the lock is free.
//!
//! A holder that keeps losing therefore takes an [urgent](Ballot::is_urgent) ballot, which lies far above all ballots
//! that are under way. The other proposers can only get above it once they know it, and then they give way. Safety does
//! not depend on any of this, because an urgent ballot is a ballot like any other to the voters.

use std::sync::Arc;

use super::Consensus;
use super::attempts::QUESTION_US;
use super::forwarding::ROUNDS_VALID;
use super::requests::RunningRequest;
use crate::engine::paxos::Ballot;
use crate::engine::paxos::ballot::URGENT_ROUNDS;

/// An urgent ballot skips at least this many rounds. Each node whose deputy is late skips [`ROUNDS_VALID`], and several
/// may do so in a row before the holder hears of it.
const ROUNDS_SKIPPED: u64 = 4 * ROUNDS_VALID;
/// A holder whose first loss has taken this long does not wait for a second one, in µs.
const PATIENCE_US: u64 = 100_000;

impl RunningRequest {
    /// True if this is a request without which a holder loses its lock, and it has lost twice or slowly. A confirmation
    /// whose attempts have only run out of time is waiting for its writes, so a pause of the others would not help it.
    pub(super) fn is_urgent(&self, now_us: u64) -> bool {
        let request = &self.current;
        let is_late = self.attempts > 2 || self.was_overtaken && now_us >= request.begun_us + PATIENCE_US;
        is_late && (request.is_renewal() || request.is_confirmation() && self.was_overtaken)
    }
}

impl Consensus {
    pub(super) fn urgent_ballot(&self) -> Ballot {
        Ballot { round: (self.round + ROUNDS_SKIPPED).next_multiple_of(URGENT_ROUNDS), by: self.id }
    }

    /// True while the latest ballot of a register is an urgent one of another proposer, for at most the time that a
    /// question may take. A voter sees the end earlier, because it promises an ordinary ballot with its acceptance.
    pub(super) fn gives_way(&mut self, register: &Arc<str>, now_us: u64) -> bool {
        let Some(urgent) = self.latest_ballot(register).filter(|it| it.is_urgent() && it.by.node != self.id.node)
        else {
            return false;
        };
        self.on_other_ballot(register, urgent, None);
        now_us < self.promises.awaited_since_us(register, now_us) + QUESTION_US
    }
}
