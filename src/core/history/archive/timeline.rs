//! Reads the successive past versions of one document, oldest first.
//!
//! A read of one version builds the whole document. A timeline builds only the first version, and then applies the
//! later ops in the order of their stamps. This order is safe, because an op is never stamped before an entry that it
//! replaces.

use std::sync::Arc;

use super::files::Result;
use super::segment::{OmittedFields, Segment};
use super::view::ArchiveView;
use crate::clock::{Dot, HybridTime};
use crate::document::batch::Dots;
use crate::document::{Document, EntryRef};

/// A cursor over the past versions of one document. It holds the document as it was at one time, and the later ops,
/// which it applies as it advances.
#[derive(Debug)]
pub struct DocumentTimeline {
    name: String,
    base: Option<Arc<Segment>>,
    omitted: OmittedFields,
    document: Document,
    /// In reverse order: the next op is at the end.
    later: Vec<LaterOp>,
    /// `later` has all ops up to this time.
    until: HybridTime,
}

#[derive(Debug)]
struct LaterOp {
    at: HybridTime,
    dot: Dot,
    key: Vec<u8>,
    value: Option<Vec<u8>>,
    supersedes: Dots,
}

impl ArchiveView {
    /// Starts a timeline at `from`. It ends at `until`, or earlier if its ops take more than `bytes_max`.
    pub fn timeline(
        &self,
        name: &str,
        from: HybridTime,
        until: HybridTime,
        bytes_max: usize,
    ) -> Result<DocumentTimeline> {
        let (base, _) = self.base_for(from, from);
        let first = self.read_from(base, from, false);
        let last = self.read_from(base, until, false);
        let all = last.ops_of(name)?;
        let mut ops = all.between(from, until)?;
        let document = first.document(name, ops.clone());
        ops.retain(|op| !first.has_happened(op) && last.has_happened(op) && self.live.clock.covers(op.entry.dot));
        last.omitted.remove_ops(name, &mut ops, |_, _| ());
        ops.sort_by_key(|op| (op.entry.at, op.entry.dot));
        let mut later = Vec::new();
        let mut bytes = 0;
        let mut until = until;
        for op in ops {
            let EntryRef { dot, at, value } = op.entry;
            bytes += size_of::<LaterOp>() + op.key.len() + value.map_or(0, <[u8]>::len);
            if bytes > bytes_max {
                until = HybridTime(at.0.saturating_sub(1));
                break;
            }
            let key = op.key.to_vec();
            let value = value.map(<[u8]>::to_vec);
            later.push(LaterOp { at, dot, key, value, supersedes: op.supersedes });
        }
        later.reverse();
        Ok(DocumentTimeline {
            name: name.to_owned(),
            base: base.cloned(),
            omitted: last.omitted.clone(),
            document,
            later,
            until,
        })
    }
}

impl DocumentTimeline {
    /// True if the timeline gives the same document for `at` as [`ArchiveView::at`]. Otherwise, start a new timeline.
    pub fn can_advance_to(&self, view: &ArchiveView, at: HybridTime) -> bool {
        at <= self.until && view.base_for(at, at).0.map(Arc::as_ptr) == self.base.as_ref().map(Arc::as_ptr)
    }

    /// Returns the document at this time. A timeline cannot go back.
    pub fn advance(&mut self, at: HybridTime) -> &Document {
        while let Some(op) = self.later.pop_if(|op| op.at <= at) {
            let old = self.document.cell(&op.key).into_iter().flat_map(|cell| cell.entries());
            let new = op.value.as_deref().map(|value| EntryRef { dot: op.dot, at: op.at, value: Some(value) });
            let mut entries: Vec<_> = old.filter(|entry| !op.supersedes.contains(&entry.dot)).chain(new).collect();
            entries.sort_by_key(|entry| entry.dot);
            let mut packed = Vec::new();
            entries.iter().for_each(|entry| entry.encode_into(&mut packed));
            self.document.put(&op.key, &packed);
        }
        self.omitted.adjust_expiry_marks(&self.name, &mut self.document);
        &self.document
    }
}
