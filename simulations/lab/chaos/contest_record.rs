//! The record of a contest, and the oracles that check it:
//!
//! - There is only one holder at a time.
//! - Tokens grow.
//! - The fence refuses stale writes.
//! - A holder learns in time that it will lose its lease.
//! - Another worker takes over in time.

use folkmoot_core::engine::paxos::lock::DRIFT;
use serde::Serialize;

use crate::chaos::fence::{Fence, LeasePeriod, ms};
use crate::chaos::verdict::Verdict;

/// The extra delay that is allowed for a takeover, beyond 1.1 times the lease. The delay has two causes: a waiting node
/// checks the lock only every 400 ms, and decisions are slow on a busy machine.
const SLACK_US: u64 = 2_000_000;
/// After a paused worker resumes, it has this much time to learn that it lost its lease.
const LEARNS_WITHIN_US: u64 = 2_000_000;

/// The recorded events of a contest. Times are in µs since the start of the contest.
#[derive(Debug, Default)]
pub struct ContestRecord {
    pub fence: Fence,
    pub lease_us: u64,
    /// The time of the first fault.
    pub hurt_us: Option<u64>,
    /// The wrong answers that nodes gave about the holder at the end of the contest.
    pub said: Vec<String>,
}

/// The figures of one run.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ContestMetrics {
    /// The time that was left on the lease when the holder learned that it would lose the lease. Negative if the lease
    /// had already ended.
    #[serde(rename = "told_before_end_ms")]
    pub warned_before_end_ms: Option<f64>,
    /// The time from the first fault to the takeover.
    pub hurt_to_takeover_ms: Option<f64>,
    /// The time from the end of the old lease to the takeover. The old holder calculates when its lease ends.
    pub end_to_takeover_ms: Option<f64>,
    pub writes: usize,
    /// The number of late writes that the fence refused. A write is late if a newer holder has already written.
    pub late_refused: usize,
    pub late_taken: usize,
}

impl ContestRecord {
    pub fn evaluate(&self) -> Vec<Verdict> {
        let fence = &self.fence;
        let grants = fence.lease_periods.len();
        let takeovers = fence.takeovers().count();
        let stops = fence.lease_periods.values().filter(|period| stopped(period)).count();
        vec![
            Verdict::new("one holder at a time", grants, fence.overlaps()),
            Verdict::new("tokens grow with each holder", grants, self.tokens()),
            Verdict::new("stale writes are refused", fence.accepted(), fence.stale()),
            Verdict::new("an owner is told before its lease ends", takeovers, self.late_warnings()),
            Verdict::new("late writes of a stopped worker are refused", stops, self.late()),
            Verdict::new("another worker takes over in time", takeovers, self.in_time()),
            Verdict::new("all nodes agree on the holder", grants, self.said.clone()),
        ]
    }

    /// Tokens must grow with each grant. No token may be granted twice.
    fn tokens(&self) -> Vec<String> {
        let back = self.fence.takeovers().filter(|(before, after)| after.from_us <= before.from_us);
        let back = back.map(|(before, after)| {
            let first = after.worker;
            let second = before.worker;
            format!("w{first} got the token {} before w{second} got {}", after.token, before.token)
        });
        back.chain(self.fence.twice.iter().cloned()).collect()
    }

    fn late_warnings(&self) -> Vec<String> {
        let lost = self.fence.takeovers().map(|(before, _)| before).filter(|period| !stopped(period));
        let wrong = lost.filter_map(|LeasePeriod { worker, until_us, warned_us, .. }| match warned_us {
            None => Some(format!("w{worker} never learned that it had lost its lease")),
            Some(warned_us) if warned_us < until_us => None,
            Some(us) => {
                Some(format!("w{worker} learned of its loss {:.1} ms after its lease had ended", ms(*until_us, *us)))
            }
        });
        wrong.collect()
    }

