//! Lengths of time as a person writes them: `500ms`, `2s`, `1.5m`, `1h` or `7d`. Flags, settings and scenarios all use
//! this parser.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

/// A length of time in milliseconds, which is parsed from text such as `2s`. In a scenario file of the simulator, it
/// can also be a bare number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Millis(pub u64);

impl Millis {
    /// The duration in microseconds. Saturates on overflow.
    pub fn as_us(self) -> u64 {
        self.0.saturating_mul(1_000)
    }
}

const UNITS: [(&str, u64); 5] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000), ("d", 86_400_000)];

impl FromStr for Millis {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is not a time: write a number and a unit, like 500ms, 2s, 1.5m, 1h or 7d");
        let digits = text.find(|c: char| c.is_ascii_alphabetic()).ok_or_else(wrong)?;
        let (number, unit) = text.split_at(digits);
        let (_, ms) = UNITS.iter().find(|(name, _)| *name == unit).ok_or_else(wrong)?;
        let number: f64 = number.trim().parse().map_err(|_| wrong())?;
        if !(0.0..=1e9).contains(&number) {
            return Err(wrong());
        }
        Ok(Self((number * *ms as f64).round() as u64))
    }
}

impl fmt::Display for Millis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            ms if ms > 0 && ms.is_multiple_of(1_000) => write!(f, "{}s", ms / 1_000),
            ms => write!(f, "{ms}ms"),
        }
    }
}

impl Serialize for Millis {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Millis {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a time, like \"2s\"")]
        enum Either {
            Number(u64),
            Text(String),
        }
        match Either::deserialize(deserializer)? {
            Either::Number(ms) => Ok(Self(ms)),
            Either::Text(text) => text.parse().map_err(de::Error::custom),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_number_and_a_unit() {
        let parsed = |text: &str| text.parse::<Millis>().map(|ms| ms.0).ok();
        assert_eq!(["500ms", "2s", "1.5m", "1h"].map(parsed), [500, 2_000, 90_000, 3_600_000].map(Some));
        assert_eq!(parsed("1.5d"), parsed("36h"));
        assert_eq!(["", "2", "s", "2 days", "-1s", "1e300s"].map(parsed), [None; 6]);
        assert_eq!((Millis(2_000).to_string(), Millis(1_500).to_string()), ("2s".into(), "1500ms".into()));
    }

    #[test]
    fn an_error_tells_a_missing_time_from_a_wrong_one() {
        #[derive(Debug, Deserialize)]
        struct Storm {
            #[serde(rename = "every")]
            _every: Millis,
        }
        for (text, cause) in [("", "missing field `every`"), ("every = true", "expected a time, like \"2s\"")] {
            assert_eq!(toml::from_str::<Storm>(text).unwrap_err().message(), cause);
        }
    }
}
