//! `timeline`: reads the audit log, in which a node records what it found and decided. Also verifies that nobody
//! changed these records.

mod verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use folkmoot_client::Client;
use folkmoot_contract::{AuditAuthor, AuditPage, AuditQuery};
use folkmoot_core::history::audit::RecordLine;
use folkmoot_core::history::audit::patterns::Patterns;
use folkmoot_core::history::audit::rollback::Summary;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, many, word};
use jiff::Timestamp;
use serde::Serialize;

use crate::selection::Documents;
use crate::{input, time};

/// Show what has happened in the fleet.
///
/// Prints a sentence for each event that meets every condition. --json prints all details.
///
/// Each node records lost members, new voters, moved VMs, alerts, conflicts, and who changed tokens, schemas and
/// policies. The records form a chain. Each node signs the newest record of its chain, and the other nodes store this
/// signature. These signed heads reveal if somebody changes a record later.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_long_help = "\
Examples:
  folkmoot timeline --from -1h                     # the timeline of the last hour
  folkmoot timeline --host ash                     # what happened to one host and its VMs
  folkmoot timeline --follow                       # the last records, and new ones as they come
  folkmoot timeline --document vms/vm-1            # what happened to one document
  folkmoot timeline --conflict 4f0c --json         # the history of one conflict
  folkmoot timeline --kind resolved,undone --actor alice --from -2h
  folkmoot timeline verify                         # check this node's chain
  folkmoot timeline export > n1.jsonl
  folkmoot timeline verify n1.jsonl --api n2:7117  # check n1's chain against what n2 has
  folkmoot timeline verify n1.jsonl --complete     # also fail if the newest records are missing
  folkmoot timeline patterns                       # the fields with the most conflicts

Exit code 8: somebody changed the chain (verify, import).")]
pub struct TimelineArgs {
    #[command(subcommand)]
    command: Option<AuditCommand>,
    #[command(flatten)]
    list: ListArgs,
    #[command(flatten)]
    api: ApiArg,
}

#[derive(Debug, Args)]
struct ListArgs {
    /// Only records about the member or worker with this name
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// Only records of this conflict. Give its id, or at least the first 4 digits of the id
    #[arg(long, value_name = "ID")]
    conflict: Option<String>,
    /// Only records of this document (vms/vm-1), collection (vms), prefix (config/app/) or pattern ('vms/eu-*')
    #[arg(long, alias = "documents", value_name = "DOCUMENTS")]
    document: Option<Documents>,
    /// Only records of this field
    #[arg(long)]
    field: Option<String>,
    /// Only records of these kinds, separated by commas
    #[arg(long)]
    kind: Option<String>,
    /// Only actions of this person or node
    #[arg(long)]
    actor: Option<String>,
    #[command(flatten)]
    period: Period,
    /// Print the newest records first
    #[arg(long)]
    newest: bool,
    /// The maximum number of records to print. With --follow, the number of recent ones [default there: 10]
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// Print the most recent records, and keep printing new ones
    #[arg(short, long, conflicts_with_all = ["newest", "node"])]
    follow: bool,
    /// Read the imported audit of another node, given by its id
    #[arg(long)]
    node: Option<String>,
}

