//! The workflow that checks the services that one node is responsible for, and publishes the results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::document::Address;
use folkmoot_core::engine::Replica;

use super::events::{EventKind, ServiceEvent, append};
use super::executor::yield_now;
use super::scheduler::{CheckAttempt, CheckScheduler, CheckTiming, Prober, SchedulerEvent};
use super::spec::subject_hash;
use super::status::{COLLECTION, HealthReport, ServiceRecord, is_service, names};
use super::watcher::ServiceWatcher;
use crate::host::{FellBehind, Host, either};

/// The least time between two scans at the services. Waking at every change would slow down a busy node.
const SCAN_INTERVAL_MS_MIN: u64 = 250;
/// The longest time between two scans.
const IDLE_MS_MAX: u64 = 60_000;
/// The longest time between two scans while the node cannot write.
const UNWRITABLE_MS_MAX: u64 = 1_000;

/// Checks the services that this node owns or has taken over, until the node stops.
pub async fn monitor<H: Host, P: Prober>(host: H, prober: P) {
    let me = host.read_replica(|replica| replica.config().name.clone());
    let changes = host.change_count();
    let services = BTreeMap::new();
    let scheduler = CheckScheduler::new(host.clone());
    let mut monitor = Monitor { host, prober, me, changes, services, scheduler, cannot_write: false };
    monitor.read_all();
    let prefix = format!("{COLLECTION}/");
    while !monitor.host.is_stopping() {
        monitor.read_changes();
        let idle = Duration::from_millis(monitor.start_due());
        if monitor.retract_reports() {
            yield_now().await;
        }
        let host = &monitor.host;
        let changes = monitor.changes;
        let changed = async {
            host.wait_for_change_in(changes, &prefix).await;
            host.sleep(Duration::from_millis(SCAN_INTERVAL_MS_MIN)).await;
        };
        if let Ok((name, done)) = either(monitor.scheduler.next_done(), either(host.sleep(idle), changed)).await {
            monitor.read_changes();
            monitor.finish(&name, done);
            yield_now().await;
        }
    }
}

struct Monitor<H, P> {
    host: H,
    prober: P,
    me: String,
    /// The position in the changes of the node.
    changes: u64,
    /// The services by document name. A service with an invalid definition has no watcher.
    services: BTreeMap<Arc<str>, Option<ServiceWatcher>>,
    scheduler: CheckScheduler<H, Arc<str>>,
    /// True if the node refused writes at the last look.
    cannot_write: bool,
}

impl<H: Host, P: Prober> Monitor<H, P> {
    fn read_all(&mut self) {
        self.list_services();
        let all: Vec<Arc<str>> = self.services.keys().cloned().collect();
        all.iter().for_each(|name| self.read(name));
    }

    fn read_changes(&mut self) {
        let prefix = format!("{COLLECTION}/");
        let mut changed = BTreeSet::new();
        loop {
            match self.host.next_changed(&mut self.changes, &prefix) {
                Ok(Some(name)) => _ = changed.insert(name),
                Ok(None) => break,
                Err(FellBehind) => {
                    self.changes = self.host.change_count();
                    return self.read_all();
                }
            }
        }
        let is_listed_wrongly = |name: &Arc<str>| {
            self.host.read_replica(|replica| is_service(replica, name)) != self.services.contains_key(name)
        };
        if changed.iter().any(is_listed_wrongly) {
            self.list_services();
        }
        changed.iter().for_each(|name| self.read(name));
    }

    /// Forgets the services that were removed, and reads the new ones.
    fn list_services(&mut self) {
        let names = self.host.read_replica(names);
        self.services.retain(|name, _| names.binary_search(name).is_ok());
        for name in names {
            if !self.services.contains_key(&name) {
                self.services.insert(name.clone(), None);
                self.read(&name);
            }
        }
    }

    fn read(&mut self, name: &Arc<str>) {
        let (Some(known), Ok(address)) = (self.services.get_mut(name), Address::parse(name)) else { return };
        let now = self.host.now();
        match (self.host.read_replica(|replica| ServiceRecord::read(replica, &address, now)), known.as_mut()) {
            (Ok(record), Some(watcher)) => watcher.update(record, &self.me, now),
            (record, _) => *known = record.ok().map(|record| ServiceWatcher::new(record, now)),
        }
    }

