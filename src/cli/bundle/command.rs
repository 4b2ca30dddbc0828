//! The command line of `folkmoot doctor bundle`.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table, bytes};
use jiff::Timestamp;
use serde_json::json;

use super::archive::{Archive, pack};
use super::{log, parts};
use crate::doctor::gather::Facts;
use crate::doctor::say_if_string_unused;
use crate::settings::{SettingArgs, hide_most_settings};

const CONTENT: &str = "It has no keys, tokens or contents of documents. It has names and addresses of hosts, and the \
                       log can name documents. Read it before you send it";

#[derive(Debug, Subcommand)]
pub enum BundleCommand {
    Bundle(Box<BundleArgs>),
}

/// Write one .tar.gz file with the facts for a bug report.
///
/// It has the versions, the findings of `doctor`, the settings, the state of the cluster, the metrics, a list of the
/// node's files, facts about the host, and the recent log. It has no keys, tokens or passwords, and no contents of
/// documents. It does have the names and addresses of hosts, and the log can name documents.
///
/// Give it the same settings as `run`, and run it as root or as the user of the node. It ends within 30 s, even if the
/// node is dead or hangs. It lists the parts that it could not collect.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  sudo folkmoot doctor bundle --config /etc/folkmoot/folkmoot.toml
  folkmoot doctor bundle h1.tar.gz --log-file node.log
  kubectl -n folkmoot exec POD -- folkmoot doctor bundle - > h1.tar.gz")]
#[command(mut_args = hide_most_settings)]
pub struct BundleArgs {
    /// The new file, or - for stdout. Only you can read the file. An existing file is never replaced [default:
    /// folkmoot-bundle-TIME.tar.gz]
    file: Option<PathBuf>,
    /// Take the end of the node's log from this file [default: the journal of the systemd unit folkmoot]
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    #[command(flatten)]
    settings: SettingArgs,
}

pub async fn bundle(BundleCommand::Bundle(args): BundleCommand, output: Output) -> Result<(), Error> {
    let BundleArgs { file, log_file, settings } = *args;
    let now = Timestamp::now();
    let name = format!("folkmoot-bundle-{}", now.strftime("%Y%m%dT%H%M%SZ"));
    let path = file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    let archive = match path == Path::new("-") {
        true if output.json || output.stdout_is_terminal() => {
            return Err(Error::Usage("a bundle is not text: add `> FILE`, and do not use --json with `-`".to_owned()));
        }
        true => None,
        false => Some(Archive::create(&path)?),
    };
    say_if_string_unused(&settings, output);
    let (facts, log) = tokio::join!(Facts::gather(settings), log::recent(log_file));
    let parts = parts::collect(&facts, log).await;
    let Some(archive) = archive else {
        let mut packed = Vec::new();
        pack(&mut packed, &name, now, parts)?;
        output.binary(&packed)?;
        output.say(format!("wrote the bundle. {CONTENT}"));
        return Ok(());
    };
    let manifest = archive.finish(&name, now, parts)?;
    if output.json {
        return output.compact(&json!({ "file": path.to_string_lossy(), "parts": manifest }));
    }
    let mut table = Table::new(["FILE", "SIZE", "CONTENT"]).wrap(&[2]);
    for part in manifest {
        match part.missing {
            None => table.add_row([part.name, &bytes(part.bytes), part.about]),
            Some(reason) => table.add_row([part.name, "missing", &reason]),
        }
    }
    output.table(table)?;
    output.say(format!("wrote {}. {CONTENT}", path.display()));
    Ok(())
}
