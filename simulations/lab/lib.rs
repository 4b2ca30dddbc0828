//! Experiments: clusters of real processes on this machine, the simulator, and measurements.
//!
//! | | |
//! |---|---|
//! | `cluster`, `processes` | a local cluster |
//! | `documents` | reads collections and writes batches over HTTP |
//! | `demo` | a partition and how it heals, in 10 s |
//! | `sim` | the deterministic simulator |
//! | `chaos` | the simulator's scenarios on real processes, in network namespaces |
//! | `replay` | a recorded trace of a production cluster |
//! | `bench` | speed of this build on this machine |

pub mod bench;
pub mod chaos;
pub mod cluster;
pub mod demo;
mod documents;
mod processes;
pub mod replay;
pub mod sim;
