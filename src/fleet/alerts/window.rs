//! Keeps a sliding window of the samples of one metric, and tests them against an alert rule.

use std::collections::VecDeque;
use std::fmt;

use folkmoot_core::clock::Millis;

use super::rules::{BASELINE_SAMPLES_MIN, MetricRule, MetricTest};

/// By default, a deviation must exceed this share of the mean. Without it, the smallest change of a constant metric
/// would be a deviation, because its σ is 0.
const MIN_CHANGE_SHARE: f64 = 0.1;

/// What an alert rule over a metric concluded from the latest sample: the value is normal, it breaks the rule, or there
/// is not enough data.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum MetricStatus {
    /// The rule has too few samples. It cannot fire yet.
    #[default]
    WarmingUp,
    /// The node has no series with the rule's name and labels.
    NoData,
    /// The condition does not hold at this value.
    Normal(f64),
    /// This value breaks the rule. The text compares the value with the limit.
    Breached(f64, String),
}

/// The recent samples of one time series of a metric, which an alert rule tests against a threshold or against their
/// mean. It also keeps the result of the latest test.
#[derive(Debug, Default)]
pub(super) struct MetricWindow {
    /// Pairs of the monotonic time in ms and the value, the oldest first.
    samples: VecDeque<(u64, f64)>,
    /// The time of the first sample since the last gap.
    since_ms: u64,
    /// The last raw sample of a rule with `rate`.
    previous: Option<(u64, f64)>,
    pub status: MetricStatus,
}

impl MetricWindow {
    /// `raw` is `None` if no series matches the rule.
    pub fn add(&mut self, rule: &MetricRule, raw: Option<f64>, now_ms: u64) {
        let raw = raw.filter(|raw| raw.is_finite());
        // A counter with labels appears with its first event. Until then, it is 0.
        let value = if rule.rate { self.rate(raw.unwrap_or(0.0), now_ms) } else { raw };
        self.status = value.map_or(MetricStatus::WarmingUp, |value| self.check(rule, value, now_ms));
        if value.is_none() {
            self.samples.clear();
        }
        if raw.is_none() && !matches!(self.status, MetricStatus::Breached(..)) {
            self.status = MetricStatus::NoData;
        }
    }

    fn rate(&mut self, raw: f64, now_ms: u64) -> Option<f64> {
        let (then_ms, before) = self.previous.replace((now_ms, raw))?;
        (now_ms > then_ms).then(|| (raw - before) * 1e3 / (now_ms - then_ms) as f64)
    }

    fn check(&mut self, rule: &MetricRule, value: f64, now_ms: u64) -> MetricStatus {
        while self.samples.front().is_some_and(|(at_ms, _)| now_ms.saturating_sub(*at_ms) > rule.window_ms) {
            self.samples.pop_front();
        }
        // After a gap, the window fills again.
        if self.samples.is_empty() {
            self.since_ms = now_ms;
        }
        let is_complete = now_ms.saturating_sub(self.since_ms) >= rule.window_ms;
        // The latest sample is not part of its own baseline.
        let count = self.samples.len() as u64;
        let baseline = self.mean();
        let squares = || self.samples.iter().map(|(_, sample)| (sample - baseline) * (sample - baseline)).sum::<f64>();
        let mean = baseline + (value - baseline) / (count + 1) as f64;
        let over = match rule.window_ms {
            0 => String::new(),
            window_ms => format!(" on average over {}", Millis(window_ms)),
        };
        let broken = |value: f64, rest: String| {
            MetricStatus::Breached(value, format!("{rule} is {}{rest}", RoundedNumber(value)))
        };
        let reading = match rule.check {
            _ if !is_complete => MetricStatus::WarmingUp,
            MetricTest::Above(limit) if mean > limit => broken(mean, format!("{over}, which is above {limit}")),
            MetricTest::Below(limit) if mean < limit => broken(mean, format!("{over}, which is below {limit}")),
            MetricTest::Above(_) | MetricTest::Below(_) => MetricStatus::Normal(mean),
            // Samples can be late, so half of the expected number is enough.
            MetricTest::Deviation { .. } if count < BASELINE_SAMPLES_MIN / 2 => MetricStatus::WarmingUp,
            MetricTest::Deviation { sigmas, min_change } => {
                let sigma = (squares() / count as f64).sqrt();
                let allowed = (sigmas * sigma).max(min_change.unwrap_or(baseline.abs() * MIN_CHANGE_SHARE));
                let window = Millis(rule.window_ms);
                let range = format!("{} ± {}", RoundedNumber(baseline), RoundedNumber(allowed));
                match (value - baseline).abs() > allowed {
                    true => broken(value, format!(", which is outside {range}, its usual range over {window}")),
                    false => MetricStatus::Normal(value),
                }
            }
        };
        self.samples.push_back((now_ms, value));
        reading
    }

    /// Sums differences, so that the mean of equal samples has no rounding error.
    fn mean(&self) -> f64 {
        let Some((_, first)) = self.samples.front() else { return 0.0 };
        first + self.samples.iter().map(|(_, sample)| sample - first).sum::<f64>() / self.samples.len() as f64
    }
}

/// The watched value, like `rate(folkmoot_ballots_total{outcome="no_quorum"})`.
impl fmt::Display for MetricRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let labels: Vec<String> = self.labels.iter().map(|(label, value)| format!("{label}={value:?}")).collect();
        let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
        if self.rate { write!(f, "rate({}{labels})", self.name) } else { write!(f, "{}{labels}", self.name) }
    }
}

/// Shows a number with about four digits.
struct RoundedNumber(f64);

impl fmt::Display for RoundedNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let steps = [1_000.0, 100.0, 10.0, 1.0, 0.1, 0.01, 0.001, 0.000_1];
        let decimals = steps.iter().filter(|step| self.0.abs() < **step).count();
        let text = format!("{:.decimals$}", self.0);
        f.write_str(if decimals == 0 { &text } else { text.trim_end_matches('0').trim_end_matches('.') })
    }
}