#[derive(Debug, Subcommand)]
enum AuditCommand {
    /// Look for records that were deleted, edited, reordered or cut off
    Verify {
        /// A file with an exported chain. The check uses the signed heads of both the file and the node [default: check
        /// the node's own chain]
        file: Option<PathBuf>,
        /// Do not contact a node. The check then proves only that the file is consistent. Its author could have
        /// rewritten the whole file
        #[arg(long, requires = "file")]
        offline: bool,
        /// Read the imported audit of another node, given by its id
        #[arg(long, conflicts_with = "file")]
        node: Option<String>,
        /// Fail if the chain ends before its newest known signed head. Without this option, an older copy of the chain
        /// is accepted
        #[arg(long, conflicts_with = "offline")]
        complete: bool,
    },
    /// Show which fields have the most conflicts, which conflicts recur, and how conflicts are resolved
    Patterns(Period),
    /// List the changes for which the audit also describes the state before the change
    ///
    /// Pass the time in the column `RESTORE AT` to `folkmoot restore DOCUMENT --at`.
    ///
    /// The column `CLOCK` shows how precisely the earlier state is known. `exact` means that the record has the clock
    /// of that state. `time only` means that only the time of the record is known.
    RollbackPoints {
        /// The maximum number of records to print
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: u64,
    },
    /// Write a chain to stdout as JSON lines, with its signed heads
    Export {
        /// Read the imported audit of another node, given by its id
        #[arg(long)]
        node: Option<String>,
    },
    /// Import the exported chain of another node
    Import {
        /// The exported chain
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
struct Period {
    /// Only records from this time on: 14:03, yesterday, -2h or an ISO time
    #[arg(long, value_name = "TIME", value_parser = time::wall_ms, allow_hyphen_values = true)]
    #[arg(alias = "since")]
    from: Option<u64>,
    /// Only records before this time
    #[arg(long, value_name = "TIME", value_parser = time::wall_ms, allow_hyphen_values = true)]
    #[arg(aliases = ["until", "before"])]
    to: Option<u64>,
}

impl Period {
    fn query(&self) -> AuditQuery {
        AuditQuery { since_ms: self.from, until_ms: self.to, ..AuditQuery::default() }
    }
}

/// `--follow` begins with this many recent records.
const RECENT: u64 = 10;
/// `--follow` asks for new records at this interval.
const TAIL_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of records that a node returns in one answer.
const PAGE: u64 = 1_000;

pub async fn timeline(TimelineArgs { command, list, api }: TimelineArgs, output: Output) -> Result<(), Error> {
    let Some(command) = command else { return list_records(&api.client()?, list, output).await };
    match command {
        AuditCommand::Verify { file: Some(file), offline, complete, .. } => {
            let known = if offline { verify::Known::default() } else { verify::known(&api.client()?).await? };
            verify::file(&file, &known, complete, output)
        }
        AuditCommand::Verify { file: None, node, complete, .. } => {
            verify::held(&api.client()?, node, complete, output).await
        }
        AuditCommand::Patterns(period) => {
            show_patterns(&api.client()?.audit().patterns(&period.query()).await?, output)
        }
        AuditCommand::RollbackPoints { limit } => {
            let mut table = Table::new(["INDEX", "RESTORE AT", "BEFORE", "DOCUMENT", "BY", "CLOCK"]);
            for point in api.client()?.audit().rollback_points(limit.clamp(1, PAGE)).await?.items {
                let Summary { index, before, document, actor, exact, .. } = &point.summary;
                let index = index.to_string();
                let at = point.restore_at.to_string();
                let document = document.as_deref();
                let clock = if *exact { "exact" } else { "time only" };
                let cells = [&index, &at, before.as_str(), document.unwrap_or_default(), actor, clock];
                output.row(&mut table, &point, cells)?;
            }
            output.table(table)
        }
        AuditCommand::Export { node } => {
            let lines = api.client_of_one_node()?.audit().export(node).await?;
            output.line(Block(lines.trim_end_matches('\n').to_owned()))
        }
        AuditCommand::Import { file } => {
            let imported = api.client()?.audit().import(input::file(&file)?).await?;
            output.answer(imported, |chain| format!("{} of {}", many(chain.records, "record"), chain.node))
        }
    }
}

async fn list_records(client: &Client, list: ListArgs, output: Output) -> Result<(), Error> {
    let ListArgs { host, conflict, document, field, kind, actor, period, newest, limit, node, follow } = list;
    let selected = document.as_ref();
    let document = selected.and_then(Documents::address).map(ToString::to_string);
    let several = selected.filter(|_| document.is_none());
    let prefix = several.map(|it| it.start().to_owned()).filter(|start| !start.is_empty());
    let asked = AuditQuery { host, conflict, document, prefix, field, kind, actor, newest, node, ..period.query() };
    if follow {
        tail(client, asked, selected, limit.unwrap_or(RECENT), output).await
    } else {
        print(client, asked, selected, limit.unwrap_or(u64::MAX), output).await
    }
}

/// The node selects records only by the start of their document's name.
fn is_selected(record: &RecordLine, selected: Option<&Documents>) -> bool {
    selected.is_none_or(|selected| record.document.as_deref().is_some_and(|name| selected.contains(name)))
}

/// A record, with what the node says about it.
#[derive(Serialize)]
struct Event {
    #[serde(flatten)]
    record: RecordLine,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    authors: Vec<AuditAuthor>,
    #[serde(skip)]
    text: String,
}

/// Takes the records out of a page. An older node sends no authors.
fn take_events(page: &mut AuditPage) -> Vec<Event> {
    let mut authors = page.authors.drain(..);
    let told = page.items.drain(..).zip(page.texts.drain(..));
    told.map(|(record, text)| Event { record, authors: authors.next().unwrap_or_default(), text }).collect()
}

async fn tail(
    client: &Client,
    asked: AuditQuery,
    selected: Option<&Documents>,
    lines: u64,
    output: Output,
) -> Result<(), Error> {
    let last = AuditQuery { newest: true, limit: Some(1), ..AuditQuery::default() };
    let mut next = client.audit().list(&last).await?.items.first().map_or(0, |record| record.index + 1);
    let mut recent = Vec::new();
    let mut older = AuditQuery { newest: true, ..asked.clone() };
    while let left @ 1.. = lines.saturating_sub(recent.len() as u64) {
        older.limit = Some(left.min(PAGE));
        let mut page = client.audit().list(&older).await?;
        recent.extend(take_events(&mut page).into_iter().filter(|event| is_selected(&event.record, selected)));
        older.after = page.next;
        if older.after.is_none() {
            break;
        }
    }
    for event in recent.iter().rev() {
        show(event, output)?;
        next = next.max(event.record.index + 1);
    }
    loop {
        let mut page =
            client.audit().list(&AuditQuery { after: Some(next), limit: Some(PAGE), ..asked.clone() }).await?;
        for event in take_events(&mut page) {
            if is_selected(&event.record, selected) {
                show(&event, output)?;
            }
            next = event.record.index + 1;
        }
        match page.next {
            Some(later) => next = later,
            None => tokio::time::sleep(TAIL_EVERY).await,
        }
    }
}

async fn print(
    client: &Client,
    mut asked: AuditQuery,
    selected: Option<&Documents>,
    mut left: u64,
    output: Output,
) -> Result<(), Error> {
    let mut table = Table::new(["INDEX", "TIME", "KIND", "EVENT"]).wrap(&[3]);
    while left > 0 {
        asked.limit = Some(left.min(PAGE));
        let mut page = client.audit().list(&asked).await?;
        for event in take_events(&mut page).iter().filter(|event| is_selected(&event.record, selected)) {
            output.row(&mut table, event, cells(event))?;
            left -= 1;
        }
        // The node returned the full conflict id. Use it for the next pages, to avoid another search by prefix.
        asked.conflict = page.conflict.or(asked.conflict);
        asked.after = page.next;
        if asked.after.is_none() {
            break;
        }
    }
    let nothing =
        if selected.is_some() { "no records: `folkmoot history` lists ordinary writes" } else { "no records" };
    output.table(table.if_empty(nothing))
}

fn cells(Event { record, text, .. }: &Event) -> [String; 4] {
    let RecordLine { index, at_ms, kind, .. } = record;
    let time = format!("{:.0}", Timestamp::from_millisecond(at_ms.cast_signed()).unwrap_or_default());
    [index.to_string(), time, kind.clone(), text.clone()]
}

/// Prints one row of the table. Later rows are unknown, so tabs separate its cells.
fn show(event: &Event, output: Output) -> Result<(), Error> {
    output.either(event, || cells(event).map(|cell| word(&cell).to_string()).join("\t"))
}

fn show_patterns(patterns: &Patterns, output: Output) -> Result<(), Error> {
    if output.json {
        return output.compact(patterns);
    }
    let Patterns { records, detected, resolved, manual_share, .. } = patterns;
    let records = many(*records, "record");
    let detected = many(*detected, "conflict");
    let share = manual_share * 100.0;
    output.line(format!("{records}: {detected} detected, {resolved} resolved, {share:.0}% of them by a person"))?;
    let mut table = Table::new(["PATTERN", "WHAT", "FIELD", "COUNT"]).wrap(&[1]);
    let mut add = |pattern, what: &str, field: &str, count: u64| {
        table.add_row([pattern, what, field, &count.to_string()]);
    };
    patterns.documents.iter().for_each(|of| add("hot document", &of.name, "", of.count));
    patterns.fields.iter().for_each(|of| add("hot field", &of.of, &of.field, of.count));
    patterns.recurring.iter().for_each(|of| add("recurs", &of.of, &of.field, of.count));
    patterns.flapping.iter().for_each(|of| add("flaps", &of.document, &of.field, of.returns));
    patterns.pairs.iter().for_each(|of| add("nodes in conflict", &of.nodes.join(" "), "", of.count));
    patterns.strategies.iter().for_each(|of| add("resolved by", &of.name, "", of.count));
    output.line(Block::from(table))
}
