//! A client with a session never reads an older state than before. A node answers only if its clock covers the clock of
//! the session. If the client saw that an entry was removed, the node must not show this entry. The node must have
//! every other entry that the client saw, unless a later write superseded it.

use crate::ordered::OrderedMap;

use super::ledger::{GlobalDot, Ledger, Op};
use super::removal::RemovedEntries;
use super::state::Shadow;
use super::{Verdict, wrong};
use crate::engine::Replica;

/// The history that one client has seen.
#[derive(Debug, Default)]
pub struct Session {
    /// The merged clock of all reads and writes of the client.
    clock: OrderedMap<u32, u64>,
    seen: RemovedEntries,
    pub home: usize,
}

impl Session {
    pub fn at(home: usize) -> Self {
        Self { home, ..Self::default() }
    }

    /// True if a node may answer this client.
    pub fn is_covered_by(&self, shadow: &Shadow) -> bool {
        self.clock.iter().all(|(replica, seq)| shadow.covers((*replica, *seq)))
    }

    /// Reads a document at a node whose clock covers the clock of the session.
    pub fn read(&mut self, name: &str, replica: &Replica, shadow: &Shadow, ledger: &Ledger) -> Verdict {
        let gone = match self.seen.look(name, replica, shadow.slots()) {
            Ok(gone) => gone,
            Err(back) => {
                return wrong(
                    "session",
                    format!("a client sees {} again, although it already saw that this was removed", ledger.name(back)),
                );
            }
        };
        let is_superseded = |op: &Op| op.killed_by.iter().any(|killer| shadow.covers(*killer));
        let mut lost = gone.iter().filter(|dot| !ledger.op(**dot).is_some_and(is_superseded));
        if let Some(dot) = lost.next().filter(|_| !shadow.is_blind()) {
            let name = ledger.name(*dot);
            return wrong("session", format!("a client no longer sees {name}, which nothing superseded"));
        }
        for (slot, seq) in replica.state().clock.iter() {
            let known = self.clock.entry(shadow.slots().number(slot)).or_default();
            *known = seq.max(*known);
        }
        Ok(())
    }

    /// The client must see its own write from now on.
    pub fn wrote(&mut self, dot: GlobalDot) {
        let known = self.clock.entry(dot.0).or_default();
        *known = dot.1.max(*known);
    }
}
