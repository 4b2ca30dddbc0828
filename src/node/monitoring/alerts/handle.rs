//! The handle [`Alerts`], and the task that evaluates the rules of the alerts: once a second, and whenever somebody
//! asks for the alerts. An alert that fires or is resolved goes to the log, the audit and the webhook.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use folkmoot_contract::base::shell;
use folkmoot_contract::{AlertList, AlertNotification, AlertRules, AlertSeverity, AlertState, AlertView};
use folkmoot_core::clock::{ClusterId, Millis};
use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::policy::{Escalate, To};
use folkmoot_core::engine::{Input, Now, Replica};
use folkmoot_fleet::alerts::{Alert, AlertSample, BUILT_INS, Condition, Evaluator, HostFacts, MetricRule, Sampler};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;

use super::limits::LimitGauges;
use super::settings::AlertSettings;
use super::timeline::TimelineRecorder;
use super::views::{alert_view, health_score, rule_view};
use super::webhook::WebhookQueue;
use crate::Metric;
use crate::cluster::membership::duplicate_names;
use crate::fleet::workers::Workers;
use crate::monitoring::Monitor;
use crate::monitoring::measurements::{WORKER_METRIC, without_worker_metrics};
use crate::monitoring::scrape::Scrape;
use crate::runtime::callbacks::{self, ResolverFaults};
use crate::runtime::driver::{ConflictEvent, ConflictListener};
use crate::runtime::log_limiter::LogRateLimiter;
use crate::runtime::metrics::{Metrics, MetricsReader, counter, gauge, labelled};
use crate::runtime::replica_lock::block_in_place;

const EVALUATE_EVERY: Duration = Duration::from_secs(1);
/// Some series appear only with the first worker or request. So a rule gets this many samples to find one.
const SAMPLES_TO_MATCH: u64 = 6;
/// The kind of the notification about a conflict that a policy has escalated. It is no alert of the node.
const OVERDUE: &str = "conflict_overdue";

/// Lists the alerts and the health score of a node, and configures their rules and their webhook.
#[derive(Debug, Clone)]
pub struct Alerts {
    monitor: Arc<Monitor>,
}

/// The state that all [`Alerts`] handles of a node share: the evaluator of the rules, the queue for the webhook, and
/// the latest measurements of the limits.
#[derive(Debug, Default)]
pub(crate) struct SharedAlerts {
    /// Lock it before the replica, and never while you hold the replica's lock.
    state: Mutex<EvaluationState>,
    /// The metrics of the API. They include those of the node.
    metrics: Mutex<MetricsReader>,
    pub(super) webhook_queue: WebhookQueue,
    pub(super) limits: LimitGauges,
    /// How often somebody has listed the alerts or changed the rules. The inspections do not slow down meanwhile.
    pub(super) requests: AtomicU64,
    resolver_faults: ResolverFaults,
}

#[derive(Debug, Default)]
struct EvaluationState {
    sampler: Sampler,
    evaluator: Evaluator,
    timeline: TimelineRecorder,
    log_limiter: LogRateLimiter,
    /// The measurements of the last sample.
    lag_ms: u64,
    clock_ahead_ms: u64,
    /// The number in the id of the last notification.
    notifications: u64,
    /// Caches whether two members have the same name, with the count of membership changes at which that was checked.
    duplicate_names: Option<(u64, bool)>,
    /// The samples of the metrics since the rules were set, and the rules that have matched a series in one of them.
    samples: u64,
    matched_rules: BTreeSet<String>,
}

