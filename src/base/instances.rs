//! The instances of services.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::check_answer::Answer;
use crate::services;
use crate::services::{BreakerState, Check, Health};

/// The definition of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstanceSpec {
    /// The port that clients connect to. Only a registration through Consul's API or in Rust can have 0, for none.
    pub port: u16,
    /// The IP address or the host name that clients connect to. The default is the address of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// Clients can select instances by their tags.
    #[serde(default)]
    pub tags: Vec<String>,
    /// Further facts for clients, such as a version.
    #[serde(default)]
    pub meta: BTreeMap<String, String>,
    /// All of these must pass. Without a check, the instance is always healthy.
    #[serde(default)]
    pub checks: Vec<InstanceCheck>,
    /// The breaker of a check opens after this number of failures in a row.
    #[serde(default = "services::failures")]
    pub failures: u32,
    /// The longest time for which the breaker stays open.
    #[serde(default = "services::backoff_ms_max")]
    pub backoff_ms_max: u64,
    /// The name of a command in the settings of the node. It runs when the breaker becomes half-open and the instance
    /// still fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recover: Option<String>,
}

/// One check of an instance. It has either a `probe` or a `ttl_ms`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstanceCheck {
    /// The test that the node runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<Check>,
    /// The instance sends heartbeats. The check fails if none arrives for this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The id in Consul's API. The default is `service:<instance>`, with `:1`, `:2` and so on for several checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The time from one probe to the next.
    #[serde(default = "interval_ms")]
    pub interval_ms: u64,
    /// A probe fails after this time. The default is 5 s, or the interval if that is shorter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// A probe over HTTPS accepts any certificate. Few certificates are valid for a loopback address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tls_skip_verify: bool,
    /// The check passes until its first result says otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_healthy: bool,
    /// The node removes the instance after this check has failed for this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove_after_ms: Option<u64>,
}

/// An unchanged result costs no write, so instances are checked more often than other services.
fn interval_ms() -> u64 {
    5_000
}

/// What a check says about an instance. It has no time and no count, so equal results give equal values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct InstanceHealth {
    /// The result of the latest check.
    pub health: Health,
    /// The state of the circuit breaker.
    pub breaker: BreakerState,
    /// How the latest check ended.
    #[serde(default)]
    pub answer: Option<Answer>,
    /// True if the node does not define the recovery command for this service.
    pub lacks_recovery: bool,
}

/// An instance of a service, as one node knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Instance {
    /// The name of its service.
    pub service: String,
    /// The name of the member that it runs on.
    pub node: String,
    /// Identifies it among the instances of its node.
    pub id: String,
    /// Its definition.
    pub spec: InstanceSpec,
    /// The worst of `checks`.
    #[serde(flatten)]
    pub status: InstanceHealth,
    /// The last result that its node has published for each check of the definition, in the same order.
    #[serde(default)]
    pub checks: Vec<InstanceHealth>,
}

impl InstanceSpec {
    /// An instance on this port of its node, without a check.
    pub fn new(port: u16) -> Self {
        Self {
            port,
            address: None,
            tags: Vec::new(),
            meta: BTreeMap::new(),
            checks: Vec::new(),
            failures: services::failures(),
            backoff_ms_max: services::backoff_ms_max(),
            recover: None,
        }
    }

    /// True if the instance has a check, or sends heartbeats.
    pub fn is_checked(&self) -> bool {
        !self.checks.is_empty()
    }

    /// True if the instance has this tag. Like DNS, this ignores case.
    pub fn has_tag(&self, tag: &str) -> bool {
        self.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
    }
}

impl InstanceCheck {
    /// A check that the node runs, with the default times.
    pub fn probing(probe: Check) -> Self {
        Self { probe: Some(probe), ttl_ms: None, ..Self::with_ttl(0) }
    }

    /// A check that expects heartbeats.
    pub fn with_ttl(ttl_ms: u64) -> Self {
        Self {
            probe: None,
            ttl_ms: Some(ttl_ms),
            id: None,
            interval_ms: interval_ms(),
            timeout_ms: None,
            tls_skip_verify: false,
            starts_healthy: false,
            remove_after_ms: None,
        }
    }

    /// The time limit of one probe in milliseconds, with the default applied.
    pub fn timeout_ms(&self) -> u64 {
        self.timeout_ms.unwrap_or(services::TIMEOUT_MS_DEFAULT.min(self.interval_ms))
    }
}

impl InstanceHealth {
    /// True if the latest check has passed, and the breaker is closed.
    pub fn is_passing(&self) -> bool {
        self.health == Health::Healthy && self.breaker == BreakerState::Closed
    }

    /// The state before the first result.
    pub fn initial(is_healthy: bool) -> Self {
        let health = if is_healthy { Health::Healthy } else { Health::Unknown };
        Self { health, breaker: BreakerState::Closed, answer: None, lacks_recovery: false }
    }

    /// The worst result of these checks. Without checks, an instance is healthy.
    pub fn worst(checks: &[Self]) -> Self {
        let order = [Health::Healthy, Health::Unknown, Health::Unconfirmed, Health::Blocked, Health::Failing];
        let badness = |it: &Self| (order.iter().position(|of| *of == it.health), it.breaker != BreakerState::Closed);
        checks.iter().copied().max_by_key(badness).unwrap_or(Self::initial(true))
    }
}

impl Instance {
    /// The ids under which clients of Consul's API know its checks, in their order.
    pub fn check_ids(&self) -> impl Iterator<Item = String> {
        self.spec.checks.iter().zip(1_usize..).map(|(check, number)| match &check.id {
            Some(id) => id.clone(),
            None if self.spec.checks.len() == 1 => format!("service:{}", self.id),
            None => format!("service:{}:{number}", self.id),
        })
    }

    /// The same instance with other results of its checks.
    #[must_use]
    #[doc(hidden)]
    pub fn with_results(self, checks: Vec<InstanceHealth>) -> Self {
        Self { status: InstanceHealth::worst(&checks), checks, ..self }
    }
}

/// The id of the document: `<service>/<node>/<id>`.
impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.service, self.node, self.id)
    }
}
