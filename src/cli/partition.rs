//! `partition`: reports on network partitions that are over, and resolves their conflicts.

use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use folkmoot_client::Client;
use folkmoot_contract::base::attempts::Attempt;
use folkmoot_contract::base::partitions::{ConflictWrite, Finding, FindingKind, RerunCause};
use folkmoot_contract::base::shell;
use folkmoot_contract::{ClashOutcome, PartitionResolution, PartitionSummary, ResolvedClash};
use folkmoot_core::conflict::difference::{SHORT_CHARS_MAX, change_lines, excerpt};
use folkmoot_fleet::partitions::{Partition, PartitionConflict};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, each, many, word};
use jiff::Timestamp;
use serde_json::Value;

use crate::conflicts::{actor_name, deleted, written};
use crate::shared_args::RemoteArgs;

const NO_REPORT: &str = "there is no report of a finished partition: reports appear a few seconds after the end of a \
     partition, unless all its nodes have restarted meanwhile";
/// The report names this many of the documents that need no check.
const EXAMPLES_MAX: usize = 10;
const FINDINGS_PER_PAGE: usize = 1_000;

/// Show a past network partition, and resolve its conflicts.
///
/// Each node writes a report a few seconds after it reaches the others again. Every node combines the same reports, so
/// all nodes print the same result.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot partition ls
  folkmoot partition show  # the newest
  folkmoot partition show ID
  folkmoot partition show --list ran_twice
  folkmoot --json partition show
  folkmoot partition resolve ID --keep majority --dry-run")]
pub enum PartitionCommand {
    /// List the finished partitions, the newest first
    Ls,
    /// Show the sides of a partition, the work to check, and how each conflict was resolved
    Show {
        /// The partition [default: the newest]
        id: Option<String>,
        /// List all findings of this kind, instead of the report
        #[arg(long, value_name = "KIND")]
        #[arg(value_parser = PossibleValuesParser::new(FindingKind::NAMES).try_map(|name| name.parse::<FindingKind>()))]
        list: Option<FindingKind>,
    },
    /// Resolve all conflicts between the sides of a partition by one rule
    #[command(after_long_help = "\
Examples:
  folkmoot partition resolve --keep majority --dry-run  # the newest partition
  folkmoot partition resolve ID --keep newest
  folkmoot partition resolve ID --keep node-3")]
    Resolve {
        /// The id of the partition, from `folkmoot partition ls` [default: the newest]
        id: Option<String>,
        /// The values to keep. SIDE is the number of a side in the report, or the name of one of its nodes
        #[arg(long, value_name = "majority|newest|SIDE")]
        keep: String,
        /// Show what would change, and write nothing
        #[arg(long)]
        dry_run: bool,
        /// The name to record with the decisions [default: $USER]
        #[arg(long, value_name = "NAME")]
        by: Option<String>,
    },
}

pub async fn partition(RemoteArgs { api, command }: RemoteArgs<PartitionCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let partitions = client.partitions();
    let newest = async || partitions.list(None, Some(1)).await.map(|mut page| page.items.pop().map(|it| it.id));
    let (id, list) = match command {
        PartitionCommand::Ls => {
            let head = ["ID", "BEGAN", "LASTED", "SIDES", "DIVERGED", "CONFLICTS", "NOTE"];
            let table = Table::new(head).wrap(&[3]).if_empty(NO_REPORT);
            return output.list(table, async |before| partitions.list(before, None).await, |_| false, cells).await;
        }
        PartitionCommand::Resolve { id, keep, dry_run, by } => {
            let request = PartitionResolution { keep, dry_run, after: None, by: Some(actor_name(by)) };
            let id = match id {
                Some(id) => id,
                None => {
                    let id = newest().await?.ok_or_else(|| Error::Nothing(NO_REPORT.to_owned()))?;
                    output.say(format!("the newest partition is {}", word(&id)));
                    id
                }
            };
            return resolve(&client, &id, &request, output).await;
        }
        PartitionCommand::Show { id: Some(id), list } => (Some(id), list),
        PartitionCommand::Show { id: None, list } => (newest().await?, list),
    };
    let Some(id) = id else {
        output.say(NO_REPORT);
        return if output.json { output.compact(&()) } else { Ok(()) };
    };
    let Some(kind) = list else { return output.answer(partitions.get(&id).await?, describe) };
    let table = Table::new(["NAME", "DETAILS"]).wrap(&[1]).if_empty("the partition has no finding of this kind");
    let page = async |after| partitions.findings(&id, kind, after, Some(FINDINGS_PER_PAGE)).await;
    output.list(table, page, |_| false, |finding| [finding.name.clone(), details(finding)]).await
}

