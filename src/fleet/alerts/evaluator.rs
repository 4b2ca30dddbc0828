//! Decides when alerts fire and resolve, from the problems (*conditions*) that each sample of the node finds. As in
//! Prometheus, an alert is *pending* while its condition has held for less than the rule's `for`. Then it is *firing*.
//! It is *resolved* when the condition has been gone for the rule's `keep`.
//!
//! All durations use the monotonic clock, so a jump of the wall clock neither fires nor resolves an alert.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

pub use folkmoot_base::alerts::State;
use folkmoot_core::engine::Now;
use serde_json::{Map, Value as Json};

use super::health::Area;
use super::rules::{AlertRule, AlertSeverity, MetricRule, MetricTest, Rules};
use super::window::{MetricStatus, MetricWindow};

/// The maximum number of alerts of one kind, which leaves room for the about 32 members that a node links to. One
/// further alert says how many were left out.
pub const SUBJECTS_MAX: usize = 64;
/// The subject of the alert that stands for the conditions beyond [`SUBJECTS_MAX`].
const MORE: &str = "(more)";
/// The number of resolved alerts that a node remembers.
pub const RESOLVED_MAX: usize = 100;

/// A problem that a node observes in one sample, such as an unreachable voter. The [`Evaluator`] turns a condition into
/// an [`Alert`], which fires if the condition lasts long enough.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Condition {
    /// The name of the rule.
    pub kind: String,
    /// Separates the alerts of one kind, for example by the name of a member. It can be empty.
    pub subject: String,
    /// What is wrong, as readable text.
    pub text: String,
    /// What to do in this case. Without it, the advice of the rule applies.
    pub advice: Option<String>,
    /// The measured value. If the rule has a threshold, the condition counts only above it.
    pub value: Option<f64>,
    /// The facts in the text, for programs.
    pub details: Map<String, Json>,
}

impl Condition {
    /// A condition for the alert with the name `kind`.
    pub fn new(kind: &str, text: impl Into<String>) -> Self {
        Self { kind: kind.to_owned(), text: text.into(), ..Self::default() }
    }
}

/// A problem that a node reports to its operator: a [`Condition`] that is tracked over many samples, and is pending,
/// firing or resolved.
#[derive(Clone, Debug, PartialEq)]
pub struct Alert {
    /// The condition in the last sample that had it.
    pub condition: Condition,
    /// Where the alert is in its life cycle.
    pub state: State,
    /// How urgent the alert is.
    pub severity: AlertSeverity,
    /// The part of the health score that the alert lowers.
    pub area: Area,
    /// The time of the first sample with the condition, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// When the alert stopped firing, in milliseconds since the Unix epoch.
    pub resolved_ms: Option<u64>,
}

/// A pending or firing alert, with the times that decide when it fires or resolves.
#[derive(Debug)]
struct ActiveAlert {
    alert: Alert,
    /// The monotonic times in ms of the first and the last sample with the condition.
    first_ms: u64,
    last_ms: u64,
    /// True if the latest sample has the condition.
    holds: bool,
}

/// Turns sampled conditions into alerts that fire and resolve.
#[derive(Debug, Default)]
pub struct Evaluator {
    rules: Rules,
    /// The pending and firing alerts, by kind and then by subject.
    active: BTreeMap<String, BTreeMap<String, ActiveAlert>>,
    /// The latest resolved alerts, the newest first.
    resolved: VecDeque<Alert>,
    /// The recent samples of each rule over a metric, by kind and then by subject.
    windows: BTreeMap<String, BTreeMap<String, MetricWindow>>,
    /// The latest conditions of each inspection, with their monotonic time in ms.
    findings: BTreeMap<&'static str, (u64, Vec<Condition>)>,
}

impl Evaluator {
    /// Starts without alerts.
    pub fn new(rules: Rules) -> Self {
        Self { rules, ..Self::default() }
    }

    /// The rules in use.
    pub fn rules(&self) -> &Rules {
        &self.rules
    }

