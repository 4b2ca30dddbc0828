//! The states of a task, and the transitions between them.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ParseError;

/// Where a task is in its life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskState {
    /// The task waits for its first attempt or for a retry.
    Pending,
    /// A worker has claimed the task, but has not reported a start yet.
    Claimed,
    /// A worker has begun the task.
    Running,
    /// The work succeeded.
    Done,
    /// The task failed, and is not retried automatically (a dead letter).
    Failed,
    /// A client withdrew the task.
    Cancelled,
}

impl TaskState {
    /// All variants, in the order of their declaration.
    pub const ALL: [Self; 6] = [Self::Pending, Self::Claimed, Self::Running, Self::Done, Self::Failed, Self::Cancelled];

    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Claimed => "claimed",
            Self::Running => "running",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// True if one decision can change this state into `next`, unless it settles what happened without a quorum.
    pub fn may_become(self, next: Self) -> bool {
        use TaskState::{Cancelled, Claimed, Done, Failed, Pending, Running};
        match (self, next) {
            (Pending, Claimed | Cancelled) => true,
            (Claimed, Running) => true,
            // The task ends or returns to the queue. It returns if the worker gave it back, if the attempt failed, or
            // if the worker was lost.
            (Claimed | Running, Done | Failed | Cancelled | Pending) => true,
            // A user retries the task.
            (Failed | Cancelled, Pending) => true,
            _ => false,
        }
    }

    /// True if the task is done, failed or cancelled.
    pub fn is_finished(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }

    /// True if a worker has the task.
    pub fn is_held(self) -> bool {
        matches!(self, Self::Claimed | Self::Running)
    }
}

impl fmt::Display for TaskState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for TaskState {
    type Err = ParseError;

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let known = Self::ALL.into_iter().find(|state| state.name() == name);
        known.ok_or_else(|| {
            ParseError::new(format!(
                "`{name:.40}` is not a task state: use pending, claimed, running, done, failed or cancelled"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn done_is_final_and_requires_a_claim() {
        for state in TaskState::ALL {
            assert!(!TaskState::Done.may_become(state));
            assert_eq!(TaskState::Cancelled.may_become(state), state == TaskState::Pending);
            assert!(!state.may_become(state), "{state}");
            assert_eq!(state.may_become(TaskState::Done), state.is_held());
            assert_eq!(state.name().parse(), Ok(state));
        }
        assert!("dead".parse::<TaskState>().unwrap_err().to_string().contains("`dead`"));
    }
}