impl EvaluationState {
    /// Warns once of each rule that watches nothing. A misspelt metric or label cannot be refused at the start, because
    /// the node has many series only while it has something to report.
    fn check_rules_match(&mut self, values_of: impl Fn(&MetricRule) -> BTreeMap<String, f64>) {
        self.samples += 1;
        if self.samples > SAMPLES_TO_MATCH {
            return;
        }
        for (kind, _, metric) in self.evaluator.rules().metric_rules() {
            if !values_of(metric).is_empty() {
                self.matched_rules.insert(kind.clone());
            }
            if self.samples == SAMPLES_TO_MATCH && !self.matched_rules.contains(kind) {
                tracing::warn!(
                    "the rule `{kind}` in alerts_file has matched no series so far. Compare its `metric`, `labels` and \
                     `by` with /metrics"
                );
            }
        }
    }
}

impl SharedAlerts {
    pub fn new(resolver_faults: ResolverFaults) -> Self {
        Self { resolver_faults, ..Self::default() }
    }

    /// Calls the webhook if the conflict's policy asks for it. Does not block, so the replica may be locked.
    pub fn conflict_listener(self: Arc<Self>) -> ConflictListener {
        Box::new(move |runtime, event, conflict, replica| {
            if event == ConflictEvent::Overdue {
                self.on_overdue(conflict, replica, runtime.now());
            }
        })
    }

    fn on_overdue(&self, conflict: &Conflict, replica: &Replica, now: Now) {
        let Some(Escalate { to: To::Notify, after_ms }) = conflict.escalate else { return };
        let Conflict { id, document, field, policy, .. } = conflict;
        let name = replica.config().name.clone();
        let details = [
            ("conflict", json!(id)),
            ("document", json!(document)),
            ("field", json!(field)),
            ("policy", json!(policy)),
        ];
        let alert = AlertView {
            kind: OVERDUE.to_owned(),
            subject: id.clone(),
            severity: AlertSeverity::Warning,
            at: now.wall_ms,
            text: format!("a conflict of {document} has waited for a decision for {}", Millis(after_ms)),
            advice: format!("Read it with `folkmoot conflicts show {}`, and resolve it", shell::operand(id.as_str())),
            runbook: "docs/data/conflicts.md#resolve-a-conflict".to_owned(),
            details: details.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
            ..AlertView::default()
        };
        self.webhook_queue.push_event(AlertNotification {
            // Both sides of a partition can escalate the conflict. They use the same id.
            id: format!("{OVERDUE}/{id}"),
            text: format!("[{}] {OVERDUE} on {name}: {}", alert.severity, alert.text),
            name,
            node: replica.id().node.to_string(),
            cluster_id: replica.cluster().map(|id| id.to_string()),
            alert,
        });
    }
}

impl Alerts {
    pub(crate) fn of(monitor: &Arc<Monitor>) -> Self {
        Self { monitor: monitor.clone() }
    }

    /// The firing, pending and resolved alerts, and the health score.
    pub fn list(&self) -> AlertList {
        self.alerting().requests.fetch_add(1, Ordering::Relaxed);
        let state = self.evaluate();
        let active = state.evaluator.active();
        let rules = state.evaluator.rules();
        AlertList {
            name: self.monitor.node.inner.name.clone(),
            health: health_score(&active),
            alerts: active.iter().map(|alert| alert_view(alert, rules)).collect(),
            resolved: state.evaluator.resolved().map(|alert| alert_view(alert, rules)).collect(),
            webhook: self.alerting().webhook_queue.status(),
        }
    }

    /// The firing alerts, the most severe first.
    pub fn firing(&self) -> Vec<AlertView> {
        let state = self.evaluate();
        let firing = state.evaluator.active().into_iter().filter(|alert| alert.state == AlertState::Firing);
        firing.map(|alert| alert_view(&alert, state.evaluator.rules())).collect()
    }

    /// All rules, with their current values.
    pub fn rules(&self) -> AlertRules {
        let state = self.evaluate();
        let evaluator = &state.evaluator;
        let active = state.evaluator.active();
        let rules = evaluator.rules().iter();
        AlertRules {
            rules: rules.map(|(kind, rule)| rule_view(kind, rule, evaluator.metric_status(kind), &active)).collect(),
        }
    }

