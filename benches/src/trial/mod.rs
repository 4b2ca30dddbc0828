//! `folkmoot-bench trial`: a fleet of real nodes does its work for an hour, with faults.
//!
//! | | |
//! |---|---|
//! | `command` | the arguments, the start and the end |
//! | `round` | the order of faults, load and checks. Start reading here |
//! | `fault` | the roles of the hosts, and the fault of each round |
//! | `network`, `fleet` | the router that the driver of faults uses, and the jobs of the hosts |
//! | `writes`, `merges`, `vms`, `tasks`, `discovery` | one kind of load each, with its oracle |
//! | `fit`, `locks` | the same for tasks that need resources, and for writes under a lock |
//! | `offline`, `held`, `reports` | offline and ordinary tasks that finish in a partition, and the oracle of both |
//! | `stand_in` | the scripts that run in place of VMs and tasks |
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
mod fit;
mod fleet;
mod held;
mod history;
mod journal;
mod locks;
mod machine;
mod merges;
mod network;
mod offline;
mod report;
mod reports;
mod round;
mod samples;
mod stand_in;
mod tasks;
mod vms;
mod writes;

pub use command::{TrialArgs, trial};
