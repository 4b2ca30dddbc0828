//! The background maintenance of the archive of past ops, which keeps it small and fast. It merges small segments
//! (files of ops), writes *bases* (snapshots from which reads can start), and deletes the history that is beyond the
//! retention.
//!
//! # Known limits
//!
//! - If no peer has the history that a catch-up has skipped, a snapshot closes the gap. After a second gap, the next
//!   snapshot waits about 8 minutes for each MB of its size, up to an hour.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::base::LiveStateSnapshot;
use super::files::{ArchiveError, Result};
use super::merge::combine;
use super::ranges::OpRanges;
use super::segment::{Segment, SegmentKind, SegmentSummary, SegmentWriter};
use super::store::Archive;
use super::throttle::ArchiveThrottle;
use super::view::{ArchiveView, LiveStateInfo, exact_from};
use crate::clock::{HybridTime, NodeId};

/// This many segments of a similar size are merged into one.
const FAN_IN: usize = 8;
/// All segments below this size count as similar.
const SMALL_BYTES: usize = 32 << 10;
/// Segments of this size before compression are not merged any more.
const LARGE_BYTES: usize = 4 << 20;
/// A base up to this size is always worth its cost.
const SMALL_BASE_BYTES: u64 = 1 << 20;
/// A larger base waits until the new ops have this fraction of its size.
const BASE_TO_OPS: u64 = 4;
/// A tick visits every replica that has written within the retention, so an idle node ticks only once a minute.
const IDLE_INTERVAL_MS_MAX: u64 = 60_000;

/// An [`EarlyTruncation`] stays known for at least this long, so that a person sees its alert.
const TRUNCATION_KNOWN_MS_MIN: u64 = 15 * 60_000;

/// Says how much history a node keeps, as a maximum age and a maximum size. History is deleted when it exceeds either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// How long history is kept, in milliseconds.
    pub age_ms: u64,
    /// The size of all files. The newest base and the ops after it stay even if they exceed this size.
    pub bytes: u64,
    /// The time between two bases. With a shorter time, reads are faster, but the bases need more space. If little
    /// has changed, the next base waits for a quarter of `age_ms`.
    pub base_ms: u64,
}

impl Default for Retention {
    fn default() -> Self {
        Self { age_ms: 7 * 24 * 3_600_000, bytes: 2 << 30, base_ms: 6 * 3_600_000 }
    }
}

/// How much disk space the archive of past ops may use, given what is free on the disk now.
#[derive(Clone, Copy, Debug)]
pub struct ArchiveSpace {
    /// The history may grow by this size. If it is negative, the history must shrink.
    pub spare_bytes: i64,
    /// The history does not shrink below this size.
    pub kept_bytes: u64,
}

/// Describes the last time that the archive deleted history before its retention had ended, because it ran out of
/// space. The node shows this in an alert.
#[derive(Clone, Debug)]
pub struct EarlyTruncation {
    /// How far the history reached back afterwards.
    pub kept_ms: u64,
    /// How far it should reach back.
    pub age_ms: u64,
    /// True if the disk was the limit, and false if [`Retention::bytes`] was.
    pub is_for_disk: bool,
    /// The document that has caused most of the history, if there is one.
    pub busiest: Option<String>,
    /// If the writes go on, the next truncation comes before this monotonic time.
    known_until_ms: u64,
}

/// What the node tells the archive's background work at each tick: its current version vector, its peers and the time.
#[derive(Debug)]
pub struct ArchiveContext {
    /// What the archive needs to know about the current state.
    pub live: LiveStateInfo,
    /// The peers with a link.
    pub peers: Vec<NodeId>,
    /// True while catch-ups need the whole link. The missing history waits, because it is as large again.
    pub is_link_needed: bool,
    /// The current time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The monotonic time, in milliseconds.
    pub mono_ms: u64,
    /// The number of entries that repairs have changed since the start.
    pub repaired: u64,
}

