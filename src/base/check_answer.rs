//! The result of one check or one recovery command. It never contains a response body or a command's output.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::named::named;

named! {
    /// The way in which a check or a recovery command ended.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum CheckOutcome {
        /// The check succeeded.
        Passed => "passed",
        /// The HTTP status was not from 200 to 299. `code` has the status.
        BadStatus => "bad_status",
        /// The command failed. `code` has the exit code, unless a signal ended the command.
        Exited => "exited",
        /// The host of the service refused the connection.
        Refused => "refused",
        /// The connection broke, TLS failed, or the response was not HTTP.
        Broken => "broken",
        /// No answer came within the time limit.
        TimedOut => "timed_out",
        /// The name has no address, or the network has no route to the address.
        Unreachable => "unreachable",
        /// The settings of the node do not allow this target.
        Forbidden => "forbidden",
        /// The settings of the node do not define this command.
        UnknownCommand => "unknown_command",
        /// The node could not open a socket or start the command, or its DNS resolver failed.
        NotStarted => "not_started",
        /// The instance sent no heartbeat within its TTL.
        Expired => "expired",
        /// The instance said in its heartbeat that it fails.
        Reported => "reported",
    }
}

/// The result of a check or of a recovery command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "CheckAnswer")]
pub struct Answer {
    /// How the check ended.
    pub outcome: CheckOutcome,
    /// The HTTP status, or the exit code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<i32>,
}

impl CheckOutcome {
    /// True if the check did not run. Such an outcome says nothing about the service.
    pub fn is_blocked(self) -> bool {
        matches!(self, Self::Forbidden | Self::UnknownCommand | Self::NotStarted)
    }

    /// True if no answer came. The cause may be the service, or a network partition.
    pub fn is_silence(self) -> bool {
        matches!(self, Self::TimedOut | Self::Unreachable)
    }

    /// Adds the HTTP status or the exit code.
    pub fn with_code(self, code: i32) -> Answer {
        Answer { outcome: self, code: Some(code) }
    }
}

impl From<CheckOutcome> for Answer {
    fn from(outcome: CheckOutcome) -> Self {
        Self { outcome, code: None }
    }
}

impl fmt::Display for Answer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.outcome, self.code) {
            (CheckOutcome::Passed, _) => f.write_str("passed"),
            (CheckOutcome::BadStatus, Some(code)) => write!(f, "HTTP status {code}"),
            (CheckOutcome::BadStatus, None) => f.write_str("bad HTTP status"),
            (CheckOutcome::Exited, Some(code)) => write!(f, "exit code {code}"),
            (CheckOutcome::Exited, None) => f.write_str("ended by a signal"),
            (CheckOutcome::Refused, _) => f.write_str("connection refused"),
            (CheckOutcome::Broken, _) => f.write_str("no valid response"),
            (CheckOutcome::TimedOut, _) => f.write_str("timed out"),
            (CheckOutcome::Unreachable, _) => f.write_str("no address or no route"),
            (CheckOutcome::Forbidden, _) => f.write_str("target not allowed"),
            (CheckOutcome::UnknownCommand, _) => f.write_str("command not defined"),
            (CheckOutcome::NotStarted, _) => f.write_str("could not start"),
            (CheckOutcome::Expired, _) => f.write_str("no heartbeat"),
            (CheckOutcome::Reported, _) => f.write_str("reported a failure"),
        }
    }
}
