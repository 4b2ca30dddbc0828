//! Parses and validates the alert rules of a node: the user's changes to the built-in alerts, and the user's own alerts
//! on metrics.

use std::collections::BTreeMap;

pub use folkmoot_base::alerts::AlertSeverity;
use folkmoot_core::clock::Millis;
use serde::Deserialize;

use super::builtin::{BUILT_INS, BuiltInAlert};
use super::health::Area;
use crate::name::shortened;

/// The maximum number of the user's own rules.
const RULES_MAX: usize = 64;
/// A window holds at most a day of samples at the default interval. A sample has 16 bytes, so the windows of all rules
/// hold at most 9 MB.
const SAMPLES_MAX: u64 = 8_640;
/// A rule with `by` has a window for each subject. An hour at the default interval takes 6 MB for 1,000 workers.
const SUBJECT_SAMPLES_MAX: u64 = 360;
const OWN_ADVICE: &str = "This rule is in the node's `alerts_file`. Give it an `advice` that says what to do";
/// A standard deviation needs a window of at least this many samples.
pub(super) const BASELINE_SAMPLES_MIN: u64 = 20;
const SAMPLE_EVERY: Millis = Millis(10_000);
const SAMPLE_EVERY_MIN: Millis = Millis(100);
const NAME_BYTES_MAX: usize = 64;
const TEXT_BYTES_MAX: usize = 512;
/// The defaults of a rule with `deviation`. About one in twenty samples of a normal distribution is beyond 2 σ, so a
/// single sample must not fire the alert.
const DEVIATION_WINDOW: Millis = Millis(3_600_000);
const DEVIATION_FOR_SAMPLES: u64 = 6;

/// The settings of one alert, as the user writes them. `docs/cluster/alerts.md` describes the keys.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RuleSpec {
    /// False turns the alert off.
    pub enabled: Option<bool>,
    /// How urgent the alert is.
    pub severity: Option<AlertSeverity>,
    /// How long the condition must hold before the alert fires, such as `30s`.
    #[serde(rename = "for")]
    pub wait: Option<String>,
    /// How long the alert keeps firing after its condition has ended.
    pub keep: Option<String>,
    /// The condition holds above this value.
    pub above: Option<f64>,
    /// The condition holds below this value.
    pub below: Option<f64>,
    /// The allowed distance from the mean, in standard deviations.
    pub deviation: Option<f64>,
    /// A deviation must also exceed this amount. The default is a tenth of the mean.
    pub min_change: Option<f64>,
    /// The name of the metric to watch.
    pub metric: Option<String>,
    /// Selects the series of the metric that have these labels.
    pub labels: Option<BTreeMap<String, String>>,
    /// A label, such as `worker`. Each value of this label is checked separately, and gets its own alert.
    pub by: Option<String>,
    /// Watches the change per second. Use it for counters.
    pub rate: Option<bool>,
    /// How far the rule looks back, such as `1h`.
    pub window: Option<String>,
    /// What the alert means, in one line.
    pub summary: Option<String>,
    /// What to do about the alert, in one line.
    pub advice: Option<String>,
    /// Where to read what to do about the alert.
    pub runbook: Option<String>,
}

/// The validated settings of one alert.
#[derive(Clone, Debug, PartialEq)]
pub struct AlertRule {
    /// False turns the alert off.
    pub enabled: bool,
    /// How urgent the alert is.
    pub severity: AlertSeverity,
    /// The part of the health score that the alert lowers.
    pub area: Area,
    /// What the alert means, in one line.
    pub summary: String,
    /// What to do about the alert, in one line.
    pub advice: String,
    /// The user's link to instructions.
    pub runbook: Option<String>,
    /// The condition must hold for this long before the alert fires.
    pub for_ms: u64,
    /// The alert keeps firing for this long after its condition has ended.
    pub keep_ms: u64,
    /// The threshold of a built-in alert.
    pub above: Option<f64>,
    /// `None` for a built-in alert.
    pub metric: Option<MetricRule>,
}

/// The condition of an alert that watches a metric.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricRule {
    /// The rule watches the sum of all series that have this name and these labels.
    pub name: String,
    /// Selects the series of the metric that have these labels.
    pub labels: BTreeMap<String, String>,
    /// A label, such as `worker`. Each value of this label is checked separately, and gets its own alert.
    pub by: Option<String>,
    /// If true, the rule watches the change per second.
    pub rate: bool,
    /// How far the rule looks back, in milliseconds.
    pub window_ms: u64,
    /// The test that is applied to the samples.
    pub check: MetricTest,
}

/// The test by which an alert rule judges the recent samples of a metric: against a fixed threshold, or against the
/// metric's own mean.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MetricTest {
    /// The mean of the window is above a threshold.
    Above(f64),
    /// The mean of the window is below a threshold.
    Below(f64),
    /// The latest sample is more than `sigmas` standard deviations away from the mean of the window. It must also
    /// differ from the mean by more than `min_change`, or by default a tenth of the mean.
    Deviation {
        /// The allowed distance from the mean, in standard deviations.
        sigmas: f64,
        /// A deviation must also exceed this amount. The default is a tenth of the mean.
        min_change: Option<f64>,
    },
}

