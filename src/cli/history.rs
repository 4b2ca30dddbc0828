//! `history`, `diff` and `restore`: shows past states, and restores documents to them.

use clap::{Args, Subcommand};
use folkmoot_contract::{
    Coverage, DiffKind, DocumentDiff, DocumentVersion, FieldDiff, LeftAlone, NOW, OverruledValue, RestoreReport,
    RestoreRequest, Time,
};
use folkmoot_core::conflict::difference::change_lines;
use folkmoot_core::document::Address;
use folkmoot_fleet::cache;
use folkmoot_node::runtime::names::is_internal;
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, many, word};

use crate::restore_plan::{self, RestorePlan};
use crate::selection::{self, Documents, quoted};
use crate::time;

/// The number of versions to request at once.
const PAGE: u64 = 100;

/// List the versions of a document, or compare two times.
///
/// Prints the newest version first: its time, its short name, the node that wrote it, and the values that it replaced.
/// Concurrent writes of a field are marked, and a value that lost against one is listed as overruled. Pass a version's
/// name or time to `get --at` or `restore --at`. The document may be deleted. Of a long value, only the parts that
/// changed are printed, and --json has the whole value.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot history vms/vm-1
  folkmoot history vms/vm-1 --before yesterday --limit 5
  folkmoot history vms/vm-1 --json | jq -c '[.at, .fields]'")]
#[command(args_conflicts_with_subcommands = true)]
pub struct HistoryArgs {
    #[command(subcommand)]
    command: Option<HistoryCommand>,
    /// The document's name, as collection/id
    #[arg(value_name = "DOCUMENT", value_parser = one_document, required = true)]
    address: Option<Address>,
    /// Only versions before this time
    #[arg(long, value_name = "TIME", value_parser = time::parse, allow_hyphen_values = true)]
    #[arg(aliases = ["until", "to"])]
    before: Option<String>,
    /// The maximum number of versions to list [default: all]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    #[command(flatten)]
    api: ApiArg,
}

#[derive(Debug, Subcommand)]
enum HistoryCommand {
    Diff(DiffArgs),
}

fn one_document(text: &str) -> Result<Address, String> {
    selection::one(text).map_err(|refusal| match text.parse::<Documents>() {
        Ok(several) => format!("{refusal}. For their changes, use `folkmoot watch {} --since TIME`", several.quoted()),
        Err(_) => refusal,
    })
}

pub async fn history(args: HistoryArgs, output: Output) -> Result<(), Error> {
    let address = match args.command {
        Some(HistoryCommand::Diff(args)) => return diff(args, output).await,
        None => args.address.as_ref().ok_or_else(|| Error::Usage("name a document, as in vms/vm-1".to_owned()))?,
    };
    let client = args.api.client()?;
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut page = client.history().versions(address, args.before, left.min(PAGE)).await?;
    Warnings::new(output).say(&page.coverage);
    if let Some(from) = page.coverage.complete_from.filter(|from| *from != Time::default()) {
        output.say(format!("the history is complete from {from}"));
    }
    if page.items.is_empty() {
        return Err(Error::Nothing(format!("the history has no version of {address}: check the name and the time")));
    }
    loop {
        page.items.iter().try_for_each(|version| output.either(version, || describe(version)))?;
        left = left.saturating_sub(page.items.len() as u64);
        let Some(next) = page.next.filter(|_| left > 0) else { return Ok(()) };
        page = client.history().versions(address, Some(next.to_string()), left.min(PAGE)).await?;
    }
}

/// Nodes, followed by the tokens and users that have asked them to write.
pub(crate) fn writers<'a>(nodes: &str, authors: impl IntoIterator<Item = &'a String>) -> String {
    let authors = Vec::from_iter(authors.into_iter().map(|author| word(author))).join(", ");
    if authors.is_empty() { nodes.to_owned() } else { format!("{nodes} ({authors})") }
}

fn describe(version: &DocumentVersion) -> Block {
    let DocumentVersion { at, by, authors, diff, written, concurrent_with, overruled, complete, .. } = version;
    let by = writers(&by.join(", "), authors);
    let mut event = match diff {
        _ if by.is_empty() => "older than the history".to_owned(),
        Some(diff) => format!("{} by {by}", verb(diff.change)),
        None => format!("written by {by}, no visible change"),
    };
    if !concurrent_with.is_empty() {
        event += &format!(", concurrently with {}", concurrent_with.join(", "));
    }
    let doubt = if *complete { "" } else { "\tincomplete" };
    let mut text = format!("{at}\t{}\t{}{doubt}", at.version_name(), word(&event));
    for (field, value) in written.iter().flatten() {
        if !overruled.iter().any(|lost| lost.field == *field && lost.value == *value) {
            text += &format!("\n  {}: wrote {value}", word(field));
        }
    }
    for OverruledValue { field, by, value } in overruled {
        text += &format!("\n  {}: {} wrote {value}, which was overruled", word(field), word(by));
    }
    let fields: &[FieldDiff] = diff.as_ref().map_or(&[], |diff| &diff.fields);
    if !concurrent_with.is_empty() && !fields.is_empty() {
        text += "\n  for readers, the merge changed this, which can undo edits that the writer never saw:";
    }
    with_fields(text, fields)
}

