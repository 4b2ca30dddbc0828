//! A version vector records which ops a state includes.

use std::fmt;

use super::trie::{EMPTY, TrieNode, TriePosition};
use super::{Dot, Slot};

/// How two clocks relate (Mattern, "Virtual time and global states of distributed systems", 1989, section 4).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CausalOrder {
    /// Both clocks cover the same ops.
    Equal,
    /// The other clock covers all ops of this one, and more.
    Before,
    /// This clock covers all ops of the other one, and more.
    After,
    /// Each clock covers an op that the other lacks.
    Concurrent,
}

/// A version vector, which says which ops a state includes. For the slot of each replica, it stores the highest
/// sequence number (*seq*) up to which all ops are included, or *covered*. Such a pair of slot and seq is a *row*.
///
/// A copy is cheap, and the cost of an operation on two clocks depends on the rows in which they differ.
#[derive(Default)]
pub struct Clock {
    root: TrieNode,
}

impl Clone for Clock {
    fn clone(&self) -> Self {
        Self { root: self.root.clone() }
    }

    /// Reuses the allocation, because every heartbeat copies a clock for each peer.
    fn clone_from(&mut self, source: &Self) {
        self.root.clone_from(&source.root);
    }
}

impl Clock {
    /// A clock that covers no op.
    pub fn new() -> Self {
        Self::default()
    }

    /// The highest covered seq of a replica, or 0.
    #[inline]
    pub fn get(&self, slot: Slot) -> u64 {
        self.root.get(slot.index())
    }

    /// Sets `slot` to `seq`, even if that is lower than before. [`Clock::raise`] never lowers it.
    pub fn set(&mut self, slot: Slot, seq: u64) {
        // No dot has a higher seq, and `compare` relies on this limit.
        self.root.set(slot.index(), seq.min(Dot::SEQ_MAX));
    }

    /// Covers the ops of a replica up to `seq`. Never lowers the clock.
    pub fn raise(&mut self, slot: Slot, seq: u64) {
        if seq > self.get(slot) {
            self.set(slot, seq);
        }
    }

    /// True if the clock includes this op.
    pub fn covers(&self, dot: Dot) -> bool {
        dot.seq() <= self.get(dot.slot())
    }

    /// Returns true if this clock covers every dot that `other` covers.
    pub fn covers_all(&self, other: &Clock) -> bool {
        matches!(self.compare(other), CausalOrder::Equal | CausalOrder::After)
    }

    /// The causal order of two clocks.
    #[inline]
    pub fn compare(&self, other: &Clock) -> CausalOrder {
        match self.root.compare(&other.root) {
            (false, false) => CausalOrder::Equal,
            (true, false) => CausalOrder::Before,
            (false, true) => CausalOrder::After,
            (true, true) => CausalOrder::Concurrent,
        }
    }

    /// Sets each entry to the maximum of the two clocks.
    #[inline]
    pub fn join(&mut self, other: &Clock) {
        self.root.combine::<true>(&other.root, TriePosition::default());
    }

    /// Sets each entry to the minimum of the two clocks.
    pub fn meet(&mut self, other: &Clock) {
        self.root.combine::<false>(&other.root, TriePosition::default());
    }

    /// Slots with at least one covered dot, in slot order. An old cluster has very many, so recurring work uses
    /// [`Clock::above`] or [`Clock::differences`].
    pub fn iter(&self) -> impl Iterator<Item = (Slot, u64)> {
        self.rows::<true>(&EMPTY).map(|(slot, seq, _)| (slot, seq))
    }

    /// The rows that are higher than in `other`, in slot order.
    pub fn above(&self, other: &Clock) -> impl Iterator<Item = (Slot, u64)> {
        self.rows::<true>(&other.root).map(|(slot, seq, _)| (slot, seq))
    }

    /// The slots whose seqs differ, in slot order. Each comes with its seq in this clock, and then in `other`.
    pub fn differences(&self, other: &Clock) -> impl Iterator<Item = (Slot, u64, u64)> {
        self.rows::<false>(&other.root)
    }

    /// True if the clock covers no op.
    pub fn is_empty(&self) -> bool {
        self.iter().next().is_none()
    }

