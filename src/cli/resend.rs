//! `members resend`: brings back or discards the writes that a forgotten host had not sent.

use clap::Args;
use folkmoot_client::Client;
use folkmoot_contract::{ResendReport, ResendRequest};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, many};

use crate::deletion::{confirm, count_with_examples};
use crate::history::print_diffs;

const NOTHING: &str = "this host has no unsent writes";

/// Bring back the writes that this host had not sent when the cluster forgot it
///
/// Run it on the host with the alert `writes_unsent`. The writes merge as they would after a partition: a value that
/// somebody else has changed meanwhile becomes a conflict, and increments count once. The old store is deleted when
/// another member has the writes. You can repeat the command. It needs a quorum. With a client string, name the node
/// with --api.
#[derive(Debug, Clone, Args)]
pub struct ResendArgs {
    /// Only show what would change
    #[arg(long)]
    dry_run: bool,
    /// Delete the writes instead. This cannot be undone
    #[arg(long, conflicts_with = "dry_run")]
    discard: bool,
    /// Go on without the increments that cannot be told from those that the cluster has. With --discard, do not ask
    #[arg(long, visible_alias = "yes")]
    force: bool,
}

pub async fn resend(args: ResendArgs, client: &Client, output: Output) -> Result<(), Error> {
    let ResendArgs { dry_run, discard, force } = args;
    if discard {
        return discard_unsent(force, client, output).await;
    }
    let report = client.members().resend(ResendRequest { dry_run, force }).await?;
    if !output.json {
        print_diffs(&report.changes, output)?;
    }
    warn(&report, output);
    output.either(&report, || match (report.documents, dry_run) {
        (0, _) => NOTHING.to_owned(),
        (count, true) => format!("would send the writes of {}; nothing was changed", many(count, "document")),
        (count, false) => format!("sent the writes of {}", many(count, "document")),
    })
}

fn warn(ResendReport { documents, changes, conflicts, uncertain }: &ResendReport, output: Output) {
    if let unlisted @ 1.. = documents.saturating_sub(changes.len() as u64) {
        let unlisted = many(unlisted, "document");
        output.say(format!("not listed: {unlisted} in which readers see no change, or for which the list has no room"));
    }
    if !conflicts.is_empty() {
        let documents = count_with_examples(conflicts);
        output.say(format!("the writes conflict with others in {documents}: see `folkmoot conflicts --help`"));
    }
    for counter in uncertain {
        output.say(format!("warning: cannot tell which increments of {counter} are unsent, so none of them counts"));
    }
}

async fn discard_unsent(force: bool, client: &Client, output: Output) -> Result<(), Error> {
    if !force {
        let plan = "this would delete the unsent writes of this host for good";
        confirm(plan, "To see them, use --dry-run in place of --discard. To delete them, add --force", output)?;
    }
    output.answer(client.members().discard_unsent().await?, |discarded| match discarded.stores {
        0 => NOTHING.to_owned(),
        _ => "discarded the unsent writes of this host".to_owned(),
    })
}
