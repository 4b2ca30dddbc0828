//! Finds writes whose timestamps are in the future, because the writer's clock was ahead. They make a read of the past
//! unreliable.
//!
//! Such a timestamp does not tell when the write was made. The state at a past time lacks the write, although the write
//! may be older than that time. Once this host's clock has passed the timestamp, nothing can detect this.

use folkmoot_contract::Coverage;
use folkmoot_core::clock::HybridTime;
use folkmoot_core::history::archive::{ArchiveView, Selection};

use super::PastError;
use crate::History;
use crate::runtime::replica_lock::block_in_place;

impl History {
    /// Returns the latest stamp that can be trusted. A write with a later stamp may really have been made before `at`.
    /// Call this function after the writes were read, so that new writes do not count.
    pub(super) fn last_trusted_stamp(&self, at: HybridTime) -> Result<HybridTime, PastError> {
        let present = self.next_stamp()?;
        let wall_ms = self.node.wall_ms();
        let skew_ms = self.node.inner.replica.read().config().max_clock_skew_ms;
        let [wall, plausible] = [wall_ms, wall_ms.saturating_add(skew_ms)].map(HybridTime::end_of_ms);
        // After the host's clock was set back, this node's stamps stay ahead. They are still in the right order. So if
        // `at` is such a stamp, each write with a later stamp was really made after `at`.
        Ok(if at > plausible { present.max(wall) } else { present.clamp(wall, plausible) })
    }

    /// True if the state at `at` lacks a write of the selected documents, and this write may be older than `at`.
    pub(super) fn has_future_writes(
        &self,
        view: &ArchiveView,
        selection: &Selection,
        at: HybridTime,
    ) -> Result<bool, PastError> {
        let first = HybridTime(self.last_trusted_stamp(at)?.0.saturating_add(1));
        // Usually no segment has such a stamp, so this call reads no file.
        Ok(!view.changes(selection, first..=HybridTime::MAX, 1)?.is_empty() || view.is_base_ahead(selection, at)?)
    }
}

/// Marks a list of changes as incomplete if it lacks a write with a timestamp in the future. This happens if only a
/// base, which is a snapshot in the archive, has the write.
pub(super) fn mark_future_writes_in_base(
    coverage: &mut Coverage,
    view: &ArchiveView,
    selection: &Selection,
) -> Result<(), PastError> {
    coverage.clock_ahead = block_in_place(|| view.is_base_ahead(selection, coverage.at.0))?;
    coverage.complete &= !coverage.clock_ahead;
    Ok(())
}