async fn resolve(client: &Client, id: &str, request: &PartitionResolution, output: Output) -> Result<(), Error> {
    let page = async |after| client.partitions().resolve(id, &PartitionResolution { after, ..request.clone() }).await;
    // Only the report knows who has deleted a document.
    let report = if request.dry_run { client.partitions().get(id).await.ok() } else { None };
    let mut counts = [0_u64; 4];
    let show = |conflict: ResolvedClash| {
        counts[conflict.outcome as usize] += 1;
        output.answer(conflict, |conflict| resolved_line(conflict, report.as_ref()))
    };
    each(page, show).await?;
    let [resolved, unchanged, later, refused] = counts;
    let verb = if request.dry_run { "would resolve" } else { "resolved" };
    output.say(format!("{verb} {resolved}; {unchanged} unchanged, {later} written again, {refused} refused"));
    if refused > 0 && !request.dry_run {
        return Err(Error::Failed(format!("could not resolve {}: see the causes above", many(refused, "conflict"))));
    }
    Ok(())
}

fn resolved_line(conflict: &ResolvedClash, report: Option<&Partition>) -> Block {
    let rivals = Vec::from_iter(conflict.before.iter().chain(&conflict.after));
    let text = |value: &Option<Value>| {
        value.as_ref().map_or_else(|| "(deleted)".to_owned(), |value| excerpt(value, &rivals, SHORT_CHARS_MAX))
    };
    let before = text(&conflict.before);
    let after = text(&conflict.after);
    let side = conflict.side.unwrap_or_default();
    let result = match conflict.outcome {
        ClashOutcome::Resolved if conflict.before == conflict.after => format!("keeps {after} (side {side})"),
        ClashOutcome::Resolved => format!("{before} -> {after} (side {side})"),
        ClashOutcome::Unchanged => format!("is already {before}"),
        ClashOutcome::WrittenSince => format!("stays {before}: written again after the partition, or already resolved"),
        ClashOutcome::Refused => format!("refused: {}", conflict.cause.as_deref().unwrap_or_default()),
    };
    let field = conflict.field.as_deref().unwrap_or("(document)");
    let mut lines = vec![[&conflict.document, field, &result].map(word).join("\t")];
    if let Some(report) = report
        && conflict.field.is_none()
    {
        let reported = report.conflicts.iter().filter(|it| it.document == conflict.document);
        lines.extend(reported.flat_map(|it| deletion_lines(it, report)).map(|line| format!("  {}", word(&line))));
    }
    // An excerpt can lack differences, and this is the last chance to see them.
    let is_long = rivals.iter().any(|value| value.to_string().chars().count() > SHORT_CHARS_MAX);
    if is_long && matches!(conflict.outcome, ClashOutcome::Resolved) {
        let changes = change_lines(field, conflict.before.as_ref(), conflict.after.as_ref());
        lines.extend(changes.iter().map(|line| format!("  {}", word(line))));
    }
    Block(lines.join("\n"))
}

fn cells(partition: &PartitionSummary) -> [String; 7] {
    let PartitionSummary { id, from_ms, until_ms, complete, sides, uncertain, diverged, conflicts, .. } = partition;
    let sides = sides.iter().map(|names| names.join(" ")).collect::<Vec<_>>().join(" | ");
    let notes = [(!complete).then_some("incomplete"), uncertain.then_some("uncertain")];
    let note = Vec::from_iter(notes.into_iter().flatten()).join(", ");
    [id.clone(), date(*from_ms), lasted(*from_ms, *until_ms), sides, diverged.to_string(), conflicts.to_string(), note]
}

