//! Warms the cache of Automerge documents for the `text` and `json` fields of a document. A large value is *cold*, and
//! slow to read, while it is not cached.
//!
//! [`collaborative`](crate::crdt::collaborative) caches what it loads. So load a document once before you take a lock.
//! Reading it under the lock is then fast.

use super::packed::Document;
use super::reading;
use crate::clock::ReplicaTable;
use crate::crdt::FieldKind;
use crate::crdt::cell::CellKey;
use crate::crdt::collaborative::{AutomergeCells, WHOLE_BYTES_MAX};

/// Returns true if the document has a text or JSON value that must be loaded before it can be read.
pub fn is_cold(document: &Document, replica_table: &ReplicaTable) -> bool {
    let is_small = document.live_bytes() <= WHOLE_BYTES_MAX;
    !is_small && !fields(document, replica_table).iter().all(|(_, cells)| cells.is_fast_to_read())
}

/// Loads all texts and JSON values of the document, so that the next read is fast.
pub fn warm_cache(document: &Document, replica_table: &ReplicaTable) {
    for (kind, cells) in fields(document, replica_table) {
        if let Some(rules) = kind.as_collaborative() {
            (rules.read)(&cells);
        }
    }
}

/// Returns the fields with collaborative types. Skips all other cells, because a set may have a million cells.
fn fields<'a>(document: &'a Document, replica_table: &ReplicaTable) -> Vec<(FieldKind, AutomergeCells<'a>)> {
    let mut found = Vec::new();
    let mut bound = vec![0];
    loop {
        let next = document.cells_from(&bound).next();
        let Some(key) = next.and_then(|cell| CellKey::decode(cell.key)) else { return found };
        if let Some(kind) = FieldKind::from_tag(key.tag).filter(|kind| kind.is_collaborative()) {
            found.push((kind, AutomergeCells::of(&reading::cells(document, key.field, replica_table), kind)));
        }
        let next_kind = FieldKind::ALL.into_iter().find(|kind| kind.tag() > key.tag && kind.is_collaborative());
        let tag = next_kind.map_or(u8::MAX, FieldKind::tag);
        let next = CellKey { tag, sub: b"", ..key }.encode();
        if next <= bound {
            return found;
        }
        bound = next;
    }
}
