//! Records who has made a write: an access token, or a user of the node's host.
//!
//! A replica adds a *note* to a transaction only if its author differs from that of the transaction before, and once
//! in each minute. The note is the last op of the transaction, and holds for it and for the following ones. It is a
//! removal that has the author in its key. So it leaves no value in the state, and lasts as long as the history.
//!
//! The notes of one replica and one minute share a document, so that a reader needs only these few.

use crate::clock::{HybridTime, ReplicaId};
use crate::crdt::FieldKind;
use crate::document::collections::{self, WRITE_AUTHORS};
use crate::document::{Address, CellKey};

const FIELD: &str = "author";
const MINUTE_MS: u64 = 60_000;
/// The built-in collections that people write. The others are busy, and name their workers and senders themselves.
const WRITTEN_BY_PEOPLE: [&str; 6] = ["policies", "queues", "schemas", "services", "tokens", "vms"];

/// True if the history names the authors of this collection's writes.
pub fn has_authors(collection: &str) -> bool {
    collections::find(collection).is_none() || WRITTEN_BY_PEOPLE.contains(&collection)
}

/// The document with the note for a write of `replica` at this time.
pub(crate) fn document_of_notes(replica: &ReplicaId, at: HybridTime) -> Address {
    let id = blake3::hash(&replica.to_bytes()).to_hex();
    Address::new(WRITE_AUTHORS, &format!("{}-{:x}", &id[..16], minute_of(at))).expect("hex digits are a valid id")
}

/// The key of a note. The node's own writes have no author.
pub(crate) fn key_of_note(author: Option<&str>) -> Vec<u8> {
    CellKey { field: FIELD, tag: FieldKind::Map as u8, sub: author.unwrap_or_default().as_bytes() }.encode()
}

pub(crate) fn author_in_note(key: &[u8]) -> Option<&str> {
    std::str::from_utf8(CellKey::decode(key)?.sub).ok().filter(|author| !author.is_empty())
}

pub(crate) fn minute_of(at: HybridTime) -> u64 {
    at.ms() / MINUTE_MS
}

/// Decides which transactions of this replica need a note.
#[derive(Debug, Default)]
pub(crate) struct NoteSchedule {
    /// The minute and the author of the last note.
    last: Option<(u64, Option<String>)>,
    /// The latest minute with a note that names an author. Stamps can go back after one that was raised.
    latest_named: Option<u64>,
}

impl NoteSchedule {
    /// Call this once for each transaction that [has authors](has_authors).
    pub fn take_turn(&mut self, author: Option<&str>, at: HybridTime) -> bool {
        let minute = minute_of(at);
        let is_noted = self.last.as_ref().is_some_and(|(noted, last)| (*noted, last.as_deref()) == (minute, author));
        if is_noted || author.is_none() && self.latest_named < Some(minute) {
            return false;
        }
        self.last = Some((minute, author.map(str::to_owned)));
        self.latest_named = self.latest_named.max(author.map(|_| minute));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_author_or_another_minute_needs_a_note() {
        let mut schedule = NoteSchedule::default();
        for (author, second, needs_note) in [
            (None, 0, false),
            (Some("ada"), 1, true),
            (Some("ada"), 2, false),
            (Some("bob"), 3, true),
            (None, 4, true),
            (None, 5, false),
            (None, 61, false),
            (Some("bob"), 62, true),
            (Some("bob"), 121, true),
            (None, 63, true),
            (Some("bob"), 122, true),
        ] {
            assert_eq!(schedule.take_turn(author, HybridTime::end_of_ms(second * 1_000)), needs_note, "at {second} s");
        }
    }
}
