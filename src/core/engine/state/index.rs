//! An index from each *dot* (the id of an op: its replica and its sequence number, or seq) to the document that the op
//! wrote to. It lets anti-entropy find the documents that a peer lacks. The dots of each replica are sorted by seq.
//!
//! Up to 16 consecutive dots of one document form a *run*, which takes 12 bytes. A run without a live dot stays until
//! its block is compacted, so look into the document to see whether a dot is still live. A catch-up walks the index
//! from the peer's clock upwards, so its cost depends on the difference and not on the size of the state.
//!
//! The runs are in blocks. No change touches more than two of them, and a [`DotIndexWalk`] shares them with the index.

use std::ops::Range;
use std::sync::Arc;

use crate::clock::{Clock, Dot, Slot};
use crate::engine::work::count_visits;

/// The number of runs in a full block. The tests need several blocks.
const BLOCK_RUNS: usize = if cfg!(test) { 8 } else { 512 };
/// The blocks of a replica are compacted once its dead runs outnumber its live ones by more than this.
const SLACK: usize = 1_024;

/// Consecutive sequence numbers of one replica whose ops all wrote to the same document, with a bit for each that says
/// whether its entry still exists.
#[derive(Clone, Copy, Debug)]
#[repr(C, packed(4))]
struct DotRun {
    /// The high 40 bits hold the first seq. The next 8 bits hold the number of further seqs. The low 16 bits say which
    /// seqs are live.
    seqs: u64,
    document: u32,
}

impl DotRun {
    const SEQS_MAX: u64 = 16;

    fn new(seq: u64, document: u32, is_live: bool) -> Self {
        Self { seqs: seq << 24 | u64::from(is_live), document }
    }

    fn first(self) -> u64 {
        self.seqs >> 24
    }

    fn last(self) -> u64 {
        self.first() + (self.seqs >> Self::SEQS_MAX & 0xff)
    }

    fn is_dead(self) -> bool {
        self.seqs as u16 == 0
    }

    fn bit_of(self, seq: u64) -> u64 {
        1 << (seq - self.first())
    }

    /// The run with one more live seq. `None` if the seq needs a new run.
    fn extended(self, seq: u64, document: u32) -> Option<Self> {
        let fits = self.document == document && self.last() + 1 == seq && seq - self.first() < Self::SEQS_MAX;
        fits.then(|| Self { seqs: (self.seqs + (1 << Self::SEQS_MAX)) | self.bit_of(seq), document })
    }
}

/// A block of the index from ops to documents. It holds some of one replica's *runs* (consecutive ops on the same
/// document), sorted by seq. Blocks are copy-on-write: a [`DotIndexWalk`] shares them with the index, and a change
/// copies only the blocks that it touches.
#[derive(Clone, Debug)]
struct DotRunBlock {
    /// The last seq of the last run. With this copy, a search reads only one block.
    last: u64,
    /// Never empty.
    runs: Arc<Vec<DotRun>>,
}

impl DotRunBlock {
    fn of(runs: Vec<DotRun>) -> Option<Self> {
        Some(Self { last: runs.last()?.last(), runs: Arc::new(runs) })
    }
}

/// The part of the index for one replica: which document each of its ops wrote to, sorted by seq.
#[derive(Clone, Debug, Default)]
struct Postings {
    blocks: Vec<DotRunBlock>,
    runs: usize,
    dead_runs: usize,
    /// The number of this replica's entries in the state.
    live: usize,
    /// The next block to compact.
    next_block: usize,
}

impl Postings {
    fn push(&mut self, seq: u64, document: u32) {
        if let Some(block) = self.blocks.last_mut() {
            let runs = Arc::make_mut(&mut block.runs);
            if let Some(last) = runs.last_mut()
                && let Some(longer) = last.extended(seq, document)
            {
                self.dead_runs -= usize::from(last.is_dead());
                *last = longer;
                block.last = seq;
                return;
            }
            if runs.len() < BLOCK_RUNS {
                runs.push(DotRun::new(seq, document, true));
                self.runs += 1;
                block.last = seq;
                return;
            }
        }
        self.blocks.extend(DotRunBlock::of(vec![DotRun::new(seq, document, true)]));
        self.runs += 1;
    }

    /// The block and the position of the first run that ends at `seq` or later.
    fn seek(&self, seq: u64) -> Option<(usize, usize)> {
        let block = self.blocks.partition_point(|block| block.last < seq);
        Some((block, self.blocks.get(block)?.runs.partition_point(|run| run.last() < seq)))
    }

