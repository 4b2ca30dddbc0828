//! Checks that the background work keeps up with the highest rate of writes, while a core is busy with something else.
//!
//! A backlog rises and falls, because the work runs in bursts. One that grows no longer falls back. So the target is
//! for its lowest value near the end of the run.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_client::Client;
use folkmoot_terminal::exit::Error;

use super::command::Bench;
use crate::client::{BATCH_CLIENTS, BATCH_LEN, Protocol, Request};
use crate::measurement::{Measurement, Target};
use crate::systems::{metric, scrape};

/// The run has this many stages, each as long as this many turns. The last two stages are its end.
const STAGES: usize = 10;
const TURNS_PER_STAGE: f64 = 4.0;
const SAMPLES_PER_STAGE: u32 = 120;
/// A high estimate of the memory of one document. The other half of the budget is for checkpoints and buffers.
const DOCUMENT_BYTES: f64 = 600.0;
/// The history waits for eight files of up to 4 MiB before it merges them.
const LOWEST_MB_MAX: f64 = 34.0;

/// The samples of each kind of work, in MB.
type Backlogs = BTreeMap<String, Vec<f64>>;

pub async fn measure(bench: &Bench<'_>, figures: &mut Vec<Measurement>) -> Result<(), Error> {
    let servers = bench.start(Protocol::Folkmoot).await?;
    let node = servers.driver()?.node(0)?.client;
    let mut client = servers.creator();
    let fitting = metric(&node, "folkmoot_memory_budget_bytes").await? / 2.0 / DOCUMENT_BYTES;
    client.request = Request::Batch;
    client.keys = bench.args.documents.unwrap_or(fitting as u64).max(1);
    bench.output.say(format!("backlog: creating up to {} documents, and then overwriting them…", client.keys));
    let length = Duration::from_secs_f64(TURNS_PER_STAGE * bench.args.seconds);
    let _busy = keep_a_core_busy();
    let mut rates = Vec::new();
    let mut stages = Vec::new();
    for stage in 1..=STAGES {
        let (loaded, backlogs) = tokio::join!(client.load(BATCH_CLIENTS, length), sample(&node, length));
        let (times, took) = loaded?;
        let backlogs = backlogs?;
        let name = format!("backlog: writes in stage {stage} of {STAGES}");
        let rate = Measurement::rate(name, times.len() as u64 * BATCH_LEN, took);
        let range = |(work, mb): (&String, &Vec<f64>)| format!("{work} {:.1} to {:.1} MB", lowest(mb), highest(mb));
        let ranges = Vec::from_iter(backlogs.iter().map(range)).join(", ");
        bench.output.say(format!("stage {stage}: {:.0} writes per second; {ranges}", rate.value));
        rates.push(rate);
        stages.push(backlogs);
    }
    servers.kill().await;
    figures.extend(rates);
    figures.extend(judge(&stages));
    Ok(())
}

fn judge(stages: &[Backlogs]) -> Vec<Measurement> {
    let figures = |work: &String| {
        let from = |first: usize| -> Vec<f64> {
            stages.iter().skip(first).filter_map(|stage| stage.get(work)).flatten().copied().collect()
        };
        let at_end = lowest(&from(stages.len().saturating_sub(2)));
        [
            Measurement::once(format!("backlog of {work}: highest"), highest(&from(0)), "MB"),
            Measurement::once(format!("backlog of {work}: lowest in the last two stages"), at_end, "MB")
                .with_target(Target::AtMost(LOWEST_MB_MAX)),
        ]
    };
    stages.iter().take(1).flat_map(BTreeMap::keys).flat_map(figures).collect()
}

async fn sample(node: &Client, length: Duration) -> Result<Backlogs, Error> {
    let mut backlogs = Backlogs::new();
    let end = Instant::now() + length;
    let pause = length / SAMPLES_PER_STAGE;
    loop {
        let page = scrape(node).await?;
        let mut bytes = page.sums("folkmoot_backlog_bytes", &BTreeMap::new(), Some("work"));
        if bytes.is_empty() {
            return Err(Error::Failed("the node reports no backlogs: measure a newer program".to_owned()));
        }
        bytes.extend(page.sum("folkmoot_log_bytes", []).map(|bytes| ("log".to_owned(), bytes)));
        bytes.into_iter().for_each(|(work, bytes)| backlogs.entry(work).or_default().push(bytes / 1e6));
        // The next stage must follow at once, or the node could catch up in between.
        if Instant::now() + pause >= end {
            return Ok(backlogs);
        }
        tokio::time::sleep(pause).await;
    }
}

/// The thread ends when the result is dropped.
fn keep_a_core_busy() -> Arc<()> {
    let owner = Arc::new(());
    let alive = Arc::downgrade(&owner);
    std::thread::spawn(move || {
        while alive.strong_count() > 0 {
            std::hint::black_box(&alive);
        }
    });
    owner
}

fn lowest(values: &[f64]) -> f64 {
    values.iter().copied().fold(f64::INFINITY, f64::min)
}

fn highest(values: &[f64]) -> f64 {
    values.iter().copied().fold(0.0, f64::max)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_that_falls_back_meets_its_target_and_one_that_grows_misses_it() {
        let stage = |n: u32| {
            let mb = 10.0 * f64::from(n);
            Backlogs::from([("bursts".to_owned(), vec![20.0 * mb, 0.0]), ("growing".to_owned(), vec![mb + 5.0, mb])])
        };
        let figures = judge(&Vec::from_iter((1..=10).map(stage)));
        let is_met = Vec::from_iter(figures.iter().filter_map(|figure| figure.of_target).map(|miss| miss <= 1.0));
        assert_eq!(is_met, [true, false]);
    }
}
