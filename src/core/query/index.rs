//! An in-memory secondary index. It maps the value of one field, or of a member inside it, to the documents that have
//! this value. Values are encoded as sortable [`SortKey`]s, and the caller gives each document a small number.
//!
//! The documents with the same key share a *bucket*, in no order. The index stores each document's place in its bucket.
//! So a write costs one lookup among the distinct keys, however many documents there are.

use std::collections::BTreeMap;
use std::hint::black_box;

use smallvec::SmallVec;

use super::{KeyRanges, SortKey};

/// The places of this many documents share one allocation. The numbers of a small collection can be far apart, and then
/// each document needs its own block of 512 bytes.
const BLOCK: usize = 64;
/// The number of shortcuts to buckets. They take 32 KiB, and serve most writes if there are a few thousand keys.
const SHORTCUTS: usize = 8_192;

/// The memory for a key in `by_key` and in its bucket, apart from the bytes of the key.
const KEY_OVERHEAD_BYTES: usize = 56;

/// A secondary index, which finds documents by the value of one field, or of a member inside it.
#[derive(Debug, Default)]
pub struct SecondaryIndex {
    by_key: BTreeMap<SortKey, u32>,
    buckets: Buckets,
    /// The bucket that was last used for each hash of a key. It is only a guess, but much faster than `by_key`. A full
    /// hash table would stop the node each time it grows.
    shortcuts: Vec<u32>,
    /// The numbers of the empty buckets.
    free: Vec<u32>,
    places: Vec<Option<Box<[BucketPosition; BLOCK]>>>,
    key_bytes: usize,
}

/// The buckets of an index by their numbers, where a bucket lists the documents with one key. They are stored in
/// segments of a fixed size, because a single vector would stall the node each time it doubles.
#[derive(Debug, Default)]
struct Buckets(Vec<Vec<Bucket>>);

impl Buckets {
    const SEGMENT: usize = 1_024;

    fn get(&self, number: u32) -> Option<&Bucket> {
        self.0.get(number as usize / Self::SEGMENT)?.get(number as usize % Self::SEGMENT)
    }

    fn documents(&self, number: u32) -> &[u32] {
        self.get(number).map_or(&[], |bucket| &bucket.documents)
    }

    fn at(&mut self, number: u32) -> &mut Bucket {
        &mut self.0[number as usize / Self::SEGMENT][number as usize % Self::SEGMENT]
    }

    /// Adds an empty bucket, and returns its number.
    fn grow(&mut self) -> u32 {
        if self.0.last().is_none_or(|segment| segment.len() == Self::SEGMENT) {
            self.0.push(Vec::new());
        }
        let last = self.0.len() - 1;
        self.0[last].push(Bucket::default());
        (last * Self::SEGMENT + self.0[last].len() - 1) as u32
    }
}

#[derive(Debug, Default)]
struct Bucket {
    key: SortKey,
    documents: SmallVec<[u32; 2]>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct BucketPosition {
    bucket: u32,
    position: u32,
}

const NOWHERE: BucketPosition = BucketPosition { bucket: u32::MAX, position: 0 };

impl SecondaryIndex {
    /// Sets the key of a document. `None` removes the document.
    pub fn set(&mut self, document: u32, key: Option<SortKey>) {
        if self.key_of(document) == key.as_ref() {
            return;
        }
        self.remove(document);
        let Some(key) = key else { return };
        let bucket = self.bucket_for(key);
        let documents = &mut self.buckets.at(bucket).documents;
        let position = documents.len() as u32;
        documents.push(document);
        *self.place_mut(document) = BucketPosition { bucket, position };
    }

    /// Loads the memory that [`SecondaryIndex::set`] needs for these changes into the CPU's cache. In these loops, the
    /// CPU waits for many cache misses at once. Without the loops, it would wait for one miss after another.
    pub fn prefetch<'a>(&self, changes: impl Iterator<Item = &'a (u32, Option<SortKey>)> + Clone) {
        let bucket = |number: u32| self.buckets.documents(number);
        for (document, _) in changes.clone() {
            black_box(self.place(*document));
        }
        for key in changes.clone().filter_map(|(_, key)| key.as_ref()) {
            black_box(self.shortcuts.get(slot_of(key)).and_then(|target| bucket(*target).last().copied()));
        }
        for place in changes.filter_map(|(document, _)| self.place(*document)) {
            let documents = bucket(place.bucket);
            black_box(documents.get(place.position as usize).copied());
            black_box(documents.last().and_then(|moved| self.place(*moved)));
        }
    }

    /// The approximate memory of the index, in bytes.
    pub fn bytes(&self) -> usize {
        self.key_bytes + self.places.len() * BLOCK * (size_of::<BucketPosition>() + size_of::<u32>())
    }