    fn rows<const HIGHER: bool>(&self, other: &TrieNode) -> impl Iterator<Item = (Slot, u64, u64)> {
        let mut from = 0;
        std::iter::from_fn(move || {
            let (slot, ours, theirs) = self.root.next_difference::<HIGHER>(other, TriePosition::default(), from)?;
            from = slot + 1;
            Some((Slot(slot as u32), ours, theirs))
        })
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter().map(|(slot, seq)| (slot.0, seq))).finish()
    }
}

impl PartialEq for Clock {
    fn eq(&self, other: &Self) -> bool {
        self.compare(other) == CausalOrder::Equal
    }
}

impl Eq for Clock {}

impl FromIterator<(Slot, u64)> for Clock {
    fn from_iter<I: IntoIterator<Item = (Slot, u64)>>(entries: I) -> Self {
        let mut clock = Clock::new();
        for (slot, seq) in entries {
            clock.set(slot, seq);
        }
        clock
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn clock(seqs: &[u64]) -> Clock {
        (0..).map(Slot).zip(seqs.iter().copied()).collect()
    }

    #[test]
    fn trailing_zeros_do_not_tell_clocks_apart() {
        assert_eq!(clock(&[1, 0, 0]).compare(&clock(&[1])), CausalOrder::Equal);
        assert_eq!(clock(&[]).compare(&clock(&[0, 1])), CausalOrder::Before);
        assert_eq!(clock(&[1, 0]).compare(&clock(&[0, 1])), CausalOrder::Concurrent);
    }

    /// Slots at the borders of the nodes on each level.
    const SLOTS: [u32; 10] = [0, 63, 64, 65, 128, 2_047, 2_048, 65_535, 65_536, Slot::MAX];

    proptest! {
        #[test]
        fn clocks_that_share_memory_behave_like_separate_arrays(
            steps in prop::collection::vec((0..8, 0..3_usize, 0..3_usize, 0..SLOTS.len(), 0..3_u64), 0..60),
        ) {
            let mut clocks = <[Clock; 3]>::default();
            let mut arrays = [[0_u64; SLOTS.len()]; 3];
            for (step, a, b, at, seq) in steps {
                let other = clocks[b].clone();
                let theirs = arrays[b];
                match step {
                    0 => clocks[a].join(&other),
                    1 => clocks[a].meet(&other),
                    2 => clocks[a].clone_from(&other),
                    _ => clocks[a].set(Slot(SLOTS[at]), seq),
                }
                arrays[a] = std::array::from_fn(|n| match step {
                    0 => arrays[a][n].max(theirs[n]),
                    1 => arrays[a][n].min(theirs[n]),
                    2 => theirs[n],
                    _ if n == at => seq,
                    _ => arrays[a][n],
                });
                let rows = || (0..SLOTS.len()).map(|n| (Slot(SLOTS[n]), arrays[a][n], theirs[n]));
                let above = rows().filter(|row| row.1 > row.2).map(|row| (row.0, row.1));
                prop_assert!(rows().all(|row| (clocks[a].get(row.0), other.get(row.0)) == (row.1, row.2)));
                prop_assert!(clocks[a].differences(&other).eq(rows().filter(|row| row.1 != row.2)));
                prop_assert!(clocks[a].above(&other).eq(above));
                prop_assert_eq!(clocks[a].compare(&other), clock(&arrays[a]).compare(&clock(&theirs)));
                prop_assert_eq!(&clocks[a], &Clock::from_iter(rows().map(|row| (row.0, row.1))));
            }
        }

        #[test]
        fn join_and_meet_form_a_lattice_that_agrees_with_compare(
            a in prop::collection::vec(0u64..4, 0..6), b in prop::collection::vec(0u64..4, 0..6),
        ) {
            let a = clock(&a);
            let b = clock(&b);
            let mut join = a.clone();
            let mut meet = a.clone();
            join.join(&b);
            meet.meet(&b);
            prop_assert!(join.covers_all(&a) && join.covers_all(&b));
            prop_assert!(a.covers_all(&meet) && b.covers_all(&meet));
            prop_assert_eq!(a.covers_all(&b), join == a);
            prop_assert_eq!(a.covers_all(&b), meet == b);
            for slot in (0..6).map(Slot) {
                prop_assert_eq!(join.get(slot), a.get(slot).max(b.get(slot)));
                prop_assert_eq!(meet.get(slot), a.get(slot).min(b.get(slot)));
            }
        }
    }
}
