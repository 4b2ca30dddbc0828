//! Measures votes, task claims and partitions. These measurements have no equivalent in etcd.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use folkmoot_client::Client;
use folkmoot_lab::documents::{put, send};
use folkmoot_lab::driver::{Driver, Fault};
use folkmoot_lab::processes::wait_for_voters;
use folkmoot_terminal::exit::Error;
use futures::future::try_join_all;
use reqwest::Method;
use serde_json::{Value, json};

use super::CLIENTS;
use crate::measurement::Measurement;

/// The time limit of one measurement.
const LIMIT: Duration = Duration::from_secs(30);

/// Measures one round.
pub async fn measure(cluster: &Driver, round: u64, length: Duration) -> Result<Vec<Measurement>, Error> {
    let mut figures = voted(cluster, round).await?;
    for workers in [1, CLIENTS] {
        figures.push(claimed(cluster, round, workers, length).await?);
    }
    for (name, silent) in [("all connections cut", false), ("all other nodes silent", true)] {
        let took = time_to_no_quorum(cluster, silent).await?;
        figures.push(Measurement::once(format!("{name} → no_quorum"), took.as_secs_f64() * 1e3, "ms"));
    }
    Ok(figures)
}

/// Voters resolve the conflicts of this collection.
const VOTED: &str = "bench-votes";
/// The number of conflicts that each cut creates. It is small because the voters resolve all of them at the same time.
const CONFLICTS: u64 = 8;
/// The pause between two reads of the documents.
const LOOK: Duration = Duration::from_millis(1);

pub async fn declare_votes(cluster: &Driver) -> Result<(), Error> {
    let schema = json!({ "fields": { "f": { "type": "contested", "resolver": "vote", "fallback": ["max"] } } });
    let path = format!("/v1/schemas/{VOTED}");
    cluster.node(0)?.client.call::<Value>(Method::PUT, &path, &schema).await?;
    cluster.wait_equal(LIMIT).await.map(drop)
}

/// Creates conflicts: cuts the first node off, and writes the same documents on both sides. Then reconnects the node,
/// and measures how long the voters take to resolve the conflicts.
async fn voted(cluster: &Driver, round: u64) -> Result<Vec<Measurement>, Error> {
    let clients = cluster.clients();
    let paths: Vec<String> = (0..CONFLICTS).map(|n| format!("/v1/docs/{VOTED}/{round}-{n}")).collect();
    let write = async |client: &Client, method: Method, value: u64| {
        for path in &paths {
            client.call::<Value>(method.clone(), path, &json!({ "f": value })).await?;
        }
        Ok::<(), Error>(())
    };
    write(&clients[0], Method::PUT, 0).await?;
    cluster.wait_equal(LIMIT).await?;
    let others: Vec<usize> = (1..clients.len()).collect();
    cluster.apply(&Fault::partition(&[vec![0], others])).await?;
    write(&clients[0], Method::PATCH, 4).await?;
    write(&clients[1], Method::PATCH, 9).await?;
    let healed = Instant::now();
    cluster.apply(&Fault::Heal).await?;
    let (after_seen, after_heal) = watch(&clients[0], paths, healed).await?;
    cluster.wait_equal(LIMIT).await?;
    let seen = Measurement::times("vote: both values seen → outcome", &after_seen);
    let heal = Measurement::times("vote: heal → outcome", &after_heal);
    Ok(if after_seen.is_empty() { vec![heal] } else { vec![seen, heal] })
}

/// Waits until every document shows the result of the vote and has no siblings. Returns two lists of waiting times. In
/// the first list, a time starts when the node first shows both values. In the second list, it starts at `healed`.
async fn watch(client: &Client, paths: Vec<String>, healed: Instant) -> Result<(Vec<Duration>, Vec<Duration>), Error> {
    let (mut after_seen, mut after_heal) = (Vec::new(), Vec::new());
    let mut waiting: BTreeMap<String, Option<Instant>> = paths.into_iter().map(|path| (path, None)).collect();
    while !waiting.is_empty() {
        if healed.elapsed() > LIMIT {
            return Err(Error::Failed(format!("the voters did not resolve {} conflicts in time", waiting.len())));
        }
        for (path, mut seen) in std::mem::take(&mut waiting) {
            let document: Value = client.read(&path).await?;
            let has_siblings = !document["siblings"]["f"].is_null();
            if !has_siblings && document["fields"]["f"] == 9 {
                after_heal.push(healed.elapsed());
                // This time is unknown if the conflict began and ended between two reads.
                after_seen.extend(seen.map(|seen| seen.elapsed()));
                continue;
            }
            if has_siblings {
                seen.get_or_insert_with(Instant::now);
            }
            waiting.insert(path, seen);
        }
        tokio::time::sleep(LOOK).await;
    }
    Ok((after_seen, after_heal))
}

