//! Reads and writes the document of a service: its definition, and the *reports* in which each checking node publishes
//! its latest result. Readers get the health of the service from these reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

pub use folkmoot_base::services::{Health, LastCheck, Service};
use folkmoot_core::clock::ReplicaId;
use folkmoot_core::crdt::{FieldKind, map};
use folkmoot_core::document::{Address, CellKey, Document, Edit, FieldReadResult, builtin, exists};
use folkmoot_core::engine::{Now, Replica};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

use super::Answer;
use super::breaker::{Breaker, BreakerState};
use super::spec::{ServiceError, ServiceSpec, precedence, subject_hash, validate};
use crate::name::check_name;

/// The collection with one document for each service.
pub const COLLECTION: &str = "services";
/// The field that holds the [`ServiceSpec`]. A document without this field is not checked.
pub const SPEC: &str = "health_check";
const REPORTS: &str = "health_reports";
/// The maximum number of services in a cluster. If all fail, they cause 33 writes per second at the default interval.
pub const SERVICES_MAX: usize = 1_000;

/// The latest result of one node's health checks of a service, with the state of its circuit breaker, as the node
/// publishes it in the service's document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HealthReport {
    /// Higher than the number of every report that the writer knew.
    pub n: u64,
    /// A hash of the check and the owner to which this report applies. See `subject_hash`.
    pub subject: u32,
    pub at_ms: u64,
    pub took_ms: u64,
    pub answer: Answer,
    pub health: Health,
    pub breaker: Breaker,
    /// No check of this subject has passed yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_recovery: bool,
    /// True for a *standing* report. Its writer reports only changes, so the report stays valid while that process
    /// runs, can be reached and can write.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stands: bool,
    /// How long the checks had been passing, failing or blocked when this report was written. It is a duration and not
    /// a time, so that a node with another clock can continue it.
    #[serde(default)]
    pub streak_ms: u64,
}

impl HealthReport {
    /// True if both checks have passed, failed or were blocked. It does not matter whether a failure is confirmed,
    /// because a takeover would otherwise look like a change of the service.
    fn has_same_verdict(&self, other: &Self) -> bool {
        let verdict = |it: &Self| if it.health == Health::Unconfirmed { Health::Failing } else { it.health };
        verdict(self) == verdict(other)
    }

    /// True if both say the same about the service.
    fn has_same_status(&self, other: &Self) -> bool {
        let content = |it: &Self| {
            let Breaker { state, failures, openings, wait_ms, .. } = it.breaker;
            (it.subject, it.answer, it.health, it.is_new, it.lacks_recovery, (state, failures, openings, wait_ms))
        };
        content(self) == content(other)
    }
}

/// The parsed document of a service: its definition, and each node's latest report of its health check. Reports about
/// an earlier check or owner are left out.
#[derive(Debug)]
pub(super) struct ServiceRecord {
    pub address: Address,
    pub spec: ServiceSpec,
    /// Each node's report, and the time in ms since it was last known to hold.
    pub reports: BTreeMap<String, (HealthReport, u64)>,
    /// For the reports that stand: the process that wrote each, and its age in ms.
    pub standing: BTreeMap<String, (ReplicaId, u64)>,
}

/// Reads a service from its document on this node.
pub fn read_service(replica: &Replica, address: &Address, now: Now) -> Result<Service, ServiceError> {
    let record = ServiceRecord::read(replica, address, now)?;
    let shown = record.effective_report();
    let breaker = shown.map(|(_, report, _)| report.breaker).unwrap_or_default();
    Ok(Service {
        name: address.id().to_owned(),
        health: shown.map_or(Health::Unknown, |(_, report, _)| report.health),
        breaker: breaker.state,
        stale: shown.is_none_or(|(_, _, age_ms)| age_ms > record.spec.stale_after_ms()),
        has_passed: shown.is_some_and(|(_, report, _)| !report.is_new),
        lacks_recovery: shown.is_some_and(|(_, report, _)| report.lacks_recovery),
        failures: breaker.failures,
        backoff_ms: (breaker.state == BreakerState::Open).then_some(breaker.wait_ms),
        last_check: shown.map(|(node, HealthReport { at_ms, took_ms, answer, streak_ms, .. }, age_ms)| {
            let standing = record.standing.get(node).filter(|(writer, _)| replica.membership().is_live(writer));
            let (age_ms, repeats) = standing.map_or((age_ms, false), |(_, age_ms)| (*age_ms, true));
            let streak_ms = if repeats { record.streak_ms(node) } else { streak_ms };
            LastCheck { node: node.to_owned(), at_ms, age_ms, took_ms, answer, repeats, streak_ms }
        }),
        spec: record.spec.clone(),
    })
}

