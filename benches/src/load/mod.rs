//! `folkmoot-bench load`: three node processes under a high load, and under an overload.
//! `docs/internals/performance.md` defines the criteria.
//!
//! | | |
//! |---|---|
//! | `command` | the phases. Start reading here |
//! | `generator`, `wire` | the requests |
//! | `nodes` | the processes |
//! | `latency`, `sampler` | measurements, their plots, and the check that they level off |
//! | `ledger` | the check that no acknowledged write is lost |
//! | `report` | the figures and the criteria |

mod command;
mod generator;
mod latency;
mod ledger;
mod nodes;
mod report;
mod sampler;
mod wire;

pub use command::{LoadArgs, load};
