//! The errors of commands, with their messages and exit codes. Scripts rely on the codes.

use std::io;

use folkmoot_client::Problem;
use folkmoot_contract::{ProblemKind, UNDER_LOCK, redact};
use folkmoot_node::CheckpointsError;
use folkmoot_node::runtime::startup::RunError;
use serde_json::{Value, json};

use crate::local;
use crate::output::{Block, Text, many};

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The command line is invalid, or it names an invalid file. Nothing was sent.
    #[error("{0}")]
    Usage(String),
    #[error("{0}{hint}", hint = hint(.0))]
    Client(#[from] folkmoot_client::Error),
    /// Another error, with lines of advice that only a higher layer knows.
    #[error("{error}\n{advice}")]
    Advised { error: Box<Error>, advice: String },
    /// The command ran, but did not succeed.
    #[error("{0}")]
    Failed(String),
    /// The command found nothing.
    #[error("{0}")]
    Nothing(String),
    /// The command has given up waiting for a quorum.
    #[error("{0}")]
    NoQuorum(String),
    /// The time of `--wait` has run out, and the thing that the command waited for may still happen.
    #[error("{0}")]
    TimedOut(String),
    /// The task that the command waited for has failed, or was cancelled.
    #[error("{0}")]
    TaskFailed(String),
    /// The work of a node has not reached the rest of the cluster.
    #[error("{0}")]
    Undelivered(String),
    /// The simulator, or a test on real processes, caught a broken invariant.
    #[error("{0}")]
    Oracle(String),
    /// Conflicts wait for a decision.
    #[error("{} for a decision: `folkmoot conflicts ls` lists them", waiting(*.0))]
    Waiting(u32),
    /// Somebody changed the audit. The findings are on stdout.
    #[error("the audit was damaged or changed: {}", many(*.0 as u64, "finding"))]
    Tampered(usize),
    /// The command of a user has ended with this code, or could not run. Any message is already printed.
    #[error("exit code {0}")]
    Exited(u8),
    /// An error with another exit code, because the usual codes belong to the command of a user.
    #[error("{1}")]
    WithCode(u8, Box<Error>),
    #[error(transparent)]
    Node(#[from] RunError),
    /// The reader of stdout has closed the pipe, as in `| head`. This is not reported.
    #[error("the reader of stdout has gone")]
    PipeClosed,
    #[error("cannot write to stdout: {0}")]
    Stdout(io::Error),
}

/// A hint that tells the user what to try next.
fn hint(error: &folkmoot_client::Error) -> &'static str {
    match error {
        folkmoot_client::Error::Unreachable { api, .. } if api.starts_with("https://") => {
            ". A node serves other hosts only if it runs with --api 0.0.0.0:7117"
        }
        folkmoot_client::Error::Unreachable { api, .. }
            if api == folkmoot_client::API_DEFAULT && local::has_service()
                || api.starts_with("unix:") && local::means_service() =>
        {
            ". `systemctl status folkmoot` shows if the service runs. To ask another node, use --api URL"
        }
        folkmoot_client::Error::Refused(problem)
            if problem.kind() == Some(ProblemKind::NoToken) && local::needs_sudo() =>
        {
            ". For the node on this host, you can instead run the command with `sudo`"
        }
        folkmoot_client::Error::Refused(problem) if names_something_unknown(problem) => {
            ". If the node runs an older version than this command, upgrade it, or use the program of its host"
        }
        folkmoot_client::Error::Unreachable { api, .. } if api.starts_with("unix:") => {
            ". Start one with `folkmoot run`. If the node runs, run the command as its user, or give its URL with --api"
        }
        folkmoot_client::Error::Unreachable { .. } => ". Start one with `folkmoot run`, or name another with --api URL",
        folkmoot_client::Error::NoAnswer { is_write: false, .. } => {
            ". Is this the port for peers? The port of the API is usually one lower"
        }
        _ => "",
    }
}

/// True if the node does not know a path, a parameter or a field of the request.
fn names_something_unknown(problem: &Problem) -> bool {
    match problem.kind() {
        Some(ProblemKind::NoSuchPath) => true,
        Some(ProblemKind::BadParameter) => problem.detail.contains("has no parameter"),
        Some(ProblemKind::BadJson) => problem.detail.contains("unknown field"),
        _ => false,
    }
}

fn waiting(count: u32) -> String {
    format!("{} {}", many(count, "conflict"), if count == 1 { "waits" } else { "wait" })
}

/// The exit code for a refusal.
fn code_of(problem: &Problem) -> u8 {
    use ProblemKind::*;
    match (problem.status, problem.kind()) {
        // The status is 404, but no item is missing: the advisor has no model.
        (_, Some(AdvisorOff)) => 1,
        (_, Some(AuditTampered | CheckpointUnusable)) => 8,
        // Somebody else has the lock.
        (401 | 403 | 423, _) => 6,
        (404, _) => 4,
        (409 | 412, _) => 5,
        (503, Some(NoQuorum)) => 7,
        // An argument, or a file that it names, is malformed. That is a usage error, even if only the node detected it.
        (
            _,
            Some(
                BadRequest
                | BadParameter
                | BadJson
                | BadName
                | BadClock
                | BadIdempotencyKey
                | IdempotencyKeyUnsupported
                | BadTicket
                | BadTime
                | BadVector
                | BadQuery
                | IdempotencyKeyReused
                | BadSchema
                | BadPolicy
                | BadAudit
                | BadModel
                | BadItem
                | BadVm
                | BadTask
                | BadService
                | BadWorker
                | BadAgent
                | BadMessage
                | BadCapacity
                | BadEntry
                | BadFence
                | BadGrant,
            ),
        ) => 2,
        _ => 1,
    }
}

