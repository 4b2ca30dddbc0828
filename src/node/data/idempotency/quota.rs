//! A quota that keeps one access token from using up the idempotency keys of all callers.
//!
//! A token may hold at most as many keys as are still free. So a single token gets half of the limit, and some keys
//! always stay free. The stored record of a key does not name its token, so each node counts in memory the keys that it
//! has written.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

/// A token has at most this many counters, plus one. An expired key still counts for up to one period.
const PERIODS: u32 = 64;

/// Counts the idempotency keys that each access token has written at this node, in periods of time, so that expired
/// keys stop counting. The map has one entry for each name of a token, and only admins create names.
#[derive(Debug, Default)]
pub(crate) struct KeyCountsByToken(Mutex<BTreeMap<String, VecDeque<KeyCountBucket>>>);

#[derive(Debug)]
struct KeyCountBucket {
    /// The time since the start of the node.
    end: Duration,
    keys: usize,
}

impl KeyCountsByToken {
    /// The number of keys of this token that are younger than `age`.
    pub(super) fn held(&self, token: &str, now: Duration, age: Duration) -> usize {
        self.0.lock().get(token).map_or(0, |periods| keys_of(periods, now, age))
    }

    /// The highest number of keys that one token holds.
    pub(super) fn largest(&self, now: Duration, age: Duration) -> usize {
        self.0.lock().values().map(|periods| keys_of(periods, now, age)).max().unwrap_or(0)
    }

    pub(super) fn add(&self, token: &str, now: Duration, age: Duration) {
        let mut shares = self.0.lock();
        if let Some(period) = shares.get_mut(token).and_then(VecDeque::back_mut).filter(|period| now < period.end) {
            period.keys += 1;
            return;
        }
        shares.retain(|_, periods| {
            periods.retain(|period| period.counts(now, age));
            !periods.is_empty()
        });
        shares
            .entry(token.to_owned())
            .or_default()
            .push_back(KeyCountBucket { end: now.saturating_add(age / PERIODS), keys: 1 });
    }
}

fn keys_of(periods: &VecDeque<KeyCountBucket>, now: Duration, age: Duration) -> usize {
    periods.iter().filter(|period| period.counts(now, age)).map(|period| period.keys).sum()
}

impl KeyCountBucket {
    fn counts(&self, now: Duration, age: Duration) -> bool {
        now.saturating_sub(self.end) < age
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_counts_until_it_expires_and_then_takes_no_memory() {
        let shares = KeyCountsByToken::default();
        let s = Duration::from_secs;
        for (token, now) in [("a", 0), ("a", 5), ("a", 100), ("b", 100)] {
            shares.add(token, s(now), s(640));
        }
        assert_eq!([640, 650, 750].map(|now| shares.held("a", s(now), s(640))), [3, 1, 0]);
        shares.add("c", s(750), s(640));
        assert_eq!(shares.0.lock().len(), 1);
    }
}
