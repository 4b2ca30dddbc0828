//! The service instances that are registered on this node, and the workflow that checks their health and runs their
//! recovery commands.
//!
//! If the node cannot write a result to the instance's document, the result stays in memory here. The node answers with
//! it, and writes it as soon as it can.
//!
//! A result outlasts the process that wrote it, so that a restart of the node does not disturb any proxy. But the
//! program may have ended while nobody checked it. [`Downtime`] decides which results the next process withdraws.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use folkmoot_core::document::Write;

use super::events::{EventKind, ServiceEvent};
use super::executor::{Signal, yield_now};
use super::instance::{INSTANCES, Instance, InstanceBreaker, InstanceHealth};
use super::scheduler::{CheckAttempt, CheckScheduler, CheckTiming, Prober, SchedulerEvent};
use super::status::Health;
use super::{Answer, CheckOutcome, instance};
use crate::host::{Host, either, locked};
use crate::write::WriteError;

/// The longest sleep of the workflow. A change of an instance wakes it earlier.
const IDLE_MS_MAX: u64 = 60_000;
/// The pause after a failed write. The next result may be an hour away, and the other members trust the document again
/// as soon as this node can write.
const RETRY_MS: u64 = 1_000;

/// The service instances that are registered on this node, by their ids and by the ids of their checks. Each key also
/// has the name of the service, because a restored disk can bring back an id that another service uses by now.
#[derive(Debug, Default)]
pub struct OwnInstances {
    by_id: BTreeMap<(String, String), Arc<OwnInstance>>,
    by_check: BTreeMap<(String, String), Arc<OwnInstance>>,
    definitions: u64,
    registrations: Arc<RegistrationQueue>,
    changes: Arc<UnwrittenChanges>,
    passes: Arc<Signal>,
}

/// What a node knows about the time before its start, in which it checked no instance.
#[derive(Clone, Copy, Debug, Default)]
pub struct Downtime {
    /// The time at which the host booted, in ms since 1970.
    pub boot_ms: u64,
    /// The time from the last passed check of any instance to this start, in ms. 0 if the node has no record of one.
    pub unchecked_ms: u64,
}

/// The dirty set of the service instances whose health has changed only in memory, as when the node could not write the
/// result of a check. It has the names of their documents, and a signal that wakes the task that follows the instances,
/// because no change of a document will wake it.
#[derive(Debug, Default)]
struct UnwrittenChanges {
    names: Mutex<BTreeSet<Arc<str>>>,
    signal: Signal,
}

/// The queue through which the workflow that checks instances learns of registrations: the instances that were added,
/// redefined or removed since it last looked, and a signal that wakes it.
#[derive(Debug, Default)]
struct RegistrationQueue {
    changed: Mutex<BTreeMap<u64, Arc<OwnInstance>>>,
    /// The instances whose outdated results the node could not withdraw. The workflow repeats these writes.
    unwritten: Mutex<BTreeSet<u64>>,
    signal: Signal,
}

/// A service instance on this node, with the live state of its checks: their breakers, their heartbeats and their
/// latest results. If the definition of the instance changes, a new value replaces this one.
#[derive(Debug)]
pub struct OwnInstance {
    /// The definition. Its results are outdated: see [`Self::current`].
    pub instance: Arc<Instance>,
    /// Identifies the definition within this process.
    number: u64,
    /// The results in the document. This and `heartbeats` have one entry for each check.
    published: Mutex<Vec<InstanceHealth>>,
    heartbeats: Vec<Signal>,
    /// The newer results that the node could not write, by the index of their check.
    unwritten: Mutex<BTreeMap<usize, InstanceHealth>>,
    changes: Arc<UnwrittenChanges>,
    passes: Arc<Signal>,
    /// Locked until a result is written, so that an older result cannot replace a newer one.
    results: Mutex<InstanceState>,
    has_ended: AtomicBool,
}

/// The state of all health checks of one service instance on this node, and of the command that tries to recover the
/// instance when they fail.
#[derive(Debug)]
struct InstanceState {
    checks: Vec<CheckState>,
    recovery: RecoveryState,
}

