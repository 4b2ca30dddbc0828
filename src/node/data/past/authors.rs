//! Names the access tokens and the local users behind past writes, behind siblings, and behind the events of the audit.
//! It also finds who has deleted a document, because the state forgets that.

use std::collections::{HashMap, HashSet};

use folkmoot_contract::base::conflict::{Class, ConcurrentDeletion};
use folkmoot_contract::base::partitions::PartitionConflict;
use folkmoot_contract::{AuditAuthor, Conflict};
use folkmoot_core::clock::{HybridTime, ReplicaId};
use folkmoot_core::document::Sibling;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::history::archive::{ArchiveError, ArchiveView, ArchivedChange, Authors, Selection};
use folkmoot_core::history::audit::{Record, STAMPS};
use folkmoot_core::history::authors::has_authors;

use crate::History;
use crate::runtime::replica_lock::block_in_place;

/// Who has made the writes that a record of the audit is about.
#[derive(Clone, Debug, Default)]
pub(crate) struct WritersOfRecord {
    pub authors: Vec<AuditAuthor>,
    /// If the writes lost against a deletion, the ids of the nodes that deleted.
    pub deleters: Vec<String>,
}

impl History {
    /// Fills in the authors of the siblings and who has deleted, as far as the history of this node knows them.
    #[doc(hidden)]
    pub fn add_authors(&self, conflicts: &mut [Conflict]) {
        self.add_authors_to(conflicts.iter_mut().map(|it| (it.document.as_str(), &mut it.siblings[..])));
        let lost = conflicts.iter_mut().filter(|conflict| conflict.class == Class::Deletion.name());
        self.add_deletions(lost.map(|it| {
            (it.document.as_str(), Vec::from_iter(it.siblings.iter().map(|edit| edit.at)), &mut it.deleted_by)
        }));
    }

    /// Fills in who has deleted, for the conflicts of a partition.
    pub(crate) fn add_deleters(&self, conflicts: &mut [PartitionConflict]) {
        let lost = conflicts.iter_mut().filter(|conflict| conflict.field.is_none() && !conflict.writes.is_empty());
        self.add_deletions(lost.map(|it| {
            (it.document.as_str(), Vec::from_iter(it.writes.iter().map(|edit| edit.at_ms)), &mut it.deleted_by)
        }));
    }

    /// Each item has the name of a document, the times of its lost edits in ms, and the place for the deletions.
    fn add_deletions<'a>(&self, lost: impl Iterator<Item = (&'a str, Vec<u64>, &'a mut Vec<ConcurrentDeletion>)>) {
        let mut lost = lost.peekable();
        let Some(view) = lost.peek().and_then(|_| self.local_view()) else { return };
        let mut authors = Authors::new(&view);
        block_in_place(|| {
            for (name, edits_ms, deleted_by) in lost {
                *deleted_by = deletions(&view, &mut authors, name, &edits_ms).unwrap_or_default();
            }
        });
    }

    /// Like [`History::add_authors`], for the siblings of these documents.
    pub(super) fn add_authors_to<'a>(&self, documents: impl IntoIterator<Item = (&'a str, &'a mut [Sibling])>) {
        let mut documents = Vec::from_iter(documents);
        documents.retain(|(name, siblings)| !siblings.is_empty() && has_authors(collection_of(name)));
        if documents.is_empty() {
            return;
        }
        // A sibling must be readable without the history.
        let Some(view) = self.local_view() else { return };
        let mut authors = Authors::new(&view);
        block_in_place(|| {
            for (name, siblings) in documents {
                let writes = self.writes_of_siblings(name, siblings);
                for sibling in siblings {
                    let Some(&(writer, seq, at)) = writes.get(&sibling.dot) else { continue };
                    sibling.author = authors.of(name, writer, seq, at).ok().flatten();
                }
            }
        });
    }

    /// The writer, the seq and the exact stamp of each sibling, by its dot.
    fn writes_of_siblings(&self, name: &str, siblings: &[Sibling]) -> HashMap<String, (ReplicaId, u64, HybridTime)> {
        let times_ms: HashSet<u64> = siblings.iter().map(|sibling| sibling.at).collect();
        let document = self.node.inner.replica.read().state().document(name).cloned().unwrap_or_default();
        let entries = document.cells().flat_map(|cell| cell.entries());
        let entries = Vec::from_iter(entries.filter(|entry| times_ms.contains(&entry.at.ms())));
        let replica = self.node.inner.replica.read();
        let mut writes = HashMap::new();
        for entry in entries {
            let writer = *replica.state().replica_table().id(entry.dot.slot());
            writes.insert(format!("{writer}:{}", entry.dot.seq()), (writer, entry.dot.seq(), entry.at));
        }
        writes
    }

    /// For each record, the known writers of the writes that it is about.
    pub(crate) fn writers_of_records(&self, records: &[Record]) -> Vec<WritersOfRecord> {
        let has_stamps = records.iter().any(|record| record.detail[STAMPS].is_array());
        // The audit must be readable without the history.
        let Some(view) = has_stamps.then(|| self.local_view()).flatten() else {
            return vec![WritersOfRecord::default(); records.len()];
        };
        let mut authors = Authors::new(&view);
        let of_record = |record: &Record| writers_of_record(&view, &mut authors, record).unwrap_or_default();
        block_in_place(|| records.iter().map(of_record).collect())
    }
}

fn writers_of_record(
    view: &ArchiveView,
    authors: &mut Authors<'_>,
    record: &Record,
) -> Result<WritersOfRecord, ArchiveError> {
    let mut found = WritersOfRecord::default();
    let Some(name) = &record.document else { return Ok(found) };
    let stamps = record.detail[STAMPS].as_array().into_iter().flatten().filter_map(|stamp| stamp.as_u64());
    let stamps = Vec::from_iter(stamps.map(HybridTime));
    let mut writes = Vec::new();
    if record.detail["class"] == Class::Deletion.name() {
        writes = view.deletions_against(name, &Vec::from_iter(stamps.iter().map(|at| at.ms())))?;
        found.deleters = writes.iter().map(|deletion| deletion.writer.node.to_string()).collect();
    }
    for at in stamps {
        writes.extend(view.newest_changes(&Selection::document(name), at..=at, |_, _| true, 1)?);
    }
    for write in writes {
        let Some(author) = authors.of(name, write.writer, write.seq, write.at)? else { continue };
        let author = AuditAuthor { node: write.writer.node.to_string(), author };
        if !found.authors.contains(&author) {
            found.authors.push(author);
        }
    }
    Ok(found)
}

fn deletions(
    view: &ArchiveView,
    authors: &mut Authors<'_>,
    name: &str,
    edits_ms: &[u64],
) -> Result<Vec<ConcurrentDeletion>, ArchiveError> {
    let mut found = Vec::new();
    for ArchivedChange { at, writer, seq, .. } in view.deletions_against(name, edits_ms)? {
        let author = authors.of(name, writer, seq, at)?;
        found.push(ConcurrentDeletion { node: writer.node.to_string(), at_ms: at.ms(), author });
    }
    Ok(found)
}

/// The known authors of some writes, each once.
pub(super) fn authors_of(authors: &mut Authors<'_>, writes: &[ArchivedChange]) -> Result<Vec<String>, ArchiveError> {
    let mut names = Vec::new();
    for ArchivedChange { at, document, writer, seq } in writes {
        names.extend(authors.of(document, *writer, *seq, *at)?.filter(|name| !names.contains(name)));
    }
    Ok(names)
}
