//! The errors of a request.

use std::collections::BTreeMap;
use std::fmt;

use folkmoot_contract::ProblemKind;
use serde::Deserialize;
use serde_json::Value;

/// The type of a problem that only has an HTTP status.
const UNTYPED: &str = "about:blank";
const UNKNOWN: &str = ". The write may have been applied. If it had an idempotency key, repeat it with the same key. \
                       Otherwise read before you repeat it";

/// The reason why a request failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The address of the API, the token or the CA file cannot be used. Nothing was sent.
    #[error("{0}")]
    Address(String),
    /// A name cannot be part of a URL. Nothing was sent.
    #[error("{0}")]
    Name(&'static str),
    /// JSON cannot hold a value, such as a number that is NaN, or a condition is empty. Nothing was sent.
    #[error("{0}")]
    Value(String),
    /// No HTTP client could be set up. Nothing was sent.
    #[error("cannot set up an HTTP client: {0}")]
    Setup(String),
    /// No connection was made. Nothing was sent.
    #[error("cannot reach a node at {api}: {cause}")]
    Unreachable {
        /// The address of the node.
        api: String,
        /// What went wrong.
        cause: String,
    },
    /// The certificate of the node was refused, or the user who runs it. Nothing was sent.
    #[error("cannot trust the node at {api}: {cause}")]
    Untrusted {
        /// The address of the node.
        api: String,
        /// What went wrong.
        cause: String,
    },
    /// The request was sent, but no complete answer came back. A write may have been applied.
    #[error("{api} did not answer: {cause}{}", if *is_write { UNKNOWN } else { "" })]
    NoAnswer {
        /// The address of the node.
        api: String,
        /// What went wrong.
        cause: String,
        /// False if the request changes nothing, so that it is safe to repeat.
        is_write: bool,
    },
    /// The node answered with an error. If a write may have been applied, the error message says so.
    #[error("{0}")]
    Refused(Problem),
    /// The answer does not have the expected form.
    #[error("cannot understand the answer of {api}: {cause}. Do the node and this command have the same version?")]
    Answer {
        /// The address of the node.
        api: String,
        /// What went wrong.
        cause: String,
    },
    /// The answer to a read is larger than this client accepts.
    #[error("{0}")]
    TooLarge(String),
}

impl Error {
    /// The HTTP status of a refusal.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Refused(problem) => Some(problem.status),
            _ => None,
        }
    }

    /// The kind of the problem, if the node has refused the request.
    pub fn kind(&self) -> Option<ProblemKind> {
        if let Self::Refused(problem) = self { problem.kind() } else { None }
    }

    /// True if a write may have been applied although no receipt came.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::NoAnswer { .. }) || self.status() == Some(504) || self.is_applied()
    }

    /// True if the request certainly wrote nothing, and may succeed later.
    pub fn may_retry(&self) -> bool {
        matches!(self, Self::Unreachable { .. }) || matches!(self.status(), Some(429 | 503))
    }

    /// True if another node, or a later attempt, may succeed. A write may have been applied.
    pub fn is_temporary(&self) -> bool {
        self.may_retry() || self.is_unknown() || matches!(self.status(), Some(408 | 502))
    }

    /// True if the node has applied all or a part of the request, although it answers with a problem.
    pub(super) fn is_applied(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.applied() == Some(true))
    }

    /// The message without its advice on repeating a write.
    #[doc(hidden)]
    pub fn cause(&self) -> String {
        self.to_string().trim_end_matches(UNKNOWN).to_owned()
    }
}

/// The reason why an operation of a [`Session`](super::Session) failed.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// A node answered with a problem. Nothing was changed.
    #[error("{0}")]
    Refused(Problem),
    /// No node could serve the request. Nothing was changed.
    #[error("{0}")]
    Unavailable(String),
    /// No node that answers has everything that the session has read or written. Nothing was changed. The text is the
    /// answer of one of these nodes.
    #[error(
        "no reachable node has everything that this session has read or written, so nothing was done. Try again \
         later, or call `Session::reset` to continue with older data. A node says: {0}"
    )]
    Behind(String),
    /// The certificate of a node was refused. Nothing was sent.
    #[error("{0}")]
    Untrusted(String),
    /// The request may have been applied, or may be applied later.
    #[error("the request may have been applied, so read the state before you repeat it: {0}")]
    OutcomeUnknown(String),
    /// The write will not be sent. It was not queued, or it had the priority `low` and another write took its place.
    #[error("the write was not sent, because the queue holds at most {writes_max} writes and {bytes_max} bytes")]
    QueueFull {
        /// The limit for the number of queued writes.
        writes_max: usize,
        /// The limit for the size of their bodies.
        bytes_max: usize,
    },
    /// A name, a write, or the answer to a read, is malformed or too large. Nothing was changed.
    #[error("{0}")]
    Invalid(String),
}

