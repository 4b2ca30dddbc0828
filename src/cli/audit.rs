//! `audit`: reads the record of what a node found and decided. Also verifies that nobody changed this record.

mod verify;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use folkmoot_client::Client;
use folkmoot_contract::AuditQuery;
use folkmoot_core::history::audit::RecordLine;
use folkmoot_core::history::audit::patterns::Patterns;
use folkmoot_core::history::audit::rollback::Summary;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, many, word};
use jiff::Timestamp;

use crate::shared_args::RemoteArgs;
use crate::{input, time};

/// Show what has happened in the fleet, and verify these records.
///
/// Each node records lost members, new voters, moved VMs, alerts, conflicts, and who changed tokens, schemas and
/// policies. The records form a chain. Each node signs the newest record of its chain, and the other nodes store this
/// signature. These signed heads reveal if somebody changes a record later.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot history audit ls --from -1h                 # the timeline of the last hour
  folkmoot history audit ls --host ash                 # what happened to one host and its VMs
  folkmoot history audit tail                          # the last records, and new ones as they come
  folkmoot history audit ls --document vms/vm-1        # what happened to one document
  folkmoot history audit ls --conflict 4f0c --json     # the history of one conflict
  folkmoot history audit ls --kind resolved,undone --actor alice --from -2h
  folkmoot history audit verify                        # check this node's chain
  folkmoot history audit export > n1.jsonl
  folkmoot history audit verify n1.jsonl --api n2:7117  # check n1's chain against what n2 has
  folkmoot history audit verify n1.jsonl --complete    # also fail if the newest records are missing
  folkmoot history audit patterns                      # the fields with the most conflicts

Exit code 8: somebody changed the chain (verify, import).")]
pub enum AuditCommand {
    /// Print the most recent records, and keep printing new records
    Tail {
        /// The number of recent records to print
        #[arg(short = 'n', long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(..=PAGE))]
        lines: u64,
        /// Print the most recent records and exit
        #[arg(long)]
        once: bool,
    },
    /// Print the timeline: the records that meet every condition
    ///
    /// The table has a sentence for each record. --json prints all details.
    Ls {
        /// Only records about the member or worker with this name
        #[arg(long, value_name = "NAME")]
        host: Option<String>,
        /// Only records of this conflict. Give its id, or at least the first 4 digits of the id
        #[arg(long, value_name = "ID")]
        conflict: Option<String>,
        /// Only records of this document, as in vms/vm-1
        #[arg(long)]
        document: Option<String>,
        /// Only records of documents whose names start with this prefix, such as vms/
        #[arg(long)]
        prefix: Option<String>,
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
        /// The maximum number of records to print
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
        /// Read the imported audit of another node, given by its id
        #[arg(long)]
        node: Option<String>,
    },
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
pub struct Period {
    /// Only records from this time on: 14:03, yesterday, -2h or an ISO time
    #[arg(long, value_name = "TIME", value_parser = time::wall_ms, allow_hyphen_values = true)]
    from: Option<u64>,
    /// Only records before this time
    #[arg(long, value_name = "TIME", value_parser = time::wall_ms, allow_hyphen_values = true)]
    to: Option<u64>,
}

impl Period {
    fn query(&self) -> AuditQuery {
        AuditQuery { since_ms: self.from, until_ms: self.to, ..AuditQuery::default() }
    }
}

/// `tail` asks for new records at this interval.
const TAIL_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of records that a node returns in one answer.
const PAGE: u64 = 1_000;

pub async fn audit(RemoteArgs { api, command }: RemoteArgs<AuditCommand>, output: Output) -> Result<(), Error> {
    match command {
        AuditCommand::Tail { lines, once } => tail(&api.client()?, lines, once, output).await,
        AuditCommand::Ls { host, conflict, document, prefix, field, kind, actor, period, newest, limit, node } => {
            let asked =
                AuditQuery { host, conflict, document, prefix, field, kind, actor, newest, node, ..period.query() };
            print(&api.client()?, asked, limit.unwrap_or(u64::MAX), output).await
        }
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

async fn tail(client: &Client, lines: u64, once: bool, output: Output) -> Result<(), Error> {
    let last = AuditQuery { newest: true, limit: Some(lines.clamp(1, PAGE)), ..AuditQuery::default() };
    let mut newest = client.audit().list(&last).await?.items;
    newest.reverse();
    head(output)?;
    // With `-n 0`, the last record is not printed. Its index is still needed to find the new records.
    newest.iter().take(lines as usize).try_for_each(|record| show(record, output))?;
    let mut next = newest.last().map_or(0, |record| record.index + 1);
    if once {
        return Ok(());
    }
    loop {
        tokio::time::sleep(TAIL_EVERY).await;
        let new = AuditQuery { after: Some(next), limit: Some(PAGE), ..AuditQuery::default() };
        for record in client.audit().list(&new).await?.items {
            show(&record, output)?;
            next = record.index + 1;
        }
    }
}

async fn print(client: &Client, mut asked: AuditQuery, mut left: u64, output: Output) -> Result<(), Error> {
    let mut table = Table::new(["INDEX", "TIME", "KIND", "EVENT"]).wrap(&[3]);
    let mut is_empty = left > 0;
    while left > 0 {
        asked.limit = Some(left.min(PAGE));
        let page = client.audit().list(&asked).await?;
        is_empty &= page.items.is_empty();
        for (record, text) in page.items.iter().zip(&page.texts) {
            output.row(&mut table, record, cells(record, text))?;
            left -= 1;
        }
        // The node returned the full conflict id. Use it for the next pages, to avoid another search by prefix.
        asked.conflict = page.conflict.or(asked.conflict);
        asked.after = page.next;
        if asked.after.is_none() {
            break;
        }
    }
    if is_empty {
        input::refuse_star("--prefix", asked.prefix.as_deref())?;
        input::refuse_star("--document", asked.document.as_deref())?;
    }
    output.table(table.if_empty("no records"))
}

fn cells(record: &RecordLine, text: &str) -> [String; 4] {
    let RecordLine { index, at_ms, kind, .. } = record;
    let time = format!("{:.0}", Timestamp::from_millisecond(at_ms.cast_signed()).unwrap_or_default());
    [index.to_string(), time, kind.clone(), text.to_owned()]
}

/// Prints the names of the columns, but only on a terminal. Programs expect one record per line and nothing else.
fn head(output: Output) -> Result<(), Error> {
    match !output.json && output.stdout_is_terminal() {
        true => output.line("INDEX\tAT_MS\tKIND\tBY\tABOUT\tDETAIL"),
        false => Ok(()),
    }
}

fn show(record: &RecordLine, output: Output) -> Result<(), Error> {
    output.either(record, || {
        let RecordLine { index, at_ms, kind, actor, document, field, conflict, detail, .. } = record;
        let place = [document, field, conflict].map(|text| word(text.as_deref().unwrap_or_default())).join(" ");
        let detail = if detail.is_null() { String::new() } else { detail.to_string() };
        format!("{index}\t{at_ms}\t{}\t{}\t{}\t{detail}", word(kind), word(actor), place.trim())
    })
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
