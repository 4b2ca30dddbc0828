//! Measures the time of a benchmark case. After a warm-up, the case runs in a few batches, and the result is the
//! median. Each batch is long enough for an accurate measurement.

use std::time::Duration;

use folkmoot_terminal::output::Output;

use super::harness::{BATCH_LEN_MAX, Harness};
use crate::measurement::{Measurement, Target, median};

/// Measures cases one after another, and collects their figures.
#[derive(Debug)]
pub struct Meter {
    /// The number of batches for a repeated case. The figure is the median of their times.
    batches: usize,
    batch_min: Duration,
    output: Output,
    group: &'static str,
    pub figures: Vec<Measurement>,
}

impl Meter {
    pub fn new(quick: bool, output: Output) -> Self {
        let (batches, batch_ms) = if quick { (5, 10) } else { (9, 30) };
        Self { batches, batch_min: Duration::from_millis(batch_ms), output, group: "", figures: Vec::new() }
    }

    fn add(&mut self, figure: Measurement) {
        self.output.say(format!("{}: {}", self.group, figure.name));
        self.figures.push(figure);
    }
}

impl Harness for Meter {
    fn group(&mut self, name: &'static str) {
        self.group = name;
    }

    fn time(&mut self, name: impl Into<String>, target: Target, mut run: impl FnMut(u64) -> Duration) {
        // Double the batch until it takes long enough. This is also the warm-up.
        let mut len = 1;
        while run(len) < self.batch_min && len < BATCH_LEN_MAX {
            len *= 2;
        }
        let times = (0..self.batches).map(|_| run(len).as_nanos() as f64 / len as f64).collect();
        let samples = len * self.batches as u64;
        self.add(Measurement { samples, ..Measurement::once(name, median(times), "ns") }.with_target(target));
    }

    fn value(&mut self, name: impl Into<String>, target: Target, unit: &'static str, value: f64) {
        self.add(Measurement::once(name, value, unit).with_target(target));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_slow_batch_does_not_move_a_figure() {
        let mut meter = Meter::new(true, Output { json: false });
        let mut calls = 0;
        meter.time("x", Target::AtMost(50.0), |n| {
            calls += 1;
            let stall = if calls % 5 == 0 { Duration::from_secs(9) } else { Duration::ZERO };
            Duration::from_nanos(100 * n) + stall
        });
        let figure = &meter.figures[0];
        assert_eq!((figure.value, figure.unit, figure.of_target), (100.0, "ns", Some(2.0)));
    }
}
