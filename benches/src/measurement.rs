//! A measured figure, and the table of all figures.

use std::time::Duration;

use folkmoot_lab::percentile_ms;
use folkmoot_terminal::output::{Block, Table};
use serde::Serialize;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Measurement {
    pub name: String,
    pub value: f64,
    pub unit: &'static str,
    /// The 99th percentile, if times were measured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub p99: Option<f64>,
    pub samples: u64,
    /// The target of the design.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The factor by which the figure misses its target. Below 1, the target is met.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub of_target: Option<f64>,
}

impl Measurement {
    pub fn once(name: impl Into<String>, value: f64, unit: &'static str) -> Self {
        Self { name: name.into(), value, unit, p99: None, samples: 1, target: None, of_target: None }
    }

    pub fn rate(name: impl Into<String>, count: u64, took: Duration) -> Self {
        Self { samples: count, ..Self::once(name, count as f64 / took.as_secs_f64(), "/s") }
    }

    pub fn times(name: impl Into<String>, times: &[Duration]) -> Self {
        let p50 = percentile_ms(times, 50);
        let p99 = percentile_ms(times, 99);
        Self { p99: Some(p99), samples: times.len() as u64, ..Self::once(name, p50, "ms p50") }
    }

    /// The medians of several rounds of one figure. `None` without a round.
    pub fn median(rounds: &[Self]) -> Option<Self> {
        let first = rounds.first()?;
        Some(Self {
            value: median(rounds.iter().map(|round| round.value).collect()),
            p99: first.p99.map(|_| median(rounds.iter().filter_map(|round| round.p99).collect())),
            samples: rounds.iter().map(|round| round.samples).sum(),
            ..first.clone()
        })
    }

    pub fn with_target(self, target: Target) -> Self {
        let (target, of_target) = match target {
            Target::AtMost(target) => (format!("≤ {target}"), self.value / target),
            Target::AtLeast(target) => (format!("≥ {target}"), target / self.value),
        };
        Self { target: Some(target), of_target: Some(of_target), ..self }
    }
}

/// The target of the design, in the unit of the figure.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    AtMost(f64),
    AtLeast(f64),
}

/// The middle value, or the mean of the two middle values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    match values.get(middle) {
        Some(upper) if values.len().is_multiple_of(2) => f64::midpoint(values[middle - 1], *upper),
        Some(value) => *value,
        None => f64::NAN,
    }
}

pub fn table(figures: &[Measurement]) -> Block {
    let mut table = Table::new(["FIGURE", "VALUE", "UNIT", "TARGET", "P99", "SAMPLES"]);
    for figure in figures {
        let target = figure.target.iter().zip(figure.of_target).map(|(target, miss)| format!("{target} ({miss:.1} ×)"));
        table.add_row([
            figure.name.clone(),
            round(figure.value),
            figure.unit.to_owned(),
            target.collect(),
            figure.p99.map(round).unwrap_or_default(),
            figure.samples.to_string(),
        ]);
    }
    table.into()
}

/// Rounds to about three digits, because the measurements have no higher precision.
pub fn round(value: f64) -> String {
    match value {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 10.0 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_in_milliseconds() {
        let times: Vec<Duration> = (1..=100).rev().map(Duration::from_millis).collect();
        let figure = Measurement::times("x", &times);
        assert_eq!((figure.value, figure.p99, figure.samples), (50.0, Some(99.0), 100));
        assert_eq!(percentile_ms(&[], 99), 0.0);
    }

    #[test]
    fn a_rate_is_a_count_over_a_time() {
        assert_eq!(Measurement::rate("x", 500, Duration::from_millis(250)).value, 2_000.0);
        assert_eq!((round(1234.5), round(12.34), round(0.5)), ("1234".into(), "12.3".into(), "0.50".into()));
    }

    #[test]
    fn a_median_of_two_is_their_mean() {
        assert_eq!((median(vec![3.0, 9.0, 1.0]), median(vec![1.0, 2.0])), (3.0, 1.5));
    }
}