/// The background maintenance of the archive. It merges segments, writes new bases (snapshots from which reads can
/// start), and removes history beyond the retention.
#[derive(Debug)]
pub struct ArchiveUpkeep {
    retention: Retention,
    /// If peers do not provide missing ops within this time, a new base closes the gap.
    gap_timeout_ms: u64,
    /// Missing ops, and the time at which they were first noticed.
    gap: Option<(OpRanges, u64)>,
    /// The time at which a base was last due for a gap.
    gap_closed_ms: Option<u64>,
    /// The snapshot for the next base. It waits until its ops are committed.
    snapshot: Option<LiveStateSnapshot>,
    repaired: u64,
    /// After an error, the upkeep pauses until this time.
    paused_until_ms: u64,
    /// For the time of each base, the monotonic time at which this process first saw it.
    first_seen_ms: BTreeMap<HybridTime, u64>,
    /// The size of the archive at the last tick.
    pub bytes: usize,
    /// The size of the newest base at the last tick.
    pub base_bytes: u64,
    /// The size of the segments that waited for a merge at the last tick, before compression.
    pub unmerged_bytes: usize,
    /// True if the last tick has left a full group of segments. Then the next tick should follow soon.
    pub is_behind: bool,
    /// Set this before each tick, if the disk has a limit.
    pub space: Option<ArchiveSpace>,
    /// Set this before each tick. True if the node refuses writes for lack of space.
    pub is_disk_full: bool,
    /// True if the last tick has deleted history for its size, or has prepared that.
    pub is_shrinking: bool,
    /// Set while the size of the history keeps it shorter than its retention.
    pub truncation: Option<EarlyTruncation>,
    /// The last error. It stays until all due work is done.
    pub failure: Option<ArchiveError>,
}

impl ArchiveUpkeep {
    /// Starts the upkeep of an archive with this retention.
    pub fn new(retention: Retention, gap_timeout_ms: u64) -> Self {
        // History can be deleted only up to a base, so a short retention needs frequent bases.
        let retention = Retention { base_ms: retention.base_ms.min(retention.age_ms / 4).max(1), ..retention };
        Self {
            retention,
            gap_timeout_ms,
            gap: None,
            gap_closed_ms: None,
            snapshot: None,
            repaired: 0,
            paused_until_ms: 0,
            first_seen_ms: BTreeMap::new(),
            bytes: 0,
            base_bytes: 0,
            unmerged_bytes: 0,
            is_behind: false,
            space: None,
            is_disk_full: false,
            is_shrinking: false,
            truncation: None,
            failure: None,
        }
    }

    /// While nothing is written, the ticks may be this far apart, in milliseconds.
    pub fn idle_interval_ms(&self) -> u64 {
        IDLE_INTERVAL_MS_MAX.min(self.retention.base_ms / 4)
    }

    /// Does the work that is due. Call this about once a second. A merge calls `pause` after each small portion of its
    /// work, unless the merges are behind.
    pub fn tick(
        &mut self,
        archive: &Archive,
        now: &ArchiveContext,
        snapshot: impl FnOnce() -> LiveStateSnapshot,
        pause: &dyn Fn(),
    ) -> Result<()> {
        self.is_shrinking = false;
        self.is_behind = false;
        self.truncation.take_if(|cut| cut.known_until_ms <= now.mono_ms);
        if now.mono_ms < self.paused_until_ms {
            return Ok(());
        }
        let view = archive.coverage_view(now.live.clone());
        self.bytes = view.bytes();
        self.base_bytes = view.bases.last().map_or(0, |base| base.source.bytes() as u64);
        let first_seen_ms = |at| (at, self.first_seen_ms.get(&at).copied().unwrap_or(now.mono_ms));
        self.first_seen_ms = view.bases.iter().map(|base| first_seen_ms(base.summary.at)).collect();
        if self.snapshot.is_none() && (self.is_base_due(&view, now) || self.blocks_writes(&view, now)) {
            self.snapshot = Some(snapshot());
        }
        self.work(archive, &view, now, pause).inspect_err(|error| {
            self.paused_until_ms = now.mono_ms + self.gap_timeout_ms;
            self.failure = Some(error.clone());
        })
    }

    fn disk_bytes_max(&self) -> u64 {
        let allowed =
            |space: ArchiveSpace| (self.bytes as u64).saturating_add_signed(space.spare_bytes).max(space.kept_bytes);
        self.space.map_or(u64::MAX, allowed)
    }

    fn bytes_max(&self) -> u64 {
        self.retention.bytes.min(self.disk_bytes_max())
    }

    /// True if the disk is so full that even the newest base must be replaced. This needs its own rule: while writes
    /// are refused, no new ops make the next base due.
    fn blocks_writes(&self, view: &ArchiveView, now: &ArchiveContext) -> bool {
        self.is_disk_full && self.bytes as u64 > self.disk_bytes_max() && self.new_horizon(view, now).is_none()
    }