    /// Replaces the rules and the webhook. Alerts continue if their rules still exist.
    #[doc(hidden)]
    pub fn configure(&self, settings: AlertSettings) {
        let mut state = self.alerting().state.lock();
        state.evaluator.set_rules(settings.rules);
        state.samples = 0;
        state.matched_rules.clear();
        self.alerting().requests.fetch_add(1, Ordering::Relaxed);
        self.alerting().webhook_queue.configure(settings.webhook);
    }

    /// Reports the last evaluation.
    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let state = self.alerting().state.lock();
        let active = state.evaluator.active();
        let health = health_score(&active);
        let lag = state.lag_ms as f64 / 1e3;
        let ahead = state.clock_ahead_ms as f64 / 1e3;
        let mut metrics = vec![
            gauge("folkmoot_lag_seconds", "How long this node or a connected member has lacked a write", lag),
            gauge("folkmoot_clock_ahead_seconds", "How far the clock of a connected member is ahead", ahead),
            gauge("folkmoot_health_score", "The health of this node, from 0 to 100", health.score.into()),
        ];
        metrics.extend(health.parts.iter().map(|part| {
            let lost = f64::from(part.points_max - part.points);
            let metric = gauge("folkmoot_health_points_lost", "Points that a part of the health score has lost", lost);
            labelled(metric, [("part", &part.name)])
        }));
        metrics.extend(state.evaluator.rules().iter().filter(|(_, rule)| rule.enabled).map(|(kind, rule)| {
            let fires = |alert: &&Alert| alert.state == AlertState::Firing && alert.condition.kind == *kind;
            let count = active.iter().filter(fires).count() as f64;
            let metric = gauge("folkmoot_alerts_firing", "Alerts that fire now", count);
            labelled(metric, [("kind", kind), ("severity", rule.severity.name())])
        }));
        let status = self.alerting().webhook_queue.status().unwrap_or_default();
        let outcomes = [("delivered", status.delivered), ("failed", status.failed), ("dropped", status.dropped)];
        metrics.extend(outcomes.map(|(outcome, count)| {
            let metric = counter("folkmoot_alert_notifications", "Notifications for the webhook, by result", count);
            labelled(metric, [("outcome", outcome)])
        }));
        metrics.extend(self.alerting().limits.metrics());
        metrics
    }

    /// Returns true if any condition breaks its rule.
    pub(super) fn set_findings(&self, inspection: &'static str, conditions: Vec<Condition>) -> bool {
        self.alerting().state.lock().evaluator.set_findings(inspection, conditions, self.monitor.node.now())
    }

    pub(super) fn alerting(&self) -> &SharedAlerts {
        callbacks::refuse_reentry();
        &self.monitor.alerting
    }

    fn evaluate(&self) -> MutexGuard<'_, EvaluationState> {
        let mut state = self.alerting().state.lock();
        // A node that stops closes its links. That is no reason for an alert.
        if self.monitor.node.inner.is_stopping() {
            return state;
        }
        let (sample, cluster_id) = self.sample(&mut state);
        state.lag_ms = longest_lag_ms(&sample);
        state.clock_ahead_ms = sample.clock_ahead_ms;
        let changes = state.evaluator.evaluate(sample.conditions, self.monitor.node.now());
        for alert in &changes {
            // The user's own rules must not crowd out the built-in alerts.
            let is_built_in = BUILT_INS.iter().any(|built_in| built_in.kind == alert.condition.kind);
            let notice = "further alerts of your own rules are not logged in this minute: see `folkmoot alerts`";
            if is_built_in || state.log_limiter.try_acquire(self.monitor.node.inner.started.elapsed(), notice) {
                log(alert);
            }
            state.timeline.on_alert(alert, self.monitor.node.id(), self.monitor.node.now());
        }
        let resolved = changes.into_iter().filter(|alert| alert.state == AlertState::Resolved);
        let unsent = state
            .evaluator
            .active()
            .into_iter()
            .filter(|alert| self.alerting().webhook_queue.needs_notification(alert));
        for alert in resolved.chain(unsent) {
            state.notifications += 1;
            self.announce(alert_view(&alert, state.evaluator.rules()), state.notifications, cluster_id);
        }
        state
    }

    fn sample(&self, state: &mut EvaluationState) -> (AlertSample, Option<ClusterId>) {
        let monitor = &self.monitor;
        let inner = &self.monitor.node.inner;
        // Reading the status of the keys takes the replica's lock, so it must run before this function takes the lock.
        let misses_voters = !inner.replica.read().consensus().down_voters().is_empty();
        let key = misses_voters.then(|| monitor.members.keys().status().ok()).flatten();
        let storage_trouble = inner.storage_trouble();
        let checkpoint = monitor.checkpoints.age();
        let replica = inner.replica.read();
        let now = monitor.node.now();
        let locked_out = monitor.members.keys().locked_out_condition();
        let unreachable = replica.membership().unreachable().iter().copied();
        let missed = unreachable.filter(|id| key.as_ref().is_some_and(|key| key.is_missed_by(&id.to_string())));
        let facts = HostFacts {
            storage_trouble: storage_trouble.map(|trouble| trouble.cause),
            checkpoint,
            is_locked_out: locked_out.is_some(),
            missed_rotation: missed.collect(),
        };
        state.timeline.record_changes(&replica, now);
        let mut sample = state.sampler.sample(&replica, &facts, now);
        let of_host =
            [locked_out, monitor.members.second_cluster_condition(now), monitor.checkpoints.alert_condition()];
        sample.conditions.extend(of_host.into_iter().flatten().chain(monitor.members.keys().old_key_condition()));
        let changes = inner.member_change_count();
        state.duplicate_names.take_if(|(before, _)| *before != changes);
        if state.duplicate_names.get_or_insert_with(|| (changes, has_duplicate_names(&replica))).1 {
            sample.conditions.extend(name_conditions(&replica));
        }
        sample.conditions.extend(inner.io.history.alert_conditions(&inner.watchdog));
        sample.conditions.extend(inner.rewrites.alert_condition());
        sample.conditions.extend(self.alerting().webhook_queue.alert_condition());
        sample.conditions.extend(self.alerting().resolver_faults.alert_conditions());
        (sample, replica.cluster())
    }

    fn announce(&self, alert: AlertView, number: u64, cluster_id: Option<ClusterId>) {
        let name = self.monitor.node.inner.name.clone();
        let kind = &alert.kind;
        let text = &alert.text;
        let text = if alert.state == AlertState::Firing {
            format!("[{}] {kind} on {name}: {text}", alert.severity)
        } else {
            format!("[resolved] {} on {name}", title(kind, &alert.subject))
        };
        let id = format!("{}/{number}", self.monitor.node.inner.id);
        let node = self.monitor.node.id().to_string();
        let cluster_id = cluster_id.map(|id| id.to_string());
        self.alerting().webhook_queue.push(AlertNotification { id, name, node, cluster_id, text, alert });
    }

    /// `None` if no rule needs the metrics.
    fn sample_every(&self) -> Option<Duration> {
        let state = self.alerting().state.lock();
        let rules = state.evaluator.rules();
        (rules.metric_rules().count() > 0).then(|| Duration::from_millis(rules.sample_every().0))
    }

    fn has_rule_over(&self, name: &str) -> bool {
        self.alerting().state.lock().evaluator.rules().metric_rules().any(|(_, _, metric)| metric.name == name)
    }

    /// Renders the metrics without the lock of the state, because the metrics of the alerts need that lock.
    async fn sample_metrics(&self) {
        let needs_workers = self.has_rule_over(WORKER_METRIC);
        if needs_workers {
            Workers::of(&self.monitor.node).fetch_measurements().await;
        }
        let reader = self.alerting().metrics.lock().clone();
        let monitor = self.monitor.clone();
        let render = || reader.render().or_else(|| Metrics::new(move || monitor.metrics()).render().ok());
        let text = block_in_place(|| if needs_workers { render() } else { without_worker_metrics(render) });
        let scrape = Scrape(text.unwrap_or_default());
        let values_of = |rule: &MetricRule| scrape.sums(&rule.name, &rule.labels, rule.by.as_deref());
        let mut state = self.alerting().state.lock();
        state.check_rules_match(values_of);
        state.evaluator.sample_metrics(values_of, self.monitor.node.now());
    }
}

