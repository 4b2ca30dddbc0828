//! `folkmoot-bench history`: measures the cost of history and checkpoints.
//!
//! `writes` compares a process that keeps history with one that does not. `embedded` measures reads of the past and
//! checkpoints on a node in this process. `command` runs both.

mod command;
mod embedded;
mod writes;

pub use command::{HistoryArgs, history};
pub use embedded::past_ms;

/// The result of a measurement. `command` reports all errors in the same way.
type Measured<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
