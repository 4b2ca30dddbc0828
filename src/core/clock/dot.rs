//! A dot identifies one op: the replica that wrote it, and a sequence number.

use std::fmt;

/// A short number that stands for a replica in dots and clocks, in place of its long id. It is the replica's position
/// in this node's [`ReplicaTable`](super::ReplicaTable), so another node numbers the same replica differently.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(pub u32);

impl Slot {
    /// Slots are 24 bits wide.
    pub const MAX: u32 = (1 << 24) - 1;

    /// The position in the replica table.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// The unique id of one op: the [`Slot`] of the replica that wrote the op, and the op's sequence number (*seq*) at that
/// replica. The first op of a replica has seq 1. Both are packed into a `u64`, with the slot in the high 24 bits and
/// the seq in the low 40 bits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot(pub u64);

impl Dot {
    /// The highest sequence number. At a thousand ops per second, a replica reaches it after about 34 years.
    pub const SEQ_MAX: u64 = (1 << 40) - 1;

    /// A seq above [`Dot::SEQ_MAX`] or a slot above [`Slot::MAX`] would identify another op. Decoders reject such
    /// values before they call this function.
    pub fn new(slot: Slot, seq: u64) -> Self {
        debug_assert!(seq <= Self::SEQ_MAX && slot.0 <= Slot::MAX);
        Self(u64::from(slot.0) << 40 | seq)
    }

    /// The replica that made the op.
    pub fn slot(self) -> Slot {
        Slot((self.0 >> 40) as u32)
    }

    /// The number of the op among those of its replica.
    pub fn seq(self) -> u64 {
        self.0 & Self::SEQ_MAX
    }
}

impl fmt::Debug for Dot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.slot().0, self.seq())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dot_keeps_slot_and_seq_at_their_limits() {
        for (slot, seq) in [(0, 1), (Slot::MAX, Dot::SEQ_MAX), (5, 0)] {
            let dot = Dot::new(Slot(slot), seq);
            assert_eq!((dot.slot(), dot.seq()), (Slot(slot), seq));
        }
    }
}