/// Formats the whole report as human-readable text.
fn describe(partition: &Partition) -> Block {
    let named = |id: &String| word(partition.names.get(id).unwrap_or(id)).into_owned();
    let all = |ids: &[String]| ids.iter().map(named).collect::<Vec<_>>().join(", ");
    let from = date(partition.from_ms);
    let until = date(partition.until_ms);
    let lasts = lasted(partition.from_ms, partition.until_ms);
    let mut lines = vec![format!("partition {}\nfrom {from} until {until}, {lasts}", word(&partition.id))];
    for (n, side) in partition.sides.iter().enumerate() {
        let quorum = match side.quorum {
            Some(true) => "with a quorum",
            Some(false) => "without a quorum",
            None => "quorum unknown",
        };
        let changed = many(side.changed, "document");
        lines.push(format!("side {}: {} ({quorum}); changed {changed}", n + 1, all(&side.members)));
    }
    if !partition.uncertain.is_empty() {
        lines.push(format!("uncertain: the side of {} is a guess", all(&partition.uncertain)));
    }
    let silent = partition.silent.iter().map(named);
    lines.extend(silent.map(|name| format!("{name} has sent no report yet, and will not if it has restarted")));
    lines.extend(partition.away.iter().map(|id| format!("{} was still unreachable", named(id))));
    lines.extend(partition.one_way.iter().map(|pair| {
        let node = named(&pair.node);
        let other = named(&pair.could_not_reach);
        format!("{node} could not reach {other}, but {other} could reach {node}")
    }));
    lines.extend(
        partition
            .apart_within
            .iter()
            .map(|pair| format!("{} could not reach each other, but others on their side reached both", all(pair))),
    );
    lines.extend(finding_lines(partition));
    lines.extend(overruled_lines(partition));
    lines.push(format!("\nconflicts between the sides: {}", partition.conflict_count));
    lines.extend(partition.conflicts.iter().map(|conflict| conflict_lines(conflict, partition)));
    let unlisted = partition.conflict_count.saturating_sub(partition.conflicts.len() as u64);
    if unlisted > 0 {
        lines.push(format!("  and {unlisted} more"));
    }
    lines.push("\nunreachable members".to_owned());
    lines.extend(partition.observations.iter().map(|seen| {
        let lost = seen.lost.iter().map(|lost| {
            let restarted = if lost.restarted { ", restarted" } else { "" };
            format!("{} ({}{restarted})", named(&lost.node), lasted(lost.from_ms, lost.until_ms))
        });
        format!("  by {}: {}", named(&seen.observer), lost.collect::<Vec<_>>().join(", "))
    }));
    lines.extend(other_changes(partition));
    Block(lines.join("\n"))
}

fn finding_lines(partition: &Partition) -> Vec<String> {
    if partition.findings.is_empty() {
        return vec!["\nno task ran twice, and no lease was lost".to_owned()];
    }
    let mut lines = Vec::new();
    for (kind, findings) in &partition.findings {
        let title = match kind {
            FindingKind::RanTwice => "ran twice",
            FindingKind::LostLease => "lost its lease",
            FindingKind::Overruled => "overruled successes",
            FindingKind::InputLost => "used a result that was overruled",
            FindingKind::LostToDeletion => "succeeded, but the task was deleted",
        };
        lines.push(format!("\n{title}: {}", findings.count));
        lines.extend(findings.items.iter().map(|it| format!("  {}  {}", word(&it.name), word(&details(it)))));
        let unlisted = findings.count.saturating_sub(findings.items.len() as u64);
        if unlisted > 0 {
            let list = shell::operand_with(&word(&partition.id), &format!("--list {}", kind.name()));
            lines.push(format!("  and {unlisted} more: folkmoot partition show {list}"));
        }
    }
    lines
}

fn details(finding: &Finding) -> String {
    let leases = finding.leases.iter().map(|lease| format!("{} had the token {}", lease.holder, lease.token));
    let cause = match finding.cause {
        Some(RerunCause::BothSides) => "on both sides: ",
        Some(RerunCause::WorkerLost) => "worker lost: ",
        None => "",
    };
    format!("{cause}{}", Vec::from_iter(finding.attempts.iter().map(attempt_text).chain(leases)).join("; "))
}

fn attempt_text(attempt: &Attempt) -> String {
    let flags = [
        (attempt.offline, "offline"),
        (attempt.lease_lost, "lease lost"),
        (attempt.overruled, "overruled"),
        (attempt.input_lost, "input lost"),
    ];
    let flags = Vec::from_iter(flags.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)));
    let flags = if flags.is_empty() { String::new() } else { format!(" ({})", flags.join(", ")) };
    let host = attempt.host.as_ref().map(|host| format!(" at {host}")).unwrap_or_default();
    format!("{}{host}: {}{flags}", attempt.worker, attempt.outcome)
}

