//! Tells which ops a view of the archive has, and which it lacks. The missing ops are its *gaps*. A read of the past
//! *starts* from a base (a stored snapshot) or from the empty state, and needs the ops after that start.
//!
//! The upkeep asks for the gaps every second, and a base lists a range of ops for every incarnation that the cluster
//! has ever had. So each base is turned into a clock once, which shares its unchanged rows with the live clock. The
//! work and the memory then depend only on the replicas that have written since.

use std::sync::{Arc, Weak};

use super::ranges::{OpRange, OpRanges};
use super::segment::{Segment, SegmentSummary};
use super::view::{ArchiveView, LiveStateInfo};
use crate::clock::{Clock, ReplicaId};

/// A base holds the whole state, and a busy cluster has a new gap every few seconds. So the bases that close gaps may
/// take this many bytes per millisecond, apart from their first bytes. That is half of the default retention.
const BASE_BYTES_PER_MS: u64 = 2;
const FREE_BASE_BYTES: u64 = 128 << 10;
const SPACING_MS_MAX: u64 = 3_600_000;

/// A cache of the version vector that each base (a stored snapshot) of the archive covers, in this node's slots. If a
/// base has ops of a replica that this node does not know yet, the cache holds that replica's id instead, and tries
/// again once the replica is known.
#[derive(Clone, Debug, Default)]
pub(super) struct BaseClocks(Vec<(Weak<Segment>, Result<Clock, ReplicaId>)>);

impl BaseClocks {
    /// `None` if the base has ops of an unknown replica, or cannot be read now.
    pub fn get_or_load(&mut self, base: &Arc<Segment>, live: &LiveStateInfo) -> Option<&Clock> {
        let is_known = |replica: &ReplicaId| live.replica_table.slot(replica).is_some();
        if self.get(base).is_none_or(|clock| clock.as_ref().is_err_and(is_known)) {
            let covered = base.read_full_summary().ok()?.covered;
            let clock = match covered.spans().iter().find(|span| span.first > 1 || !is_known(&span.replica)) {
                Some(span) => Err(span.replica),
                None => {
                    let rows = covered.to_clock(&live.replica_table);
                    let mut shared = live.clock.clone();
                    rows.differences(&live.clock).for_each(|(slot, seq, _)| shared.set(slot, seq));
                    Ok(shared)
                }
            };
            self.0.retain(|(other, _)| other.strong_count() > 0 && !std::ptr::eq(other.as_ptr(), Arc::as_ptr(base)));
            self.0.push((Arc::downgrade(base), clock));
        }
        self.get(base)?.as_ref().ok()
    }

    fn get(&self, base: &Arc<Segment>) -> Option<&Result<Clock, ReplicaId>> {
        self.0.iter().find(|(known, _)| std::ptr::eq(known.as_ptr(), Arc::as_ptr(base))).map(|(_, clock)| clock)
    }
}

impl ArchiveView {
    /// The live clock.
    pub(super) fn live_ops(&self) -> OpRanges {
        OpRanges::from_clock(&self.live.clock, self.replica_table())
    }

    /// The part of `ops` that the live clock covers.
    pub(super) fn live_part_of(&self, ops: &OpRanges) -> OpRanges {
        self.covered_part_of(ops, &self.live.clock)
    }

    /// The part of `ops` that `clock` covers.
    pub(super) fn covered_part_of(&self, ops: &OpRanges, clock: &Clock) -> OpRanges {
        let part =
            |span: &OpRange| OpRange::new(span.replica, span.first, span.last.min(self.seq(&span.replica, clock)));
        Vec::from_iter(ops.spans().iter().map(part)).into()
    }

    fn seq(&self, replica: &ReplicaId, clock: &Clock) -> u64 {
        self.replica_table().slot(replica).map_or(0, |slot| clock.get(slot))
    }

    /// True if the base contains all of `ops`. `None` stands for the empty state.
    pub(super) fn base_contains(&self, base: Option<&Arc<Segment>>, ops: &OpRanges) -> bool {
        let clock = self.clock_of(base);
        ops.spans().iter().all(|span| span.last <= self.seq(&span.replica, &clock))
    }

    /// The whole summary of one of this view's bases.
    pub(super) fn summary_of(&self, base: &Arc<Segment>) -> SegmentSummary {
        SegmentSummary {
            covered: OpRanges::from_clock(&self.clock_of(Some(base)), self.replica_table()),
            ..base.summary.clone()
        }
    }

    /// True if the segments with ops have everything that a base covers.
    pub(super) fn has_ops_of(&self, base: &Arc<Segment>) -> bool {
        let span = |(slot, seq)| OpRange::new(*self.replica_table().id(slot), 1, seq);
        self.clock_of(Some(base)).iter().all(|row| self.kept.contains(span(row)))
    }

    /// The least time between two bases that only close gaps, in milliseconds.
    pub(super) fn base_spacing_ms(&self) -> u64 {
        let bytes = self.bases.last().map_or(0, |base| base.source.bytes() as u64);
        (bytes.saturating_sub(FREE_BASE_BYTES) / BASE_BYTES_PER_MS).min(SPACING_MS_MAX)
    }

    /// The ops that the base contains. `None` stands for the empty state.
    pub(super) fn clock_of(&self, base: Option<&Arc<Segment>>) -> Clock {
        base.and_then(|base| self.base_clocks.get(base)?.clone().ok()).unwrap_or_default()
    }

    /// The ops that a read from this start lacks.
    pub(super) fn gaps(&self, base: Option<&Arc<Segment>>) -> OpRanges {
        self.oldest_gaps(base, usize::MAX)
    }

    /// True if a read from this start lacks no op.
    pub(super) fn has_no_gaps(&self, base: Option<&Arc<Segment>>) -> bool {
        self.oldest_gaps(base, 1).is_empty()
    }

    /// Like [`ArchiveView::gaps`], for the first replicas that have a gap.
    pub(super) fn oldest_gaps(&self, base: Option<&Arc<Segment>>, replicas: usize) -> OpRanges {
        let start = self.clock_of(base);
        let later = self.live.clock.above(&start);
        let spans = later.map(|(slot, seq)| OpRange::new(*self.replica_table().id(slot), start.get(slot) + 1, seq));
        OpRanges::from(Vec::from_iter(spans.filter(|span| !self.kept.contains(*span)).take(replicas)))
            .difference(&self.kept)
    }
}
