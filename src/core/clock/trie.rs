//! The data structure behind a [`Clock`](super::Clock): a copy-on-write trie that maps the slot of each replica to a
//! sequence number (*seq*).
//!
//! Every start of a node adds a replica, so the clock of an old cluster has very many rows, of which only a few still
//! change. So copies share their nodes until they change them, and each subtree has a hash. An operation on two tries
//! skips the subtrees with equal hashes, even if the tries were built separately.

use std::sync::Arc;

/// For each level, the number of slots in one child, as a power of two. A change copies up to 32 children on each level
/// below the root, and 64 seqs.
const CHILD_BITS: [u32; 3] = [16, 11, 6];
const LEAF_SLOTS: usize = 1 << CHILD_BITS[2];

pub static EMPTY: TrieNode = TrieNode { seqs: Vec::new(), children: Vec::new() };

/// A node of the trie that stores a version vector. A leaf holds the seqs of consecutive slots, and an inner node holds
/// subtrees. Missing seqs and children count as 0. The root also holds the seqs of the first leaf, so the clock of a
/// young cluster is a plain vector.
#[derive(Default)]
pub struct TrieNode {
    seqs: Vec<u64>,
    children: Vec<Subtree>,
}

/// A subtree of the trie that stores a version vector. Copies of the vector share it, and a hash of its sequence
/// numbers lets a comparison skip equal subtrees.
#[derive(Clone, Default)]
struct Subtree {
    /// The sum of `seq * weight(slot)`. Seqs have 40 bits, so the chance of a collision is at most 2^-88.
    hash: u128,
    /// `None` if all seqs are 0.
    node: Option<Arc<TrieNode>>,
}

/// The position of a node in the trie that stores a version vector: its level, and the first replica slot (a local
/// replica number) that it covers. The default is the root.
#[derive(Clone, Copy, Default)]
pub struct TriePosition {
    level: usize,
    first_slot: usize,
}

/// A difference between two tries: the slot of a replica, its seq in this trie, and its seq in the other one.
pub type SeqDifference = (usize, u64, u64);

impl TrieNode {
    #[inline]
    pub fn get(&self, slot: usize) -> u64 {
        if slot < LEAF_SLOTS {
            return self.seq(slot);
        }
        let mut node = self;
        let mut rest = slot;
        for bits in CHILD_BITS {
            node = node.child(rest >> bits).1;
            rest &= (1 << bits) - 1;
        }
        node.seq(rest)
    }

    #[inline]
    pub fn set(&mut self, slot: usize, seq: u64) {
        if slot < LEAF_SLOTS {
            *get_or_grow(&mut self.seqs, slot) = seq;
        } else {
            self.set_in_child(slot, seq);
        }
    }

    fn set_in_child(&mut self, slot: usize, seq: u64) {
        let change = hash_change(slot, self.get(slot), seq);
        if change == 0 {
            return;
        }
        let mut node = self;
        let mut rest = slot;
        for bits in CHILD_BITS {
            let child = get_or_grow(&mut node.children, rest >> bits);
            child.hash = child.hash.wrapping_add(change);
            if child.hash == 0 {
                child.node = None;
                return;
            }
            node = Arc::make_mut(child.node.get_or_insert_default());
            rest &= (1 << bits) - 1;
        }
        *get_or_grow(&mut node.seqs, rest) = seq;
    }

    /// Returns whether any seq is lower than in `other`, and whether any is higher.
    pub fn compare(&self, other: &Self) -> (bool, bool) {
        let common = self.seqs.len().min(other.seqs.len());
        // The loop over the common part has no branches, so that it compiles to vector code. Seqs have 40 bits, so a
        // negative difference has its top bit set. (Plain SSE2 can subtract 64-bit words, but not compare them.)
        let step = |(lower, higher): (u64, u64), (a, b): (&u64, &u64)| {
            (lower | a.wrapping_sub(*b), higher | b.wrapping_sub(*a))
        };
        let (lower, higher) = self.seqs[..common].iter().zip(&other.seqs[..common]).fold((0, 0), step);
        let rest = |seqs: &[u64]| seqs[common..].iter().any(|seq| *seq > 0);
        let mut found = (lower >> 63 == 1 || rest(&other.seqs), higher >> 63 == 1 || rest(&self.seqs));
        for at in 0..self.children.len().max(other.children.len()) {
            let (lower, higher) = match (self.child(at), other.child(at)) {
                _ if found == (true, true) => break,
                ((ours, _), (theirs, _)) if ours == theirs => continue,
                ((0, _), _) => (true, false),
                (_, (0, _)) => (false, true),
                ((_, ours), (_, theirs)) => ours.compare(theirs),
            };
            found = (found.0 || lower, found.1 || higher);
        }
        found
    }

