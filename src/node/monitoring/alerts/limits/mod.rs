//! Warns before the node reaches a hard limit, such as its disk space or its number of watches. `table` names the
//! limits, and `usage` measures them for the alert `limit_near`.

mod table;
mod usage;

pub use table::Limit;
pub(super) use usage::{CachedUsageCounts, LimitGauges, inspect};
pub use usage::{LimitUsage, register_api_limits};
