//! Frees the memory of expired documents, once no renewal can arrive anymore.
//!
//! The node counts *rounds*. A round ends when every member has sent its clock, and this node has all ops of these
//! clocks. A mark must be older than two rounds. The first round shows that no member is cut off. The second round
//! gives each member time to get the mark, and delivers the renewals that the member made before that.
//!
//! If a member stays silent for [`Limits::away_ms`](folkmoot_core::engine::Limits::away_ms), the rounds go on without it. The
//! member may still renew the documents that it knows. So these stay until it returns, and only newer ones are freed.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use folkmoot_core::clock::{Clock, HybridTime, NodeId};
use folkmoot_core::document::Document;
use folkmoot_core::document::expiry::marks;
use folkmoot_core::engine::{Now, Replica};

use super::leftovers::{Rounds, Sweep};
use crate::data::DataNode;
use crate::data::sweep::{STEP_EVERY, Step, sweep_step, turn};

/// A round takes at least this long. With other members, it takes about 5 s, because they send their clocks at this
/// interval.
const ROUND_MIN: Duration = Duration::from_secs(2);
const ROUNDS_MIN: usize = 2;
/// Each member waits this many rounds longer than the previous member.
const ROUNDS_PER_TURN: usize = 4;
/// No member waits longer than this many rounds.
const ROUNDS_MAX: usize = 32;

/// Runs until the node stops.
pub(crate) async fn clean_up(node: DataNode) {
    let mut cleanup = Cleanup::default();
    let mut due = tokio::time::interval(ROUND_MIN);
    due.reset();
    loop {
        let runs = match (cleanup.is_sweeping(), cleanup.round.is_some()) {
            (true, _) => node.inner.unless_stopping(tokio::time::sleep(STEP_EVERY)).await,
            (false, true) => node.inner.unless_stopping(tokio::time::sleep(ROUND_MIN)).await,
            // Without a round, the pause need not be exact. So it ends together with other timers.
            (false, false) => node.tick(&mut due).await,
        };
        if !runs {
            return;
        }
        cleanup.step(&node, node.now());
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
    silent: BTreeMap<NodeId, Silent>,
    leftovers: Sweep,
}

/// A member that has not sent its clock in this round.
#[derive(Debug)]
enum Silent {
    /// The round has waited for the member since this time, in ms.
    Since(u64),
    /// The member knows no op outside this clock.
    Away(Clock),
}

impl Cleanup {
    pub fn step(&mut self, node: &DataNode, now: Now) {
        let has_ended = !self.is_sweeping() && self.finish_round(node, now);
        if has_ended || self.after.is_some() {
            self.free_expired(node);
        }
        let is_any_away = self.silent.values().any(|silent| matches!(silent, Silent::Away(_)));
        let old = self.old(&node.inner.replica.read()).filter(|_| !is_any_away).cloned();
        self.leftovers.step(node, &Rounds { has_ended, is_any_away, old }, now);
    }

    fn is_sweeping(&self) -> bool {
        self.after.is_some() || self.leftovers.is_under_way()
    }

    /// The ops that are older than the rounds for which this node waits.
    fn old(&self, replica: &Replica) -> Option<&Clock> {
        self.finished.get(ROUNDS_MIN - 1)?;
        self.finished.get((ROUNDS_MIN + ROUNDS_PER_TURN * turn(replica) as usize).min(ROUNDS_MAX) - 1)
    }

    fn free_expired(&mut self, node: &DataNode) {
        let select = |replica: &Replica, _| {
            let Some(old) = self.old(replica) else { return Step::default() };
            let marked = replica.state().marked_from(self.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded));
            Step::over(marked, |_, document: &Document| {
                marks(document).all(|mark| old.covers(mark.dot)) && !self.may_be_renewed(replica, document)
            })
        };
        self.after = sweep_step(node, select, Replica::clean_up_expired);
    }

    /// True if a member that is away or has expired may know the document.
    fn may_be_renewed(&self, replica: &Replica, document: &Document) -> bool {
        let entries = || document.live_cells().flat_map(|cell| cell.valued());
        let knows = |clock: &Clock| entries().any(|entry| clock.covers(entry.dot));
        self.silent.values().any(|silent| matches!(silent, Silent::Away(clock) if knows(clock)))
            || replica.members().latest_permanent_expiry().is_some_and(|at| entries().any(|entry| entry.at <= at))
    }

    /// Notes which members are silent. Returns true if the round must wait for one of them.
    fn waits(&mut self, replica: &Replica, now: Now) -> bool {
        let unheard = self.round.iter().flat_map(|(start, _)| replica.unheard(*start));
        let mut before = std::mem::take(&mut self.silent);
        for member in unheard.chain(replica.membership().unreachable().iter().copied()) {
            self.silent.entry(member).or_insert_with(|| match before.remove(&member) {
                Some(Silent::Since(ms)) if now.mono_ms().saturating_sub(ms) >= replica.config().limits.away_ms => {
                    Silent::Away(replica.state().clock().clone())
                }
                silent => silent.unwrap_or(Silent::Since(now.mono_ms())),
            });
        }
        // A member is back. It has missed the earlier rounds.
        if before.values().any(|silent| matches!(silent, Silent::Away(_))) {
            self.finished.clear();
        }
        self.silent.values().any(|silent| matches!(silent, Silent::Since(_)))
    }

    /// Starts the next round if possible. Returns true if a round has ended.
    fn finish_round(&mut self, node: &DataNode, now: Now) -> bool {
        let replica = node.inner.replica.read();
        let waits = self.waits(&replica, now);
        if replica.state().marked_from(Bound::Unbounded).next().is_none() && !self.leftovers.needs_rounds() {
            (self.round, self.finished) = Default::default();
            return false;
        }
        if waits || !replica.membership().has_caught_up() {
            return false;
        }
        drop(replica);
        let next = node.inner.with_replica(|replica, now| (replica.next_stamp(now), replica.state().clock().clone()));
        let Some((_, clock)) = next.ok().and_then(|next| self.round.replace(next)) else { return false };
        self.finished.push_front(clock);
        self.finished.truncate(ROUNDS_MAX);
        true
    }
}
