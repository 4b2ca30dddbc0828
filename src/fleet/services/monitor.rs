//! The workflow that runs the checks and the recovery commands of one node, and publishes their results.

use std::collections::{BTreeMap, BTreeSet};
use std::future::{Future, poll_fn};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use folkmoot_core::document::Address;
use folkmoot_core::engine::hooks::Mutant;
use xxhash_rust::xxh3::xxh3_64;

use super::answer::{Answer, CheckOutcome};
use super::events::{EventKind, ServiceEvent, append};
use super::jobs::{Cost, Job, JobKind, Load, QUICK_MS, RECOVERIES_AT_ONCE_MAX, next_done, within};
use super::spec::Check;
use super::status::{COLLECTION, Record, Report, is_service, names};
use super::watcher::{Checked, Watcher};
use crate::host::{FellBehind, Host, either};

/// The node stops a recovery command after this time.
pub const RECOVERY_MS_MAX: u64 = 120_000;
/// The node reads the changed services at this interval. Waking at every change would slow down a busy node.
const LOOK_MS: u64 = 250;
/// If more checks than this run at once, the node moves the second check of each service to an earlier time. This
/// spreads the checks over the interval.
const CROWD: usize = 8;

/// Runs checks and commands. A node uses its network and starts processes. The simulator has mock services.
///
/// The monitor drops a future when its time is over. This must close the connection, or stop the command.
pub trait Prober: Clone + Send + Sync + 'static {
    /// Runs one check. If `is_owner` is false, this node is a standby, and must refuse loopback addresses.
    fn check(&self, service: &str, check: &Check, is_owner: bool) -> impl Future<Output = Answer> + Send;

    /// Runs the recovery command of a service.
    fn recover(&self, service: &str, command: &str) -> impl Future<Output = Answer> + Send;

    /// True if this node has this recovery command for this service.
    fn has_recovery(&self, _service: &str, _command: &str) -> bool {
        true
    }

    /// The outcome of a check that has just timed out. The prober may know that this node caused the delay.
    fn explain_timeout(&self, _check: &Check, _timeout: Duration) -> CheckOutcome {
        CheckOutcome::TimedOut
    }
}

