//! Measures each size in its own process.

use clap::Args;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;

use super::nodes::NodeCosts;
use super::report::Report;
use crate::page::Page;
use crate::plot::short;
use crate::run::{Run, RunArgs};

/// Measure how the costs grow with the data, and with the cluster.
///
/// The first part measures reads, writes, memory, restart and catch-up with 10,000 to 5 million cells. The second part
/// simulates clusters of 3 to 1,000 nodes. It measures the delay of a write, the traffic and the memory. It uses
/// virtual time, so other programs do not disturb it. The command writes growth.md and its plots. It takes minutes.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench growth --out results
  folkmoot-bench growth --out results --nodes 3,30,300 --json > figures.json")]
pub struct GrowthArgs {
    #[command(flatten)]
    run: RunArgs,
    /// The sizes of the simulated clusters. 1,000 nodes need about 7 GB of memory. 2,000 nodes need far more than
    /// 14 GB
    #[arg(long, value_name = "N,…", value_delimiter = ',', default_value = "3,10,30,100,300,1000")]
    #[arg(conflicts_with = "tiny", value_parser = clap::value_parser!(u16).range(2..=4096))]
    nodes: Vec<u16>,
}

const CELLS: [usize; 4] = [10_000, 100_000, 1_000_000, 5_000_000];

pub async fn growth(args: &GrowthArgs, output: Output) -> Result<(), Error> {
    let mut page = Page::new(&args.run.out, "growth", "Costs as the data and the cluster grow")?;
    let (run, mut report) = (Run::new(&args.run, output)?, Report::default());
    let (cells, mut nodes) = match run.tiny {
        true => (vec![200, 1_000], vec![3, 5]),
        false => (CELLS.to_vec(), args.nodes.iter().copied().map(usize::from).collect()),
    };
    nodes.sort_unstable();
    nodes.dedup();
    run.measure(measure(&run, &cells, &nodes, &mut report)).await;
    run.introduce(&mut page, "growth");
    run.keep("the plots", report.write(&mut page));
    run.finish(&page, &report)
}

async fn measure(run: &Run, cells: &[usize], nodes: &[usize], report: &mut Report) {
    for size in cells {
        run.say(&format!("{} cells…", short(*size as f64)));
        report.cells.extend(run.part("cells", *size).await);
    }
    let Some((largest, smaller)) = nodes.split_last() else { return };
    run.say("The timed part is done. Other programs may use the machine now.");
    let simulate = async |size: usize| {
        run.say(&format!("{size} simulated nodes…"));
        run.part::<NodeCosts>("nodes", size).await
    };
    // The largest cluster takes longer than all others together, so it gets its own core.
    let others = async {
        for size in smaller {
            report.nodes.extend(simulate(*size).await);
        }
        run.say(&format!("waiting for the simulation of {largest} nodes…"));
    };
    let (last, ()) = tokio::join!(simulate(*largest), others);
    report.nodes.extend(last);
}
