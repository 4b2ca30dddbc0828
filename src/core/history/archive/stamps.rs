//! Looks up writes by their stamps, and stamps by their writes: which documents changed between two times, and when an
//! op was made.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use super::cache::PartIndex;
use super::files::Result;
use super::merge::{SegmentMerger, Selection};
use super::ranges::OpRanges;
use super::segment::{Segment, SegmentIndex, SegmentKind};
use super::view::{ArchiveView, exact_from};
use crate::clock::{Clock, Dot, HybridTime, ReplicaTable};

impl ArchiveView {
    /// The documents that can differ between the ends of `range`, sorted. `None` if they are more than `limit`, or if
    /// ops may be missing. Raised stamps and those before `first_date` do not tell their time, and so may belong to any
    /// range.
    pub fn changed_documents(
        &self,
        selection: &Selection,
        range: RangeInclusive<HybridTime>,
        first_date: HybridTime,
        limit: usize,
    ) -> Result<Option<Vec<String>>> {
        let Some(base) =
            self.start_points().rev().find(|base| exact_from(*base) <= *range.start() && self.has_no_gaps(*base))
        else {
            return Ok(None);
        };
        // A base has ops after its own time if a clock was ahead.
        let mut segments = self.read_from(base, *range.end(), false).segments;
        segments.retain(|segment| segment.summary.kind == SegmentKind::Ops || segment.index.latest > *range.start());
        let has_undated = |index: &SegmentIndex| index.may_have_raised || index.earliest < first_date;
        segments.retain(|segment| segment.index.latest >= *range.start() || has_undated(&segment.index));
        let mut names = BTreeSet::new();
        for segment in &segments {
            let writes = self.index::<WritesByStamp>(segment, &selection.prefix)?;
            let mut seen = BTreeSet::new();
            for number in writes.documents_within(&range, first_date).filter(|number| seen.insert(*number)) {
                let name = &writes.names[number];
                names.extend(selection.contains(name).then(|| name.to_string()));
                if names.len() > limit {
                    return Ok(None);
                }
            }
        }
        Ok(Some(Vec::from_iter(names)))
    }

    /// The latest stamp of the newest ops that `dots` covers. `None` if the archive lacks one of them. Older ops do not
    /// count, because their stamps may be raised.
    pub fn stamp_of(&self, dots: &Clock) -> Result<Option<HybridTime>> {
        let table = self.replica_table();
        let earlier: Clock = dots.iter().map(|(slot, seq)| (slot, seq.saturating_sub(1))).collect();
        let newest = OpRanges::from_clock(dots, table).difference(&OpRanges::from_clock(&earlier, table));
        if !self.kept.covers(&newest) {
            return Ok(None);
        }
        let segments = self.ops.iter().filter(|ops| ops.summary.covered.overlaps(&newest));
        let indexes = segments.map(|ops| self.index::<StampsByDot>(ops, "")).collect::<Result<Vec<_>>>()?;
        let last_write = |(slot, seq)| indexes.iter().filter_map(|it| it.last_until(Dot::new(slot, seq))).max();
        Ok(dots.iter().filter_map(last_write).map(|(_, at)| at).max())
    }
}

/// The stamps at which the documents with one prefix changed, in one segment.
#[derive(Default)]
struct WritesByStamp {
    names: Vec<Box<str>>,
    /// Each stamp with the number of a document in `names`. Sorted.
    writes: Vec<(HybridTime, usize)>,
    /// The documents with raised stamps.
    raised: Vec<usize>,
}

impl PartIndex for WritesByStamp {
    /// A part is a prefix of names.
    fn build(segment: &Arc<Segment>, prefix: &str, table: &ReplicaTable) -> Result<Self> {
        let mut index = Self::default();
        let mut merge = merger_of_part(segment, prefix, table);
        while let Some((name, found)) = merge.next_document_by_segment()? {
            let mut stamps = Vec::from_iter(found.iter().flat_map(|(_, ops)| ops).map(|op| op.entry.at));
            stamps.sort_unstable();
            stamps.dedup();
            let number = index.names.len();
            index.names.push(name.into());
            index.writes.extend(stamps.iter().map(|at| (*at, number)));
            index.raised.extend(stamps.iter().any(|at| at.is_raised()).then_some(number));
        }
        index.writes.sort_unstable();
        index.names.shrink_to_fit();
        index.writes.shrink_to_fit();
        Ok(index)
    }

    fn bytes(&self) -> usize {
        let names: usize = self.names.iter().map(|name| size_of::<Box<str>>() + name.len()).sum();
        names + size_of_val(&self.writes[..]) + size_of_val(&self.raised[..])
    }
}

impl WritesByStamp {
    /// The document of each write that is within `range`, or whose stamp does not tell its time.
    fn documents_within(
        &self,
        range: &RangeInclusive<HybridTime>,
        first_date: HybridTime,
    ) -> impl Iterator<Item = usize> {
        let early = self.writes.iter().take_while(move |(at, _)| *at < first_date);
        let first = self.writes.partition_point(|(at, _)| at < range.start());
        let within = self.writes[first..].iter().take_while(move |(at, _)| at <= range.end());
        early.chain(within).map(|(_, number)| *number).chain(self.raised.iter().copied())
    }
}

/// The first dot and the stamp of each transaction in one segment. Sorted.
struct StampsByDot(Vec<(Dot, HybridTime)>);

impl PartIndex for StampsByDot {
    /// A part is a prefix of names.
    fn build(segment: &Arc<Segment>, prefix: &str, table: &ReplicaTable) -> Result<Self> {
        let mut stamps = Vec::new();
        let mut merge = merger_of_part(segment, prefix, table);
        while let Some((_, found)) = merge.next_document_by_segment()? {
            stamps.extend(found.iter().flat_map(|(_, ops)| ops).map(|op| (op.entry.dot, op.entry.at)));
        }
        stamps.sort_unstable();
        stamps.dedup_by_key(|(dot, at)| (dot.slot(), *at));
        stamps.shrink_to_fit();
        Ok(Self(stamps))
    }

    fn bytes(&self) -> usize {
        size_of_val(&self.0[..])
    }
}

impl StampsByDot {
    /// The last transaction of the dot's replica that begins at this dot or earlier.
    fn last_until(&self, dot: Dot) -> Option<(Dot, HybridTime)> {
        let earlier = &self.0[..self.0.partition_point(|(first, _)| *first <= dot)];
        earlier.last().copied().filter(|(first, _)| first.slot() == dot.slot())
    }
}

fn merger_of_part(segment: &Arc<Segment>, prefix: &str, table: &ReplicaTable) -> SegmentMerger {
    SegmentMerger::new(std::slice::from_ref(segment), table, &Selection::prefix(prefix), Clock::new())
}