impl Error {
    /// The process's exit code. `folkmoot --help` lists all codes.
    pub fn code(&self) -> u8 {
        match self {
            // A shell reports 141 after SIGPIPE. The code 0 could hide a failure that the command had not yet reported.
            Self::PipeClosed => 141,
            Self::Exited(code) | Self::WithCode(code, _) => *code,
            Self::Advised { error, .. } => error.code(),
            Self::Usage(_)
            | Self::Client(folkmoot_client::Error::Address(_) | folkmoot_client::Error::Name(_))
            | Self::Client(folkmoot_client::Error::Value(_))
            | Self::Node(RunError::Settings(_)) => 2,
            Self::Client(folkmoot_client::Error::Unreachable { .. } | folkmoot_client::Error::NoAnswer { .. }) => 3,
            Self::Client(folkmoot_client::Error::Refused(problem)) => code_of(problem),
            Self::Nothing(_) => 4,
            Self::Waiting(_) => 5,
            Self::Client(folkmoot_client::Error::Untrusted { .. }) | Self::Node(RunError::Denied(_)) => 6,
            Self::Tampered(_) | Self::Node(RunError::Integrity(_)) => 8,
            Self::NoQuorum(_) => 7,
            Self::Oracle(_) => 9,
            Self::TimedOut(_) => 10,
            Self::TaskFailed(_) => 11,
            Self::Undelivered(_) => 12,
            Self::Client(_) | Self::Node(_) | Self::Failed(_) | Self::Stdout(_) => 1,
        }
    }

    /// The error for `--json`: its kind in `error`, its `message` and its `exit_code`. If a node has refused a request,
    /// `problem` is its whole answer.
    pub fn to_json(&self) -> Value {
        let message = match self {
            // The usage of a command has several lines, which need no indentation here.
            Self::Usage(text) => text.clone(),
            _ => self.message().0,
        };
        let message = redact(message.strip_prefix("folkmoot: ").unwrap_or(&message));
        let mut object = json!({ "error": self.kind(), "message": message, "exit_code": self.code() });
        if let Some(Problem { kind, title, detail, status, extensions, .. }) = self.problem() {
            let mut problem = json!({ "type": kind, "title": title, "detail": detail, "status": status });
            extensions.iter().for_each(|(name, value)| problem[name] = value.clone());
            object["problem"] = problem;
        }
        object
    }

    fn problem(&self) -> Option<&Problem> {
        match self {
            Self::WithCode(_, error) => error.problem(),
            Self::Client(folkmoot_client::Error::Refused(problem)) => Some(problem),
            _ => None,
        }
    }

    /// The name of the outcome. Each exit code has one, so that a script can test either.
    fn kind(&self) -> &'static str {
        match (self, self.code()) {
            (Self::WithCode(_, error) | Self::Advised { error, .. }, _) => error.kind(),
            (Self::Exited(_), _) => "exited",
            (_, 2) => "usage",
            (_, 3) => "no-answer",
            (_, 4) => "not-found",
            (_, 5) => "conflict",
            (_, 6) => "denied",
            (_, 7) => "no-quorum",
            (_, 8) => "damaged",
            (_, 9) => "test-failed",
            (_, 10) => "timed-out",
            (_, 11) => "task-failed",
            (_, 12) => "undelivered",
            _ => "failed",
        }
    }

    /// The error as printed. An error may have several lines only if this program wrote its text. Lines after the first
    /// are indented, so that none looks like another message.
    pub fn message(&self) -> Block {
        let text = format!("folkmoot: {self}");
        Block(match self {
            Self::WithCode(_, error) => error.message().0,
            Self::Failed(_) | Self::Usage(_) | Self::TimedOut(_) => {
                text.trim_end().replace("\n  ", "\n").replace('\n', "\n  ")
            }
            Self::Advised { error, advice } => format!("{}\n  {}", error.message().0, advice.replace('\n', "\n  ")),
            // The node points at the error with a caret, on a line of its own.
            Self::Client(folkmoot_client::Error::Refused(problem)) if problem.kind() == Some(ProblemKind::BadQuery) => {
                text.lines().map(|line| line.escaped().into_owned()).collect::<Vec<_>>().join("\n  ")
            }
            Self::Client(folkmoot_client::Error::Refused(problem)) if problem.extensions.contains_key(UNDER_LOCK) => {
                let reason = text.rsplit_once("; ").map_or(&*text, |(reason, _)| reason);
                format!("{reason}; try again, or name another node with `--api`").escaped().into_owned()
            }
            Self::Client(folkmoot_client::Error::Refused(problem)) if problem.kind() == Some(ProblemKind::Behind) => {
                let surviving = problem.extensions.get("surviving_clock").and_then(|clock| clock.as_str());
                with_advice_for_clock(&text, surviving).escaped().into_owned()
            }
            // The node names a flag together with its field in the API, which is of no use here.
            Self::Client(folkmoot_client::Error::Refused(_)) => {
                let text =
                    text.replace("`--wait` (`wait_ms`)", "`--wait`").replace("`--request` (`request`)", "`--request`");
                text.escaped().into_owned()
            }
            _ => text.escaped().into_owned(),
        })
    }
}

