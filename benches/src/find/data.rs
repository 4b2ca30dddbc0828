//! The documents of the benchmark, and their indexes.

use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_core::document::Address;
use folkmoot_core::engine::schemas;
use folkmoot_lab::documents::address;
use folkmoot_node::data::find::{Paging, Query};
use folkmoot_node::{DocumentWrite, Node, WriteBody};
use serde_json::{Map, json};
use xxhash_rust::xxh3::xxh3_64;

use super::Measured;

pub const COLLECTION: &str = "machines";
pub const HOSTS: u64 = 1_000;
pub const INDEXED: [&str; 2] = ["host", "memory_mb"];
const BATCH: u64 = 1_000;

pub struct Machine {
    pub host: String,
    pub memory_mb: u64,
    pub power_state: &'static str,
    pub cpus: u64,
}

impl Machine {
    /// The values look random, and depend only on `n`.
    pub fn of(n: u64) -> Self {
        let hash = xxh3_64(&n.to_le_bytes());
        Self {
            host: format!("host-{}", hash % HOSTS),
            memory_mb: 256 * (1 + (hash >> 16) % 256),
            power_state: ["running", "stopped", "paused"][(hash >> 32) as usize % 3],
            cpus: 1 + (hash >> 48) % 16,
        }
    }
}

pub fn id(n: u64) -> String {
    format!("vm-{n:07}")
}

pub fn document(n: u64) -> Address {
    address(&format!("{COLLECTION}/{}", id(n)))
}

pub async fn load(node: &Node, documents: u64) -> Measured<()> {
    let put = |n: u64| {
        let Machine { host, memory_mb, power_state, cpus } = Machine::of(n);
        let names = ["host", "memory_mb", "power_state", "cpus"].map(str::to_owned);
        let values = [json!(host), json!(memory_mb), json!(power_state), json!(cpus)];
        DocumentWrite::new(document(n), WriteBody::Put(names.into_iter().zip(values).collect()))
    };
    for first in (0..documents).step_by(BATCH as usize) {
        node.write((first..documents.min(first + BATCH)).map(put).collect(), Durability::Local).await?;
    }
    Ok(())
}

/// Gives the collection a schema with these indexes. Waits until searches use them.
pub async fn set_indexes(node: &Node, index: &[&str]) -> Measured<()> {
    let fields = Map::from_iter([(schemas::DEFINITION.to_owned(), json!({ "index": index }))]);
    let write = DocumentWrite::new(address(&format!("{}/{COLLECTION}", schemas::COLLECTION)), WriteBody::Put(fields));
    node.write(vec![write], Durability::Local).await?;
    // The prefix keeps this search short while it has no index.
    let probe = Query { prefix: id(0), ..Query::filter("host == ''") };
    while !index.is_empty() && node.find(COLLECTION, &probe, Paging::default()).await?.explanation.indexes.is_empty() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    Ok(())
}
