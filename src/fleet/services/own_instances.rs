//! The instances of one node, and the workflow that checks them and runs their recovery commands.

use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use folkmoot_core::document::Write;

use super::events::{EventKind, ServiceEvent};
use super::instance::{Instance, InstanceBreaker, InstanceHealth};
use super::jobs::{Signal, yield_now};
use super::scheduler::{Attempt, Done, Prober, Scheduler, Timing};
use super::status::Health;
use super::{Answer, CheckOutcome, instance};
use crate::host::{Host, either, locked};
use crate::write::WriteError;

/// The longest sleep of the workflow. A change of an instance wakes it earlier.
const IDLE_MS_MAX: u64 = 60_000;

/// The instances of this node. The second part of each key is the service: a restored disk can repeat an id.
#[derive(Debug, Default)]
pub struct OwnInstances {
    by_id: BTreeMap<(String, String), Arc<OwnInstance>>,
    by_check: BTreeMap<(String, String), Arc<OwnInstance>>,
    definitions: u64,
    inbox: Arc<Inbox>,
}

/// The definitions that have begun or ended since the workflow last looked.
#[derive(Debug, Default)]
struct Inbox {
    changed: Mutex<BTreeMap<u64, Arc<OwnInstance>>>,
    signal: Signal,
}

/// One definition of an instance of this node.
#[derive(Debug)]
pub struct OwnInstance {
    /// The definition. Its results are outdated: see [`Self::current`].
    pub instance: Arc<Instance>,
    /// Identifies the definition within this process.
    number: u64,
    /// The results in the document. This and `heartbeats` have one entry for each check.
    published: Mutex<Vec<InstanceHealth>>,
    heartbeats: Vec<Signal>,
    /// Locked until a result is written, so that an older result cannot replace a newer one.
    results: Mutex<Results>,
    has_ended: AtomicBool,
}

#[derive(Debug)]
struct Results {
    checks: Vec<CheckResults>,
    recovery: Recovery,
}

#[derive(Debug)]
struct CheckResults {
    breaker: InstanceBreaker,
    failing_since_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recovery {
    Off,
    Wanted,
    /// The command waits for its turn, or runs.
    Begun,
}

/// The number of a definition, and the index of one of its checks. Its recovery command uses the index 0.
type Key = (u64, usize);

struct Checker<H, P> {
    host: H,
    prober: P,
    scheduler: Scheduler<H, Key>,
    instances: BTreeMap<u64, Arc<OwnInstance>>,
    /// The instances whose recovery commands wait for their turn.
    recoveries: VecDeque<u64>,
}

impl OwnInstances {
    /// The number of instances.
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    /// The instance with this id.
    pub fn with_id(&self, id: &str) -> Option<Arc<OwnInstance>> {
        find(&self.by_id, id)
    }

    /// All instances, with their published status.
    pub fn all(&self) -> impl Iterator<Item = Instance> {
        self.by_id.values().map(|own| own.current())
    }

    /// The instance whose check has this id.
    pub fn with_check(&self, check_id: &str) -> Option<Arc<OwnInstance>> {
        find(&self.by_check, check_id)
    }

    /// Follows a change of one document.
    pub fn replace(&mut self, old: Option<&Arc<Instance>>, new: Option<&Arc<Instance>>) {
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
            self.inbox.add(own);
        }
        let Some(new) = new else { return };
        self.definitions += 1;
        let own = Arc::new(OwnInstance::new(new.clone(), self.definitions));
        self.by_id.insert(id(new), own.clone());
        self.by_check.extend(checks(new).into_iter().map(|check| (check, own.clone())));
        self.inbox.add(own);
    }

    /// The workflow that checks these instances until the node stops. Run it once.
    pub fn check<H: Host, P: Prober>(&self, host: H, prober: P) -> impl Future<Output = ()> + Send + use<H, P> {
        let (scheduler, instances, recoveries) = (Scheduler::new(host.clone()), BTreeMap::new(), VecDeque::new());
        Checker { host, prober, scheduler, instances, recoveries }.run(self.inbox.clone())
    }
}

