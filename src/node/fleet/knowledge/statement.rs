//! Reads the documents that hold *statements*, the texts that agents share as knowledge. Finds out when and where each
//! was written, and converts it for the similarity index, which detects duplicates and contradictions.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::conflict::knowledge::Statement;
use folkmoot_core::crdt::map::decode_key;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, CellKey};
use folkmoot_fleet::knowledge::Item;
use folkmoot_fleet::knowledge::statement::{COLLECTION, compared_text};

use crate::ResolvedDocument;
use crate::data::DataNode;
use crate::data::find::texts::ModelEmbedding;

/// The default memory of agents. Its observations are also compared with the items of the type `fact`.
pub const MEMORY_DEFAULT: &str = "memory";

/// When and where a statement was last written: the time of the write in milliseconds, and the replica that made it.
pub(super) type StatementOrigin = (u64, ReplicaId);

pub(super) fn read(node: &DataNode, name: &str) -> Option<ResolvedDocument> {
    node.read(&Address::parse(name).ok()?).ok()?.document
}

/// The newest write of a field, by the name of the document. For a map, the names are `document#key`.
pub(super) fn origins(node: &DataNode, document: &str, field: &str) -> BTreeMap<String, StatementOrigin> {
    let replica = node.inner.replica.read();
    let mut origins = BTreeMap::new();
    for cell in replica.state().document(document).into_iter().flat_map(|it| it.cells_of(field)) {
        let key = CellKey::decode(cell.key).and_then(|key| decode_key(key.sub));
        let name = key.map_or_else(|| document.to_owned(), |(_, key)| format!("{document}#{key}"));
        let writes =
            cell.live_entries().map(|entry| (entry.at.ms(), *replica.state().replica_table().id(entry.dot.slot())));
        origins.extend(writes.max().map(|newest| (name, newest)));
    }
    origins
}

/// The statement as the index compares it.
pub(super) fn to_index_item(statement: &Statement, at_ms: u64, vector: Option<ModelEmbedding>) -> Item {
    let (embedding, model) = vector.map_or((None, None), |it| (Some(it.embedding), it.model));
    let kind = match collection_of(&statement.document) {
        COLLECTION | MEMORY_DEFAULT => statement.kind.clone(),
        // A separate memory is compared only with itself.
        memory => format!("\0{memory}"),
    };
    let Statement { confidence, urgency, priority, .. } = *statement;
    let id = statement.name().to_owned();
    let content = compared_text(statement);
    Item { id, kind, content, source: String::new(), confidence, urgency, priority, embedding, model, at_ms }
}
