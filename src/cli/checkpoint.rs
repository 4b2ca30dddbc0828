//! `folkmoot checkpoint`: creates, inspects and deletes checkpoints. Also reads the checkpoint of `run --restore`.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use jiff::Timestamp;

use crate::cli::ask::{Ask, each};
use crate::cli::history::print_diffs;
use crate::contract::{CheckpointView, DocumentDiff, ForgetCheckpoints, KeepCheckpoints, NewCheckpoint};
use crate::engine::checkpoint::{Checkpoint, Contents};
use crate::node::checkpoints::{CheckpointsError, Source, is_id};
use crate::node::idempotency::is_record;
use crate::sim::duration::Millis;
use crate::store::durable;
use crate::terminal::api::ApiArg;
use crate::terminal::exit::Error;
use crate::terminal::output::{Block, Output, Table, bytes, many};

/// Create and check the backups of a cluster.
///
/// A checkpoint is a copy of the whole state. After a disaster, `folkmoot run --restore` starts a new cluster from it.
///
/// Name a checkpoint by its id to ask a node. Name a file, a directory or an s3:// URL to work without a node. A
/// directory stands for its newest checkpoint.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot checkpoint create
  folkmoot checkpoint ls /mnt/backup/folkmoot
  folkmoot checkpoint verify s3://backups/folkmoot
  folkmoot checkpoint export \"$(folkmoot checkpoint create)\" before-upgrade.checkpoint
  folkmoot checkpoint forget --keep-last 3 --keep-daily 7 --dry-run")]
