//! `folkmoot checkpoint`: creates, inspects and deletes checkpoints. Also reads the checkpoint of `run --restore`.

use std::cell::Cell;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use folkmoot_contract::{CheckpointView, DocumentDiff, ForgetCheckpoints, KeepCheckpoints, NewCheckpoint};
use folkmoot_core::clock::Millis;
use folkmoot_core::engine::CheckpointContents;
use folkmoot_core::engine::checkpoint::{Checkpoint, NameRange, RescueLosses};
use folkmoot_node::recovery::checkpoints;
use folkmoot_node::recovery::checkpoints::{CheckpointsError, Reassembly, RescuedStore, Source, is_checkpoint_id};
use folkmoot_node::runtime::names::is_internal;
use folkmoot_node::store::{CheckpointKeys, Cipher, Encryptor, durable};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output, Table, bytes, each, many};
use futures::StreamExt;
use jiff::Timestamp;
use tempfile::NamedTempFile;

use crate::deletion::confirm_if_refused;
use crate::encryption::EncryptionKeyArg;
use crate::history::print_diffs;
use crate::selection::Documents;
use crate::shared_args::RemoteArgs;

/// Create and check the backups of a cluster.
///
/// A checkpoint is a copy of the whole state. After a disaster, `folkmoot run --restore` starts a new cluster from it.
///
/// Name a checkpoint by its id to ask a node. Name a file, a directory or an s3:// URL to work without a node. A
/// directory stands for its newest state. Without a node, an encrypted checkpoint needs --encryption-key-file.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot checkpoint create
  folkmoot checkpoint ls /mnt/backup/folkmoot
  folkmoot checkpoint verify s3://backups/folkmoot
  folkmoot checkpoint export \"$(folkmoot checkpoint create)\" before-upgrade.checkpoint
  folkmoot checkpoint rm --keep-last 3 --keep-daily 7 --dry-run")]
pub enum CheckpointCommand {
    /// Write a checkpoint with the writes of all members, verify it, and print its id
    ///
    /// The checkpoint is a manual one: it stays until you delete it with `folkmoot checkpoint rm`.
    Create {
        /// Write the whole state, not only the changes since the last manual checkpoint
        #[arg(long)]
        full: bool,
        /// The maximum time to wait for the writes of the members that the node reaches [default: 5s]
        #[arg(long, value_name = "DURATION")]
        wait: Option<Millis>,
    },
    /// List checkpoints, the newest first
    Ls {
        /// A file, a directory or an s3:// URL [default: the destination of the node]
        location: Option<String>,
        #[command(flatten)]
        key: EncryptionKeyArg,
    },
    /// Describe a checkpoint
    Show {
        #[command(flatten)]
        named: Named,
        /// Do the same as `folkmoot checkpoint verify`
        #[arg(long)]
        verify: bool,
    },
    /// Read a whole checkpoint, and check that it is intact. The exit code is 8 if it is not
    Verify(Named),
    /// Show the documents and fields that differ between two checkpoints
    Diff {
        /// The earlier checkpoint
        from: String,
        /// The later checkpoint
        to: String,
        /// A document (vms/vm-1), a collection (vms), a prefix (config/app/) or a pattern ('vms/eu-*')
        #[arg(value_name = "DOCUMENTS", default_value = "*")]
        documents: Documents,
        #[command(flatten)]
        key: EncryptionKeyArg,
    },
    Rm(ForgetArgs),
    /// Save a checkpoint as one file that needs no other files. The file is encrypted only if you give a key
    Export {
        #[command(flatten)]
        named: Named,
        /// The new file
        file: PathBuf,
    },
    /// Save whatever is readable in a damaged data directory as a checkpoint
    ///
    /// Use this if no other member has the data. Stop the node first. The command puts the data together from the
    /// store, its write-ahead log, the history and the checkpoints in the data directory, even if the store is gone. It
    /// changes none of them, and says which documents may be missing or old. Then start a new cluster with `folkmoot
    /// run --data-dir NEW_DIR --restore FILE`.
    Rescue {
        /// The directory `store` in the data directory, or `store.damaged-…` if the node has set it aside
        store: PathBuf,
        /// The new file
        file: PathBuf,
        #[command(flatten)]
        key: EncryptionKeyArg,
    },
}

