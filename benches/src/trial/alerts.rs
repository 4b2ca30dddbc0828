//! Reads the alerts of the nodes. A fault must explain the kind, the node, the subject and the time of each one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::Deserialize;

use super::fault::{Fault, Outage, Roles, host_of, name};
use super::fleet::Fleet;
use super::journal::{Journal, Oracle, wall_ms};
use super::vms;

/// An alert may outlast its fault by this time. A node tries to reach a lost member at least every 30 s.
const RECOVERY_MS: u64 = 35_000;
/// The alert `partition` waits this long before it fires.
const PARTITION_MS: u64 = 10_000;

#[derive(Debug, Deserialize)]
struct Listed {
    alerts: Vec<Alert>,
    resolved: Vec<Alert>,
}

#[derive(Debug, Default, Deserialize)]
struct Alert {
    kind: String,
    subject: String,
    state: String,
    text: String,
    at: u64,
    resolved_at: Option<u64>,
    /// The first unreachable members of a `partition`.
    #[serde(default)]
    hosts: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Alerts {
    /// Each fault, and the wall times at which it explains alerts.
    faults: RefCell<Vec<(Range<u64>, Fault)>>,
    /// The time at which the fleet was ready.
    pub start_ms: Cell<u64>,
    /// The host, kind, subject, time and verdict of each alert that is in the journal.
    recorded: RefCell<BTreeSet<String>>,
    /// For each host, the members that it misses without a cause, and since when.
    missed: RefCell<BTreeMap<usize, BTreeMap<String, u64>>>,
}

impl Alerts {
    pub fn on_fault(&self, fault: &Fault) {
        self.faults.borrow_mut().push((wall_ms()..u64::MAX, fault.clone()));
    }

    pub fn on_repair(&self) {
        if let Some((times, _)) = self.faults.borrow_mut().last_mut() {
            times.end = wall_ms() + RECOVERY_MS;
        }
    }

    /// A node also lists its resolved alerts, so no alert is missed between two calls.
    pub async fn poll(&self, fleet: &Fleet, host: usize, journal: &Journal) {
        let mut listed: Listed = match fleet.clients[host].read("/v1/alerts").await {
            Ok(listed) => listed,
            Err(_) if !fleet.runs(host) => return,
            Err(error) => return journal.violation(Oracle::Operation, &format!("cannot read the alerts: {error}")),
        };
        // A new node names a member by its id until it has the data of the cluster.
        for alert in listed.alerts.iter_mut().chain(&mut listed.resolved) {
            if let Some(name) = fleet.name_of(&alert.subject) {
                alert.subject = name;
            }
        }
        let roles = fleet.roles;
        let now_ms = wall_ms();
        let firing = listed.alerts.iter().filter(|alert| alert.state == "firing").map(|alert| (alert, now_ms));
        let resolved = listed.resolved.iter().map(|alert| (alert, alert.at));
        for (alert, at_ms) in firing.chain(resolved).filter(|(_, at_ms)| *at_ms >= self.start_ms.get()) {
            let Alert { kind, subject, text, at, .. } = alert;
            let has_cause = match kind.as_str() {
                // This alert can last for many rounds, and names the members that were missing at its end.
                "partition" => self.explains_partition(roles, host, alert, alert.resolved_at.unwrap_or(at_ms)),
                _ => self.any_fault(at_ms, |fault| explains(fault, roles, host, alert)),
            };
            if !self.recorded.borrow_mut().insert(format!("{host} {kind} {subject} {at} {has_cause}")) {
                continue;
            }
            if has_cause {
                journal.count(&format!("alerts with a cause: `{kind}`"), 1);
                journal.record(Oracle::Alerts, Ok(1));
            } else {
                journal.violation(Oracle::Alerts, &format!("{kind} is {} on {}: {text}", alert.state, name(host)));
            }
        }
    }

    /// This alert always fires, because one member is off. So each further member that it names needs a cause, once it
    /// has been missing for long enough to fire the alert by itself.
    fn explains_partition(&self, roles: Roles, host: usize, alert: &Alert, at_ms: u64) -> bool {
        let has_cause = |other| other == roles.off() || self.any_fault(at_ms, |it| separates(it, roles, host, other));
        let mut unexplained = alert.hosts.iter().filter(|other| !host_of(other).is_some_and(has_cause));
        if alert.state != "firing" {
            return unexplained.next().is_none();
        }
        let mut missed = self.missed.borrow_mut();
        let since = missed.entry(host).or_default();
        *since = unexplained.map(|other| (other.clone(), since.get(other).copied().unwrap_or(at_ms))).collect();
        since.values().all(|since_ms| at_ms < since_ms + PARTITION_MS)
    }

    fn any_fault(&self, at_ms: u64, explains: impl Fn(&Fault) -> bool) -> bool {
        self.faults.borrow().iter().any(|(times, fault)| times.contains(&at_ms) && explains(fault))
    }
}

fn explains(fault: &Fault, roles: Roles, host: usize, alert: &Alert) -> bool {
    let lacks_quorum = |host: &usize| !fault.has_quorum(*host);
    let hits_vm = || vms::placements(roles).any(|(vm, hosts)| vm == alert.subject && hosts.iter().any(lacks_quorum));
    let is_cut_off = |other| !fault.side_of(host).contains(&other);
    match alert.kind.as_str() {
        "no_quorum" => lacks_quorum(&host),
        "voter_lost" => host_of(&alert.subject).is_some_and(is_cut_off),
        "lag" => host_of(&alert.subject).is_some_and(|other| separates(fault, roles, host, other)),
        "vm_split" | "vm_unconfirmed" => hits_vm(),
        // A node without a quorum does not learn that a lease was renewed.
        "vm_down" => hits_vm() || lacks_quorum(&host),
        "not_joined" => host == fault.down && fault.outage == Outage::Replacement,
        _ => false,
    }
}

/// Two hosts on one side can also lose each other: without the voters that tell who is alive, or without their relay.
fn separates(fault: &Fault, roles: Roles, host: usize, other: usize) -> bool {
    let need_relay = [host, other].iter().all(|host| roles.behind_nat().contains(host));
    !fault.side_of(host).contains(&other) || fault.voters_reached(host) == 0 || need_relay
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROLES: Roles = Roles::of(9);

    fn fault() -> Fault {
        Fault { outage: Outage::Crash, down: 3, sides: [vec![0], vec![1, 2, 4, 5, 6]], voters: vec![0, 1, 2] }
    }

    #[test]
    fn a_fault_explains_only_alerts_about_the_hosts_that_it_hits() {
        let explained = |host, kind: &str, subject: &str| {
            explains(&fault(), ROLES, host, &Alert { kind: kind.into(), subject: subject.into(), ..Alert::default() })
        };
        assert!(explained(0, "no_quorum", "") && !explained(1, "no_quorum", ""));
        assert!(explained(1, "voter_lost", "node-1") && !explained(1, "voter_lost", "node-3"));
        assert!(!explained(0, "diverged", "node-2"));
    }

    #[test]
    fn the_member_that_is_off_does_not_excuse_a_partition_that_stays() {
        let alerts = Alerts { faults: RefCell::new(vec![(0..1_000, fault())]), ..Alerts::default() };
        let alert = Alert { state: "firing".into(), hosts: vec!["node-1".into(), "node-8".into()], ..Alert::default() };
        let explained = [500, 2_000, 12_000].map(|at_ms| alerts.explains_partition(ROLES, 1, &alert, at_ms));
        assert_eq!(explained, [true, true, false]);
    }
}