impl ServiceRecord {
    pub fn read(replica: &Replica, address: &Address, now: Now) -> Result<Self, ServiceError> {
        let name = || address.id().to_owned();
        let (document, spec) = field(replica, address, SPEC).ok_or_else(|| ServiceError::NotFound(name()))?;
        // The cause can quote a value of any length.
        let unreadable =
            |cause: String| ServiceError::Unreadable { name: name(), cause: cause.chars().take(200).collect() };
        let spec = ServiceSpec::deserialize(spec).map_err(|error| unreadable(error.to_string()))?;
        validate(&spec).map_err(|error| unreadable(error.to_string()))?;
        let subject = subject_hash(&spec);
        let mut standing = BTreeMap::new();
        let reports = map_entries(replica, address, REPORTS).into_iter().filter_map(|(node, report)| {
            let report = HealthReport::deserialize(report).ok().filter(|report| report.subject == subject)?;
            let sub = map::encode_key(FieldKind::Lww, &node);
            let cell = document.cell(&CellKey { field: REPORTS, tag: FieldKind::Map.tag(), sub: &sub }.encode())?;
            let age_ms = replica.arrival_times().cell_age_ms(cell, now)?;
            // A copy of an old report would look fresh. So a report counts only if its own node wrote it.
            let mut writers = cell.live_entries().map(|entry| replica.state().replica_table().id(entry.dot.slot()));
            if !writers.all(|writer| replica.members().get(&writer.node).is_none_or(|member| member.name == node)) {
                return None;
            }
            let newest = cell.live_entries().max_by_key(|entry| entry.at).filter(|_| report.stands);
            let writer = newest.map(|entry| *replica.state().replica_table().id(entry.dot.slot()));
            standing.extend(writer.map(|writer| (node.clone(), (writer, age_ms))));
            let off_work_ms = writer.and_then(|writer| replica.membership().not_live_for_ms(&writer, now));
            Some((node, (report, off_work_ms.map_or(age_ms, |ms| ms.min(age_ms)))))
        });
        Ok(Self { address: address.clone(), reports: reports.collect(), standing, spec })
    }

    /// The report of this process, if it stands.
    pub fn own_standing_report(&self, replica: &Replica) -> Option<HealthReport> {
        let me = &replica.config().name;
        self.standing.get(me).filter(|(writer, _)| *writer == replica.id())?;
        self.reports.get(me).map(|(report, _)| *report)
    }

    /// The edit that retracts the standing report of this process, so that the report becomes stale with age.
    pub fn plan_retraction(&self, replica: &Replica) -> Option<Edit> {
        let me = &replica.config().name;
        let own = self.own_standing_report(replica)?;
        let value = json!(HealthReport { stands: false, streak_ms: self.streak_ms(me), ..own });
        Some(Edit::SetKey { field: REPORTS.into(), key: me.clone(), value })
    }

    /// The streak in a node's report, continued until now.
    fn streak_ms(&self, node: &str) -> u64 {
        let Some((report, age_ms)) = self.reports.get(node) else { return 0 };
        let written_ms = self.standing.get(node).map_or(*age_ms, |(_, age_ms)| *age_ms);
        report.streak_ms.saturating_add(written_ms)
    }

    /// Ranks the nodes that check a service at the same time: the lowest rank wins. A clear result comes before an
    /// unclear one, and the owner comes before the standbys.
    pub fn rank(&self, node: &str, health: Health) -> (u8, u64) {
        let doubt = match health {
            Health::Healthy | Health::Failing => 0,
            Health::Unconfirmed | Health::Unknown => 1,
            Health::Blocked => 2,
        };
        (doubt, precedence(&self.spec, self.address.id(), node).unwrap_or(u64::MAX))
    }

    /// The report that readers see, with its node and its age. If all reports are stale, readers see the latest one.
    pub fn effective_report(&self) -> Option<(&str, HealthReport, u64)> {
        let all = self.reports.iter().map(|(node, (report, age_ms))| (node.as_str(), *report, *age_ms));
        all.min_by_key(|(node, report, age_ms)| {
            let is_stale = *age_ms > self.spec.stale_after_ms();
            (is_stale, (!is_stale).then(|| self.rank(node, report.health)), Reverse(report.n))
        })
    }

