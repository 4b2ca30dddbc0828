//! Decides when health checks and recovery commands run, limits how many run at once, and ends those that time out.
//!
//! A node has one scheduler for its services, and one for its instances. Each has its own limits. A scheduler does not
//! know what a result means.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::time::Duration;

use folkmoot_core::engine::hooks::Mutant;
use xxhash_rust::xxh3::xxh3_64;

use super::executor::{JobId, JobSet};
use super::spec::Check;
use super::{Answer, CheckOutcome};
use crate::host::{Host, either};

/// The maximum number of checks that a node runs at once. Above this limit, checks are late, and their services may
/// show as stale.
pub const CHECKS_AT_ONCE_MAX: usize = 200;
/// The maximum number of these checks that are slow. The rest is reserved for quick checks. If 1,000 services are
/// checked every 30 s, and all time out after 5 s, 167 checks run at once.
const SLOW_CHECKS_AT_ONCE_MAX: usize = 175;
/// The maximum number of checks that are commands. Each command is a process.
const COMMANDS_AT_ONCE_MAX: usize = 16;
/// The maximum number of these commands that are slow.
const SLOW_COMMANDS_AT_ONCE_MAX: usize = 12;
/// The maximum number of recovery commands that a node runs at once.
const RECOVERIES_AT_ONCE_MAX: usize = 4;
/// A check is slow, unless the last check of its service ended within this time.
const QUICK_MS: u64 = 1_000;
/// A timeout is split into this many sleeps. The node must act several times during an HTTP check (lookup, connection,
/// TLS and request), and each action can be late.
const TIMEOUT_STEPS: u32 = 8;
/// The node stops a recovery command after this time.
const RECOVERY_MS_MAX: u64 = 120_000;
/// If more checks than this run at once, the node moves the second check of each service or instance to an
/// earlier time. This spreads the checks over the interval.
const SPREAD_THRESHOLD: usize = 8;

/// Carries out the health checks and recovery commands of services. A real node uses its network and starts processes,
/// and the simulator has mock services.
///
/// The scheduler drops a future when its time is over. This must close the connection, or stop the command.
pub trait Prober: Clone + Send + Sync + 'static {
    /// Runs one check. If `is_owner` is false, this node is a standby, and must refuse loopback addresses.
    fn check(&self, service: &str, check: &Check, is_owner: bool) -> impl Future<Output = Answer> + Send;

    /// Runs the recovery command of a service.
    fn recover(&self, service: &str, command: &str) -> impl Future<Output = Answer> + Send;

    /// The prober for one instance of a service. If `verifies_tls` is false, HTTPS accepts any certificate.
    #[must_use]
    fn for_instance(&self, _id: &str, _verifies_tls: bool) -> Self {
        self.clone()
    }

    /// True if this node has this recovery command for this service.
    fn has_recovery(&self, _service: &str, _command: &str) -> bool {
        true
    }

    /// The outcome of a check that has just timed out. The prober may know that this node caused the delay.
    fn explain_timeout(&self, _check: &Check, _timeout: Duration) -> CheckOutcome {
        CheckOutcome::TimedOut
    }
}

/// Runs health checks at their intervals, and recovery commands on request, within limits on how many run at once. A
/// key of the type `K` identifies each check. No step visits all checks, because a node can have 16,384 instances.
pub(super) struct CheckScheduler<H, K> {
    host: H,
    scheduled: BTreeMap<K, ScheduledCheck>,
    /// The planned checks that do not run, by their cost and the time at which they are due.
    waiting: BTreeMap<(CheckClass, u64), BTreeSet<K>>,
    /// The checks that run, and those that wait for a heartbeat.
    running: BTreeMap<K, JobId>,
    recovering: BTreeSet<K>,
    running_counts: RunningChecks,
    jobs: JobSet<(K, SchedulerEvent)>,
}