impl SessionError {
    /// The kind of the problem, if the node has refused the request.
    pub fn kind(&self) -> Option<ProblemKind> {
        if let Self::Refused(problem) = self { problem.kind() } else { None }
    }

    /// The code of a refusal, such as `not-found`.
    pub fn code(&self) -> Option<&str> {
        if let Self::Refused(problem) = self { problem.code() } else { None }
    }

    /// True if another node, or a later attempt, may succeed.
    pub(super) fn is_temporary(&self) -> bool {
        match self {
            Self::Refused(problem) => matches!(problem.status, 408 | 429 | 500..),
            Self::Unavailable(_) | Self::Untrusted(_) | Self::OutcomeUnknown(_) => true,
            Self::Behind(_) | Self::QueueFull { .. } | Self::Invalid(_) => false,
        }
    }

    pub(super) fn is_full(&self) -> bool {
        matches!(self.kind(), Some(ProblemKind::MemoryFull | ProblemKind::StorageFull))
    }

    /// True if another node may succeed, but this node will not until somebody repairs it.
    pub(super) fn is_lasting(&self) -> bool {
        use ProblemKind::{Fenced, NoEmbeddings, NoHistory, Storage, TooNew};
        let is_broken = matches!(self.kind(), Some(Fenced | NoEmbeddings | NoHistory | Storage | TooNew));
        is_broken || self.is_full() || matches!(self, Self::Untrusted(_))
    }

    pub(super) fn is_stale_ticket(&self) -> bool {
        self.kind() == Some(ProblemKind::StaleTicket)
    }

    /// The refusal of one node that is behind the session.
    pub(super) fn as_behind(&self) -> Option<&Problem> {
        match self {
            Self::Refused(problem) if problem.kind() == Some(ProblemKind::Behind) => Some(problem),
            _ => None,
        }
    }

    /// The message without its advice.
    pub(super) fn cause(self) -> String {
        if let Self::OutcomeUnknown(cause) = self { cause } else { self.to_string() }
    }
}

impl From<Error> for SessionError {
    fn from(error: Error) -> Self {
        match error {
            Error::Refused(it) if it.applied() == Some(false) => Self::Refused(it),
            Error::NoAnswer { api, cause, .. } => Self::OutcomeUnknown(format!("{api} did not answer: {cause}")),
            Error::Refused(_) | Error::Answer { .. } => Self::OutcomeUnknown(error.to_string()),
            Error::Unreachable { .. } => Self::Unavailable(error.to_string()),
            Error::Untrusted { .. } => Self::Untrusted(error.to_string()),
            Error::Address(_) | Error::Name(_) | Error::Value(_) | Error::Setup(_) | Error::TooLarge(_) => {
                Self::Invalid(error.to_string())
            }
        }
    }
}

/// The reason why a node refused a request. The format is problem+json (RFC 9457).
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Problem {
    /// The type, as a URN. See [`Problem::code`].
    #[serde(rename = "type")]
    pub kind: String,
    /// A summary that is the same for all problems of this type.
    pub title: String,
    /// The cause, and what to do next.
    pub detail: String,
    /// The HTTP status.
    pub status: u16,
    /// The other members of the problem, such as the `parameter` that was wrong.
    #[serde(flatten)]
    pub extensions: BTreeMap<String, Value>,
    /// The clock of the answer. A refusal such as `not-found` shows the state too.
    #[serde(skip)]
    pub(super) clock: Option<Box<str>>,
}

impl Problem {
    /// The kind of the problem. `None` if a proxy has answered, or if only a newer version knows this kind.
    pub fn kind(&self) -> Option<ProblemKind> {
        ProblemKind::of_urn(&self.kind)
    }

    /// The end of the type, such as `not-found`. Programs can rely on it. `None` if no node sent this problem.
    pub fn code(&self) -> Option<&str> {
        self.kind.strip_prefix("urn:folkmoot:problem:")
    }

    /// True if the request has changed anything. `None` if the answer does not tell.
    pub(super) fn applied(&self) -> Option<bool> {
        self.extensions.get("applied").and_then(Value::as_bool).or(match self.kind() {
            Some(ProblemKind::NotReplicated) => Some(true),
            Some(ProblemKind::MemoryFull | ProblemKind::NoEmbeddings) => Some(false),
            // A node answers 503 only before it changes anything. The 503 of a proxy has no code, and proves nothing.
            _ => (self.status < 500 || (self.status == 503 && self.code().is_some())).then_some(false),
        })
    }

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
                ..Self::default()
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
