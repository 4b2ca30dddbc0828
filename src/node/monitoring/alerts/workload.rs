//! Finds the conditions for the alerts about the user's workload: critical conflicts, VMs that are down or may run
//! twice, unavailable services, and expiring access tokens.

use std::collections::BTreeMap;

use folkmoot_contract::base::shell;
use folkmoot_contract::base::vms::report_stop_command;
use folkmoot_contract::{AccessToken, TokenState, VmFault};
use folkmoot_core::conflict::{Conflict, Status};
use folkmoot_core::document::Address;
use folkmoot_core::document::rule::Severity;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_core::history::audit::HOSTS;
use folkmoot_fleet::Host;
use folkmoot_fleet::alerts::Condition;
use folkmoot_fleet::services::{self, Health, Service, ServiceError, read_service};
use folkmoot_fleet::vms::{self, Crashes, ONE_HOST, Stray, Vm};
use serde_json::json;

use super::inspection::{condition, to_timestamp};
use crate::cluster::access::{AccessTokens, TOKENS_MAX};
use crate::fleet::vm_status::fault_of;
use crate::fleet::vms::Vms;
use crate::fleet::workers::Workers;
use crate::monitoring::Monitor;

/// The number of conflicts to visit while writers wait.
const PAGE: usize = 256;
/// The maximum number of conditions of one kind of conflict. Each evaluation visits them.
const CONFLICTS_MAX: usize = 1_024;
/// A service is not reported while a standby takes over its checks. The wait allows for this many earlier standbys that
/// are off.
const STANDBYS_OFF: usize = 2;
/// A token is reported in the last fifth of its life, but for at most two weeks.
const NOTICE_MS_MAX: u64 = 14 * 86_400_000;

pub(super) fn inspect_conflicts(monitor: &Monitor) -> Vec<Condition> {
    let mut doubled = Vec::new();
    let mut others = BTreeMap::new();
    let mut after = None::<String>;
    loop {
        let replica = monitor.node.inner.replica.read();
        // A broken rule is always an open conflict.
        let page = Vec::from_iter(replica.conflicts().with_status(Status::Open, after.as_deref()).take(PAGE));
        for conflict in page.iter().filter(|listed| listed.field().is_none()).map(|listed| listed.unpack()) {
            match (conflict.document.split_once('/'), conflict.rule.as_deref()) {
                (Some((vms::COLLECTION, id)), Some(ONE_HOST)) if doubled.len() < CONFLICTS_MAX => {
                    doubled.push(id.to_owned());
                }
                _ if conflict.severity == Severity::Critical && others.len() < CONFLICTS_MAX => {
                    others.insert(conflict.document.clone(), critical(&conflict));
                }
                _ => {}
            }
        }
        let Some(last) = page.get(PAGE - 1) else { break };
        after = Some(last.id());
    }
    Vms::of(&monitor.node)
        .statuses_of(&doubled)
        .iter()
        .filter_map(unconfirmed_stop_condition)
        .chain(others.into_values())
        .collect()
}

fn critical(Conflict { id, document, rule, .. }: &Conflict) -> Condition {
    let text = format!("{document} breaks the critical rule \"{}\"", rule.as_deref().unwrap_or_default());
    let advice =
        format!("See the cause with `folkmoot conflicts show {}`, and correct the documents", shell::operand(id));
    condition("conflict_critical", document, text, advice)
}

/// The condition of a VM whose former host has not reported its stop.
fn unconfirmed_stop_condition(vm: &folkmoot_contract::Vm) -> Option<Condition> {
    let id = &vm.id;
    let owner = vm.host.as_deref().unwrap_or("no worker");
    let advice = |worker: &str| report_stop(id, worker, vm.running_under.get(worker).copied());
    let is_extra = |worker: &&String| Some(*worker) != vm.host.as_ref() && !vm.unconfirmed.contains_key(*worker);
    let found = if vm.split {
        let extra = vm.running_on.iter().find(is_extra)?;
        let count = vm.running_on.len();
        let text = format!("the VM {id} may run on {count} workers: {owner} owns it, but {extra} has reported no stop");
        condition("vm_split", id, text, format!("{}, and check the disk of the VM", advice(extra)))
    } else {
        let (former, since_ms) = vm.unconfirmed.first_key_value()?;
        let silence =
            since_ms.map_or_else(|| "is silent".to_owned(), |ms| format!("has been silent since {}", to_timestamp(ms)));
        let text = format!("the VM {id} has moved to {owner}, and {former} has not confirmed the stop. It {silence}");
        condition("vm_unconfirmed", id, text, format!("{}, or start that host again", advice(former)))
    };
    Some(with_hosts(found, &vm.running_on))
}

