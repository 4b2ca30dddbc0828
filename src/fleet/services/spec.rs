//! The definition of a service: its check, its times, and the nodes that may check it.

use std::fmt;
use std::ops::RangeInclusive;

use folkmoot_core::document::AddressError;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::breaker::Thresholds;
use super::status::SERVICES_MAX;
use crate::name::{NameError, check_name, shortened};

const DAY_MS: u64 = 86_400_000;
/// Each check writes one report. So one service causes at most 10 writes per second.
pub(super) const INTERVAL_MS: RangeInclusive<u64> = 100..=DAY_MS;
/// The longest time for which one check can hold a connection or a process.
pub const TIMEOUT_MS_MAX: u64 = 60_000;
pub(super) const TIMEOUT_MS_DEFAULT: u64 = 5_000;
pub(super) const FAILURES: RangeInclusive<u64> = 1..=100;
/// The maximum length of a URL or an address, in bytes.
const TARGET_BYTES_MAX: usize = 1_024;
/// The maximum number of standbys that a service can name.
const STANDBYS_MAX: usize = 16;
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

pub(super) fn failures() -> u32 {
    5
}

pub(super) fn backoff_ms_max() -> u64 {
    600_000
}

/// The reason why a service cannot be defined or read. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// This node has no service with this name.
    #[error("there is no service `{0}` on this node")]
    NotFound(String),
    /// The stored definition is not valid.
    #[error("the check of the service `{name}` is not valid ({cause}): define it again with `folkmoot service add`")]
    Unreadable {
        /// The name of the service.
        name: String,
        /// What is wrong.
        cause: String,
    },
    /// A name is empty, is too long, or has control characters.
    #[error(transparent)]
    Name(#[from] NameError),
    /// A name does not make a valid address of a document.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The URL of an HTTP check is not valid.
    #[error(
        "the URL of the check is not valid: write it like http://10.0.0.7:8080/health, without a user or a password, \
         in at most {TARGET_BYTES_MAX} bytes"
    )]
    Url,
    /// The target of a TCP check is not `host:port`.
    #[error("`{0}` is not an address: write a host and a port, like 10.0.0.7:5432")]
    HostAndPort(String),
    /// A setting is out of range.
    #[error("{what} must be from {min} to {max}, not {got}")]
    Range {
        /// Which setting.
        what: &'static str,
        /// The lowest allowed value.
        min: u64,
        /// The highest allowed value.
        max: u64,
        /// The refused value.
        got: u64,
    },
    /// The service has standbys, which cannot reach this loopback target.
    #[error("only the owner reaches the loopback target `{0}`: remove the standbys, or use an address of the network")]
    LoopbackStandby(String),
    /// The cluster has no member with this name.
    #[error("the cluster has no member `{0}`: `folkmoot status` lists the members")]
    NoMember(String),
    /// The cluster has reached its limit of services.
    #[error("a cluster can have at most {SERVICES_MAX} services: remove one with `folkmoot service rm`")]
    TooMany,
    /// The request about an instance is not valid. The text has the cause and the next step.
    #[error("{0}")]
    Instance(String),
    /// This node does not know the instance.
    #[error("there is no instance `{0}`")]
    NoInstance(String),
}

impl Check {
    /// The host of the target. Returns `None` for a command, and for a target that is not valid.
    fn host(&self) -> Option<&str> {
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
        let (interval_ms, failures, backoff_ms_max) = (interval_ms(), failures(), backoff_ms_max());
        let (owner, standbys, timeout_ms, recover) = (None, None, None, None);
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

    /// The place of a node among the nodes that may check the service: a lower number comes first, and the owner has 0.
    /// Returns `None` if the node must not check the service. Without a list of standbys, a hash of both names gives
    /// the order. So the services of a dead node spread over the other nodes.
    pub fn precedence(&self, service: &str, node: &str) -> Option<u64> {
        match &self.standbys {
            _ if self.is_owner(node) => Some(0),
            Some(standbys) => standbys.iter().position(|standby| standby == node).map(|at| at as u64 + 1),
            None if self.check.is_local() => None,
            None => Some(xxh3_64_with_seed(node.as_bytes(), xxh3_64(service.as_bytes())).max(1)),
        }
    }

    /// The recovery command that this node may run. A command such as a restart acts on the host that runs it. So a
    /// standby runs it only if the service names this standby.
    pub(super) fn recovery_at(&self, node: &str) -> Option<&str> {
        let is_named = self.is_owner(node) || self.standbys.iter().flatten().any(|standby| standby == node);
        self.recover.as_deref().filter(|_| is_named)
    }

    /// A hash of the check and the owner. If either changes, older reports no longer count.
    pub(super) fn subject(&self) -> u32 {
        let owner = xxh3_64(self.owner.as_deref().unwrap_or_default().as_bytes());
        xxh3_64_with_seed(self.check.to_string().as_bytes(), owner) as u32
    }

    pub(super) fn validate(&self) -> Result<(), ServiceError> {
        match &self.check {
            Check::Command(name) => check_name("a command", name)?,
            Check::Http(_) if self.check.host().is_none() => return Err(ServiceError::Url),
            Check::Tcp(to) if self.check.host().is_none() => return Err(ServiceError::HostAndPort(shortened(to))),
            Check::Http(_) | Check::Tcp(_) => {}
        }
        self.recover.iter().try_for_each(|name| check_name("a command", name))?;
        let standbys = self.standbys.as_deref().unwrap_or_default();
        Thresholds::from(self).validate()?;
        check_range("the timeout in ms", self.timeout_ms(), 1..=TIMEOUT_MS_MAX.min(self.interval_ms))?;
        check_range("the number of standbys", standbys.len() as u64, 0..=STANDBYS_MAX as u64)?;
        check_name("the owner", self.owner.as_deref().unwrap_or_default())?;
        standbys.iter().try_for_each(|node| check_name("a standby", node))?;
        match self.check.host() {
            Some(host) if self.check.is_local() && !standbys.is_empty() => {
                Err(ServiceError::LoopbackStandby(shortened(host)))
            }
            _ => Ok(()),
        }
    }

    /// The time for one check, and for the delivery of its report.
    fn turn_ms(&self) -> u64 {
        self.timeout_ms() + self.interval_ms.clamp(*DELIVERY_MS.start(), *DELIVERY_MS.end())
    }
}

pub(super) fn check_range(what: &'static str, got: u64, range: RangeInclusive<u64>) -> Result<(), ServiceError> {
    let (min, max) = (*range.start(), *range.end());
    if range.contains(&got) { Ok(()) } else { Err(ServiceError::Range { what, min, max, got }) }
}
