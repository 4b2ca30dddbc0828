//! Finds the difference of two sets at a cost that depends only on the difference. This is a rateless IBLT (Yang,
//! Gilad, Alizadeh, "Practical Rateless Set Reconciliation", SIGCOMM 2024).
//!
//! There is an endless sequence of symbols. An item is part of symbol `i` with probability `2 / (2 + i)` (section 4.1).
//! One side sends its symbols in blocks. The other side subtracts its own symbols, and *peels*: a symbol with a single
//! item reveals this item, which is then removed from all other symbols. Symbol 0 has every item, so the difference is
//! complete once symbol 0 is empty. This takes about 1.35 symbols for each item in the difference.
//!
//! Items are 64-bit hashes, and each session uses a new salt. So an attacker cannot prepare items that make peeling
//! fail, and a hash collision does not repeat in the next session. With a million items on each side, a difference of
//! one item takes 57 bytes of symbols. A difference of 100 items takes 2.8 KB, and one of 10,000 items takes 205 KB.

use std::collections::BTreeMap;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::document::codec::{ByteReader, ByteWriter, DecodeError};
use crate::engine::message::SYMBOLS_MAX;
use crate::engine::work::{WorkBudget, count_visits};

/// The first block has `BLOCK_MIN` symbols. No block has more than `BLOCK_MAX` symbols.
const BLOCK_MIN: usize = 4;
const BLOCK_MAX: usize = 4096;
/// To add this many items to a block takes about as long as to visit a document.
const ITEMS_PER_COST: usize = 8;

/// Returns the length of the next block. `have` is the number of symbols in all earlier blocks.
pub fn next_block_len(have: usize) -> usize {
    (have / 2).clamp(BLOCK_MIN, BLOCK_MAX).min(SYMBOLS_MAX.saturating_sub(have))
}

/// A coded symbol of the IBLT, which summarizes some items of a set. It stores the xor of the items, the xor of their
/// checksums, and their count. The decoder subtracts its own symbol from a received one. So the count can become
/// negative.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Symbol {
    items: u64,
    checks: u32,
    count: i64,
}

impl Symbol {
    fn fold(&mut self, item: u64, check: u32, count: i64) {
        self.items ^= item;
        self.checks ^= check;
        self.count = self.count.wrapping_add(count);
    }

    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// Chooses the coded symbols of the IBLT (invertible Bloom lookup table) that contain a given item. It generates their
/// indexes pseudo-randomly from the item, in ascending order. The first index is 0.
#[derive(Clone, Copy, Debug)]
struct SymbolMapping {
    next: u64,
    random: u64,
}

impl SymbolMapping {
    fn of(item: u64) -> Self {
        // Make the state odd, so that the multiplication in `step` never gives zero.
        Self { next: 0, random: item | 1 }
    }

    /// Moves on to the next symbol that contains the item. The gap to this symbol is pseudo-random. It is computed with
    /// the inverse of its distribution function (section 4.2).
    fn step(&mut self) {
        self.random = self.random.wrapping_mul(0xda94_2042_e4dd_58b5);
        // A double in (0, 1] holds these 53 bits exactly. Square root, division and rounding are exactly defined in
        // IEEE 754. So every machine gets the same symbols.
        let uniform = ((self.random >> 11) + 1) as f64 / (1u64 << 53) as f64;
        let gap = ((self.next as f64 + 1.5) * (1.0 / uniform.sqrt() - 1.0)).ceil();
        // No comparison reaches symbol 2^40, so a larger gap can be clamped.
        self.next += (gap as u64).clamp(1, 1 << 40);
    }
}

fn check_of(item: u64) -> u32 {
    (xxh3_64_with_seed(&item.to_le_bytes(), 0x1b17) >> 32) as u32
}

/// The sending side of set reconciliation: turns a set of items into coded symbols, block by block.
#[derive(Clone, Debug, Default)]
pub struct Encoder {
    /// The items, in the groups in which they were added.
    groups: Vec<Vec<(u64, SymbolMapping)>>,
    len: usize,
    made: usize,
    /// The next block, and the number of groups that it contains so far.
    begun: (Vec<Symbol>, usize),
}

impl Encoder {
    pub fn new(items: impl IntoIterator<Item = u64>) -> Self {
        let mut encoder = Self::default();
        encoder.add(items);
        encoder
    }

    /// Adds a group of items. Add all groups before the first block.
    pub(super) fn add(&mut self, items: impl IntoIterator<Item = u64>) {
        let group = Vec::from_iter(items.into_iter().map(|item| (item, SymbolMapping::of(item))));
        count_visits(group.len());
        self.len += group.len();
        self.groups.push(group);
    }

    /// The number of items in the set.
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The number of symbols made so far.
    pub fn symbols_encoded(&self) -> usize {
        self.made
    }

