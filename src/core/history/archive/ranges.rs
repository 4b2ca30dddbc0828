//! A set of ops, stored as ranges of sequence numbers for each replica. Unlike a version vector, it can have gaps, so
//! it can say which ops the archive has and which it lacks.

use serde::{Deserialize, Serialize};

use crate::clock::{Clock, Dot, HybridTime, ReplicaId, ReplicaTable};

/// The ops `first..=last` of one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OpRange {
    pub replica: ReplicaId,
    pub first: u64,
    pub last: u64,
    /// The replica's ops after `last` have later stamps than this. 0 if nothing is known.
    pub next_after: HybridTime,
}

impl OpRange {
    pub fn new(replica: ReplicaId, first: u64, last: u64) -> Self {
        Self { replica, first, last, next_after: HybridTime(0) }
    }
}

/// A set of ops that can have gaps, stored as sorted [`OpRange`]s that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<OpRange>")]
pub struct OpRanges(Vec<OpRange>);

impl From<Vec<OpRange>> for OpRanges {
    fn from(mut spans: Vec<OpRange>) -> Self {
        spans.retain(|span| 0 < span.first && span.first <= span.last && span.last <= Dot::SEQ_MAX);
        spans.sort_unstable();
        spans.dedup_by(|next, span| {
            let touches = next.replica == span.replica && next.first <= span.last + 1;
            if touches {
                span.last = span.last.max(next.last);
                span.next_after = span.next_after.max(next.next_after);
            }
            touches
        });
        spans.shrink_to_fit();
        Self(spans)
    }
}

impl OpRanges {
    pub fn from_clock(clock: &Clock, table: &ReplicaTable) -> Self {
        Vec::from_iter(clock.iter().map(|(slot, seq)| OpRange::new(*table.id(slot), 1, seq))).into()
    }

    /// The ops of each replica up to its first gap. Leaves out replicas that are not in `table`.
    pub fn to_clock(&self, table: &ReplicaTable) -> Clock {
        let whole = self.0.iter().filter(|span| span.first == 1);
        whole.filter_map(|span| Some((table.slot(&span.replica)?, span.last))).collect()
    }

    pub fn union<'a>(all: impl IntoIterator<Item = &'a Self>) -> Self {
        Vec::from_iter(all.into_iter().flat_map(|ranges| ranges.0.iter().copied())).into()
    }

    pub fn spans(&self) -> &[OpRange] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn overlapping(&self, with: OpRange) -> impl Iterator<Item = &OpRange> {
        let from = self.0.partition_point(|span| (span.replica, span.last) < (with.replica, with.first));
        self.0[from..].iter().take_while(move |span| span.replica == with.replica && span.first <= with.last)
    }

    pub fn contains(&self, part: OpRange) -> bool {
        self.overlapping(part).next().is_some_and(|span| span.first <= part.first && part.last <= span.last)
    }

    pub fn covers(&self, other: &Self) -> bool {
        other.0.iter().all(|span| self.contains(*span))
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        other.0.iter().any(|span| self.overlapping(*span).next().is_some())
    }

    pub fn difference(&self, other: &Self) -> Self {
        let mut left = Vec::new();
        for mut span in self.0.iter().copied() {
            for cut in other.overlapping(span) {
                left.push(OpRange::new(span.replica, span.first, cut.first - 1));
                span.first = cut.last + 1;
            }
            left.push(span);
        }
        left.into()
    }

    pub fn intersection(&self, other: &Self) -> Self {
        self.difference(&self.difference(other))
    }

    /// Returns a time that is earlier than the stamps of all ops in `gap`.
    pub fn stamp_before(&self, gap: &OpRange) -> HybridTime {
        let earlier = self.overlapping(OpRange::new(gap.replica, 0, gap.first)).filter(|span| span.last < gap.first);
        earlier.map(|span| span.next_after).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Each bit stands for a dot of one of two replicas.
    fn ranges(bits: u16) -> OpRanges {
        let span = |bit: u64| OpRange::new(ReplicaId::from_bytes(&[(bit / 8) as u8; 48]), bit % 8 + 1, bit % 8 + 1);
        Vec::from_iter((0..16).filter(|bit| bits >> bit & 1 == 1).map(span)).into()
    }

    proptest! {
        #[test]
        fn ranges_behave_like_sets(a: u16, b: u16) {
            prop_assert_eq!(OpRanges::union([&ranges(a), &ranges(b)]), ranges(a | b));
            prop_assert_eq!(ranges(a).difference(&ranges(b)), ranges(a & !b));
            prop_assert_eq!(ranges(a).intersection(&ranges(b)), ranges(a & b));
            prop_assert_eq!(ranges(a).covers(&ranges(b)), b & !a == 0);
            prop_assert_eq!(ranges(a).overlaps(&ranges(b)), a & b != 0);
        }
    }
}
