//! Measures the share of a node's processor time that metrics and alerts take.
//!
//! A comparison of two throughputs cannot show a difference of 1 %, because two equal runs differ by more. So this
//! measures each cost on its own, and adds the costs up.

use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use folkmoot_core::engine::timing::DurationHistogram;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::driver::{Driver, Fault, NodeInfo};
use folkmoot_lab::processes::{self, Plan};
use folkmoot_node::runtime::metrics::Metrics;
use folkmoot_terminal::exit::Error;
use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use serde_json::json;

use crate::client::{Ids, Protocol, Server};
use crate::run::Run;
use crate::systems::scrape;

const CLIENTS: usize = 64;
const WRITES_PER_BATCH: u64 = 500;
const CALLS: u32 = 1_000_000;
/// Prometheus scrapes every 15 s, and the node samples the metrics for your rules every 10 s.
const SCRAPES_PER_S: f64 = 1.0 / 15.0 + 1.0 / 10.0;

/// The share of one fully used processor, in percent. It has the updates of metrics that each request causes, the
/// scrapes, and one evaluation of the alerts in each second.
pub async fn share(run: &Run, documents: u64, span: Duration) -> Result<f64, Error> {
    let (dir, _) = directory(Some(run.dir().join("metrics")))?;
    // Checkpoints and history would make a write look more expensive, and the share of the metrics smaller.
    let flags = ["--checkpoint-every=off", "--history=off"].map(String::from).into();
    let driver = Driver::start(Plan { names: vec!["metrics".into()], dir, flags, ..Plan::default() }).await?;
    let node = driver.node(0)?;
    let (write_s, locks) = cost_of_write(&node, span).await?;
    for first in (0..documents).step_by(WRITES_PER_BATCH as usize) {
        let put = |n: u64| json!({ "op": "put", "collection": "many", "id": n.to_string(), "fields": { "n": n } });
        let writes: Vec<_> = (first..documents.min(first + WRITES_PER_BATCH)).map(put).collect();
        node.client.post("/v1/batch", json!({ "writes": writes })).await?;
    }
    // These two include the work for the HTTP request, so they are upper bounds.
    let scrape_s = cost_of_read(&node, "/metrics", span).await?;
    let evaluation_s = cost_of_read(&node, "/v1/alerts", span).await?;
    driver.apply(&Fault::Kill(0)).await?;
    let (request_s, lock_s) = costs_of_updates(if run.tiny { CALLS / 1_000 } else { CALLS });
    Ok(100.0 * ((request_s + locks * lock_s) / write_s + scrape_s * SCRAPES_PER_S + evaluation_s))
}

/// The processor time of a write in seconds, and the number of times that it takes the replica's lock.
async fn cost_of_write(node: &NodeInfo, span: Duration) -> Result<(f64, f64), Error> {
    let locks = async || {
        let count = scrape(&node.client).await?.sum("folkmoot_replica_lock_seconds_count", []);
        count.ok_or_else(|| Error::Failed("the node does not report the uses of its lock".to_owned()))
    };
    let mut server = Server::new(Protocol::Folkmoot, &node.ready.api);
    // Short ids make a write cheaper, and the share of the metrics larger.
    server.ids = Ids::Ascending;
    let locks_before = locks().await?;
    let before_s = processor_s(node)?;
    let writes = server.load(CLIENTS, span).await?.0.len() as f64;
    Ok(((processor_s(node)? - before_s) / writes, (locks().await? - locks_before) / writes))
}

async fn cost_of_read(node: &NodeInfo, path: &str, span: Duration) -> Result<f64, Error> {
    let start = Instant::now();
    let before_s = processor_s(node)?;
    let mut reads = 0.0;
    while start.elapsed() < span {
        node.client.get(path).await?;
        reads += 1.0;
    }
    Ok((processor_s(node)? - before_s) / reads)
}

/// The processor time in seconds for the metrics of one request, and for those of one use of the lock. The second loop
/// takes the same steps as `Stopwatch` in `runtime/replica_lock.rs`. Both loops run with warm caches and without
/// contention.
fn costs_of_updates(calls: u32) -> (f64, f64) {
    let metrics = Metrics::new(Vec::new);
    let timing = Mutex::new(DurationHistogram::default());
    let longest = AtomicU64::new(0);
    let request = each(calls, || {
        let took = Instant::now().elapsed();
        metrics.on_request(black_box("/v1/docs/{collection}/{id}"), black_box("PUT"), black_box(200), took);
    });
    let lock = each(calls, || {
        let took_us = Instant::now().elapsed().as_micros() as u64;
        black_box(&timing).lock().record(took_us);
        black_box(&longest).fetch_max(took_us, Ordering::Relaxed);
    });
    (request, lock)
}

fn each(calls: u32, step: impl Fn()) -> f64 {
    let thread_s = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
    };
    let before_s = thread_s();
    (0..calls).for_each(|_| step());
    (thread_s() - before_s) / f64::from(calls)
}

fn processor_s(node: &NodeInfo) -> Result<f64, Error> {
    let seconds = node.pid.and_then(processes::processor_s);
    seconds.ok_or_else(|| Error::Failed("cannot read the node's processor time".to_owned()))
}
