//! Lists the values that the type `lww` has overruled in a partition. They are no conflicts, so nothing else shows them.

use folkmoot_base::partitions::{ConflictWrite, OverruledField};
use folkmoot_core::document::address::collection_of;
use folkmoot_core::engine::Replica;

use super::Partition;
use super::conflicts::{SideWrite, WriteConflict, WriteConflictFinder};
use super::reports::NAMES_MAX;
use super::resolution::shorten_writes;

/// Reads the values from the documents that the report names. A field that was written since has only one value.
pub fn overruled_values(replica: &Replica, partition: &Partition) -> Vec<OverruledField> {
    let table = replica.state().replica_table();
    let finder = WriteConflictFinder::new(partition, table);
    let shown = |write: SideWrite| ConflictWrite {
        node: table.id(write.dot.slot()).node.to_string(),
        at_ms: write.at.ms(),
        value: write.value,
        excerpt: None,
    };
    let mut fields = Vec::new();
    for name in &partition.overruled_documents.names {
        let Some((document, view)) = replica.state().document(name).zip(replica.view(name)) else { continue };
        let schema = replica.schemas().of(collection_of(name)).0;
        for WriteConflict { register, mut writes } in finder.registers(document, schema) {
            // Each node frees the tombstone of a removal at its own time.
            writes.retain(|write| write.value.is_some());
            let Some(field) = register.map(|register| register.name()) else { continue };
            if writes.iter().any(|write| write.value != writes[0].value) && !view.siblings.contains_key(&field) {
                let mut writes = Vec::from_iter(writes.into_iter().map(shown));
                shorten_writes(&mut writes);
                fields.push(OverruledField { document: name.clone(), field, writes });
            }
            if fields.len() == NAMES_MAX {
                return fields;
            }
        }
    }
    fields
}
