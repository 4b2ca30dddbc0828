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
/// The milliseconds since 1970 have this many digits in base 36, until 2059.
const NAME_MS_DIGITS: usize = 8;

/// The maximum time that a request may wait for its session's clock, for a lock or for a task.
pub const WAIT_MS_MAX: u64 = 30_000;

/// An ISO 8601 time. Send it back unchanged to select exactly the same state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema)]
#[serde(into = "String", try_from = "String")]
#[schemars(with = "String")]
pub struct Time(pub HybridTime);

impl Time {
    /// The short name of the version that was written at this time, such as `vmyjb3k2a7`. It spells the time itself, so
    /// it means the same on every node, also after older writes have arrived.
    pub fn version_name(self) -> String {
        let mut digits = format!("{:0>NAME_MS_DIGITS$}", base36(self.0.ms()));
        if self.0.counter() > 0 {
            digits = format!("{digits}.{}", base36(self.0.counter().into()));
        }
        format!("v{digits}{}", check_digit(&digits))
    }

    /// The inverse of [`Self::version_name`]. The last digit of a name is a checksum, so a name that is mistyped or cut
    /// short gives `None`, and not another time.
    pub fn of_version_name(name: &str) -> Option<Self> {
        let digits = name.strip_prefix('v')?;
        let digits = digits.get(..digits.len().checked_sub(1)?)?;
        let (ms, counter) = digits.split_once('.').unwrap_or((digits, "0"));
        let ms = u64::from_str_radix(ms, 36).ok()?;
        let counter = u16::from_str_radix(counter, 36).ok()?;
        let time = Self(HybridTime(ms.checked_mul(1 << u16::BITS)? | u64::from(counter)));
        (time.version_name() == name).then_some(time)
    }
}

fn base36(number: u64) -> String {
    let higher = if number < 36 { String::new() } else { base36(number / 36) };
    higher.chars().chain(char::from_digit((number % 36) as u32, 36)).collect()
}

/// ISO 7064, MOD 37,36. It notices every single wrong digit.
fn check_digit(digits: &str) -> String {
    let step = |product: u32, digit: u32| ((product + digit + 35) % 36 + 1) * 2 % 37;
    let product = digits.chars().filter_map(|digit| digit.to_digit(36)).fold(36, step);
    base36(u64::from((37 - product) % 36))
}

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
    fn the_name_of_a_version_gives_its_time_unless_it_is_mistyped() {
        let today = HybridTime::from_ms(1_799_000_000_000).0;
        assert_eq!(Time(HybridTime(today)).version_name().len(), 10);
        for time in [0, today, today + 1, today + 65_535, u64::MAX].map(|stamp| Time(HybridTime(stamp))) {
            assert_eq!(Time::of_version_name(&time.version_name()), Some(time));
        }
        let name = Time(HybridTime(today)).version_name();
        for place in 0..name.len() {
            assert_eq!(Time::of_version_name(&name[..place]), None);
            for wrong in ('0'..='9').chain('a'..='z').chain(['é']) {
                let typed = format!("{}{wrong}{}", &name[..place], &name[place + 1..]);
                assert!(typed == name || Time::of_version_name(&typed).is_none(), "{typed}");
            }
        }
    }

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
