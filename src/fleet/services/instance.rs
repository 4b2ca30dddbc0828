//! An instance of a service: one program on one member, which that member checks.
//!
//! Its document is `instances/<service>/<node>/<id>`. Only its own node writes it, and only after a change. Any node
//! can delete it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_core::engine::Replica;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::answer::{Answer, CheckOutcome};
use super::breaker::{Breaker, BreakerState, Thresholds};
use super::events::{ServiceEvent, append};
use super::spec::{self, Check, ServiceError, ServiceSpec, check_range};
use super::status::Health;
use super::watcher::{breaker_event, health_event};
use crate::name::{NAME_MAX, check_name, shortened};

/// The collection with one document for each instance.
pub const INSTANCES: &str = "instances";
/// The maximum number of instances of one node. At the default interval, they need 3,300 checks per second.
pub const INSTANCES_MAX: usize = 16_384;
/// The maximum size of a definition as JSON. Proxies keep their rules in tags, which takes a few KiB.
const SPEC_BYTES_MAX: u64 = 32 << 10;
/// The maximum number of checks of one instance. Each change of a result writes the results of all.
const CHECKS_MAX: u64 = 32;
/// The maximum length of a DNS name, and of one of its labels (RFC 1035, section 2.3.4).
const HOST_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// The definition of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct InstanceSpec {
    /// The port that clients connect to. 0 means none.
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
    #[serde(default = "spec::failures")]
    pub failures: u32,
    /// The longest time for which the breaker stays open.
    #[serde(default = "spec::backoff_ms_max")]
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

/// Turns the results of one check of an instance into a health.
#[derive(Debug)]
pub(super) struct InstanceBreaker {
    breaker: Breaker,
    thresholds: Thresholds,
    has_recovery: bool,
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
            failures: spec::failures(),
            backoff_ms_max: spec::backoff_ms_max(),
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

    fn validate(&self, node: &str) -> Result<(), ServiceError> {
        let refuse = |cause: &str| Err(ServiceError::Instance(cause.to_owned()));
        if let Some(address) = self.address.as_ref().filter(|address| !is_host(address)) {
            let address = shortened(address);
            return refuse(&format!("clients cannot connect to `{address}`: write an IP address or a host name"));
        }
        // Templates copy these texts into files, where a line break would begin a new setting.
        if self.tags.iter().chain(self.meta.keys()).chain(self.meta.values()).any(|it| it.contains(char::is_control)) {
            return refuse("a tag or the metadata has control characters: remove them");
        }
        if self.recover.is_some() && !self.is_checked() {
            return refuse("a recovery command runs only after failures: add a check or a TTL");
        }
        self.recover.iter().try_for_each(|name| check_name("a command", name))?;
        check_range("the number of checks", self.checks.len() as u64, 0..=CHECKS_MAX)?;
        self.checks.iter().try_for_each(|check| check.validate(node).and_then(|()| self.thresholds(check).validate()))
    }

    fn thresholds(&self, check: &InstanceCheck) -> Thresholds {
        let interval_ms = check.ttl_ms.unwrap_or(check.interval_ms);
        Thresholds { interval_ms, failures: self.failures, backoff_ms_max: self.backoff_ms_max }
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
        self.timeout_ms.unwrap_or(spec::TIMEOUT_MS_DEFAULT.min(self.interval_ms))
    }

    fn validate(&self, node: &str) -> Result<(), ServiceError> {
        self.id.iter().try_for_each(|id| check_name("a check", id))?;
        match (&self.probe, self.ttl_ms) {
            (Some(probe), None) => {
                let (owner, interval_ms, timeout_ms) = (Some(node.to_owned()), self.interval_ms, self.timeout_ms);
                ServiceSpec { owner, interval_ms, timeout_ms, ..ServiceSpec::new(probe.clone()) }.validate()
            }
            (None, Some(ttl_ms)) => check_range("the TTL in ms", ttl_ms, spec::INTERVAL_MS),
            _ => Err(ServiceError::Instance("a check has a `probe` or a `ttl_ms`: set exactly one of them".to_owned())),
        }
    }
}

impl InstanceHealth {
    /// True if the latest check has passed, and the breaker is closed.
    pub fn is_passing(&self) -> bool {
        self.health == Health::Healthy && self.breaker == BreakerState::Closed
    }