    /// Starts the jobs that are due, as far as the limits allow. Returns the time until the next call, in ms.
    fn start_due(&mut self) -> u64 {
        let now = self.host.now();
        let services = &mut self.services;
        let cannot_write = !services.is_empty()
            && self.host.read_replica(|replica| {
                services.values_mut().flatten().for_each(|it| it.begin_if_due(replica, now));
                replica.membership().cannot_write(&replica.id().node)
            });
        // Once this node can write again, the others trust its last reports again, although these lack the results that
        // it could not write. So all checks run at once.
        if std::mem::replace(&mut self.cannot_write, cannot_write) && !cannot_write {
            services.values_mut().flatten().filter_map(|it| it.duty.as_mut()).for_each(|duty| duty.is_urgent = true);
        }
        self.schedule_duties();
        let idle_ms = self.scheduler.start_due(|name| {
            let ServiceWatcher { record: ServiceRecord { address, spec, .. }, duty, .. } =
                self.services.get(name)?.as_ref()?;
            Some(CheckAttempt {
                prober: self.prober.clone(),
                service: address.id().to_owned(),
                check: spec.check.clone(),
                is_owner: spec.is_owner(&self.me),
                timeout_ms: spec.timeout_ms(),
                was_recovering: duty.as_ref()?.wants_recovery,
            })
        });
        let due_ms = self.services.values().flatten().map(ServiceWatcher::due_ms).min().unwrap_or(u64::MAX);
        let idle_ms_max = if cannot_write { UNWRITABLE_MS_MAX } else { IDLE_MS_MAX };
        idle_ms.min(due_ms.saturating_sub(now.mono_ms()).clamp(SCAN_INTERVAL_MS_MIN, idle_ms_max))
    }

    /// Retracts each standing report of this node that no recent check has confirmed. Returns true if there was one.
    fn retract_reports(&self) -> bool {
        let now = self.host.now();
        let watchers = self.services.values().flatten();
        let due: Vec<_> =
            self.host.read_replica(|replica| watchers.filter(|it| it.must_retract(replica, now)).collect());
        for address in due.iter().map(|watcher| &watcher.record.address) {
            let retract = |replica: &Replica| ServiceRecord::read(replica, address, now).ok()?.plan_retraction(replica);
            if let Err(error) = self.host.edit_with(address, |replica| Vec::from_iter(retract(replica))) {
                tracing::debug!(service = address.id(), %error, "cannot retract the report of a check");
            }
        }
        !due.is_empty()
    }

    /// Tells the scheduler which services this node checks, and starts their recovery commands.
    fn schedule_duties(&mut self) {
        self.scheduler
            .retain(|name| matches!(self.services.get(name), Some(Some(ServiceWatcher { duty: Some(_), .. }))));
        for (name, watcher) in &mut self.services {
            let Some(ServiceWatcher { record: ServiceRecord { address, spec, .. }, duty: Some(duty), .. }) = watcher
            else {
                continue;
            };
            if std::mem::take(&mut duty.is_new) {
                self.scheduler.schedule(name.clone(), CheckTiming::new(name, &spec.check, spec.interval_ms));
            }
            if std::mem::take(&mut duty.is_urgent) {
                self.scheduler.make_due_now(name);
            }
            if duty.wants_recovery
                && self.scheduler.can_start_recovery(name)
                && let Some(command) = spec.recovery_at(&self.me)
            {
                duty.wants_recovery = false;
                self.scheduler.start_recovery(name.clone(), self.prober.clone(), address.id(), command);
            }
        }
    }

    fn finish(&mut self, name: &str, done: SchedulerEvent) {
        let Some(Some(watcher)) = self.services.get_mut(name) else { return };
        let (Some(duty), now) = (watcher.duty.as_mut(), self.host.now()) else { return };
        let checked = match done {
            SchedulerEvent::Checked(checked) if !duty.is_new => checked,
            SchedulerEvent::Recovered(answer) => {
                let kind = EventKind::Recovery;
                let node = self.me.clone();
                let at_ms = now.wall_ms;
                return duty.events.push(ServiceEvent { kind, node, at_ms, answer: Some(answer), backoff_ms: None });
            }
            SchedulerEvent::Checked(_) | SchedulerEvent::Heartbeat => return,
        };
        if let Some((report, events)) = self.host.read_replica(|replica| watcher.on_checked(checked, replica, now)) {
            let address = &watcher.record.address;
            let recovery = watcher.record.spec.recovery_at(&self.me);
            let lacks_recovery = recovery.is_some_and(|command| !self.prober.has_recovery(address.id(), command));
            publish(&self.host, &self.me, address, HealthReport { lacks_recovery, ..report }, &events);
            let standing = self
                .host
                .read_replica(|replica| ServiceRecord::read(replica, address, now).ok()?.own_standing_report(replica));
            watcher.on_published(standing);
        }
    }
}

/// Writes a report and its events together, if anything has changed. If the node cannot write, the status becomes
/// stale, and a standby takes over. The events are then only in the log.
fn publish<H: Host>(host: &H, me: &str, address: &Address, report: HealthReport, events: &[ServiceEvent]) {
    for event in events {
        let answer = event.answer.map(tracing::field::display);
        tracing::info!(service = address.id(), event = event.kind.name(), answer, "a service changed");
    }
    let now = host.now();
    let written = host.edit_with(address, |replica| match ServiceRecord::read(replica, address, now) {
        Ok(record) if subject_hash(&record.spec) == report.subject => {
            [record.plan_report(replica, me, report), append(replica, address, events)].concat()
        }
        _ => Vec::new(),
    });
    if let Err(error) = written {
        tracing::debug!(service = address.id(), %error, "cannot write the report of a check");
    }
}
