//! An index that maps each dot to its document. The dots of each replica are sorted by seq.
//!
//! The index is append-only. Consecutive dots of one document form a *run*, which takes 12 bytes. A superseded dot
//! stays until the next compaction, so look into the document to see whether the dot is still live. A catch-up walks
//! the index from the peer's clock upwards, so its cost depends on the difference and not on the size of the state.

use crate::clock::{Clock, Dot, Slot};

/// Consecutive seqs that belong to one document.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct Run {
    /// The high 40 bits hold the first seq. The low 24 bits hold the number of further seqs.
    seqs: u64,
    document: u32,
}

impl Run {
    const FURTHER_BITS: u32 = 24;
    const FURTHER_MAX: u64 = (1 << Self::FURTHER_BITS) - 1;

    fn new(first: u64, last: u64, document: u32) -> Self {
        Self { seqs: first << Self::FURTHER_BITS | (last - first), document }
    }

    fn first(self) -> u64 {
        self.seqs >> Self::FURTHER_BITS
    }

    fn last(self) -> u64 {
        self.first() + (self.seqs & Self::FURTHER_MAX)
    }
}

#[derive(Clone, Debug, Default)]
struct Postings {
    runs: Vec<Run>,
    /// The number of seqs in all runs.
    len: usize,
    /// The number of this replica's entries in the state. A compaction keeps only these.
    live: usize,
}

impl Postings {
    fn push(&mut self, seq: u64, document: u32) {
        match self.runs.last_mut() {
            Some(run) if run.document == document && run.last() + 1 == seq && seq - run.first() <= Run::FURTHER_MAX => {
                *run = Run::new(run.first(), seq, document);
            }
            _ => self.runs.push(Run::new(seq, seq, document)),
        }
        self.len += 1;
        self.live += 1;
    }
}

#[derive(Clone, Debug, Default)]
pub struct DotIndex {
    postings: Vec<Postings>,
}

impl DotIndex {
    /// Adds a new dot. Add the dots of a replica in order.
    pub fn push(&mut self, dot: Dot, document: u32) {
        let postings = self.slot_mut(dot.slot());
        let last = postings.runs.last().map(|run| run.last());
        debug_assert!(last < Some(dot.seq()), "dots come in order: {dot:?} after {last:?}");
        postings.push(dot.seq(), document);
    }

    /// Adds an older dot, which a repair restored.
    pub fn insert(&mut self, dot: Dot, document: u32) {
        let (postings, seq) = (self.slot_mut(dot.slot()), dot.seq());
        postings.live += 1;
        let (at, new) = (postings.runs.partition_point(|run| run.last() < seq), Run::new(seq, seq, document));
        match postings.runs.get(at).copied().filter(|run| run.first() <= seq) {
            Some(run) if run.document == document => {}
            Some(run) => {
                let before = (run.first() < seq).then(|| Run::new(run.first(), seq - 1, run.document));
                let after = (seq < run.last()).then(|| Run::new(seq + 1, run.last(), run.document));
                postings.runs.splice(at..=at, [before, Some(new), after].into_iter().flatten());
            }
            None => {
                postings.runs.insert(at, new);
                postings.len += 1;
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
    pub fn documents_between(&self, low: &Clock, high: &Clock) -> Vec<u32> {
        let mut documents = Vec::new();
        for (slot, high) in high.above(low) {
            if let Some(postings) = self.postings.get(slot.index()) {
                let low = low.get(slot);
                let above = &postings.runs[postings.runs.partition_point(|run| run.last() <= low)..];
                documents
                    .extend(above[..above.partition_point(|run| run.first() <= high)].iter().map(|run| run.document));
            }
        }
        distinct(documents)
    }

    /// The replica's highest seq in the index, or 0.
    pub fn last(&self, slot: Slot) -> u64 {
        self.postings.get(slot.index()).and_then(|postings| postings.runs.last()).map_or(0, |run| run.last())
    }

    /// Returns true if more than half of the replica's postings are dead.
    pub fn wants_compaction(&self, slot: Slot) -> bool {
        const SLACK: usize = 1024;
        self.postings.get(slot.index()).is_some_and(|postings| postings.len > 2 * postings.live + SLACK)
    }

    /// The documents in the postings of `slot`, each once.
    pub fn documents_of(&self, slot: Slot) -> Vec<u32> {
        let runs = self.postings.get(slot.index()).map_or(&[][..], |postings| &postings.runs);
        distinct(runs.iter().map(|run| run.document).collect())
    }

    /// Replaces the postings of `slot` with `live`, the list of its live dots.
    pub fn compact(&mut self, slot: Slot, mut live: Vec<(u64, u32)>) {
        live.sort_unstable();
        let postings = self.slot_mut(slot);
        *postings = Postings::default();
        live.into_iter().for_each(|(seq, document)| postings.push(seq, document));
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
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_walk_names_each_document_above_the_clock_once() {
        let mut index = DotIndex::default();
        for (seq, document) in [(1, 9), (2, 4), (3, 9), (4, 9)] {
            index.push(Dot::new(Slot(1), seq), document);
        }
        let clock = |seq| [(Slot(1), seq)].into_iter().collect::<Clock>();
        assert_eq!(index.documents_between(&Clock::new(), &clock(Dot::SEQ_MAX)), [4, 9]);
        assert_eq!(index.documents_between(&clock(2), &clock(Dot::SEQ_MAX)), [9]);
        assert_eq!(index.documents_between(&clock(1), &clock(2)), [4]);
        assert!(index.documents_between(&clock(4), &clock(Dot::SEQ_MAX)).is_empty());
    }

    proptest! {
        #[test]
        fn runs_answer_like_a_map_from_seqs_to_documents(
            pushes in prop::collection::vec((0u64..4, 0u32..2), 0..20),
            inserts in prop::collection::vec((1u64..24, 0u32..4), 0..4),
        ) {
            let (mut index, mut model, mut seq) = (DotIndex::default(), BTreeMap::new(), 0);
            for (gap, document) in pushes {
                seq += 1 + gap / 3;
                index.push(Dot::new(Slot(0), seq), document);
                model.insert(seq, document);
            }
            for (seq, document) in inserts {
                index.insert(Dot::new(Slot(0), seq), document);
                model.insert(seq, document);
            }
            prop_assert_eq!(index.slot_mut(Slot(0)).len, model.len());
            prop_assert_eq!(index.last(Slot(0)), model.keys().next_back().copied().unwrap_or(0));
            let clock = |seq| [(Slot(0), seq)].into_iter().collect::<Clock>();
            for (low, high) in (0..24).flat_map(|low| [0, low, low + 1, low + 3].map(|high| (low, high))) {
                let within = model.iter().filter(|(seq, _)| low < **seq && **seq <= high);
                let expected = distinct(within.map(|(_, document)| *document).collect());
                prop_assert_eq!(index.documents_between(&clock(low), &clock(high)), expected);
            }
        }
    }
}