/// Lets the timeline list the alert under these hosts.
fn with_hosts(mut condition: Condition, hosts: &impl serde::Serialize) -> Condition {
    condition.details.insert(HOSTS.to_owned(), json!(hosts));
    condition
}

pub(super) fn inspect_vms(monitor: &Monitor) -> Option<Vec<Condition>> {
    monitor.node.read_replica(|replica| replica.membership().synced_until(monitor.node.now()))?;
    let handle = Vms::of(&monitor.node);
    let all = monitor
        .node
        .documents(vms::COLLECTION, None)
        .map(|(id, resolved)| handle.0.parse_vm(&id, &resolved.view.fields, resolved.stale));
    let expired = |vm: Vm| {
        let id = &vm.id;
        let worker = vm.host.as_ref().or(vm.running_on.first())?;
        let manual = if vm.failover.is_auto() { "" } else { ", and its failover is manual" };
        let text = format!("the VM {id} is down, or runs without a lease: the lease of {worker} has ended{manual}");
        // A worker that has reported the stop without a quorum still has the lease, but no entry in `running_under`.
        let token = vm.running_under.get(worker).copied().or(vm.lease_ended.map(|end| end.token));
        let warning = earlier_host(monitor, &vm, worker).unwrap_or_default();
        let advice = format!("{warning}{}, and start a supervisor", report_stop(id, worker, token));
        Some(with_hosts(condition("vm_down", id, text, advice), &[worker]))
    };
    let wall_ms = monitor.node.wall_ms();
    let trouble = |vm: Vm| match fault_of(&vm, wall_ms) {
        Some(VmFault::Stray) => vm.strays.first_key_value().map(|(worker, stray)| out_of_control(&vm, worker, *stray)),
        Some(VmFault::Crashing) => vm.crash_loop(wall_ms).map(|crashes| crashing(&vm.id, crashes)),
        Some(VmFault::Down) => vm.host.as_ref().map_or_else(|| not_started(&vm), |host| Some(paused(&vm.id, host))),
        None if vm.is_expired() => expired(vm),
        None => None,
    };
    Some(all.filter_map(trouble).collect())
}

/// Warns if the worker's name now belongs to another host than the one that got the VM.
fn earlier_host(monitor: &Monitor, vm: &Vm, worker: &str) -> Option<String> {
    let ran_at = vm.node_of(worker)?;
    let now_at = Workers::of(&monitor.node).get(worker).ok()?.node?;
    (now_at != ran_at).then(|| format!("The VM ran on an earlier host called {worker}, with the node {ran_at}. "))
}

fn out_of_control(vm: &Vm, worker: &str, stray: Stray) -> Condition {
    let id = &vm.id;
    let report = report_stop(id, worker, vm.running_under.get(worker).copied());
    let (cause, advice) = match stray {
        Stray::Unkillable => (
            "its process has survived SIGKILL",
            format!("Check the storage of {worker}, or turn that host off. If you turn it off: {report}"),
        ),
        Stray::Detached => (
            "its command ended at once, and has probably left it to a daemon",
            format!("{report}. Use --libvirt or a command that stays in the foreground, and run `folkmoot vm start`"),
        ),
        Stray::Unleased => (
            "its libvirt domain runs there without a lease",
            format!("The supervisor on {worker} says why it does not take it over. If none runs there: {report}"),
        ),
        Stray::Duplicate => (
            "a second copy of its libvirt domain runs there without a lease",
            format!("End it there with `virsh destroy`, and check the disk. If no standby runs there: {report}"),
        ),
    };
    let text = format!("the VM {id} may run on {worker} out of control, so no other worker gets it: {cause}");
    with_hosts(condition("vm_stray", id, text, advice), &[worker])
}

