//! Keeps the indexes that reads have built for parts of segments.
//!
//! A segment is sorted by document, so a read that looks for a time or a dot must go through all of that part. It
//! builds an index as it does so, and later reads use this index. A segment never changes, so no index gets out of
//! date, and a flush pays nothing for them.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};

use super::files::{Result, locked};
use super::merge::slots_of;
use super::segment::Segment;
use crate::clock::{ReplicaTable, Slot};

/// Enough for about 300,000 small versions of one document.
const BYTES_MAX: usize = 32 << 20;
/// A lookup goes through all entries.
const INDEXES_MAX: usize = 256;

/// An index of one part of a segment.
pub(super) trait PartIndex: Any + Send + Sync + Sized {
    /// Reads the part. Each type of index says what the name of a part means.
    fn build(segment: &Arc<Segment>, part: &str, table: &ReplicaTable) -> Result<Self>;

    /// About the size in memory.
    fn bytes(&self) -> usize;

    /// False if the index is so quick to build that it should not push out others.
    fn is_worth_keeping(&self) -> bool {
        true
    }
}

/// The most recently used indexes, the latest one first.
#[derive(Debug, Default)]
pub(super) struct IndexCache(Mutex<VecDeque<CachedIndex>>);

#[derive(Debug)]
struct CachedIndex {
    segment: Weak<Segment>,
    part: String,
    /// The slots of the index's dots. They change when the node learns of a replica that the segment names.
    slots: Vec<Slot>,
    index: Arc<dyn Any + Send + Sync>,
    bytes: usize,
}

impl IndexCache {
    /// Other reads go on while an index is built.
    pub fn get<T: PartIndex>(&self, segment: &Arc<Segment>, part: &str, table: &ReplicaTable) -> Result<Arc<T>> {
        let slots = slots_of(segment, table);
        if let Some(index) = self.find(segment, part, &slots) {
            return Ok(index);
        }
        let index = Arc::new(T::build(segment, part, table)?);
        let bytes = index.bytes() + size_of_val(&slots[..]);
        if index.is_worth_keeping() && bytes <= BYTES_MAX {
            let segment = Arc::downgrade(segment);
            self.insert(CachedIndex { segment, part: part.to_owned(), slots, index: index.clone(), bytes });
        }
        Ok(index)
    }

    fn find<T: PartIndex>(&self, segment: &Arc<Segment>, part: &str, slots: &[Slot]) -> Option<Arc<T>> {
        let mut all = locked(&self.0);
        let position = all.iter().position(|it| {
            std::ptr::eq(it.segment.as_ptr(), Arc::as_ptr(segment))
                && it.part == part
                && it.slots == slots
                && it.index.is::<T>()
        })?;
        let found = all.remove(position)?;
        let index = found.index.clone();
        all.push_front(found);
        index.downcast().ok()
    }

    fn insert(&self, new: CachedIndex) {
        self.drop_unused();
        let mut all = locked(&self.0);
        all.push_front(new);
        while all.len() > INDEXES_MAX || all.iter().map(|it| it.bytes).sum::<usize>() > BYTES_MAX {
            all.pop_back();
        }
    }

    /// Frees the indexes of the segments that are gone.
    pub fn drop_unused(&self) {
        locked(&self.0).retain(|it| it.segment.strong_count() > 0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::archive::{OpRanges, SegmentSource, SegmentSummary, SegmentWriter};

    /// The name of the part is its size.
    struct Filler(usize);

    impl PartIndex for Filler {
        fn build(_: &Arc<Segment>, part: &str, _: &ReplicaTable) -> Result<Self> {
            Ok(Self(part.parse().unwrap()))
        }

        fn bytes(&self) -> usize {
            self.0
        }
    }

    #[test]
    fn the_least_recently_used_index_goes_first_and_none_outlives_its_segment() {
        let table = ReplicaTable::default();
        let bytes = SegmentWriter::new(&table).finish(&SegmentSummary::of_ops(OpRanges::default()));
        let segment = Segment::open(SegmentSource::Memory(bytes)).unwrap();
        let cache = IndexCache::default();
        let get = |bytes: usize| Arc::downgrade(&cache.get::<Filler>(&segment, &bytes.to_string(), &table).unwrap());
        let half = BYTES_MAX / 2;

        let indexes = [half, half - 1, half, half - 2, BYTES_MAX + 1].map(get);
        assert_eq!(indexes.each_ref().map(Weak::strong_count), [1, 0, 1, 1, 0]);

        let small = Vec::from_iter((0..2 * INDEXES_MAX).map(get));
        assert_eq!(small.iter().map(Weak::strong_count).sum::<usize>(), INDEXES_MAX);

        drop(segment);
        cache.drop_unused();
        assert_eq!(small.iter().map(Weak::strong_count).sum::<usize>(), 0);
    }
}