#[derive(Debug)]
struct CheckState {
    breaker: InstanceBreaker,
    failing_since_ms: Option<u64>,
    origin: ResultOrigin,
}

/// Where the current result of a check comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ResultOrigin {
    /// This process has no result yet, so the one in the document counts.
    Document,
    /// This process has no result yet, and the one in the document was outdated.
    Withdrawn,
    ThisProcess,
}

/// Whether the command that tries to recover a failing service instance is idle, is requested, or has begun.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RecoveryState {
    Off,
    Wanted,
    /// The command waits for its turn, or runs.
    Begun,
}

/// Identifies one check of one instance in the scheduler: the `number` of the [`OwnInstance`], and the index of the
/// check. The instance's recovery command uses the index 0.
type InstanceCheckKey = (u64, usize);

/// The state of the background task that runs the health checks of the service instances on this node, and the commands
/// that try to recover failing ones.
struct InstanceChecker<H, P> {
    host: H,
    prober: P,
    scheduler: CheckScheduler<H, InstanceCheckKey>,
    instances: BTreeMap<u64, Arc<OwnInstance>>,
    /// The instances whose recovery commands wait for their turn.
    recoveries: VecDeque<u64>,
    /// The instances with results that the node could not write.
    unwritten: BTreeSet<u64>,
}

impl OwnInstances {
    /// The number of instances.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The instance with this id.
    pub fn get(&self, id: &str) -> Option<Arc<OwnInstance>> {
        find(&self.by_id, id)
    }

    /// All instances, with their latest results.
    pub fn all(&self) -> impl Iterator<Item = Instance> {
        self.by_id.values().map(|own| own.current())
    }

    /// The instance whose check has this id.
    pub fn get_by_check(&self, check_id: &str) -> Option<Arc<OwnInstance>> {
        find(&self.by_check, check_id)
    }

    /// Adds the results that the node could not write. Pass `stored` to [`Self::on_document_changed`] first.
    pub fn with_latest_results(&self, stored: Arc<Instance>) -> Arc<Instance> {
        match self.by_id.get(&(stored.id.clone(), stored.service.clone())) {
            Some(own) if own.has_unwritten() => Arc::new(own.current()),
            _ => stored,
        }
    }

    /// The names of the documents whose instances have changed without a write since the last call.
    pub fn take_unwritten_changes(&self) -> BTreeSet<Arc<str>> {
        std::mem::take(&mut *locked(&self.changes.names))
    }

    /// Completes when [`Self::take_unwritten_changes`] may have a new name. Only one caller can wait.
    pub fn until_unwritten_change(&self) -> impl Future<Output = ()> + Send + use<> {
        let changes = self.changes.clone();
        async move { changes.signal.wait().await }
    }

    /// Follows a change of one document.
    pub fn on_document_changed(&mut self, old: Option<&Arc<Instance>>, new: Option<&Arc<Instance>>) {
        let id = |it: &Instance| (it.id.clone(), it.service.clone());
        let checks = |it: &Instance| Vec::from_iter(it.check_ids().map(|id| (id, it.service.clone())));
        if let Some(own) = old.and_then(|old| self.by_id.get(&id(old))).cloned() {
            if let Some(new) = new.filter(|new| new.spec == own.instance.spec) {
                return locked(&own.published).clone_from(&new.checks);
            }
            own.has_ended.store(true, Ordering::Relaxed);
            self.by_id.remove(&id(&own.instance));
            for check in checks(&own.instance) {
                self.by_check.remove(&check);
            }
            self.registrations.add(own);
        }
        let Some(new) = new else { return };
        self.definitions += 1;
        let own = Arc::new(OwnInstance::new(new.clone(), self.definitions, self.changes.clone(), self.passes.clone()));
        self.by_id.insert(id(new), own.clone());
        self.by_check.extend(checks(new).into_iter().map(|check| (check, own.clone())));
        self.registrations.add(own);
    }

