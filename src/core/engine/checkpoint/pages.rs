//! Leaves the unchanged pages of a large document out of an incremental checkpoint. Otherwise one new element would
//! cost as much as its whole set.

use std::collections::BTreeMap;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_128;

use super::format::{BlockWriter, CheckpointRecord};
use crate::document::Document;

/// A document with fewer pages, about 32 KiB, is always saved whole.
const PAGES_MIN: usize = 12;
/// Each checkpoint copies the list. Beyond this length, the list keeps only the documents that have just changed.
const DOCUMENTS_MAX: usize = 4_096;

/// Remembers which pages of large documents the incremental checkpoints of a chain have saved, so that the next one can
/// refer to an unchanged page instead of saving it again. For each document, it maps the hash of a page to the page's
/// position.
#[derive(Clone, Debug, Default)]
pub(super) struct SavedPages(BTreeMap<Arc<str>, Arc<BTreeMap<u128, u32>>>);

impl SavedPages {
    /// The list after a checkpoint with these documents.
    pub fn after(&self, changed: &[(Arc<str>, Document)]) -> Self {
        let mut next = if self.0.len() < DOCUMENTS_MAX { self.clone() } else { Self::default() };
        for (name, document) in changed {
            if document.pages().len() < PAGES_MIN {
                next.0.remove(name);
            } else {
                let positions = document.pages().iter().map(|page| xxh3_128(page.bytes())).zip(0..);
                next.0.insert(name.clone(), Arc::new(positions.collect()));
            }
        }
        next
    }

    pub fn write(&self, name: &str, document: &Document, blocks: &mut BlockWriter) {
        blocks.push(CheckpointRecord::Document(name));
        let saved = self.0.get(name);
        let position = |bytes: &[u8]| saved?.get(&xxh3_128(bytes)).copied();
        let mut pages = document.pages().iter().map(|page| (page.bytes(), position(page.bytes()))).peekable();
        while let Some((bytes, position)) = pages.next() {
            let Some(first) = position else {
                blocks.push(CheckpointRecord::Page(bytes));
                continue;
            };
            let mut count = 1;
            while pages.next_if(|(_, position)| *position == Some(first + count)).is_some() {
                count += 1;
            }
            blocks.push(CheckpointRecord::Unchanged { first, count });
        }
    }
}
