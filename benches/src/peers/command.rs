//! Runs all comparisons, one after the other.

use clap::Args;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use futures::future::join_all;

use super::comparisons::{Comparison, LOCKS, PROPAGATION, READS, REPLICATED_WRITES, WRITES, WRITES_UNDER_LOCKS};
use super::report::PeersReport;
use super::rounds::{self, RoundSizes};
use crate::client::Protocol;
use crate::page::Page;
use crate::run::{Run, RunArgs};
use crate::systems::{Servers, version};

/// Compare Folkmoot with etcd, Redis and NATS.
///
/// Measures writes, reads, locks, watches and memory. The systems take turns, and get their requests from the same
/// client. Each figure is shown with the promise that the system makes for it. A system that is not installed is left
/// out (Debian: etcd-server, redis-server, nats-server). The command writes peers.md and its plots. It takes about two
/// minutes, and needs a quiet machine.
///
/// Stop the command with Ctrl-C: after `kill -9`, the servers of the other systems keep running.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench peers --out results
  folkmoot-bench peers --out results --dir /var/tmp --json > figures.json")]
pub struct PeersArgs {
    #[command(flatten)]
    run: RunArgs,
}

/// The name of each part, the number of nodes of each system, and the comparisons on these nodes.
const PARTS: [(&str, usize, &[Comparison]); 2] = [
    ("one node", 1, &[WRITES]),
    ("three nodes", 3, &[REPLICATED_WRITES, READS, PROPAGATION, LOCKS, WRITES_UNDER_LOCKS]),
];

pub async fn peers(args: &PeersArgs, output: Output) -> Result<(), Error> {
    let mut page = Page::new(&args.run.out, "peers", "Folkmoot, etcd, Redis and NATS")?;
    let run = Run::new(&args.run, output)?;
    let sizes = if run.tiny { RoundSizes::TINY } else { RoundSizes::FULL };
    let mut report = PeersReport { sizes, ..PeersReport::default() };
    run.measure(measure(&run, &mut report)).await;
    run.introduce(&mut page, "peers");
    run.keep("the plots", report.write(&mut page));
    run.finish(&page, &report)
}

async fn measure(run: &Run, report: &mut PeersReport) {
    let mut systems = Vec::new();
    for system in Protocol::ALL {
        match version(system).await {
            Ok(version) => {
                report.systems.push(format!("{} {version}", system.name()));
                systems.push(system);
            }
            Err(reason) => {
                run.say(&reason);
                report.left_out.push(reason);
            }
        }
    }
    for (part, nodes, comparisons) in PARTS {
        let running = rounds::start(run, &systems, part, nodes, report.sizes.keys).await;
        for comparison in comparisons {
            report.comparisons.push(rounds::compare(run, comparison, &running, report.sizes).await);
        }
        join_all(running.into_iter().map(Servers::kill)).await;
    }
    report.memory = rounds::memory(run, &systems, report.sizes).await;
}
