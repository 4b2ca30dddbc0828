//! Times on the command line. The command resolves local times, because the node may be in another time zone.

use jiff::Timestamp;
use jiff::civil::{DateTime, Time};
use jiff::tz::TimeZone;

use crate::node::past::{Moment, ParseMomentError};

/// Parses a time, and returns it in a form that the API accepts.
pub fn parse(text: &str) -> Result<String, String> {
    match text.parse::<Moment>() {
        Ok(_) => Ok(text.to_owned()),
        Err(error @ ParseMomentError::EmptyToken) => Err(error.to_string()),
        Err(error) => local(text, Timestamp::now(), &TimeZone::system())
            .ok_or_else(|| format!("{error}. Local times are 14:03, yesterday, 'yesterday 14:03', '2026-03-01 14:03'")),
    }
}

fn local(text: &str, now: Timestamp, zone: &TimeZone) -> Option<String> {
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
    let civil = match text.strip_prefix("yesterday") {
        Some("") => now.yesterday().ok()?,
        Some(rest) => now.date().yesterday().ok()?.to_datetime(time(rest)?),
        None => {
            let today = || Some(now.date().to_datetime(time(text.strip_prefix("today ").unwrap_or(text))?));
            text.parse::<DateTime>().ok().or_else(today)?
        }
    };
    Some(format!("{:.3}", zone.to_timestamp(civil).ok()?))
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
            ("yesterday", "2026-02-28T23:30"),
            ("yesterday 14:03", "2026-03-01T12:03"),
            ("2026-01-05 14:03", "2026-01-05T12:03"),
            ("2026-01-05", "2026-01-04T22:00"),
        ] {
            assert_eq!(local(text, now, &zone), Some(format!("{utc}:00.000Z")), "{text}");
        }
        for text in ["2026", "25:00", "14:03+05:00", "yesterdays", "2026-01-05T10:00[Asia/Tokyo]"] {
            assert_eq!(local(text, now, &zone), None, "{text}");
        }
    }
}