    /// Withdraws the outdated results in this document. If it had any, returns the instance without them.
    ///
    /// Pass `stored` to [`Self::on_document_changed`] first. Call this after each change, because a catch-up can bring
    /// the results of an earlier process too.
    pub fn withdraw_outdated_results(&self, host: &impl Host, stored: &Instance, down: Downtime) -> Option<Instance> {
        let own = self.by_id.get(&(stored.id.clone(), stored.service.clone()))?;
        if !own.withdraw_outdated_results(host, down) {
            return None;
        }
        if own.has_unwritten() {
            locked(&self.registrations.unwritten).insert(own.number);
            self.registrations.signal.send();
        }
        Some(own.current())
    }

    /// True if a probe whose result was withdrawn has not answered yet.
    pub fn awaits_probes(&self) -> bool {
        self.by_id.values().any(|own| own.awaits_probe())
    }

    /// Completes when a check has passed since the last such call. Only one caller can wait.
    pub fn until_pass(&self) -> impl Future<Output = ()> + Send + use<> {
        let passes = self.passes.clone();
        async move { passes.wait().await }
    }

    /// Counts a registration as a pass for [`Self::until_pass`], because a check can start as healthy.
    pub fn on_registered(&self) {
        self.passes.send();
    }

    /// The workflow that checks these instances until the node stops. Run it once.
    pub fn run_checks<H: Host, P: Prober>(&self, host: H, prober: P) -> impl Future<Output = ()> + Send + use<H, P> {
        let scheduler = CheckScheduler::new(host.clone());
        let instances = BTreeMap::new();
        let recoveries = VecDeque::new();
        InstanceChecker { host, prober, scheduler, instances, recoveries, unwritten: BTreeSet::new() }
            .run(self.registrations.clone())
    }
}

impl RegistrationQueue {
    fn add(&self, own: Arc<OwnInstance>) {
        locked(&self.changed).insert(own.number, own);
        self.signal.send();
    }
}

impl OwnInstance {
    fn new(instance: Arc<Instance>, number: u64, changes: Arc<UnwrittenChanges>, passes: Arc<Signal>) -> Self {
        let Instance { spec, checks: published, .. } = &*instance;
        let checks = spec.checks.iter().zip(published).map(|(check, last)| CheckState {
            breaker: InstanceBreaker::new(spec, check, last.breaker),
            failing_since_ms: None,
            origin: ResultOrigin::Document,
        });
        Self {
            number,
            published: Mutex::new(published.clone()),
            heartbeats: published.iter().map(|_| Signal::default()).collect(),
            unwritten: Mutex::default(),
            changes,
            passes,
            results: Mutex::new(InstanceState { checks: checks.collect(), recovery: RecoveryState::Off }),
            has_ended: AtomicBool::new(false),
            instance,
        }
    }

    /// The instance with its latest results, whether or not the node could write them.
    pub fn current(&self) -> Instance {
        let mut results = locked(&self.published).clone();
        for (index, result) in locked(&self.unwritten).iter() {
            results[*index] = *result;
        }
        Instance::clone(&self.instance).with_results(results)
    }

    fn withdraw_outdated_results(&self, host: &impl Host, downtime: Downtime) -> bool {
        let mut results = locked(&self.results);
        let published = locked(&self.published).clone();
        let mut has_withdrawn = false;
        for (index, check) in results.checks.iter_mut().enumerate() {
            let is_unconfirmed = check.origin != ResultOrigin::ThisProcess && published[index].is_passing();
            if is_unconfirmed && (check.origin == ResultOrigin::Withdrawn || self.is_outdated(host, index, downtime)) {
                check.origin = ResultOrigin::Withdrawn;
                has_withdrawn = true;
            }
        }
        // Write only now, because a write for one check repeats the results of the others, which makes them look new.
        let withdrawn = results.checks.iter().enumerate().filter(|(_, check)| check.origin == ResultOrigin::Withdrawn);
        for (index, _) in withdrawn.filter(|(index, _)| published[*index].is_passing()) {
            let is_retried = locked(&self.unwritten).contains_key(&index);
            if !is_retried && let Err(error) = self.write_result(host, index, InstanceHealth::initial(false)) {
                tracing::warn!(instance = %self.instance, %error, "cannot withdraw an outdated result");
            }
        }
        has_withdrawn
    }

