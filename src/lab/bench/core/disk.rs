//! Measures real disks: durable writes to a node, and the start of a node with a million cells.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::fixture::{self, Disk, now};
use super::meter::Meter;
use crate::engine::Now;
use crate::engine::disk::persist::{Tree, WriteBatch};
use crate::lab::bench::figure::Target;
use crate::lab::documents::address;
use crate::lab::processes::spawn_all;
use crate::node::{DocumentWrite, Durability, Missing, Node, WriteBody};
use crate::store::{self, StoreKind};
use crate::terminal::exit::Error;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const KINDS: [StoreKind; 2] = [StoreKind::Sled, StoreKind::Redb];
const WRITING: Duration = Duration::from_secs(3);

pub fn measure(meter: &mut Meter) {
    let Ok(runtime) = tokio::runtime::Builder::new_multi_thread().enable_all().build() else { return };
    runtime.block_on(on_disks(meter)).unwrap_or_else(|error| panic!("the measurement of disks failed: {error}"));
}

async fn on_disks(meter: &mut Meter) -> Result<()> {
    for kind in KINDS {
        for (writers, target) in [(1, Target::None), (8, Target::None), (64, Target::AtLeast(20_000.0))] {
            let name = format!("durable writes in process, {kind}, {writers} at once");
            meter.value(name, target, "/s", durable_writes(kind, writers).await?);
        }
    }
    let rows = million_cells();
    for kind in KINDS {
        let name = format!("start a node on 1 M cells, {kind}");
        meter.value(name, Target::AtMost(2.0), "s", restart(kind, &rows).await?);
    }
    Ok(())
}

/// Returns the number of durable writes per second.
async fn durable_writes(kind: StoreKind, writers: usize) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let node = Node::builder().name("bench").data_dir(dir.path()).store(kind).start().await?;
    let begin = Instant::now();
    let write = |writer| write_durably(node.clone(), writer, begin + WRITING);
    let count: u64 = spawn_all((0..writers).map(write)).await?.into_iter().sum();
    let rate = count as f64 / begin.elapsed().as_secs_f64();
    node.shutdown().await;
    Ok(rate)
}

async fn write_durably(node: Node, writer: usize, until: Instant) -> std::result::Result<u64, Error> {
    let mut count = 0;
    while Instant::now() < until {
        count += 1;
        let address = address(&format!("bench/w-{writer}-{}", count % 100));
        let body = WriteBody::Put([("text".to_owned(), format!("{count:0100}").into())].into_iter().collect());
        let write = DocumentWrite { address, body, if_match: None, create_only: false, missing: Missing::Create };
        node.write(vec![write], Durability::Local).await.map_err(|error| Error::Failed(error.to_string()))?;
    }
    Ok(count)
}

/// The rows of a replica that holds a million cells.
fn million_cells() -> Vec<Arc<WriteBatch>> {
    let (mut disk, rows) = Disk::keeping();
    let mut replica = fixture::replica(1, fixture::state(50_000, 20));
    let _ = replica.announce_self(&[], "", now());
    let now = now();
    disk.serve(&mut replica, now);
    // Call `serve` again with a time 10 ms later, when the simulated disk has stored the rows.
    disk.serve(&mut replica, Now { mono_us: now.mono_us + 10_000, ..now });
    rows.try_iter().collect()
}

/// Returns the startup time of a node, in seconds.
async fn restart(kind: StoreKind, rows: &[Arc<WriteBatch>]) -> Result<f64> {
    let dir = tempfile::tempdir()?;
    let mut store = store::open(dir.path(), kind)?;
    for part in rows.iter().flat_map(|rows| rows.writes.chunks(10_000)) {
        store.apply(&WriteBatch { writes: part.to_vec() }, store::Durability::Buffered)?;
    }
    let mut cluster = WriteBatch::default();
    cluster.put(Tree::Meta, b"cluster".as_slice(), fixture::CLUSTER.0);
    store.apply(&cluster, store::Durability::Durable)?;
    drop(store);
    let begin = Instant::now();
    let node = Node::builder().name("bench").data_dir(dir.path()).store(kind).start().await?;
    let seconds = begin.elapsed().as_secs_f64();
    assert!(node.read(&address(&fixture::document(49_999))).document.is_some(), "the last document is there");
    node.shutdown().await;
    Ok(seconds)
}
