//! `folkmoot-bench metrics`: the share of a node's processor time that metrics and alerts take.
//!
//! A comparison of two throughputs cannot show a difference of 1 %, because two equal runs differ by more. So this
//! measures each cost on its own, and adds the costs up.

use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use folkmoot_core::engine::timing::Timing;
use folkmoot_lab::processes;
use folkmoot_lab::processes::{Plan, Process, until_signal};
use folkmoot_node::monitoring::scrape::Scrape;
use folkmoot_node::runtime::metrics::Metrics;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

use crate::command::profile;
use crate::measurement::{Measurement, Target, table};
use crate::scratch::Scratch;
use crate::writes::{Protocol, Server};

const CLIENTS: usize = 64;
const WRITES_PER_BATCH: u64 = 500;
const CALLS: u32 = 1_000_000;
/// Prometheus scrapes every 15 s, and the node samples the metrics for your rules every 10 s.
const SCRAPES_PER_S: f64 = 1.0 / 15.0 + 1.0 / 10.0;

/// Measure how much of a busy node's processor time the metrics and alerts take.
///
/// Starts one node, and measures its processor time for a durable write, for a scrape of /metrics, and for an
/// evaluation of the alerts. Also measures the updates of metrics that each request causes. The total is the share of
/// one fully used processor, with a scrape every 15 s, a sample for your own rules every 10 s, and an evaluation every
/// second.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench metrics
  folkmoot-bench metrics --documents 1000000 --json")]
pub struct MetricsArgs {
    /// The number of documents in the node. A scrape visits each of them
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    documents: u64,
    /// The time for each of the three measurements of the node
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
}

pub async fn metrics(args: &MetricsArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    let figures = until_signal(measure(args.documents, Duration::from_secs(args.seconds))).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures });
    output.either(&answer, || table(&figures))
}

/// The share of all metrics and alerts, in percent.
pub async fn share(documents: u64, span: Duration) -> Result<f64, Error> {
    Ok(measure(documents, span).await?.last().map_or(f64::NAN, |total| total.value))
}

/// The last figure is the total.
async fn measure(documents: u64, span: Duration) -> Result<Vec<Measurement>, Error> {
    let data = Scratch::new(None)?;
    let dir = data.path().to_owned();
    // Checkpoints and history would make a write look more expensive, and the share of the metrics smaller.
    let flags = ["--checkpoint-every=off", "--history=off"].map(String::from).into();
    let node = Process::start(&Plan { names: vec!["metrics".into()], dir, flags, ..Plan::default() }, 0, None).await?;
    let (write_s, locks) = cost_of_write(&node, span).await?;
    for first in (0..documents).step_by(WRITES_PER_BATCH as usize) {
        let put = |n: u64| json!({ "op": "put", "collection": "many", "id": n.to_string(), "fields": { "n": n } });
        let writes: Vec<_> = (first..documents.min(first + WRITES_PER_BATCH)).map(put).collect();
        node.client.post("/v1/batch", json!({ "writes": writes })).await?;
    }
    // These two include the work for the HTTP request, so they are upper bounds.
    let scrape_s = cost_of_read(&node, "/metrics", span).await?;
    let evaluation_s = cost_of_read(&node, "/v1/alerts", span).await?;
    node.kill().await;
    let (request_s, lock_s) = costs_of_updates();
    let shares = [(request_s + locks * lock_s) / write_s, scrape_s * SCRAPES_PER_S, evaluation_s];
    Ok(vec![
        Measurement::once(format!("processor time of a durable write, {CLIENTS} clients"), write_s * 1e6, "µs"),
        Measurement::once("count and time a request", request_s * 1e9, "ns"),
        Measurement::once("time one use of the replica's lock", lock_s * 1e9, "ns"),
        Measurement::once("uses of the lock for a write", locks, ""),
        Measurement::once(format!("scrape, {documents} more documents"), scrape_s * 1e6, "µs"),
        Measurement::once("evaluate the alerts", evaluation_s * 1e6, "µs"),
        Measurement::once("share of the updates", shares[0] * 100.0, "%"),
        Measurement::once("share of the scrapes and samples", shares[1] * 100.0, "%"),
        Measurement::once("share of the evaluations", shares[2] * 100.0, "%"),
        Measurement::once("all metrics and alerts", shares.iter().sum::<f64>() * 100.0, "%")
            .with_target(Target::AtMost(1.0)),
    ])
}

/// The processor time of a write in seconds, and the number of times that it takes the replica's lock.
async fn cost_of_write(node: &Process, span: Duration) -> Result<(f64, f64), Error> {
    let locks = async || {
        let scrape = Scrape(String::from_utf8_lossy(&node.client.get("/metrics").await?.body).into_owned());
        let count = scrape.sum("folkmoot_replica_lock_seconds_count", []);
        count.ok_or_else(|| Error::Failed("the node does not report the uses of its lock".to_owned()))
    };
    let mut server = Server::new("Folkmoot", Protocol::Folkmoot, &node.ready.api);
    let (locks_before, before_s) = (locks().await?, processor_s(node)?);
    let writes = server.load(CLIENTS, span).await?.0.len() as f64;
    Ok(((processor_s(node)? - before_s) / writes, (locks().await? - locks_before) / writes))
}

async fn cost_of_read(node: &Process, path: &str, span: Duration) -> Result<f64, Error> {
    let (start, before_s, mut reads) = (Instant::now(), processor_s(node)?, 0.0);
    while start.elapsed() < span {
        node.client.get(path).await?;
        reads += 1.0;
    }
    Ok((processor_s(node)? - before_s) / reads)
}

/// The processor time in seconds for the metrics of one request, and for those of one use of the lock. The second loop
/// takes the same steps as `Stopwatch` in `runtime/shared.rs`. Both loops run with warm caches and without contention.
fn costs_of_updates() -> (f64, f64) {
    let (metrics, timing, longest) = (Metrics::new(Vec::new), Mutex::new(Timing::default()), AtomicU64::new(0));
    let request = each(|| {
        let took = Instant::now().elapsed();
        metrics.on_request(black_box("/v1/docs/{collection}/{id}"), black_box("PUT"), black_box(200), took);
    });
    let lock = each(|| {
        let took_us = Instant::now().elapsed().as_micros() as u64;
        black_box(&timing).lock().record(took_us);
        black_box(&longest).fetch_max(took_us, Ordering::Relaxed);
    });
    (request, lock)
}

fn each(step: impl Fn()) -> f64 {
    let thread_s = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
    };
    let before_s = thread_s();
    (0..CALLS).for_each(|_| step());
    (thread_s() - before_s) / f64::from(CALLS)
}

fn processor_s(node: &Process) -> Result<f64, Error> {
    let seconds = node.id().and_then(processes::processor_s);
    seconds.ok_or_else(|| Error::Failed("cannot read the node's processor time".to_owned()))
}
