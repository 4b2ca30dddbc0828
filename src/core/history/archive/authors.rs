//! Finds the author of a past write in the [notes](crate::history::authors) of its replica.

use std::collections::BTreeMap;

use super::files::Result;
use super::merge::{SegmentMerger, Selection};
use super::ranges::OpRange;
use super::view::ArchiveView;
use crate::clock::{Clock, HybridTime, ReplicaId};
use crate::document::Address;
use crate::document::address::collection_of;
use crate::history::authors::{author_in_note, document_of_notes, has_authors, minute_of};

/// Looks up authors, and reads each document of notes once.
#[derive(Debug)]
pub struct Authors<'v> {
    view: &'v ArchiveView,
    /// The notes of each document, in the order in which they were written.
    notes: BTreeMap<Address, Vec<Note>>,
}

#[derive(Debug)]
struct Note {
    seq: u64,
    at: HybridTime,
    author: Option<String>,
}

impl<'v> Authors<'v> {
    /// Reads nothing yet.
    pub fn new(view: &'v ArchiveView) -> Self {
        Self { view, notes: BTreeMap::new() }
    }

    /// The author of an op of `document`. `None` if a node wrote it by itself, or if the history lacks the note.
    pub fn of(&mut self, document: &str, writer: ReplicaId, seq: u64, at: HybridTime) -> Result<Option<String>> {
        if !has_authors(collection_of(document)) {
            return Ok(None);
        }
        let address = document_of_notes(&writer, at);
        if !self.notes.contains_key(&address) {
            self.notes.insert(address.clone(), read_notes(self.view, &address, minute_of(at))?);
        }
        let notes = &self.notes[&address];
        let (earlier, later) = notes.split_at(notes.partition_point(|note| note.seq < seq));
        if let Some(own) = later.first().filter(|note| note.at == at) {
            return Ok(own.author.clone());
        }
        // A gap in the history could hide a newer note.
        let is_newest = |note: &&Note| self.view.kept.contains(OpRange::new(writer, note.seq, seq));
        Ok(earlier.last().filter(is_newest).and_then(|note| note.author.clone()))
    }
}

fn read_notes(view: &ArchiveView, address: &Address, minute: u64) -> Result<Vec<Note>> {
    let mut segments = view.ops.clone();
    segments.retain(|ops| (minute_of(ops.index.earliest)..=minute_of(ops.index.latest)).contains(&minute));
    let selection = Selection::document(address.as_str());
    let mut merge = SegmentMerger::new(&segments, view.replica_table(), &selection, Clock::new());
    let ops = merge.next_document()?.map(|(_, ops)| ops).unwrap_or_default();
    let mut notes = Vec::from_iter(ops.iter().map(|op| Note {
        seq: op.entry.dot.seq(),
        at: op.entry.at,
        author: author_in_note(op.key).map(str::to_owned),
    }));
    notes.sort_by_key(|note| note.seq);
    Ok(notes)
}