    /// Returns the edits that replace the report of a node, and remove the stale reports of other nodes. A
    /// report that still stands is not replaced.
    pub fn plan_report(&self, replica: &Replica, node: &str, report: HealthReport) -> Vec<Edit> {
        let is_fresh = |other: &str| self.reports.get(other).is_some_and(|(_, age)| *age <= self.spec.stale_after_ms());
        let old =
            map_entries(replica, &self.address, REPORTS).into_iter().filter(|(key, _)| key != node && !is_fresh(key));
        let n = self.reports.values().map(|(report, _)| report.n).max().unwrap_or_default().saturating_add(1);
        let standing = self.own_standing_report(replica);
        // After a restart or a takeover, the streak continues from the report that readers see.
        let shown = self.effective_report().map(|(writer, shown, _)| (writer, shown));
        let previous = standing.map(|own| (node, own)).or(shown).filter(|(_, it)| it.has_same_verdict(&report));
        let streak_ms = previous.map_or(0, |(writer, _)| self.streak_ms(writer));
        let report = HealthReport { n, stands: true, streak_ms, ..report };
        let is_new = !standing.is_some_and(|own| own.has_same_status(&report));
        let own = is_new.then(|| Edit::SetKey { field: REPORTS.into(), key: node.to_owned(), value: json!(report) });
        old.map(|(key, _)| Edit::UnsetKey { field: REPORTS.into(), key }).chain(own).collect()
    }
}

/// Validates the name of a service, and returns the address of its document.
pub fn address(name: &str) -> Result<Address, ServiceError> {
    check_name("a service", name)?;
    Ok(Address::new(COLLECTION, name)?)
}

/// True if the document exists and has a check. The check may be invalid.
pub fn is_service(replica: &Replica, name: &str) -> bool {
    replica.state().document(name).is_some_and(has_check)
}

/// The names of the documents of all services, in order. Plain writes and partitions can exceed [`SERVICES_MAX`]. The
/// newest definitions are then left out, and no node checks them. So a new service cannot displace an old one.
pub fn names(replica: &Replica) -> Vec<Arc<str>> {
    let mut services: Vec<_> = replica.state().visible_in(COLLECTION).filter(|(_, it)| has_check(it)).collect();
    if services.len() > SERVICES_MAX {
        let defined =
            |it: &Document| it.cells_of(SPEC).flat_map(|cell| cell.live_entries()).map(|entry| entry.at).max();
        services.sort_by_cached_key(|(_, document)| defined(document));
        services.truncate(SERVICES_MAX);
        services.sort_by_key(|(name, _)| *name);
    }
    services.into_iter().map(|(name, _)| name.clone()).collect()
}

/// Returns the edit that defines a service, or replaces its definition.
pub fn plan_definition(
    replica: &Replica,
    address: &Address,
    spec: &ServiceSpec,
    now: Now,
) -> Result<Edit, ServiceError> {
    let me = &replica.config().name;
    let known = || ServiceRecord::read(replica, address, now).ok()?.spec.owner;
    let owner = spec.owner.clone().or_else(known).unwrap_or_else(|| me.clone());
    let complete = ServiceSpec { owner: Some(owner), ..spec.clone() };
    validate(&complete)?;
    let is_member = |node: &String| node == me || replica.members().present_entries().any(|(_, it)| it.name == *node);
    if let Some(stranger) = spec.owner.iter().chain(spec.standbys.iter().flatten()).find(|node| !is_member(node)) {
        return Err(ServiceError::NoMember(stranger.clone()));
    }
    if !is_service(replica, address.as_str()) && names(replica).len() >= SERVICES_MAX {
        return Err(ServiceError::TooMany);
    }
    Ok(Edit::Set { field: SPEC.into(), value: json!(complete) })
}

/// The entries of a map field, sorted by key.
pub(super) fn map_entries(replica: &Replica, address: &Address, name: &str) -> Map<String, Json> {
    match field(replica, address, name) {
        Some((_, Json::Object(entries))) => entries,
        _ => Map::new(),
    }
}

fn has_check(document: &Document) -> bool {
    exists(document) && document.cells_of(SPEC).any(|cell| cell.live_entries().next().is_some())
}

/// Reads one field. Every node reads every report, so this avoids decoding the events each time.
fn field<'a>(replica: &'a Replica, address: &Address, name: &str) -> Option<(&'a Document, Json)> {
    let document = replica.state().document(address.as_str()).filter(|document| exists(document))?;
    let value = match FieldReadResult::of(document, name, builtin(COLLECTION)?, replica.state().replica_table()) {
        FieldReadResult::Missing => None,
        FieldReadResult::Plain(value) => Some(value),
        FieldReadResult::Contested => replica.view(address.as_str())?.fields.remove(name),
    };
    Some((document, value?))
}