/// The number of tasks that one transaction creates.
const BATCH_LEN: usize = 500;
/// The number of tasks to create for each second of the measurement. The workers complete fewer tasks per second, so
/// the queue is never empty.
const TASKS_PER_S: u64 = 2_000;

/// The rate at which workers claim and complete the tasks of one queue. The workers are spread over the nodes.
async fn claimed(cluster: &Driver, round: u64, workers: u64, length: Duration) -> Result<Measurement, Error> {
    let (clients, queue) = (cluster.clients(), format!("bench-{workers}-{round}"));
    let task = |n: u64| put(&format!("tasks/{queue}-{n:06}"), json!({ "queue": queue }));
    let tasks: Vec<_> = (0..length.as_secs().max(1) * TASKS_PER_S).map(task).collect();
    for batch in tasks.chunks(BATCH_LEN) {
        send(&clients[0], batch, "local").await?;
    }
    cluster.wait_equal(LIMIT).await?;
    let start = Instant::now();
    let work = (0..workers).zip(clients.iter().cycle()).map(|(n, client)| work(client, &queue, n, start + length));
    let done = try_join_all(work).await?.into_iter().sum();
    Ok(Measurement::rate(format!("tasks claimed and completed, {workers} at once"), done, start.elapsed()))
}

async fn work(client: &Client, queue: &str, worker: u64, until: Instant) -> Result<u64, Error> {
    let mut done = 0;
    while Instant::now() < until {
        let ask = json!({ "worker": format!("w{worker}"), "lease_ms": 60_000 });
        let claim: Value = client.call(Method::POST, &format!("/v1/queues/{queue}/claim"), &ask).await?;
        let Some(id) = claim["task"]["id"].as_str() else {
            return Err(Error::Failed(format!("queue {queue} ran empty before the time was over")));
        };
        client.post(&format!("/v1/tasks/{id}/complete"), json!({ "token": claim["token"] })).await?;
        done += 1;
    }
    Ok(done)
}

/// Measures the time until the minority side of a partition learns that it has no quorum. If `silent` is false, the
/// connections are cut, and both sides notice the cut. If `silent` is true, the majority's processes are paused, and
/// their connections stay open.
async fn time_to_no_quorum(cluster: &Driver, silent: bool) -> Result<Duration, Error> {
    let nodes = cluster.nodes().len();
    // `few` is the largest possible minority. `many` contains the other nodes.
    let (few, many): (Vec<usize>, Vec<usize>) = (0..nodes).partition(|index| *index < nodes.div_ceil(2) - 1);
    let faults = match silent {
        true => many.into_iter().map(Fault::Pause).collect(),
        false => vec![Fault::partition(&[few, many])],
    };
    let start = Instant::now();
    for fault in &faults {
        cluster.apply(fault).await?;
    }
    let took = refused(&cluster.node(0)?.client, start).await;
    cluster.apply(&Fault::Heal).await?;
    wait_for_voters(&cluster.clients()).await?;
    cluster.wait_equal(LIMIT).await?;
    took
}

/// Requests locks one after the other, until one is refused because there is no quorum.
async fn refused(client: &Client, start: Instant) -> Result<Duration, Error> {
    while start.elapsed() < LIMIT {
        // Each lock has a new name, so nobody holds it.
        let path = format!("/v1/locks/cut-{}", start.elapsed().as_nanos());
        match client.post(&path, json!({ "holder": "bench", "lease_ms": 1_000 })).await {
            Err(error) if error.status() == Some(503) => return Ok(start.elapsed()),
            // Status 504 is expected. It means that the node asked the voters before it noticed the partition.
            Err(error) if error.status() != Some(504) => return Err(error.into()),
            _ => {}
        }
    }
    Err(Error::Failed(format!("no request was refused for lack of a quorum within {} s", LIMIT.as_secs())))
}
