//! Measures the speed and the memory use of the core in this process.
//!
//! A case runs in a `harness`: criterion for `cargo bench`, or `meter` for the tables and plots. `fixture` builds
//! states and replicas of a given size. The other files contain the cases. `sized` runs some of them at any size.

mod audit;
mod codec;
mod conflicts;
mod disk;
mod documents;
mod fixture;
mod harness;
mod meeting;
mod meter;
mod ops;
mod sized;

use folkmoot_terminal::output::Output;
pub use harness::{BATCH_LEN_MAX, Harness};
use meter::Meter;
pub use sized::{CellCosts, cell_costs, field_read_ns};

use crate::measurement::Measurement;

/// Measures the operations that each read, write or message needs.
pub fn hot_paths(harness: &mut impl Harness) {
    group(harness, "clock", codec::clocks);
    group(harness, "codec", codec::ops);
    group(harness, "ops", ops::measure);
    group(harness, "reads", documents::reads);
    group(harness, "conflicts", conflicts::resolvers);
    group(harness, "merge", conflicts::merges);
    group(harness, "writes", documents::writes);
}

pub fn measure(quick: bool, output: Output) -> Vec<Measurement> {
    let mut meter = Meter::new(quick, output);
    // This group must be first, because it measures how much the process grows. After other groups, the process would
    // reuse the memory that they freed.
    group(&mut meter, "memory", documents::memory);
    hot_paths(&mut meter);
    group(&mut meter, "partition", meeting::conflicts);
    group(&mut meter, "catchup", meeting::catch_up);
    group(&mut meter, "audit", audit::measure);
    group(&mut meter, "advisor", conflicts::advice);
    group(&mut meter, "disk", disk::measure);
    meter.figures
}

/// Each group builds its own fixtures, and drops them at its end.
fn group<H: Harness>(harness: &mut H, name: &'static str, cases: fn(&mut H)) {
    harness.group(name);
    cases(harness);
}
