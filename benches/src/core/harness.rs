//! Separates the benchmark cases from their timing, so that `cargo bench` and `folkmoot-bench` share each case.

use std::hint::black_box;
use std::time::{Duration, Instant};

use crate::measurement::Target;

/// A batch repeats its case at most this many times, so that all its inputs fit in memory.
pub const BATCH_LEN_MAX: u64 = 1 << 18;

/// Decides how often a case runs, and reports the result.
pub trait Harness {
    /// The following cases belong to this group.
    fn group(&mut self, name: &'static str);

    /// Measures a case that has its own timer. `run(n)` runs the case `n` times. It returns the elapsed time, excluding
    /// any preparation.
    fn time(&mut self, name: impl Into<String>, target: Target, run: impl FnMut(u64) -> Duration);

    /// Adds a figure that the caller has measured, such as a size or the time of one long run.
    fn value(&mut self, name: impl Into<String>, target: Target, unit: &'static str, value: f64);

    /// Measures a case that can be repeated without preparation. The result is in nanoseconds.
    fn each<T>(&mut self, name: impl Into<String>, target: Target, mut run: impl FnMut() -> T) {
        self.time(name, target, |n| timed(|| (0..n).for_each(|_| drop(black_box(run())))));
    }

    /// Measures a case whose inputs are prepared in advance. `prepare` gets the index of the input in its batch.
    fn over<I, T>(
        &mut self,
        name: impl Into<String>,
        target: Target,
        mut prepare: impl FnMut(u64) -> I,
        mut run: impl FnMut(&mut I) -> T,
    ) {
        self.time(name, target, |n| {
            let mut inputs: Vec<I> = (0..n).map(&mut prepare).collect();
            timed(|| inputs.iter_mut().for_each(|input| drop(black_box(run(input)))))
        });
    }
}

pub fn timed(run: impl FnOnce()) -> Duration {
    let start = Instant::now();
    run();
    start.elapsed()
}
