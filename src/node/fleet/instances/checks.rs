//! Checks the instances of this node, each in a task of its own, and runs their recovery commands.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_core::document::Write;
use folkmoot_fleet::Host;
use folkmoot_fleet::host::either;
use folkmoot_fleet::services::{
    Answer, CHECKS_AT_ONCE_MAX, COMMANDS_AT_ONCE_MAX, Check, CheckOutcome, EventKind, Health, Instance,
    InstanceBreaker, InstanceCheck, InstanceHealth, Prober, QUICK_MS, RECOVERIES_AT_ONCE_MAX, RECOVERY_MS_MAX,
    SLOW_CHECKS_AT_ONCE_MAX, SLOW_COMMANDS_AT_ONCE_MAX, ServiceEvent, within,
};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::Instant;

use crate::WriteError;
use crate::data::DataNode;
use crate::fleet::services::{NodeProber, Services, has_recovery};

/// The instances of this node. The second part of each key is the service: a restored disk can repeat an id.
#[derive(Debug, Default)]
pub(super) struct OwnInstances {
    by_id: BTreeMap<(String, String), Arc<OwnInstance>>,
    by_check: BTreeMap<(String, String), Arc<OwnInstance>>,
    /// The instances that still need a task.
    pub unstarted: Vec<Arc<OwnInstance>>,
}

/// One definition of an instance of this node.
#[derive(Debug)]
pub(super) struct OwnInstance {
    /// Its results are outdated.
    pub instance: Arc<Instance>,
    /// The results in the document. This and the next two have one entry for each check.
    published: Mutex<Vec<InstanceHealth>>,
    /// Locked until a result is written, so that an older result cannot replace a newer one.
    results: Mutex<Vec<Results>>,
    heartbeats: Vec<Notify>,
    recovery: Notify,
    is_recovering: AtomicBool,
    has_ended: watch::Sender<bool>,
}

#[derive(Debug)]
struct Results {
    breaker: InstanceBreaker,
    failing_since: Option<Instant>,
}

/// What the tasks of all instances share. The limits equal those of other services.
pub(super) struct Checker {
    node: DataNode,
    services: Services,
    prober: NodeProber,
    /// All running checks of this kind, and the slow ones among them.
    connections: [Semaphore; 2],
    commands: [Semaphore; 2],
    recoveries: Semaphore,
}

impl OwnInstances {
    pub fn count(&self) -> usize {
        self.by_id.len()
    }

    pub fn with_id(&self, id: &str) -> Option<Arc<OwnInstance>> {
        find(&self.by_id, id)
    }

    pub fn with_check(&self, check_id: &str) -> Option<Arc<OwnInstance>> {
        find(&self.by_check, check_id)
    }

    /// Follows a change of one document.
    pub fn replace(&mut self, old: Option<&Arc<Instance>>, new: Option<&Arc<Instance>>) {
        let id = |it: &Instance| (it.id.clone(), it.service.clone());
        let checks = |it: &Instance| Vec::from_iter(it.check_ids().map(|id| (id, it.service.clone())));
        if let Some(own) = old.and_then(|old| self.by_id.get(&id(old))).cloned() {
            if let Some(new) = new.filter(|new| new.spec == own.instance.spec) {
                own.published.lock().clone_from(&new.checks);
                return;
            }
            own.has_ended.send_replace(true);
            self.by_id.remove(&id(&own.instance));
            for check in checks(&own.instance) {
                self.by_check.remove(&check);
            }
        }
        let Some(new) = new else { return };
        let results = new.spec.checks.iter().zip(&new.checks).map(|(check, last)| Results {
            breaker: InstanceBreaker::new(&new.spec, check, last.breaker),
            failing_since: None,
        });
        let own = Arc::new(OwnInstance {
            instance: new.clone(),
            published: Mutex::new(new.checks.clone()),
            results: Mutex::new(results.collect()),
            heartbeats: new.checks.iter().map(|_| Notify::new()).collect(),
            recovery: Notify::new(),
            is_recovering: AtomicBool::new(false),
            has_ended: watch::Sender::new(false),
        });
        self.by_id.insert(id(new), own.clone());
        self.by_check.extend(checks(new).into_iter().map(|check| (check, own.clone())));
        self.unstarted.extend(new.spec.is_checked().then_some(own));
    }
}

