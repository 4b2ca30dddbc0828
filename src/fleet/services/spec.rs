//! Validates the definition of a service, which consists of its health check, its intervals, and the nodes that may
//! check it. Also computes the order in which standbys take over the check from the owner.

use std::ops::RangeInclusive;

use folkmoot_base::services::TARGET_BYTES_MAX;
pub use folkmoot_base::services::{Check, ServiceSpec, split_host};
use folkmoot_core::document::AddressError;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::breaker::BreakerSettings;
use super::status::SERVICES_MAX;
use crate::broken_as_write_error;
use crate::name::{NameError, check_name, shortened};
use crate::write::WriteError;

const DAY_MS: u64 = 86_400_000;
/// Each check writes at most one report. So one service causes at most 10 writes per second.
pub(super) const INTERVAL_MS: RangeInclusive<u64> = 100..=DAY_MS;
/// The longest time for which one check can hold a connection or a process.
pub const TIMEOUT_MS_MAX: u64 = 60_000;
pub(super) const FAILURES: RangeInclusive<u64> = 1..=100;
/// The maximum number of standbys that a service can name.
const STANDBYS_MAX: usize = 16;
/// The reason why an operation on a service or an instance failed. Nothing was changed, unless the cause says
/// otherwise.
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
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// The node cannot list instances yet.
    #[error("this node has just started, and does not know the available instances yet: wait, or ask another node")]
    Starting,
}

broken_as_write_error!(ServiceError);

/// The place of a node among the nodes that may check the service: a lower number comes first, and the owner has 0.
/// Returns `None` if the node must not check the service. Without a list of standbys, a hash of both names gives
/// the order. So the services of a dead node spread over the other nodes.
pub fn precedence(spec: &ServiceSpec, service: &str, node: &str) -> Option<u64> {
    match &spec.standbys {
        _ if spec.is_owner(node) => Some(0),
        Some(standbys) => standbys.iter().position(|standby| standby == node).map(|at| at as u64 + 1),
        None if spec.check.is_local() => None,
        None => Some(xxh3_64_with_seed(node.as_bytes(), xxh3_64(service.as_bytes())).max(1)),
    }
}

/// A hash of the check and the owner. If either changes, older reports no longer count.
pub(super) fn subject_hash(spec: &ServiceSpec) -> u32 {
    let owner = xxh3_64(spec.owner.as_deref().unwrap_or_default().as_bytes());
    xxh3_64_with_seed(spec.check.to_string().as_bytes(), owner) as u32
}

pub(super) fn validate(spec: &ServiceSpec) -> Result<(), ServiceError> {
    match &spec.check {
        Check::Command(name) => check_name("a command", name)?,
        Check::Http(_) if spec.check.host().is_none() => return Err(ServiceError::Url),
        Check::Tcp(to) if spec.check.host().is_none() => return Err(ServiceError::HostAndPort(shortened(to))),
        Check::Http(_) | Check::Tcp(_) => {}
    }
    spec.recover.iter().try_for_each(|name| check_name("a command", name))?;
    let standbys = spec.standbys.as_deref().unwrap_or_default();
    BreakerSettings::from(spec).validate()?;
    check_range("the timeout in ms", spec.timeout_ms(), 1..=TIMEOUT_MS_MAX.min(spec.interval_ms))?;
    check_range("the number of standbys", standbys.len() as u64, 0..=STANDBYS_MAX as u64)?;
    check_name("the owner", spec.owner.as_deref().unwrap_or_default())?;
    standbys.iter().try_for_each(|node| check_name("a standby", node))?;
    match spec.check.host() {
        Some(host) if spec.check.is_local() && !standbys.is_empty() => {
            Err(ServiceError::LoopbackStandby(shortened(host)))
        }
        _ => Ok(()),
    }
}

pub(super) fn check_range(what: &'static str, got: u64, range: RangeInclusive<u64>) -> Result<(), ServiceError> {
    let min = *range.start();
    let max = *range.end();
    if range.contains(&got) { Ok(()) } else { Err(ServiceError::Range { what, min, max, got }) }
}
