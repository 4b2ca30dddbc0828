//! Tells whether a replica has changes that are worth *shipping*, which means saving them in a small incremental
//! checkpoint.
//!
//! Hosts, agents and health checks report every few seconds, also in an idle cluster. A restored cluster has no use for
//! these reports. So they cause no new file, and are saved with the next change that does. The same holds for the
//! collection of tombstones.

use super::ChangeLog;
use crate::clock::Clock;
use crate::document::address::collection_of;
use crate::document::view::EXISTENCE_KEY;
use crate::document::{CellKey, Document};
use crate::engine::schemas::Schemas;
use crate::engine::state::State;

/// In these collections, the fields without history are reports.
const REPORTING: [&str; 3] = ["agents", "services", "workers"];
/// Any change of a larger document counts, because a search for its new entries would delay writers.
const SEARCHED_PAGES_MAX: usize = 16;

/// The clock and the counts of a replica at the last call of
/// [`Replica::has_changed_since`](crate::engine::Replica::has_changed_since). The next call compares the state with
/// them, to tell whether anything has changed that is worth an incremental checkpoint.
#[derive(Debug, Default)]
pub struct ShippingBaseline {
    /// See [`CheckpointHeader::ops`](super::CheckpointHeader::ops).
    pub ops: u64,
    position: Option<u64>,
    clock: Clock,
    documents: usize,
    removals: u64,
}

impl ShippingBaseline {
    /// Moves to the present. Returns true if more than reports have changed.
    pub(in crate::engine) fn advance(&mut self, log: &mut ChangeLog, state: &mut State, schemas: &Schemas) -> bool {
        let position = Some(log.mark_checkpoint(state));
        // The document may show no trace of a removal, because its tombstone is collected already.
        let documents = state.counts().documents;
        let removals = state.values_removed();
        let counts_differ = (documents, removals) != (self.documents, self.removals);
        let has_news =
            |name: &str| state.document(name).is_some_and(|it| is_worth_shipping(name, it, &self.clock, schemas));
        let changed = self.position.and_then(|position| log.since(position));
        let found = changed.is_none_or(|mut names| counts_differ || names.any(|name| has_news(name)));
        let clock = state.clock().clone();
        *self = ShippingBaseline { ops: log.count_ops(&clock), position, clock, documents, removals };
        found
    }
}

fn is_worth_shipping(name: &str, document: &Document, seen: &Clock, schemas: &Schemas) -> bool {
    let collection = collection_of(name);
    let is_report = |key: &[u8]| {
        let field = CellKey::decode(key).and_then(|key| schemas.of(collection).0.field(key.field));
        REPORTING.contains(&collection) && (key == EXISTENCE_KEY || field.is_some_and(|field| !field.has_history))
    };
    let mut written = document.cells().filter(|cell| cell.entries().any(|entry| !seen.covers(entry.dot)));
    document.pages().len() > SEARCHED_PAGES_MAX || written.any(|cell| !is_report(cell.key))
}