    /// Checks the late writes. A worker that was paused must attempt a late write, which tests the fence. No other
    /// worker may write late.
    fn late(&self) -> Vec<String> {
        let fence = &self.fence;
        let mut wrong = Vec::new();
        for (LeasePeriod { worker, token, warned_us, continued_us, .. }, _) in
            fence.takeovers().filter(|(t, _)| stopped(t))
        {
            if !fence.late().any(|(late, _)| late.token == *token) {
                wrong.push(format!("no late write of w{worker} arrived, so the fence was not tested"));
            }
            if continued_us.is_some_and(|on_us| warned_us.is_none_or(|warned_us| warned_us > on_us + LEARNS_WITHIN_US))
            {
                wrong.push(format!("w{worker} continued, but did not learn in time that it had lost its lease"));
            }
        }
        let others = fence.late().filter(|(late, _)| !fence.lease_periods.get(&late.token).is_some_and(stopped));
        wrong.extend(others.map(|(late, _)| format!("w{} wrote with the lost token {}", late.worker, late.token)));
        wrong
    }

    fn in_time(&self) -> Vec<String> {
        let mut wrong = Vec::new();
        let Some(hurt_us) = self.hurt_us else { return wrong };
        for (before, after) in self.fence.takeovers() {
            // The voters may have accepted a renewal that was sent before the fault, even if the holder got no answer.
            let asked_us = before.renews_us.iter().copied().filter(|asked_us| *asked_us <= hurt_us).max().unwrap_or(0);
            let end_us = before.until_us.max(asked_us + self.lease_us);
            let late_ms = ms(end_us + self.lease_us / DRIFT + SLACK_US, after.from_us);
            if late_ms > 0.0 {
                let worker = after.worker;
                wrong.push(format!(
                    "w{worker} took over {late_ms:.1} ms too late: after more than 1.1 leases and the allowed delay"
                ));
            }
        }
        if self.fence.takeovers().next().is_none() {
            wrong.push("no worker took over".to_owned());
        }
        wrong
    }

    pub fn figures(&self) -> ContestMetrics {
        let late_taken = self.fence.stale().len();
        let first = self.fence.takeovers().next();
        ContestMetrics {
            warned_before_end_ms: first.and_then(|(before, _)| Some(ms(before.warned_us?, before.until_us))),
            hurt_to_takeover_ms: first.and_then(|(_, after)| Some(ms(self.hurt_us?, after.from_us))),
            end_to_takeover_ms: first.map(|(before, after)| ms(before.until_us, after.from_us)),
            writes: self.fence.accepted(),
            late_refused: self.fence.late().count() - late_taken,
            late_taken,
        }
    }
}

impl ContestMetrics {
    pub fn text(&self) -> String {
        let warned = match self.warned_before_end_ms {
            Some(ms) if ms >= 0.0 => format!("the owner learned of the loss {ms:.0} ms before its lease ended"),
            Some(ms) => format!("the owner learned of the loss {:.0} ms after its lease ended", -ms),
            None => "the owner never learned of the loss".to_owned(),
        };
        let since = |ms: Option<f64>, what: &str| ms.map_or(String::new(), |ms| format!("{ms:.0} ms after {what}"));
        let hurt = since(self.hurt_to_takeover_ms, "the fault");
        let end = since(self.end_to_takeover_ms, "the lease's end");
        let taken = if end.is_empty() {
            "no worker took over".to_owned()
        } else {
            format!("another worker took over {hurt}, {end}")
        };
        format!(
            "{warned}; {taken}; {} writes; {} late writes refused, {} accepted",
            self.writes, self.late_refused, self.late_taken
        )
    }
}

