//! `cargo bench`: times the hot paths of the core with criterion. The cases are in `src/core`.

use std::time::Duration;

use criterion::Criterion;
use folkmoot_bench::{BATCH_LEN_MAX, Harness, Target, allocator, hot_paths};

struct CriterionHarness {
    criterion: Criterion,
    group: &'static str,
}

impl Harness for CriterionHarness {
    fn group(&mut self, name: &'static str) {
        self.group = name;
    }

    fn time(&mut self, name: impl Into<String>, _: Target, mut run: impl FnMut(u64) -> Duration) {
        let mut in_batches =
            |n: u64| (0..n).step_by(BATCH_LEN_MAX as usize).map(|done| run(BATCH_LEN_MAX.min(n - done))).sum();
        let mut group = self.criterion.benchmark_group(self.group);
        group.bench_function(name.into(), |bencher| bencher.iter_custom(&mut in_batches));
    }

    /// Criterion reports only times.
    fn value(&mut self, _: impl Into<String>, _: Target, _: &'static str, _: f64) {}
}

fn main() {
    allocator::configure();
    // The state grows while a case writes to it, so the times are shorter than criterion's defaults.
    let criterion = Criterion::default()
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_secs(1))
        .configure_from_args();
    let mut harness = CriterionHarness { criterion, group: "" };
    hot_paths(&mut harness);
    harness.criterion.final_summary();
}