impl OwnInstance {
    /// The instance with its published status.
    pub fn current(&self) -> Instance {
        Instance::clone(&self.instance).with_results(self.published.lock().clone())
    }

    pub fn on_heartbeat(&self, services: &Services, index: usize, is_healthy: bool) -> Result<(), WriteError> {
        self.heartbeats[index].notify_one();
        let outcome = if is_healthy { CheckOutcome::Passed } else { CheckOutcome::Reported };
        self.on_answer(services, index, outcome.into(), self.is_recovering())
    }

    fn is_recovering(&self) -> bool {
        self.is_recovering.load(Ordering::Relaxed)
    }

    /// If the write fails, the next result tries it again.
    fn on_answer(
        &self,
        services: &Services,
        index: usize,
        answer: Answer,
        was_recovering: bool,
    ) -> Result<(), WriteError> {
        let (mut results, Instance { service, spec, .. }) = (self.results.lock(), &*self.instance);
        let (node, results) = (&services.node, &mut results[index]);
        let (mut status, must_recover) = results.breaker.on_answer(answer, was_recovering);
        status.lacks_recovery = spec.recover.as_ref().is_some_and(|command| !has_recovery(services, service, command));
        if must_recover && !self.is_recovering.swap(true, Ordering::Relaxed) {
            self.recovery.notify_one();
        }
        let since = results.failing_since.unwrap_or_else(Instant::now);
        results.failing_since = (status.health == Health::Failing).then_some(since);
        let patience = spec.checks[index].remove_after_ms.map(Duration::from_millis);
        if results.failing_since.zip(patience).is_some_and(|(since, patience)| since.elapsed() >= patience) {
            return self.remove(node);
        }
        if status == self.published.lock()[index] {
            return Ok(());
        }
        let breaker = status.breaker.name();
        tracing::info!(instance = %self.instance, check = index + 1, %answer, breaker, "an instance changed");
        self.publish(node, Some((index, status)), None)?;
        self.published.lock()[index] = status;
        Ok(())
    }

    fn on_recovered(&self, node: &DataNode, answer: Answer) -> Result<(), WriteError> {
        let (kind, at_ms) = (EventKind::Recovery, node.wall_ms());
        let event = ServiceEvent { kind, node: node.name().to_owned(), at_ms, answer: Some(answer), backoff_ms: None };
        self.publish(node, None, Some(event))
    }

    fn publish(
        &self,
        node: &DataNode,
        result: Option<(usize, InstanceHealth)>,
        event: Option<ServiceEvent>,
    ) -> Result<(), WriteError> {
        let at_ms = node.wall_ms();
        node.write_by(|replica| match *self.has_ended.borrow() {
            true => Vec::new(),
            false => Vec::from_iter(self.instance.publish(replica, result, event, at_ms)),
        })
    }

    fn remove(&self, node: &DataNode) -> Result<(), WriteError> {
        let Ok(address) = self.instance.document() else { return Ok(()) };
        tracing::warn!(instance = %self.instance, "removing an instance that has failed for too long");
        node.write_by(|replica| {
            let stored = Instance::read(replica, address.as_str()).filter(|stored| stored.spec == self.instance.spec);
            Vec::from_iter(stored.map(|_| (address, Write::Delete)))
        })
    }

    async fn ended(&self) {
        // The sender lives as long as `self`.
        let _ = self.has_ended.subscribe().wait_for(|has_ended| *has_ended).await;
    }
}

impl Checker {
    pub fn new(node: &DataNode, services: &Services) -> Self {
        Self {
            node: node.clone(),
            services: services.clone(),
            prober: NodeProber::new(services),
            connections: [CHECKS_AT_ONCE_MAX, SLOW_CHECKS_AT_ONCE_MAX].map(Semaphore::new),
            commands: [COMMANDS_AT_ONCE_MAX, SLOW_COMMANDS_AT_ONCE_MAX].map(Semaphore::new),
            recoveries: Semaphore::new(RECOVERIES_AT_ONCE_MAX),
        }
    }

