//! The commands for experiments on one machine: local clusters, the demo, fault injection and the simulator.
//!
//! | | |
//! |---|---|
//! | `driver`, `processes` | starts node processes, and applies faults to them |
//! | `cluster` | a local cluster, with faults by hand |
//! | `documents` | reads collections and writes batches over HTTP |
//! | `demo` | a partition and how it heals, in 10 s |
//! | `source` | the built-in scenarios, and scenario files |
//! | `sim` | the deterministic simulator |
//! | `chaos` | the simulator's scenarios on real processes, in network namespaces |
//! | `trace` | a recorded trace of a production cluster |

pub mod chaos;
pub mod cluster;
pub mod demo;
pub mod documents;
pub mod driver;
mod percentile;
pub mod processes;
pub mod sim;
mod source;
pub mod trace;

pub use percentile::percentile_ms;
