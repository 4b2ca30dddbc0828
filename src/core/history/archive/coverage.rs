//! Tells which ops a view has, and which it lacks.
//!
//! The upkeep asks this every second, and a base has a span for each start of the cluster. So each base is turned into
//! a clock once. The work then depends only on the replicas that have written since.

use std::sync::{Arc, Weak};

use super::ranges::{Ranges, Span};
use super::segment::Segment;
use super::view::View;
use crate::clock::{Clock, ReplicaTable};

/// A base holds the whole state, and a busy cluster has a new gap every few seconds. So the bases that close gaps may
/// take this many bytes per millisecond, apart from their first bytes. That is half of the default retention.
const BASE_BYTES_PER_MS: u64 = 2;
const FREE_BASE_BYTES: u64 = 128 << 10;
const SPACING_MS_MAX: u64 = 3_600_000;

/// The clocks of bases, in the slots of one node.
#[derive(Clone, Debug, Default)]
pub(super) struct BaseClocks(Vec<(Weak<Segment>, Clock)>);

impl BaseClocks {
    /// `None` if the base has ops of an unknown replica.
    pub fn learn(&mut self, base: &Arc<Segment>, table: &ReplicaTable) -> Option<&Clock> {
        let covered = &base.summary.covered;
        let is_known = |span: &Span| span.first == 1 && table.slot(&span.replica).is_some();
        if self.get(base).is_none() && covered.spans().iter().all(is_known) {
            self.0.retain(|(base, _)| base.strong_count() > 0);
            self.0.push((Arc::downgrade(base), covered.clock(table)));
        }
        self.get(base)
    }

    fn get(&self, base: &Arc<Segment>) -> Option<&Clock> {
        self.0.iter().find(|(known, _)| std::ptr::eq(known.as_ptr(), Arc::as_ptr(base))).map(|(_, clock)| clock)
    }
}

impl View {
    /// The live clock.
    pub(super) fn wanted(&self) -> Ranges {
        Ranges::of_clock(&self.live.clock, self.replica_table())
    }

    /// The part of `ops` that the live clock covers.
    pub(super) fn wanted_of(&self, ops: &Ranges) -> Ranges {
        let seq = |span: &Span| self.replica_table().slot(&span.replica).map_or(0, |slot| self.live.clock.get(slot));
        Vec::from_iter(ops.spans().iter().map(|span| Span::new(span.replica, span.first, span.last.min(seq(span)))))
            .into()
    }

    /// The least time between two bases that only close gaps, in milliseconds.
    pub(super) fn spacing_ms(&self) -> u64 {
        let bytes = self.bases.last().map_or(0, |base| base.source.bytes() as u64);
        (bytes.saturating_sub(FREE_BASE_BYTES) / BASE_BYTES_PER_MS).min(SPACING_MS_MAX)
    }

    /// The ops that a start contains.
    pub(super) fn clock_of(&self, base: Option<&Arc<Segment>>) -> Clock {
        let Some(base) = base else { return Clock::new() };
        self.base_clocks.get(base).cloned().unwrap_or_else(|| base.summary.covered.clock(self.replica_table()))
    }

    /// The ops that a read from this start lacks.
    pub(super) fn gaps(&self, base: Option<&Arc<Segment>>) -> Ranges {
        self.oldest_gaps(base, usize::MAX)
    }

    /// True if a read from this start lacks no op.
    pub(super) fn is_whole(&self, base: Option<&Arc<Segment>>) -> bool {
        self.oldest_gaps(base, 1).is_empty()
    }

    /// Like [`View::gaps`], for the first replicas that have a gap.
    pub(super) fn oldest_gaps(&self, base: Option<&Arc<Segment>>, replicas: usize) -> Ranges {
        let start = self.clock_of(base);
        let later = self.live.clock.above(&start);
        let spans = later.map(|(slot, seq)| Span::new(*self.replica_table().id(slot), start.get(slot) + 1, seq));
        Ranges::from(Vec::from_iter(spans.filter(|span| !self.kept.contains(*span)).take(replicas))).without(&self.kept)
    }
}
