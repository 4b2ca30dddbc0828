//! Reads and writes the instances of services, for service discovery. An *instance* is one program that provides a
//! service on one member, and that member checks its health.
//!
//! Its document is `instances/<service>/<node>/<id>`. Only its own node writes it, and only after a change. Any node
//! can delete it.

use std::collections::BTreeSet;

pub use folkmoot_base::instances::{Instance, InstanceCheck, InstanceHealth, InstanceSpec};
use folkmoot_core::clock::{NodeId, ReplicaId};
use folkmoot_core::document::{Address, Document, Edit, Write};
use folkmoot_core::engine::Replica;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::breaker::{Breaker, BreakerSettings, BreakerState};
use super::events::{ServiceEvent, append};
use super::spec::{self, Check, ServiceError, ServiceSpec, check_range};
use super::status::Health;
use super::watcher::{breaker_event, health_event};
use super::{Answer, CheckOutcome};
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

/// The circuit breaker of one health check of a service instance. It turns each result of the check into an
/// [`InstanceHealth`], and tells when the recovery command must run.
#[derive(Debug)]
pub(super) struct InstanceBreaker {
    breaker: Breaker,
    settings: BreakerSettings,
    has_recovery: bool,
}

fn validate_spec(spec: &InstanceSpec, node: &str) -> Result<(), ServiceError> {
    let refuse = |cause: &str| Err(ServiceError::Instance(cause.to_owned()));
    if let Some(address) = spec.address.as_ref().filter(|address| !is_host(address)) {
        let address = shortened(address);
        return refuse(&format!("clients cannot connect to `{address}`: write an IP address or a host name"));
    }
    // Templates copy these texts into files, where a line break would begin a new setting.
    if spec.tags.iter().chain(spec.meta.keys()).chain(spec.meta.values()).any(|it| it.contains(char::is_control)) {
        return refuse("a tag or the metadata has control characters: remove them");
    }
    if spec.recover.is_some() && !spec.is_checked() {
        return refuse("a recovery command runs only after failures: add a check or a TTL");
    }
    spec.recover.iter().try_for_each(|name| check_name("a command", name))?;
    check_range("the number of checks", spec.checks.len() as u64, 0..=CHECKS_MAX)?;
    spec.checks
        .iter()
        .try_for_each(|check| validate_check(check, node).and_then(|()| breaker_settings(spec, check).validate()))
}

fn breaker_settings(spec: &InstanceSpec, check: &InstanceCheck) -> BreakerSettings {
    let interval_ms = check.ttl_ms.unwrap_or(check.interval_ms);
    BreakerSettings { interval_ms, failures: spec.failures, backoff_ms_max: spec.backoff_ms_max }
}

fn validate_check(check: &InstanceCheck, node: &str) -> Result<(), ServiceError> {
    check.id.iter().try_for_each(|id| check_name("a check", id))?;
    match (&check.probe, check.ttl_ms) {
        (Some(probe), None) => {
            let owner = Some(node.to_owned());
            let interval_ms = check.interval_ms;
            let timeout_ms = check.timeout_ms;
            spec::validate(&ServiceSpec { owner, interval_ms, timeout_ms, ..ServiceSpec::new(probe.clone()) })
        }
        (None, Some(ttl_ms)) => check_range("the TTL in ms", ttl_ms, spec::INTERVAL_MS),
        _ => Err(ServiceError::Instance("a check has a `probe` or a `ttl_ms`: set exactly one of them".to_owned())),
    }
}

/// Validates a new instance.
pub fn new(service: &str, node: &str, id: &str, spec: InstanceSpec) -> Result<Instance, ServiceError> {
    let bytes = json!(spec).to_string().len() as u64;
    check_range("the size of the definition in bytes", bytes, 0..=SPEC_BYTES_MAX)?;
    let checks: Vec<_> = spec.checks.iter().map(|check| InstanceHealth::initial(check.starts_healthy)).collect();
    let service = service.to_owned();
    let node = node.to_owned();
    let id = id.to_owned();
    let instance = Instance { service, node, id, spec, status: InstanceHealth::worst(&checks), checks };
    validate(&instance).map(|()| instance)
}