    /// The state before the first result.
    fn initial(is_healthy: bool) -> Self {
        let health = if is_healthy { Health::Healthy } else { Health::Unknown };
        Self { health, breaker: BreakerState::Closed, answer: None, lacks_recovery: false }
    }

    fn worst(checks: &[Self]) -> Self {
        let order = [Health::Healthy, Health::Unknown, Health::Unconfirmed, Health::Blocked, Health::Failing];
        let badness = |it: &Self| (order.iter().position(|of| *of == it.health), it.breaker != BreakerState::Closed);
        checks.iter().copied().max_by_key(badness).unwrap_or(Self::initial(true))
    }
}

impl Instance {
    /// Validates a new instance.
    pub fn new(service: &str, node: &str, id: &str, spec: InstanceSpec) -> Result<Self, ServiceError> {
        let bytes = json!(spec).to_string().len() as u64;
        check_range("the size of the definition in bytes", bytes, 0..=SPEC_BYTES_MAX)?;
        let checks: Vec<_> = spec.checks.iter().map(|check| InstanceHealth::initial(check.starts_healthy)).collect();
        let (service, node, id) = (service.to_owned(), node.to_owned(), id.to_owned());
        let instance = Self { service, node, id, spec, status: InstanceHealth::worst(&checks), checks };
        instance.validate().map(|()| instance)
    }

    /// Reads the document with this name. Returns `None` if it is missing, or is no valid instance.
    pub fn read(replica: &Replica, document: &str) -> Option<Self> {
        let mut fields = replica.view(document)?.fields;
        let (service, node) = (fields.get("service")?.as_str()?, fields.get("node")?.as_str()?);
        let id = document.strip_prefix(&format!("{INSTANCES}/{service}/{node}/"))?;
        fields.insert("id".to_owned(), id.into());
        let mut instance = Self::deserialize(Json::Object(fields)).ok().filter(|it| it.validate().is_ok())?;
        // After a restore of a disk, the definition and the results can come from different writes.
        instance.checks.resize(instance.spec.checks.len(), InstanceHealth::initial(false));
        instance.status = InstanceHealth::worst(&instance.checks);
        Some(instance)
    }

    /// The address of its document.
    pub fn document(&self) -> Result<Address, ServiceError> {
        Ok(Address::new(INSTANCES, &self.to_string())?)
    }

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
    pub fn with_results(self, checks: Vec<InstanceHealth>) -> Self {
        Self { status: InstanceHealth::worst(&checks), checks, ..self }
    }

    /// The writes that register this instance. `old` is the instance of this node with the same id. Programs register
    /// again and again, so the same check keeps its result.
    pub fn register(mut self, old: Option<&Self>) -> Result<Vec<(Address, Write)>, ServiceError> {
        if let Some(old) = old.filter(|old| old.spec.port == self.spec.port) {
            let known: Vec<_> = old.subjects().zip(&old.checks).collect();
            let results = self.subjects().zip(&self.checks).map(|(subject, initial)| {
                known.iter().find(|(known, _)| *known == subject).map_or(*initial, |(_, result)| **result)
            });
            let results: Vec<_> = results.collect();
            self = self.with_results(results);
        }
        if old == Some(&self) {
            return Ok(Vec::new());
        }
        let definition = [set("service", &self.service), set("node", &self.node), set("spec", &self.spec)];
        let edits = definition.into_iter().chain(self.health_edits()).collect();
        let mut writes = vec![(self.document()?, Write::Upsert(edits))];
        if let Some(old) = old.filter(|old| old.service != self.service) {
            writes.push((old.document()?, Write::Delete));
        }
        Ok(writes)
    }

