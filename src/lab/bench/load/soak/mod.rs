//! `folkmoot bench soak`. `command` runs the `workload` and the `watches` beside the `faults`. `alerts` compares the
//! alerts of the nodes with these faults.

mod alerts;
mod command;
mod faults;
mod watches;
mod workload;

pub use command::{SoakArgs, soak};
