//! Times as people type them into a command or into the dashboard, such as `14:03`, `yesterday` or `2h ago`. They
//! depend on the user's time zone, which may differ from that of the node.

use folkmoot_core::clock::Millis;
use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, TimeZone};

use super::{Moment, ParseMomentError};

/// Returns the time in a form that parses as a [`Moment`]. Only a local time needs the `zone`.
pub fn resolve(text: &str, zone: impl FnOnce() -> Result<TimeZone, String>) -> Result<String, String> {
    if let Some(time) = age(text).or_else(|| epoch_ms(text)) {
        return Ok(time);
    }
    match text.parse::<Moment>() {
        Ok(_) => Ok(text.to_owned()),
        Err(error @ ParseMomentError::EmptyToken) => Err(error.to_string()),
        Err(error) => {
            let zone = zone()?;
            let examples = "14:03, yesterday, 'yesterday 14:03', '2026-03-01 14:03'";
            let time = local(text, Timestamp::now(), &zone).ok_or(format!("{error}. Local times are {examples}"))?;
            exact(time, &zone)
        }
    }
}

/// The first of these zones that this host knows, as in `Europe/Berlin,+01:00`. A host may have no database of zones.
pub fn first_known_zone(zones: &str) -> Result<TimeZone, String> {
    let known = zones.split(',').find_map(|zone| DateTimeParser::new().parse_time_zone(zone).ok());
    known.ok_or_else(|| format!("this node does not know the time zone `{zones}`: give an offset, such as +01:00"))
}

/// Nothing takes a time in the future, so `2h` and `2h ago` can only mean `-2h`.
fn age(text: &str) -> Option<String> {
    let length = text.strip_suffix(" ago").unwrap_or(text);
    let is_length = length.starts_with(|first: char| first.is_ascii_digit()) && length.parse::<Millis>().is_ok();
    is_length.then(|| format!("-{length}"))
}

/// Reads a number such as `at_ms` of the API. It must have 13 digits, so that seconds do not pass for a day in 1970.
fn epoch_ms(text: &str) -> Option<String> {
    let ms = text.parse().ok().filter(|ms| (1_000_000_000_000..10_000_000_000_000).contains(ms))?;
    Some(format!("{:.3}", Timestamp::from_millisecond(ms).ok()?))
}

/// Refuses a time that daylight saving time repeats or skips. With a wrong guess, a restore would undo an extra hour.
fn exact(time: DateTime, zone: &TimeZone) -> Result<String, String> {
    let (problem, before, after) = match zone.to_ambiguous_timestamp(time).offset() {
        AmbiguousOffset::Unambiguous { offset } => {
            return offset.to_timestamp(time).map(|time| format!("{time:.3}")).map_err(|error| error.to_string());
        }
        AmbiguousOffset::Fold { before, after } => ("happens twice", before, after),
        AmbiguousOffset::Gap { before, after } => ("does not exist", after, before),
    };
    let [earlier, later] = [before, after].map(|offset| offset.to_timestamp(time).unwrap_or_default());
    Err(format!("this time {problem} in your time zone, because the clocks change. Write {earlier} or {later}"))
}

fn local(text: &str, now: Timestamp, zone: &TimeZone) -> Option<DateTime> {
    // The parsers of local times would ignore a zone such as `[Asia/Tokyo]`.
    if text.contains('[') {
        return None;
    }
    let now = zone.to_datetime(now);
    // Without the colon, a year such as 2026 would be read as 20:26.
    let time = |text: &str| {
        let (hour, rest) = text.trim().split_once(':').filter(|_| !text.contains(['+', '-']))?;
        format!("{hour:0>2}:{rest}").parse::<Time>().ok()
    };
    Some(match text.strip_prefix("yesterday") {
        None if text == "today" => now.start_of_day(),
        Some("") => now.yesterday().ok()?,
        Some(rest) => now.date().yesterday().ok()?.to_datetime(time(rest)?),
        None => {
            let today = || Some(now.date().to_datetime(time(text.strip_prefix("today ").unwrap_or(text))?));
            text.parse::<DateTime>().ok().or_else(today)?
        }
    })
}

#[cfg(test)]
mod tests {
    use jiff::tz::offset;

    use super::*;

    #[test]
    fn local_times_use_the_date_and_the_zone_of_the_user() {
        let now = "2026-03-01T23:30:00Z".parse::<Timestamp>().unwrap();
        let zone = TimeZone::fixed(offset(2));
        for (text, utc) in [
            ("1:03", "2026-03-01T23:03"),
            ("today 1:03", "2026-03-01T23:03"),
            ("today", "2026-03-01T22:00"),
            ("yesterday", "2026-02-28T23:30"),
            ("yesterday 14:03", "2026-03-01T12:03"),
            ("2026-01-05 14:03", "2026-01-05T12:03"),
            ("2026-01-05", "2026-01-04T22:00"),
        ] {
            assert_eq!(exact(local(text, now, &zone).unwrap(), &zone), Ok(format!("{utc}:00.000Z")), "{text}");
        }
        for text in ["2026", "25:00", "14:03+05:00", "yesterdays", "2026-01-05T10:00[Asia/Tokyo]"] {
            assert_eq!(local(text, now, &zone), None, "{text}");
        }
    }

    #[test]
    fn a_time_that_the_change_of_the_clocks_repeats_or_skips_is_refused() {
        let zone = TimeZone::posix("EST5EDT,M3.2.0,M11.1.0").unwrap();
        let error = |text: &str| exact(text.parse().unwrap(), &zone).unwrap_err();
        assert!(error("2026-11-01 01:30").ends_with("2026-11-01T05:30:00Z or 2026-11-01T06:30:00Z"));
        assert!(error("2026-03-08 02:30").contains("does not exist"));
    }
}