#[derive(Debug, Args)]
pub struct Named {
    /// An id, a file, a directory or an s3:// URL
    checkpoint: String,
    #[command(flatten)]
    key: EncryptionKeyArg,
}

/// Delete checkpoints from the destination of the node.
///
/// A rule applies to each node of this cluster separately. It keeps the node's newest checkpoint, and all files that a
/// kept checkpoint builds on. It leaves the manual checkpoints, those of `checkpoint create`, alone.
///
/// If other nodes have written some of the checkpoints, the command asks. Without a terminal, it then needs --force.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("rule").multiple(true))]
#[command(override_usage = "folkmoot checkpoint rm <IDS...|--keep-last N|--keep-hourly N|--keep-daily N>")]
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
    /// Apply the rule to the manual checkpoints, instead of the scheduled ones
    #[arg(long, requires = "rule", conflicts_with = "ids")]
    manual: bool,
    /// Delete the checkpoints of other nodes without asking
    #[arg(long, visible_alias = "yes")]
    force: bool,
    /// Print the ids, but delete nothing
    #[arg(long)]
    dry_run: bool,
}

pub async fn checkpoint(
    RemoteArgs { api, command }: RemoteArgs<CheckpointCommand>,
    output: Output,
) -> Result<(), Error> {
    match command {
        CheckpointCommand::Create { full, wait } => {
            let view = create(&api, full, wait, output).await?;
            output.say(format!("wrote and verified {}", summary(&view)));
            output.answer(view, |view| view.id.clone())
        }
        CheckpointCommand::Ls { location, key } => list(&api, location, &key, output).await,
        CheckpointCommand::Show { named: Named { checkpoint, key }, verify: false } => {
            let view = match is_checkpoint_id(&checkpoint) {
                true => api.client()?.checkpoints().get(&checkpoint).await?,
                false => source(&checkpoint, key.read()?.as_deref())?.describe().await?,
            };
            show(&view, output)
        }
        CheckpointCommand::Show { named: Named { checkpoint, key }, verify: true }
        | CheckpointCommand::Verify(Named { checkpoint, key }) => {
            let view = match is_checkpoint_id(&checkpoint) {
                true => api.client()?.checkpoints().verify(&checkpoint).await?,
                false => source(&checkpoint, key.read()?.as_deref())?.verify().await?,
            };
            output.answer(view, |view| format!("intact: {}", summary(view)))
        }
        CheckpointCommand::Diff { from, to, documents, key } => {
            let key = key.read()?;
            let key = key.as_deref();
            let from = CheckpointContents::of(load(&api, &from, key).await?);
            let to = CheckpointContents::of(load(&api, &to, key).await?);
            diff(&from, &to, &documents, output)
        }
        CheckpointCommand::Rm(args) => forget(&api, args, output).await,
        CheckpointCommand::Export { named, file } => export(&api, &named, &file, output).await,
        CheckpointCommand::Rescue { store, file, key } => {
            api.refuse_flags()?;
            rescue(&store, &file, key.read()?.as_deref(), output).await
        }
    }
}

/// A node writes the checkpoint when the wait of one request ends. If `wait` is longer, a later one may be complete.
async fn create(api: &ApiArg, full: bool, wait: Option<Millis>, output: Output) -> Result<CheckpointView, Error> {
    let client = api.client()?;
    let checkpoints = client.checkpoints();
    let Some(wait) = wait else { return Ok(checkpoints.create(&NewCheckpoint { full, wait_ms: None }).await?) };
    let incomplete = Cell::new(None);
    let ask = async |wait_ms| {
        // Nobody learns the id from an earlier round, so its file would stay for ever. If the node refuses to delete
        // it, it is the only checkpoint, and worth keeping.
        if let Some(id) = incomplete.take() {
            let _ = checkpoints.forget(&ForgetCheckpoints { ids: vec![id], ..Default::default() }).await;
        }
        let round = crate::wait::deadline(Millis(wait_ms));
        let view = checkpoints.create(&NewCheckpoint { full, wait_ms: Some(wait_ms) }).await?;
        // The node does not wait for a member that it cannot reach.
        let is_final = view.missing.is_empty() || !round.has_passed();
        incomplete.set(Some(view.id.clone()));
        Ok((view, is_final))
    };
    let (view, _) = crate::wait::in_rounds(crate::wait::deadline(wait), output, ask, |(_, is_final)| *is_final).await?;
    Ok(view)
}

