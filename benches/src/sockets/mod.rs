//! `folkmoot-bench sockets`: measures the delay of WebSocket events, with and without idle and hostile clients.
//!
//! `peer` is a small WebSocket client. `audience` measures the delay. `hostile` has the clients that misbehave.
//! `command` runs them in turn.

mod audience;
mod command;
mod hostile;
mod peer;

pub use command::{SocketsArgs, sockets};

/// The result of a measurement. `command` reports all errors in the same way.
type Measured<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;
