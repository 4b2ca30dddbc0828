//! Experiments: clusters of real processes on this machine, and the simulator.
//!
//! | | |
//! |---|---|
//! | `cluster`, `processes` | a local cluster |
//! | `documents` | reads collections and writes batches over HTTP |
//! | `demo` | a partition and how it heals, in 10 s |
//! | `sim` | the deterministic simulator |
//! | `chaos` | the simulator's scenarios on real processes, in network namespaces |
//! | `replay` | a recorded trace of a production cluster |
//! | `trial` | an hour of a large fleet, with the trace and with faults |
//! | `page`, `plot` | results as Markdown and SVG |

pub mod chaos;
pub mod cluster;
pub mod demo;
pub mod documents;
pub mod page;
mod percentile;
pub mod plot;
pub mod processes;
pub mod replay;
pub mod sim;
mod trial;

pub use percentile::percentile_ms;