fn overruled_lines(partition: &Partition) -> Vec<String> {
    if partition.overruled_values.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![format!("\noverruled values: in {}", many(partition.overruled_documents.count, "document"))];
    for overruled in &partition.overruled_values {
        let writes = Vec::from_iter(overruled.writes.iter().map(|write| write_text(write, partition)));
        let line = format!("{} {}: {}", overruled.document, overruled.field, writes.join(", which overruled: "));
        lines.push(format!("  {}", word(&line)));
    }
    lines
}

/// Counts what needs no check, and names the commands that list it.
fn other_changes(partition: &Partition) -> Vec<String> {
    let mut lines = Vec::new();
    let work = "changed tasks, VMs and other documents with quorum fields";
    for (counted, label) in [(&partition.diverged, "changed on both sides"), (&partition.work, work)] {
        lines.push(format!("\n{label}: {}", counted.count));
        lines.extend(counted.names.iter().take(EXAMPLES_MAX).map(|name| format!("  {}", word(name))));
        let unlisted = counted.count.saturating_sub(counted.names.len().min(EXAMPLES_MAX) as u64);
        lines.extend((unlisted > 0).then(|| format!("  and {unlisted} more")));
    }
    lines.extend(partition.locks.iter().take(EXAMPLES_MAX).map(|lock| {
        format!("  lock {} has a new holder since the split, with token {}", word(&lock.name), lock.token)
    }));
    // The dates are rounded down.
    let (from, until) = (date(partition.from_ms), date(partition.until_ms.saturating_add(1_000)));
    lines.push(format!("\nTo see all changes, run:\n  folkmoot history diff --from {from} --to {until}"));
    if partition.sides.len() > 1 {
        lines.push(format!(
            "To see all fields in which the sides differed, including those that one side removed, run:\n  folkmoot \
             partition resolve {}",
            shell::operand_with(&word(&partition.id), "--keep newest --dry-run")
        ));
    }
    lines
}

fn write_text(write: &ConflictWrite, partition: &Partition) -> String {
    let value = value_text(write.value.as_ref(), write.excerpt.as_ref());
    written(partition.names.get(&write.node).unwrap_or(&write.node), &value.unwrap_or_else(|| "a value".to_owned()))
}

/// A report has either a short value, or an excerpt of a long one.
fn value_text(value: Option<&Value>, excerpt: Option<&String>) -> Option<String> {
    value.map(Value::to_string).or_else(|| excerpt.cloned())
}

fn deletion_lines(conflict: &PartitionConflict, partition: &Partition) -> Vec<String> {
    conflict.deleted_by.iter().map(|it| deleted(partition.names.get(&it.node).unwrap_or(&it.node))).collect()
}

fn conflict_lines(conflict: &PartitionConflict, partition: &Partition) -> String {
    let PartitionConflict { id, document, field, status, value, excerpt, writes, why, .. } = conflict;
    let field = field.as_ref().map(|field| format!(" {field}")).unwrap_or_default();
    let mut lines = vec![format!("{document}{field}: {}  [{id}]", status.replace('_', " "))];
    lines.extend(deletion_lines(conflict, partition).iter().map(|line| format!("  {line}")));
    lines.extend(writes.iter().map(|write| format!("  {}", write_text(write, partition))));
    lines.extend(value_text(value.as_ref(), excerpt.as_ref()).map(|value| format!("  result: {value}")));
    lines.push(format!("  {why}"));
    Vec::from_iter(lines.iter().map(|line| format!("  {}", word(line)))).join("\n")
}

fn lasted(from_ms: u64, until_ms: u64) -> String {
    let ms = until_ms.saturating_sub(from_ms);
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}

/// Formats an ISO time. Without its zone, an option such as `--at` would take it for a local time.
fn date(ms: u64) -> String {
    // Anybody can write a report, so the time may be larger than a timestamp can hold.
    let time = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX);
    format!("{time:.0}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_as_utc_dates() {
        let describe = [0, 951_782_400_000, 1_709_251_199_999, 1_735_689_599_000].map(date);
        assert_eq!(
            describe,
            ["1970-01-01T00:00:00Z", "2000-02-29T00:00:00Z", "2024-02-29T23:59:59Z", "2024-12-31T23:59:59Z"]
        );
        assert!(date(u64::MAX).starts_with("9999-"));
    }
}
