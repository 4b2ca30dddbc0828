//! The errors of a request.

use std::fmt;

use serde::Deserialize;

/// The type of a problem that only has an HTTP status.
const UNTYPED: &str = "about:blank";
const UNKNOWN: &str = ". The write may have been applied. If it had an idempotency key, repeat it with the same key. \
                       Otherwise read before you repeat it";

/// The reason why a request failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The address of the API, the token or the CA file cannot be used. Nothing was sent.
    #[error("{0}")]
    Address(String),
    /// A name cannot be part of a URL. Nothing was sent.
    #[error("{0}")]
    Name(&'static str),
    /// No HTTP client could be set up. Nothing was sent.
    #[error("cannot set up an HTTP client: {0}")]
    Setup(String),
    /// No connection was made. Nothing was sent.
    #[error("cannot reach a node at {api}: {cause}")]
    Unreachable { api: String, cause: String },
    /// The certificate of the node was refused. Nothing was sent.
    #[error("cannot trust the node at {api}: {cause}")]
    Untrusted { api: String, cause: String },
    /// The request was sent, but no complete answer came back. A write may have been applied.
    #[error("{api} did not answer: {cause}{}", if *is_write { UNKNOWN } else { "" })]
    NoAnswer { api: String, cause: String, is_write: bool },
    /// The node answered with an error. If a write may have been applied, the error message says so.
    #[error("{0}")]
    Refused(Problem),
    /// The answer does not have the expected form.
    #[error("cannot understand the answer of {api}: {cause}. Do the node and this command have the same version?")]
    Answer { api: String, cause: String },
}

impl Error {
    /// The HTTP status of a refusal.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Refused(problem) => Some(problem.status),
            _ => None,
        }
    }

    /// True if a write may have been applied although no receipt came.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::NoAnswer { .. }) || self.status() == Some(504)
    }

    /// True if the request certainly wrote nothing, and may succeed later.
    pub fn may_retry(&self) -> bool {
        matches!(self, Self::Unreachable { .. }) || matches!(self.status(), Some(429 | 503))
    }
}

/// The reason why a node refused a request. The format is problem+json (RFC 9457).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Problem {
    #[serde(rename = "type")]
    pub kind: String,
    pub title: String,
    pub detail: String,
    pub status: u16,
}

impl Problem {
    /// Parses an error answer. The body may have another format, such as the error page of a proxy. In that case,
    /// `detail` contains the beginning of the body.
    pub fn parse(status: u16, body: &[u8]) -> Self {
        match serde_json::from_slice::<Self>(body) {
            Ok(problem) if !problem.title.is_empty() || !problem.detail.is_empty() => Self { status, ..problem },
            _ => Self {
                kind: UNTYPED.to_owned(),
                title: format!("HTTP {status}"),
                detail: String::from_utf8_lossy(body).chars().take(200).collect(),
                status,
            },
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // For a known kind of problem, the title adds nothing to the detail.
        match (self.kind == UNTYPED, self.detail.is_empty()) {
            (true, false) => write!(f, "{}: {}", self.title, self.detail),
            (false, false) => f.write_str(&self.detail),
            (_, true) => f.write_str(&self.title),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_that_certainly_wrote_nothing_is_retried() {
        let api = String::from("http://x");
        assert!(Error::Unreachable { api: api.clone(), cause: String::new() }.may_retry());
        assert!(!Error::NoAnswer { api, cause: String::new(), is_write: true }.may_retry());
        assert!(!Error::Address(String::new()).may_retry());
    }

    #[test]
    fn an_error_body_that_is_not_a_problem_document_is_quoted() {
        let problem = Problem::parse(502, b"<html>bad gateway");
        assert_eq!(problem.to_string(), "HTTP 502: <html>bad gateway");
        assert_eq!(Problem::parse(500, b"{}").title, "HTTP 500");
    }
}