    /// Does a slice of the work of the next [`Encoder::block`], which must have the same `count`. Returns true if no
    /// work is left.
    pub(super) fn prepare(&mut self, count: usize, budget: &mut WorkBudget) -> bool {
        let start = self.made as u64;
        let end = (self.made + count) as u64;
        let (symbols, done) = &mut self.begun;
        symbols.resize(count, Symbol::default());
        while budget.has_remaining()
            && let Some(group) = self.groups.get_mut(*done)
        {
            count_visits(group.len());
            budget.spend(group.len().div_ceil(ITEMS_PER_COST));
            for (item, mapping) in group {
                while mapping.next < end {
                    symbols[(mapping.next - start) as usize].fold(*item, check_of(*item), 1);
                    mapping.step();
                }
            }
            *done += 1;
        }
        *done == self.groups.len()
    }

    /// Returns the next `count` symbols. Each call goes through all items, so prefer a few large blocks.
    pub fn block(&mut self, count: usize) -> Vec<Symbol> {
        self.prepare(count, &mut WorkBudget::unlimited());
        self.made += count;
        std::mem::take(&mut self.begun).0
    }
}

/// The result of set reconciliation: the items that only the peer has, and those that only this node has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetDifference {
    /// The items that only the sender of the symbols has.
    pub theirs: Vec<u64>,
    /// The items that only this side has, in ascending order.
    pub ours: Vec<u64>,
}

/// The receiving side of set reconciliation: takes the other side's coded symbols, and subtracts its own, until it
/// knows the difference of the two sets.
#[derive(Debug)]
pub struct Decoder {
    /// The items of this side.
    pub(super) own: Encoder,
    symbols: Vec<Symbol>,
    /// The items of the difference that were found so far. Each item maps to its side and its next symbol. The side is
    /// 1 if the sender has the item, and -1 if this side has it.
    found: BTreeMap<u64, (i64, SymbolMapping)>,
}

/// The error of a set reconciliation whose symbols contradict each other, or are too many. The difference of the sets
/// stays unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Undecodable;

impl Decoder {
    pub fn new(items: impl IntoIterator<Item = u64>) -> Self {
        Self { own: Encoder::new(items), symbols: Vec::new(), found: BTreeMap::new() }
    }

    /// The number of symbols received so far.
    pub fn symbols_received(&self) -> usize {
        self.symbols.len()
    }

    /// Receives the next symbols of the other side. Returns `Some` once the whole difference is known.
    pub fn receive(&mut self, block: &[Symbol]) -> Result<Option<SetDifference>, Undecodable> {
        if self.symbols.len() + block.len() > SYMBOLS_MAX {
            return Err(Undecodable);
        }
        let start = self.symbols.len();
        let own = self.own.block(block.len());
        for (theirs, ours) in block.iter().zip(own) {
            let mut symbol = *theirs;
            symbol.fold(ours.items, ours.checks, ours.count.wrapping_neg());
            self.symbols.push(symbol);
        }
        let end = self.symbols.len() as u64;
        for (item, (side, mapping)) in &mut self.found {
            while mapping.next < end {
                self.symbols[mapping.next as usize].fold(*item, check_of(*item), -*side);
                mapping.step();
            }
        }
        self.peel((start..self.symbols.len()).collect())?;
        let known = self.symbols.first().is_some_and(Symbol::is_empty);
        Ok(known.then(|| self.difference()))
    }

    /// Finds a symbol with a single item, and removes that item from all symbols. Repeats this until no such symbol is
    /// left. With valid symbols, the loop ends because each step makes the difference smaller. Returns an error if the
    /// symbols contradict each other.
    fn peel(&mut self, mut look_at: Vec<usize>) -> Result<(), Undecodable> {
        while let Some(at) = look_at.pop() {
            let symbol = self.symbols[at];
            let alone = matches!(symbol.count, 1 | -1) && check_of(symbol.items) == symbol.checks;
            if !alone {
                continue;
            }
            let item = symbol.items;
            let side = symbol.count;
            // Valid symbols reveal each item only once, and never more items than there are symbols.
            if self.found.contains_key(&item) || self.found.len() >= self.symbols.len() {
                return Err(Undecodable);
            }
            let mut mapping = SymbolMapping::of(item);
            while mapping.next < self.symbols.len() as u64 {
                let at = mapping.next as usize;
                self.symbols[at].fold(item, check_of(item), -side);
                look_at.push(at);
                mapping.step();
            }
            self.found.insert(item, (side, mapping));
        }
        Ok(())
    }

    fn difference(&self) -> SetDifference {
        let of = |side: i64| self.found.iter().filter(|(_, found)| found.0 == side).map(|(item, _)| *item).collect();
        SetDifference { theirs: of(1), ours: of(-1) }
    }
}

/// Encodes a block of symbols. `start` is the index of the first symbol, and `items` is the size of the set. Each
/// symbol takes 12 bytes and a varint. The varint is the symbol's count minus the expected count.
pub fn write_symbols(w: &mut ByteWriter, symbols: &[Symbol], start: usize, items: usize) {
    for (at, symbol) in symbols.iter().enumerate() {
        let off = symbol.count.wrapping_sub(expected(start + at, items));
        w.signed(off);
        w.u64(symbol.items);
        w.raw(&symbol.checks.to_le_bytes());
    }
}