fn stopped(period: &LeasePeriod) -> bool {
    period.stopped_us.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::fence::Write;

    const LEASE_US: u64 = 5_000_000;

    fn period(worker: usize, token: u64, from_us: u64, until_us: u64, warned_us: Option<u64>) -> LeasePeriod {
        LeasePeriod { worker, token, from_us, until_us, warned_us, ..LeasePeriod::default() }
    }

    /// The lease of worker 0 ends at 6 s, and the worker learns of this loss at 5 s. Worker 1 takes over at 6.6 s.
    fn record() -> ContestRecord {
        let mut record = ContestRecord { lease_us: LEASE_US, hurt_us: Some(2_000_000), ..ContestRecord::default() };
        let first = period(0, 1, 1_000_000, 6_000_000, Some(5_000_000));
        let second = period(1, 2, 6_600_000, 20_000_000, None);
        record.fence.lease_periods = [(1, first), (2, second)].into();
        record
    }

    /// Changes the record, and returns the oracles that then fail.
    fn wrong(change: impl FnOnce(&mut ContestRecord)) -> Vec<String> {
        let mut record = record();
        change(&mut record);
        record
            .evaluate()
            .into_iter()
            .filter(|verdict| !verdict.wrong.is_empty())
            .map(|verdict| verdict.oracle)
            .collect()
    }

    fn of(record: &mut ContestRecord, token: u64) -> &mut LeasePeriod {
        record.fence.lease_periods.get_mut(&token).unwrap()
    }

    /// Records a write of worker 1, followed by a late write of worker 0.
    fn write_late(record: &mut ContestRecord, accepted: bool) {
        let second = Write { worker: 1, token: 2, accepted: true };
        record.fence.writes = vec![second, Write { worker: 0, token: 1, accepted }];
    }

    #[test]
    fn a_takeover_after_the_lease_passes_and_is_measured() {
        let figures = record().figures();
        assert_eq!(wrong(|_| ()), [""; 0]);
        assert_eq!(figures.warned_before_end_ms, Some(1_000.0));
        assert_eq!((figures.hurt_to_takeover_ms, figures.end_to_takeover_ms), (Some(4_600.0), Some(600.0)));
    }

    #[test]
    fn a_takeover_before_the_end_of_the_lease_is_found() {
        assert_eq!(wrong(|record| of(record, 2).from_us = 5_999_999), ["one holder at a time"]);
    }

    #[test]
    fn an_owner_that_is_told_too_late_or_never_is_found() {
        for warned_us in [Some(6_000_000), None] {
            assert_eq!(wrong(|record| of(record, 1).warned_us = warned_us), ["an owner is told before its lease ends"]);
        }
    }

    #[test]
    fn a_late_or_missing_takeover_is_found() {
        let late_us = 6_000_000 + LEASE_US / 10 + SLACK_US + 1;
        assert_eq!(wrong(|record| of(record, 2).from_us = late_us), ["another worker takes over in time"]);
        assert_eq!(wrong(|record| drop(record.fence.lease_periods.remove(&2))), ["another worker takes over in time"]);
    }

    #[test]
    fn a_stopped_worker_must_write_late_and_be_refused() {
        let stop = |record: &mut ContestRecord| {
            record.fence.signal(0, true, 2_000_000);
            record.fence.signal(0, false, 10_000_000);
            of(record, 1).warned_us = Some(10_100_000);
        };
        assert_eq!(wrong(stop), ["late writes of a stopped worker are refused"]);
        let evaluate = |accepted| {
            wrong(|record| {
                stop(record);
                write_late(record, accepted);
            })
        };
        assert_eq!(evaluate(false), [""; 0]);
        assert_eq!(evaluate(true), ["stale writes are refused"]);
    }

    #[test]
    fn only_a_stopped_worker_may_write_late() {
        assert_eq!(wrong(|record| write_late(record, false)), ["late writes of a stopped worker are refused"]);
    }

    #[test]
    fn a_decreasing_token_is_found() {
        let later = period(2, 3, 6_500_000, 6_500_000, None);
        let wrong = wrong(|record| drop(record.fence.lease_periods.insert(3, later)));
        assert!(wrong.contains(&"tokens grow with each holder".to_owned()));
    }
}