    /// True if an earlier process wrote the result of this check, and the program may have ended since.
    fn is_outdated(&self, host: &impl Host, index: usize, downtime: Downtime) -> bool {
        let check = &self.instance.spec.checks[index];
        let valid_ms = check.ttl_ms.unwrap_or(check.interval_ms + check.timeout_ms());
        let now_ms = host.now().wall_ms;
        host.read_replica(|replica| {
            // A time in the future means that the clock was set back, as by a boot without a battery.
            let since_boot = downtime.boot_ms..=now_ms.saturating_add(replica.config().max_clock_skew_ms);
            let own = replica.id();
            let name = format!("{INSTANCES}/{}", self.instance);
            instance::result_writes(replica, &name).filter(|(writer, _)| *writer != own).any(|(writer, at_ms)| {
                writer.node != own.node || !since_boot.contains(&at_ms) || downtime.unchecked_ms > valid_ms
            })
        })
    }

    fn awaits_probe(&self) -> bool {
        let results = locked(&self.results);
        let mut checks = self.instance.spec.checks.iter().zip(&results.checks);
        checks.any(|(check, state)| check.probe.is_some() && state.origin == ResultOrigin::Withdrawn)
    }

    /// Takes a heartbeat for the check with this index. Writes only if the health changes. If that write fails, the
    /// heartbeat still counts at this node.
    pub fn on_heartbeat(
        &self,
        host: &impl Host,
        prober: &impl Prober,
        index: usize,
        is_healthy: bool,
    ) -> Result<(), WriteError> {
        let mut results = locked(&self.results);
        // The workflow wakes up, and waits for the lock. It then sees if this heartbeat needs the recovery command.
        self.heartbeats[index].send();
        let outcome = if is_healthy { CheckOutcome::Passed } else { CheckOutcome::Reported };
        let was_recovering = results.recovery != RecoveryState::Off;
        self.on_answer(host, prober, &mut results, index, outcome.into(), was_recovering)
    }

    fn on_answer(
        &self,
        host: &impl Host,
        prober: &impl Prober,
        results: &mut InstanceState,
        index: usize,
        answer: Answer,
        was_recovering: bool,
    ) -> Result<(), WriteError> {
        let check = &mut results.checks[index];
        let Instance { service, spec, .. } = &*self.instance;
        let (mut status, must_recover) = check.breaker.on_answer(answer, was_recovering);
        check.origin = ResultOrigin::ThisProcess;
        if status.is_passing() {
            self.passes.send();
        }
        status.lacks_recovery = spec.recover.as_ref().is_some_and(|command| !prober.has_recovery(service, command));
        if must_recover && results.recovery == RecoveryState::Off {
            results.recovery = RecoveryState::Wanted;
        }
        let now_ms = host.now().mono_ms();
        check.failing_since_ms = (status.health == Health::Failing).then(|| check.failing_since_ms.unwrap_or(now_ms));
        let failing_ms = check.failing_since_ms.map(|since_ms| now_ms.saturating_sub(since_ms));
        let is_overdue =
            failing_ms.zip(spec.checks[index].remove_after_ms).is_some_and(|(ms, limit_ms)| ms >= limit_ms);
        // If the removal fails, the instance must at least count as failing. The next result tries it again.
        if is_overdue && self.remove(host).is_ok() {
            return Ok(());
        }
        let unwritten = locked(&self.unwritten).get(&index).copied();
        if status != unwritten.unwrap_or_else(|| locked(&self.published)[index]) {
            let breaker = status.breaker.name();
            tracing::info!(instance = %self.instance, check = index + 1, %answer, breaker, "an instance changed");
        }
        self.write_result(host, index, status)
    }