/// Reads symbols to the end of the input.
pub fn read_symbols(r: &mut ByteReader<'_>, start: usize, items: usize) -> Result<Vec<Symbol>, DecodeError> {
    let mut symbols = Vec::new();
    while !r.is_empty() {
        if symbols.len() == BLOCK_MAX {
            return Err(DecodeError::Bounds("the symbols of a block"));
        }
        let count = expected(start + symbols.len(), items).wrapping_add(r.signed()?);
        symbols.push(Symbol { count, items: r.u64()?, checks: u32::from_le_bytes(r.array()?) });
    }
    Ok(symbols)
}

fn expected(at: usize, items: usize) -> i64 {
    (2 * items as i64) / (2 + at as i64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn hash(n: u64) -> u64 {
        xxh3_64_with_seed(&n.to_le_bytes(), 7)
    }

    /// Compares two sets. Returns their difference, and the size of the encoded symbols in bytes.
    fn compare(theirs: &[u64], ours: &[u64]) -> (SetDifference, usize) {
        let mut encoder = Encoder::new(theirs.iter().copied());
        let mut decoder = Decoder::new(ours.iter().copied());
        let mut bytes = 0;
        loop {
            let start = encoder.symbols_encoded();
            let block = encoder.block(next_block_len(start));
            let mut w = ByteWriter::new();
            write_symbols(&mut w, &block, start, theirs.len());
            bytes += w.bytes.len();
            let read = read_symbols(&mut ByteReader::new(&w.bytes), start, theirs.len()).unwrap();
            assert_eq!(read, block);
            if let Some(difference) = decoder.receive(&read).unwrap() {
                return (difference, bytes);
            }
        }
    }

    fn check(common: u64, only_theirs: u64, only_ours: u64, seed: u64) {
        let range = |from: u64, count: u64| (from..from + count).map(move |n| hash(n ^ (seed << 40)));
        let theirs: Vec<u64> = range(0, common + only_theirs).collect();
        let ours: Vec<u64> = range(0, common).chain(range(1 << 32, only_ours)).collect();
        let (difference, _) = compare(&theirs, &ours);
        let sets = (theirs.iter().copied().collect::<BTreeSet<_>>(), ours.iter().copied().collect::<BTreeSet<_>>());
        assert_eq!(difference.theirs, sets.0.difference(&sets.1).copied().collect::<Vec<_>>());
        assert_eq!(difference.ours, sets.1.difference(&sets.0).copied().collect::<Vec<_>>());
    }

    proptest! {
        #[test]
        fn the_decoder_matches_brute_force(common in 0u64..400, theirs in 0u64..80, ours in 0u64..80, seed: u32) {
            check(common, theirs, ours, u64::from(seed));
        }

        #[test]
        fn the_decoder_terminates_on_hostile_symbols(noise: Vec<(u64, u32, i8)>, ours in 0u64..20) {
            let mut decoder = Decoder::new((0..ours).map(hash));
            let symbol = |(items, checks, count): (u64, u32, i8)| Symbol { items, checks, count: count.into() };
            let noise: Vec<Symbol> = noise.into_iter().map(symbol).collect();
            let _ = decoder.receive(&noise);
            // Each symbol contains a single valid item, but the item does not belong in this symbol.
            let single = |n| Symbol { items: hash(n), checks: check_of(hash(n)), count: 1 };
            let _ = decoder.receive(&(0..50).map(|n| single(n % 5)).collect::<Vec<_>>());
        }

        #[test]
        fn no_bytes_make_the_reader_panic(noise: Vec<u8>, start: u32, items: u32) {
            let _ = read_symbols(&mut ByteReader::new(&noise), start as usize, items as usize);
        }
    }

    #[test]
    fn large_differences_are_found_too() {
        check(20_000, 5_000, 5_000, 1);
        check(0, 100_000, 0, 2);
        check(1_000, 0, 100_000, 3);
    }

    #[test]
    #[ignore = "slow"]
    fn the_decoder_gives_up_above_the_symbol_limit() {
        let mut encoder = Encoder::new((0..2_000_000).map(hash));
        let mut decoder = Decoder::new([]);
        let ended = loop {
            let block = encoder.block(BLOCK_MAX);
            match decoder.receive(&block) {
                Ok(None) => {}
                other => break other,
            }
        };
        assert_eq!((ended, decoder.symbols_received()), (Err(Undecodable), SYMBOLS_MAX));
    }

    #[test]
    #[ignore = "slow"]
    fn the_cost_depends_on_the_size_of_the_difference() {
        let million: Vec<u64> = (0..1_000_000).map(hash).collect();
        for (differences, bytes_max) in [(1, 102), (100, 7_000), (10_000, 259_000)] {
            let (difference, bytes) = compare(&million, &million[differences..]);
            assert_eq!((difference.theirs.len(), difference.ours.len()), (differences, 0));
            println!("{differences} differences: {bytes} bytes");
            assert!(bytes <= bytes_max, "{differences} differences took {bytes} bytes");
        }
    }
}
