//! Measures a single node.

use std::hint::black_box;
use std::time::Instant;

use folkmoot_fleet::cache::{EntryOptions, Key};
use folkmoot_node::Node;
use folkmoot_terminal::exit::Error;

use super::command::Sizes;
use crate::client::{BATCH_LEN, Protocol, Request};
use crate::run::Run;
use crate::systems::Servers;

const BATCH_CLIENTS: usize = 8;

pub async fn batched_writes(run: &Run, sizes: Sizes) -> Result<f64, Error> {
    let servers = Servers::start(Protocol::Folkmoot, 1, run.dir()).await?;
    let mut client = servers.creator();
    client.request = Request::Batch;
    let (times, took) = client.load(BATCH_CLIENTS, sizes.length).await?;
    servers.kill().await;
    Ok((times.len() as u64 * BATCH_LEN) as f64 / took.as_secs_f64())
}

pub async fn cached_reads(run: &Run, sizes: Sizes) -> Result<f64, Error> {
    let node = Node::builder().data_dir(run.dir().join("embedded")).start().await.map_err(failed)?;
    let rate = read_hits(&node, sizes);
    node.shutdown().await;
    rate
}

fn read_hits(node: &Node, sizes: Sizes) -> Result<f64, Error> {
    let (cache, key) = (node.cache(), |n: usize| Key::new("bench", &format!("key-{}", n % sizes.samples)));
    for n in 0..sizes.samples {
        cache.put(&key(n).map_err(failed)?, &"x".repeat(100), &EntryOptions::default()).map_err(failed)?;
    }
    let (start, mut count) = (Instant::now(), 0);
    while start.elapsed() < sizes.length {
        black_box(cache.get(&key(count).map_err(failed)?).ok_or_else(|| failed("the cache has lost an entry"))?);
        count += 1;
    }
    Ok(count as f64 / start.elapsed().as_secs_f64())
}

fn failed(error: impl std::fmt::Display) -> Error {
    Error::Failed(format!("the embedded node failed: {error}"))
}