/// All alert rules of a node, by the name (*kind*) of their alert. The default has only the built-in alerts.
#[derive(Clone, Debug, PartialEq)]
pub struct Rules {
    by_kind: BTreeMap<String, AlertRule>,
    sample_every: Millis,
}

/// The reason why the settings of the alerts are refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RuleError {
    /// The settings of one alert are wrong.
    #[error("the alert `{kind}` is invalid: {cause}")]
    Invalid {
        /// The name of the alert.
        kind: String,
        /// What is wrong.
        cause: String,
    },
    /// There are more rules over metrics than a node takes.
    #[error("a node takes at most {RULES_MAX} rules over metrics: remove some")]
    TooMany,
    /// The interval between samples is too short.
    #[error("`sample_every` must be at least {SAMPLE_EVERY_MIN}")]
    TooOften,
}

impl Default for Rules {
    fn default() -> Self {
        let by_kind = BUILT_INS.iter().map(|built_in| (built_in.kind.to_owned(), AlertRule::of(built_in))).collect();
        Self { by_kind, sample_every: SAMPLE_EVERY }
    }
}

impl Rules {
    /// A spec with the name of a built-in alert changes this alert. Any other spec is a rule over a metric.
    pub fn new(specs: &BTreeMap<String, RuleSpec>, sample_every: Option<Millis>) -> Result<Self, RuleError> {
        let mut rules = Self { sample_every: sample_every.unwrap_or(SAMPLE_EVERY), ..Self::default() };
        if rules.sample_every < SAMPLE_EVERY_MIN {
            return Err(RuleError::TooOften);
        }
        for (kind, spec) in specs.iter() {
            let rule = match BUILT_INS.iter().find(|built_in| built_in.kind == kind) {
                Some(built_in) => spec.tune(built_in),
                None => spec.define(kind, rules.sample_every),
            };
            let rule = rule.map_err(|cause| RuleError::Invalid { kind: shortened(kind), cause })?;
            rules.by_kind.insert(kind.clone(), rule);
        }
        if rules.by_kind.len() > BUILT_INS.len() + RULES_MAX { Err(RuleError::TooMany) } else { Ok(rules) }
    }

    /// The rule of the alert with this name.
    pub fn get(&self, kind: &str) -> Option<&AlertRule> {
        self.by_kind.get(kind)
    }

    /// All rules, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &AlertRule)> {
        self.by_kind.iter()
    }

    /// The enabled rules over metrics.
    pub fn metric_rules(&self) -> impl Iterator<Item = (&String, &AlertRule, &MetricRule)> {
        let enabled = self.iter().filter(|(_, rule)| rule.enabled);
        enabled.filter_map(|(kind, rule)| Some((kind, rule, rule.metric.as_ref()?)))
    }

    /// The time between two samples of the metrics.
    pub fn sample_every(&self) -> Millis {
        self.sample_every
    }
}

impl AlertRule {
    fn of(built_in: &BuiltInAlert) -> Self {
        let BuiltInAlert { severity, area, for_ms, keep_ms, above, .. } = *built_in;
        let summary = built_in.summary.to_owned();
        let advice = built_in.advice.to_owned();
        Self { enabled: true, severity, area, summary, advice, runbook: None, for_ms, keep_ms, above, metric: None }
    }
}

impl RuleSpec {
    fn tune(&self, built_in: &BuiltInAlert) -> Result<AlertRule, String> {
        let refused = [
            ("metric", self.metric.is_some()),
            ("labels", self.labels.is_some()),
            ("by", self.by.is_some()),
            ("advice", self.advice.is_some()),
            ("rate", self.rate.is_some()),
            ("window", self.window.is_some()),
            ("below", self.below.is_some()),
            ("deviation", self.deviation.is_some()),
            ("min_change", self.min_change.is_some()),
            ("summary", self.summary.is_some()),
            ("above", self.above.is_some() && built_in.above.is_none()),
            ("for", self.wait.is_some() && built_in.is_event),
        ];
        if let Some((key, _)) = refused.iter().find(|(_, is_refused)| *is_refused) {
            return Err(format!("this built-in alert has no `{key}`. Remove the key, or give your rule another name"));
        }
        if self.above.is_some_and(|above| above < 0.0) {
            return Err("`above` must not be negative".to_owned());
        }
        self.apply(AlertRule { above: self.above.or(built_in.above), ..AlertRule::of(built_in) })
    }

