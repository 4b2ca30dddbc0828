//! A timestamp of the history, written as an ISO 8601 time.
//!
//! Several writes can share a millisecond, and a counter orders them. The six digits after the milliseconds hold this
//! counter plus one: `14:03:07.250000002Z` is the second stamp of its millisecond. A time without these digits includes
//! all writes of its millisecond.

use std::fmt;
use std::str::FromStr;

use folkmoot_base::time::HybridTime;
use jiff::Timestamp;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const NS_PER_MS: i128 = 1_000_000;

/// The maximum time that a request may wait for its session's clock, for a lock or for a task.
pub const WAIT_MS_MAX: u64 = 30_000;

/// An ISO 8601 time. Send it back unchanged to select exactly the same state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(into = "String", try_from = "String")]
#[schemars(with = "String")]
pub struct Time(pub HybridTime);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.0.counter().wrapping_add(1);
        let ns = i128::from(self.0.ms()) * NS_PER_MS + i128::from(place);
        let time = Timestamp::from_nanosecond(ns.min(Timestamp::MAX.as_nanosecond())).unwrap_or(Timestamp::MAX);
        if place == 0 { write!(f, "{time:.3}") } else { write!(f, "{time:.9}") }
    }
}

impl FromStr for Time {
    type Err = jiff::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ns = text.parse::<Timestamp>()?.as_nanosecond().max(0);
        let counter = u16::try_from(ns % NS_PER_MS - 1).unwrap_or(u16::MAX);
        Ok(Self(HybridTime(HybridTime::from_ms((ns / NS_PER_MS) as u64).0 + u64::from(counter))))
    }
}

impl From<Time> for String {
    fn from(time: Time) -> Self {
        time.to_string()
    }
}

impl TryFrom<String> for Time {
    type Error = jiff::Error;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stamp_of_a_millisecond_has_its_own_text() {
        let time = |counter: u64| Time(HybridTime(HybridTime::from_ms(1_250).0 + counter));
        for counter in [0, 1, 999, 65_534, 65_535] {
            assert_eq!(time(counter).to_string().parse::<Time>().unwrap(), time(counter));
        }
        assert_eq!(time(1).to_string(), "1970-01-01T00:00:01.250000002Z");
        for whole in ["1970-01-01T02:00:01.25+02:00", "1970-01-01T00:00:01.2509Z"] {
            assert_eq!(whole.parse::<Time>().unwrap(), time(65_535));
        }
        assert!(Time(HybridTime(u64::MAX)).to_string().starts_with("9999"));
    }
}