    fn insert(&mut self, seq: u64, document: u32) {
        let Some((block, at)) = self.seek(seq) else { return self.push(seq, document) };
        let runs = Arc::make_mut(&mut self.blocks[block].runs);
        let run = runs[at];
        let new = DotRun::new(seq, document, true);
        if seq < run.first() {
            runs.insert(at, new);
            self.runs += 1;
        } else if run.document == document {
            runs[at].seqs = run.seqs | run.bit_of(seq);
            self.dead_runs -= usize::from(run.is_dead());
        } else {
            let old = |seq| DotRun::new(seq, run.document, run.seqs & run.bit_of(seq) != 0);
            let parts =
                Vec::from_iter((run.first()..=run.last()).map(|part| if part == seq { new } else { old(part) }));
            self.runs += parts.len() - 1;
            self.dead_runs += parts.iter().filter(|part| part.is_dead()).count();
            self.dead_runs -= usize::from(run.is_dead());
            runs.splice(at..=at, parts);
        }
        if runs.len() > 2 * BLOCK_RUNS {
            let halves = Vec::from_iter(runs.chunks(BLOCK_RUNS).filter_map(|runs| DotRunBlock::of(runs.to_vec())));
            self.blocks.splice(block..=block, halves);
        }
    }

    fn forget(&mut self, seq: u64, document: u32) {
        let Some((block, at)) = self.seek(seq) else { return };
        let run = &mut Arc::make_mut(&mut self.blocks[block].runs)[at];
        // A dot of a catch-up can die before it is in the index.
        if run.first() <= seq && run.document == document && !run.is_dead() {
            run.seqs &= !run.bit_of(seq);
            self.dead_runs += usize::from(run.is_dead());
        }
        // Otherwise only a new dot compacts the blocks, and a replica that has ended gets none.
        if self.dead_runs == self.runs {
            *self = Self { live: self.live, ..Self::default() };
        }
    }

    /// Drops the dead runs of the next block. If the rest fits, the block before it takes the rest.
    fn compact_next_block(&mut self) {
        let at = if self.next_block < self.blocks.len() { self.next_block } else { 0 };
        let old = &self.blocks[at].runs;
        count_visits(old.len());
        let mut kept = Vec::from_iter(old.iter().copied().filter(|run| !run.is_dead()));
        let dropped = old.len() - kept.len();
        self.runs -= dropped;
        self.dead_runs -= dropped;
        let before = at.checked_sub(1).filter(|before| self.blocks[*before].runs.len() + kept.len() <= BLOCK_RUNS);
        if let Some(before) = before {
            kept.splice(..0, self.blocks[before].runs.iter().copied());
        }
        kept.shrink_to_fit();
        let first = before.unwrap_or(at);
        self.next_block = first + usize::from(!kept.is_empty());
        self.blocks.splice(first..=at, DotRunBlock::of(kept));
    }
}

/// Maps the dot of each entry to the number of its document, so that a catch-up finds the documents that a peer lacks
/// without visiting all others.
#[derive(Clone, Debug, Default)]
pub struct DotIndex {
    postings: Vec<Postings>,
}

impl DotIndex {
    /// Adds a new dot. Add the dots of a replica in order.
    pub fn push(&mut self, dot: Dot, document: u32) {
        let postings = self.slot_mut(dot.slot());
        let last = postings.blocks.last().map(|block| block.last);
        debug_assert!(last < Some(dot.seq()), "dots come in order: {dot:?} after {last:?}");
        postings.push(dot.seq(), document);
        postings.live += 1;
        if 2 * postings.dead_runs > postings.runs + SLACK {
            postings.compact_next_block();
        }
    }

    /// Adds an older dot, which a repair restored.
    pub fn insert(&mut self, dot: Dot, document: u32) {
        let postings = self.slot_mut(dot.slot());
        postings.insert(dot.seq(), document);
        postings.live += 1;
    }

    /// Notes that a dot of this document was superseded or dropped.
    pub fn forget(&mut self, dot: Dot, document: u32) {
        let postings = self.slot_mut(dot.slot());
        postings.forget(dot.seq(), document);
        postings.live = postings.live.saturating_sub(1);
    }

    /// The number of live entries of the replica.
    pub fn live_count(&self, slot: Slot) -> usize {
        self.postings.get(slot.index()).map_or(0, |postings| postings.live)
    }

    /// The documents that may hold a dot in the range `(low, high]`. The list is sorted and has no duplicates.
    pub fn documents_between(&self, low: &Clock, high: &Clock) -> Vec<u32> {
        distinct(self.walk(low, high).collect())
    }

