//! `folkmoot-bench trial`: a fleet of real nodes does its work for an hour, with faults.
//!
//! | | |
//! |---|---|
//! | `command` | the arguments, the start and the end |
//! | `round` | the order of faults, load and checks. Start reading here |
//! | `fault` | the roles of the hosts, and the fault of each round |
//! | `network`, `fleet` | the router that the driver of faults uses, and the jobs of the hosts |
//! | `writes`, `merges`, `vms`, `tasks`, `discovery` | one kind of load each, with its oracle |
//! | `causal`, `history` | the clients that check causal order, and its rules |
//! | `alerts` | the oracle that finds the cause of each alert |
//! | `journal`, `samples`, `machine`, `report` | events and violations, the costs of nodes, the load, and the page |
//!
//! Everything runs in one task. After the start, no error ends the trial: it becomes a violation in the journal.

mod alerts;
mod causal;
mod command;
mod discovery;
mod fault;
mod fleet;
mod history;
mod journal;
mod machine;
mod merges;
mod network;
mod report;
mod round;
mod samples;
mod tasks;
mod vms;
mod writes;

pub use command::{TrialArgs, trial};
