//! `folkmoot-bench sustained`: measures long runs. Unlike short turns, they include the flushes, checkpoints and
//! compactions of each system.
//!
//! `command` runs the parts. `compared` has the parts with other systems, and `alone` the others.

mod alone;
mod command;
mod compared;

pub use command::{SustainedArgs, sustained};
pub use compared::{creator, metric};

const CLIENTS: usize = 64;
