//! Compresses and encrypts a snapshot into a checkpoint file, as a stream of pieces. Only a few pieces are in memory at
//! a time.

use std::num::NonZero;
use std::sync::LazyLock;
use std::time::Instant;

use folkmoot_core::engine::checkpoint::{CheckpointSnapshot, SnapshotPart};
use futures::StreamExt;
use futures::stream::BoxStream;

use super::destination::ContentStream;
use crate::data::DataNode;
use crate::runtime::supervisor::run_blocking;
use crate::store::CheckpointKeys;

/// Four threads compress about 2 GB per second. More would only wait for the disk, and take cores from requests.
static THREADS: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get).min(4));

/// The content of the file. The work pauses while the clients of `yields_to` write.
pub(super) fn encode(snapshot: CheckpointSnapshot, yields_to: Option<DataNode>) -> BoxStream<'static, Vec<u8>> {
    let compress = move |part: SnapshotPart| {
        let node = yields_to.clone();
        run_blocking(move || {
            let started = Instant::now();
            let blocks = part.compress();
            // All threads together use half a core.
            node.iter().for_each(|node| {
                node.inner.pressure.throttle_background(started.elapsed() * (2 * *THREADS as u32 - 1))
            });
            blocks
        })
    };
    Box::pin(async_stream::stream! {
        let (mut file, parts) = run_blocking(move || snapshot.into_parts()).await;
        let mut compressed = futures::stream::iter(parts).map(compress).buffered(*THREADS);
        while let Some(blocks) = compressed.next().await {
            file.append(&blocks);
            yield file.take();
        }
        yield file.finish();
    })
}

pub(super) fn encrypt<'a>(keys: &CheckpointKeys, mut content: BoxStream<'a, Vec<u8>>) -> ContentStream<'a> {
    let mut encryptor = keys.encryptor();
    Box::pin(async_stream::stream! {
        while let Some(piece) = content.next().await {
            yield Ok(encryptor.push(piece));
        }
        yield Ok(encryptor.finish(Vec::new()));
    })
}