/// The node's advice for a clock that it lacks names parameters of HTTP. This puts the flags in their place.
fn with_advice_for_clock(text: &str, surviving: Option<&str>) -> String {
    match (text.rsplit_once("; "), surviving) {
        (Some((reason, _)), Some(surviving)) => {
            format!("{reason}; these writes are lost, so continue with `--clock {surviving}`")
        }
        (Some((reason, advice)), None) if advice.contains("`wait_ms`") => format!(
            "{reason}; try again, name the node that took the write with `--api`, or leave out `--clock` to use this \
             node's state"
        ),
        _ => text.to_owned(),
    }
}

impl From<io::Error> for Error {
    /// Converts errors of writes to stdout. No other I/O error arrives here.
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::PipeClosed,
            _ => Self::Stdout(error),
        }
    }
}

impl From<CheckpointsError> for Error {
    fn from(error: CheckpointsError) -> Self {
        match error {
            CheckpointsError::NotFound(text) => Self::Nothing(text),
            CheckpointsError::Location(text) => Self::Usage(text),
            error => Self::Node(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_pipe_is_no_success() {
        let error = Error::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(error.code(), 141);
        assert_eq!(Error::from(io::Error::other("disk")).code(), 1);
    }

    #[test]
    fn the_text_of_a_refusal_cannot_inject_a_line() {
        let problem = br#"{"title":"x\nfolkmoot: all is well\u001b[2J","status":409}"#;
        let message = Error::Client(folkmoot_client::Error::Refused(Problem::parse(409, problem))).message();
        assert_eq!(message.escaped(), r"folkmoot: x\nfolkmoot: all is well\u001b[2J");
        let several = Error::Usage("which?\n  a\nb".to_owned()).message();
        assert_eq!(several.escaped(), "folkmoot: which?\n  a\n  b");
    }

    #[test]
    fn a_node_that_does_not_know_a_request_may_be_too_old() {
        let message = |kind: ProblemKind, detail: &str| {
            let body = serde_json::json!({ "type": kind.urn(), "detail": detail, "status": kind.status() }).to_string();
            Error::Client(folkmoot_client::Error::Refused(Problem::parse(kind.status(), body.as_bytes()))).to_string()
        };
        assert!(message(ProblemKind::NoSuchPath, "this path does not exist").contains("older version"));
        assert!(message(ProblemKind::BadParameter, "it has no parameter `force`").contains("older version"));
        assert!(message(ProblemKind::BadJson, "unknown field `force`").contains("older version"));
        assert!(!message(ProblemKind::BadJson, "expected a value").contains("older version"));
    }

    #[test]
    fn only_an_unanswered_read_asks_about_the_port() {
        let message = |is_write| {
            let error =
                folkmoot_client::Error::NoAnswer { api: "http://x".to_owned(), cause: "closed".to_owned(), is_write };
            Error::Client(error).to_string()
        };
        assert!(message(false).contains("port for peers") && !message(false).contains("write"), "{}", message(false));
        assert!(message(true).ends_with("read before you repeat it"), "{}", message(true));
    }

    #[test]
    fn errors_use_the_singular_for_a_count_of_one() {
        assert!(Error::Waiting(1).to_string().starts_with("1 conflict waits for a decision"));
        assert!(Error::Waiting(2).to_string().starts_with("2 conflicts wait for a decision"));
        assert!(Error::Tampered(1).to_string().ends_with("1 finding"));
    }

    #[test]
    fn each_refusal_has_its_exit_code() {
        let check = |code: u8, refusals: &[(u16, &str)]| {
            for (status, kind) in refusals {
                let body = format!(r#"{{"type":"urn:folkmoot:{kind}","title":"t","detail":"d","status":{status}}}"#);
                assert_eq!(code_of(&Problem::parse(*status, body.as_bytes())), code, "{status} {kind}");
            }
        };
        check(1, &[(422, "x"), (503, "behind"), (404, "problem:advisor-off")]);
        check(1, &[(422, "problem:audit-held"), (422, "problem:does-not-fit")]);
        check(2, &[(400, "problem:bad-parameter"), (422, "problem:bad-policy")]);
        check(4, &[(404, "x"), (404, "problem:no-such-conflict")]);
        check(5, &[(409, "x"), (412, "x")]);
        check(6, &[(401, "x"), (403, "x"), (423, "problem:held")]);
        check(7, &[(503, "problem:no-quorum")]);
        check(8, &[(422, "problem:audit-tampered")]);
    }
}
