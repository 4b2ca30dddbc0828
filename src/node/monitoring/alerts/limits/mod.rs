//! The hard limits that fill up. `table` names them, and `usage` measures them for the alert `limit_near`.

mod table;
mod usage;

pub use table::Limit;
pub(super) use usage::{Counts, Gauges, inspect};
pub use usage::{Usage, watch_limits};
