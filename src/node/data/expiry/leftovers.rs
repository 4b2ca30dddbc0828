//! Frees cells that readers do not see.
//!
//! - The [leftovers] of a deletion stay for the retention. So does their conflict.
//! - A record of removed increments is needed until each concurrent increment has arrived. The rounds of the
//!   [cleanup](super::cleanup) show this. While a member is away, the record stays for the retention.
//!
//! The retention counts the running time of this node, so a wrong wall clock cannot end it.

use std::cell::Cell;
use std::ops::Bound;

use folkmoot_core::clock::Clock;
use folkmoot_core::crdt::cell::is_removed_shares;
use folkmoot_core::crdt::counter::is_needless;
use folkmoot_core::document::{CellRef, Document, EntryRef, leftovers};
use folkmoot_core::engine::state::Deleted;
use folkmoot_core::engine::{Now, Replica};

use super::ages::Ages;
use crate::data::DataNode;
use crate::data::sweep::{Step, sweep_step, turn};

const HOUR_MS: u64 = 3_600_000;
const RETENTION_MS: u64 = 7 * 24 * HOUR_MS;
/// The time between two sweeps, if nothing waits for the rounds.
const PAUSE_MS: u64 = HOUR_MS;
/// Each member waits two pauses longer than the previous member, but only for this many members.
const TURNS_MAX: u64 = 4;

/// The findings of the rounds of the cleanup.
pub(super) struct Rounds {
    /// A round has just ended.
    pub has_ended: bool,
    pub is_any_away: bool,
    /// All ops that are concurrent with these ops have arrived.
    pub old: Option<Clock>,
}

#[derive(Debug, Default)]
pub(super) struct Sweep {
    /// Set while a sweep is under way.
    after: Option<String>,
    /// The start of the last sweep, in ms.
    started_ms: u64,
    /// The state's count of changes at that time.
    changes: u64,
    /// True if the last sweep saw a record that only the rounds keep.
    has_waiting: Cell<bool>,
}

impl Sweep {
    pub fn is_under_way(&self) -> bool {
        self.after.is_some()
    }

    pub fn needs_rounds(&self) -> bool {
        self.has_waiting.get()
    }

    pub fn step(&mut self, node: &DataNode, rounds: &Rounds, now: Now) {
        if !self.is_under_way() && !self.start_if_due(node, rounds, now) {
            return;
        }
        let ages = node.state.noted_ages.0.lock().clone();
        let turn = turn(&node.inner.replica.read()).min(TURNS_MAX);
        let retention_ms = RETENTION_MS + turn * 2 * PAUSE_MS;
        let rules = Rules { ages: &ages, old: rounds.old.as_ref(), retention_ms, has_waiting: &self.has_waiting, now };
        let select = |replica: &Replica, _| {
            let from = self.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            Step::over(replica.state().leftovers_from(from), |name, it| !rules.due(replica, name, it).is_empty())
        };
        self.after = sweep_step(node, select, |replica, addresses, now| {
            replica.free_leftovers(addresses, |replica, name, document| rules.due(replica, name, document), now)
        });
    }

    /// An idle node sweeps only once in a pause.
    fn start_if_due(&mut self, node: &DataNode, rounds: &Rounds, now: Now) -> bool {
        let replica = node.inner.replica.read();
        let changes = replica.state().leftovers().changes();
        let is_due = match self.needs_rounds() {
            true => rounds.has_ended && rounds.old.is_some(),
            false => changes != self.changes && !rounds.is_any_away,
        };
        let is_due = is_due || now.mono_ms() >= self.started_ms + PAUSE_MS;
        if !is_due || !replica.membership().has_caught_up() || replica.membership().synced(node.now()).is_none() {
            return false;
        }
        (self.started_ms, self.changes) = (now.mono_ms(), changes);
        self.has_waiting.set(false);
        true
    }
}

struct Rules<'a> {
    ages: &'a Ages,
    old: Option<&'a Clock>,
    retention_ms: u64,
    has_waiting: &'a Cell<bool>,
    now: Now,
}

impl Rules<'_> {
    /// The cells of a document that can be freed now.
    fn due<'d>(&self, replica: &Replica, name: &str, document: &'d Document) -> Vec<CellRef<'d>> {
        let is_over = |cell: CellRef<'_>| cell.valued().all(|entry| self.age_ms(replica, &entry) >= self.retention_ms);
        let is_old = |cell: CellRef<'_>| self.old.is_some_and(|old| cell.valued().all(|entry| old.covers(entry.dot)));
        let records = document.live_cells().filter(|cell| is_removed_shares(cell.key));
        let records = records.filter(|cell| is_needless(document, *cell, replica.state().replica_table()));
        let (mut due, waiting): (Vec<_>, Vec<_>) = records.partition(|cell| is_old(*cell) || is_over(*cell));
        self.has_waiting.set(self.has_waiting.get() || !waiting.is_empty());
        // After a long partition, the edit is old when the deletion arrives.
        let was_listed = replica.state().leftovers().since(name).is_some_and(|since| match since {
            Deleted::BeforeStart => true,
            Deleted::At(ms) => self.now.mono_ms().saturating_sub(ms) >= self.retention_ms,
        });
        if was_listed && leftovers::of(document).all(is_over) {
            due.extend(leftovers::of(document));
        }
        due
    }

    fn age_ms(&self, replica: &Replica, entry: &EntryRef<'_>) -> u64 {
        let held_ms = replica.arrivals().op_age_ms(entry.dot, entry.at, Now { wall_ms: 0, ..self.now });
        held_ms.max(self.ages.of_entry(replica, entry, self.now))
    }
}
