//! Runs the soak, and evaluates it.

use std::time::Duration;

use clap::Args;
use folkmoot_lab::processes::until_signal;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use tokio::time::Instant;

use super::alerts::{FAULT_MIN, Seen};
use super::faults::{self, RECOVERY};
use super::watches::Watches;
use super::workload::Workload;
use crate::command::profile;
use crate::load::command::minutes;
use crate::load::ledger::Ledger;
use crate::load::nodes::{Nodes, NodesArgs};
use crate::load::report::Report;
use crate::load::sampler::{DESCRIPTORS, DISK, MEMORY, P50, P99, Sampler};
use crate::measurement::Measurement;

/// Run three nodes for hours, under a light load and with faults.
///
/// Clients use documents, locks, tasks, messages and watches. A partition, a crash and a clock step follow each other.
/// Memory, disk, file descriptors and latencies must level off. The nodes must lose nothing that they have
/// acknowledged. Each fault must fire its alerts, and no other alert may fire. The command writes the samples and the
/// plots while it runs.
///
/// The exit code is 9 if a criterion is missed. docs/internals/load.md defines the criteria. A run of less than 90
/// minutes can miss the memory criterion, because the buffers of watches still grow after the warm-up.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench soak --out soak
  folkmoot-bench soak --out soak --minutes 30 --fault-every 1.5 --json")]
pub struct SoakArgs {
    #[command(flatten)]
    nodes: NodesArgs,
    /// The length of the run
    #[arg(long, value_name = "N", default_value = "120", value_parser = minutes)]
    minutes: Duration,
    /// The time from one fault to the next. A fault lasts a third of it. Below 1 minute, a fault does not have to fire
    /// its alerts
    #[arg(long, value_name = "MINUTES", default_value = "2", value_parser = minutes)]
    fault_every: Duration,
}

const DOCUMENTS: usize = 200;
const PHASE: &str = "soak";

pub async fn soak(args: &SoakArgs, output: Output) -> Result<(), Error> {
    if args.fault_every * 3 > args.minutes {
        let advice = "the run is too short for a partition, a crash and a clock step: raise --minutes, or lower \
                      --fault-every";
        return Err(Error::Usage(advice.to_owned()));
    }
    let report = until_signal(run(args, Report::new(profile(output)), output)).await?;
    report.finish(&args.nodes.out, output)
}

async fn run(args: &SoakArgs, mut report: Report, output: Output) -> Result<Report, Error> {
    let (length, every) = (args.minutes, args.fault_every);
    let nodes = Nodes::start(&args.nodes, retention(length)).await?;
    let mut sampler = Sampler::new(&args.nodes.out, length)?;
    let (clients, recent, ledger) = (&nodes.clients[..], sampler.recent.clone(), Ledger::new(DOCUMENTS));
    let (watches, mut alerts, start) = (Watches::default(), Seen::default(), Instant::now());
    let (message_ttl, requests) = (every + RECOVERY * 2, Default::default());
    let workload = Workload { clients, ledger: &ledger, recent: &recent, start, length, message_ttl, requests };
    let count = (length.as_millis() / every.as_millis()) as u32;
    let work = async {
        let both = async {
            tokio::try_join!(faults::run(&nodes, start, every, count, output), async { Ok(workload.run().await) })
        };
        let (faults, of_clients) = sampler.during(PHASE, &nodes, both).await?;
        report.criteria.push(nodes.check_equal("the nodes become equal").await);
        report.criteria.push(ledger.check("no acknowledged write is lost", clients).await);
        report.criteria.extend(of_clients);
        report.criteria.push(watches.evaluate(clients).await);
        Ok::<_, Error>(faults)
    };
    let faults = tokio::select! {
        faults = work => faults?,
        never = watches.run(clients) => match never {},
        never = alerts.poll(clients, start) => match never {},
    };
    sampler.plot().await?;
    report.criteria.extend(workload.requests.lock().evaluate(&faults));
    report.criteria.push(alerts.check_silent(&faults));
    match every / 3 >= FAULT_MIN {
        true => report.criteria.push(alerts.check_fired(&faults)),
        false => output.say("The faults were too short to check that they fire their alerts."),
    }
    let level = |name, measure, noise| sampler.check_level(name, PHASE, measure, noise);
    report.criteria.extend([
        level("memory levels off", MEMORY, 0.0),
        // The file of sled grows by segments of 2 MiB.
        level("disk space levels off", DISK, 2.1),
        level("file descriptors level off", DESCRIPTORS, 2.0),
        // Other programs on the machine can delay a request by a few scheduler time slices.
        level("the median latency levels off", P50, 3.0),
        level("the 99th percentile levels off", P99, 20.0),
    ]);
    report.figures.push(Measurement::once("length", length.as_secs_f64() / 60.0, "minutes"));
    report.figures.push(Measurement::once("faults", f64::from(count), "faults"));
    report.figures.extend(sampler.cpu_figures());
    Ok(report)
}

/// By default, the history and the checkpoints grow for seven days. These flags let them level off in the first third
/// of the run.
fn retention(length: Duration) -> Vec<String> {
    let seconds = |part: u32| (length / part).as_secs().max(1);
    let mut flags = ["--keep-last=12", "--keep-hourly=0", "--keep-daily=0"].map(String::from).to_vec();
    flags.extend([format!("--history-age={}s", seconds(8)), format!("--checkpoint-every={}s", seconds(120))]);
    flags
}
