//! Keeps the decided fields of a deleted document out of the next document with its name.
//!
//! A deletion needs no quorum, so the register outlives it. The register therefore names its *owners*, the
//! [creations](crate::crdt::creation) for which it has decided. A node that has seen all of them, and shows a document
//! with none of them, knows that the fields are those of a predecessor. It hides them, and clears them before its first
//! decision. Any other node adds its own creations, because concurrent creations merge.
//!
//! The owners are a decided field with a name that no client can use, and a kind of value that no reader knows. So
//! version 0.3 passes them on, and a freed register gets them back from the document.
//!
//! ```text
//! owners   3f | owner…
//! owner    the id of a creation | the key of a replica u64 | seq u64      the dot is that of an existence entry
//! ```

use crate::clock::Dot;
use crate::crdt::creation::{self, Id};
use crate::document::decided::{OWNERS, published};
use crate::document::view::EXISTENCE_KEY;
use crate::document::{Address, collections, exists, leftovers};
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::{FieldValue, Fields, FieldsChange};
use crate::engine::state::State;

const KIND: u8 = 0x3f;
const OWNER_BYTES: usize = 19;

/// True if these fields were decided for a deleted document, and another one has its name now.
pub fn are_of_predecessor(name: &str, fields: &Fields, state: &State) -> bool {
    let Some((owners, document)) = fields.get(OWNERS).zip(state.document(name).filter(|it| exists(it))) else {
        return false;
    };
    let is_seen = |(_, key, seq): (Id, u64, u64)| {
        let slot = state.replica_table().slot_of_key(key).filter(|_| seq <= Dot::SEQ_MAX);
        slot.is_some_and(|slot| state.clock().covers(Dot::new(slot, seq)))
    };
    // A node of version 0.3 takes the old fields over, and may then decide on them.
    let is_adopted = published(document, state.replica_table(), OWNERS).is_some_and(|it| it.value == Some(owners));
    let ids = Vec::from_iter(decode(owners).map(|(id, ..)| id));
    leftovers::creations(document).exclude(&ids) && decode(owners).all(is_seen) && !is_adopted
}

/// Makes the change add this node's document to the owners. It then fails unless the owners are still those in
/// `known`, or without that, those that the document has.
pub fn tie(mut change: FieldsChange, address: &Address, known: Option<&Fields>, state: &State) -> FieldsChange {
    if collections::find(address.collection()).is_some() || change.set.is_empty() && change.tests.is_empty() {
        return change;
    }
    let Some(document) = state.document(address.as_str()).filter(|document| exists(document)) else {
        // The decision is for a document that is about to be created.
        change.set.push((OWNERS.to_owned(), None));
        return change;
    };
    let own = published(document, state.replica_table(), OWNERS).and_then(|decided| decided.value);
    let before = known.map_or(own, |known| known.get(OWNERS));
    change.tests.insert(0, (OWNERS.to_owned(), before.map(<[u8]>::to_vec)));
    change.set.push((OWNERS.to_owned(), with_own(before, address.as_str(), state)));
    change
}

/// The change that clears the fields of a predecessor. `token` is that of the document's lock.
pub fn clearing(request: RequestId, token: Option<u64>, name: &str, old: &Fields, state: &State) -> FieldsChange {
    let cleared = |field| if field == OWNERS { with_own(None, name, state) } else { None };
    FieldsChange {
        token,
        tests: vec![(OWNERS.to_owned(), old.get(OWNERS).map(<[u8]>::to_vec))],
        set: old.iter().map(|(field, _)| (field.to_owned(), cleared(field))).collect(),
        ..FieldsChange::read(request)
    }
}

fn with_own(owners: Option<&[u8]>, name: &str, state: &State) -> FieldValue {
    let mut all = owners.map_or_else(|| vec![KIND], <[u8]>::to_vec);
    let existence = state.document(name).and_then(|document| document.cell(EXISTENCE_KEY));
    for entry in existence.iter().flat_map(|cell| cell.valued()) {
        let key = state.replica_table().id(entry.dot.slot()).key();
        for id in creation::split(EXISTENCE_KEY, entry.value.unwrap_or_default()).0 {
            if !decode(&all).any(|(known, ..)| known == *id) {
                all.extend([&id[..], &key.to_le_bytes(), &entry.dot.seq().to_le_bytes()].concat());
            }
        }
    }
    (all.len() > 1).then_some(all)
}

fn decode(owners: &[u8]) -> impl Iterator<Item = (Id, u64, u64)> {
    owners.get(1..).unwrap_or_default().as_chunks::<OWNER_BYTES>().0.iter().filter_map(|owner| {
        let (id, dot) = owner.split_first_chunk()?;
        Some((*id, u64::from_le_bytes(*dot.first_chunk()?), u64::from_le_bytes(*dot.last_chunk()?)))
    })
}
