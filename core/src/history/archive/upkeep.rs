//! Keeps the archive small and fast: merges segments, makes bases, and deletes old history.

use std::sync::Arc;

use super::base::Snapshot;
use super::files::Result;
use super::merge::combine;
use super::ranges::Ranges;
use super::segment::{Kind, Segment, SegmentWriter, Summary};
use super::store::Archive;
use super::view::{Live, View};
use crate::clock::{HybridTime, NodeId};
use crate::ordered::OrderedMap;

/// This many segments of a similar size are merged into one.
const FAN_IN: usize = 8;
/// All segments below this size count as similar.
const SMALL_BYTES: usize = 32 << 10;
/// Segments of this size before compression are not merged any more.
const LARGE_BYTES: usize = 4 << 20;

/// Says how much history a node keeps. The lower of the two limits applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    pub age_ms: u64,
    /// The size of all files. The newest base and the ops after it stay even if they exceed this size.
    pub bytes: u64,
    /// The time between two bases. With a shorter time, reads are faster, but the bases need more space.
    pub base_ms: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self { age_ms: 7 * 24 * 3_600_000, bytes: 2 << 30, base_ms: 6 * 3_600_000 }
    }
}

/// The state of the node at one tick.
#[derive(Debug)]
pub struct Surroundings {
    pub live: Live,
    /// The peers with a link.
    pub peers: Vec<NodeId>,
    pub wall_ms: u64,
    pub mono_ms: u64,
    /// The number of entries that repairs have changed since the start.
    pub repaired: u64,
}

#[derive(Debug)]
pub struct Upkeep {
    retention: Retention,
    /// If peers do not provide missing ops within this time, a new base closes the gap.
    gap_ms: u64,
    /// Missing ops, and the time at which they were first noticed.
    gap: Option<(Ranges, u64)>,
    /// The snapshot for the next base. It waits until its ops are committed.
    snapshot: Option<Snapshot>,
    repaired: u64,
    /// After an error, the upkeep pauses until this time.
    paused_until_ms: u64,
    /// The size of the archive at the last tick.
    pub bytes: usize,
}

impl Upkeep {
    pub fn new(retention: Retention, gap_ms: u64) -> Self {
        // History can be deleted only up to a base, so a short retention needs frequent bases.
        let retention = Retention { base_ms: retention.base_ms.min(retention.age_ms / 4).max(1), ..retention };
        Self { retention, gap_ms, gap: None, snapshot: None, repaired: 0, paused_until_ms: 0, bytes: 0 }
    }

    /// Does the work that is due. Call this about once a second.
    pub fn tick(&mut self, archive: &Archive, now: &Surroundings, snapshot: impl FnOnce() -> Snapshot) -> Result<()> {
        if now.mono_ms < self.paused_until_ms {
            return Ok(());
        }
        let view = archive.outline(now.live.clone());
        self.bytes = view.bytes();
        if self.snapshot.is_none() && self.is_base_due(&view, now) {
            self.snapshot = Some(snapshot());
        }
        let done = if let Some(base) = self.new_horizon(&view, now.wall_ms) {
            expire(archive, &view, &base.summary)
        } else if let Some(snapshot) = self.snapshot.take_if(|snapshot| now.live.clock.covers_all(&snapshot.live.clock))
        {
            archive.add_base(snapshot, HybridTime::end_of_ms(now.wall_ms))
        } else {
            to_merge(&view).try_for_each(|segments| archive.replace(&segments, &combine(&segments)?))
        };
        done.inspect_err(|_| self.paused_until_ms = now.mono_ms + self.gap_ms)
    }

    fn is_base_due(&mut self, view: &View, now: &Surroundings) -> bool {
        let start = view.current_start(HybridTime::end_of_ms(now.wall_ms));
        let gaps = view.gaps(start);
        self.gap.take_if(|(gap, _)| !gap.overlaps(&gaps));
        if !gaps.is_empty() {
            return now.mono_ms >= self.gap.get_or_insert((gaps, now.mono_ms)).1 + self.gap_ms;
        }
        let is_later = |ops: &&Arc<Segment>| {
            start.is_none_or(|base| !base.summary.covered.covers(&ops.summary.covered.within(&view.wanted)))
        };
        let later = view.ops.iter().filter(is_later);
        let since = start.map(|base| base.summary.at).or(later.clone().map(|ops| ops.index.earliest).min());
        std::mem::replace(&mut self.repaired, now.repaired) != now.repaired
            // If history is turned on again for a field, its history begins at the next base.
            || later.clone().chain(start).any(|segment| !now.live.omitted.covers(&segment.summary.omitted))
            || since.is_some_and(|since| since.ms().saturating_add(self.retention.base_ms) <= now.wall_ms)
            || later.map(|ops| ops.source.bytes() as u64).sum::<u64>() > self.retention.bytes / 4
    }

    /// Returns a base if the history before it must be deleted.
    fn new_horizon<'a>(&self, view: &'a View, wall_ms: u64) -> Option<&'a Arc<Segment>> {
        let Retention { age_ms, bytes, base_ms } = self.retention;
        let is_candidate =
            |base: &&Arc<Segment>| base.summary.at > view.retained_from() && base.summary.at.ms() <= wall_ms;
        let mut bases = view.bases.iter().filter(is_candidate);
        let oldest = bases.next()?;
        // Also count the bases. Otherwise a clock that jumps ahead would delete the whole history.
        let is_old =
            oldest.summary.at.ms().saturating_add(age_ms) <= wall_ms && bases.count() as u64 >= age_ms / base_ms;
        (is_old || view.bytes() as u64 > bytes).then_some(oldest)
    }
}

/// Deletes the history before a base.
fn expire(archive: &Archive, view: &View, base: &Summary) -> Result<()> {
    let is_expired = |segment: &&Arc<Segment>| match (segment.summary.kind, &segment.summary.covered) {
        // No base covers discarded ops, so they expire by their age.
        (Kind::Ops, covered) if segment.index.latest < base.at => base.covered.covers(&covered.within(&view.wanted)),
        (Kind::Ops, covered) => base.covered.covers(covered),
        (Kind::Base | Kind::Horizon, _) => segment.summary.at < base.at,
    };
    let horizon = SegmentWriter::new(view.replica_table()).finish(&Summary { kind: Kind::Horizon, ..base.clone() });
    archive.replace(&Vec::from_iter(view.all.iter().filter(is_expired).cloned()), &horizon)
}

/// The groups of segments to merge. The same bases cover all segments of a group, so these segments expire together.
fn to_merge(view: &View) -> impl Iterator<Item = Vec<Arc<Segment>>> {
    let mut groups: OrderedMap<_, Vec<_>> = OrderedMap::new();
    for ops in view.ops.iter().filter(|ops| ops.is_saved() && ops.index.raw_bytes() < LARGE_BYTES) {
        let base = view.bases.iter().position(|base| base.summary.covered.covers(&ops.summary.covered));
        let size = (ops.index.raw_bytes() / SMALL_BYTES).checked_ilog(FAN_IN);
        groups.entry((base, size)).or_default().push(ops.clone());
    }
    groups.into_values().filter_map(|group| group.get(..FAN_IN).map(<[_]>::to_vec))
}
