//! Services, their health checks and their events.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::check_answer::Answer;
use crate::named::named;

/// The default timeout of a check, unless its interval is shorter.
pub const TIMEOUT_MS_DEFAULT: u64 = 5_000;

/// The maximum length of a URL or an address, in bytes.
pub const TARGET_BYTES_MAX: usize = 1_024;

/// The time that a report may need to reach another node. Within this range, it equals the interval.
const DELIVERY_MS: RangeInclusive<u64> = 500..=2_000;

/// The health check of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "ServiceCheck")]
#[serde(rename_all = "snake_case")]
pub enum Check {
    /// Sends GET to this URL. The check passes if the status is from 200 to 299. Redirects are not followed.
    Http(String),
    /// Connects to `host:port`. The check passes if the connection opens.
    Tcp(String),
    /// Runs the command that has this name in the settings of the node. The check passes if the exit code is 0.
    Command(String),
}

/// The definition of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ServiceSpec {
    /// How to test whether the service works.
    pub check: Check,
    /// The name of the node that owns the service and checks it. By default, a service keeps its owner, and a new
    /// service belongs to the node that gets the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The nodes that may take over the checks, in order. An empty list allows none. By default, every member may take
    /// over, unless the check is a command or has a loopback target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standbys: Option<Vec<String>>,
    /// The time from one check to the next.
    #[serde(default = "interval_ms")]
    pub interval_ms: u64,
    /// A check fails after this time. The default is 5 s, or the interval if that is shorter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// The breaker opens after this number of failures in a row.
    #[serde(default = "failures")]
    pub failures: u32,
    /// The breaker first stays open for one interval. This time doubles after each failed attempt, up to this limit.
    #[serde(default = "backoff_ms_max")]
    pub backoff_ms_max: u64,
    /// The name of a command in the settings of the node. It runs when the breaker becomes half-open and the service
    /// still fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recover: Option<String>,
}

fn interval_ms() -> u64 {
    30_000
}

/// The default number of failures in a row that open a breaker.
pub fn failures() -> u32 {
    5
}

/// The default for the longest wait of an open breaker.
pub fn backoff_ms_max() -> u64 {
    600_000
}

impl Check {
    /// The host of the target. Returns `None` for a command, and for a target that is not valid.
    pub fn host(&self) -> Option<&str> {
        let (Self::Http(target) | Self::Tcp(target)) = self else { return None };
        if target.len() > TARGET_BYTES_MAX || target.chars().any(|c| c.is_whitespace() || c.is_control()) {
            return None;
        }
        if matches!(self, Self::Tcp(_)) {
            return split_host(target).filter(|(_, port)| port.is_some()).map(|(host, _)| host);
        }
        let rest = target.strip_prefix("http://").or_else(|| target.strip_prefix("https://"))?;
        split_host(rest.split(['/', '?', '#']).next()?).map(|(host, _)| host)
    }

    /// True if the check tests the host that runs it. On another host, the same check would test another service.
    pub fn is_local(&self) -> bool {
        let Some(host) = self.host().map(str::to_ascii_lowercase) else { return true };
        let is_loopback = host.starts_with("127.") && host.bytes().all(|b| b.is_ascii_digit() || b == b'.');
        is_loopback || host == "::1" || host.trim_end_matches('.').rsplit('.').next() == Some("localhost")
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(url) => f.write_str(url),
            Self::Tcp(address) => write!(f, "tcp {address}"),
            Self::Command(name) => write!(f, "command {name}"),
        }
    }
}

/// Splits `host`, `host:port` or `[IPv6]:port`. The host is returned without brackets.
pub fn split_host(text: &str) -> Option<(&str, Option<u16>)> {
    let (host, rest) = match text.strip_prefix('[') {
        Some(rest) => rest.split_once(']')?,
        None => text.split_at(text.find(':').unwrap_or(text.len())),
    };
    let port = match rest {
        "" => None,
        _ => Some(rest.strip_prefix(':')?.parse().ok().filter(|port| *port > 0)?),
    };
    let is_valid = !host.is_empty() && host.bytes().all(|b| b.is_ascii_alphanumeric() || b".-_:".contains(&b));
    is_valid.then_some((host, port))
}

impl ServiceSpec {
    /// A service with this check, and the defaults for everything else.
    pub fn new(check: Check) -> Self {
        let interval_ms = interval_ms();
        let failures = failures();
        let backoff_ms_max = backoff_ms_max();
        let owner = None;
        let standbys = None;
        let timeout_ms = None;
        let recover = None;
        Self { check, owner, standbys, interval_ms, timeout_ms, failures, backoff_ms_max, recover }
    }

    /// The time limit of one check in milliseconds, with the default applied.
    pub fn timeout_ms(&self) -> u64 {
        self.timeout_ms.unwrap_or(TIMEOUT_MS_DEFAULT.min(self.interval_ms))
    }

    /// True if the definition names this node as the owner.
    pub fn is_owner(&self, node: &str) -> bool {
        self.owner.as_deref() == Some(node)
    }

