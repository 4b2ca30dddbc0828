//! The entries of the [ring](super::ring), and how a reader passes over the repeated changes of one document.
//!
//! A watch reads a document as it is now, so one read shows all changes that the ring had before it. The watch goes
//! through the ring in *rounds*, each up to the position that was the newest when it began, and reads a document only at
//! its first change in a round. Reading it at the last one would report documents out of order, and a reader that stays
//! behind would never get the busiest one.

use std::collections::VecDeque;
use std::sync::Arc;

use folkmoot_fleet::host::FellBehind;
use xxhash_rust::xxh3::xxh3_64;

use super::ring::RingEntry;

/// The place of a reader in the ring.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RingCursor {
    /// The reader has got all changes up to this position.
    pub position: u64,
    /// The round has the changes after this position.
    round_start: u64,
    round_end: u64,
}

impl RingCursor {
    pub fn at(position: u64) -> Self {
        Self { position, round_start: position, round_end: position }
    }
}

/// The most recent changes, numbered from 1.
#[derive(Debug)]
pub(super) struct RecentChanges {
    len_max: usize,
    newest: u64,
    slots: VecDeque<Slot>,
    /// The position of the last change of a document, by the hash of its name. A collision only costs another read.
    last_changes: Box<[u64]>,
}

#[derive(Debug)]
struct Slot {
    entry: RingEntry,
    /// The position of an earlier change of the same document, or 0.
    earlier: u64,
}

impl RecentChanges {
    pub fn new(len_max: usize) -> Self {
        Self { len_max, newest: 0, slots: VecDeque::new(), last_changes: vec![0; len_max].into() }
    }

    pub fn newest(&self) -> u64 {
        self.newest
    }

    /// The lowest position after which no entry was dropped.
    pub fn oldest(&self) -> u64 {
        self.newest - self.slots.len() as u64
    }

    pub fn push_documents(&mut self, names: &[Arc<str>]) {
        let dropped = names.len().saturating_sub(self.len_max);
        if dropped > 0 {
            self.slots.clear();
            self.newest += dropped as u64;
        }
        for name in &names[dropped..] {
            self.push(RingEntry::Document(name.clone()));
        }
    }

    pub fn push(&mut self, entry: RingEntry) {
        let mut earlier = 0;
        if let RingEntry::Document(name) = &entry {
            let bucket = self.bucket_of(name);
            let last = std::mem::replace(&mut self.last_changes[bucket], self.newest + 1);
            if last > self.oldest() && self.slot(last).entry.name() == &**name {
                earlier = last;
            }
        }
        // Remove first. A push to a full buffer would double its capacity.
        if self.slots.len() == self.len_max {
            self.slots.pop_front();
        }
        self.slots.push_back(Slot { entry, earlier });
        self.newest += 1;
    }

    pub fn may_have_changed(&self, name: &str, position: u64) -> bool {
        position < self.oldest() || self.last_changes[self.bucket_of(name)] > position
    }

    pub fn after(&self, position: u64) -> Result<impl Iterator<Item = &RingEntry>, FellBehind> {
        let skipped = position.checked_sub(self.oldest()).ok_or(FellBehind)?;
        Ok(self.slots.range(self.slots.len().min(skipped as usize)..).map(|slot| &slot.entry))
    }

    /// Moves `position` to the next wanted entry, or else to the end.
    pub fn next(
        &self,
        position: &mut u64,
        is_wanted: impl Fn(&RingEntry) -> bool,
    ) -> Result<Option<RingEntry>, FellBehind> {
        for entry in self.after(*position)? {
            *position += 1;
            if is_wanted(entry) {
                return Ok(Some(entry.clone()));
            }
        }
        Ok(None)
    }

    /// Like [`RecentChanges::next`], but passes over the changes of documents that the round has returned already.
    pub fn next_to_read(
        &self,
        cursor: &mut RingCursor,
        is_wanted: impl Fn(&RingEntry) -> bool,
    ) -> Result<Option<RingEntry>, FellBehind> {
        if cursor.position < self.oldest() {
            return Err(FellBehind);
        }
        while cursor.position < self.newest {
            if cursor.position >= cursor.round_end {
                *cursor = RingCursor { round_end: self.newest, ..RingCursor::at(cursor.position) };
            }
            cursor.position += 1;
            let slot = self.slot(cursor.position);
            if slot.earlier <= cursor.round_start && is_wanted(&slot.entry) {
                self.pass_repeats(cursor, is_wanted);
                return Ok(Some(slot.entry.clone()));
            }
        }
        Ok(None)
    }

    /// Moves the cursor past the repeats before the next wanted entry. The position of an event thus covers them, and a
    /// reader that resumes after its last event does not get the same state again.
    fn pass_repeats(&self, cursor: &mut RingCursor, is_wanted: impl Fn(&RingEntry) -> bool) {
        for position in cursor.position + 1..=cursor.round_end {
            let slot = self.slot(position);
            if slot.earlier > cursor.round_start {
                cursor.position = position;
            } else if is_wanted(&slot.entry) {
                return;
            }
        }
    }

    fn slot(&self, position: u64) -> &Slot {
        &self.slots[(position - self.oldest() - 1) as usize]
    }

    fn bucket_of(&self, name: &str) -> usize {
        xxh3_64(name.as_bytes()) as usize % self.last_changes.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push(recent: &mut RecentChanges, names: &str) {
        recent.push_documents(&Vec::from_iter(names.split(' ').map(Arc::from)));
    }

    fn next(recent: &RecentChanges, cursor: &mut RingCursor) -> String {
        let entry = recent.next_to_read(cursor, |entry| entry.name() != "other").unwrap();
        format!("{} {}", entry.as_ref().map_or("end", RingEntry::name), cursor.position)
    }

    #[test]
    fn a_round_returns_a_document_at_its_first_change_and_a_later_change_starts_another() {
        let mut recent = RecentChanges::new(1_024);
        let mut cursor = RingCursor::at(0);
        push(&mut recent, "a b a c other a b");
        assert_eq!(next(&recent, &mut cursor), "a 1");
        push(&mut recent, "a a");
        assert_eq!([(); 4].map(|()| next(&recent, &mut cursor)), ["b 3", "c 7", "a 9", "end 9"]);
    }

    #[test]
    fn names_with_the_same_hash_do_not_hide_each_other() {
        let mut recent = RecentChanges { last_changes: Box::new([0]), ..RecentChanges::new(4) };
        let mut cursor = RingCursor::at(0);
        push(&mut recent, "a b b");
        assert_eq!([(); 3].map(|()| next(&recent, &mut cursor)), ["a 1", "b 3", "end 3"]);
        assert!(recent.may_have_changed("a", 0) && !recent.may_have_changed("a", 3));
    }

    #[test]
    fn a_change_that_did_not_fit_still_counts() {
        let mut recent = RecentChanges::new(4);
        push(&mut recent, "a");
        push(&mut recent, "a b b b b");
        assert!(recent.may_have_changed("a", 1));
        assert!(recent.next_to_read(&mut RingCursor::at(1), |_| true).is_err());
        assert!(recent.slots.capacity() < 8);
    }
}
