//! The command: it starts the fleet, runs the rounds, and writes the page.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, value_parser};
use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::{Plan, program, until_signal};
use folkmoot_lab::trace::TraceFiles;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use super::alerts::Alerts;
use super::causal::Causal;
use super::fault::{Roles, name};
use super::fit::Fit;
use super::fleet::Fleet;
use super::journal::Journal;
use super::locks::Locks;
use super::machine::MachineLoad;
use super::network::Network;
use super::round::Trial;
use super::samples::Samples;
use super::tasks::Tasks;
use super::vms::Vms;
use super::writes::Writes;
use super::{report, tasks};
use crate::command::profile;

/// With the default retentions, a node grows for a month, which would hide a leak. These all end in the first third of
/// the hour.
pub(super) const RETENTIONS: [&str; 7] = [
    "--history-age=10m",
    "--idempotency-age=10m",
    "--forget-after=5m",
    "--keep-last=2",
    "--keep-hourly=0",
    "--keep-daily=0",
    "--short-retentions",
];

/// Run a fleet of 60 real nodes for an hour, with faults, and check it
///
/// The nodes have the default settings, except that most retentions end within ten minutes, and that they flush their
/// stores more often. One member is off, two are behind NAT, and one has a link of 1 Mbit/s. In each round, a host
/// crashes, restarts or is replaced, the network splits, and all ephemeral hosts are replaced. The load is a cluster
/// trace, with supervised VMs, workers, offline tasks, a lock, merges and discovery. Further clients check causal order
/// meanwhile.
///
/// The command needs root, iproute2 and nftables. It prints each violation at once, and goes on. It writes the page
/// DIR/trial.md after each round, and after Ctrl-C. The exit code is 9 if a check fails.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench trial --workers openb_nodes.csv --tasks openb_pods.csv --out hour
  folkmoot-bench trial --workers openb_nodes.csv --tasks openb_pods.csv --out short \\
                       --nodes 8 --rounds 3 --round-seconds 40")]
pub struct TrialArgs {
    #[command(flatten)]
    trace: TraceFiles,
    /// A new directory for the page, the logs and the data of the nodes
    #[arg(long, value_name = "DIR")]
    pub(super) out: PathBuf,
    /// The number of hosts. A sixth of them are ephemeral
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = value_parser!(u8).range(7..=200))]
    pub(super) nodes: u8,
    /// The number of rounds
    #[arg(long, value_name = "N", default_value_t = 24, value_parser = value_parser!(u32).range(1..=1_000))]
    pub(super) rounds: u32,
    /// The length of a round. A round takes longer if a check has to wait
    #[arg(long, value_name = "N", default_value_t = 150, value_parser = value_parser!(u64).range(1..=3_600))]
    round_seconds: u64,
    /// A check waits this long for the right answer
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = value_parser!(u64).range(1..=3_600))]
    settle_seconds: u64,
    /// The events of the trace per second. At its end, the trace repeats
    #[arg(long, value_name = "N", default_value_t = 30, value_parser = value_parser!(u16).range(1..=200))]
    pub(super) rate: u16,
    /// The program that the hosts run [default: this one]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

impl TrialArgs {
    pub(super) fn round(&self) -> Duration {
        Duration::from_secs(self.round_seconds)
    }

    /// A partition lasts a quarter of a round. This lease ends early enough for a takeover in that time.
    pub(super) fn lease(&self) -> Duration {
        Duration::from_secs((self.round_seconds / 10).clamp(3, 30))
    }
}

pub async fn trial(args: &TrialArgs, output: Output) -> Result<(), Error> {
    let trial = build(args, output)?;
    let ended = until_signal(trial.run()).await;
    let state = ended.as_ref().map_or_else(|error| format!("ended early: {error}"), |()| "is complete".to_owned());
    trial.vms.read_starts(&trial.journal);
    trial.fit.read_starts(&trial.journal);
    trial.fleet.check_logs(&trial.journal);
    trial.journal.note(&format!("the trial {state}"));
    let page = report::write(&trial, &state)?;
    output.either(&trial.journal.verdicts(), || page.text())?;
    output.say(format!("the page, the logs and the data are in {}", args.out.display()));
    ended?;
    match trial.journal.verdicts().iter().filter(|verdict| !verdict.held()).count() {
        0 => Ok(()),
        failed => Err(Error::Oracle(format!("{failed} checks failed: see events.log"))),
    }
}

fn build(args: &TrialArgs, output: Output) -> Result<Trial<'_>, Error> {
    let roles = Roles::of(usize::from(args.nodes));
    let writes = Writes::new(args.trace.steps()?, roles);
    let network = Network::new(roles)?;
    let out = empty_directory(&args.out)?;
    let program = args.program.clone().map_or_else(program, Ok)?;
    let ephemeral = roles.ephemeral().map(|host| (host, "--ephemeral".to_owned()));
    let plan = Plan {
        names: (0..roles.hosts).map(name).collect(),
        dir: directory(Some(out.join("hosts")))?.0,
        host_report: true,
        program: Some(program.clone()),
        flags: RETENTIONS.into_iter().chain(["--check-targets=198.18.0.0/15"]).map(String::from).collect(),
        // A member that has been off for long has lost its vote.
        node_flags: ephemeral.chain([(roles.off(), "--vote=off".to_owned())]).collect(),
        ..Plan::default()
    };
    let vms = Vms::new(&out, roles)?;
    let fit = Fit::new(&out, roles)?;
    let lease = format!("--lease={}s", args.lease().as_secs());
    let jobs = [vms.supervisors(&lease), tasks::workers(roles, &lease), fit.workers(&lease)].concat();
    Ok(Trial {
        args,
        profile: args.program.is_none().then(|| profile(output)),
        fleet: Fleet::new(roles, network, plan, program, jobs)?,
        journal: Journal::new(&out, Duration::from_secs(args.settle_seconds), output)?,
        samples: Samples::new(&out)?,
        machine: RefCell::new(MachineLoad::new()?),
        alerts: Alerts::default(),
        causal: RefCell::new(Causal::new(roles)),
        tasks: Tasks::default(),
        locks: Locks::default(),
        writes,
        vms,
        fit,
    })
}

fn empty_directory(path: &Path) -> Result<PathBuf, Error> {
    if path.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        return Err(Error::Usage(format!("{} is not empty: remove it, or choose another --out", path.display())));
    }
    Ok(directory(Some(path.to_owned()))?.0)
}