    /// A report is stale after this time. By then, the next report must have arrived.
    pub fn stale_after_ms(&self) -> u64 {
        self.interval_ms + self.turn_ms()
    }

    /// A standby takes over if no report came for this time. `ahead` is the number of standbys before it. Each of them
    /// gets the time to check the service and to report.
    pub fn takeover_ms(&self, ahead: usize) -> u64 {
        self.stale_after_ms() + ahead as u64 * self.turn_ms()
    }

    /// The recovery command that this node may run. A command such as a restart acts on the host that runs it. So a
    /// standby runs it only if the service names this standby.
    pub fn recovery_at(&self, node: &str) -> Option<&str> {
        let is_named = self.is_owner(node) || self.standbys.iter().flatten().any(|standby| standby == node);
        self.recover.as_deref().filter(|_| is_named)
    }

    /// The time for one check, and for the delivery of its report.
    fn turn_ms(&self) -> u64 {
        self.timeout_ms() + self.interval_ms.clamp(*DELIVERY_MS.start(), *DELIVERY_MS.end())
    }
}

named! {
    /// The result of the latest check of a service.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
#[schemars(rename = "ServiceHealth")]
    #[serde(rename_all = "snake_case")]
    pub enum Health {
        /// The latest check passed.
        Healthy => "healthy",
        /// The latest check failed.
        Failing => "failing",
        /// The check failed, but the cause may be the network of the node. The breaker does not count this failure.
        Unconfirmed => "unconfirmed",
        /// The node cannot run the check, for example because its settings do not allow the target.
        Blocked => "blocked",
        /// No node has reported a check yet.
        Unknown => "unknown",
    }
}

/// A service and its status, as one node knows them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Service {
    /// Identifies the service in its cluster.
    pub name: String,
    /// The definition of its check.
    pub spec: ServiceSpec,
    /// What the checks say about it.
    pub health: Health,
    /// Tells clients whether to send requests.
    pub breaker: BreakerState,
    /// True if the next report is overdue, or if there is no report. `health` and `breaker` may then be outdated.
    pub stale: bool,
    /// True if a check of this target has passed at least once.
    pub has_passed: bool,
    /// True if the node of the last check should run the recovery command, but does not define it for this service.
    pub lacks_recovery: bool,
    /// The number of failures in a row.
    pub failures: u32,
    /// The time from the last check until an open breaker becomes half-open.
    pub backoff_ms: Option<u64>,
    /// The latest published check, if there is one.
    pub last_check: Option<LastCheck>,
}

/// The latest reported check of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct LastCheck {
    /// The node that ran the check.
    pub node: String,
    /// The end of the check, by the clock of that node.
    pub at_ms: u64,
    /// The age of the report. The node that answers measures it with its own clock.
    pub age_ms: u64,
    /// The duration of the check, in milliseconds.
    pub took_ms: u64,
    /// How the check ended.
    pub answer: Answer,
    /// True if the node has checked at each interval since then, with the same result. It reports only changes, which
    /// include each further failure.
    #[serde(default)]
    pub repeats: bool,
    /// How long the checks have been passing, failing or blocked, on whichever node. Unless the check `repeats`, this
    /// time ends with the report.
    #[serde(default)]
    pub streak_ms: u64,
}

impl Service {
    /// True if clients should use the service: it has passed a check, the breaker is closed, and a recent check
    /// confirms this.
    pub fn is_available(&self) -> bool {
        let is_confirmed = !self.stale && matches!(self.health, Health::Healthy | Health::Failing);
        self.has_passed && self.breaker == BreakerState::Closed && is_confirmed
    }
}

named! {
    /// The state of a circuit breaker.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum BreakerState {
        /// Clients may use the service.
        #[default]
        Closed => "closed",
        /// The service failed too often. Clients should not use it.
        Open => "open",
        /// The backoff has ended. The next check closes the breaker, or opens it again.
        HalfOpen => "half_open",
    }
}

named! {
    /// The kind of a change.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
#[schemars(rename = "ServiceEventKind")]
    #[serde(rename_all = "snake_case")]
    pub enum EventKind {
        /// The service began to pass its check.
        Healthy => "healthy",
        /// The service began to fail its check.
        Failing => "failing",
        /// A check failed, but the cause may be the network of the node.
        Unconfirmed => "unconfirmed",
        /// A check could not run.
        Blocked => "blocked",
        /// The closed breaker opened.
        Opened => "opened",
        /// The open breaker began to allow trials.
        HalfOpened => "half_opened",
        /// The half-open breaker opened again.
        Reopened => "reopened",
        /// The breaker lets requests through again.
        Closed => "closed",
        /// The recovery command ended.
        Recovery => "recovery",
        /// The node began to check the service in place of another node.
        TookOver => "took_over",
    }
}

/// A change of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct ServiceEvent {
    /// What happened.
    pub kind: EventKind,
    /// The node that saw the change.
    pub node: String,
    /// The time of the change, by the clock of that node.
    pub at_ms: u64,
    /// The result of the check or of the recovery command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answer: Option<Answer>,
    /// The time for which the breaker stays open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backoff_ms: Option<u64>,
}
