//! An instance of a service: one program on one member, which that member checks.
//!
//! Its document is `instances/<service>/<node>/<id>`. Only its own node writes it, and only after a change. Any node
//! can delete it.

use std::collections::BTreeMap;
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
    /// The check that the node runs. Without a check and without `ttl_ms`, the instance is always healthy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Check>,
    /// In place of a check, the instance sends heartbeats. It fails if none arrives for this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The id under which clients of Consul's API know the check. The default is `service:<id>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check_id: Option<String>,
    /// The time from one check to the next.
    #[serde(default = "interval_ms")]
    pub interval_ms: u64,
    /// A check fails after this time. The default is 5 s, or the interval if that is shorter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
    /// The breaker opens after this number of failures in a row.
    #[serde(default = "spec::failures")]
    pub failures: u32,
    /// The longest time for which the breaker stays open.
    #[serde(default = "spec::backoff_ms_max")]
    pub backoff_ms_max: u64,
    /// The name of a command in the settings of the node. It runs when the breaker becomes half-open and the instance
    /// still fails.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recover: Option<String>,
    /// The instance is healthy until its first result says otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starts_healthy: bool,
    /// The node removes the instance after it has failed for this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remove_after_ms: Option<u64>,
}

/// An unchanged result costs no write, so instances are checked more often than other services.
fn interval_ms() -> u64 {
    5_000
}

/// What the checks say about an instance. It has no time and no count, so equal results give equal values.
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
    /// The last result that its node has published.
    #[serde(flatten)]
    pub status: InstanceHealth,
}

/// Turns the results of the checks of one instance into its health.
#[derive(Debug)]
pub struct InstanceBreaker(Breaker);

impl InstanceSpec {
    /// An instance on this port of its node, without a check.
    pub fn new(port: u16) -> Self {
        Self {
            port,
            address: None,
            tags: Vec::new(),
            meta: BTreeMap::new(),
            check: None,
            ttl_ms: None,
            check_id: None,
            interval_ms: interval_ms(),
            timeout_ms: None,
            failures: spec::failures(),
            backoff_ms_max: spec::backoff_ms_max(),
            recover: None,
            starts_healthy: false,
            remove_after_ms: None,
        }
    }

    /// The time limit of one check in milliseconds, with the default applied.
    pub fn timeout_ms(&self) -> u64 {
        self.timeout_ms.unwrap_or(spec::TIMEOUT_MS_DEFAULT.min(self.interval_ms))
    }

    /// True if the instance has a check, or sends heartbeats.
    pub fn is_checked(&self) -> bool {
        self.check.is_some() || self.ttl_ms.is_some()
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
        if self.check.is_some() && self.ttl_ms.is_some() {
            return refuse("an instance has a check or a TTL: remove one of them");
        }
        if self.recover.is_some() && !self.is_checked() {
            return refuse("a recovery command runs only after failures: add a check or a TTL");
        }
        self.check_id.iter().try_for_each(|id| check_name("a check", id))?;
        self.recover.iter().try_for_each(|name| check_name("a command", name))?;
        self.ttl_ms.iter().try_for_each(|ms| check_range("the TTL in ms", *ms, spec::INTERVAL_MS))?;
        self.thresholds().validate()?;
        self.check.clone().map_or(Ok(()), |check| {
            let (owner, interval_ms, timeout_ms) = (Some(node.to_owned()), self.interval_ms, self.timeout_ms);
            ServiceSpec { owner, interval_ms, timeout_ms, ..ServiceSpec::new(check) }.validate()
        })
    }

    fn thresholds(&self) -> Thresholds {
        let interval_ms = self.ttl_ms.unwrap_or(self.interval_ms);
        Thresholds { interval_ms, failures: self.failures, backoff_ms_max: self.backoff_ms_max }
    }
}

impl InstanceHealth {
    /// True if the latest check has passed, and the breaker is closed.
    pub fn is_passing(&self) -> bool {
        self.health == Health::Healthy && self.breaker == BreakerState::Closed
    }

    fn edits(&self) -> [Edit; 5] {
        [
            set("available", self.is_passing()),
            set("health", self.health),
            set("breaker", self.breaker),
            set("answer", self.answer),
            set("lacks_recovery", self.lacks_recovery),
        ]
    }
}

