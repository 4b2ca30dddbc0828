//! The state and the severity of an alert.

use serde::{Deserialize, Serialize};

use crate::named::named;

named! {
    /// The state of an alert.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
#[schemars(rename = "AlertState")]
    #[serde(rename_all = "snake_case")]
    pub enum State {
        /// The condition has held for long enough.
        #[default]
        Firing => "firing",
        /// The condition holds, but not yet for long enough.
        Pending => "pending",
        /// The alert fired, and its condition has ended.
        Resolved => "resolved",
    }
}

named! {
    /// How urgent an alert is.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum AlertSeverity {
        /// Nobody needs to act.
        Info => "info",
        /// Somebody should look at the problem today.
        #[default]
        Warning => "warning",
        /// Somebody must act now.
        Critical => "critical",
    }
}