/// Chooses the state for `folkmoot run --restore`.
pub async fn to_restore(
    location: &str,
    at_ms: Option<u64>,
    key: Option<&[u8; 32]>,
    output: Output,
) -> Result<Source, Error> {
    let source = source(location, key)?.at(at_ms.unwrap_or(u64::MAX));
    let view = source.describe().await?;
    // The start reports an unreadable file.
    if view.unreadable.is_none() {
        output.say(format!("--restore uses {}", summary(&view)));
    }
    Ok(source)
}

fn source(location: &str, key: Option<&[u8; 32]>) -> Result<Source, Error> {
    Ok(key.into_iter().fold(Source::open(location)?, Source::encryption_key))
}

async fn load(api: &ApiArg, checkpoint: &str, key: Option<&[u8; 32]>) -> Result<Checkpoint, Error> {
    if !is_checkpoint_id(checkpoint) {
        return Ok(source(checkpoint, key)?.load().await?.1);
    }
    let mut file = Vec::new();
    let collect = |piece: &[u8]| {
        file.extend_from_slice(piece);
        Ok::<_, Error>(())
    };
    api.client()?.checkpoints().export(checkpoint, collect).await?;
    Ok(Checkpoint::load(&[file]).map_err(CheckpointsError::from)?)
}

async fn list(api: &ApiArg, location: Option<String>, key: &EncryptionKeyArg, output: Output) -> Result<(), Error> {
    let mut table = Table::new(["ID", "TIME", "CLUSTER", "NODE", "KIND", "DOCUMENTS", "SIZE", "NOTE"])
        .wrap(&[7])
        .if_empty("no checkpoints");
    let add = |view: CheckpointView| {
        let kind = if view.parent.is_some() { "incremental" } else { "full" };
        let at = time(&view);
        let cluster = format!("{:.6}", view.cluster);
        let documents = view.documents.to_string();
        let size = bytes(view.bytes);
        let note = notes(&view).join("; ");
        let cells: [&str; 8] = match &view.unreadable {
            Some(reason) => [&view.id, "", "", "", "unreadable", "", &size, reason],
            None => [&view.id, &at, &cluster, &view.node, kind, &documents, &size, &note],
        };
        output.row(&mut table, &view, cells)
    };
    if let Some(location) = location {
        source(&location, key.read()?.as_deref())?.list().await?.into_iter().try_for_each(add)?;
    } else {
        let client = api.client()?;
        each(async |after| client.checkpoints().list(after).await, add).await?;
    }
    output.table(table)
}

