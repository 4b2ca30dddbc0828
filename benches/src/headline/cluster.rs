//! Measures three nodes at work. Each part fails unless the nodes show the right values.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use folkmoot_client::{Client, WatchOptions};
use folkmoot_contract::{ConflictPage, LockRequest, NewCheckpoint, Resolution};
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_lab::documents::{self, address};
use folkmoot_lab::driver::{Driver, Fault};
use folkmoot_lab::percentile_ms;
use folkmoot_lab::processes::{processor_s, resident_bytes};
use folkmoot_node::monitoring::scrape::Scrape;
use folkmoot_terminal::exit::Error;
use futures::{StreamExt, TryStreamExt, stream};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::command::HeadlineSizes;
use crate::client::Ids;
use crate::measurement::median;
use crate::scratch::settle;
use crate::systems::{metric, scrape};

const BATCH_LEN: usize = 250;
const RESOLVERS: usize = 64;
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// The medians of the processor time in percent of a core, and of the resident memory in MB.
pub async fn idle(cluster: &Driver, sizes: HeadlineSizes) -> Result<[f64; 2], Error> {
    let ids = Vec::from_iter(cluster.running().into_iter().filter_map(|node| node.pid));
    let read = |of: fn(u32) -> Option<f64>| {
        let values: Option<Vec<f64>> = ids.iter().copied().map(of).collect();
        values.ok_or_else(|| Error::Failed("cannot read the costs of a node".to_owned()))
    };
    // A new cluster first writes its members and its checkpoints.
    sleep(2 * sizes.length).await;
    let before = read(processor_s)?;
    let start = Instant::now();
    sleep(3 * sizes.length).await;
    let used_s = median(read(processor_s)?.iter().zip(before).map(|(after, before)| after - before).collect());
    let memory = median(read(|id| Some(resident_bytes(id)? as f64 / 1e6))?);
    Ok([100.0 * used_s / start.elapsed().as_secs_f64(), memory])
}

pub async fn vote_ms(cluster: &Driver, sizes: HeadlineSizes) -> Result<f64, Error> {
    let client = cluster.node(0)?.client;
    let mut times = Vec::new();
    let request = LockRequest { holder: "bench".to_owned(), lease_ms: 60_000, wait_ms: 0, request: None };
    for name in (0..sizes.samples).map(|n| format!("vote-{n}")) {
        let start = Instant::now();
        let grant = client.locks().acquire(&name, &request).await?;
        times.push(start.elapsed());
        client.locks().release(&name, grant.token).await?;
    }
    Ok(percentile_ms(&times, 50))
}

pub async fn notification_ms(cluster: &Driver, sizes: HeadlineSizes) -> Result<f64, Error> {
    let clients = cluster.clients();
    let mut times = Vec::new();
    let failed = |error: &dyn std::fmt::Display| Error::Failed(format!("the watch failed: {error}"));
    let mut watch = clients[1].watch(WatchOptions { prefix: Some("news/".to_owned()), ..WatchOptions::default() });
    watch.step().await.map_err(|error| failed(&error))?;
    for n in 0..sizes.samples {
        let write = [documents::put("news/last", json!({ "n": n }))];
        let start = Instant::now();
        let event = async { timeout(TIMEOUT, watch.next()).await.map(|event| event.map(|_| start.elapsed())) };
        let (written, took) = tokio::join!(send(&clients[0], &write), event);
        written?;
        times.push(took.map_err(|error| failed(&error))?.map_err(|error| failed(&error))?);
    }
    Ok(percentile_ms(&times, 50))
}

/// In percent. Leaves the documents in the cluster.
pub async fn saved_by_compression(cluster: &Driver, sizes: HeadlineSizes) -> Result<f64, Error> {
    let client = cluster.node(0)?.client;
    let read = async |size: &str| metric(&client, &format!("folkmoot_net_compression_{size}_bytes_total")).await;
    let before = [read("raw").await?, read("wire").await?];
    fill(cluster, sizes).await?;
    Ok(100.0 * (1.0 - (read("wire").await? - before[1]) / (read("raw").await? - before[0])))
}