impl Instance {
    /// Validates a new instance.
    pub fn new(service: &str, node: &str, id: &str, spec: InstanceSpec) -> Result<Self, ServiceError> {
        let bytes = json!(spec).to_string().len() as u64;
        check_range("the size of the definition in bytes", bytes, 0..=SPEC_BYTES_MAX)?;
        let health = if spec.starts_healthy || !spec.is_checked() { Health::Healthy } else { Health::Unknown };
        let status = InstanceHealth { health, breaker: BreakerState::Closed, answer: None, lacks_recovery: false };
        let instance = Self { service: service.to_owned(), node: node.to_owned(), id: id.to_owned(), spec, status };
        instance.validate().map(|()| instance)
    }

    /// Reads the document with this name. Returns `None` if it is missing, or is no valid instance.
    pub fn read(replica: &Replica, document: &str) -> Option<Self> {
        let mut fields = replica.view(document)?.fields;
        let (service, node) = (fields.get("service")?.as_str()?, fields.get("node")?.as_str()?);
        let id = document.strip_prefix(&format!("{INSTANCES}/{service}/{node}/"))?;
        fields.insert("id".to_owned(), id.into());
        Self::deserialize(Json::Object(fields)).ok().filter(|instance| instance.validate().is_ok())
    }

    /// The address of its document.
    pub fn document(&self) -> Result<Address, ServiceError> {
        Ok(Address::new(INSTANCES, &self.to_string())?)
    }

    /// The id under which clients of Consul's API know its check.
    pub fn check_id(&self) -> String {
        self.spec.check_id.clone().unwrap_or_else(|| format!("service:{}", self.id))
    }

    /// The writes that register this instance. `old` is the instance of this node with the same id. Programs register
    /// again and again, so the same check keeps its result.
    pub fn register(mut self, old: Option<&Self>) -> Result<Vec<(Address, Write)>, ServiceError> {
        let subject = |it: &Self| (it.spec.check.clone(), it.spec.ttl_ms.is_some(), it.spec.port);
        if let Some(old) = old.filter(|old| subject(old) == subject(&self)) {
            self.status = old.status;
        }
        if old == Some(&self) {
            return Ok(Vec::new());
        }
        let definition = [set("service", &self.service), set("node", &self.node), set("spec", &self.spec)];
        let edits = definition.into_iter().chain(self.status.edits()).collect();
        let mut writes = vec![(self.document()?, Write::Upsert(edits))];
        if let Some(old) = old.filter(|old| old.service != self.service) {
            writes.push((old.document()?, Write::Delete));
        }
        Ok(writes)
    }

    /// The write that publishes a new status with its events, after the events `earlier`. `None` if the instance was
    /// removed or defined anew.
    pub fn publish(
        &self,
        replica: &Replica,
        status: InstanceHealth,
        earlier: Option<ServiceEvent>,
        at_ms: u64,
    ) -> Option<(Address, Write)> {
        let address = self.document().ok()?;
        let old = Self::read(replica, address.as_str()).filter(|stored| stored.spec == self.spec)?.status;
        let event = |kind, answer| ServiceEvent { kind, node: self.node.clone(), at_ms, answer, backoff_ms: None };
        let health = health_event(old.health, status.health).map(|kind| event(kind, status.answer));
        let breaker = breaker_event(old.breaker, status.breaker).map(|kind| event(kind, None));
        let mut edits = append(replica, &address, &Vec::from_iter([earlier, health, breaker].into_iter().flatten()));
        edits.extend(status.edits());
        Some((address, Write::Edits(edits)))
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
    pub fn new(state: BreakerState) -> Self {
        let mut breaker = Breaker::default();
        breaker.state = state;
        Self(breaker)
    }

    /// Applies a result. Returns the new status, and true if the recovery command must run. `is_recovering` is true if
    /// the check began before that command had ended.
    pub fn on_answer(&mut self, spec: &InstanceSpec, answer: Answer, is_recovering: bool) -> (InstanceHealth, bool) {
        let before = self.0.state;
        let health = match answer.outcome {
            CheckOutcome::Passed => Health::Healthy,
            outcome if outcome.is_blocked() => Health::Blocked,
            _ => Health::Failing,
        };
        match health {
            Health::Healthy => self.0.on_pass(spec.thresholds()),
            Health::Failing => self.0.on_failure(spec.thresholds(), is_recovering),
            _ => self.0.interrupt(),
        }
        let breaker = match self.0.state {
            // Without a recovery command, nothing happens in this state. A dead instance must cause no writes.
            BreakerState::HalfOpen if spec.recover.is_none() => BreakerState::Open,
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