/// Reads the document with this name. Returns `None` if it is missing, or is no valid instance.
pub fn read(replica: &Replica, document: &str) -> Option<Instance> {
    let stored = replica.state().document(document).filter(|stored| !is_orphaned(replica, stored))?;
    let mut fields = replica.documents().view_of(document, stored)?.fields;
    let service = fields.get("service")?.as_str()?;
    let node = fields.get("node")?.as_str()?;
    let id = document.strip_prefix(&format!("{INSTANCES}/{service}/{node}/"))?;
    fields.insert("id".to_owned(), id.into());
    let mut instance = Instance::deserialize(Json::Object(fields)).ok().filter(|it| validate(it).is_ok())?;
    // After a restore of a disk, the definition and the results can come from different writes.
    instance.checks.resize(instance.spec.checks.len(), InstanceHealth::initial(false));
    instance.status = InstanceHealth::worst(&instance.checks);
    Some(instance)
}

/// True if the member that has registered the instance is gone, and a new host with its name must not get it.
pub fn is_orphaned(replica: &Replica, document: &Document) -> bool {
    let mut owners = owners(replica, document).peekable();
    owners.peek().is_some() && owners.all(|node| node != replica.id().node && replica.members().has_no_successor(&node))
}

/// True if an earlier host with the name of this node has registered the instance.
pub fn is_inherited(replica: &Replica, instance: &Instance) -> bool {
    let stored = document_address(instance).ok().and_then(|address| replica.state().document(address.as_str()));
    stored.is_some_and(|stored| owners(replica, stored).any(|node| node != replica.id().node))
}

/// Changes the writes of [`plan_registration`], so that they write the definition even if the document already has it.
/// This node then owns the instance.
pub fn take_ownership(replica: &Replica, mut writes: Vec<(Address, Write)>) -> Vec<(Address, Write)> {
    for (address, write) in &mut writes {
        if let (true, Write::Upsert(edits)) = (replica.state().is_visible(address.as_str()), write) {
            edits.insert(0, Edit::Unset { field: "spec".into() });
        }
    }
    writes
}

/// An instance belongs to the node that has written its definition.
fn owners(replica: &Replica, document: &Document) -> impl Iterator<Item = NodeId> {
    let entries = document.cells_of("spec").flat_map(|cell| cell.live_entries());
    entries.map(|entry| replica.state().replica_table().id(entry.dot.slot()).node)
}

/// Who has written the results of the checks in this document, and when, in ms since 1970. Concurrent writes give
/// several items.
pub fn result_writes<'a>(replica: &'a Replica, document: &str) -> impl Iterator<Item = (ReplicaId, u64)> + use<'a> {
    let state = replica.state();
    let cells = state.document(document).into_iter().flat_map(|document| document.cells_of("checks"));
    cells.flat_map(|cell| cell.live_entries()).map(|entry| (*state.replica_table().id(entry.dot.slot()), entry.at.ms()))
}

/// True if this node has written the results in the document of the instance, and not a lost host with its name.
pub(super) fn has_own_results(replica: &Replica, instance: &Instance) -> bool {
    let document = format!("{INSTANCES}/{instance}");
    result_writes(replica, &document).any(|(writer, _)| writer.node == replica.id().node)
}

/// The address of its document.
pub fn document_address(instance: &Instance) -> Result<Address, ServiceError> {
    Ok(Address::new(INSTANCES, &instance.to_string())?)
}

