//! Phi accrual failure detection: the longer a heartbeat is overdue, the more a peer is suspected (Hayashibara et al.,
//! "The φ accrual failure detector", 2004).

use std::collections::VecDeque;

use crate::engine::Liveness;

const INTERVALS_MAX: usize = 64;
/// The minimum standard deviation of the intervals. Expect this much jitter on any network.
const DEVIATION_MS_MIN: f64 = 100.0;
const PHI_SUSPECT: f64 = 3.0;
const PHI_DOWN: f64 = 8.0;

/// The phi accrual failure detector for one peer. It keeps the recent intervals between the peer's heartbeats, and
/// estimates from them whether the peer is alive, suspect or down.
#[derive(Clone, Debug)]
pub struct FailureDetector {
    intervals_ms: VecDeque<u64>,
    last_ms: u64,
    expected_ms: u64,
}

impl FailureDetector {
    /// `expected_ms`: the interval to assume before the first heartbeats.
    pub fn new(expected_ms: u64, now_ms: u64) -> Self {
        Self { intervals_ms: VecDeque::new(), last_ms: now_ms, expected_ms }
    }

    /// Records a sign of life, at a monotonic time.
    pub fn on_heartbeat(&mut self, now_ms: u64) {
        let interval = now_ms.saturating_sub(self.last_ms);
        // Count several messages in one burst as one heartbeat.
        if interval >= self.expected_ms / 4 {
            self.intervals_ms.push_back(interval.min(10 * self.expected_ms));
            self.last_ms = now_ms;
        }
        if self.intervals_ms.len() > INTERVALS_MAX {
            self.intervals_ms.pop_front();
        }
    }

    /// The arrival time of the last heartbeat, in ms.
    pub fn last_heartbeat_ms(&self) -> u64 {
        self.last_ms
    }

    /// Returns -log10(p), where p is the probability that the heartbeat of a live peer is at least this late. The tail
    /// of the normal distribution uses the logistic approximation of Bowling et al. (2009).
    pub fn phi(&self, now_ms: u64) -> f64 {
        let n = self.intervals_ms.len() as f64;
        let expected = self.expected_ms as f64;
        // Count the expected interval as one more sample. This keeps the estimate reasonable while samples are few.
        let sum: f64 = self.intervals_ms.iter().map(|i| *i as f64).sum::<f64>() + expected;
        let mean = (sum / (n + 1.0)).max(expected);
        let variance = self.intervals_ms.iter().map(|i| (*i as f64 - mean).powi(2)).sum::<f64>() / (n + 1.0);
        let deviation = variance.sqrt().max(DEVIATION_MS_MIN);
        let y = (now_ms.saturating_sub(self.last_ms) as f64 - mean) / deviation;
        let e = (-y * (1.5976 + 0.070566 * y * y)).exp();
        let later = if y > 0.0 { e / (1.0 + e) } else { 1.0 - 1.0 / (1.0 + e) };
        -later.max(1e-300).log10()
    }

    /// The state of the peer at this monotonic time.
    pub fn liveness(&self, now_ms: u64) -> Liveness {
        match self.phi(now_ms) {
            phi if phi < PHI_SUSPECT => Liveness::Alive,
            phi if phi < PHI_DOWN => Liveness::Suspect,
            _ => Liveness::Down,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn regular() -> FailureDetector {
        let mut detector = FailureDetector::new(400, 0);
        (1..=20).for_each(|n| detector.on_heartbeat(n * 400));
        detector
    }

    #[test]
    fn a_silent_peer_becomes_suspect_and_then_down_within_two_seconds() {
        let detector = regular();
        let at = |ms: u64| detector.liveness(8_000 + ms);
        assert_eq!(at(450), Liveness::Alive);
        assert_eq!(at(800), Liveness::Suspect);
        assert_eq!(at(2_000), Liveness::Down);
        assert!((0..3_000).collect::<Vec<_>>().windows(2).all(|w| at(w[0]) <= at(w[1])));
    }

    #[test]
    fn an_irregular_peer_is_given_more_time() {
        let mut irregular = FailureDetector::new(400, 0);
        let mut now = 0;
        for n in 0..20 {
            now += if n % 2 == 0 { 200 } else { 1_400 };
            irregular.on_heartbeat(now);
        }
        assert!(irregular.phi(now + 1_200) < regular().phi(8_000 + 1_200));
    }
}