    /// The first slot at or after `from` whose seqs differ. With `HIGHER`, only a higher seq in `self` counts.
    pub fn next_difference<const HIGHER: bool>(
        &self,
        other: &Self,
        position: TriePosition,
        from: usize,
    ) -> Option<SeqDifference> {
        let skipped = from.saturating_sub(position.first_slot);
        let len = |ours: usize, theirs: usize| if HIGHER { ours } else { ours.max(theirs) };
        for at in skipped..len(self.seqs.len(), other.seqs.len()) {
            let ours = self.seq(at);
            let theirs = other.seq(at);
            if ours > theirs || !HIGHER && ours < theirs {
                return Some((position.first_slot + at, ours, theirs));
            }
        }
        let first = skipped >> CHILD_BITS.get(position.level)?;
        (first..len(self.children.len(), other.children.len())).find_map(|at| {
            let ours = self.child(at);
            let theirs = other.child(at);
            if ours.0 == theirs.0 {
                None
            } else {
                ours.1.next_difference::<HIGHER>(theirs.1, position.of_child(at), from)
            }
        })
    }

    /// Sets each seq to the maximum of both tries, or to the minimum. Returns the change of a child's hash.
    pub fn combine<const MAX: bool>(&mut self, other: &Self, position: TriePosition) -> u128 {
        let pick = |a: u64, b: u64| if MAX { a.max(b) } else { a.min(b) };
        let mut change = 0_u128;
        if MAX {
            self.seqs.resize(self.seqs.len().max(other.seqs.len()), 0);
            self.children.resize_with(self.children.len().max(other.children.len()), Subtree::default);
        }
        // The root has no hash.
        if position.level > 0 {
            for (at, old) in self.seqs.iter().enumerate().filter(|(at, old)| **old != other.seq(*at)) {
                change = change.wrapping_add(hash_change(position.first_slot + at, *old, pick(*old, other.seq(at))));
            }
        }
        if !MAX {
            self.seqs.truncate(other.seqs.len());
        }
        self.seqs.iter_mut().zip(&other.seqs).for_each(|(ours, theirs)| *ours = pick(*ours, *theirs));
        let none = Subtree::default();
        for (at, ours) in self.children.iter_mut().enumerate() {
            let before = ours.hash;
            let theirs = other.children.get(at).unwrap_or(&none);
            if before != theirs.hash {
                ours.combine::<MAX>(theirs, position.of_child(at));
                change = change.wrapping_add(ours.hash.wrapping_sub(before));
            }
        }
        change
    }

    #[inline]
    fn seq(&self, at: usize) -> u64 {
        self.seqs.get(at).copied().unwrap_or(0)
    }

    #[inline]
    fn child(&self, at: usize) -> (u128, &Self) {
        self.children.get(at).map_or((0, &EMPTY), |child| (child.hash, child.node.as_deref().unwrap_or(&EMPTY)))
    }
}

impl Clone for TrieNode {
    fn clone(&self) -> Self {
        Self { seqs: self.seqs.clone(), children: self.children.clone() }
    }

    fn clone_from(&mut self, source: &Self) {
        self.seqs.clone_from(&source.seqs);
        self.children.clone_from(&source.children);
    }
}

impl Subtree {
    /// Copies a node only if the result differs from both sides.
    fn combine<const MAX: bool>(&mut self, other: &Self, position: TriePosition) {
        let theirs = other.node.as_deref().unwrap_or(&EMPTY);
        let (lower, higher) = self.node.as_deref().unwrap_or(&EMPTY).compare(theirs);
        if lower && higher {
            let ours = Arc::make_mut(self.node.get_or_insert_default());
            self.hash = self.hash.wrapping_add(ours.combine::<MAX>(theirs, position));
            self.node.take_if(|_| self.hash == 0);
        } else if lower == MAX {
            self.clone_from(other);
        }
    }
}

impl TriePosition {
    fn of_child(self, at: usize) -> Self {
        Self { level: self.level + 1, first_slot: self.first_slot + (at << CHILD_BITS[self.level]) }
    }
}

fn hash_change(slot: usize, old: u64, new: u64) -> u128 {
    let weight = xxhash_rust::xxh3::xxh3_128(&(slot as u32).to_le_bytes()) | 1;
    u128::from(new).wrapping_sub(old.into()).wrapping_mul(weight)
}

#[inline]
fn get_or_grow<T: Default>(items: &mut Vec<T>, at: usize) -> &mut T {
    if items.len() <= at {
        items.resize_with(at + 1, T::default);
    }
    &mut items[at]
}
