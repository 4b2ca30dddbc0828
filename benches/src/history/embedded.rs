//! Measures reads of the past and checkpoints through the library.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use folkmoot_contract::{CheckpointView, Durability};
use folkmoot_core::document::Address;
use folkmoot_lab::documents::address;
use folkmoot_node::recovery::checkpoints::{Schedule, capture};
use folkmoot_node::{DocumentWrite, Moment, Node, WriteBody};
use serde_json::{Map, json};

use super::Measured;
use super::writes::archive_size;
use crate::measurement::{Measurement, Target};

const COLLECTION: &str = "bench";
/// Each document has this many versions. The reads ask for the one in the middle.
const VERSIONS: u64 = 3;
/// Each version writes three fields, and the existence of the document.
const OPS_PER_VERSION: u64 = 4;
/// The size of a batch, of a page and of an incremental checkpoint, in documents. Also the number of single reads.
const BATCH: u64 = 1_000;

/// The median times to read one document, and all documents, at a past time.
pub async fn past_ms(dir: &Path, documents: u64) -> Measured<[f64; 2]> {
    const ROUNDS: u64 = 3;
    let (node, past, _) = with_history(dir, documents).await?;
    let figures = reads(&node, ROUNDS, documents, ("at a past time", &past, 1)).await;
    node.shutdown().await;
    Ok(figures?.map(|figure| figure.value))
}

pub async fn measure(dir: &Path, rounds: u64, documents: u64) -> Measured<Vec<Measurement>> {
    let (node, past, size) = with_history(dir, documents).await?;
    let mut figures = vec![size];
    let measured = async {
        figures.extend(reads(&node, rounds, documents, ("now", &Moment::Now, VERSIONS - 1)).await?);
        let [one, all] = reads(&node, rounds, documents, ("at a past time", &past, 1)).await?;
        figures.extend([one.with_target(Target::AtMost(1.0)), all.with_target(Target::AtMost(1_000.0))]);
        figures.extend(checkpoints(&node, dir, rounds, documents.min(BATCH)).await?);
        Measured::Ok(figures)
    };
    let figures = measured.await;
    node.shutdown().await;
    figures
}

/// Starts a node that has all versions of the documents. Also returns the time of version 1, and the archive's size.
async fn with_history(dir: &Path, documents: u64) -> Measured<(Node, Moment, Measurement)> {
    let data_dir = dir.join("embedded");
    let start =
        || Node::builder().data_dir(&data_dir).checkpoints(Schedule { every: None, ..Schedule::default() }).start();
    let (node, mut moments) = (start().await?, Vec::new());
    for version in 0..VERSIONS {
        write(&node, documents, version).await?;
        moments.push(Moment::At(node.history().time_of(&Moment::Now).await?));
    }
    // After a restart, all reads of the past come from the files of the archive.
    node.shutdown().await;
    drop(node);
    let size = archive_size("small values", &data_dir, documents * VERSIONS * OPS_PER_VERSION)?;
    Ok((start().await?, moments.swap_remove(1), size))
}

fn document(n: u64) -> Address {
    address(&format!("{COLLECTION}/{n:07}"))
}

/// Writes a new version of the first `documents` documents.
async fn write(node: &Node, documents: u64, version: u64) -> Measured<()> {
    let put = |n: u64| {
        let (host, note) = (format!("host-{}", (n + version) % 500), format!("{:016x}", rand::random::<u64>()));
        let fields = [("version", json!(version)), ("host", json!(host)), ("note", json!(note))];
        DocumentWrite::new(document(n), WriteBody::Put(Map::from_iter(fields.map(|(name, it)| (name.to_owned(), it)))))
    };
    for first in (0..documents).step_by(BATCH as usize) {
        node.write((first..documents.min(first + BATCH)).map(put).collect(), Durability::Local).await?;
    }
    Ok(())
}

/// Reads single documents, and then all. Fails unless each has the expected version.
async fn reads(node: &Node, rounds: u64, documents: u64, state: (&str, &Moment, u64)) -> Measured<[Measurement; 2]> {
    let (when, at, version) = state;
    let (mut one, mut all, mut right) = (Vec::new(), Vec::new(), 0);
    for _ in 0..BATCH {
        let (address, start) = (document(rand::random::<u64>() % documents), Instant::now());
        let (shown, _) = node.history().read(&address, at).await?;
        one.push(start.elapsed());
        right += shown.iter().filter(|shown| shown.view.fields.get("version") == Some(&json!(version))).count();
    }
    for _ in 0..rounds {
        let (mut next, start) = (Some(String::new()), Instant::now());
        while let Some(after) = next {
            let page = node.history().list(COLLECTION, "", Some(&after), BATCH as usize, at).await?;
            right += page.items.iter().filter(|(_, it)| it.view.fields.get("version") == Some(&json!(version))).count();
            next = page.next;
        }
        all.push(start.elapsed());
    }
    if right as u64 != BATCH + rounds * documents {
        return Err(format!("some reads {when} gave wrong answers: please report this bug").into());
    }
    let all = Measurement::times(format!("read all {documents} documents {when}"), &all);
    Ok([Measurement::times(format!("read one document {when}"), &one), all])
}

async fn checkpoints(node: &Node, dir: &Path, rounds: u64, changed: u64) -> Measured<Vec<Measurement>> {
    let (mut samples, mut bytes) = (Vec::new(), 0);
    let raw_bytes = capture(node.data(), None, Duration::ZERO).await?.raw_bytes();
    for round in 0..rounds {
        let (view, full, full_verified) = checkpoint(node, true).await?;
        let raw: Vec<u8> = std::fs::read(&view.file)?.into_iter().cycle().take(raw_bytes).collect();
        let raw = write_and_sync(&dir.join("raw"), &raw)?;
        write(node, changed, VERSIONS + round).await?;
        let (_, incremental, incremental_verified) = checkpoint(node, false).await?;
        samples.push([raw, full, full_verified, incremental, incremental_verified]);
        bytes = view.bytes;
    }
    let times = |n: usize, name: &str| Measurement::times(name, &samples.iter().map(|it| it[n]).collect::<Vec<_>>());
    let (raw, full) = (times(0, "raw write and sync of the uncompressed state"), times(1, "full checkpoint"));
    let ratio = Measurement::once("full checkpoint, compared", full.value / raw.value, "× raw");
    Ok(vec![
        Measurement::once("size of a full checkpoint", bytes as f64 / 1e6, "MB"),
        full,
        raw,
        ratio.with_target(Target::AtMost(1.2)),
        times(2, "full checkpoint, with verification"),
        times(3, &format!("incremental checkpoint of {changed} documents")).with_target(Target::AtMost(10.0)),
        times(4, "incremental checkpoint, with verification"),
    ])
}

/// Lets the node write a checkpoint. Returns it, and its time without and with the verification.
async fn checkpoint(node: &Node, full: bool) -> Measured<(CheckpointView, Duration, Duration)> {
    let start = Instant::now();
    let view = node.checkpoints().create(full, Duration::ZERO).await?;
    let verified = start.elapsed();
    if view.parent.is_none() != full {
        return Err("the node took a full checkpoint instead of an incremental one: run the command again".into());
    }
    Ok((view, node.checkpoints().last_write_time().ok_or("the node did not time its checkpoint")?, verified))
}

fn write_and_sync(path: &Path, bytes: &[u8]) -> Measured<Duration> {
    let start = Instant::now();
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    let took = start.elapsed();
    std::fs::remove_file(path)?;
    Ok(took)
}