/// Checks the services that this node owns or has taken over, until the node stops.
pub async fn monitor<H: Host, P: Prober>(host: H, prober: P) {
    let me = host.look(|replica| replica.config().name.clone());
    let (changes, services) = (host.changes(), BTreeMap::new());
    let mut monitor = Monitor { host, prober, me, changes, services, jobs: Vec::new(), tickets: 0 };
    monitor.read_all();
    while !monitor.host.is_stopping() {
        monitor.read_changes();
        let idle = Duration::from_millis(monitor.start_due());
        if let Ok(done) = either(next_done(&mut monitor.jobs), monitor.host.sleep(idle)).await {
            monitor.read_changes();
            monitor.finish(done);
            // Many checks can end at once, and each result is a write. Let other tasks run in between.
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
    services: BTreeMap<Arc<str>, Option<Watcher>>,
    jobs: Vec<Job>,
    tickets: u64,
}

impl<H: Host, P: Prober> Monitor<H, P> {
    fn read_all(&mut self) {
        self.list_services();
        let all: Vec<Arc<str>> = self.services.keys().cloned().collect();
        all.iter().for_each(|name| self.read(name));
    }

    fn read_changes(&mut self) {
        let (prefix, mut changed) = (format!("{COLLECTION}/"), BTreeSet::new());
        loop {
            match self.host.next_changed(&mut self.changes, &prefix) {
                Ok(Some(name)) => _ = changed.insert(name),
                Ok(None) => break,
                Err(FellBehind) => {
                    self.changes = self.host.changes();
                    return self.read_all();
                }
            }
        }
        let is_listed_wrongly =
            |name: &Arc<str>| self.host.look(|replica| is_service(replica, name)) != self.services.contains_key(name);
        if changed.iter().any(is_listed_wrongly) {
            self.list_services();
        }
        changed.iter().for_each(|name| self.read(name));
    }

    /// Forgets the services that were removed, and reads the new ones.
    fn list_services(&mut self) {
        let names = self.host.look(names);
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
        match (self.host.look(|replica| Record::read(replica, &address, now)), known.as_mut()) {
            (Ok(record), Some(watcher)) => watcher.update(record, &self.me, now),
            (record, _) => *known = record.ok().map(|record| Watcher::new(record, now)),
        }
    }

    /// Starts the jobs that are due, as far as the limits allow. Returns the time until the next call, in ms.
    fn start_due(&mut self) -> u64 {
        let (now, mut idle_ms) = (self.host.now(), LOOK_MS);
        self.drop_outdated_checks();
        if self.services.is_empty() {
            return idle_ms;
        }
        let services = &mut self.services;
        self.host.look(|replica| services.values_mut().flatten().for_each(|it| it.begin_if_due(replica, now)));
        let (mut due, mut recoveries) = (Vec::new(), Vec::new());
        for (name, watcher) in &self.services {
            let Some(duty) = watcher.as_ref().and_then(|watcher| watcher.duty.as_ref()) else { continue };
            recoveries.extend(duty.wants_recovery.then(|| name.clone()));
            match duty.due_ms.saturating_sub(now.mono_ms()) {
                _ if duty.checking.is_some() => {}
                0 => due.push((duty.due_ms, name.clone())),
                left_ms => idle_ms = idle_ms.min(left_ms),
            }
        }
        recoveries.into_iter().for_each(|name| self.start_recovery(name));
        // The check that has waited longest comes first.
        due.sort();
        let mut load = Load::of(&self.jobs);
        due.into_iter().for_each(|(_, name)| self.start_check(name, &mut load, now.mono_ms()));
        idle_ms
    }

    /// Ends the checks of services that were removed or changed. Otherwise one service could use up the limit.
    fn drop_outdated_checks(&mut self) {
        let running = |name: &Arc<str>| self.services.get(name)?.as_ref()?.duty.as_ref()?.checking;
        self.jobs.retain(|job| match job.kind {
            JobKind::Check { ticket, .. } => running(&job.service) == Some(ticket),
            JobKind::Recovery => true,
        });
    }

    fn start_check(&mut self, name: Arc<str>, load: &mut Load, now_ms: u64) {
        let Some(Some(Watcher { record, duty: Some(duty), .. })) = self.services.get_mut(&name) else { return };
        let is_command = matches!(record.spec.check, Check::Command(_));
        let cost = Cost { is_command, is_slow: duty.took_ms.is_none_or(|took_ms| took_ms > QUICK_MS) };
        if !load.admit(cost) {
            return;
        }
        let mut wait_ms = record.spec.interval_ms;
        // After a start or a takeover, all services are due at once. Spread their next checks over the interval.
        if duty.took_ms.is_none() && load.checks > CROWD {
            wait_ms -= xxh3_64(name.as_bytes()) % wait_ms;
        }
        if self.host.planted(Mutant::ChecksSkipped) {
            wait_ms *= 2;
        }
        self.tickets += 1;
        (duty.checking, duty.due_ms) = (Some(self.tickets), now_ms + wait_ms);
        let was_recovering = duty.wants_recovery || is_recovering(&self.jobs, &name);
        let (prober, service, check) = (self.prober.clone(), record.address.id().to_owned(), record.spec.check.clone());
        let (is_owner, timeout) = (record.spec.is_owner(&self.me), Duration::from_millis(record.spec.timeout_ms()));
        let (host, kind) = (self.host.clone(), JobKind::Check { ticket: self.tickets, cost, was_recovering });
        self.start(name, kind, async move {
            let answer = within(&host, timeout, prober.check(&service, &check, is_owner)).await;
            answer.unwrap_or_else(|| prober.explain_timeout(&check, timeout).into())
        });
    }

    fn start_recovery(&mut self, name: Arc<str>) {
        let Some(Some(Watcher { record, duty: Some(duty), .. })) = self.services.get_mut(&name) else { return };
        let Some(command) = record.spec.recovery_at(&self.me).map(str::to_owned) else { return };
        let recoveries = self.jobs.iter().filter(|job| job.kind == JobKind::Recovery).count();
        if recoveries >= RECOVERIES_AT_ONCE_MAX || is_recovering(&self.jobs, &name) {
            return;
        }
        duty.wants_recovery = false;
        let (host, prober, service) = (self.host.clone(), self.prober.clone(), record.address.id().to_owned());
        self.start(name, JobKind::Recovery, async move {
            let answer = within(&host, Duration::from_millis(RECOVERY_MS_MAX), prober.recover(&service, &command));
            answer.await.unwrap_or(CheckOutcome::TimedOut.into())
        });
    }

    fn start(&mut self, service: Arc<str>, kind: JobKind, work: impl Future<Output = Answer> + Send + 'static) {
        let host = self.host.clone();
        let answer = Box::pin(async move {
            let began = host.clock();
            let answer = work.await;
            let took: Duration = host.clock() - began;
            (answer, took.as_millis() as u64)
        });
        self.jobs.push(Job { service, kind, answer });
    }

    fn finish(&mut self, (job, answer, took_ms): (Job, Answer, u64)) {
        let Some(Some(watcher)) = self.services.get_mut(&job.service) else { return };
        let (Some(duty), now) = (watcher.duty.as_mut(), self.host.now()) else { return };
        let JobKind::Check { ticket, was_recovering, .. } = job.kind else {
            let (kind, node, at_ms) = (EventKind::Recovery, self.me.clone(), now.wall_ms);
            return duty.events.push(ServiceEvent { kind, node, at_ms, answer: Some(answer), backoff_ms: None });
        };
        if duty.checking.take_if(|running| *running == ticket).is_none() {
            return;
        }
        let checked = Checked { answer, took_ms, was_recovering };
        if let Some((report, events)) = self.host.look(|replica| watcher.on_checked(checked, replica, now)) {
            let (address, recovery) = (&watcher.record.address, watcher.record.spec.recovery_at(&self.me));
            let lacks_recovery = recovery.is_some_and(|command| !self.prober.has_recovery(address.id(), command));
            publish(&self.host, &self.me, address, Report { lacks_recovery, ..report }, &events);
        }
    }
}

/// Writes a report and its events together. If the node cannot write, the status becomes stale, and a standby takes
/// over. The events are then only in the log.
fn publish<H: Host>(host: &H, me: &str, address: &Address, report: Report, events: &[ServiceEvent]) {
    for event in events {
        let answer = event.answer.map(tracing::field::display);
        tracing::info!(service = address.id(), event = event.kind.name(), answer, "a service changed");
    }
    let now = host.now();
    let written = host.edit_by(address, |replica| match Record::read(replica, address, now) {
        Ok(record) if record.spec.subject() == report.subject => {
            [record.publish(replica, me, report), append(replica, address, events)].concat()
        }
        _ => Vec::new(),
    });
    if let Err(error) = written {
        tracing::debug!(service = address.id(), %error, "cannot write the report of a check");
    }
}

fn is_recovering(jobs: &[Job], service: &str) -> bool {
    jobs.iter().any(|job| job.kind == JobKind::Recovery && *job.service == *service)
}

async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await
}