    /// The key under which the document with this number is indexed.
    pub fn key_of(&self, document: u32) -> Option<&SortKey> {
        self.buckets.get(self.place(document)?.bucket).map(|bucket| &bucket.key)
    }

    /// Returns true if [`SecondaryIndex::lookup`] would return the document.
    pub fn may_match(&self, document: u32, ranges: &KeyRanges) -> bool {
        self.key_of(document).is_some_and(|key| ranges.contains(key) || key.is_unread())
    }

    /// The documents with a key in `ranges`, and those with an unread value. `None` if there are more than `most`.
    pub fn lookup(&self, ranges: &KeyRanges, most: usize) -> Option<Vec<u32>> {
        let in_ranges = ranges.iter().flat_map(|range| self.by_key.range::<SortKey, _>(&range.start..&range.end));
        let buckets = in_ranges.map(|(_, bucket)| bucket).chain(self.by_key.get(&SortKey::unread()));
        let mut found = Vec::new();
        for documents in buckets.map(|bucket| self.buckets.documents(*bucket)) {
            if found.len() + documents.len() > most {
                return None;
            }
            found.extend_from_slice(documents);
        }
        Some(found)
    }

    /// The smallest or the largest keys that together have at least `documents` documents. The flag is true if that is
    /// a single key. `None` if the index has fewer documents, or if it has an unread value, whose order is unknown.
    pub fn first_keys(&self, documents: usize, descending: bool) -> Option<(KeyRanges, bool)> {
        if self.by_key.contains_key(&SortKey::unread()) {
            return None;
        }
        let mut groups = self.groups();
        let mut next = || if descending { groups.next_back() } else { groups.next() };
        let (first, found) = next()?;
        let mut last = first;
        let mut count = found.len();
        while count < documents {
            let (key, found) = next()?;
            last = key;
            count += found.len();
        }
        Some((KeyRanges::between(first.min(last), first.max(last)), first == last))
    }

    /// Each key with its documents, sorted by key.
    pub fn groups(&self) -> impl DoubleEndedIterator<Item = (&SortKey, &[u32])> + ExactSizeIterator {
        self.by_key.iter().map(|(key, bucket)| (key, self.buckets.documents(*bucket)))
    }

    /// Frees the memory a little at a time: each item frees one key or one block.
    pub fn drop_incrementally(self) -> impl Iterator<Item = ()> + Send + Sync {
        let keys = self.by_key.into_keys().map(drop);
        keys.chain(self.buckets.0.into_iter().flatten().map(drop)).chain(self.places.into_iter().map(drop))
    }

    fn remove(&mut self, document: u32) {
        let place = std::mem::replace(self.place_mut(document), NOWHERE);
        if place == NOWHERE {
            return;
        }
        let bucket = self.buckets.at(place.bucket);
        bucket.documents.swap_remove(place.position as usize);
        if let Some(moved) = bucket.documents.get(place.position as usize).copied() {
            *self.place_mut(moved) = place;
        } else if bucket.documents.is_empty() {
            let removed = self.by_key.remove_entry(&std::mem::take(bucket).key);
            self.key_bytes -= removed.map_or(0, |(key, _)| bytes_of(&key));
            self.free.push(place.bucket);
        }
    }

    fn bucket_for(&mut self, key: SortKey) -> u32 {
        if self.shortcuts.is_empty() {
            self.shortcuts = vec![0; SHORTCUTS];
        }
        let slot = slot_of(&key);
        // A free bucket has the empty key, which no value has.
        if self.buckets.get(self.shortcuts[slot]).is_none_or(|bucket| bucket.key != key) {
            self.shortcuts[slot] = self.by_key.get(&key).copied().unwrap_or_else(|| self.add_bucket(key));
        }
        self.shortcuts[slot]
    }

    fn add_bucket(&mut self, key: SortKey) -> u32 {
        let bucket = self.free.pop().unwrap_or_else(|| self.buckets.grow());
        self.buckets.at(bucket).key = key.clone();
        self.key_bytes += bytes_of(&key);
        self.by_key.insert(key, bucket);
        bucket
    }

    fn place(&self, document: u32) -> Option<BucketPosition> {
        Some(self.places.get(document as usize / BLOCK)?.as_ref()?[document as usize % BLOCK])
    }

    fn place_mut(&mut self, document: u32) -> &mut BucketPosition {
        let block = document as usize / BLOCK;
        if self.places.len() <= block {
            self.places.resize_with(block + 1, || None);
        }
        &mut self.places[block].get_or_insert_with(|| Box::new([NOWHERE; BLOCK]))[document as usize % BLOCK]
    }
}

fn bytes_of(key: &SortKey) -> usize {
    2 * key.bytes() + KEY_OVERHEAD_BYTES
}

fn slot_of(key: &SortKey) -> usize {
    key.hashed() as usize % SHORTCUTS
}
