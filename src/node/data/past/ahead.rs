//! Finds writes that were stamped by a clock that was ahead.
//!
//! Such a stamp does not tell when the write was made. The state at a past time lacks the write, although the write may
//! be older. Once the host's clock has passed the stamp, nothing can detect this.

use folkmoot_contract::Coverage;
use folkmoot_core::clock::HybridTime;
use folkmoot_core::history::archive::{Selection, View};

use super::PastError;
use crate::History;
use crate::runtime::shared::block_in_place;

impl History {
    /// Returns the latest stamp that can be trusted. A write with a later stamp may really have been made before `at`.
    /// Call this function after the writes were read, so that new writes do not count.
    pub(super) fn last_trusted_stamp(&self, at: HybridTime) -> Result<HybridTime, PastError> {
        let (present, wall_ms) = (self.present()?, self.node.wall_ms());
        let skew_ms = self.node.inner.replica.read().config().max_clock_skew_ms;
        let [wall, plausible] = [wall_ms, wall_ms.saturating_add(skew_ms)].map(HybridTime::end_of_ms);
        // After the host's clock was set back, this node's stamps stay ahead. They are still in the right order. So if
        // `at` is such a stamp, each write with a later stamp was really made after `at`.
        Ok(if at > plausible { present.max(wall) } else { present.clamp(wall, plausible) })
    }

    /// True if the state at `at` lacks a write of the selected documents, and this write may be older than `at`.
    pub(super) fn has_writes_ahead(
        &self,
        view: &View,
        selection: &Selection,
        at: HybridTime,
    ) -> Result<bool, PastError> {
        let first = HybridTime(self.last_trusted_stamp(at)?.0.saturating_add(1));
        // Usually no segment has such a stamp, so this call reads no file.
        Ok(!view.changes(selection, first..=HybridTime::MAX, 1)?.is_empty() || view.base_is_ahead(selection, at)?)
    }
}

/// Corrects the coverage of a list of changes. The list lacks a write if only a base has it, with a stamp that is ahead.
pub(super) fn note_base_ahead(coverage: &mut Coverage, view: &View, selection: &Selection) -> Result<(), PastError> {
    coverage.clock_ahead = block_in_place(|| view.base_is_ahead(selection, coverage.at.0))?;
    coverage.complete &= !coverage.clock_ahead;
    Ok(())
}
