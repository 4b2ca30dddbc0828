//! The policy for a node's requests to outside services: the embeddings endpoint, the webhook and S3.
//!
//! It says how long a request may take, whose fault a [`Failure`] is, and how long to pause before the next attempt.
//! Each caller has its own loop, because only the caller knows what to send next, and when to give up.

use std::error::Error;
use std::time::Duration;

use jiff::Timestamp;
use jiff::fmt::rfc2822::DateTimeParser;
use reqwest::header::{DATE, HeaderMap, RETRY_AFTER};
use reqwest::{Response, StatusCode};

/// The time to open a connection.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for a small request and its answer. A long transfer may be silent for this long.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The first pause. Each further failure doubles it.
pub(crate) const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The longest pause, unless the service asks for more. So a node notices a recovery within this time.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A wrong `Retry-After`, or one for a daily quota that somebody then raises, must not stop the work for hours.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(300);

/// What has to change before a failed request can succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Blame {
    /// The service is down, overloaded or limits the rate. The same request can succeed later.
    Service,
    /// The address or the credentials are wrong, so every request fails, whatever it contains.
    Settings,
    /// The service refuses what this request contains. Other requests can succeed.
    Request,
}

impl Blame {
    /// For a status other than 2xx.
    pub fn of(status: StatusCode) -> Self {
        match status.as_u16() {
            408 | 425 | 429 | 500.. => Self::Service,
            400 | 413 | 422 => Self::Request,
            _ => Self::Settings,
        }
    }
}

/// A failed attempt. The cause contains neither the URL nor the body of the answer, because both can hold secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub cause: String,
    pub blame: Blame,
    /// The pause that the service has asked for.
    pub retry_after: Option<Duration>,
    /// `None` if there was no answer.
    pub status: Option<StatusCode>,
}

impl Failure {
    /// The service gave no answer, or one that makes no sense.
    pub fn of_service(cause: impl Into<String>) -> Self {
        Self { cause: cause.into(), blame: Blame::Service, retry_after: None, status: None }
    }

    /// For an answer with a status other than 2xx.
    pub fn of_response(response: &Response, cause: String) -> Self {
        let status = response.status();
        Self { cause, blame: Blame::of(status), retry_after: retry_after(response.headers()), status: Some(status) }
    }

    /// Some servers answer 500 to a request that they can never handle, as llama.cpp does to a long text. Such a
    /// request is repeated like any other, but must not hold up the later ones for ever.
    pub fn may_be_about_request(&self) -> bool {
        let is_unexplained = self.status == Some(StatusCode::INTERNAL_SERVER_ERROR) && self.retry_after.is_none();
        self.blame == Blame::Request || is_unexplained
    }
}

impl From<reqwest::Error> for Failure {
    fn from(error: reqwest::Error) -> Self {
        let error = error.without_url();
        let causes = std::iter::successors(Some(&error as &dyn Error), |cause| (*cause).source());
        Self::of_service(causes.last().map(ToString::to_string).unwrap_or_default())
    }
}

/// The pause that an answer asks for, in seconds or as a date (RFC 9110, section 10.2.3).
pub(crate) fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = |name| headers.get(name)?.to_str().ok();
    let date = |name| DateTimeParser::new().parse_timestamp(text(name)?).ok();
    let seconds = match text(RETRY_AFTER)?.trim().parse::<f64>() {
        Ok(seconds) => seconds,
        // The date is on the service's clock, which may differ from ours.
        Err(_) => date(RETRY_AFTER)?.duration_since(date(DATE).unwrap_or_else(Timestamp::now)).as_secs_f64(),
    };
    (seconds > 0.0).then(|| Duration::from_secs_f64(seconds.min(RETRY_AFTER_MAX.as_secs_f64())))
}

/// Exponential backoff with jitter, for one series of failures. Start a new one after a success.
#[derive(Debug, Default)]
pub(crate) struct Backoff {
    failures: u32,
}

impl Backoff {
    /// Counts a failure, and returns the pause before the next attempt, which is never shorter than `retry_after`.
    pub fn next_pause(&mut self, retry_after: Option<Duration>) -> Duration {
        let longest = PAUSE_MIN.saturating_mul(2_u32.saturating_pow(self.failures)).min(PAUSE_MAX);
        self.failures = self.failures.saturating_add(1);
        // The nodes of a cluster fail at the same moment, and should not all come back at the same moment.
        let own = rand::random_range(longest / 2..=longest);
        let asked = retry_after.map(|asked| asked + rand::random_range(Duration::ZERO..=PAUSE_MIN));
        own.max(asked.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_read_as_seconds_or_a_date_and_is_bounded() {
        for (value, seconds) in [
            ("7", Some(7.0)),
            ("1.5", Some(1.5)),
            ("86400", Some(300.0)),
            ("1e999", Some(300.0)),
            ("Sun, 06 Nov 1994 08:50:07 GMT", Some(30.0)),
            ("Sun, 06 Nov 1994 08:49:00 GMT", None),
            ("-1", None),
            ("NaN", None),
            ("soon", None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(DATE, "Sun, 06 Nov 1994 08:49:37 GMT".parse().unwrap());
            headers.insert(RETRY_AFTER, value.parse().unwrap());
            assert_eq!(retry_after(&headers), seconds.map(Duration::from_secs_f64), "{value}");
        }
    }

    #[test]
    fn pauses_grow_to_the_cap_and_last_as_long_as_the_service_asks() {
        let mut backoff = Backoff::default();
        let pauses: Vec<Duration> = (0..100).map(|_| backoff.next_pause(None)).collect();
        assert!(pauses[0] <= PAUSE_MIN && pauses[..5].is_sorted());
        assert!(pauses[5..].iter().all(|pause| (PAUSE_MAX / 2..=PAUSE_MAX).contains(pause)));
        assert!(backoff.next_pause(Some(6 * PAUSE_MAX)) >= 6 * PAUSE_MAX);
    }
}