/// Lets the rules use the metrics of an API, for as long as this API runs.
pub fn attach_api_metrics(alerts: &Alerts, metrics: &Metrics) {
    *alerts.alerting().metrics.lock() = metrics.reader();
}

/// Evaluates the rules until the node stops.
pub(crate) async fn evaluate_regularly(monitor: Arc<Monitor>) {
    let alerts = Alerts::of(&monitor);
    let mut sampled = None::<Instant>;
    let mut ticks = tokio::time::interval(EVALUATE_EVERY);
    loop {
        let every = alerts.sample_every();
        if every.is_some_and(|every| sampled.is_none_or(|at| at.elapsed() >= every)) {
            sampled = Some(Instant::now());
            alerts.sample_metrics().await;
        }
        let events = alerts.evaluate().timeline.take_events();
        if !events.is_empty() {
            let _ = monitor.node.inner.with_replica(|replica, now| replica.handle(Input::Observed(events), now));
        }
        let until_sample = every.zip(sampled).map(|(every, at)| every.saturating_sub(at.elapsed()));
        tokio::select! {
            () = tokio::time::sleep(until_sample.unwrap_or_default()), if until_sample.is_some() => {}
            runs = monitor.node.tick(&mut ticks) => if !runs { return },
        }
    }
}

/// The sample has the lag of this node only as the value of a condition.
fn longest_lag_ms(sample: &AlertSample) -> u64 {
    let seconds = sample.conditions.iter().filter(|it| it.kind == "lag").filter_map(|it| it.value);
    seconds.map(|seconds| (seconds * 1e3).round() as u64).fold(sample.lag_ms, u64::max)
}

