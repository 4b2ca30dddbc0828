//! Names the access tokens and the local users behind past writes, and behind the values of conflicts.

use std::collections::HashMap;

use folkmoot_contract::Conflict;
use folkmoot_core::clock::{HybridTime, ReplicaId};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::history::archive::{ArchiveError, ArchivedChange, Authors};
use folkmoot_core::history::authors::has_authors;

use crate::History;
use crate::runtime::replica_lock::block_in_place;

impl History {
    /// Fills in the authors of the siblings, as far as the history of this node knows them.
    #[doc(hidden)]
    pub fn add_authors(&self, conflicts: &mut [Conflict]) {
        let is_wanted = |it: &Conflict| !it.siblings.is_empty() && has_authors(collection_of(&it.document));
        if !conflicts.iter().any(is_wanted) {
            return;
        }
        // A conflict must be readable without the history.
        let Some(view) = self.local_view() else { return };
        let mut authors = Authors::new(&view);
        block_in_place(|| {
            for conflict in conflicts.iter_mut().filter(|it| is_wanted(it)) {
                let writes = self.writes_of_siblings(conflict);
                for sibling in &mut conflict.siblings {
                    let Some(&(writer, seq, at)) = writes.get(&sibling.dot) else { continue };
                    sibling.author = authors.of(&conflict.document, writer, seq, at).ok().flatten();
                }
            }
        });
    }

    /// The writer, the seq and the exact stamp of each sibling, by its dot.
    fn writes_of_siblings(&self, conflict: &Conflict) -> HashMap<String, (ReplicaId, u64, HybridTime)> {
        let document = self.node.inner.replica.read().state().document(&conflict.document).cloned().unwrap_or_default();
        let entries = document.cells().flat_map(|cell| cell.entries());
        let entries = Vec::from_iter(entries.filter(|entry| conflict.siblings.iter().any(|it| it.at == entry.at.ms())));
        let replica = self.node.inner.replica.read();
        let mut writes = HashMap::new();
        for entry in entries {
            let writer = *replica.state().replica_table().id(entry.dot.slot());
            writes.insert(format!("{writer}:{}", entry.dot.seq()), (writer, entry.dot.seq(), entry.at));
        }
        writes
    }
}

/// The known authors of some writes, each once.
pub(super) fn authors_of(authors: &mut Authors<'_>, writes: &[ArchivedChange]) -> Result<Vec<String>, ArchiveError> {
    let mut names = Vec::new();
    for ArchivedChange { at, document, writer, seq } in writes {
        names.extend(authors.of(document, *writer, *seq, *at)?.filter(|name| !names.contains(name)));
    }
    Ok(names)
}