fn show(view: &CheckpointView, output: Output) -> Result<(), Error> {
    if let Some(reason) = &view.unreadable {
        let error = if view.needs_key { CheckpointsError::NeedsKey } else { CheckpointsError::Unusable };
        return Err(error(format!("{}: {reason}", view.file)).into());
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
    notes(view).iter().for_each(|note| table.add_row(["note", note]));
    output.either(view, || Block::from(table))
}

fn diff(from: &CheckpointContents, to: &CheckpointContents, names: &Documents, output: Output) -> Result<(), Error> {
    let mut from = from.documents(names.start()).peekable();
    let mut to = to.documents(names.start()).peekable();
    let mut is_found = false;
    while let Some(name) = from.peek().into_iter().chain(to.peek()).map(|(name, _)| name).min().cloned() {
        let [before, after] = [&mut from, &mut to].map(|side| Some(side.next_if(|(next, _)| *next == name)?.1));
        if names.contains(&name) && !is_internal(&name) {
            print_diffs(DocumentDiff::between(&name, before.as_ref(), after.as_ref()).as_slice(), output)?;
            is_found = true;
        }
    }
    names.advice_if_missing().filter(|_| !is_found).map(Error::Nothing).map_or(Ok(()), Err)
}

async fn forget(api: &ApiArg, args: ForgetArgs, output: Output) -> Result<(), Error> {
    let [last, hourly, daily] = [args.keep_last, args.keep_hourly, args.keep_daily].map(Option::unwrap_or_default);
    let keep = args.ids.is_empty().then_some(KeepCheckpoints { last, hourly, daily });
    let client = api.client_of_one_node()?;
    let send = async |force| {
        let request =
            ForgetCheckpoints { ids: args.ids.clone(), keep, manual: args.manual, force, dry_run: args.dry_run };
        client.checkpoints().forget(&request).await
    };
    let gone = confirm_if_refused(args.force, output, send).await?;
    let verb = if args.dry_run { "would delete" } else { "deleted" };
    output.say(format!("{verb} {}, {}", many(gone.ids.len() as u64, "checkpoint"), bytes(gone.bytes)));
    if keep.is_some() && !args.manual {
        output.say("manual checkpoints stay: to delete some, name their ids, or add --manual");
    }
    if output.json { output.compact(&gone) } else { gone.ids.iter().try_for_each(|id| output.line(id)) }
}

async fn export(api: &ApiArg, named: &Named, path: &Path, output: Output) -> Result<(), Error> {
    let checkpoint = &named.checkpoint;
    let key = named.key.read()?;
    let mut file = NewFile::create(path, key.as_deref())?;
    if is_checkpoint_id(checkpoint) {
        api.client()?.checkpoints().export(checkpoint, |piece| file.write(piece)).await?;
    } else {
        let mut pieces = source(checkpoint, key.as_deref())?.export().await?;
        while let Some(piece) = pieces.next().await {
            file.write(&piece?)?;
        }
    }
    if key.is_none() && is_checkpoint_id(checkpoint) && api.client()?.checkpoints().get(checkpoint).await?.encrypted {
        output.say("the checkpoint is encrypted, but this copy is not. To encrypt it, add --encryption-key-file");
    }
    file.finish(key.as_deref(), output).await
}

async fn rescue(store: &Path, path: &Path, key: Option<&[u8; 32]>, output: Output) -> Result<(), Error> {
    hide_panics_of_backends();
    let RescuedStore { snapshot, lost_commits, has_data, replaced, reassembly } =
        checkpoints::rescue(store, key).await?;
    let mut file = NewFile::create(path, key)?;
    snapshot.encode(|piece| file.write(piece))?;
    file.finish(key, output).await?;
    if !has_data {
        let other = replaced.map_or_else(|| "the store of another node".to_owned(), |dir| dir.display().to_string());
        output.say(format!(
            "warning: this store never got the data of its cluster, so the checkpoint lacks it. Rescue {other} instead"
        ));
        return Ok(());
    }
    let mut warnings = Vec::new();
    if let Some(Reassembly { sources, losses }) = reassembly {
        sources.into_iter().for_each(|source| output.say(source));
        warnings = describe_losses(&losses, lost_commits);
    }
    if warnings.is_empty() {
        output.say("no acknowledged write is known to be lost");
        return Ok(());
    }
    warnings.into_iter().for_each(|warning| output.say(format!("warning: {warning}")));
    output.say("if the node has saved checkpoints elsewhere, compare the newest one with `folkmoot checkpoint diff`");
    Ok(())
}

/// sled and redb panic on damaged pages. The rescue catches these panics, and reports what they cost.
fn hide_panics_of_backends() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let file = panic.location().map_or("", |location| location.file());
        if !["/redb-", "/sled-"].iter().any(|backend| file.contains(backend)) {
            report(panic);
        }
    }));
}

