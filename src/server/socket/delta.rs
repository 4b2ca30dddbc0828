//! Sends a large document as its difference from the version that the client has.
//!
//! The node keeps no copy of that version. It cuts the JSON text into chunks whose borders depend only on the content
//! (Xia et al., "FastCDC", 2020), and keeps their hashes. So an edit changes few chunks, also inside a long string.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use fastcdc::v2020::{FastCDC, Normalization};
use folkmoot_contract::{Delta, DeltaPart, EVENT_BYTES_MAX, SubscriptionEvent};
use lru::LruCache;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::changes::PreparedEvent;

/// A smaller document has too few chunks to gain anything.
const TEXT_BYTES_MIN: usize = 1 << 10;
/// Escapes can double the size of a text. The rest of the event is for `forget`: at most 4,096 names of 1.2 KiB.
const TEXT_BYTES_MAX: usize = EVENT_BYTES_MAX / 4;
/// The total size of the texts that a client keeps for one subscription.
const CLIENT_BYTES_MAX: usize = 64 << 20;
/// The memory for the hashes of all subscriptions. With 16 bytes for a chunk of 256, it covers about 1 GiB of texts.
const NODE_BYTES_MAX: usize = 64 << 20;
/// The memory of a [`Base`] and its place in the cache, without its name and its chunks.
const BASE_BYTES: usize = 128;

/// The memory that all subscriptions share.
#[derive(Debug, Clone)]
pub(super) struct DeltaPool {
    free: Arc<Semaphore>,
    /// Counts the versions that were forgotten because of a limit.
    pub evictions: Arc<AtomicU64>,
}

impl Default for DeltaPool {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(NODE_BYTES_MAX)), evictions: Arc::default() }
    }
}

/// The versions that the client of one subscription has.
pub(super) struct Deltas {
    pool: DeltaPool,
    /// Its key is secret, so a writer cannot make two chunks collide.
    hasher: RandomState,
    bases: LruCache<String, Base>,
    client_bytes: usize,
    /// The version in the last event. The subscription can still drop that event.
    unsent: Option<(String, Base)>,
    /// The documents whose texts the client may still have, although they are not in `bases`.
    forgotten: BTreeSet<String>,
}

struct Base {
    len: usize,
    chunks: Box<[Chunk]>,
    _memory: OwnedSemaphorePermit,
}

struct Chunk {
    hash: u64,
    start: u32,
    end: u32,
}

impl Deltas {
    pub fn new(pool: DeltaPool) -> Self {
        let hasher = RandomState::new();
        let bases = LruCache::unbounded();
        Self { pool, hasher, bases, client_bytes: 0, unsent: None, forgotten: BTreeSet::new() }
    }

    /// Moves a large document out of the event, and into the delta. Call [`Deltas::on_sent`] if you send the event.
    pub fn encode(&mut self, PreparedEvent { event, document }: &mut PreparedEvent) -> Option<Box<Delta>> {
        self.unsent = None;
        let mut parts = Vec::new();
        match event {
            SubscriptionEvent::Enter(put) | SubscriptionEvent::Update(put) | SubscriptionEvent::Put(put) => {
                // The text has no ETag, which differs in each version and would spoil a chunk each time.
                let text = document.as_deref().map_or("", String::as_str);
                parts = self.parts(format!("{}/{}", put.collection, put.document.id), text);
                document.take_if(|_| !parts.is_empty());
            }
            SubscriptionEvent::Leave(left) => _ = self.forget(&format!("{}/{}", left.collection, left.id)),
            SubscriptionEvent::Delete(deleted) => _ = self.forget(&format!("{}/{}", deleted.collection, deleted.id)),
            _ => {}
        }
        let kept = self.unsent.as_ref().map(|(name, _)| name);
        let forget: Vec<String> = self.forgotten.iter().filter(|name| Some(*name) != kept).cloned().collect();
        (!parts.is_empty() || !forget.is_empty()).then(|| Box::new(Delta { parts, forget }))
    }

    pub fn on_sent(&mut self) {
        self.forgotten.clear();
        if let Some((name, base)) = self.unsent.take() {
            self.client_bytes += base.len;
            self.bases.put(name, base);
        }
    }

    /// Returns no parts if the event must carry the whole document.
    fn parts(&mut self, name: String, text: &str) -> Vec<DeltaPart> {
        let old = self.forget(&name).unwrap_or_default();
        if !(TEXT_BYTES_MIN..=TEXT_BYTES_MAX).contains(&text.len()) {
            return Vec::new();
        }
        let chunks = self.chunks(text);
        let Some(_memory) = self.make_room(text.len(), BASE_BYTES + name.len() + size_of_val(&*chunks)) else {
            return Vec::new();
        };
        let parts = difference(&old, &chunks, text);
        self.unsent = Some((name, Base { len: text.len(), chunks, _memory }));
        parts
    }

