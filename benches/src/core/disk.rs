//! Measures real disks: durable writes to a node, and the start of a node with a million cells.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::Durability;
use folkmoot_core::document::{Edit, Write};
use folkmoot_core::engine::disk::persist::{DiskWrite, Flush};
use folkmoot_core::engine::{Awaited, Input, Limits, Output, Replica, Ticket};
use folkmoot_lab::documents::address;
use folkmoot_lab::processes::spawn_all;
use folkmoot_node::store::{Log, StoreKind};
use folkmoot_node::{DocumentWrite, Missing, Node, WriteBody, store};
use folkmoot_terminal::exit::Error;

use super::fixture;
use super::harness::Harness;
use crate::measurement::Target;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const KINDS: [StoreKind; 2] = [StoreKind::Sled, StoreKind::Redb];
/// With 20 cells each, these documents have a million cells.
const DOCUMENTS: usize = 50_000;
const WRITING: Duration = Duration::from_secs(3);

pub fn measure(harness: &mut impl Harness) {
    let Ok(runtime) = tokio::runtime::Builder::new_multi_thread().enable_all().build() else { return };
    runtime.block_on(on_disks(harness)).unwrap_or_else(|error| panic!("the measurement of disks failed: {error}"));
}

async fn on_disks(harness: &mut impl Harness) -> Result<()> {
    for kind in KINDS {
        for (writers, target) in [(1, Target::None), (8, Target::None), (64, Target::AtLeast(20_000.0))] {
            let name = format!("durable writes in process, {kind}, {writers} at once");
            harness.value(name, target, "/s", durable_writes(kind, writers).await?);
        }
    }
    for kind in KINDS {
        for (with_log, what) in [(false, ""), (true, " and a full log file")] {
            let dir = tempfile::tempdir()?;
            fill(dir.path(), kind, DOCUMENTS, with_log)?;
            let name = format!("start a node on 1 M cells{what}, {kind}");
            harness.value(name, Target::AtMost(1.0), "s", restart(dir.path(), kind, DOCUMENTS).await?);
        }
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
        let write = DocumentWrite { missing: Missing::Create, ..DocumentWrite::new(address, body) };
        node.write(vec![write], Durability::Local).await.map_err(|error| Error::Failed(error.to_string()))?;
    }
    Ok(count)
}

/// Stores documents of 20 cells. With `with_log`, also fills the log, as if the node had crashed just before a flush.
pub fn fill(dir: &Path, kind: StoreKind, documents: usize, with_log: bool) -> Result<()> {
    let (mut store, mut log) = (store::open(dir, kind, None)?, Log::open(dir, None)?);
    let mut replica = fixture::replica(1, fixture::state(documents, 20));
    replica.flush_store(fixture::now());
    while let Some((ticket, flush)) = append_until_flush(&mut replica, &mut log)? {
        store.flush(flush.borrowed_rows(), &mut |_| {})?;
        replica.handle(Input::Persisted { ticket }, fixture::now());
    }
    if with_log { fill_log(&mut replica, &mut log) } else { Ok(()) }
}

/// Writes until the replica asks for a flush.
fn fill_log(replica: &mut Replica, log: &mut Log) -> Result<()> {
    // Each round adds more than 6,400 bytes to the log.
    for round in 0..Limits::default().flush_bytes / 6_400 {
        let edit = Edit::Set { field: "text".into(), value: format!("{round:0100}").into() };
        let write = |n| (address(&fixture::document((round * 64 + n) % 10_000)), Write::Upsert(vec![edit.clone()]));
        replica.write(&(0..64).map(write).collect::<Vec<_>>(), Awaited::Here, fixture::now())?;
        if append_until_flush(replica, log)?.is_some() {
            return Ok(());
        }
    }
    Err("the replica never asked for a flush".into())
}

/// Appends the replica's commits to the log. Stops at the first flush, and returns it.
fn append_until_flush(replica: &mut Replica, log: &mut Log) -> Result<Option<(Ticket, Arc<Flush>)>> {
    loop {
        let asked = replica.drain().find(|output| matches!(output, Output::Persist { .. }));
        let Some(Output::Persist { ticket, write }) = asked else { return Ok(None) };
        match write {
            DiskWrite::Append(append) => log.append(&append)?,
            DiskWrite::Flush(flush) => return Ok(Some((ticket, flush))),
        }
        replica.handle(Input::Persisted { ticket }, fixture::now());
    }
}

/// Returns the startup time of a node, in seconds.
pub async fn restart(dir: &Path, kind: StoreKind, documents: usize) -> Result<f64> {
    let begin = Instant::now();
    let node = Node::builder().name("bench").data_dir(dir).store(kind).start().await?;
    let seconds = begin.elapsed().as_secs_f64();
    assert!(
        node.read(&address(&fixture::document(documents - 1))).is_ok_and(|read| read.document.is_some()),
        "the last document is there"
    );
    node.shutdown().await;
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fixture_leaves_a_full_log_file() {
        let dir = tempfile::tempdir().unwrap();
        fill(dir.path(), StoreKind::Redb, 10, true).unwrap();
        let log = Log::open(dir.path(), None).unwrap();
        let newest = *log.dir().files().unwrap().last().unwrap();
        assert!(log.dir().read(newest).unwrap().len() >= Limits::default().flush_bytes);
    }
}