/// The schedule of one health check: its interval, an offset that spreads many checks over that interval, and whether
/// it is a command, because commands have lower limits.
#[derive(Clone, Copy)]
pub(super) struct CheckTiming {
    interval_ms: u64,
    /// If more than `SPREAD_THRESHOLD` checks run when this one first starts, its second run comes this much earlier.
    spread_ms: u64,
    is_command: bool,
}

/// A repeating check in the scheduler, with the time of its next run.
struct ScheduledCheck {
    timing: CheckTiming,
    due_ms: u64,
    /// The time that the last check took.
    took_ms: Option<u64>,
}

/// Everything that the scheduler needs to run a health check once: the prober, the target and the timeout.
pub(super) struct CheckAttempt<P> {
    pub prober: P,
    pub service: String,
    pub check: Check,
    pub is_owner: bool,
    pub timeout_ms: u64,
    /// True if the caller has a recovery command waiting or running.
    pub was_recovering: bool,
}

/// What the scheduler of health checks reports to its caller: a check has a result, a heartbeat came in time, or the
/// command that tries to recover a service has ended.
#[derive(Clone, Copy)]
pub(super) enum SchedulerEvent {
    /// A probe has ended, or a heartbeat is overdue.
    Checked(CheckResult),
    /// A heartbeat came in time.
    Heartbeat,
    Recovered(Answer),
}

/// The result of one run of a health check: the answer, and how long it took.
#[derive(Clone, Copy, Debug)]
pub(super) struct CheckResult {
    pub answer: Answer,
    pub took_ms: u64,
    /// The check began before the recovery command had ended.
    pub was_recovering: bool,
}

/// The class of a health check, which decides the concurrency limits that apply to it. Commands and slow checks have
/// lower limits of their own, so that they leave room for quick checks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CheckClass {
    pub is_command: bool,
    pub is_slow: bool,
}

/// The number of running health checks of each [`CheckClass`], with which the scheduler enforces its concurrency
/// limits. The indexes are `is_command` and then `is_slow`.
#[derive(Default)]
pub(super) struct RunningChecks([[usize; 2]; 2]);

