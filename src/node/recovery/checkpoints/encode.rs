//! Compresses a snapshot on several threads.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::thread;

use folkmoot_core::engine::checkpoint::{Blocks, FileWriter, Snapshot};
use parking_lot::Mutex;

/// Four threads compress about 2 GB per second. More would only wait for the disk, and take cores from requests.
const THREADS_MAX: usize = 4;

/// Returns the bytes of the file. They are the same for any number of threads.
pub(super) fn encode(snapshot: Snapshot) -> Vec<u8> {
    encode_on(thread::available_parallelism().map_or(1, NonZero::get).min(THREADS_MAX), snapshot)
}

fn encode_on(threads: usize, snapshot: Snapshot) -> Vec<u8> {
    let (file, parts) = snapshot.into_parts();
    let parts = Mutex::new(parts.enumerate());
    let file = Mutex::new(InOrder { file, next: 0, early: BTreeMap::new() });
    let next_part = || parts.lock().next();
    let work = || {
        while let Some((number, part)) = next_part() {
            let blocks = part.compress();
            file.lock().add(number, blocks);
        }
    };
    thread::scope(|scope| {
        for _ in 1..threads {
            // If the system refuses a thread, the other threads do its work.
            let _ = thread::Builder::new().name("checkpoint".into()).spawn_scoped(scope, work);
        }
        work();
    });
    file.into_inner().file.finish()
}

/// Appends the parts to a file in the order of their numbers.
struct InOrder {
    file: FileWriter,
    next: usize,
    /// The parts that wait for an earlier one. They are never larger than the file.
    early: BTreeMap<usize, Blocks>,
}

impl InOrder {
    fn add(&mut self, number: usize, blocks: Blocks) {
        self.early.insert(number, blocks);
        while let Some(blocks) = self.early.remove(&self.next) {
            self.file.append(&blocks);
            self.next += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use folkmoot_contract::Durability;
    use folkmoot_core::document::Address;
    use folkmoot_core::engine::checkpoint::Checkpoint;
    use serde_json::{Map, json};

    use super::super::capture::capture;
    use super::*;
    use crate::{DocumentWrite, Node, WriteBody};

    #[tokio::test]
    async fn parts_that_finish_in_any_order_give_the_same_file() {
        let node = Node::builder().start().await.unwrap();
        let put = |n: u32| {
            let fields = Map::from_iter([("text".to_owned(), json!(format!("{n:04}").repeat(2_500)))]);
            DocumentWrite::new(Address::parse(&format!("notes/{n}")).unwrap(), WriteBody::Put(fields))
        };
        for first in [0, 50, 100, 150] {
            node.write((first..first + 50).map(put).collect(), Durability::Local).await.unwrap();
        }
        let snapshot = capture(&node, None, Duration::ZERO).await.unwrap();
        let expected = snapshot.to_bytes();
        assert_eq!(Checkpoint::load(&[&expected]).unwrap().into_contents().documents("notes/").count(), 200);

        let (file, parts) = snapshot.clone().into_parts();
        let (mut file, parts) = (InOrder { file, next: 0, early: BTreeMap::new() }, parts.collect::<Vec<_>>());
        assert!(parts.len() > 3);
        parts.into_iter().enumerate().rev().for_each(|(number, part)| file.add(number, part.compress()));
        assert!(file.file.finish() == expected);
        assert!(encode_on(3, snapshot) == expected);
    }
}
