//! Loses all hosts during writes, and restores the cluster from what they have shipped.

use std::time::{Duration, Instant};

use folkmoot_lab::documents;
use folkmoot_lab::driver::Fault;
use folkmoot_lab::processes::until;
use folkmoot_terminal::exit::Error;
use serde_json::{Value, json};

use super::cluster::{fill, send};
use super::command::{HeadlineSizes, start};
use crate::run::Run;

const SHIPPING_TIMEOUT: Duration = Duration::from_secs(120);

/// The longest time without service, and the greatest age of a lost write, in seconds.
pub async fn worst(run: &Run, sizes: HeadlineSizes) -> Result<[f64; 2], Error> {
    let mut worst = [Duration::ZERO; 2];
    for round in 0..sizes.rounds {
        let [outage, lost] = lose_all_hosts(run, sizes, round).await?;
        worst = [worst[0].max(outage), worst[1].max(lost)];
    }
    Ok(worst.map(|time| time.as_secs_f64()))
}

async fn lose_all_hosts(run: &Run, sizes: HeadlineSizes, round: u32) -> Result<[Duration; 2], Error> {
    let backups = run.dir().join(format!("backups-{round}"));
    let cluster = start(run, &format!("lost-{round}"), 3, &[format!("--checkpoint-to={}", backups.display())]).await?;
    let client = cluster.node(0)?.client;
    let has_checkpoint = async || {
        let view: Value = client.read("/v1/cluster").await?;
        Ok(view["checkpoints"]["last"].is_object().then_some(()))
    };
    until("the first checkpoint", SHIPPING_TIMEOUT, has_checkpoint).await?;
    let filled_from = Instant::now();
    fill(&cluster, sizes).await?;
    // The loss depends on the time since the last shipment, so the moment is random.
    let end = Instant::now() + sizes.length.mul_f64(rand::random_range(0.5..1.0));
    let mut acknowledged = Vec::new();
    while Instant::now() < end {
        send(&client, &[documents::put("writes/last", json!({ "count": acknowledged.len() + 1 }))]).await?;
        acknowledged.push(Instant::now());
    }
    let lost_at = Instant::now();
    for node in 0..3 {
        cluster.apply(&Fault::Kill(node)).await?;
    }

    let restored = start(run, &format!("restored-{round}"), 1, &[format!("--restore={}", backups.display())]).await?;
    let client = restored.node(0)?.client;
    send(&client, &[documents::put("writes/first", json!({}))]).await?;
    let outage = lost_at.elapsed();
    let kept = documents::read(&client, "writes").await?.get("last").and_then(|fields| fields["count"].as_u64());
    restored.stop().await?;
    let first_lost = match kept {
        Some(kept) => acknowledged.get(kept as usize),
        // Some of the documents may be lost, too.
        None => Some(&filled_from),
    };
    Ok([outage, first_lost.map_or(Duration::ZERO, |at| lost_at - *at)])
}