fn describe_losses(losses: &RescueLosses, lost_commits: Option<u64>) -> Vec<String> {
    /// The ranges tell where the other documents are.
    const NAMES_MAX: usize = 100;
    let mut warnings = Vec::new();
    for NameRange { first, last } in &losses.holes {
        warnings.push(match (first, last) {
            (Some(first), Some(last)) => format!("documents from {first} to {last} may be missing"),
            (Some(first), None) => format!("documents from {first} on may be missing"),
            (None, Some(last)) => format!("documents up to {last} may be missing"),
            (None, None) => "documents with any name may be missing".to_owned(),
        });
    }
    if !losses.doubtful.is_empty() {
        let mut names = Vec::from_iter(losses.doubtful.iter().take(NAMES_MAX).map(String::as_str));
        names.extend((losses.doubtful.len() > NAMES_MAX).then_some("…"));
        let count = many(losses.doubtful.len() as u64, "document");
        warnings.push(format!("{count} may be old, incomplete or deleted: {}", names.join(", ")));
    }
    for ((collection, field), &count) in &losses.doubtful_fields {
        let count = many(count, "document");
        warnings.push(format!(
            "the field `{field}` has no history, so it may be old or missing in {count} of {collection}"
        ));
    }
    if losses.lost_ops > 0 {
        let count = many(losses.lost_ops, "change");
        warnings.push(format!("writes are lost, with at least {count} of fields. Any document may be old or deleted"));
    }
    let exact = |ms: u64| format!("{:.3}", Timestamp::from_millisecond(ms as i64).unwrap_or_default());
    // If no commit is lost, the store has named all earlier writes.
    if let Some(unverified) = losses.unverified_ms.as_ref().filter(|_| lost_commits != Some(0)) {
        let end = exact(unverified.end);
        let period = match unverified.start {
            0 => format!("before {end}"),
            start => format!("between {} and {end}", exact(start)),
        };
        warnings.push(format!(
            "writes and deletions {period} are missing unless the history or the log still had them, which the rescue \
             cannot tell. So any document may be missing, old or deleted"
        ));
    }
    let newest = exact(losses.newest_ms);
    let later = format!("The newest rescued write is from {newest}, and any later write or deletion is missing");
    warnings.extend(match lost_commits {
        Some(0) => None,
        Some(lost) => Some(format!("the log has lost at least {}. {later}", many(lost, "commit"))),
        None => Some(format!("the store does not tell whether its newest writes are lost. {later}")),
    });
    warnings
}

/// A checkpoint that gets its name when it is complete and verified.
struct NewFile<'a> {
    path: &'a Path,
    dir: &'a Path,
    partial: NamedTempFile,
    encryptor: Encryptor,
}

impl<'a> NewFile<'a> {
    fn create(path: &'a Path, key: Option<&[u8; 32]>) -> Result<Self, Error> {
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let partial = NamedTempFile::new_in(dir).map_err(not_created(path))?;
        Ok(Self { path, dir, partial, encryptor: CheckpointKeys::new(key.map(Cipher::new), None).encryptor() })
    }

    fn write(&mut self, piece: &[u8]) -> Result<(), Error> {
        self.partial.write_all(&self.encryptor.push(piece.to_vec())).map_err(not_created(self.path))
    }

    async fn finish(self, key: Option<&[u8; 32]>, output: Output) -> Result<(), Error> {
        let Self { path, dir, mut partial, encryptor } = self;
        let written = partial.write_all(&encryptor.finish(Vec::new()));
        written.and_then(|()| partial.as_file().sync_all()).map_err(not_created(path))?;
        let view = source(&partial.path().to_string_lossy(), key)?.verify().await?;
        let named = partial.persist_noclobber(path).map_err(io::Error::from);
        named.and_then(|_| durable::sync_dir(dir)).map_err(not_created(path))?;
        let view = CheckpointView { file: path.display().to_string(), ..view };
        output.answer(view, |view| format!("wrote {}", summary(view)))
    }
}

fn not_created(path: &Path) -> impl Fn(io::Error) -> Error {
    move |error| Error::Failed(format!("cannot create {}: {error}; name another file", path.display()))
}

fn summary(view: &CheckpointView) -> String {
    let facts = format!("{}: {} at {}", view.file, many(view.documents, "document"), time(view));
    [vec![facts], notes(view)].concat().join("; ")
}

fn notes(view: &CheckpointView) -> Vec<String> {
    let missing = (!view.missing.is_empty()).then(|| format!("may lack writes of {}", view.missing.join(", ")));
    let flags = [(!view.quorum, "no quorum"), (view.encrypted, "encrypted"), (view.manual, "manual")];
    missing.into_iter().chain(flags.into_iter().filter(|(holds, _)| *holds).map(|(_, text)| text.to_owned())).collect()
}

fn time(view: &CheckpointView) -> String {
    format!("{:.0}", Timestamp::from_millisecond(view.at as i64).unwrap_or_default())
}
