//! The harness: nodes as processes, clusters of them, an HTTP client, the command line, and waiting with a deadline.

mod cluster;
mod command;
pub mod conflict;
mod events;
pub mod faulty;
pub mod files;
mod http;
mod node;
pub mod process;
mod wait;

pub use cluster::{Cluster, DIGESTS_TIMEOUT, JOIN_TIMEOUT};
pub use command::{Ended, Reaped, program, program_at, program_in, program_path, run, run_with_input};
pub use events::Events;
pub use http::{Http, Reply, TIMEOUT as HTTP_TIMEOUT};
pub use node::{Launch, Node, free_port};
pub use wait::{LIMIT, SCRIPT_TIMEOUT, eventually, stays, until};