pub enum CheckpointCommand {
    /// Write a checkpoint with the writes of all members, verify it, and print its id
    Create {
        /// Write the whole state, not only the changes since the last checkpoint
        #[arg(long)]
        full: bool,
        /// The maximum time to wait for the other members [default: 5s]
        #[arg(long, value_name = "TIME")]
        wait: Option<Millis>,
    },
    /// List checkpoints, the newest first
    Ls {
        /// A file, a directory or an s3:// URL [default: the destination of the node]
        location: Option<String>,
    },
    /// Describe a checkpoint
    Show(Named),
    /// Restore a checkpoint into memory, to prove that it is intact. The exit code is 8 if it is not
    Verify(Named),
    /// Show the documents and fields that differ between two checkpoints
    Diff {
        /// The earlier checkpoint
        from: String,
        /// The later checkpoint
        to: String,
        /// Compare only documents whose names begin with this text, as in vms/
        prefix: Option<String>,
    },
    Forget(ForgetArgs),
    /// Save a checkpoint as one file that needs no other files
    Export {
        #[command(flatten)]
        named: Named,
        /// The new file
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct Named {
    /// An id, a file, a directory or an s3:// URL
    checkpoint: String,
}

/// Delete checkpoints from the destination of the node.
///
/// A rule applies to each node of this cluster separately. It keeps the node's newest checkpoint, and all files that a
/// kept checkpoint builds on.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rule").multiple(true))]
#[command(override_usage = "folkmoot checkpoint forget <IDS...|--keep-last N|--keep-hourly N|--keep-daily N>")]
pub struct ForgetArgs {
    /// The ids of the checkpoints to delete
    #[arg(required_unless_present = "rule", conflicts_with = "rule")]
    ids: Vec<String>,
    /// Keep the N newest checkpoints
    #[arg(long, value_name = "N", group = "rule")]
    keep_last: Option<usize>,
    /// Keep the newest checkpoint of each of N hours
    #[arg(long, value_name = "N", group = "rule")]
    keep_hourly: Option<usize>,
    /// Keep the newest checkpoint of each of N days
    #[arg(long, value_name = "N", group = "rule")]
    keep_daily: Option<usize>,
    /// Print the ids, but delete nothing
    #[arg(long)]
    dry_run: bool,
}

pub async fn checkpoint(Ask { api, command }: Ask<CheckpointCommand>, output: Output) -> Result<(), Error> {
    match command {
        CheckpointCommand::Create { full, wait } => {
            let request = NewCheckpoint { full, wait_ms: wait.map(|wait| wait.0) };
            let view = api.client()?.checkpoints().create(&request).await?;
            output.say(format!("wrote and verified {}", summary(&view)));
            output.answer(view, |view| view.id.clone())
        }
        CheckpointCommand::Ls { location } => list(&api, location, output).await,
        CheckpointCommand::Show(Named { checkpoint }) => {
            let view = match is_id(&checkpoint) {
                true => api.client()?.checkpoints().get(&checkpoint).await?,
                false => Source::open(&checkpoint)?.describe().await?,
            };
            show(&view, output)
        }
        CheckpointCommand::Verify(Named { checkpoint }) => {
            let view = match is_id(&checkpoint) {
                true => api.client()?.checkpoints().verify(&checkpoint).await?,
                false => Source::open(&checkpoint)?.load().await?.0,
            };
            output.answer(view, |view| format!("intact: {}", summary(view)))
        }
        CheckpointCommand::Diff { from, to, prefix } => {
            let (from, to) = (load(&api, &from).await?.into_contents(), load(&api, &to).await?.into_contents());
            diff(&from, &to, &prefix.unwrap_or_default(), output)
        }
        CheckpointCommand::Forget(args) => forget(&api, args, output).await,
        CheckpointCommand::Export { named, file } => export(load(&api, &named.checkpoint).await?, &file, output),
    }
}

/// Reads and verifies the files for `folkmoot run --restore`.
pub async fn read_chain(location: &str, output: Output) -> Result<Vec<Vec<u8>>, Error> {
    let (view, chain) = Source::open(location)?.chain().await?;
    output.say(format!("--restore uses {}", summary(&view)));
    Ok(chain)
}

async fn load(api: &ApiArg, checkpoint: &str) -> Result<Checkpoint, Error> {
    if !is_id(checkpoint) {
        return Ok(Source::open(checkpoint)?.load().await?.1);
    }
    let file = api.client()?.checkpoints().export(checkpoint).await?;
    Ok(Checkpoint::load(&[file]).map_err(CheckpointsError::from)?)
}

async fn list(api: &ApiArg, location: Option<String>, output: Output) -> Result<(), Error> {
    let mut table = Table::new(["ID", "TIME", "CLUSTER", "NODE", "KIND", "DOCUMENTS", "SIZE", "NOTE"]);
    let add = |view: CheckpointView| {
        let kind = if view.parent.is_some() { "incremental" } else { "full" };
        let (at, cluster, documents) = (time(&view), format!("{:.6}", view.cluster), view.documents.to_string());
        let (size, note) = (bytes(view.bytes), warnings(&view).join("; "));
        let cells: [&str; 8] = match &view.unreadable {
            Some(reason) => [&view.id, "", "", "", "unreadable", "", &size, reason],
            None => [&view.id, &at, &cluster, &view.node, kind, &documents, &size, &note],
        };
        output.row(&mut table, &view, cells)
    };
    if let Some(location) = location {
        Source::open(&location)?.list().await?.into_iter().try_for_each(add)?;
    } else {
        let client = api.client()?;
        each(async |after| client.checkpoints().list(after).await, add).await?;
    }
    output.table(table)
}

fn show(view: &CheckpointView, output: Output) -> Result<(), Error> {
    if let Some(reason) = &view.unreadable {
        return Err(CheckpointsError::Unusable(format!("{}: {reason}", view.file)).into());
    }
    let mut table = Table::new([""; 0]);
    table.add_row(["id", &view.id]);
    table.add_row(["file", &format!("{} ({})", view.file, bytes(view.bytes))]);
    table.add_row(["time", &time(view)]);
    table.add_row(["cluster", &view.cluster]);
    table.add_row(["node", &view.node]);
    table.add_row(["documents", &view.documents.to_string()]);
    if let Some(parent) = &view.parent {
        table.add_row(["builds on", &format!("{parent}, with {}", many(view.changed, "changed document"))]);
    }
    warnings(view).iter().for_each(|warning| table.add_row(["note", warning]));
    output.either(view, || Block::from(table))
}

fn diff(from: &Contents, to: &Contents, prefix: &str, output: Output) -> Result<(), Error> {
    let (mut from, mut to) = (from.documents(prefix).peekable(), to.documents(prefix).peekable());
    while let Some(name) = from.peek().into_iter().chain(to.peek()).map(|(name, _)| name).min().cloned() {
        let [before, after] = [&mut from, &mut to].map(|side| Some(side.next_if(|(next, _)| *next == name)?.1));
        let diff = DocumentDiff::between(&name, before.as_ref(), after.as_ref()).filter(|_| !is_record(&name));
        print_diffs(diff.as_slice(), output)?;
    }
    Ok(())
}

async fn forget(api: &ApiArg, args: ForgetArgs, output: Output) -> Result<(), Error> {
    let [last, hourly, daily] = [args.keep_last, args.keep_hourly, args.keep_daily].map(Option::unwrap_or_default);
    let keep = args.ids.is_empty().then_some(KeepCheckpoints { last, hourly, daily });
    let request = ForgetCheckpoints { ids: args.ids, keep, dry_run: args.dry_run };
    let gone = api.client()?.checkpoints().forget(&request).await?;
    let verb = if args.dry_run { "would delete" } else { "deleted" };
    output.say(format!("{verb} {}, {}", many(gone.ids.len() as u64, "checkpoint"), bytes(gone.bytes)));
    if output.json { output.compact(&gone) } else { gone.ids.iter().try_for_each(|id| output.line(id)) }
}

fn export(checkpoint: Checkpoint, path: &Path, output: Output) -> Result<(), Error> {
    let (snapshot, file) = (checkpoint.fold(), path.display().to_string());
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let save = || -> io::Result<u64> {
        let mut partial = tempfile::NamedTempFile::new_in(dir)?;
        let size = snapshot.encode(|bytes| partial.write_all(bytes))?;
        partial.as_file().sync_all()?;
        partial.persist_noclobber(path)?;
        durable::sync_dir(dir).map(|()| size)
    };
    let size = save().map_err(|error| Error::Failed(format!("cannot create {file}: {error}; name another file")))?;
    output.answer(CheckpointView::new(snapshot.header.clone(), file, size), |view| format!("wrote {}", summary(view)))
}

fn summary(view: &CheckpointView) -> String {
    let facts = format!("{}: {} at {}", view.file, many(view.documents, "document"), time(view));
    [vec![facts], warnings(view)].concat().join("; ")
}

fn warnings(view: &CheckpointView) -> Vec<String> {
    let missing = (!view.missing.is_empty()).then(|| format!("may lack writes of {}", view.missing.join(", ")));
    missing.into_iter().chain((!view.quorum).then(|| "no quorum".to_owned())).collect()
}

fn time(view: &CheckpointView) -> String {
    format!("{:.0}", Timestamp::from_millisecond(view.at as i64).unwrap_or_default())
}

impl From<CheckpointsError> for Error {
    fn from(error: CheckpointsError) -> Self {
        match error {
            CheckpointsError::NotFound(text) => Self::Nothing(text),
            CheckpointsError::Location(text) => Self::Usage(text),
            error => Self::Node(error.into()),
        }
    }
}
