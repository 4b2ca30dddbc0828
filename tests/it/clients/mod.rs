//! The clients in Rust, Python and TypeScript.

pub mod causal;
mod closing;
pub mod conformance;
pub mod errors;
pub mod handles;
mod handles_at_a_stop;
pub mod proxy;
pub mod python;
pub mod repeats;
pub mod shared;
mod shared_creations;
pub mod timed;
pub mod two_agents;
mod unnamed;
pub mod updates;
pub mod waits;
