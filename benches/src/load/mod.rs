//! Long runs of three node processes: `folkmoot-bench load` and `folkmoot-bench soak`. `docs/internals/load.md` defines
//! their criteria.
//!
//! | | |
//! |---|---|
//! | `command` | the phases of `load`. Start reading here |
//! | `generator`, `wire` | its requests |
//! | `soak` | `soak`: a light load with faults |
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
mod soak;
mod wire;

pub use command::{LoadArgs, load};
pub use soak::{SoakArgs, soak};
