//! Remembers when this node was in contact with a peer, so that the report of a partition can say who was on its side.

use std::ops::Range;

/// The last two periods in which this node was in contact with a peer, in ms of the monotonic clock. A period begins
/// with a heartbeat. It ends with the last message before the peer counts as down, or gets a new link.
#[derive(Debug, Default)]
pub(in crate::engine) struct ContactPeriods {
    earlier: Option<Range<u64>>,
    /// It ends at [`ONGOING`] while the contact lasts.
    latest: Option<Range<u64>>,
}

const ONGOING: u64 = u64::MAX;

impl ContactPeriods {
    /// Begins a period, unless one is going on.
    pub fn begin(&mut self, now_ms: u64) {
        if self.latest.as_ref().is_none_or(|period| period.end != ONGOING) {
            self.earlier = self.latest.replace(now_ms..ONGOING);
        }
    }

    /// Ends the period that is going on, if any.
    pub fn end(&mut self, last_message_ms: u64) {
        if let Some(period) = self.latest.as_mut().filter(|period| period.end == ONGOING) {
            period.end = last_message_ms;
        }
    }

    /// True if the nodes are known to have been in contact at this time.
    pub fn contains(&self, at_ms: u64) -> bool {
        self.earlier.iter().chain(&self.latest).any(|period| period.contains(&at_ms))
    }

    /// The time between the two periods.
    pub fn last_gap(&self) -> Option<Range<u64>> {
        Some(self.earlier.as_ref()?.end..self.latest.as_ref()?.start)
    }
}