    /// Runs until the instance is removed or defined anew.
    pub async fn run_checks(self: Arc<Self>, own: Arc<OwnInstance>) {
        let checks = join_all((0..own.instance.spec.checks.len()).map(|index| self.run(&own, index)));
        // A running command outlives the instance: a program may deregister while the command restarts it.
        let recoveries = async {
            while either(own.ended(), own.recovery.notified()).await.is_err() {
                Box::pin(self.recover(&own)).await;
                own.is_recovering.store(false, Ordering::Relaxed);
            }
        };
        let _ = tokio::join!(either(own.ended(), checks), recoveries);
    }

    async fn run(&self, own: &OwnInstance, index: usize) {
        let InstanceCheck { probe, ttl_ms, .. } = &own.instance.spec.checks[index];
        match (probe, *ttl_ms) {
            (Some(probe), _) => self.check_regularly(own, index, probe).await,
            (None, Some(ttl_ms)) => self.expect_heartbeats(own, index, Duration::from_millis(ttl_ms)).await,
            (None, None) => {}
        }
    }

    async fn check_regularly(&self, own: &OwnInstance, index: usize, check: &Check) {
        let (Instance { service, id, .. }, spec) = (&*own.instance, &own.instance.spec.checks[index]);
        let prober = self.prober.for_instance(id).verifying(!spec.tls_skip_verify);
        let timeout = Duration::from_millis(spec.timeout_ms());
        let [all, slow] = if matches!(check, Check::Command(_)) { &self.commands } else { &self.connections };
        // After a start, all instances are due at once. A random first pause spreads them over the interval.
        let (mut pause_ms, mut is_slow) = (rand::random_range(1..=spec.interval_ms), true);
        loop {
            let permits = (slow.acquire_many(is_slow.into()).await, all.acquire().await);
            let (began, was_recovering) = (Instant::now(), own.is_recovering());
            // Thousands of tasks sleep at once, and must not each keep the memory of a request.
            let answer = Box::pin(within(&self.node, timeout, prober.check(service, check, true))).await;
            let answer = answer.unwrap_or_else(|| prober.explain_timeout(check, timeout).into());
            drop(permits);
            is_slow = began.elapsed() > Duration::from_millis(QUICK_MS);
            log_failure(own, own.on_answer(&self.services, index, answer, was_recovering));
            tokio::time::sleep_until(began + Duration::from_millis(pause_ms)).await;
            pause_ms = spec.interval_ms;
        }
    }

    /// The time in which this node is frozen or off does not count, because it could not take a heartbeat.
    async fn expect_heartbeats(&self, own: &OwnInstance, index: usize, ttl: Duration) {
        loop {
            let was_recovering = own.is_recovering();
            if within(&self.node, ttl, own.heartbeats[index].notified()).await.is_none() {
                log_failure(own, own.on_answer(&self.services, index, CheckOutcome::Expired.into(), was_recovering));
            }
        }
    }

    async fn recover(&self, own: &OwnInstance) {
        let Instance { service, id, spec, .. } = &*own.instance;
        let _permit = self.recoveries.acquire().await;
        let is_needed = own.results.lock().iter().any(|it| it.failing_since.is_some()) && !*own.has_ended.borrow();
        let Some(command) = spec.recover.as_ref().filter(|_| is_needed) else { return };
        let prober = self.prober.for_instance(id);
        let answer = within(&self.node, Duration::from_millis(RECOVERY_MS_MAX), prober.recover(service, command)).await;
        log_failure(own, own.on_recovered(&self.node, answer.unwrap_or(CheckOutcome::TimedOut.into())));
    }
}

fn find(instances: &BTreeMap<(String, String), Arc<OwnInstance>>, id: &str) -> Option<Arc<OwnInstance>> {
    let ((found, _), own) = instances.range((id.to_owned(), String::new())..).next()?;
    (found == id).then(|| own.clone())
}

fn log_failure(own: &OwnInstance, written: Result<(), WriteError>) {
    if let Err(error) = written {
        tracing::warn!(instance = %own.instance, %error, "cannot publish the health of an instance");
    }
}
