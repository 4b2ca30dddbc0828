//! `folkmoot-bench queues`: compares a claim from a long queue with a claim from a short one.

use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_client::Client;
use folkmoot_contract::{QueueClaim, QueueClaimRequest, TaskResult};
use folkmoot_fleet::tasks::{QUEUE_DEFAULT, TaskSpec};
use folkmoot_lab::cluster::directory;
use folkmoot_lab::documents::{put, send};
use folkmoot_lab::driver::Driver;
use folkmoot_lab::processes::{until_signal, wait_for_voters};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde_json::json;

use crate::cluster::start;
use crate::command::profile;
use crate::measurement::{Measurement, Target, table};

const SHORT_LEN: u64 = 100;
const BATCH_LEN: u64 = 500;
const FILL_TIMEOUT: Duration = Duration::from_secs(300);

/// Compare a claim from a long queue with a claim from a queue of 100 tasks.
///
/// Each queue has its own cluster of 3 nodes. The clusters take turns. A new task replaces each claimed one.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench queues
  folkmoot-bench queues --tasks 10000 --claims 200")]
pub struct QueuesArgs {
    /// The number of tasks in the long queue
    #[arg(long, value_name = "N", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..))]
    tasks: u64,
    /// The number of claims from each queue
    #[arg(long, value_name = "N", default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..))]
    claims: u64,
}

pub async fn queues(args: &QueuesArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    let figures = until_signal(measure(args)).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures });
    output.either(&answer, || table(&figures))
}

async fn measure(args: &QueuesArgs) -> Result<Vec<Measurement>, Error> {
    let ((short_dir, _short), (long_dir, _long)) = (directory(None)?, directory(None)?);
    let (short, long) = (start(None, 3, short_dir).await?, start(None, 3, long_dir).await?);
    fill(&short, SHORT_LEN).await?;
    fill(&long, args.tasks).await?;
    let (mut short_times, mut long_times) = (Vec::new(), Vec::new());
    for _ in 0..args.claims {
        short_times.push(claim(&short.node(0)?.client).await?);
        long_times.push(claim(&long.node(0)?.client).await?);
    }
    let _ = (short.stop().await, long.stop().await);
    let short = Measurement::times(format!("a claim from {SHORT_LEN} tasks"), &short_times);
    let long = Measurement::times(format!("a claim from {} tasks", args.tasks), &long_times);
    let ratio = Measurement::once("long queue / short queue", long.value / short.value, "×");
    Ok(vec![short, long, ratio.with_target(Target::AtMost(2.0))])
}

async fn fill(cluster: &Driver, tasks: u64) -> Result<(), Error> {
    wait_for_voters(&cluster.clients()).await?;
    let task =
        |n: u64| put(&format!("tasks/{n:032x}"), json!({ "queue": QUEUE_DEFAULT, "payload": n, "created_ms": n }));
    for first in (0..tasks).step_by(BATCH_LEN as usize) {
        let batch: Vec<_> = (first..tasks.min(first + BATCH_LEN)).map(task).collect();
        send(&cluster.node(0)?.client, &batch, "local").await?;
    }
    cluster.wait_equal(FILL_TIMEOUT).await.map(drop)
}

/// Claims, completes and replaces a task. Returns the time of the claim.
async fn claim(client: &Client) -> Result<Duration, Error> {
    let request = QueueClaimRequest { worker: "bench".to_owned(), lease_ms: 60_000, wait_ms: 0, host: None };
    let began = Instant::now();
    let QueueClaim::Claimed(claim) = client.queues().claim(QUEUE_DEFAULT, &request).await? else {
        return Err(Error::Failed("the queue has tasks, but handed out none".to_owned()));
    };
    let took = began.elapsed();
    client.tasks().complete(&claim.task.id, &TaskResult { token: claim.token, result: json!(null) }).await?;
    client.queues().push(QUEUE_DEFAULT, &TaskSpec::default()).await?;
    Ok(took)
}