    /// Replaces the rules. Alerts continue. A rule keeps its samples if it watches the same value over the same window,
    /// so a new threshold applies at once. The next evaluation resolves the alerts of removed or disabled rules.
    pub fn set_rules(&mut self, rules: Rules) {
        let old = std::mem::replace(&mut self.rules, rules);
        let watched = |rules: &Rules, kind: &str| {
            let metric = rules.get(kind).filter(|rule| rule.enabled)?.metric.clone()?;
            Some((metric.name, metric.labels, metric.by, metric.rate, metric.window_ms))
        };
        self.windows.retain(|kind, _| watched(&old, kind) == watched(&self.rules, kind));
    }

    /// Adds a sample to each rule over a metric. Call it at most once in [`Rules::sample_every`], because this interval
    /// bounds the windows. `values_of` returns the value of each subject. Without `by`, the only subject is empty.
    pub fn sample_metrics(&mut self, values_of: impl Fn(&MetricRule) -> BTreeMap<String, f64>, now: Now) {
        for (kind, _, metric) in self.rules.metric_rules() {
            let windows = self.windows.entry(kind.clone()).or_default();
            let values = values_of(metric);
            if metric.by.is_none() {
                windows.entry(String::new()).or_default().add(metric, values.get("").copied(), now.mono_ms());
                continue;
            }
            windows.retain(|subject, _| values.contains_key(subject));
            for (subject, value) in values {
                windows.entry(subject).or_default().add(metric, Some(value), now.mono_ms());
            }
        }
    }

    /// The latest result of a rule over a metric. Among several subjects, the worst one counts.
    pub fn metric_status(&self, kind: &str) -> MetricStatus {
        let Some(windows) = self.windows.get(kind) else { return MetricStatus::WarmingUp };
        let check = self.rules.get(kind).and_then(|rule| Some(rule.metric.as_ref()?.check));
        let sign = if matches!(check, Some(MetricTest::Below(_))) { -1.0 } else { 1.0 };
        let rank = |reading: &MetricStatus| match reading {
            MetricStatus::Breached(value, _) => (2, sign * value),
            MetricStatus::Normal(value) => (1, sign * value),
            MetricStatus::WarmingUp | MetricStatus::NoData => (0, 0.0),
        };
        let readings = windows.values().map(|window| &window.status);
        readings.reduce(|a, b| if rank(b) > rank(a) { b } else { a }).cloned().unwrap_or(MetricStatus::NoData)
    }

    /// Takes conditions that cost too much to find for each evaluation. They hold until the next call for the same
    /// `inspection`. An alert with `for` fires only if a later call confirms its condition. Returns true if any
    /// condition breaks its rule.
    pub fn set_findings(&mut self, inspection: &'static str, mut conditions: Vec<Condition>, now: Now) -> bool {
        conditions.retain(|condition| rule_of(&self.rules, condition).is_some());
        let has_findings = !conditions.is_empty();
        self.findings.insert(inspection, (now.mono_ms(), conditions));
        has_findings
    }

    /// Takes all conditions of the built-in alerts that hold now. Returns the alerts that began to fire or were
    /// resolved.
    pub fn evaluate(&mut self, mut conditions: Vec<Condition>, now: Now) -> Vec<Alert> {
        conditions.extend(self.metric_conditions());
        self.active.values_mut().flat_map(|of_kind| of_kind.values_mut()).for_each(|active| active.holds = false);
        self.record_conditions(&conditions, now);
        let mut changes = Vec::new();
        for (kind, of_kind) in self.active.iter_mut() {
            let rule = self.rules.get(kind).filter(|rule| rule.enabled);
            let (for_ms, keep_ms) = rule.map_or((0, 0), |rule| (rule.for_ms, rule.keep_ms));
            of_kind.retain(|_, ActiveAlert { alert, first_ms, last_ms, holds }| {
                if alert.state == State::Pending && *holds && last_ms.saturating_sub(*first_ms) >= for_ms {
                    alert.state = State::Firing;
                    changes.push(alert.clone());
                } else if alert.state == State::Firing && !*holds && now.mono_ms().saturating_sub(*last_ms) >= keep_ms {
                    alert.state = State::Resolved;
                    alert.resolved_ms = Some(now.wall_ms.max(alert.at_ms));
                    changes.push(alert.clone());
                }
                *holds || alert.state == State::Firing
            });
        }
        self.active.retain(|_, of_kind| !of_kind.is_empty());
        for alert in changes.iter().filter(|alert| alert.state == State::Resolved) {
            self.resolved.push_front(alert.clone());
        }
        self.resolved.truncate(RESOLVED_MAX);
        changes
    }

