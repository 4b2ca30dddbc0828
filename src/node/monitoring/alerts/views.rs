//! Converts alerts and rules to the types of the API.

use folkmoot_contract::{AlertRuleView, AlertView, HealthScore, HealthScorePart};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::alerts::{
    Alert, AlertRule, Area, AreaScore, MetricRule, MetricStatus, MetricTest, Rules, area_scores,
};

pub(super) fn alert_view(alert: &Alert, rules: &Rules) -> AlertView {
    let condition = alert.condition.clone();
    let own_link = rules.get(&condition.kind).and_then(|rule| rule.runbook.as_deref());
    let of_rule = || Some(rules.get(&condition.kind)?.advice.clone());
    AlertView {
        advice: condition.advice.or_else(of_rule).unwrap_or_default(),
        runbook: runbook(&condition.kind, alert.area, own_link),
        kind: condition.kind,
        subject: condition.subject,
        state: alert.state,
        severity: alert.severity,
        at: alert.at_ms,
        resolved_at: alert.resolved_ms,
        text: condition.text,
        value: condition.value,
        details: condition.details,
    }
}

pub(super) fn health_score(active: &[Alert]) -> HealthScore {
    let part = |AreaScore { area, points, causes }| HealthScorePart {
        name: area.name().to_owned(),
        points,
        points_max: area.points_max(),
        alerts: causes,
    };
    let parts: Vec<HealthScorePart> = area_scores(active).into_iter().map(part).collect();
    HealthScore { score: parts.iter().map(|part| part.points).sum(), parts }
}

/// `active` has the firing alerts first.
pub(super) fn rule_view(kind: &str, rule: &AlertRule, reading: MetricStatus, active: &[Alert]) -> AlertRuleView {
    let status = match (active.iter().find(|alert| alert.condition.kind == kind), &reading) {
        _ if !rule.enabled => "off",
        (Some(alert), _) => alert.state.name(),
        (None, MetricStatus::WarmingUp) if rule.metric.is_some() => "warming_up",
        (None, MetricStatus::NoData) => "no_data",
        (None, _) => "ok",
    };
    let condition = match (&rule.metric, rule.above) {
        (Some(metric @ MetricRule { by: Some(by), .. }), _) => format!("for any {by}, {}", describe(metric)),
        (Some(metric), _) => describe(metric),
        (None, Some(above)) => format!("{} (above {above})", rule.summary),
        (None, None) => rule.summary.clone(),
    };
    AlertRuleView {
        kind: kind.to_owned(),
        built_in: rule.metric.is_none(),
        status: status.to_owned(),
        severity: rule.severity,
        part: rule.area.name().to_owned(),
        condition,
        for_ms: rule.for_ms,
        keep_ms: rule.keep_ms,
        value: match reading {
            MetricStatus::Normal(value) | MetricStatus::Breached(value, _) => Some(value),
            MetricStatus::WarmingUp | MetricStatus::NoData => None,
        },
        runbook: runbook(kind, rule.area, rule.runbook.as_deref()),
    }
}

fn describe(rule: &MetricRule) -> String {
    let window = Millis(rule.window_ms);
    let over = if rule.window_ms == 0 { String::new() } else { format!(" on average over {window}") };
    match rule.check {
        MetricTest::Above(limit) => format!("{rule} is above {limit}{over}"),
        MetricTest::Below(limit) => format!("{rule} is below {limit}{over}"),
        MetricTest::Deviation { sigmas, .. } => {
            format!("{rule} is more than {sigmas} σ away from its mean over {window}")
        }
    }
}

fn runbook(kind: &str, area: Area, own_link: Option<&str>) -> String {
    let entry = if area == Area::Custom { "add-your-own-rules" } else { kind };
    own_link.map_or_else(|| format!("docs/cluster/alerts.md#{entry}"), str::to_owned)
}
