//! Makes a *base* from the live state. A base is a snapshot of all documents in the archive, from which a read of the
//! past can start instead of applying all earlier ops.
//!
//! Clocks can run ahead, so the live state can contain ops that are stamped after the time of the base. The base keeps
//! these ops, and also the values that they replaced. It takes both from the archive. So one base is enough for a read.

use std::sync::Arc;

use super::files::Result;
use super::merge::{Selection, sort_and_dedup};
use super::ranges::OpRanges;
use super::segment::{OmittedFields, PastOp, Segment, SegmentKind, SegmentSummary, SegmentWriter};
use super::store::Archive;
use super::view::{ArchiveView, LiveStateInfo, exact_from, replaced_by};
use crate::clock::HybridTime;
use crate::document::Document;
use crate::document::batch::Dots;

/// The documents of the replica at one version vector, from which the archive writes a new base (a starting point for
/// reads of the past). It shares its pages with the replica.
#[derive(Debug)]
pub struct LiveStateSnapshot {
    /// What the archive needs to know about the current state.
    pub live: LiveStateInfo,
    /// Sorted by name.
    pub documents: Vec<(Arc<str>, Document)>,
    /// The latest stamp of all ops that the clock covers.
    pub latest: HybridTime,
}

impl ArchiveView {
    /// Returns the best base for reads at `now` or later.
    pub(super) fn current_base(&self, now: HybridTime) -> Option<&Arc<Segment>> {
        let mut starts = self.start_points().rev().filter(|base| base.is_none_or(|base| base.summary.at <= now));
        let whole = starts.clone().filter(|base| self.has_no_gaps(*base));
        whole.min_by_key(|base| exact_from(*base).max(now)).or(starts.next()).flatten()
    }

    fn base_summary(&self, at: HybridTime, exact_from: HybridTime, origin: OpRanges) -> SegmentSummary {
        SegmentSummary {
            kind: SegmentKind::Base,
            covered: self.live_ops(),
            at,
            exact_from,
            omitted: OmittedFields::default(),
            origin,
        }
    }
}

impl Archive {
    /// Saves a base for the times from `at` on. All ops of the snapshot must be committed.
    pub fn add_base(&self, snapshot: LiveStateSnapshot, at: HybridTime) -> Result<()> {
        let view = self.view(snapshot.live.clone())?;
        let latest = snapshot.latest;
        let start = view.current_base(at);
        // Missing ops can have any stamp up to the latest one. The live state cannot tell which documents they changed,
        // because it drops tombstones.
        let exact_from = if view.has_no_gaps(start) { exact_from(start).min(latest) } else { latest }.max(at);
        let origin = start.filter(|_| latest > at).map(|base| base.summary.origin.clone()).unwrap_or_default();
        self.save_base(&view, snapshot, view.base_summary(at, exact_from, origin))
    }

    /// Saves the first base of a restored cluster. This cluster began with the snapshot, and has no earlier ops. So
    /// the snapshot is its exact state at `at`, even if some values have later stamps.
    pub fn add_restored_base(&self, snapshot: LiveStateSnapshot, at: HybridTime) -> Result<()> {
        let view = self.view(snapshot.live.clone())?;
        self.save_base(&view, LiveStateSnapshot { latest: at, ..snapshot }, view.base_summary(at, at, view.live_ops()))
    }

    fn save_base(
        &self,
        view: &ArchiveView,
        LiveStateSnapshot { documents, latest, .. }: LiveStateSnapshot,
        mut summary: SegmentSummary,
    ) -> Result<()> {
        let at = summary.at;
        let start = view.current_base(summary.at);
        let mut writer = SegmentWriter::new(view.replica_table());
        let mut draft = self.create_segment()?;
        let mut push = |name: &str, archived: Vec<PastOp<'_>>, live: Option<&Document>| {
            let mut ops: Vec<PastOp<'_>> = archived;
            for cell in live.into_iter().flat_map(Document::cells) {
                ops.extend(cell.live_entries().map(|entry| PastOp { key: cell.key, entry, supersedes: Dots::new() }));
            }
            view.live.omitted.remove_ops(name, &mut ops, |collection, field| summary.omitted.insert(collection, field));
            sort_and_dedup(&mut ops);
            writer.push(name, &ops);
            writer.take_piece().map_or(Ok(()), |piece| draft.append(&piece))
        };
        // Each document is released when it is written. Until then, a write to it must copy its pages.
        let mut documents = documents.into_iter().peekable();
        let mut archived = view.read_from(start, HybridTime::MAX, false).merge(&Selection::default());
        while latest > at
            && let Some((name, mut ops)) = archived.next_document()?
        {
            while let Some((earlier, document)) = documents.next_if(|(other, _)| **other < *name) {
                push(&earlier, Vec::new(), Some(&document))?;
            }
            ops.retain(|op| view.live.clock.covers(op.entry.dot));
            let document = documents.next_if(|(other, _)| **other == *name).map(|(_, document)| document);
            push(name, ahead_of(at, &ops, document.as_ref()), document.as_ref())?;
        }
        documents.try_for_each(|(name, document)| push(&name, Vec::new(), Some(&document)))?;
        draft.finish(&writer.finish(&summary)).map(|base| self.insert(&[], base))
    }
}

/// The ops that are stamped after `at`, and the values that only these ops replace.
fn ahead_of<'a>(at: HybridTime, ops: &[PastOp<'a>], live: Option<&Document>) -> Vec<PastOp<'a>> {
    let mut kept = Vec::new();
    for cell in ops.chunk_by(|a, b| a.key == b.key).filter(|cell| cell.iter().any(|op| op.entry.at > at)) {
        let ever = replaced_by(cell);
        let by_then = replaced_by(cell.iter().filter(|op| op.entry.at <= at));
        let live = live.and_then(|document| document.cell(cell[0].key));
        for mut op in cell.iter().filter(|op| by_then.binary_search(&op.entry.dot).is_err()).cloned() {
            let is_replaced = ever.binary_search(&op.entry.dot).is_ok();
            // If a value is gone although no known op replaces it, a missing op or a repair has removed it.
            if !is_replaced && !live.is_some_and(|cell| cell.live_entries().any(|entry| entry.dot == op.entry.dot)) {
                op.entry.value = None;
            }
            if is_replaced || op.entry.at > at {
                kept.push(op);
            }
        }
    }
    kept
}
