//! `folkmoot alerts`: the alerts of a node, its health score, and its rules.

use clap::Args;
use folkmoot_contract::{AlertList, AlertRuleView, AlertSeverity, AlertState, AlertView, HealthScore, WebhookStatus};
use folkmoot_core::clock::Millis;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, many, word};

use crate::status::ago;

/// Show the alerts and the health score of this node.
///
/// An alert is pending until its condition has held for long enough. Then it fires, until it is resolved. Each node has
/// its own alerts. To tune them, add your own rules or set a webhook, see `--alerts-file` in `folkmoot run --help`.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot alerts
  folkmoot alerts --resolved
  folkmoot alerts --rules
  folkmoot alerts --check --json")]
pub struct AlertsArgs {
    /// Also show the last 100 resolved alerts
    #[arg(long)]
    resolved: bool,
    /// List the rules, with their settings and their status
    #[arg(long, conflicts_with_all = ["resolved", "check"])]
    rules: bool,
    /// Exit with code 1 if a warning or a critical alert fires
    #[arg(long)]
    check: bool,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn alerts(args: AlertsArgs, output: Output) -> Result<(), Error> {
    let client = args.api.client()?;
    if args.rules {
        let table = Table::new(["ALERT", "STATUS", "SEVERITY", "FOR", "VALUE", "CONDITION"]).wrap(&[5]);
        return output.rows(table, &client.alerts().rules().await?.rules, rule_cells);
    }
    let list = client.alerts().list().await?;
    output.either(&list, || text(&list, args.resolved))?;
    let counts = |alert: &&AlertView| alert.state == AlertState::Firing && alert.severity > AlertSeverity::Info;
    match list.alerts.iter().filter(counts).count() as u64 {
        firing @ 1.. if args.check => Err(Error::Failed(format!("{} has {}", list.name, many(firing, "firing alert")))),
        _ => Ok(()),
    }
}

fn text(list: &AlertList, with_resolved: bool) -> Block {
    let mut parts = vec![score(&list.name, &list.health)];
    parts.extend(list.webhook.as_ref().map(webhook));
    parts.extend(list.alerts.is_empty().then(|| "\nno alert is firing or pending".to_owned()));
    parts.extend(list.alerts.iter().chain(list.resolved.iter().filter(|_| with_resolved)).map(paragraph));
    Block(parts.join("\n"))
}

fn score(name: &str, health: &HealthScore) -> String {
    let parts = health.parts.iter().map(|part| format!("{} {}/{}", word(&part.name), part.points, part.points_max));
    let lines: Vec<String> = parts.collect::<Vec<_>>().chunks(5).map(|line| line.join(", ")).collect();
    format!("{} has health {} of 100\n{}", word(name), health.score, lines.join("\n"))
}

fn webhook(status: &WebhookStatus) -> String {
    let WebhookStatus { delivered, waiting, failed, dropped, last_error } = status;
    let error = last_error.as_ref().map(|error| format!("; the last attempt failed: {}", word(error)));
    let counts = format!("{delivered} delivered, {waiting} waiting, {failed} failed, {dropped} dropped");
    format!("webhook: {counts}{}", error.unwrap_or_default())
}

fn paragraph(alert: &AlertView) -> String {
    let subject = if alert.subject.is_empty() { String::new() } else { format!(" {}", word(&alert.subject)) };
    let ended = alert.resolved_at.map(|at| format!(", ended {} ago", ago(at))).unwrap_or_default();
    let head = format!("{} {}: {}{subject}", alert.state, alert.severity, word(&alert.kind));
    let text = word(&alert.text);
    let advice = word(&alert.advice);
    let runbook = word(&alert.runbook);
    format!("\n{head}, began {} ago{ended}\n  {text}\n  advice: {advice}\n  runbook: {runbook}", ago(alert.at))
}

fn rule_cells(rule: &AlertRuleView) -> [String; 6] {
    let wait = if rule.for_ms == 0 { "-".to_owned() } else { Millis(rule.for_ms).to_string() };
    let value = rule.value.map_or("-".to_owned(), |value| ((value * 1e4).round() / 1e4).to_string());
    [rule.kind.clone(), rule.status.clone(), rule.severity.to_string(), wait, value, rule.condition.clone()]
}