/// The writes that register this instance. `old` is the instance of this node with the same id. Programs register
/// again and again, so the same check keeps its result.
pub fn plan_registration(
    mut instance: Instance,
    old: Option<&Instance>,
) -> Result<Vec<(Address, Write)>, ServiceError> {
    if let Some(old) = old.filter(|old| old.spec.port == instance.spec.port) {
        let known: Vec<_> = subjects(old).zip(&old.checks).collect();
        let results = subjects(&instance).zip(&instance.checks).map(|(subject, initial)| {
            known.iter().find(|(known, _)| *known == subject).map_or(*initial, |(_, result)| **result)
        });
        let results: Vec<_> = results.collect();
        instance = instance.with_results(results);
    }
    if old == Some(&instance) {
        return Ok(Vec::new());
    }
    let definition = [set("service", &instance.service), set("node", &instance.node), set("spec", &instance.spec)];
    let edits = definition.into_iter().chain(health_edits(&instance)).collect();
    let mut writes = vec![(document_address(&instance)?, Write::Upsert(edits))];
    if let Some(old) = old.filter(|old| old.service != instance.service) {
        writes.push((document_address(old)?, Write::Delete));
    }
    Ok(writes)
}

/// The write that publishes the new result of the check with this index, and the events of this change after the
/// event `earlier`. `None` if the instance was removed or defined anew.
pub fn plan_health_update(
    instance: &Instance,
    replica: &Replica,
    result: Option<(usize, InstanceHealth)>,
    earlier: Option<ServiceEvent>,
    at_ms: u64,
) -> Option<(Address, Write)> {
    let address = document_address(instance).ok()?;
    let mut stored = read(replica, address.as_str()).filter(|stored| stored.spec == instance.spec)?;
    if let Some((index, result)) = result {
        *stored.checks.get_mut(index)? = result;
    }
    let status = InstanceHealth::worst(&stored.checks);
    let old = std::mem::replace(&mut stored.status, status);
    let event = |kind, answer| ServiceEvent { kind, node: instance.node.clone(), at_ms, answer, backoff_ms: None };
    let health = health_event(old.health, status.health).map(|kind| event(kind, status.answer));
    let breaker = breaker_event(old.breaker, status.breaker).map(|kind| event(kind, None));
    let mut edits = append(replica, &address, &Vec::from_iter([earlier, health, breaker].into_iter().flatten()));
    // A workflow writes only differences, so the same results would still be those of the lost host.
    if result.is_some() && !has_own_results(replica, instance) {
        edits.push(Edit::Unset { field: "checks".into() });
    }
    edits.extend(health_edits(&stored));
    Some((address, Write::Edits(edits)))
}

/// What each check tests: its probe, or else the heartbeats with its id.
fn subjects(instance: &Instance) -> impl Iterator<Item = Result<Check, String>> {
    instance.spec.checks.iter().zip(instance.check_ids()).map(|(check, id)| check.probe.clone().ok_or(id))
}

fn health_edits(instance: &Instance) -> [Edit; 6] {
    [
        set("available", instance.status.is_passing()),
        set("health", instance.status.health),
        set("breaker", instance.status.breaker),
        set("answer", instance.status.answer),
        set("lacks_recovery", instance.status.lacks_recovery),
        set("checks", &instance.checks),
    ]
}

fn validate(instance: &Instance) -> Result<(), ServiceError> {
    if instance.service.len() > NAME_MAX || !instance.service.split('.').all(is_word) {
        return Err(ServiceError::Instance(format!(
            "`{}` is not a valid name for a service with instances: use 1 to {NAME_MAX} letters, digits, `-`, `_` \
             and inner dots",
            shortened(&instance.service)
        )));
    }
    check_name("an instance", &instance.id)?;
    document_address(instance)?;
    if instance.check_ids().collect::<BTreeSet<_>>().len() < instance.spec.checks.len() {
        return Err(ServiceError::Instance("two checks have the same id: change one of them".to_owned()));
    }
    validate_spec(&instance.spec, &instance.node)
}

impl InstanceBreaker {
    /// Continues from a published state. The counts start at 0.
    pub fn new(spec: &InstanceSpec, check: &InstanceCheck, state: BreakerState) -> Self {
        let mut breaker = Breaker::default();
        breaker.state = state;
        Self { breaker, settings: breaker_settings(spec, check), has_recovery: spec.recover.is_some() }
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
            Health::Healthy => self.breaker.on_pass(self.settings),
            Health::Failing => self.breaker.on_failure(self.settings, is_recovering),
            _ => self.breaker.reset_counts(),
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