    /// Writes a result unless the document has it from this node, and keeps it if that fails. The caller must have
    /// locked `results`.
    fn write_result(&self, host: &impl Host, index: usize, result: InstanceHealth) -> Result<(), WriteError> {
        let differs = result != locked(&self.published)[index];
        // A new host may get the same result as the lost one, but only a result that it has written itself counts.
        let is_new = differs || !host.read_replica(|replica| instance::has_own_results(replica, &self.instance));
        let written = if is_new { self.publish(host, Some((index, result)), None) } else { Ok(()) };
        if is_new && written.is_ok() {
            locked(&self.published)[index] = result;
        }
        let has_changed = if written.is_ok() {
            locked(&self.unwritten).remove(&index).is_some()
        } else {
            locked(&self.unwritten).insert(index, result) != Some(result)
        };
        if has_changed {
            locked(&self.changes.names).insert(format!("{INSTANCES}/{}", self.instance).into());
            self.changes.signal.send();
        }
        written
    }

    fn write_again(&self, host: &impl Host) -> Result<(), WriteError> {
        let _results = locked(&self.results);
        let unwritten = locked(&self.unwritten).clone();
        unwritten.into_iter().try_for_each(|(index, result)| self.write_result(host, index, result))
    }

    fn on_recovered(&self, host: &impl Host, answer: Answer) -> Result<(), WriteError> {
        let kind = EventKind::Recovery;
        let node = self.instance.node.clone();
        let at_ms = host.now().wall_ms;
        let event = ServiceEvent { kind, node, at_ms, answer: Some(answer), backoff_ms: None };
        let written = self.publish(host, None, Some(event));
        locked(&self.results).recovery = RecoveryState::Off;
        written
    }

    fn publish(
        &self,
        host: &impl Host,
        result: Option<(usize, InstanceHealth)>,
        event: Option<ServiceEvent>,
    ) -> Result<(), WriteError> {
        let at_ms = host.now().wall_ms;
        host.write_with(|replica| match self.has_ended() {
            true => Vec::new(),
            false => Vec::from_iter(instance::plan_health_update(&self.instance, replica, result, event, at_ms)),
        })
    }

    fn remove(&self, host: &impl Host) -> Result<(), WriteError> {
        let Ok(address) = instance::document_address(&self.instance) else { return Ok(()) };
        tracing::warn!(instance = %self.instance, "removing an instance that has failed for too long");
        host.write_with(|replica| {
            let stored = instance::read(replica, address.as_str()).filter(|stored| stored.spec == self.instance.spec);
            Vec::from_iter(stored.map(|_| (address, Write::Delete)))
        })
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    fn has_unwritten(&self) -> bool {
        !locked(&self.unwritten).is_empty()
    }

    fn is_recovering(&self) -> bool {
        locked(&self.results).recovery != RecoveryState::Off
    }
}

impl<H: Host, P: Prober> InstanceChecker<H, P> {
    async fn run(mut self, inbox: Arc<RegistrationQueue>) {
        while !self.host.is_stopping() {
            // Take these first, so that the definition of each arrives in this round at the latest.
            self.unwritten.append(&mut locked(&inbox.unwritten));
            let changed = std::mem::take(&mut *locked(&inbox.changed));
            changed.into_values().for_each(|own| self.on_definition_changed(own));
            self.start_recoveries();
            let idle = Duration::from_millis(self.start_checks().min(self.write_again()).min(IDLE_MS_MAX));
            let change = either(inbox.signal.wait(), self.host.sleep(idle));
            if let Ok((key, done)) = either(self.scheduler.next_done(), change).await {
                self.finish(key, done);
                yield_now().await;
            }
        }
    }

