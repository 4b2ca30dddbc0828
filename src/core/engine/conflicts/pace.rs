//! Limits the share of the replica's time that the expressions for one collection get.
//!
//! The rules and policies may take 50 ms for each document. Without this limit, twenty writes a second would then stop
//! every node. A collection that has used up its share pauses, and its documents wait for their check.

use std::collections::BTreeMap;

use crate::conflict::variables::STEP_NS;
use crate::engine::Now;

/// The expressions for one collection get an eighth of the time. A slow host needs twice as long for a step.
const TIME_PER_WORK: u64 = 8;
/// A collection may be this far ahead of its share, in µs. This is enough for about 5,000 ordinary documents at once.
const AHEAD_US_MAX: u64 = 400_000;

/// The time up to which each collection has used its share, in µs.
#[derive(Debug, Default)]
pub(super) struct Pace(BTreeMap<Box<str>, u64>);

impl Pace {
    pub fn spend(&mut self, collection: &str, steps: u64, now: Now) {
        if steps > 0 {
            let used_us = self.0.entry(collection.into()).or_default();
            *used_us = now.mono_us.max(*used_us) + steps * STEP_NS * TIME_PER_WORK / 1_000;
        }
    }

    /// The time from which documents of this collection may be checked, in µs.
    pub fn resume_us(&self, collection: &str) -> u64 {
        self.0.get(collection).map_or(0, |used_us| used_us.saturating_sub(AHEAD_US_MAX))
    }

    /// Forgets the collections that have their whole share again.
    pub fn forget_rested(&mut self, now: Now) {
        self.0.retain(|_, used_us| *used_us > now.mono_us);
    }
}