    /// History can be deleted only up to a base. If it leaves no room for that base, all of it must go.
    fn add_base(
        &self,
        archive: &Archive,
        view: &ArchiveView,
        snapshot: LiveStateSnapshot,
        now: &ArchiveContext,
    ) -> Result<()> {
        let added = archive.add_base(snapshot, HybridTime::end_of_ms(now.wall_ms));
        match added {
            Ok(()) => archive.is_dropped_for_space.store(false, Ordering::Relaxed),
            Err(ArchiveError::Disk(_)) if self.bytes as u64 > self.disk_bytes_max() => {
                tracing::warn!(bytes = self.bytes, "the disk has no room for a base, so this node deletes its history");
                archive.is_dropped_for_space.store(true, Ordering::Relaxed);
                archive.remove(&[&view.ops[..], &view.bases[..]].concat());
            }
            Err(_) => {}
        }
        added
    }

    fn work(&mut self, archive: &Archive, view: &ArchiveView, now: &ArchiveContext, pause: &dyn Fn()) -> Result<()> {
        let groups = mergeable_groups(view);
        self.unmerged_bytes = groups.iter().flatten().map(|segment| segment.index.raw_bytes()).sum();
        if let Some(segment) = self.removable_future_segment(view, HybridTime::end_of_ms(now.wall_ms)) {
            segment.retire();
            self.is_shrinking = self.bytes as u64 > self.bytes_max();
            return Ok(());
        }
        let horizon = self.new_horizon(view, now);
        self.is_shrinking = self.bytes as u64 > self.bytes_max() && (horizon.is_some() || self.snapshot.is_some());
        if let Some(base) = horizon {
            if self.is_shrinking {
                let age_ms = self.retention.age_ms;
                let kept_ms = now.wall_ms.saturating_sub(base.summary.at.ms());
                let known_until_ms = now.mono_ms + kept_ms.min(age_ms).max(TRUNCATION_KNOWN_MS_MIN);
                let busiest = busiest(view).or_else(|| self.truncation.take().filter(|_| view.ops.is_empty())?.busiest);
                let is_for_disk = self.bytes_max() < self.retention.bytes;
                self.truncation = Some(EarlyTruncation { kept_ms, age_ms, is_for_disk, busiest, known_until_ms });
            }
            return expire(archive, view, &view.summary_of(base));
        }
        match self.snapshot.take_if(|snapshot| now.live.clock.covers_all(&snapshot.live.clock)) {
            Some(snapshot) => self.add_base(archive, view, snapshot, now)?,
            None => {
                let is_behind = groups.iter().any(|group| group.len() >= 2 * FAN_IN);
                let mut pace = if is_behind { ArchiveThrottle::default() } else { ArchiveThrottle::new(pause) };
                for group in &groups {
                    archive.replace(&group[..FAN_IN], &combine(&group[..FAN_IN], &mut pace)?)?;
                }
                self.is_behind = is_behind;
            }
        }
        self.failure.take_if(|_| self.snapshot.is_none());
        Ok(())
    }