impl<H: Host, K: Ord + Clone + Send + 'static> CheckScheduler<H, K> {
    pub fn new(host: H) -> Self {
        Self {
            host,
            scheduled: BTreeMap::new(),
            waiting: BTreeMap::new(),
            running: BTreeMap::new(),
            recovering: BTreeSet::new(),
            running_counts: RunningChecks::default(),
            jobs: JobSet::new(),
        }
    }

    /// Plans a check that is due now, and then repeats. Ends the earlier check with this key.
    pub fn schedule(&mut self, key: K, timing: CheckTiming) {
        self.cancel(&key);
        self.insert(key, ScheduledCheck { timing, due_ms: self.host.now().mono_ms(), took_ms: None });
    }

    /// Lets a check run as soon as possible.
    pub fn make_due_now(&mut self, key: &K) {
        if let Some(planned) = self.remove(key) {
            self.insert(
                key.clone(),
                ScheduledCheck { due_ms: planned.due_ms.min(self.host.now().mono_ms()), ..planned },
            );
        }
    }

    /// Ends a check, also if it runs. Otherwise one service could use up the limit. A recovery command continues.
    pub fn cancel(&mut self, key: &K) {
        if let (_, Some(job)) = self.stop(key) {
            self.jobs.cancel(job);
        }
    }

    /// Ends the planned checks for which `keep` is false.
    pub fn retain(&mut self, keep: impl Fn(&K) -> bool) {
        let ended: Vec<K> = self.scheduled.keys().filter(|key| !keep(key)).cloned().collect();
        ended.iter().for_each(|key| self.cancel(key));
    }

    /// Starts the checks that are due, as far as the limits allow. Ends a check for which `attempt` returns `None`.
    /// Returns the time until the next check is due, in ms.
    pub fn start_due<P: Prober>(&mut self, attempt: impl Fn(&K) -> Option<CheckAttempt<P>>) -> u64 {
        let now_ms = self.host.now().mono_ms();
        while let Some(key) = self.next_to_start(now_ms) {
            if let (Some(planned), Some(attempt)) = (self.remove(&key), attempt(&key)) {
                self.start(key, planned, attempt, now_ms);
            }
        }
        let next = |cost: CheckClass| self.waiting.range((cost, now_ms + 1)..=(cost, u64::MAX)).next();
        CheckClass::ALL.into_iter().filter_map(next).map(|((_, due_ms), _)| due_ms - now_ms).min().unwrap_or(u64::MAX)
    }

    /// Waits for one heartbeat. The time in which this node is frozen does not count, because it could not take one.
    pub fn expect_heartbeat(
        &mut self,
        key: K,
        ttl: Duration,
        was_recovering: bool,
        heartbeat: impl Future<Output = ()> + Send + 'static,
    ) {
        let expired =
            SchedulerEvent::Checked(CheckResult { answer: CheckOutcome::Expired.into(), took_ms: 0, was_recovering });
        let host = self.host.clone();
        let of_job = key.clone();
        let wait = async move {
            (of_job, within(&host, ttl, heartbeat).await.map_or(expired, |()| SchedulerEvent::Heartbeat))
        };
        self.running.insert(key, self.jobs.start(wait));
    }

    /// True if the limit allows one more recovery command, and none runs for this key.
    pub fn can_start_recovery(&self, key: &K) -> bool {
        self.recovering.len() < RECOVERIES_AT_ONCE_MAX && !self.recovering.contains(key)
    }

    /// Starts a recovery command. Ask `can_start_recovery` first.
    pub fn start_recovery(&mut self, key: K, prober: impl Prober, service: &str, command: &str) {
        let host = self.host.clone();
        let service = service.to_owned();
        let command = command.to_owned();
        self.recovering.insert(key.clone());
        self.jobs.start(async move {
            let answer = within(&host, Duration::from_millis(RECOVERY_MS_MAX), prober.recover(&service, &command));
            (key, SchedulerEvent::Recovered(answer.await.unwrap_or(CheckOutcome::TimedOut.into())))
        });
    }

    /// Waits until a check, a wait for a heartbeat or a recovery command ends.
    pub async fn next_done(&mut self) -> (K, SchedulerEvent) {
        let (key, done) = self.jobs.next_done().await;
        if let SchedulerEvent::Recovered(_) = done {
            self.recovering.remove(&key);
        } else if let ((Some(planned), _), SchedulerEvent::Checked(checked)) = (self.stop(&key), done) {
            self.insert(key.clone(), ScheduledCheck { took_ms: Some(checked.took_ms), ..planned });
        }
        (key, done)
    }

    /// The due check that has waited longest, among those that the limits allow.
    fn next_to_start(&self, now_ms: u64) -> Option<K> {
        let first = |cost: CheckClass| self.waiting.range((cost, 0)..=(cost, now_ms)).next();
        let firsts = CheckClass::ALL.into_iter().filter(|cost| self.running_counts.allows(*cost)).filter_map(first);
        firsts.filter_map(|((_, due_ms), keys)| Some((due_ms, keys.first()?))).min().map(|(_, key)| key.clone())
    }

    fn start<P: Prober>(&mut self, key: K, planned: ScheduledCheck, attempt: CheckAttempt<P>, now_ms: u64) {
        self.running_counts.add(planned.class());
        let mut wait_ms = planned.timing.interval_ms;
        // After a start or a takeover, all checks are due at once. Spread their next runs over the interval.
        if planned.took_ms.is_none() && self.running_counts.total() > SPREAD_THRESHOLD {
            wait_ms -= planned.timing.spread_ms;
        }
        if self.host.planted(Mutant::ChecksSkipped) {
            wait_ms *= 2;
        }
        let attempt =
            CheckAttempt { was_recovering: attempt.was_recovering || self.recovering.contains(&key), ..attempt };
        let host = self.host.clone();
        let of_job = key.clone();
        let job = self.jobs.start(async move { (of_job, SchedulerEvent::Checked(attempt.run(&host).await)) });
        self.running.insert(key.clone(), job);
        self.insert(key, ScheduledCheck { due_ms: now_ms + wait_ms, ..planned });
    }

    /// Forgets a check, and frees its place under the limits.
    fn stop(&mut self, key: &K) -> (Option<ScheduledCheck>, Option<JobId>) {
        let planned = self.remove(key);
        let job = self.running.remove(key);
        if let (Some(planned), Some(_)) = (&planned, job) {
            self.running_counts.remove(planned.class());
        }
        (planned, job)
    }

    fn insert(&mut self, key: K, planned: ScheduledCheck) {
        if !self.running.contains_key(&key) {
            self.waiting.entry((planned.class(), planned.due_ms)).or_default().insert(key.clone());
        }
        self.scheduled.insert(key, planned);
    }

    fn remove(&mut self, key: &K) -> Option<ScheduledCheck> {
        let planned = self.scheduled.remove(key)?;
        let place = (planned.class(), planned.due_ms);
        if self.waiting.get_mut(&place).is_some_and(|keys| keys.remove(key) && keys.is_empty()) {
            self.waiting.remove(&place);
        }
        Some(planned)
    }
}

