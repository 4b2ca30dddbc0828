//! Compares writes to a node with two indexes and to a node without them. This is the worst case for indexes: each
//! write changes both indexed fields of a random document, and nothing else. The writes use the library, because the
//! overhead of HTTP would hide the cost of the indexes.

use std::time::{Duration, Instant};

use folkmoot_contract::Durability;
use folkmoot_core::document::Edit;
use folkmoot_node::{DocumentWrite, Node};
use futures::future::try_join_all;

use super::Measured;
use super::data::{INDEXED, Machine, document, set_indexes};
use crate::measurement::{Measurement, Target, median};

/// The maximum number of writes in one turn.
const TURN_MAX: u64 = 4_000;
/// The speed of a shared machine changes from one second to the next. So the nodes take many short turns.
const PAIRS_PER_ROUND: u64 = 8;
/// Durable writers share their syncs. With this many, the disk is not the only limit.
const DURABLE_WRITERS: u64 = 64;

/// Both nodes must have the same documents. The second node gets the indexes.
pub async fn measure(
    nodes: &[Node; 2],
    durability: Durability,
    documents: u64,
    rounds: u64,
) -> Measured<[Measurement; 3]> {
    set_indexes(&nodes[0], &[]).await?;
    set_indexes(&nodes[1], &INDEXED).await?;
    let (name, writers) = match durability {
        Durability::Memory => (format!("writes in memory, 1 writer, {documents} documents"), 1),
        _ => (format!("durable writes, {DURABLE_WRITERS} writers, {documents} documents"), DURABLE_WRITERS),
    };
    let each = documents.min(TURN_MAX).div_ceil(writers);
    let mut took = [Vec::new(), Vec::new()];
    for turn in 0..2 * PAIRS_PER_ROUND * rounds {
        // Each node goes first in half of the pairs of turns.
        let at = usize::from(matches!(turn % 4, 0 | 3));
        let start = Instant::now();
        try_join_all((0..writers).map(|_| write(&nodes[at], durability, documents, each))).await?;
        took[at].push(start.elapsed().as_secs_f64());
    }
    let ratio = median(took[0].iter().zip(&took[1]).map(|(without, with)| with / without).collect());
    let [without, with] = took.map(median);
    let rate = |name: String, took: f64| Measurement::rate(name, each * writers, Duration::from_secs_f64(took));
    let slower = Measurement {
        samples: PAIRS_PER_ROUND * rounds,
        ..Measurement::once("  time per write, more by", (ratio - 1.0) * 100.0, "%")
    };
    Ok([rate(name, without), rate("  with two indexes".to_owned(), with), slower.with_target(Target::AtMost(20.0))])
}

async fn write(node: &Node, durability: Durability, documents: u64, count: u64) -> Measured<()> {
    for _ in 0..count {
        let Machine { host, memory_mb, .. } = Machine::of(rand::random());
        let set = |field: &str, value| Edit::Set { field: field.to_owned(), value };
        let edits = vec![set("host", host.into()), set("memory_mb", memory_mb.into())];
        node.write(vec![DocumentWrite::edit(document(rand::random::<u64>() % documents), edits)], durability).await?;
    }
    Ok(())
}
