//! Sends the planned writes to the nodes, and waits until all nodes have the same data. Then compares this data with
//! the trace.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_client::Client;
use folkmoot_client::view::{all_equal, read_all};
use folkmoot_core::document::Address;
use folkmoot_lab::processes::{spawn_all, until};
use folkmoot_lab::trace::{TraceFiles, Write};
use folkmoot_terminal::api::ApiArg;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Block, Output};
use futures::future::try_join_all;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;

use crate::replay::lane::{Lane, Sent};
use crate::replay::verdict::{NodeCounts, table};

/// Replay a cluster trace as writes, at full speed.
///
/// The files have the columns of the openb traces. An empty scheduled_time or deletion_time means never.
///
/// Each machine becomes a document workers/ID with its capacity, two counters (tasks_started, tasks_finished) and a set
/// (running_tasks). The creation, scheduling and deletion of a task become writes to pods/ID, in this order. A deletion
/// only sets `state`.
///
/// A trace does not name the machine of a task. So the command tries the workers in the order of their ids. A task goes
/// to the first worker with enough free CPU, memory and GPU capacity. If no worker fits, the task becomes
/// `unplaceable`. A task that was never scheduled stays `pending` until it is deleted. If tasks end and start at the
/// same time, the ended ones free their capacity first.
///
/// At the end, all nodes must have the same digests, and the counts of each node must match the trace. If either check
/// fails, the exit code is 1.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench replay --workers openb_nodes.csv --tasks openb_pods.csv
  folkmoot-bench replay --workers openb_nodes.csv --tasks openb_pods.csv \\
                        --api 127.0.0.1:7200 --api 127.0.0.1:7202 --api 127.0.0.1:7204")]
pub struct ReplayArgs {
    #[command(flatten)]
    files: TraceFiles,
    /// Write through these nodes; may be repeated [default: the node that the other commands ask]
    #[arg(long, value_name = "URL")]
    api: Vec<String>,
}

/// The number of concurrent writers (lanes) per node. Each lane writes a different set of documents.
const LANES_PER_NODE: usize = 4;
const EQUAL_TIMEOUT: Duration = Duration::from_secs(120);

pub async fn replay(args: &ReplayArgs, output: Output) -> Result<(), Error> {
    let clients = match args.api.is_empty() {
        true => vec![ApiArg::default().client()?],
        false => args
            .api
            .iter()
            .map(|url| ApiArg { url: Some(url.clone()), ..ApiArg::default() }.client())
            .collect::<Result<_, _>>()?,
    };
    let mut plan = args.files.plan()?;
    // Check that all nodes answer before the first write.
    read_all(&clients).await?;
    let steps = std::mem::take(&mut plan.steps);
    let (events, bar) = (steps.len() - plan.workers.len(), progress_bar(steps.len()));
    let start = Instant::now();
    let sent = feed(steps, &clients, &bar).await;
    let took = start.elapsed().as_secs_f64();
    bar.finish_and_clear();
    let Sent { writes, batches, retries } = sent?;
    let start = Instant::now();
    let equal = async || Ok(all_equal(&read_all(&clients).await?).then_some(()));
    until("equal digests on all nodes", EQUAL_TIMEOUT, equal).await?;
    let equal_ms = start.elapsed().as_secs_f64() * 1e3;
    let held = try_join_all(clients.iter().map(|client| NodeCounts::read(client, &plan))).await?;
    let expected = NodeCounts::expected(plan.counts);
    let wrong = held.iter().find(|held| !held.agrees(&expected));
    let rate = writes as f64 / took;
    let summary = json!({
        "events": events,
        "writes": writes,
        "batches": batches,
        "retries": retries,
        "seconds": took,
        "writes_per_s": rate,
        "equal_ms": equal_ms,
        "trace": plan.counts,
        "nodes": held,
        "agrees": wrong.is_none(),
    });
    output.either(&summary, || {
        let table = table(&expected, &held);
        Block(format!(
            "{events} events in {writes} writes, {took:.2} s: {rate:.0} writes/s. All nodes were equal {equal_ms:.0} \
             ms after the last write.\n{table}"
        ))
    })?;
    match wrong {
        None => Ok(()),
        Some(held) => Err(Error::Failed(format!("the documents of {} differ from the trace", held.api))),
    }
}

fn progress_bar(steps: usize) -> ProgressBar {
    // The progress bar is hidden if stderr is not a terminal.
    let bar = ProgressBar::new(steps as u64);
    let template = "{bar:40} {pos} of {len} events, {per_sec}, {eta} to go";
    bar.with_style(ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Sends all writes. The writes of one document go through the same lane, in order.
async fn feed(steps: Vec<Vec<Write>>, clients: &[Client], bar: &ProgressBar) -> Result<Sent, Error> {
    let mut lanes = vec![Vec::new(); clients.len() * LANES_PER_NODE];
    for write in steps.into_iter().flatten() {
        let lane = lane_of(&write.address, lanes.len());
        lanes[lane].push(write);
    }
    let run = |(writes, client): (_, &Client)| Lane::new(client.clone(), bar.clone()).run(writes);
    let mut sum = Sent::default();
    for sent in spawn_all(lanes.into_iter().zip(clients.iter().cycle()).map(run)).await? {
        sum.writes += sent.writes;
        sum.batches += sent.batches;
        sum.retries += sent.retries;
    }
    Ok(sum)
}

pub fn lane_of(address: &Address, lanes: usize) -> usize {
    let mut hasher = DefaultHasher::new();
    address.hash(&mut hasher);
    usize::try_from(hasher.finish() % lanes.max(1) as u64).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use folkmoot_lab::documents::address;

    use super::*;

    #[test]
    fn a_document_keeps_its_lane_and_the_lanes_share_the_work() {
        let lanes = || (0..1_000).map(|n| lane_of(&address(&format!("pods/{n}")), 4)).collect::<Vec<_>>();
        assert_eq!(lanes(), lanes());
        for lane in 0..4 {
            assert!(lanes().iter().filter(|l| **l == lane).count() > 150);
        }
    }
}