impl CheckTiming {
    /// Checks with different names are spread differently.
    pub fn new(name: &str, check: &Check, interval_ms: u64) -> Self {
        let spread_ms = xxh3_64(name.as_bytes()) % interval_ms;
        let is_command = matches!(check, Check::Command(_));
        Self { interval_ms, spread_ms, is_command }
    }
}

impl ScheduledCheck {
    fn class(&self) -> CheckClass {
        CheckClass {
            is_command: self.timing.is_command,
            is_slow: self.took_ms.is_none_or(|took_ms| took_ms > QUICK_MS),
        }
    }
}

impl<P: Prober> CheckAttempt<P> {
    async fn run(self, host: &impl Host) -> CheckResult {
        let began = host.monotonic_now();
        let timeout = Duration::from_millis(self.timeout_ms);
        let answer = within(host, timeout, self.prober.check(&self.service, &self.check, self.is_owner)).await;
        let answer = answer.unwrap_or_else(|| self.prober.explain_timeout(&self.check, timeout).into());
        let took: Duration = host.monotonic_now() - began;
        CheckResult { answer, took_ms: took.as_millis() as u64, was_recovering: self.was_recovering }
    }
}

impl CheckClass {
    const ALL: [Self; 4] = [
        Self { is_command: false, is_slow: false },
        Self { is_command: false, is_slow: true },
        Self { is_command: true, is_slow: false },
        Self { is_command: true, is_slow: true },
    ];
}

impl RunningChecks {
    pub fn total(&self) -> usize {
        self.0.as_flattened().iter().sum()
    }

    /// True if the limits allow one more check.
    pub fn allows(&self, CheckClass { is_command, is_slow }: CheckClass) -> bool {
        let [[_, slow_connections], [quick_commands, slow_commands]] = self.0;
        let is_full = self.total() >= CHECKS_AT_ONCE_MAX
            || is_slow && slow_connections + slow_commands >= SLOW_CHECKS_AT_ONCE_MAX
            || is_command && quick_commands + slow_commands >= COMMANDS_AT_ONCE_MAX
            || is_slow && is_command && slow_commands >= SLOW_COMMANDS_AT_ONCE_MAX;
        !is_full
    }

    pub fn add(&mut self, cost: CheckClass) {
        self.0[usize::from(cost.is_command)][usize::from(cost.is_slow)] += 1;
    }

    fn remove(&mut self, cost: CheckClass) {
        self.0[usize::from(cost.is_command)][usize::from(cost.is_slow)] -= 1;
    }
}

/// Returns the result of `work`, or `None` after the timeout.
///
/// A slow node must not make the service time out. So the timeout is split into steps, and a step that ends late does
/// not shorten the next one. A pause or an overload of the node uses up only one step.
async fn within<H: Host, T>(host: &H, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
    let steps = async {
        for _ in 0..TIMEOUT_STEPS {
            host.sleep(timeout / TIMEOUT_STEPS).await;
        }
    };
    either(work, steps).await.ok()
}
