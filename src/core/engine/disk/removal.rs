//! Deletes removal records once the members have them.

use crate::engine::{Mutant, Now, Replica};

/// The floor travels as a difference from the clock. So it also rises without removal records, once it lacks this many
/// replicas. Their rows take about 50 KB on a new link.
const FLOOR_LAG_REPLICAS: usize = 1_024;

impl Replica {
    /// Drops the removal records that the clean-up clock covers. If there are too many, the collection floor rises
    /// without waiting for any member. Rule R3 makes both safe: a member below the floor compares its whole state.
    pub(in crate::engine) fn collect_removals(&mut self, now: Now) {
        self.collect_due_us = now.mono_us + self.config.limits.collect_ms * 1_000;
        self.update_clocks(now);
        let records = self.state.counts().removal_records;
        if self.config.hooks.planted(Mutant::EndedReplicaForgotten) {
            let stable = &self.overviews.own.stable;
            let ended = stable.iter().find(|(slot, _)| *slot != self.slot && self.state.is_superseded(*slot, stable));
            ended.into_iter().for_each(|(slot, _)| self.state.clock.set(slot, 0));
        }
        let lacked = || self.overviews.own.cleanup.differences(&self.state.floor).filter(|(_, _, floor)| *floor == 0);
        if records == 0 && lacked().nth(FLOOR_LAG_REPLICAS).is_none() {
            return;
        }
        if self.config.hooks.planted(Mutant::PrunedTooEarly) {
            let kept = self.state.floor.clone();
            self.state.raise_floor(&self.persistence.durable);
            self.state.floor = kept;
            return;
        }
        let forced = records > self.config.limits.removal_records;
        let floor = if forced { self.persistence.durable.clone() } else { self.overviews.own.cleanup.clone() };
        if !self.state.floor.covers_all(&floor) {
            self.tally.floors_raised += 1;
            self.tally.floors_forced += u64::from(forced);
            self.state.raise_floor(&floor);
            self.persistence.touch();
        }
    }
}