pub async fn checkpoints(cluster: &Driver, sizes: HeadlineSizes) -> Result<f64, Error> {
    let client = cluster.node(0)?.client;
    let request = NewCheckpoint::default();
    client.checkpoints().create(&request).await?;
    settle();
    let mut rates = Vec::new();
    for round in 0..sizes.rounds {
        let start = Instant::now();
        let mut count = 0;
        while start.elapsed() < sizes.length {
            send(&client, &[documents::put("news/last", json!({ "checkpoint": format!("{round}.{count}") }))]).await?;
            client.checkpoints().create(&request).await?;
            count += 1;
        }
        rates.push(f64::from(count) / start.elapsed().as_secs_f64());
    }
    Ok(median(rates))
}

/// The conflicts that are detected, and those that are resolved, in each second. Also the longest hold of a replica's
/// lock from the heal until all conflicts are listed, in ms.
pub async fn conflicts(cluster: &Driver, sizes: HeadlineSizes, ids: Ids) -> Result<[f64; 3], Error> {
    let client = cluster.node(0)?.client;
    let schema = json!({ "fields": { "owner": { "type": "contested", "resolver": "manual" } } });
    client.call::<Value>(Method::PUT, "/v1/schemas/disputed", &schema).await?;
    let write = |side: usize, n| documents::put(&format!("disputed/{}", id_of(ids, n)), json!({ "owner": side }));
    let (start, before) = diverge(cluster, sizes, write).await?;
    let found = open_conflicts(&client).await?;
    let detected = start.elapsed();
    let holds = before.iter().zip(scrape_all(cluster).await?).map(|(before, after)| longest_hold_s(before, &after));
    let hold_s = holds.collect::<Option<Vec<f64>>>().map(|holds| holds.into_iter().fold(0.0, f64::max));
    let hold_s = hold_s.ok_or_else(|| Error::Failed("a node does not report the holds of its lock".to_owned()))?;
    let start = Instant::now();
    let resolution = Resolution { value: Some(json!(2)), ..Resolution::default() };
    let resolve = |id| client.conflicts().resolve(id, &resolution, false);
    let open = stream::iter(found.iter().map(String::as_str));
    open.map(resolve).buffer_unordered(RESOLVERS).try_for_each(|_| std::future::ready(Ok(()))).await?;
    cluster.wait_equal(TIMEOUT).await?;
    let resolved = start.elapsed();
    let left = open_conflicts(&cluster.node(2)?.client).await?.len();
    if (found.len(), left) != (sizes.contested, 0) {
        return Err(Error::Oracle(format!(
            "{} of {} conflicts were found, and {left} stay",
            found.len(),
            sizes.contested
        )));
    }
    let [detected, resolved] = [detected, resolved].map(|took| sizes.contested as f64 / took.as_secs_f64());
    Ok([detected, resolved, 1e3 * hold_s])
}

fn id_of(ids: Ids, n: usize) -> String {
    if ids == Ids::Random { ids.of(n as u64) } else { n.to_string() }
}

async fn scrape_all(cluster: &Driver) -> Result<Vec<Scrape>, Error> {
    futures::future::try_join_all(cluster.clients().iter().map(scrape)).await
}

/// The longest hold of a node's lock between two scrapes. The node reports only its longest hold since its start. If
/// that was an earlier one, the result is the upper bound from the histogram.
fn longest_hold_s(before: &Scrape, after: &Scrape) -> Option<f64> {
    let [before, buckets] =
        [before, after].map(|page| page.sums("folkmoot_replica_lock_seconds_bucket", &BTreeMap::new(), Some("le")));
    let new = |bound: &str| Some(buckets.get(bound)? - before.get(bound)?);
    let all = new("+Inf")?;
    let bounds = buckets.keys().filter(|bound| new(bound) == Some(all)).filter_map(|bound| bound.parse::<f64>().ok());
    Some(bounds.fold(after.sum("folkmoot_replica_lock_longest_seconds", [])?, f64::min))
}

async fn open_conflicts(client: &Client) -> Result<Vec<String>, Error> {
    let mut ids = Vec::new();
    let mut next = Some(String::new());
    while let Some(after) = next {
        let after = if after.is_empty() { "check=true".to_owned() } else { format!("after={after}") };
        let page: ConflictPage = client.read(&format!("/v1/conflicts?status=open&limit=1000&{after}")).await?;
        ids.extend(page.items.into_iter().map(|conflict| conflict.id.to_string()));
        next = page.next;
    }
    Ok(ids)
}

