//! After a node has removed an entry, the entry never comes back at this node. This oracle does not use the ledger, so
//! a bug in the ledger cannot hide a violation.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_core::engine::Replica;

use super::ledger::{GlobalDot, Slots};
use super::{Verdict, wrong};

/// Tracks the entries that existed at the last check, and all entries that have disappeared so far.
#[derive(Debug, Default)]
pub struct RemovedEntries {
    alive: BTreeMap<String, BTreeSet<GlobalDot>>,
    dead: BTreeSet<GlobalDot>,
}

impl RemovedEntries {
    /// Returns the entries of a document that disappeared since the last call. If a removed entry came back, returns
    /// its dot as the error.
    pub fn look(&mut self, name: &str, replica: &Replica, slots: &Slots) -> Result<Vec<GlobalDot>, GlobalDot> {
        let document = replica.state().document(name);
        let entries = document.iter().flat_map(|document| document.cells()).flat_map(|cell| cell.live_entries());
        let now: BTreeSet<GlobalDot> = entries.map(|entry| slots.global(entry.dot)).collect();
        if let Some(risen) = now.iter().find(|dot| self.dead.contains(dot)) {
            return Err(*risen);
        }
        let before = self.alive.insert(name.to_owned(), now).unwrap_or_default();
        let after = &self.alive[name];
        let gone: Vec<GlobalDot> = before.into_iter().filter(|dot| !after.contains(dot)).collect();
        self.dead.extend(gone.iter().copied());
        Ok(gone)
    }

    /// Checks documents that changed.
    pub fn check(&mut self, replica: &Replica, slots: &Slots, changed: &[Arc<str>]) -> Verdict {
        for name in changed {
            if let Err(risen) = self.look(name, replica, slots) {
                return wrong(
                    "no-resurrection",
                    format!("a removed entry of {name} is back ({}:{})", risen.0, risen.1),
                );
            }
        }
        Ok(())
    }
}
