//! Turns conditions into alerts. An alert is *pending* while its condition has held for less than the rule's `for`.
//! Then it is *firing*. It is *resolved* when the condition has been gone for the rule's `keep`.
//!
//! All durations use the monotonic clock, so a jump of the wall clock neither fires nor resolves an alert.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use folkmoot_core::crdt::named::named;
use folkmoot_core::engine::Now;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use super::health::Area;
use super::rules::{AlertSeverity, MetricRule, Rules};
use super::window::{Reading, Window};

/// The maximum number of alerts of one kind. A node links to about 32 members. Further subjects wait for a free place.
pub const SUBJECTS_MAX: usize = 64;
/// The number of resolved alerts that a node remembers.
pub const RESOLVED_MAX: usize = 100;

named! {
    /// The state of an alert.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    #[derive(schemars::JsonSchema)]
#[schemars(rename = "AlertState")]
    #[serde(rename_all = "snake_case")]
    pub enum State {
        /// The condition has held for long enough.
        #[default]
        Firing => "firing",
        /// The condition holds, but not yet for long enough.
        Pending => "pending",
        /// The alert fired, and its condition has ended.
        Resolved => "resolved",
    }
}

/// Something that is true at the time of a sample.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Condition {
    /// The name of the rule.
    pub kind: String,
    /// Separates the alerts of one kind, for example by the name of a member. It can be empty.
    pub subject: String,
    /// What is wrong, as readable text.
    pub text: String,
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

/// A condition that a node tracks over time.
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
    /// The wall-clock times in ms of the first sample with the condition, and of the resolution.
    pub at_ms: u64,
    /// When the alert stopped firing, in milliseconds since the Unix epoch.
    pub resolved_ms: Option<u64>,
}

#[derive(Debug)]
struct Active {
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
    /// By kind, and then by subject.
    active: BTreeMap<String, BTreeMap<String, Active>>,
    /// The newest first.
    resolved: VecDeque<Alert>,
    windows: BTreeMap<String, Window>,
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
            Some((metric.name, metric.labels, metric.rate, metric.window_ms))
        };
        self.windows.retain(|kind, _| watched(&old, kind) == watched(&self.rules, kind));
    }

    /// Adds a sample to each rule over a metric. Call it at most once in [`Rules::sample_every`], because this interval
    /// bounds the windows. `value_of` returns `None` if no series matches a rule.
    pub fn sample_metrics(&mut self, value_of: impl Fn(&MetricRule) -> Option<f64>, now: Now) {
        for (kind, _, metric) in self.rules.over_metrics() {
            self.windows.entry(kind.clone()).or_default().add(metric, value_of(metric), now.mono_ms());
        }
    }

    /// The latest result of a rule over a metric.
    pub fn reading(&self, kind: &str) -> Reading {
        self.windows.get(kind).map(|window| window.reading.clone()).unwrap_or_default()
    }

    /// Takes all conditions of the built-in alerts that hold now. Returns the alerts that began to fire or were
    /// resolved.
    pub fn evaluate(&mut self, mut conditions: Vec<Condition>, now: Now) -> Vec<Alert> {
        conditions.extend(self.broken_rules());
        self.active.values_mut().flat_map(|of_kind| of_kind.values_mut()).for_each(|active| active.holds = false);
        conditions.into_iter().for_each(|condition| self.note(condition, now));
        let mut changes = Vec::new();
        for (kind, of_kind) in self.active.iter_mut() {
            let rule = self.rules.get(kind).filter(|rule| rule.enabled);
            let (for_ms, keep_ms) = rule.map_or((0, 0), |rule| (rule.for_ms, rule.keep_ms));
            of_kind.retain(|_, Active { alert, first_ms, last_ms, holds }| {
                let has_passed = |since_ms: u64, ms: u64| now.mono_ms().saturating_sub(since_ms) >= ms;
                if alert.state == State::Pending && *holds && has_passed(*first_ms, for_ms) {
                    alert.state = State::Firing;
                    changes.push(alert.clone());
                } else if alert.state == State::Firing && !*holds && has_passed(*last_ms, keep_ms) {
                    (alert.state, alert.resolved_ms) = (State::Resolved, Some(now.wall_ms.max(alert.at_ms)));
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

    fn broken_rules(&self) -> impl Iterator<Item = Condition> {
        self.rules.over_metrics().filter_map(|(kind, rule, _)| {
            let Reading::Broken(value, text) = &self.windows.get(kind)?.reading else { return None };
            let text = if rule.summary.is_empty() { text.clone() } else { format!("{}: {text}", rule.summary) };
            Some(Condition { value: Some(*value), ..Condition::new(kind, text) })
        })
    }

    fn note(&mut self, condition: Condition, now: Now) {
        let Some(rule) = self.rules.get(&condition.kind).filter(|rule| rule.enabled) else { return };
        if rule.above.zip(condition.value).is_some_and(|(above, value)| value <= above) {
            return;
        }
        let (of_kind, now_ms) = (self.active.entry(condition.kind.clone()).or_default(), now.mono_ms());
        if let Some(active) = of_kind.get_mut(&condition.subject) {
            (active.alert.condition, active.last_ms, active.holds) = (condition, now_ms, true);
            active.alert.severity = rule.severity;
        } else if of_kind.len() < SUBJECTS_MAX {
            let (subject, severity, area) = (condition.subject.clone(), rule.severity, rule.area);
            let (state, at_ms) = (State::Pending, now.wall_ms);
            let alert = Alert { condition, state, severity, area, at_ms, resolved_ms: None };
            of_kind.insert(subject, Active { alert, first_ms: now_ms, last_ms: now_ms, holds: true });
        }
    }
}
