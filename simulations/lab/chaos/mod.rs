//! `folkmoot chaos`: the simulator's scenarios on real processes.
//!
//! | | |
//! |---|---|
//! | [`command`] | the command: it runs a scenario and checks the result |
//! | [`timeline`] | the faults of a scenario as steps in real time |
//! | [`stage`] | the node processes, and the faults that hit them |
//! | [`clients`] | the workload over HTTP, and the answers that clients got |
//! | [`lockers`], [`deciders`] | the workloads `lock` and `decide`, and their oracles |
//! | [`history`] | their requests and answers, for a checker of linearizability |
//! | [`contest`], [`worker`](mod@worker) | worker processes that want the same lock or VM |
//! | [`fence`], [`contest_record`] | the resource that workers write to, and the oracles that check their leases |
//! | [`verdict`] | the oracles that check documents |
//! | [`report`] | the results: text, JSON, the simulator's page |

mod clients;
mod command;
mod contest;
mod contest_record;
mod deciders;
mod fence;
pub mod history;
mod lockers;
mod report;
mod stage;
mod timeline;
mod verdict;
mod worker;

pub use command::{ChaosArgs, chaos};
pub use worker::{WorkerArgs, worker};
