//! The query parameters and the durations of Consul's API.

use std::time::Duration;

use folkmoot_contract::url::decoded;
use folkmoot_fleet::name::shortened;

use super::refusal::Refusal;

/// A cluster is one datacenter, with Consul's default name.
pub(crate) const DATACENTER: &str = "dc1";
/// The default and the longest wait of a blocking query, as in Consul.
const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);
const UNITS: [(&str, f64); 7] =
    [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3_600.0)];
const NOT_CONSISTENT: &str =
    "Folkmoot answers from this node's copy, and has no leader to confirm it: remove `consistent`";

#[derive(Debug, Default)]
pub(super) struct Query {
    pub index: Option<u64>,
    pub wait: Duration,
    pub tags: Vec<String>,
    pub passing: bool,
}

impl Query {
    /// Like Consul, this ignores unknown parameters. It refuses those that would change Consul's answer.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        let mut query = Self { wait: WAIT_DEFAULT, ..Self::default() };
        for pair in text.split('&') {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let wrong = |advice| Refusal::bad(format!("`{}` is not valid: {advice}", shortened(pair)));
            let [Some(name), Some(value)] = [name, value].map(|text| decoded(text, true)) else {
                return Err(Refusal::bad("a parameter has percent-escapes that are not UTF-8"));
            };
            match name.as_str() {
                "consistent" => return Err(Refusal::unsupported(NOT_CONSISTENT)),
                "passing" => query.passing = flag(&value).ok_or_else(|| wrong("write true or false"))?,
                _ if value.is_empty() => {}
                "index" => query.index = Some(value.parse().map_err(|_| wrong("send the last X-Consul-Index"))?),
                "wait" => {
                    let wait = duration(&value).ok_or_else(|| wrong("write a time such as 30s"))?;
                    query.wait = if wait.is_zero() { WAIT_DEFAULT } else { wait.min(WAIT_MAX) };
                }
                "tag" => query.tags.push(value),
                "dc" if value != DATACENTER => return Err(wrong("the only datacenter is dc1")),
                "token" => return Err(Refusal::bad("URLs end up in logs: send the token as X-Consul-Token")),
                "ns" | "partition" if value == "default" => {}
                "filter" | "node-meta" | "near" | "hash" | "ns" | "partition" | "peer" => {
                    let text = format!("Folkmoot does not support `{name}`: remove it, and select with `tag`");
                    return Err(Refusal::unsupported(text));
                }
                _ => {}
            }
        }
        Ok(query)
    }
}

fn flag(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "" | "1" | "t" | "true" => Some(true),
        "0" | "f" | "false" => Some(false),
        _ => None,
    }
}

/// Parses a duration of Go, such as `1m30s`.
pub(super) fn duration(text: &str) -> Option<Duration> {
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = if text == "0" { "" } else { text };
    let mut seconds = 0.0;
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c| !is_number(c))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        seconds += number.parse::<f64>().ok()? * UNITS.iter().find(|(name, _)| *name == unit)?.1;
        rest = after;
    }
    Duration::try_from_secs_f64(seconds).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_those_of_go() {
        for (text, ms) in [("0", 0), ("0s", 0), ("120000ms", 120_000), ("1m30s", 90_000), ("1.5h", 5_400_000)] {
            assert_eq!(duration(text), Some(Duration::from_millis(ms)), "{text}");
        }
        for text in ["5", "s", "-1s", "1d", "1s5", "1..s", "1e9s", &format!("{}h", "9".repeat(400))] {
            assert_eq!(duration(text), None, "{text}");
        }
    }
}
