//! Frees the memory of expired documents, once no renewal can arrive anymore.
//!
//! The node counts *rounds*. A round ends when every member has sent its clock, and this node has all ops of these
//! clocks. A mark must be older than two rounds. The first round shows that no member is cut off. The second round
//! gives each member time to get the mark, and delivers the renewals that the member made before that. While a member
//! is away, no round ends.

use std::collections::VecDeque;
use std::ops::Bound;
use std::time::Duration;

use crate::clock::{Clock, HybridTime};
use crate::document::Document;
use crate::document::expiry::marks;
use crate::engine::Replica;
use crate::node::Node;
use crate::node::sweep::{STEP_EVERY, Step, turn};

/// A round takes at least this long. With other members, it takes about 5 s, because they send their clocks at this
/// interval.
const ROUND_MIN: Duration = Duration::from_secs(2);
const ROUNDS_MIN: usize = 2;
/// Each member waits this many rounds longer than the previous member.
const ROUNDS_PER_TURN: usize = 4;
/// No member waits longer than this many rounds.
const ROUNDS_MAX: usize = 32;

/// Runs until the node stops.
pub(in crate::node) async fn clean_up(node: Node) {
    let mut cleanup = Cleanup::default();
    loop {
        tokio::select! {
            () = tokio::time::sleep(if cleanup.after.is_some() { STEP_EVERY } else { ROUND_MIN }) => {}
            () = node.stopping() => return,
        }
        cleanup.step(&node);
    }
}

#[derive(Debug, Default)]
pub(super) struct Cleanup {
    /// The time and this node's clock at the start of the current round.
    round: Option<(HybridTime, Clock)>,
    /// This node's clock at the start of each finished round, the newest first.
    finished: VecDeque<Clock>,
    /// Set while a sweep is under way.
    after: Option<String>,
}

impl Cleanup {
    pub fn step(&mut self, node: &Node) {
        if self.after.is_none() && !self.finish_round(node) {
            return;
        }
        let select = |replica: &Replica, _| {
            let rounds = (ROUNDS_MIN + ROUNDS_PER_TURN * turn(replica) as usize).min(ROUNDS_MAX);
            let Some(old) = self.finished.get(rounds - 1) else { return Step::default() };
            let marked = replica.state().marked_from(self.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
            Step::over(marked, |_, document: &Document| marks(document).all(|mark| old.covers(mark.dot)))
        };
        self.after = node.sweep(select, Replica::clean_up_expired);
    }

    /// Starts the next round if possible. Returns true if a round has ended.
    fn finish_round(&mut self, node: &Node) -> bool {
        let replica = node.inner.replica.read();
        if replica.state().marked_from(Bound::Unbounded).next().is_none() {
            *self = Self::default();
            return false;
        }
        let is_waiting = self.round.as_ref().is_some_and(|(start, _)| replica.unheard(*start).next().is_some());
        if is_waiting || !replica.has_caught_up() || !replica.unreachable().is_empty() {
            return false;
        }
        drop(replica);
        let next = node.inner.with_replica(|replica, now| (replica.next_stamp(now), replica.state().clock.clone()));
        let Some((_, clock)) = self.round.replace(next) else { return false };
        self.finished.push_front(clock);
        self.finished.truncate(ROUNDS_MAX);
        true
    }
}