fn crashing(id: &str, Crashes { count, worker, cause, gave_up, .. }: &Crashes) -> Condition {
    let outcome = if *gave_up { ", and stays stopped" } else { "" };
    let text = format!("the VM {id} has crashed {count} times in a row{outcome}. On {worker}, it {cause}");
    let advice = format!(
        "Read the output of the supervisor on {worker}, and remove the cause. Then run `folkmoot vm start {0}`. To \
         leave the VM off, run `folkmoot vm stop {0}`",
        shell::operand(id)
    );
    with_hosts(condition("vm_crashing", id, text, advice), &[worker])
}

fn paused(id: &str, worker: &str) -> Condition {
    let text = format!("the VM {id} should run, but is paused on {worker}");
    let advice = format!(
        "On {worker}, `virsh domstate --reason` says why, such as an error of the disk. Remove the cause, and run \
         `virsh resume` there"
    );
    with_hosts(condition("vm_down", id, text, advice), &[worker])
}

fn not_started(vm: &Vm) -> Option<Condition> {
    let id = &vm.id;
    let last = vm.last_supervised_on.first();
    let (cause, advice) = match (&vm.pinned_to, vm.migration.as_ref().map(|migration| &migration.to)) {
        (Some(worker), _) => (
            format!("its failover is manual, and {worker} does not start it"),
            format!(
                "Start a supervisor on {worker}, or read its output. To move the VM, run `folkmoot vm migrate {}`",
                shell::operand_with(id, "--to WORKER")
            ),
        ),
        (None, Some(to)) => {
            (format!("it moves to {to}, which does not start it"), format!("Start a supervisor on {to}"))
        }
        (None, None) => {
            let last = last?;
            (
                format!("it has ended on {last}"),
                "Start a supervisor on a worker that has room and is not drained. One that runs says why it waits"
                    .to_owned(),
            )
        }
    };
    let advice = format!("{advice}. To leave the VM off, run `folkmoot vm stop {}`", shell::operand(id));
    let hosts = Vec::from_iter(vm.pinned_to.as_ref().or(last));
    Some(with_hosts(condition("vm_down", id, format!("the VM {id} should run, but {cause}"), advice), &hosts))
}

fn report_stop(id: &str, worker: &str, token: Option<u64>) -> String {
    let command = report_stop_command(id, worker, Some(token.unwrap_or(0)));
    format!("Make sure that the VM has ended on {worker}. Then run `{command}`")
}

pub(super) fn inspect_services(monitor: &Monitor) -> Option<Vec<Condition>> {
    let (now, names) = monitor.node.read_replica(|replica| {
        Some((replica.membership().synced_until(monitor.node.now())?, services::names(replica)))
    })?;
    let unavailable = |address: Address| {
        let (cause, advice) = monitor.node.read_replica(|replica| unavailability_cause(replica, &address, now))?;
        let text = format!("the service {} is unavailable: {cause}", address.id());
        let advice = format!("{advice}. See `folkmoot service show {}`", shell::operand(address.id()));
        Some(condition("service_unavailable", address.id(), text, advice))
    };
    Some(
        names
            .iter()
            .filter_map(|name| unavailable(Address::parse(name).ok()?))
            .chain(without_instance(monitor))
            .collect(),
    )
}

/// The services of which no instance is both passing and reachable.
fn without_instance(monitor: &Monitor) -> Vec<Condition> {
    let listed = monitor.fleet.instances.list(None, &[]).unwrap_or_default();
    let services = listed.chunk_by(|a, b| a.instance.service.eq_ignore_ascii_case(&b.instance.service));
    let lost = services.filter(|instances| !instances.iter().any(|it| it.available && it.host.reachable));
    let unavailable = |name: &String| {
        let text = format!("the service {name} is unavailable: no reachable instance passes its check");
        let advice = format!("Repair an instance, or its host. See `folkmoot service show {}`", shell::operand(name));
        condition("service_unavailable", name, text, advice)
    };
    lost.map(|instances| unavailable(&instances[0].instance.service)).take(services::SERVICES_MAX).collect()
}