/// Show how documents differ between two times.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot history diff vms/ --from 14:00
  folkmoot history diff vms/vm-1 --from yesterday --to -2h")]
pub struct DiffArgs {
    /// A document (vms/vm-1), a collection (vms), a prefix (config/app/) or a pattern ('vms/eu-*')
    #[arg(value_name = "DOCUMENTS", default_value = "*")]
    documents: Documents,
    /// The first time: 14:03, yesterday, -2h, an ISO time, or a version, checkpoint, dot or clock token
    #[arg(long, value_name = "TIME", value_parser = time::parse, allow_hyphen_values = true)]
    #[arg(alias = "since")]
    from: String,
    /// The second time
    #[arg(long, value_name = "TIME", value_parser = time::parse, allow_hyphen_values = true, default_value = NOW)]
    #[arg(aliases = ["until", "before"])]
    to: String,
    #[command(flatten)]
    api: ApiArg,
}

async fn diff(DiffArgs { documents, mut from, mut to, api }: DiffArgs, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let mut after = None;
    let mut warnings = Warnings::new(output);
    loop {
        let mut page = client.history().diff(&documents.for_history(), &from, &to, after).await?;
        page.items.retain(|diff| documents.contains(&diff.document));
        for (coverage, time) in [(&page.from, &mut from), (&page.to, &mut to)] {
            warnings.say(coverage);
            coverage.pin(time);
        }
        print_diffs(&page.items, output)?;
        after = page.next;
        if after.is_none() {
            return Ok(());
        }
    }
}

/// Prints each document with its changed fields. With `--json`, prints one object per document.
pub fn print_diffs(diffs: &[DocumentDiff], output: Output) -> Result<(), Error> {
    let head = |diff: &DocumentDiff| format!("{}\t{}", word(&diff.document), verb(diff.change));
    diffs.iter().try_for_each(|diff| output.either(diff, || with_fields(head(diff), &diff.fields)))
}

fn verb(change: DiffKind) -> &'static str {
    match change {
        DiffKind::Created => "created",
        DiffKind::Changed => "changed",
        DiffKind::Deleted => "deleted",
    }
}

fn with_fields(mut text: String, fields: &[FieldDiff]) -> Block {
    for FieldDiff { field, before, after } in fields {
        for line in change_lines(&word(field), before.as_ref(), after.as_ref()) {
            text += &format!("\n  {line}");
        }
    }
    Block(text)
}

/// Restore documents to a past time.
///
/// Writes the past values again, creates documents that were deleted since, and deletes documents that were created
/// since. These are ordinary writes, and the command prints how to undo them. Fields that a quorum decides, locks,
/// capacity and fields without history never change.
///
/// If the restore would delete more than one document, the command says how many and asks. The node finishes the
/// restore even if you stop this command, unless the pattern has a star before its end.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot restore vms/ --at 14:03 --dry-run
  folkmoot restore vms/ --at 14:03
  folkmoot restore vms/vm-1 --at -2h

To bring back a deleted document, run `folkmoot history DOCUMENT`, and use the name of the last
version before the deletion. To bring back a lost cluster, use `folkmoot run --restore`.")]
pub struct RestoreArgs {
    /// A document (vms/vm-1), a collection (vms), a prefix (config/app/), a pattern ('vms/eu-*') or everything ('*')
    #[arg(value_name = "DOCUMENTS")]
    documents: Documents,
    /// The time to go back to: 14:03, yesterday, -2h, an ISO time, or a version, checkpoint, dot or clock token
    #[arg(long, value_name = "TIME", value_parser = time::parse, allow_hyphen_values = true)]
    at: String,
    /// Print the changes, and write nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask before deleting several documents. Without a terminal, such a restore needs --yes or --force
    #[arg(long)]
    yes: bool,
    /// Do not ask, and accept a time in the future, before the cluster existed, or at which the history is incomplete.
    /// Documents that the history lacks are then deleted. Also restore documents that have writes with a time in the
    /// future. The undo cannot bring their values back. Also restore `text` and `json` fields if the node cannot reach
    /// a majority, and a schema or policy that would delete documents or affect many of them
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    api: ApiArg,
}