impl Inbox {
    fn add(&self, own: Arc<OwnInstance>) {
        locked(&self.changed).insert(own.number, own);
        self.signal.send();
    }
}

impl OwnInstance {
    fn new(instance: Arc<Instance>, number: u64) -> Self {
        let Instance { spec, checks: published, .. } = &*instance;
        let checks = spec.checks.iter().zip(published).map(|(check, last)| CheckResults {
            breaker: InstanceBreaker::new(spec, check, last.breaker),
            failing_since_ms: None,
        });
        Self {
            number,
            published: Mutex::new(published.clone()),
            heartbeats: published.iter().map(|_| Signal::default()).collect(),
            results: Mutex::new(Results { checks: checks.collect(), recovery: Recovery::Off }),
            has_ended: AtomicBool::new(false),
            instance,
        }
    }

    /// The instance with its published status.
    pub fn current(&self) -> Instance {
        Instance::clone(&self.instance).with_results(locked(&self.published).clone())
    }

    /// Takes a heartbeat for the check with this index. Writes only if the health changes.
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
        let was_recovering = results.recovery != Recovery::Off;
        self.on_answer(host, prober, &mut results, index, outcome.into(), was_recovering)
    }

    /// If the write fails, the next result tries it again.
    fn on_answer(
        &self,
        host: &impl Host,
        prober: &impl Prober,
        results: &mut Results,
        index: usize,
        answer: Answer,
        was_recovering: bool,
    ) -> Result<(), WriteError> {
        let (check, Instance { service, spec, .. }) = (&mut results.checks[index], &*self.instance);
        let (mut status, must_recover) = check.breaker.on_answer(answer, was_recovering);
        status.lacks_recovery = spec.recover.as_ref().is_some_and(|command| !prober.has_recovery(service, command));
        if must_recover && results.recovery == Recovery::Off {
            results.recovery = Recovery::Wanted;
        }
        let now_ms = host.now().mono_ms();
        check.failing_since_ms = (status.health == Health::Failing).then(|| check.failing_since_ms.unwrap_or(now_ms));
        let failing_ms = check.failing_since_ms.map(|since_ms| now_ms.saturating_sub(since_ms));
        if failing_ms.zip(spec.checks[index].remove_after_ms).is_some_and(|(ms, limit_ms)| ms >= limit_ms) {
            return self.remove(host);
        }
        if status == locked(&self.published)[index] {
            return Ok(());
        }
        let breaker = status.breaker.name();
        tracing::info!(instance = %self.instance, check = index + 1, %answer, breaker, "an instance changed");
        self.publish(host, Some((index, status)), None)?;
        locked(&self.published)[index] = status;
        Ok(())
    }

    fn on_recovered(&self, host: &impl Host, answer: Answer) -> Result<(), WriteError> {
        let (kind, node, at_ms) = (EventKind::Recovery, self.instance.node.clone(), host.now().wall_ms);
        let event = ServiceEvent { kind, node, at_ms, answer: Some(answer), backoff_ms: None };
        let written = self.publish(host, None, Some(event));
        locked(&self.results).recovery = Recovery::Off;
        written
    }

    fn publish(
        &self,
        host: &impl Host,
        result: Option<(usize, InstanceHealth)>,
        event: Option<ServiceEvent>,
    ) -> Result<(), WriteError> {
        let at_ms = host.now().wall_ms;
        host.write_by(|replica| match self.has_ended() {
            true => Vec::new(),
            false => Vec::from_iter(instance::publish(&self.instance, replica, result, event, at_ms)),
        })
    }

    fn remove(&self, host: &impl Host) -> Result<(), WriteError> {
        let Ok(address) = instance::document(&self.instance) else { return Ok(()) };
        tracing::warn!(instance = %self.instance, "removing an instance that has failed for too long");
        host.write_by(|replica| {
            let stored = instance::read(replica, address.as_str()).filter(|stored| stored.spec == self.instance.spec);
            Vec::from_iter(stored.map(|_| (address, Write::Delete)))
        })
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::Relaxed)
    }

    fn is_recovering(&self) -> bool {
        locked(&self.results).recovery != Recovery::Off
    }
}

