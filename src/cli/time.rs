//! Times on the command line. The command resolves local times, because the node may be in another time zone.

use folkmoot_core::clock::Millis;
use folkmoot_node::data::past::{Moment, ParseMomentError};
use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::tz::{AmbiguousOffset, TimeZone};

/// Parses a time, and returns it in a form that the API accepts.
pub fn parse(text: &str) -> Result<String, String> {
    if let Some(time) = age(text).or_else(|| epoch_ms(text)) {
        return Ok(time);
    }
    match text.parse::<Moment>() {
        Ok(_) => Ok(text.to_owned()),
        Err(error @ ParseMomentError::EmptyToken) => Err(error.to_string()),
        Err(error) => {
            let zone = user_zone()?;
            let examples = "14:03, yesterday, 'yesterday 14:03', '2026-03-01 14:03'";
            let time = local(text, Timestamp::now(), &zone).ok_or(format!("{error}. Local times are {examples}"))?;
            exact(time, &zone)
        }
    }
}

/// Parses a time of the wall clock, and returns the milliseconds since 1970.
pub fn wall_ms(text: &str) -> Result<u64, String> {
    let now_ms = Timestamp::now().as_millisecond() as u64;
    match parse(text)?.parse() {
        Ok(Moment::Now) => Ok(now_ms),
        Ok(Moment::At(at)) => Ok(at.ms()),
        Ok(Moment::Ago(ms)) => Ok(now_ms.saturating_sub(ms)),
        _ => Err("this option takes only a time such as 14:03, yesterday, -2h or an ISO time".to_owned()),
    }
}

/// No option takes a time in the future, so `2h` and `2h ago` can only mean `-2h`.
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

/// A host without any time zone uses UTC. A zone that the user has named must exist.
fn user_zone() -> Result<TimeZone, String> {
    TimeZone::try_system().or_else(|_| match std::env::var_os("TZ") {
        None => Ok(TimeZone::UTC),
        Some(name) => Err(format!(
            "this host does not know the time zone TZ={}. Correct it, or give a time with an offset, such as \
             2026-03-01T14:03:00+01:00",
            name.display()
        )),
    })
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
    fn a_time_of_the_wall_clock_is_a_date_or_an_age() {
        assert_eq!(wall_ms("2023-11-14T22:13:20Z"), Ok(1_700_000_000_000));
        let hours = wall_ms("-2h").unwrap();
        let seconds = wall_ms("-5s").unwrap();
        assert!((7_195_000..7_200_000).contains(&(seconds - hours)), "{hours} {seconds}");
        assert!(wall_ms("cp-1").unwrap_err().contains("only a time"));
    }

    #[test]
    fn a_time_that_the_change_of_the_clocks_repeats_or_skips_is_refused() {
        let zone = TimeZone::posix("EST5EDT,M3.2.0,M11.1.0").unwrap();
        let error = |text: &str| exact(text.parse().unwrap(), &zone).unwrap_err();
        assert!(error("2026-11-01 01:30").ends_with("2026-11-01T05:30:00Z or 2026-11-01T06:30:00Z"));
        assert!(error("2026-03-08 02:30").contains("does not exist"));
    }
}
