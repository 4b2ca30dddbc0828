//! Deletes removal records once every member has them.

use crate::engine::{Mutant, Now, Replica};

impl Replica {
    /// Drops removal records that are stable. If there are too many, the collection floor rises without waiting for
    /// members that are away. Rule R3 makes this safe: when these members return, they compare their whole state.
    pub(in crate::engine) fn collect_removals(&mut self, now: Now) {
        self.collect_due_us = now.mono_us + self.config.limits.collect_ms * 1_000;
        let stable = self.stable();
        self.stable.clone_from(&stable);
        let records = self.state.counts().removal_records;
        if records == 0 {
            return;
        }
        if self.config.hooks.planted(Mutant::PrunedTooEarly) {
            let kept = self.state.floor.clone();
            self.state.raise_floor(&self.persistence.durable);
            self.state.floor = kept;
            return;
        }
        let forced = records > self.config.limits.removal_records;
        let floor = if forced { self.persistence.durable.clone() } else { stable };
        if !self.state.floor.covers_all(&floor) {
            self.tally.floors_raised += 1;
            self.tally.floors_forced += u64::from(forced);
            self.state.raise_floor(&floor);
            self.persistence.touch();
        }
    }
}