pub async fn restore(args: RestoreArgs, output: Output) -> Result<(), Error> {
    let RestoreArgs { documents, at, dry_run, yes, force, api } = args;
    let collection = documents.collection().unwrap_or_default();
    let skips = is_internal(collection) || collection == cache::COLLECTION;
    if skips {
        output.say("warning: a restore always skips messages, cache entries and idempotency keys");
    }
    let mut request = RestoreRequest { documents: documents.for_history(), at, dry_run, force, after: None };
    if dry_run {
        return preview(&documents, request, &api, output).await;
    }
    let client = api.client()?;
    let mut warnings = Warnings::new(output);
    let must_ask = !yes && !force && documents.address().is_none();
    let mut plan = RestorePlan::default();
    if must_ask || documents.is_pattern() {
        plan = RestorePlan::read(&client, &documents, &mut request).await?;
        warnings.say_of_restore(&plan.report);
    }
    if must_ask {
        plan.confirm(&request.at, output)?;
    }
    let report = match documents.is_pattern() {
        true => plan.run(&client, &request, output).await?,
        false => client.history().restore(&request).await.map_err(|error| {
            if error.is_unknown() {
                output.say("the restore may still run: the node's log says when it ends, and its undo_at time");
            }
            restore_plan::explain_refusal(error, &documents)
        })?,
    };
    warnings.say_of_restore(&report);
    say_left_alone(&report.left_alone, report.left_alone_count, output);
    report.coverage.pin(&mut request.at);
    let created = report.created;
    let changed = report.changed;
    let deleted = report.deleted;
    let mut text = format!("restored to {}: {created} created, {changed} changed, {deleted} deleted", request.at);
    if let Some(undo_at) = report.undo_at.filter(|_| created + changed + deleted > 0) {
        let api: String = api.flags().map(|(flag, value)| format!(" {flag} {}", quoted(&value))).collect();
        // The undo deletes the documents that this restore has created.
        let yes = if created > 1 { " --yes" } else { "" };
        text += &format!("\nto undo it: folkmoot restore {} --at {undo_at}{yes}{api}", documents.quoted());
    }
    if created + changed + deleted == 0 {
        text = format!("nothing to restore at {}", request.at);
        if report.left_alone_count == 0 && !skips {
            text += ": the documents have not changed since. For a deleted document, use a time before the deletion";
        }
    }
    output.either(&report, || Block(text))?;
    check_none_partial(&report.left_alone)
}

fn check_none_partial(listed: &[LeftAlone]) -> Result<(), Error> {
    match listed.iter().filter(|entry| entry.partial).count() as u64 {
        0 => Ok(()),
        count => Err(Error::Failed(format!(
            "the restore left at least {} incomplete. Repeat the command",
            many(count, "document")
        ))),
    }
}

async fn preview(
    documents: &Documents,
    mut request: RestoreRequest,
    api: &ApiArg,
    output: Output,
) -> Result<(), Error> {
    let client = api.client()?;
    let mut warnings = Warnings::new(output);
    let mut created = 0u64;
    let mut changed = 0u64;
    let mut deleted = 0u64;
    let mut left_alone = 0u64;
    loop {
        let page = restore_plan::next_page(&client, documents, &mut request).await?;
        warnings.say_of_restore(&page);
        print_diffs(&page.changes, output)?;
        say_left_alone(&page.left_alone, page.left_alone_count, output);
        page.changes.iter().for_each(|diff| match diff.change {
            DiffKind::Created => created += 1,
            DiffKind::Changed => changed += 1,
            DiffKind::Deleted => deleted += 1,
        });
        left_alone += page.left_alone_count;
        if request.after.is_none() {
            if created + changed + deleted + left_alone == 0 {
                restore_plan::check_pattern_selects(&client, documents, &request.at).await?;
            }
            let counts = format!("create {created}, change {changed} and delete {}", many(deleted, "document"));
            output.say(format!("dry run: a restore with --at {} would {counts}", request.at));
            return Ok(());
        }
    }
}

fn say_left_alone(listed: &[LeftAlone], count: u64, output: Output) {
    for LeftAlone { document, fields, reason, partial } in listed {
        let kept = if fields.is_empty() { String::new() } else { format!(" keeps its present {}", fields.join(", ")) };
        output.say(if *partial { reason.clone() } else { format!("left alone: {document}{kept}: {reason}") });
    }
    if let more @ 1.. = count.saturating_sub(listed.len() as u64) {
        output.say(format!("left alone: {more} more; repeat the command with --dry-run to list all"));
    }
}

/// Prints the warnings about an answer. Each is printed once, even if the answer has many pages.
#[derive(Debug)]
pub struct Warnings {
    output: Output,
    said: Vec<String>,
}

impl Warnings {
    pub fn new(output: Output) -> Self {
        Self { output, said: Vec::new() }
    }

    pub fn say(&mut self, coverage: &Coverage) {
        coverage.warnings().into_iter().for_each(|warning| self.say_once(warning));
    }

    fn say_of_restore(&mut self, report: &RestoreReport) {
        self.say(&report.coverage);
        if !report.unreached_members.is_empty() {
            self.say_once(format!(
                "this node does not reach {}, or the clock there is behind: check with `folkmoot doctor`. If a clock \
                 is behind, a restore may not undo the writes of that host. In a partition, restore on one side only: \
                 a second restore may repeat the changes",
                report.unreached_members.join(", ")
            ));
        }
    }

    fn say_once(&mut self, warning: String) {
        if !self.said.contains(&warning) {
            self.output.say(format!("warning: {warning}"));
            self.said.push(warning);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_fails_if_a_document_is_only_partly_written() {
        let entry = |partial| LeftAlone { document: "c/a".into(), fields: Vec::new(), reason: "why".into(), partial };
        assert!(check_none_partial(&[entry(false)]).is_ok());
        assert!(matches!(check_none_partial(&[entry(false), entry(true)]), Err(Error::Failed(_))));
    }
}
