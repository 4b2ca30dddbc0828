//! `folkmoot demo`: starts three nodes, splits and heals their network, and reports the result.
//!
//! `script` contains the writes, and `checks` contains the expected result. `acts` and `mistake` contain the steps
//! after the network has healed, and `task` follows one task through the partition. `story` runs all of them on real
//! processes, and `report` prints the result.

mod acts;
mod checks;
mod mistake;
mod report;
mod script;
mod story;
mod task;

pub use story::{DemoArgs, demo};