    fn define(&self, kind: &str, every: Millis) -> Result<AlertRule, String> {
        let Some(name) = &self.metric else {
            return Err("no built-in alert has this name. Correct the name, or add `metric` for your own rule".into());
        };
        if !is_name(kind) {
            return Err(format!("a name has 1 to {NAME_BYTES_MAX} characters from a-z, 0-9 and `_`"));
        }
        if !is_name(name) || !["folkmoot_", "process_"].iter().any(|prefix| name.starts_with(prefix)) {
            return Err("`metric` must be a name from /metrics, like folkmoot_documents. Put labels in `labels`".into());
        }
        if self.by.as_ref().is_some_and(|label| !is_name(label)) {
            return Err("`by` must be the name of one label, like `worker`".into());
        }
        let check = match (self.above, self.below, self.deviation, self.min_change) {
            (Some(above), None, None, None) => MetricTest::Above(above),
            (None, Some(below), None, None) => MetricTest::Below(below),
            (None, None, Some(sigmas), min_change) => MetricTest::Deviation { sigmas, min_change },
            (_, _, None, Some(_)) => return Err("`min_change` needs `deviation`".into()),
            _ => return Err("set exactly one of `above`, `below` and `deviation`".into()),
        };
        let (window_ms, for_ms) = match check {
            MetricTest::Deviation { .. } => (DEVIATION_WINDOW.0, DEVIATION_FOR_SAMPLES.saturating_mul(every.0)),
            _ => (0, 0),
        };
        let window_ms = millis("window", &self.window)?.unwrap_or(window_ms);
        let samples_max = if self.by.is_some() { SUBJECT_SAMPLES_MAX } else { SAMPLES_MAX };
        if window_ms / every.0 > samples_max {
            return Err(format!("a window holds at most {samples_max} samples. Shorten it, or raise `sample_every`"));
        }
        if window_ms > 0 && window_ms / every.0 < 2 {
            return Err(format!("a window needs two samples, and they are {every} apart. Remove or raise `window`"));
        }
        let labels = self.labels.clone().unwrap_or_default();
        let rate = self.rate.unwrap_or(false);
        let rule = self.apply(AlertRule {
            enabled: true,
            severity: AlertSeverity::default(),
            area: Area::Custom,
            summary: self.summary.clone().unwrap_or_default(),
            advice: self.advice.clone().unwrap_or_else(|| OWN_ADVICE.to_owned()),
            runbook: None,
            for_ms,
            keep_ms: 0,
            above: None,
            metric: Some(MetricRule { name: name.clone(), labels, by: self.by.clone(), rate, window_ms, check }),
        })?;
        if let MetricTest::Deviation { sigmas, min_change } = check {
            check_deviation(sigmas, min_change.unwrap_or_default(), window_ms, rule.for_ms, every)?;
        }
        Ok(rule)
    }

    /// Applies the keys that all alerts have.
    fn apply(&self, rule: AlertRule) -> Result<AlertRule, String> {
        if [self.above, self.below, self.deviation, self.min_change].iter().flatten().any(|n| !n.is_finite()) {
            return Err("a threshold must be a finite number".into());
        }
        let is_bad = |text: &String| text.len() > TEXT_BYTES_MAX || text.chars().any(char::is_control);
        if self.summary.iter().chain(&self.advice).chain(&self.runbook).any(is_bad) {
            return Err(format!(
                "`summary`, `advice` and `runbook` must be one line of at most {TEXT_BYTES_MAX} bytes"
            ));
        }
        Ok(AlertRule {
            enabled: self.enabled.unwrap_or(true),
            severity: self.severity.unwrap_or(rule.severity),
            for_ms: millis("for", &self.wait)?.unwrap_or(rule.for_ms),
            keep_ms: millis("keep", &self.keep)?.unwrap_or(rule.keep_ms),
            runbook: self.runbook.clone(),
            ..rule
        })
    }
}

/// Refuses a rule that could never fire. If a new level fills the share `p` of the window, it is `sqrt((1 - p) / p)`
/// standard deviations away from the mean. So it stops being a deviation at `p = 1 / (1 + sigmas²)`.
fn check_deviation(sigmas: f64, min_change: f64, window_ms: u64, for_ms: u64, every: Millis) -> Result<(), String> {
    if sigmas <= 0.0 || min_change < 0.0 {
        return Err("`deviation` must be above 0, and `min_change` must not be negative".into());
    }
    let for_samples = for_ms.div_ceil(every.0).saturating_add(2);
    let samples = ((for_samples as f64 * (1.0 + sigmas * sigmas)).ceil() as u64).max(BASELINE_SAMPLES_MIN);
    let needed = Millis(samples.saturating_mul(every.0));
    if window_ms < needed.0 {
        let for_ms = Millis(for_ms);
        return Err(format!("with this `deviation` and `for` = {for_ms}, `window` must be at least {needed}"));
    }
    Ok(())
}

fn millis(key: &str, text: &Option<String>) -> Result<Option<u64>, String> {
    let parse = |text: &String| text.parse::<Millis>().map(|ms| ms.0).map_err(|cause| format!("`{key}`: {cause}"));
    text.as_ref().map(parse).transpose()
}

fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed)
}