    /// Starts the checks of a new definition, or cancels those of one that has ended. A running recovery command
    /// outlives its instance, because a program may deregister while the command restarts it.
    fn on_definition_changed(&mut self, own: Arc<OwnInstance>) {
        if own.has_ended() {
            self.instances.remove(&own.number);
            return (0..own.heartbeats.len()).for_each(|index| self.scheduler.cancel(&(own.number, index)));
        }
        for (index, check) in own.instance.spec.checks.iter().enumerate() {
            if let Some(probe) = &check.probe {
                let timing = CheckTiming::new(&format!("{}/{index}", own.instance), probe, check.interval_ms);
                self.scheduler.schedule((own.number, index), timing);
            }
            self.expect_heartbeat(&own, index);
        }
        if own.has_unwritten() {
            self.unwritten.insert(own.number);
        }
        self.instances.insert(own.number, own);
    }

    fn expect_heartbeat(&mut self, own: &Arc<OwnInstance>, index: usize) {
        let Some(ttl) = own.instance.spec.checks[index].ttl_ms.map(Duration::from_millis) else { return };
        let key = (own.number, index);
        let was_recovering = own.is_recovering();
        let own = own.clone();
        self.scheduler.expect_heartbeat(key, ttl, was_recovering, async move { own.heartbeats[index].wait().await });
    }

    fn start_checks(&mut self) -> u64 {
        self.scheduler.start_due(|(number, index)| {
            let own = self.instances.get(number)?;
            let Instance { service, id, .. } = &*own.instance;
            let check = &own.instance.spec.checks[*index];
            Some(CheckAttempt {
                prober: self.prober.for_instance(id, !check.tls_skip_verify),
                service: service.clone(),
                check: check.probe.clone()?,
                is_owner: true,
                timeout_ms: check.timeout_ms(),
                was_recovering: own.is_recovering(),
            })
        })
    }

    /// Tries to write the results of one instance. Returns the time until the next attempt, in ms.
    fn write_again(&mut self) -> u64 {
        let Some(&number) = self.unwritten.first() else { return u64::MAX };
        if self.instances.get(&number).is_some_and(|own| own.write_again(&self.host).is_err()) {
            return RETRY_MS;
        }
        self.unwritten.remove(&number);
        1
    }

    fn start_recoveries(&mut self) {
        while let Some(number) = self.recoveries.pop_front_if(|number| self.scheduler.can_start_recovery(&(*number, 0)))
        {
            let Some(own) = self.instances.get(&number) else { continue };
            let mut results = locked(&own.results);
            let Instance { service, id, spec, .. } = &*own.instance;
            let is_needed = results.checks.iter().any(|check| check.failing_since_ms.is_some());
            match spec.recover.as_ref().filter(|_| is_needed) {
                Some(command) => {
                    self.scheduler.start_recovery((number, 0), self.prober.for_instance(id, true), service, command)
                }
                None => results.recovery = RecoveryState::Off,
            }
        }
    }

    fn finish(&mut self, (number, index): InstanceCheckKey, done: SchedulerEvent) {
        let Some(own) = self.instances.get(&number).cloned() else { return };
        let written = match done {
            SchedulerEvent::Checked(it) => {
                own.on_answer(&self.host, &self.prober, &mut locked(&own.results), index, it.answer, it.was_recovering)
            }
            SchedulerEvent::Heartbeat => Ok(()),
            SchedulerEvent::Recovered(answer) => own.on_recovered(&self.host, answer),
        };
        if let Err(error) = written {
            tracing::warn!(instance = %own.instance, %error, "cannot publish the health of an instance");
        }
        if !matches!(done, SchedulerEvent::Recovered(_)) {
            self.expect_heartbeat(&own, index);
        }
        // A heartbeat holds this lock until it has tried its write.
        let mut results = locked(&own.results);
        if own.has_unwritten() {
            self.unwritten.insert(number);
        }
        if results.recovery == RecoveryState::Wanted {
            results.recovery = RecoveryState::Begun;
            self.recoveries.push_back(number);
        }
    }
}

fn find(instances: &BTreeMap<(String, String), Arc<OwnInstance>>, id: &str) -> Option<Arc<OwnInstance>> {
    let ((found, _), own) = instances.range((id.to_owned(), String::new())..).next()?;
    (found == id).then(|| own.clone())
}
