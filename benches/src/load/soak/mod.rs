//! `folkmoot-bench soak`. `command` runs the `workload` and the `watches` beside the `faults`. `alerts` compares the
//! alerts of the nodes with these faults. `requests` does the same for the failed requests.

mod alerts;
mod command;
mod faults;
mod requests;
mod watches;
mod workload;

pub use command::{SoakArgs, soak};
