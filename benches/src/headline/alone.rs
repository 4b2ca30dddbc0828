//! Measures a single node.

use std::hint::black_box;
use std::time::Instant;

use folkmoot_fleet::cache::{EntryOptions, Key};
use folkmoot_node::Node;
use folkmoot_terminal::exit::Error;

use super::command::HeadlineSizes;
use crate::client::{BATCH_CLIENTS, BATCH_LEN, Ids, Protocol, Request};
use crate::measurement::median;
use crate::run::Run;
use crate::scratch::settle;
use crate::systems::Servers;

/// `turn` is a new name for a directory.
pub async fn batched_writes(run: &Run, sizes: HeadlineSizes, turn: &str, ids: Ids) -> Result<f64, Error> {
    let servers = Servers::start(Protocol::Folkmoot, 1, &run.dir().join(turn)).await?;
    settle();
    let mut client = servers.creator();
    client.request = Request::Batch;
    client.ids = ids;
    let (times, took) = client.load(BATCH_CLIENTS, sizes.length).await?;
    servers.kill().await;
    Ok((times.len() as u64 * BATCH_LEN) as f64 / took.as_secs_f64())
}

pub async fn cached_reads(run: &Run, sizes: HeadlineSizes) -> Result<f64, Error> {
    let node = Node::builder().data_dir(run.dir().join("embedded")).start().await.map_err(failed)?;
    let rates: Result<Vec<f64>, Error> = (0..sizes.rounds).map(|_| read_hits(&node, sizes)).collect();
    node.shutdown().await.map_err(failed)?;
    rates.map(median)
}

fn read_hits(node: &Node, sizes: HeadlineSizes) -> Result<f64, Error> {
    let cache = node.cache();
    let key = |n: usize| Key::new("bench", &format!("key-{}", n % sizes.samples));
    for n in 0..sizes.samples {
        cache.put(&key(n).map_err(failed)?, &"x".repeat(100), &EntryOptions::default()).map_err(failed)?;
    }
    let start = Instant::now();
    let mut count = 0;
    while start.elapsed() < sizes.length / sizes.rounds {
        black_box(cache.get(&key(count).map_err(failed)?).ok_or_else(|| failed("the cache has lost an entry"))?);
        count += 1;
    }
    Ok(count as f64 / start.elapsed().as_secs_f64())
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the embedded node failed: {error}"))
}
