//! Times on the command line. The command resolves local times, because the node may be in another time zone.

use folkmoot_node::data::past::{Moment, typed_time};
use jiff::Timestamp;
use jiff::tz::TimeZone;

/// Parses a time, and returns it in a form that the API accepts.
pub fn parse(text: &str) -> Result<String, String> {
    typed_time::resolve(text, user_zone)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_of_the_wall_clock_is_a_date_or_an_age() {
        assert_eq!(wall_ms("2023-11-14T22:13:20Z"), Ok(1_700_000_000_000));
        let hours = wall_ms("-2h").unwrap();
        let seconds = wall_ms("-5s").unwrap();
        assert!((7_195_000..7_200_000).contains(&(seconds - hours)), "{hours} {seconds}");
        assert!(wall_ms("cp-1").unwrap_err().contains("only a time"));
    }
}