    /// Like [`DotIndex::documents_between`], but in no order and with duplicates. The walk does not see later changes.
    pub fn walk(&self, low: &Clock, high: &Clock) -> DotIndexWalk {
        let mut parts = Vec::new();
        for (slot, high) in high.above(low) {
            let Some(postings) = self.postings.get(slot.index()) else { continue };
            let Some((first, mut start)) = postings.seek(low.get(slot) + 1) else { continue };
            for DotRunBlock { last, runs } in &postings.blocks[first..] {
                let end = if *last <= high { runs.len() } else { runs.partition_point(|run| run.first() <= high) };
                parts.push((runs.clone(), std::mem::take(&mut start)..end));
                if *last >= high {
                    break;
                }
            }
        }
        DotIndexWalk(parts)
    }

    fn slot_mut(&mut self, slot: Slot) -> &mut Postings {
        if self.postings.len() <= slot.index() {
            self.postings.resize_with(slot.index() + 1, Postings::default);
        }
        &mut self.postings[slot.index()]
    }
}

/// An iterator over the numbers of the documents that may hold a write between two version vectors, which tells
/// anti-entropy what to send. It reads a snapshot of the index, and returns a document once for each *run* of
/// consecutive ops that wrote to it.
#[derive(Debug)]
pub struct DotIndexWalk(Vec<(Arc<Vec<DotRun>>, Range<usize>)>);

impl Iterator for DotIndexWalk {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        loop {
            let (runs, positions) = self.0.last_mut()?;
            if let Some(at) = positions.next_back() {
                count_visits(1);
                return Some(runs[at].document);
            }
            self.0.pop();
        }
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

    fn runs_of(index: &DotIndex) -> Vec<DotRun> {
        index.postings.iter().flat_map(|postings| &postings.blocks).flat_map(|block| block.runs.to_vec()).collect()
    }

    #[test]
    fn compaction_keeps_each_live_dot_and_bounds_the_dead_ones() {
        let mut index = DotIndex::default();
        let mut live = Vec::new();
        let dot = |seq| Dot::new(Slot(0), seq);
        let clock = |seq| [(Slot(0), seq)].into_iter().collect::<Clock>();
        for seq in 1..30_000_u64 {
            let random = xxhash_rust::xxh3::xxh3_64(&seq.to_le_bytes()) as usize;
            // Some documents get more consecutive dots than a run holds.
            let document = if seq % 1_000 < 40 { 0 } else { (seq / 3) as u32 };
            index.push(dot(seq), document);
            live.push((seq, document));
            if live.len() > 300 {
                let (seq, document) = live.swap_remove(random % live.len());
                index.forget(dot(seq), document);
            }
            if seq % 100 == 0 {
                // A repair restores a dot that may be dead or dropped, or moves a live dot to another document.
                let old = seq - (random % 5_000) as u64 % seq;
                live.extract_if(.., |(seq, _)| *seq == old).for_each(|(_, document)| index.forget(dot(old), document));
                index.insert(dot(old), (random % 2) as u32 * (old / 3) as u32);
                live.push((old, (random % 2) as u32 * (old / 3) as u32));
            }
        }
        for (seq, document) in &live {
            assert_eq!(index.documents_between(&clock(seq - 1), &clock(*seq)), [*document], "seq {seq}");
        }
        let runs = runs_of(&index);
        let postings = &index.postings[0];
        let dead = runs.iter().filter(|run| run.is_dead()).count();
        assert_eq!((postings.runs, postings.dead_runs, postings.live), (runs.len(), dead, live.len()));
        assert!(runs.len() < 3 * live.len() + SLACK, "{} runs", runs.len());
    }

    proptest! {
        #[test]
        fn runs_answer_like_a_map_from_seqs_to_documents(
            pushes in prop::collection::vec((0u64..4, 0u32..2), 0..20),
            inserts in prop::collection::vec((1u64..24, 0u32..4), 0..4),
        ) {
            let mut index = DotIndex::default();
            let mut model = BTreeMap::new();
            let mut seq = 0;
            for (gap, document) in pushes {
                seq += 1 + gap / 3;
                index.push(Dot::new(Slot(0), seq), document);
                model.insert(seq, document);
            }
            for (seq, document) in inserts {
                index.insert(Dot::new(Slot(0), seq), document);
                model.insert(seq, document);
            }
            let runs = runs_of(&index);
            let seqs = runs.iter().flat_map(|run| (run.first()..=run.last()).map(move |seq| (seq, run.document)));
            prop_assert_eq!(Vec::from_iter(seqs), Vec::from_iter(model.clone()));
            let clock = |seq| [(Slot(0), seq)].into_iter().collect::<Clock>();
            for (low, high) in (0..24).flat_map(|low| [0, low, low + 1, low + 3].map(|high| (low, high))) {
                let within = model.iter().filter(|(seq, _)| low < **seq && **seq <= high);
                let expected = distinct(within.map(|(_, document)| *document).collect());
                prop_assert_eq!(index.documents_between(&clock(low), &clock(high)), expected);
            }
        }
    }
}