/// The cause and the advice. They do not quote the target, because it can contain a secret.
fn unavailability_cause(replica: &Replica, address: &Address, now: Now) -> Option<(String, &'static str)> {
    let service = match read_service(replica, address, now) {
        Ok(service) => Service { stale: false, ..service },
        Err(ServiceError::NotFound(_)) => return None,
        Err(_) => return Some(("its definition is invalid".to_owned(), "Define it again with `folkmoot service add`")),
    };
    let defined_ms =
        || replica.arrival_times().age_ms(replica.state().document(address.as_str())?, services::SPEC, now);
    let silent_ms = service.last_check.as_ref().map(|it| if it.repeats { 0 } else { it.age_ms }).or_else(defined_ms)?;
    if silent_ms > service.spec.takeover_ms(STANDBYS_OFF + 1) {
        return Some(("no node reports checks of it".to_owned(), "Start the node that owns it, or give it standbys"));
    }
    let check = service.last_check.as_ref().filter(|_| !service.is_available())?;
    let advice = match service.health {
        Health::Blocked => "Allow this check in the settings of that node",
        Health::Unconfirmed => "Check the network of that node, and the service",
        Health::Healthy => "Wait until its breaker closes",
        Health::Failing | Health::Unknown => "Repair the service, or its check",
    };
    Some((format!("the last check on {} says \"{}\"", check.node, check.answer), advice))
}

/// The conditions of access tokens that are about to expire. Also stores the number of active tokens in `active`.
pub(super) fn inspect_tokens(monitor: &Monitor, active: &mut usize) -> Option<Vec<Condition>> {
    let now_ms = monitor.node.read_replica(|replica| replica.membership().synced_until(monitor.node.now()))?.wall_ms;
    let (tokens, _) = AccessTokens::of(&monitor.node).list(None, 2 * TOKENS_MAX).ok()?;
    *active = tokens.iter().filter(|token| token.state == TokenState::Active).count();
    Some(unreplaced(tokens, now_ms))
}

/// The conditions of the tokens that expire without a replacement, which is a token with the same name that lasts
/// longer. A token that has expired is still reported, because its client now fails. The report ends after another
/// lifetime of the token, so that the tokens of short jobs need no revocation.
fn unreplaced(mut tokens: Vec<AccessToken>, now_ms: u64) -> Vec<Condition> {
    tokens.retain(|token| token.state != TokenState::Revoked);
    tokens.sort_by_key(|token| token.expires_ms.unwrap_or(u64::MAX));
    let mut longest = BTreeMap::new();
    longest.extend(tokens.iter().map(|token| (&token.name, token)));
    let expiring = |AccessToken { id, name, created_ms, expires_ms, .. }: &AccessToken| {
        let expires_ms = (*expires_ms)?;
        let life_ms = expires_ms.saturating_sub(*created_ms);
        let reported = expires_ms - NOTICE_MS_MAX.min(life_ms / 5)..expires_ms.saturating_add(life_ms);
        reported.contains(&now_ms).then(|| {
            let verb = if now_ms < expires_ms { "expires" } else { "expired" };
            let text = format!("the token {id} {verb} at {}", to_timestamp(expires_ms));
            let advice = format!(
                "Create a token with the same name and rights, and give it to the client. If nobody needs it, run \
                 `folkmoot token rm {}`",
                shell::operand(id)
            );
            Condition { value: Some(life_ms as f64 / 3.6e6), ..condition("token_expiring", name, text, advice) }
        })
    };
    longest.into_values().filter_map(expiring).collect()
}

#[cfg(test)]
mod tests {
    use folkmoot_contract::Role;

    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// A token of 90 days.
    fn token(created_day: u64, state: TokenState) -> AccessToken {
        let id = format!("ci.{created_day}");
        let name = "ci".to_owned();
        let created_ms = created_day * DAY_MS;
        let expires_ms = Some(created_ms + 90 * DAY_MS);
        AccessToken { id, name, role: Role::Read, collections: None, rate: None, created_ms, expires_ms, state }
    }

    #[test]
    fn an_expired_token_is_reported_until_it_is_replaced_revoked_or_long_gone() {
        use TokenState::{Active, Expired, Revoked};
        let said = |tokens, day: u64| String::from_iter(unreplaced(tokens, day * DAY_MS).into_iter().map(|it| it.text));
        assert_eq!(said(vec![token(0, Active)], 75), "");
        assert!(said(vec![token(0, Active)], 76).starts_with("the token ci.0 expires at"));
        for day in [90, 179] {
            assert!(said(vec![token(0, Expired)], day).starts_with("the token ci.0 expired at"));
        }
        assert_eq!(said(vec![token(0, Expired)], 180), "");
        assert_eq!(said(vec![token(0, Revoked)], 91), "");
        assert_eq!(said(vec![token(91, Active), token(0, Expired)], 91), "");
    }
}
