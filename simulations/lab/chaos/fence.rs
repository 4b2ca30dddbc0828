//! The resource that workers write to, and the record of their leases.
//!
//! The fence remembers the highest token that it has seen, and refuses writes with a lower token. It records every
//! write. So the oracles notice if the fence accepts a write with an old token. All times are in µs on one clock, so
//! they can be compared.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// A message from a worker.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Message {
    /// The worker starts to request the lock or VM.
    Asks,
    /// The worker got the lock or VM at `at_us`. Its lease ends at `until_us`. The worker measures the lease from the
    /// time just before it sent the request.
    Granted { token: u64, at_us: u64, until_us: u64 },
    /// The worker asks for a renewal.
    Renews { token: u64, at_us: u64 },
    /// The renewal succeeded. The lease now ends at `until_us`.
    Renewed { token: u64, until_us: u64 },
    /// The worker stops because it has lost the lease or is about to lose it.
    Warned { token: u64, at_us: u64 },
    /// The worker writes to the resource.
    Write { token: u64 },
}

/// The time during which a worker held the lock or VM.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeasePeriod {
    pub worker: usize,
    pub token: u64,
    /// The time when the worker got the grant.
    pub from_us: u64,
    /// The end of the lease, as the worker computes it. No other worker may get the lock or VM before this time.
    pub until_us: u64,
    /// The times at which the worker asked for a renewal.
    pub renews_us: Vec<u64>,
    pub warned_us: Option<u64>,
    /// The time when the lab paused the worker, if it did. A paused worker cannot notice that its lease has ended.
    pub stopped_us: Option<u64>,
    pub continued_us: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write {
    pub worker: usize,
    pub token: u64,
    pub accepted: bool,
}

#[derive(Debug, Default)]
pub struct Fence {
    /// The highest token so far.
    highest: u64,
    /// All writes, in the order of their arrival.
    pub writes: Vec<Write>,
    /// The lease period of each token.
    pub lease_periods: BTreeMap<u64, LeasePeriod>,
    /// Tokens that were given out twice.
    pub twice: Vec<String>,
    pub asking: BTreeSet<usize>,
}

impl Fence {
    /// Records a message. Returns `false` if it is a write that the fence refuses.
    pub fn handle(&mut self, worker: usize, message: Message) -> bool {
        match message {
            Message::Asks => drop(self.asking.insert(worker)),
            Message::Granted { token, at_us, until_us } => self.grant(worker, token, at_us, until_us),
            Message::Renews { token, at_us } => self.change(token, |period| period.renews_us.push(at_us)),
            Message::Renewed { token, until_us } => {
                self.change(token, |period| period.until_us = period.until_us.max(until_us));
            }
            Message::Warned { token, at_us } => {
                self.change(token, |period| period.warned_us = period.warned_us.or(Some(at_us)))
            }
            Message::Write { token } => {
                let accepted = token >= self.highest;
                self.highest = self.highest.max(token);
                self.writes.push(Write { worker, token, accepted });
                return accepted;
            }
        }
        true
    }

    fn grant(&mut self, worker: usize, token: u64, from_us: u64, until_us: u64) {
        let period = LeasePeriod { worker, token, from_us, until_us, ..LeasePeriod::default() };
        let first = self.lease_periods.entry(token).or_insert(period).worker;
        // A repeated request gets the same grant.
        if first != worker {
            self.twice.push(format!("w{worker} and w{first} both got the token {token}"));
        }
    }

    fn change(&mut self, token: u64, change: impl FnOnce(&mut LeasePeriod)) {
        self.lease_periods.get_mut(&token).map(change);
    }

    /// Records that the worker was paused or resumed.
    pub fn signal(&mut self, worker: usize, stops: bool, now_us: u64) {
        let Some(period) = self.lease_periods.values_mut().rfind(|period| period.worker == worker) else { return };
        match stops {
            true => period.stopped_us = Some(now_us).filter(|now_us| *now_us < period.until_us),
            false => period.continued_us = Some(now_us),
        }
    }

    pub fn accepted(&self) -> usize {
        self.writes.iter().filter(|write| write.accepted).count()
    }

    /// Returns the late writes, each with the highest token before it. A write is late if an earlier write had a higher
    /// token.
    pub fn late(&self) -> impl Iterator<Item = (&Write, u64)> {
        let mut highest = 0;
        self.writes.iter().filter_map(move |write| {
            highest = write.token.max(highest);
            (write.token < highest).then_some((write, highest))
        })
    }

    /// Late writes that were accepted.
    pub fn stale(&self) -> Vec<String> {
        let stale = self.late().filter(|(write, _)| write.accepted);
        let stale = stale.map(|(Write { worker, token, .. }, after)| {
            format!("a write of w{worker} with the token {token} was accepted after one with {after}")
        });
        stale.collect()
    }

    /// Each lease period, paired with the next period.
    pub fn takeovers(&self) -> impl Iterator<Item = (&LeasePeriod, &LeasePeriod)> {
        self.lease_periods.values().zip(self.lease_periods.values().skip(1))
    }

    /// Reports each holder that got the lock before the previous lease ended (see `LeasePeriod::until_us`).
    pub fn overlaps(&self) -> Vec<String> {
        let early = self.takeovers().filter(|(before, after)| after.from_us < before.until_us);
        let early = early.map(|(before, after)| {
            let by_ms = ms(after.from_us, before.until_us);
            format!("w{} got the lock {by_ms:.1} ms before the lease of w{} ended", after.worker, before.worker)
        });
        early.collect()
    }
}

/// The milliseconds from `from_us` to `to_us`. Negative if `to_us` is earlier.
pub fn ms(from_us: u64, to_us: u64) -> f64 {
    (to_us as f64 - from_us as f64) / 1e3
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_under_an_older_token_is_refused_and_recorded() {
        let mut fence = Fence::default();
        let writes = [(0, 1), (1, 2), (0, 1), (1, 2)];
        assert_eq!(
            writes.map(|(worker, token)| fence.handle(worker, Message::Write { token })),
            [true, true, false, true]
        );
        assert_eq!((fence.accepted(), fence.stale().len()), (3, 0));
        assert_eq!(fence.late().collect::<Vec<_>>(), [(&Write { worker: 0, token: 1, accepted: false }, 2)]);
    }

    #[test]
    fn an_accepted_stale_write_is_found() {
        let writes = [2, 1].map(|token| Write { worker: 0, token, accepted: true }).into();
        assert_eq!(Fence { writes, ..Fence::default() }.stale().len(), 1);
    }

    #[test]
    fn a_duplicate_token_is_found() {
        let mut fence = Fence::default();
        for (worker, at_us, until_us) in [(0, 1, 9), (1, 1, 9), (0, 5, 99)] {
            fence.handle(worker, Message::Granted { token: 4, at_us, until_us });
        }
        assert_eq!(fence.twice, ["w1 and w0 both got the token 4"]);
        assert_eq!(fence.lease_periods[&4].until_us, 9, "a repeated request gets the first grant");
    }
}
