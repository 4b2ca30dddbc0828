//! Keeps the archive small and fast: merges segments, makes bases, and deletes old history.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::base::Snapshot;
use super::files::{ArchiveError, Result};
use super::merge::combine;
use super::ranges::Ranges;
use super::segment::{Kind, Segment, SegmentWriter, Summary};
use super::store::Archive;
use super::view::{Live, View, exact_from};
use crate::clock::{HybridTime, NodeId};

/// This many segments of a similar size are merged into one.
const FAN_IN: usize = 8;
/// All segments below this size count as similar.
const SMALL_BYTES: usize = 32 << 10;
/// Segments of this size before compression are not merged any more.
const LARGE_BYTES: usize = 4 << 20;

/// Says how much history a node keeps. The lower of the two limits applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// How long history is kept, in milliseconds.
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
    /// What the archive needs to know about the current state.
    pub live: Live,
    /// The peers with a link.
    pub peers: Vec<NodeId>,
    /// The current time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The monotonic time, in milliseconds.
    pub mono_ms: u64,
    /// The number of entries that repairs have changed since the start.
    pub repaired: u64,
}

/// Writes new bases, and removes history beyond the retention.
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
    /// For the time of each base, the monotonic time at which this process first saw it.
    first_seen_ms: BTreeMap<HybridTime, u64>,
    /// The size of the archive at the last tick.
    pub bytes: usize,
    /// The last error. It stays until all due work is done.
    pub failure: Option<ArchiveError>,
}

impl Upkeep {
    /// Starts the upkeep of an archive with this retention.
    pub fn new(retention: Retention, gap_ms: u64) -> Self {
        // History can be deleted only up to a base, so a short retention needs frequent bases.
        let retention = Retention { base_ms: retention.base_ms.min(retention.age_ms / 4).max(1), ..retention };
        let (gap, snapshot, repaired, paused_until_ms, first_seen_ms, bytes, failure) = Default::default();
        Self { retention, gap_ms, gap, snapshot, repaired, paused_until_ms, first_seen_ms, bytes, failure }
    }

    /// Does the work that is due. Call this about once a second.
    pub fn tick(&mut self, archive: &Archive, now: &Surroundings, snapshot: impl FnOnce() -> Snapshot) -> Result<()> {
        if now.mono_ms < self.paused_until_ms {
            return Ok(());
        }
        let view = archive.outline(now.live.clone());
        self.bytes = view.bytes();
        let first_seen_ms = |at| (at, self.first_seen_ms.get(&at).copied().unwrap_or(now.mono_ms));
        self.first_seen_ms = view.bases.iter().map(|base| first_seen_ms(base.summary.at)).collect();
        if self.snapshot.is_none() && self.is_base_due(&view, now) {
            self.snapshot = Some(snapshot());
        }
        self.work(archive, &view, now).inspect_err(|error| {
            (self.paused_until_ms, self.failure) = (now.mono_ms + self.gap_ms, Some(error.clone()));
        })
    }

    fn work(&mut self, archive: &Archive, view: &View, now: &Surroundings) -> Result<()> {
        if let Some(segment) = self.spare_future(view, HybridTime::end_of_ms(now.wall_ms)) {
            segment.retire();
            return Ok(());
        }
        if let Some(base) = self.new_horizon(view, now) {
            return expire(archive, view, &base.summary);
        }
        match self.snapshot.take_if(|snapshot| now.live.clock.covers_all(&snapshot.live.clock)) {
            Some(snapshot) => archive.add_base(snapshot, HybridTime::end_of_ms(now.wall_ms))?,
            None => to_merge(view).try_for_each(|segments| archive.replace(&segments, &combine(&segments)?))?,
        }
        self.failure.take_if(|_| self.snapshot.is_none());
        Ok(())
    }

    /// Returns a horizon or a base that was made while the clock was ahead, and can be deleted. A horizon with a future
    /// time would stop the retention until that time.
    fn spare_future<'a>(&self, view: &'a View, now: HybridTime) -> Option<&'a Arc<Segment>> {
        let start = view.current_start(now);
        // The clock may be wrong now instead. So delete a base only if space is short and no read needs the base.
        let may_go = view.bytes() as u64 > self.retention.bytes && view.gaps(start).is_empty();
        let bases = view.bases.iter().filter(|base| may_go && exact_from(start) <= base.summary.exact_from);
        view.horizon.iter().chain(bases).find(|segment| segment.summary.at > now)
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
    fn new_horizon<'a>(&self, view: &'a View, now: &Surroundings) -> Option<&'a Arc<Segment>> {
        let (Retention { age_ms, bytes, base_ms }, wall_ms) = (self.retention, now.wall_ms);
        let is_candidate =
            |base: &&Arc<Segment>| base.summary.at > view.retained_from() && base.summary.at.ms() <= wall_ms;
        let mut bases = view.bases.iter().filter(is_candidate);
        let oldest = bases.next()?;
        // A clock that jumps ahead must not delete the whole history, so the age needs a second proof: the number of
        // newer bases, or the monotonic clock. The monotonic clock is needed because a node with a full disk saves no
        // new bases.
        let known_ms = self.first_seen_ms.get(&oldest.summary.at).map_or(0, |ms| now.mono_ms.saturating_sub(*ms));
        let is_proven = bases.count() as u64 >= age_ms / base_ms || known_ms >= age_ms;
        let is_old = oldest.summary.at.ms().saturating_add(age_ms) <= wall_ms && is_proven;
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
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ops in view.ops.iter().filter(|ops| ops.is_saved() && ops.index.raw_bytes() < LARGE_BYTES) {
        let base = view.bases.iter().position(|base| base.summary.covered.covers(&ops.summary.covered));
        let size = (ops.index.raw_bytes() / SMALL_BYTES).checked_ilog(FAN_IN);
        groups.entry((base, size)).or_default().push(ops.clone());
    }
    groups.into_values().filter_map(|group| group.get(..FAN_IN).map(<[_]>::to_vec))
}