/// The documents that merge in each second.
pub async fn merges(cluster: &Driver, sizes: HeadlineSizes, ids: Ids) -> Result<f64, Error> {
    let incr = |side: usize| Write::Upsert(vec![Edit::Incr { field: "n".to_owned(), by: side as i64 + 1 }]);
    let write = |side: usize, n: usize| (address(&format!("counted/{}", id_of(ids, n))), incr(side));
    let took = diverge(cluster, sizes, write).await?.0.elapsed();
    let counters = documents::read(&cluster.node(0)?.client, "counted").await?;
    match counters.values().filter(|fields| fields["n"] == 3).count() {
        right if right == sizes.contested => Ok(right as f64 / took.as_secs_f64()),
        right => Err(Error::Oracle(format!("only {right} of {} counters have the right sum", sizes.contested))),
    }
}

/// Writes on both sides of a partition, and heals it. Returns when the nodes are equal, with the time of the heal,
/// and the metrics of the nodes just before it.
async fn diverge(
    cluster: &Driver,
    sizes: HeadlineSizes,
    write: impl Fn(usize, usize) -> (Address, Write),
) -> Result<(Instant, Vec<Scrape>), Error> {
    cluster.wait_equal(TIMEOUT).await?;
    cluster.apply(&Fault::partition(&[vec![0], vec![1, 2]])).await?;
    for side in 0..2 {
        send(&cluster.node(side)?.client, &Vec::from_iter((0..sizes.contested).map(|n| write(side, n)))).await?;
    }
    let before = scrape_all(cluster).await?;
    let start = Instant::now();
    cluster.apply(&Fault::Heal).await?;
    cluster.wait_equal(TIMEOUT).await?;
    Ok((start, before))
}

pub async fn fill(cluster: &Driver, sizes: HeadlineSizes) -> Result<(), Error> {
    let client = cluster.node(0)?.client;
    for first in (0..sizes.documents).step_by(BATCH_LEN) {
        let batch = (first..sizes.documents.min(first + BATCH_LEN)).map(|n| machine("machines", n));
        send(&client, &Vec::from_iter(batch)).await?;
    }
    cluster.wait_equal(TIMEOUT).await.map(drop)
}

pub async fn send(client: &Client, writes: &[(Address, Write)]) -> Result<(), Error> {
    for batch in writes.chunks(BATCH_LEN) {
        documents::send(client, batch, "local").await?;
    }
    Ok(())
}

/// A document of 20 fields. Its ids, addresses and times are random, because those do not compress.
pub fn machine(collection: &str, n: usize) -> (Address, Write) {
    let id = || format!("{:032x}", rand::random::<u128>());
    let [a, b] = rand::random::<[u8; 2]>();
    let time = || 1_800_000_000_000 + u64::from(rand::random::<u32>());
    let fields = json!({
        "name": format!("vm-{n}"), "uuid": id(), "disk": id(), "power_state": "running", "cpus": 1 << (n % 5),
        "memory_mb": 512 << (n % 7), "disk_gb": 10 * (1 + n % 9), "host": format!("host-{}", n % 500),
        "zone": format!("eu-{}", n % 3), "image": format!("debian-{}", 11 + n % 3), "address": format!("10.0.{a}.{b}"),
        "mac": format!("52:54:00:00:{a:02x}:{b:02x}"), "owner": format!("team-{}", n % 40), "project": n % 200,
        "created": time(), "started": time(), "restarts": n % 4, "spot": n.is_multiple_of(3), "arch": "x86_64",
        "network": "default",
    });
    documents::put(&format!("{collection}/vm-{n}"), fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_hold_counts_only_if_it_came_between_the_scrapes() {
        let page = |counts: [u32; 3], longest_s: f64| {
            let bucket = |(le, n): (&str, u32)| format!("folkmoot_replica_lock_seconds_bucket{{le=\"{le}\"}} {n}\n");
            let buckets = String::from_iter(["0.004", "0.025", "+Inf"].into_iter().zip(counts).map(bucket));
            Scrape(format!("{buckets}folkmoot_replica_lock_longest_seconds {longest_s}\n"))
        };
        let before = page([5, 6, 6], 0.02);
        assert_eq!(longest_hold_s(&before, &page([9, 10, 10], 0.02)), Some(0.004));
        assert_eq!(longest_hold_s(&before, &page([9, 10, 11], 0.4)), Some(0.4));
    }
}
