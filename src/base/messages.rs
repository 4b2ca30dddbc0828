//! The priority and the lifetime of a message.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The longest time to live: 30 days.
pub const TTL_MS_MAX: u64 = 30 * 86_400_000;

/// A receiver gets waiting messages of a higher priority first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "MessagePriority")]
#[serde(rename_all = "lowercase")]
pub enum Priority {
    /// Delivered after all others.
    Low,
    /// The default.
    #[default]
    Normal,
    /// Delivered before normal messages.
    High,
    /// Delivered first.
    Urgent,
}

impl Priority {
    /// All levels, the lowest first.
    pub const ALL: [Self; 4] = [Self::Low, Self::Normal, Self::High, Self::Urgent];

    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        ["low", "normal", "high", "urgent"][self as usize]
    }

    /// The priority with which an item of knowledge is sent.
    pub fn of_urgency(urgency: i64) -> Self {
        match urgency {
            ..0 => Self::Low,
            0 => Self::Normal,
            1 => Self::High,
            2.. => Self::Urgent,
        }
    }
}

impl fmt::Display for Priority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Priority {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::ALL.into_iter().find(|priority| priority.name() == text).ok_or("choose low, normal, high or urgent")
    }
}
