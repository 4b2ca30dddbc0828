//! `folkmoot chaos`: runs a scenario on real processes, with the user's command or with the workload of the scenario.
//!
//! | | |
//! |---|---|
//! | [`command`] | the command line |
//! | [`input`] | the parts of a scenario that are refused |
//! | [`run`] | one run, from the first node to the verdicts. Start reading here |
//! | [`timeline`] | the faults of a scenario as steps in real time |
//! | [`stage`] | the nodes: it passes the steps to the driver |
//! | [`program`] | the user's command |
//! | [`observer`] | looks at the nodes during the run |
//! | [`logs`] | the leases and the waiting requests in the logs of the nodes |
//! | [`invariants`], [`expectations`] | the checks that the scenario asks for |
//! | [`overruled`] | counts the writes of the command that lost against concurrent ones |
//! | [`evidence`] | the documents and writes for the story of a failure |
//! | [`clients`] | the workload over HTTP, and the answers that clients got |
//! | [`lockers`], [`deciders`] | the workloads `lock` and `decide`, and their oracles |
//! | [`history`] | their requests and answers, for a checker of linearizability |
//! | [`contest`], [`worker`](mod@worker) | worker processes that want the same lock or VM |
//! | [`fence`], [`contest_record`] | the resource that workers write to, and the oracles that check their leases |
//! | [`verdict`] | the oracles that check the documents of the workload |
//! | [`report`] | the results: text, JSON, JUnit XML, the simulator's page |

mod clients;
mod command;
mod contest;
mod contest_record;
mod deciders;
mod evidence;
mod expectations;
mod fence;
pub mod history;
mod input;
mod invariants;
mod lockers;
mod logs;
mod observer;
mod overruled;
mod program;
mod report;
mod run;
mod stage;
mod timeline;
mod verdict;
mod worker;

pub use command::{ChaosArgs, chaos};
pub use program::NODE_VARIABLE;
pub use worker::{WorkerArgs, worker};
