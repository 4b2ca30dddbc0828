//! An index that maps each dot to its document. The dots of each replica are sorted by seq.
//!
//! The index is append-only and takes 12 bytes per dot. A superseded dot stays until the next compaction, so look into
//! the document to see whether the dot is still live. A catch-up walks the index from the peer's clock upwards, so its
//! cost depends on the difference and not on the size of the state.

use crate::clock::{Clock, Dot, Slot};

#[derive(Clone, Debug, Default)]
struct Postings {
    seqs: Vec<u64>,
    documents: Vec<u32>,
    /// The number of this replica's entries in the state. A compaction keeps only these.
    live: usize,
}

#[derive(Clone, Debug, Default)]
pub struct DotIndex {
    postings: Vec<Postings>,
}

impl DotIndex {
    /// Adds a new dot. Add the dots of a replica in order.
    pub fn push(&mut self, dot: Dot, document: u32) {
        let postings = self.slot_mut(dot.slot());
        debug_assert!(
            postings.seqs.last().is_none_or(|last| *last < dot.seq()),
            "dots come in order: {dot:?} after {:?}",
            postings.seqs.last()
        );
        postings.seqs.push(dot.seq());
        postings.documents.push(document);
        postings.live += 1;
    }

    /// Adds an older dot, which a repair restored.
    pub fn insert(&mut self, dot: Dot, document: u32) {
        let postings = self.slot_mut(dot.slot());
        postings.live += 1;
        match postings.seqs.binary_search(&dot.seq()) {
            Ok(at) => postings.documents[at] = document,
            Err(at) => {
                postings.seqs.insert(at, dot.seq());
                postings.documents.insert(at, document);
            }
        }
    }

    /// Notes that a dot was superseded or dropped.
    pub fn forget(&mut self, dot: Dot) {
        let postings = self.slot_mut(dot.slot());
        postings.live = postings.live.saturating_sub(1);
    }

    /// The number of live entries of the replica.
    pub fn live(&self, slot: Slot) -> usize {
        self.postings.get(slot.index()).map_or(0, |postings| postings.live)
    }

    /// The documents that may hold a dot in the range `(low, high]`. The list is sorted and has no duplicates.
    pub fn documents_between(&self, low: &Clock, high: Option<&Clock>) -> Vec<u32> {
        let mut documents = Vec::new();
        for (i, postings) in self.postings.iter().enumerate() {
            let slot = Slot(i as u32);
            let from = postings.seqs.partition_point(|seq| *seq <= low.get(slot));
            let to =
                high.map_or(postings.seqs.len(), |high| postings.seqs.partition_point(|seq| *seq <= high.get(slot)));
            documents.extend_from_slice(postings.documents.get(from..to).unwrap_or_default());
        }
        distinct(documents)
    }

    /// The replica's highest seq in the index, or 0.
    pub fn last(&self, slot: Slot) -> u64 {
        self.postings.get(slot.index()).and_then(|postings| postings.seqs.last()).copied().unwrap_or(0)
    }

    /// Returns true if more than half of the replica's postings are dead.
    pub fn wants_compaction(&self, slot: Slot) -> bool {
        const SLACK: usize = 1024;
        self.postings.get(slot.index()).is_some_and(|postings| postings.seqs.len() > 2 * postings.live + SLACK)
    }

    /// The documents in the postings of `slot`, each once.
    pub fn documents_of(&self, slot: Slot) -> Vec<u32> {
        distinct(self.postings.get(slot.index()).map_or(Vec::new(), |postings| postings.documents.clone()))
    }

    /// Replaces the postings of `slot` with `live`, the list of its live dots.
    pub fn compact(&mut self, slot: Slot, mut live: Vec<(u64, u32)>) {
        live.sort_unstable();
        let postings = self.slot_mut(slot);
        postings.live = live.len();
        (postings.seqs, postings.documents) = live.into_iter().unzip();
    }

    pub fn bytes(&self) -> usize {
        self.postings.iter().map(|postings| postings.seqs.capacity() * 8 + postings.documents.capacity() * 4).sum()
    }

    fn slot_mut(&mut self, slot: Slot) -> &mut Postings {
        if self.postings.len() <= slot.index() {
            self.postings.resize_with(slot.index() + 1, Postings::default);
        }
        &mut self.postings[slot.index()]
    }
}

fn distinct(mut documents: Vec<u32>) -> Vec<u32> {
    documents.sort_unstable();
    documents.dedup();
    documents
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_names_each_document_above_the_clock_once() {
        let mut index = DotIndex::default();
        for (seq, document) in [(1, 9), (2, 4), (3, 9), (4, 9)] {
            index.push(Dot::new(Slot(1), seq), document);
        }
        let clock = |seq| [(Slot(1), seq)].into_iter().collect::<Clock>();
        assert_eq!(index.documents_between(&Clock::new(), None), [4, 9]);
        assert_eq!(index.documents_between(&clock(2), None), [9]);
        assert_eq!(index.documents_between(&clock(1), Some(&clock(2))), [4]);
        assert!(index.documents_between(&clock(4), None).is_empty());
    }
}