impl<H: Host, P: Prober> Checker<H, P> {
    async fn run(mut self, inbox: Arc<Inbox>) {
        while !self.host.is_stopping() {
            let changed = std::mem::take(&mut *locked(&inbox.changed));
            changed.into_values().for_each(|own| self.follow(own));
            self.start_recoveries();
            let idle = Duration::from_millis(self.start_checks().min(IDLE_MS_MAX));
            let change = either(inbox.signal.wait(), self.host.sleep(idle));
            if let Ok((key, done)) = either(self.scheduler.next_done(), change).await {
                self.finish(key, done);
                yield_now().await;
            }
        }
    }

    /// A running recovery command outlives its instance: a program may deregister while the command restarts it.
    fn follow(&mut self, own: Arc<OwnInstance>) {
        if own.has_ended() {
            self.instances.remove(&own.number);
            return (0..own.heartbeats.len()).for_each(|index| self.scheduler.cancel(&(own.number, index)));
        }
        for (index, check) in own.instance.spec.checks.iter().enumerate() {
            if let Some(probe) = &check.probe {
                let timing = Timing::new(&format!("{}/{index}", own.instance), probe, check.interval_ms);
                self.scheduler.plan((own.number, index), timing);
            }
            self.expect_heartbeat(&own, index);
        }
        self.instances.insert(own.number, own);
    }

    fn expect_heartbeat(&mut self, own: &Arc<OwnInstance>, index: usize) {
        let Some(ttl) = own.instance.spec.checks[index].ttl_ms.map(Duration::from_millis) else { return };
        let (key, was_recovering, own) = ((own.number, index), own.is_recovering(), own.clone());
        self.scheduler.expect_heartbeat(key, ttl, was_recovering, async move { own.heartbeats[index].wait().await });
    }

    fn start_checks(&mut self) -> u64 {
        self.scheduler.start_due(|(number, index)| {
            let own = self.instances.get(number)?;
            let (Instance { service, id, .. }, check) = (&*own.instance, &own.instance.spec.checks[*index]);
            Some(Attempt {
                prober: self.prober.for_instance(id, !check.tls_skip_verify),
                service: service.clone(),
                check: check.probe.clone()?,
                is_owner: true,
                timeout_ms: check.timeout_ms(),
                was_recovering: own.is_recovering(),
            })
        })
    }

    fn start_recoveries(&mut self) {
        while let Some(number) = self.recoveries.pop_front_if(|number| self.scheduler.may_recover(&(*number, 0))) {
            let Some(own) = self.instances.get(&number) else { continue };
            let (mut results, Instance { service, id, spec, .. }) = (locked(&own.results), &*own.instance);
            let is_needed = results.checks.iter().any(|check| check.failing_since_ms.is_some());
            match spec.recover.as_ref().filter(|_| is_needed) {
                Some(command) => {
                    self.scheduler.recover((number, 0), self.prober.for_instance(id, true), service, command)
                }
                None => results.recovery = Recovery::Off,
            }
        }
    }

    fn finish(&mut self, (number, index): Key, done: Done) {
        let Some(own) = self.instances.get(&number).cloned() else { return };
        let written = match done {
            Done::Checked(it) => {
                own.on_answer(&self.host, &self.prober, &mut locked(&own.results), index, it.answer, it.was_recovering)
            }
            Done::Heartbeat => Ok(()),
            Done::Recovered(answer) => own.on_recovered(&self.host, answer),
        };
        if let Err(error) = written {
            tracing::warn!(instance = %own.instance, %error, "cannot publish the health of an instance");
        }
        if !matches!(done, Done::Recovered(_)) {
            self.expect_heartbeat(&own, index);
        }
        let mut results = locked(&own.results);
        if results.recovery == Recovery::Wanted {
            results.recovery = Recovery::Begun;
            self.recoveries.push_back(number);
        }
    }
}

fn find(instances: &BTreeMap<(String, String), Arc<OwnInstance>>, id: &str) -> Option<Arc<OwnInstance>> {
    let ((found, _), own) = instances.range((id.to_owned(), String::new())..).next()?;
    (found == id).then(|| own.clone())
}