    fn chunks(&self, text: &str) -> Box<[Chunk]> {
        // These are the smallest sizes that the library accepts.
        let cuts = FastCDC::with_level(text.as_bytes(), 64, 256, 1_024, Normalization::Level2);
        let chunks = cuts.map(|cut| {
            let [start, end] = [cut.offset, cut.offset + cut.length].map(|at| text.floor_char_boundary(at));
            Chunk { hash: self.hasher.hash_one(&text[start..end]), start: start as u32, end: end as u32 }
        });
        chunks.collect()
    }

    /// Forgets the documents that have not changed for the longest time, until a new version fits.
    fn make_room(&mut self, client_bytes: usize, node_bytes: usize) -> Option<OwnedSemaphorePermit> {
        loop {
            if self.client_bytes + client_bytes <= CLIENT_BYTES_MAX
                && let Ok(memory) = self.pool.free.clone().try_acquire_many_owned(node_bytes as u32)
            {
                return Some(memory);
            }
            self.pool.evictions.fetch_add(1, Ordering::Relaxed);
            let oldest = self.bases.peek_lru()?.0.clone();
            self.forget(&oldest);
        }
    }

    fn forget(&mut self, name: &str) -> Option<Box<[Chunk]>> {
        let base = self.bases.pop(name)?;
        self.client_bytes -= base.len;
        self.forgotten.insert(name.to_owned());
        Some(base.chunks)
    }
}

fn difference(old: &[Chunk], new: &[Chunk], text: &str) -> Vec<DeltaPart> {
    let first: HashMap<u64, usize> = old.iter().enumerate().rev().map(|(index, chunk)| (chunk.hash, index)).collect();
    let mut parts = Vec::new();
    let mut next = 0;
    for chunk in new {
        // Among equal chunks, prefer the one that continues the last copy.
        let continues = old.get(next).is_some_and(|old| old.hash == chunk.hash);
        let found = if continues { Some(next) } else { first.get(&chunk.hash).copied() };
        next = found.map_or(next, |index| index + 1);
        let content = &text[chunk.start as usize..chunk.end as usize];
        match (found.map(|index| &old[index]), parts.last_mut()) {
            (Some(old), Some(DeltaPart::Copy(_, end))) if *end == old.start => *end = old.end,
            (Some(old), _) => parts.push(DeltaPart::Copy(old.start, old.end)),
            (None, Some(DeltaPart::Insert(inserted))) => inserted.push_str(content),
            (None, _) => parts.push(DeltaPart::Insert(content.to_owned())),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use folkmoot_contract::{Document, DocumentPut};
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::http::wire;

    #[test]
    fn the_client_rebuilds_each_version_although_events_are_dropped_and_memory_is_short() {
        const MEMORY: usize = 1_500;
        let pool = DeltaPool { free: Arc::new(Semaphore::new(MEMORY)), ..DeltaPool::default() };
        let mut deltas = Deltas::new(pool.clone());
        let mut rng = StdRng::seed_from_u64(1);
        let mut values = [const { String::new() }; 4];
        let mut texts = HashMap::<String, String>::new();
        let mut copies = 0;
        for _ in 0..600 {
            let id = rng.random_range(0..values.len());
            let value = &mut values[id];
            if rng.random_ratio(1, 30) {
                value.clear();
            }
            let added: String = (0..200).map(|_| ['a', '"', 'ü', '𝄞'][rng.random_range(0..4)]).collect();
            value.insert_str(value.floor_char_boundary(rng.random_range(0..=value.len())), &added);
            let fields = [("text".to_owned(), value.as_str().into())].into_iter().collect();
            let document = Document { id: id.to_string(), fields, ..Document::default() };
            let name = format!("c/{id}");
            let wanted = wire::text(&document);
            let put = DocumentPut { collection: "c".to_owned(), document, at: None, position: String::new() };
            let delta = deltas.encode(&mut SubscriptionEvent::Put(put).into()).unwrap_or_default();
            if rng.random_ratio(1, 5) {
                continue;
            }
            deltas.on_sent();
            if !delta.parts.is_empty() {
                assert_eq!(delta.apply(texts.get(&name).map_or("", String::as_str)).as_ref(), Some(&wanted));
                texts.insert(name, wanted);
            }
            texts.retain(|name, _| !delta.forget.contains(name));
            assert_eq!(texts.values().map(String::len).sum::<usize>(), deltas.client_bytes);
            copies += delta.parts.iter().filter(|part| matches!(part, DeltaPart::Copy(..))).count();
        }
        assert!(copies > 0 && pool.evictions.load(Ordering::Relaxed) > 0);
        drop(deltas);
        assert_eq!(pool.free.available_permits(), MEMORY);
    }
}
