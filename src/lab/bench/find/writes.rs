//! Compares writes to one collection with two indexes and without them. This is the worst case for indexes: each write
//! changes both indexed fields of a random document, and nothing else. The writes use the library, so no HTTP hides the
//! cost.

use std::time::{Duration, Instant};

use futures::future::try_join_all;

use super::Measured;
use super::data::{Machine, document, set_indexes};
use crate::document::Edit;
use crate::lab::bench::figure::{Figure, Target, median};
use crate::node::{DocumentWrite, Durability, Node};

/// The maximum number of writes in one turn.
const TURN_MAX: u64 = 16_000;
/// Durable writers share their syncs. With this many, the disk is not the only limit.
const DURABLE_WRITERS: u64 = 64;

pub async fn measure(node: &Node, durability: Durability, documents: u64, rounds: u64) -> Measured<[Figure; 3]> {
    let (name, writers) = match durability {
        Durability::Memory => (format!("writes in memory, 1 writer, {documents} documents"), 1),
        _ => (format!("durable writes, {DURABLE_WRITERS} writers, {documents} documents"), DURABLE_WRITERS),
    };
    let each = documents.min(TURN_MAX).div_ceil(writers);
    let mut took = [Vec::new(), Vec::new()];
    // The order is with, without, without, with. So if the machine slows down, both sides suffer equally.
    for turn in 0..4 * rounds {
        let is_indexed = matches!(turn % 4, 0 | 3);
        if turn == 0 || turn % 2 == 1 {
            set_indexes(node, is_indexed).await?;
        }
        let start = Instant::now();
        try_join_all((0..writers).map(|_| write(node, durability, documents, each))).await?;
        took[usize::from(is_indexed)].push(start.elapsed().as_secs_f64());
    }
    let [without, with] = took.map(median);
    let rate = |name: String, took: f64| Figure::rate(name, each * writers, Duration::from_secs_f64(took));
    let slower = Figure {
        samples: 2 * rounds,
        ..Figure::once("  time per write, more by", (with / without - 1.0) * 100.0, "%")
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
