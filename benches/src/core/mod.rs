//! Measures the speed and the memory use of the core in this process.
//!
//! `meter` takes the measurements. `fixture` builds states and replicas of a given size. The other files contain the
//! benchmark cases. `sized` runs some of them with a state of any size.

mod audit;
mod codec;
mod conflicts;
mod disk;
mod documents;
mod fixture;
mod meeting;
mod meter;
mod ops;
mod sized;

use folkmoot_terminal::output::Output;
use meter::Meter;
pub use sized::{CellCosts, cell_costs, field_read_ns};

use crate::figure::Figure;

type Measure = fn(&mut Meter);

/// Each group builds its own fixtures, and drops them at its end.
const GROUPS: [(&str, Measure); 12] = [
    // This group must be first, because it measures how much the process grows. After other groups, the process would
    // reuse the memory that they freed.
    ("memory", documents::memory),
    ("clock", codec::clocks),
    ("codec", codec::ops),
    ("ops", ops::measure),
    ("reads", documents::reads),
    ("conflicts", conflicts::resolvers),
    ("merge", conflicts::merges),
    ("writes", documents::writes),
    ("catchup", meeting::catch_up),
    ("audit", audit::measure),
    ("advisor", conflicts::advice),
    ("disk", disk::measure),
];

pub fn measure(quick: bool, output: Output) -> Vec<Figure> {
    let mut meter = Meter::new(quick, output);
    for (group, measure) in GROUPS {
        meter.group = group;
        measure(&mut meter);
    }
    meter.figures
}