fn log(alert: &Alert) {
    let Condition { kind, subject, text, .. } = &alert.condition;
    if alert.state == AlertState::Firing {
        tracing::warn!("alert {kind} fires ({}): {text}", alert.severity);
    } else {
        tracing::info!("alert {} is resolved", title(kind, subject));
    }
}

fn title(kind: &str, subject: &str) -> String {
    if subject.is_empty() { kind.to_owned() } else { format!("{kind} ({subject})") }
}

fn has_duplicate_names(replica: &Replica) -> bool {
    let mut names = BTreeSet::new();
    !replica.members().present_entries().all(|(_, member)| names.insert(&member.name))
}

/// A condition for each name that several live members have.
fn name_conditions(replica: &Replica) -> impl Iterator<Item = Condition> {
    duplicate_names(replica).into_iter().map(|(name, members)| {
        let ids: Vec<String> = members.iter().map(|id| id.short().to_string()).collect();
        let text = format!(
            "the members {} have the same name `{name}`. Set another `name` on one of these hosts, and restart its \
             node",
            ids.join(" and ")
        );
        Condition { subject: name.to_owned(), ..Condition::new("name_shared", text) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metric_of_the_lag_includes_this_node() {
        let condition = |kind, seconds| Condition { value: Some(seconds), ..Condition::new(kind, "") };
        let conditions = vec![condition("lag", 43.0), condition("clock_behind", 600.0)];
        assert_eq!(longest_lag_ms(&AlertSample { conditions, lag_ms: 500, ..AlertSample::default() }), 43_000);
        assert_eq!(longest_lag_ms(&AlertSample { lag_ms: 500, ..AlertSample::default() }), 500);
    }
}