    /// The firing alerts, and then the pending ones. Within each group, the most severe alerts come first.
    pub fn active(&self) -> Vec<Alert> {
        let all = self.active.values().flat_map(|of_kind| of_kind.values());
        let mut alerts: Vec<Alert> = all.map(|active| active.alert.clone()).collect();
        alerts.sort_by_key(|alert| (alert.state, Reverse(alert.severity), alert.at_ms));
        alerts
    }

    /// The latest resolved alerts, the newest first.
    pub fn resolved(&self) -> impl Iterator<Item = &Alert> {
        self.resolved.iter()
    }

    fn metric_conditions(&self) -> Vec<Condition> {
        let mut conditions = Vec::new();
        for (kind, rule, metric) in self.rules.metric_rules() {
            for (subject, window) in self.windows.get(kind).into_iter().flatten() {
                let MetricStatus::Breached(value, text) = &window.status else { continue };
                let summary = if rule.summary.is_empty() { String::new() } else { format!("{}: ", rule.summary) };
                let of = metric.by.as_ref().map(|label| format!("for {label} {subject}, ")).unwrap_or_default();
                let condition = Condition::new(kind, format!("{summary}{of}{text}"));
                conditions.push(Condition { subject: subject.clone(), value: Some(*value), ..condition });
            }
        }
        conditions
    }

    fn record_conditions(&mut self, sampled: &[Condition], now: Now) {
        let findings = std::mem::take(&mut self.findings);
        let found = findings.values().map(|(seen_ms, conditions)| (*seen_ms, conditions.as_slice()));
        for (seen_ms, conditions) in found.chain([(now.mono_ms(), sampled)]) {
            let mut left_out = BTreeMap::<&str, usize>::new();
            for condition in conditions {
                if !self.record_condition(condition, seen_ms, now) {
                    *left_out.entry(&condition.kind).or_default() += 1;
                }
            }
            for (kind, count) in left_out {
                let text = format!("a node lists {SUBJECTS_MAX} alerts of one kind, and has at least {count} more");
                self.record_condition(
                    &Condition { subject: MORE.to_owned(), ..Condition::new(kind, text) },
                    seen_ms,
                    now,
                );
            }
        }
        self.findings = findings;
    }

    /// Returns false if there is no room for the alert.
    fn record_condition(&mut self, condition: &Condition, seen_ms: u64, now: Now) -> bool {
        let Some(rule) = rule_of(&self.rules, condition) else { return true };
        let of_kind = self.active.entry(condition.kind.clone()).or_default();
        if let Some(active) = of_kind.get_mut(&condition.subject) {
            active.alert.condition = condition.clone();
            active.last_ms = seen_ms;
            active.holds = true;
            active.alert.severity = rule.severity;
            return true;
        }
        let listed = of_kind.len() - usize::from(of_kind.contains_key(MORE));
        let has_room = listed < SUBJECTS_MAX || condition.subject == MORE;
        if has_room {
            let subject = condition.subject.clone();
            let severity = rule.severity;
            let area = rule.area;
            let state = State::Pending;
            let at_ms = now.wall_ms;
            let alert = Alert { condition: condition.clone(), state, severity, area, at_ms, resolved_ms: None };
            of_kind.insert(subject, ActiveAlert { alert, first_ms: seen_ms, last_ms: seen_ms, holds: true });
        }
        has_room
    }
}

/// The rule that applies to a condition. `None` if the rule is off, or if the condition is within its threshold.
fn rule_of<'r>(rules: &'r Rules, condition: &Condition) -> Option<&'r AlertRule> {
    let rule = rules.get(&condition.kind).filter(|rule| rule.enabled)?;
    rule.above.zip(condition.value).is_none_or(|(above, value)| value > above).then_some(rule)
}
