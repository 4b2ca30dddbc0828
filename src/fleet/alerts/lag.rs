//! Measures the replication lag of each member as a time: for how long it has lacked writes that this node has. A count
//! of missing writes would say little, because a busy member always lacks some, and a stuck member of an idle cluster
//! may lack only one.

use std::collections::VecDeque;

use folkmoot_core::clock::Clock;

/// The minimum time between two marks, in ms. It is below a second, so that a sample each second sets a mark.
const MARK_EVERY_MS: u64 = 900;
/// Above this number of marks, the mark with the closest neighbours is dropped. The measured lag can then be a few
/// percent too low, but never too high.
const MARKS_MAX: usize = 64;

/// Timed snapshots (*marks*) of this node's vector clock, from which the replication lag is computed. The lag of a
/// member is the age of the oldest mark that its clock does not cover. A mark stays until all members cover it. Times
/// are in ms, and the oldest mark comes first.
#[derive(Debug, Default)]
pub(super) struct LagTracker(VecDeque<(u64, Clock)>);

impl LagTracker {
    /// Drops the marks that all `members` cover, and marks the `own` clock.
    pub fn advance<'a>(&mut self, own: &Clock, members: impl Iterator<Item = &'a Clock> + Clone, now_ms: u64) {
        while self.0.front().is_some_and(|(_, mark)| members.clone().all(|member| member.covers_all(mark))) {
            self.0.pop_front();
        }
        if self.0.back().is_none_or(|(at_ms, mark)| now_ms >= at_ms + MARK_EVERY_MS && !mark.covers_all(own)) {
            self.0.push_back((now_ms, own.clone()));
        }
        if self.0.len() > MARKS_MAX {
            let closest = (1..MARKS_MAX).min_by_key(|at| self.0[at + 1].0 - self.0[at - 1].0);
            self.0.remove(closest.unwrap_or(1));
        }
    }

    /// The age of the oldest mark that a member does not cover.
    pub fn lag_ms(&self, member: &Clock, now_ms: u64) -> u64 {
        let oldest = self.0.iter().find(|(_, mark)| !member.covers_all(mark));
        oldest.map_or(0, |(at_ms, _)| now_ms.saturating_sub(*at_ms))
    }
}

#[cfg(test)]
mod tests {
    use folkmoot_core::clock::Slot;

    use super::*;

    #[test]
    fn a_steady_delay_is_measured_steadily_in_bounded_memory() {
        let clock = |seq: u64| [(Slot(0), seq)].into_iter().collect::<Clock>();
        for (delay_s, least_s) in [(0, 0), (45, 44), (600, 560)] {
            let mut marks = LagTracker::default();
            for second in 1..3_000_u64 {
                let member = clock(second.saturating_sub(delay_s));
                marks.advance(&clock(second), [&member].into_iter(), second * 1_000);
                let lag_s = marks.lag_ms(&member, second * 1_000) / 1_000;
                assert!(lag_s <= delay_s && (second <= delay_s || lag_s >= least_s), "{lag_s} of {delay_s} s");
                assert!(marks.0.len() <= MARKS_MAX);
            }
        }
    }
}