    /// Returns a horizon or a base that was made while the clock was ahead, and can be deleted. A horizon with a future
    /// time would stop the retention until that time.
    fn removable_future_segment<'a>(&self, view: &'a ArchiveView, now: HybridTime) -> Option<&'a Arc<Segment>> {
        let start = view.current_base(now);
        // The clock may be wrong now instead. So delete a base only if space is short and no read needs the base.
        let may_go = view.bytes() as u64 > self.bytes_max() && view.has_no_gaps(start);
        let bases = view.bases.iter().filter(|base| may_go && exact_from(start) <= base.summary.exact_from);
        view.horizon.iter().chain(bases).find(|segment| segment.summary.at > now)
    }

    fn is_base_due(&mut self, view: &ArchiveView, now: &ArchiveContext) -> bool {
        let start = view.current_base(HybridTime::end_of_ms(now.wall_ms));
        let gaps = view.gaps(start);
        self.gap.take_if(|(gap, _)| !gap.overlaps(&gaps));
        if !gaps.is_empty() {
            let spacing_ms = view.base_spacing_ms().min(self.retention.base_ms);
            let is_due = now.mono_ms >= self.gap.get_or_insert((gaps, now.mono_ms)).1 + self.gap_timeout_ms
                && self.gap_closed_ms.is_none_or(|closed_ms| now.mono_ms >= closed_ms + spacing_ms);
            if is_due {
                self.gap_closed_ms = Some(now.mono_ms);
            }
            // A history that is too large can shrink only at a base, so it does not wait for the missing ops.
            if is_due || self.bytes as u64 <= self.bytes_max() {
                return is_due;
            }
        }
        let is_later = |ops: &&Arc<Segment>| {
            start.is_none() || !view.base_contains(start, &view.live_part_of(&ops.summary.covered))
        };
        let later = view.ops.iter().filter(is_later);
        let since = start.map(|base| base.summary.at).or(later.clone().map(|ops| ops.index.earliest).min());
        let is_older = |ms: u64| since.is_some_and(|since| since.ms().saturating_add(ms) <= now.wall_ms);
        let new_bytes: u64 = later.clone().map(|ops| ops.source.bytes() as u64).sum();
        let is_worth_it = self.base_bytes <= SMALL_BASE_BYTES.max(BASE_TO_OPS * new_bytes);
        std::mem::replace(&mut self.repaired, now.repaired) != now.repaired
            // If history is turned on again for a field, its history begins at the next base.
            || later.clone().chain(start).any(|segment| !now.live.omitted.covers(&segment.summary.omitted))
            || is_worth_it && (is_older(self.retention.base_ms) || new_bytes > self.bytes_max() / 4)
            // Without later bases, ops would never expire.
            || is_older(self.retention.age_ms / 4) && view.ops.iter().any(|ops| !ops.index.blocks.is_empty())
    }

    /// Returns a base if the history before it must be deleted.
    fn new_horizon<'a>(&self, view: &'a ArchiveView, now: &ArchiveContext) -> Option<&'a Arc<Segment>> {
        let Retention { age_ms, base_ms, .. } = self.retention;
        let wall_ms = now.wall_ms;
        let is_candidate =
            |base: &&Arc<Segment>| base.summary.at > view.retained_from() && base.summary.at.ms() <= wall_ms;
        let mut bases = view.bases.iter().filter(is_candidate);
        let oldest = bases.next()?;
        // A clock that jumps ahead must not delete the whole history, so the age needs a second proof: the number of
        // newer bases, or the monotonic clock. The monotonic clock is needed because a node with a full disk saves no
        // new bases. One base proves at most a quarter of the age.
        let known_ms = self.first_seen_ms.get(&oldest.summary.at).map_or(0, |ms| now.mono_ms.saturating_sub(*ms));
        let (proven_ms, _) = bases.clone().fold((0u64, oldest.summary.at.ms()), |(sum, previous_ms), base| {
            (sum.saturating_add((base.summary.at.ms() - previous_ms).min(age_ms / 4)), base.summary.at.ms())
        });
        let is_proven = bases.count() as u64 >= age_ms / base_ms || proven_ms.max(known_ms) >= age_ms;
        let is_old = oldest.summary.at.ms().saturating_add(age_ms) <= wall_ms && is_proven;
        (is_old || view.bytes() as u64 > self.bytes_max()).then_some(oldest)
    }
}

/// The document with more than half of the ops' size. A busy document ends each block that has its ops, so the indexes
/// of the segments are enough.
fn busiest(view: &ArchiveView) -> Option<String> {
    let mut by_document = BTreeMap::<&str, usize>::new();
    let mut all = 0;
    for block in view.ops.iter().flat_map(|ops| &ops.index.blocks) {
        *by_document.entry(&block.last_document).or_default() += block.len;
        all += block.len;
    }
    by_document.into_iter().find(|(_, bytes)| *bytes > (all / 2).max(SMALL_BYTES)).map(|(name, _)| name.to_owned())
}

/// Deletes the history before a base.
fn expire(archive: &Archive, view: &ArchiveView, base: &SegmentSummary) -> Result<()> {
    let is_expired = |segment: &&Arc<Segment>| match (segment.summary.kind, &segment.summary.covered) {
        // No base covers discarded ops, so they expire by their age.
        (SegmentKind::Ops, covered) if segment.index.latest < base.at => {
            base.covered.covers(&view.live_part_of(covered))
        }
        (SegmentKind::Ops, covered) => base.covered.covers(covered),
        (SegmentKind::Base | SegmentKind::Horizon, _) => segment.summary.at < base.at,
    };
    let horizon =
        SegmentWriter::new(view.replica_table()).finish(&SegmentSummary { kind: SegmentKind::Horizon, ..base.clone() });
    let expired = Vec::from_iter(view.all.iter().filter(is_expired).cloned());
    // On a full disk, the horizon fits only afterwards.
    archive.replace(&expired, &horizon).inspect_err(|_| archive.remove(&expired))
}

/// The groups with enough segments for a merge. The same bases cover all segments of a group, so these segments expire
/// together.
fn mergeable_groups(view: &ArchiveView) -> Vec<Vec<Arc<Segment>>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for ops in view.ops.iter().filter(|ops| ops.is_saved() && ops.index.raw_bytes() < LARGE_BYTES) {
        let base = view.bases.iter().position(|base| view.base_contains(Some(base), &ops.summary.covered));
        let size = (ops.index.raw_bytes() / SMALL_BYTES).checked_ilog(FAN_IN);
        groups.entry((base, size)).or_default().push(ops.clone());
    }
    groups.into_values().filter(|group| group.len() >= FAN_IN).collect()
}