    /// The write that publishes the new result of the check with this index, and the events of this change after the
    /// event `earlier`. `None` if the instance was removed or defined anew.
    pub fn publish(
        &self,
        replica: &Replica,
        result: Option<(usize, InstanceHealth)>,
        earlier: Option<ServiceEvent>,
        at_ms: u64,
    ) -> Option<(Address, Write)> {
        let address = self.document().ok()?;
        let mut stored = Self::read(replica, address.as_str()).filter(|stored| stored.spec == self.spec)?;
        if let Some((index, result)) = result {
            *stored.checks.get_mut(index)? = result;
        }
        let status = InstanceHealth::worst(&stored.checks);
        let old = std::mem::replace(&mut stored.status, status);
        let event = |kind, answer| ServiceEvent { kind, node: self.node.clone(), at_ms, answer, backoff_ms: None };
        let health = health_event(old.health, status.health).map(|kind| event(kind, status.answer));
        let breaker = breaker_event(old.breaker, status.breaker).map(|kind| event(kind, None));
        let mut edits = append(replica, &address, &Vec::from_iter([earlier, health, breaker].into_iter().flatten()));
        edits.extend(stored.health_edits());
        Some((address, Write::Edits(edits)))
    }

    /// What each check tests: its probe, or else the heartbeats with its id.
    fn subjects(&self) -> impl Iterator<Item = Result<Check, String>> {
        self.spec.checks.iter().zip(self.check_ids()).map(|(check, id)| check.probe.clone().ok_or(id))
    }

    fn health_edits(&self) -> [Edit; 6] {
        [
            set("available", self.status.is_passing()),
            set("health", self.status.health),
            set("breaker", self.status.breaker),
            set("answer", self.status.answer),
            set("lacks_recovery", self.status.lacks_recovery),
            set("checks", &self.checks),
        ]
    }

    fn validate(&self) -> Result<(), ServiceError> {
        if self.service.len() > NAME_MAX || !self.service.split('.').all(is_word) {
            return Err(ServiceError::Instance(format!(
                "`{}` is not a valid name for a service with instances: use 1 to {NAME_MAX} letters, digits, `-`, `_` \
                 and inner dots",
                shortened(&self.service)
            )));
        }
        check_name("an instance", &self.id)?;
        self.document()?;
        if self.check_ids().collect::<BTreeSet<_>>().len() < self.spec.checks.len() {
            return Err(ServiceError::Instance("two checks have the same id: change one of them".to_owned()));
        }
        self.spec.validate(&self.node)
    }
}

/// The id of the document: `<service>/<node>/<id>`.
impl fmt::Display for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.service, self.node, self.id)
    }
}

impl InstanceBreaker {
    /// Continues from a published state. The counts start at 0.
    pub fn new(spec: &InstanceSpec, check: &InstanceCheck, state: BreakerState) -> Self {
        let mut breaker = Breaker::default();
        breaker.state = state;
        Self { breaker, thresholds: spec.thresholds(check), has_recovery: spec.recover.is_some() }
    }

    /// Applies a result. Returns the new status, and true if the recovery command must run. `is_recovering` is true if
    /// the check began before that command had ended.
    pub fn on_answer(&mut self, answer: Answer, is_recovering: bool) -> (InstanceHealth, bool) {
        let before = self.breaker.state;
        let health = match answer.outcome {
            CheckOutcome::Passed => Health::Healthy,
            outcome if outcome.is_blocked() => Health::Blocked,
            _ => Health::Failing,
        };
        match health {
            Health::Healthy => self.breaker.on_pass(self.thresholds),
            Health::Failing => self.breaker.on_failure(self.thresholds, is_recovering),
            _ => self.breaker.interrupt(),
        }
        let breaker = match self.breaker.state {
            // Without a recovery command, nothing happens in this state. A dead instance must cause no writes.
            BreakerState::HalfOpen if !self.has_recovery => BreakerState::Open,
            state => state,
        };
        let recovers = health == Health::Failing && before == BreakerState::Open && breaker == BreakerState::HalfOpen;
        (InstanceHealth { health, breaker, answer: Some(answer), lacks_recovery: false }, recovers)
    }
}

fn set(field: &str, value: impl Serialize) -> Edit {
    Edit::Set { field: field.to_owned(), value: json!(value) }
}

fn is_word(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_".contains(&b))
}

fn is_host(text: &str) -> bool {
    if let Ok(address) = text.parse::<core::net::IpAddr>() {
        return !address.is_unspecified();
    }
    let mut labels = text.strip_suffix('.').unwrap_or(text).split('.');
    let is_name = text.len() <= HOST_BYTES_MAX && text.bytes().any(|b| b.is_ascii_alphabetic());
    is_name && labels.all(|label| is_word(label) && label.len() <= LABEL_BYTES_MAX)
}
