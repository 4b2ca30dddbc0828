//! The command line of `folkmoot doctor`.

use clap::Args;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::local::variable;
use folkmoot_terminal::output::{Block, Output, many};

use super::diagnose::diagnose;
use super::finding::Level;
use super::gather::Facts;
use crate::settings::{SettingArgs, hide_most_settings};

/// Check this host and its node, and say how to fix each problem.
///
/// Checks the clock, the disk, the ports, the limits, the versions, the alerts and the quorum. It works before the
/// first start, while the node runs, and after a stop. Give it the same settings as `run`, and run it as root or as
/// the user of the node. It changes nothing, and ends within 20 s even if the node hangs.
///
/// If you give only `--api` and that node uses another data directory, the doctor checks only the node's answers.
/// For a URL, it takes the token and the CA from $FOLKMOOT_CONNECT, or from $FOLKMOOT_TOKEN and $FOLKMOOT_CA_FILE.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot doctor
  folkmoot doctor --api http://127.0.0.1:7204
  sudo folkmoot doctor --config /etc/folkmoot/folkmoot.toml
  folkmoot doctor --json | jq '.findings[] | select(.level != \"ok\")'

Each finding has a level:
  ok        the check has passed
  unknown   the check could not be made
  warning   the node works, but you should fix this
  failure   the node cannot start, cannot do its work, or puts data at risk

The exit code is 1 if there is a failure, and 0 otherwise.")]
#[command(mut_args = hide_most_settings)]
pub struct DoctorArgs {
    #[command(flatten)]
    settings: SettingArgs,
}

pub async fn doctor(args: DoctorArgs, output: Output) -> Result<(), Error> {
    say_if_string_unused(&args.settings, output);
    let report = diagnose(&Facts::gather(args.settings).await);
    output.either(&report, || Block(report.to_string()))?;
    match report.count(Level::Failure) {
        0 => Ok(()),
        failures => Err(Error::Failed(format!("the doctor found {}", many(failures, "failure")))),
    }
}

/// Warns that the doctor ignores the client string. Other commands use it, so the user may expect that here too.
pub fn say_if_string_unused(settings: &SettingArgs, output: Output) {
    if variable("FOLKMOOT_CONNECT").is_some() && settings.api_url().is_none() {
        output.say(
            "warning: the client string is not used. To check a node of that cluster, give its https:// URL with \
             --api, without --config and --data-dir",
        );
    }
}
