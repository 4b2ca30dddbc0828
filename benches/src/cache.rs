//! `folkmoot-bench cache`: replays `benches/cache.toml`, and measures the hit rate and the time of a hit.

use std::convert::Infallible;
use std::time::Instant;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_contract::{CacheAnswer, CacheEntry, CacheLookup};
use folkmoot_fleet::cache::{EntryOptions, Key};
use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::until_signal;
use folkmoot_node::Node;
use folkmoot_sim::rng::Rng;
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Output;
use serde::Deserialize;
use serde_json::json;

use crate::cluster;
use crate::command::profile;
use crate::measurement::{Measurement, Target, table};

const WORKLOAD: &str = include_str!("../cache.toml");
const TOOL: &str = "bench";

type Measured<T> = Result<T, Box<dyn std::error::Error>>;

/// Measure the hit rate of the cache, and the time of a hit over HTTP.
///
/// The workload is the file benches/cache.toml of the repository: 10,000 keys whose popularity follows Zipf's law. One
/// client sends the requests to a node in another process. A node in this process then gets the same workload with
/// other exponents. The hit rates are the same in every run, unless entries expire during the run.
#[derive(Debug, Clone, Args)]
#[command(after_long_help = "\
Examples:
  folkmoot-bench cache
  folkmoot-bench cache --requests 10000 --json > figures.json")]
pub struct CacheArgs {
    /// The number of requests for each exponent [default: 100000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(100..=10_000_000))]
    requests: Option<u32>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Workload {
    seed: u64,
    keys: u32,
    requests: u32,
    value_bytes: usize,
    exponent: f64,
    compared_exponents: Vec<f64>,
}

impl Workload {
    /// The keys of the requests, in order.
    fn keys(&self, exponent: f64) -> impl Iterator<Item = String> + use<> {
        let sums = (1..=self.keys).scan(0.0, |sum, rank| {
            *sum += f64::from(rank).powf(-exponent);
            Some(*sum)
        });
        let (sums, mut rng): (Vec<f64>, _) = (sums.collect(), Rng::of(self.seed, "cache"));
        (0..self.requests).map(move |_| {
            let drawn = rng.unit() * sums.last().copied().unwrap_or_default();
            format!("key-{}", sums.partition_point(|sum| *sum < drawn))
        })
    }

    fn value(&self, key: &str) -> String {
        format!("{key:.<width$}", width = self.value_bytes)
    }

    fn hit_rate(&self, name: String, hits: u64) -> Measurement {
        let figure = Measurement::once(name, 100.0 * hits as f64 / f64::from(self.requests), "%");
        Measurement { samples: self.requests.into(), ..figure }.with_target(Target::AtLeast(70.0))
    }
}

pub async fn cache(args: &CacheArgs, output: Output) -> Result<(), Error> {
    let profile = profile(output);
    let failed = |error| Error::Failed(format!("the measurement failed: {error}"));
    let figures = until_signal(async { measure(args).await.map_err(failed) }).await?;
    let answer = json!({ "version": env!("CARGO_PKG_VERSION"), "profile": profile, "figures": figures });
    output.either(&answer, || table(&figures))
}

async fn measure(args: &CacheArgs) -> Measured<Vec<Measurement>> {
    let mut workload: Workload = toml::from_str(WORKLOAD)?;
    workload.requests = args.requests.unwrap_or(workload.requests);
    let (dir, _temporary) = directory(None)?;
    let cluster = cluster::start(None, 1, dir).await?;
    let mut figures = over_http(&workload, &cluster.node(0)?.client).await?;
    let _ = cluster.stop().await;
    for exponent in &workload.compared_exponents {
        figures.push(in_process(&workload, *exponent).await?);
    }
    Ok(figures)
}

async fn over_http(workload: &Workload, client: &Client) -> Measured<Vec<Measurement>> {
    let (cache, mut hits, mut misses) = (client.cache(), Vec::new(), Vec::new());
    for key in workload.keys(workload.exponent) {
        let (value, asked) = (json!(workload.value(&key)), Instant::now());
        match cache.lookup(TOOL, &CacheLookup::of(&key)).await? {
            CacheAnswer::Hit(hit) if hit.value == value => hits.push(asked.elapsed()),
            CacheAnswer::Fill { lease } => {
                cache.put(TOOL, &CacheEntry { key, value, lease: Some(lease), ..CacheEntry::default() }).await?;
                misses.push(asked.elapsed());
            }
            wrong => return Err(format!("the answer for {key} is wrong: {wrong:?}").into()),
        }
    }
    Ok(vec![
        workload.hit_rate(format!("hits over HTTP, exponent {}", workload.exponent), hits.len() as u64),
        Measurement::times("a hit over HTTP", &hits).with_target(Target::AtMost(1.0)),
        Measurement::times("a miss and its store over HTTP", &misses),
    ])
}

async fn in_process(workload: &Workload, exponent: f64) -> Measured<Measurement> {
    let node = Node::builder().history(None).start().await?;
    let (cache, options) = (node.cache(), EntryOptions::default());
    for key in workload.keys(exponent) {
        let compute = || std::future::ready(Ok::<_, Infallible>(workload.value(&key)));
        cache.get_or_compute(&Key::new(TOOL, &key)?, &options, compute).await?;
    }
    let hits = cache.statistics().hits;
    node.shutdown().await;
    Ok(workload.hit_rate(format!("hits in this process, exponent {exponent}"), hits))
}
