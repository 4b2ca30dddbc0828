//! Frees two kinds of cells that readers do not see, once they are no longer needed.
//!
//! - The [leftovers] of a deletion are the edits that were concurrent with it, and lost. They stay for
//!   `Limits::leftovers_ms`, and so does their conflict.
//! - The removal of a counter leaves a record of the removed increments, which is needed until each concurrent write
//!   has arrived. The rounds of the [cleanup](super::cleanup) show when that is. If an absent member may have made such
//!   a write, the record waits for that member.
//!
//! The retention counts the running time of this node, so a wrong wall clock cannot end it.

use std::cell::Cell;
use std::ops::Bound;

use folkmoot_core::clock::Clock;
use folkmoot_core::crdt::cell::is_removed_shares;
use folkmoot_core::crdt::counter::{AbsentMembers, copies_are_unused, copies_await_absent_member, may_cancel_fold};
use folkmoot_core::document::{CellRef, Document, EntryRef, leftovers};
use folkmoot_core::engine::state::LeftoversSince;
use folkmoot_core::engine::{Now, Replica};

use super::sweep::{SweepStep, stagger_rank, sweep_step};
use super::{UpkeepHost, WriteAges};

/// Each member waits two pauses longer than the previous member, but only for this many members.
const STAGGER_RANK_MAX: u64 = 4;

/// The time between two sweeps if nothing waits for the rounds, in ms. By default, that is an hour.
fn pause_ms(replica: &Replica) -> u64 {
    replica.config().limits.leftovers_ms / (7 * 24)
}

/// Tells the garbage collection of hidden data, such as the records of removed counters, what is safe to free: which
/// ops are so old that no concurrent write can still arrive, and which members were absent. The
/// [cleanup](super::cleanup) learns this by hearing from all members in rounds.
pub(super) struct CleanupProgress<'a> {
    /// A round has just ended.
    pub has_ended: bool,
    pub absent: &'a AbsentMembers,
    /// Rises whenever `absent` changes.
    pub absent_changes: u64,
    /// True if an absent member may have been a voter, and have folded shares.
    pub may_lack_fold: bool,
    /// All ops that are concurrent with these ops have arrived, except those of the absent members.
    pub old: Option<Clock>,
}

/// The state of the background scan that frees *leftovers*, the hidden edits that lost against a concurrent deletion,
/// and the records of removed counters. It says where the scan continues, and decides when the next one starts.
#[derive(Debug, Default)]
pub(super) struct LeftoverSweep {
    /// The name after which the sweep continues. Set while a sweep is under way.
    after: Option<String>,
    /// The start of the last sweep, in ms.
    started_ms: u64,
    /// The changes of the leftovers and of the absent members until then.
    changes: u64,
    /// True if the last sweep saw a record that only the rounds keep.
    has_waiting: Cell<bool>,
}

impl LeftoverSweep {
    pub fn is_under_way(&self) -> bool {
        self.after.is_some()
    }

    pub fn needs_rounds(&self) -> bool {
        self.has_waiting.get()
    }

    pub fn step<H: UpkeepHost>(&mut self, host: &H, rounds: &CleanupProgress<'_>, ages: &WriteAges, now: Now) {
        let is_synced = |replica: &Replica| replica.membership().synced_until(host.now()).is_some();
        if !self.is_under_way()
            && !host.read_replica(|replica| self.start_if_due(replica, rounds, is_synced(replica), now))
        {
            return;
        }
        let retention_ms = host.read_replica(|it| {
            it.config().limits.leftovers_ms + stagger_rank(it).min(STAGGER_RANK_MAX) * 2 * pause_ms(it)
        });
        let rules = LeftoverRules { ages, rounds, retention_ms, has_waiting: &self.has_waiting, now };
        let select = |replica: &Replica, _| {
            let from = self.after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            SweepStep::scan(replica.state().leftovers_from(from), |name, it| !rules.due(replica, name, it).is_empty())
        };
        self.after = sweep_step(host, select, |replica, addresses, now| {
            replica.free_leftovers(addresses, |replica, name, document| rules.due(replica, name, document), now)
        });
    }

    /// An idle node sweeps only once in a pause.
    fn start_if_due(&mut self, replica: &Replica, rounds: &CleanupProgress<'_>, is_synced: bool, now: Now) -> bool {
        let changes = replica.state().leftovers().changes() + rounds.absent_changes;
        let is_due = match self.needs_rounds() {
            true => rounds.has_ended && rounds.old.is_some(),
            false => changes != self.changes,
        };
        let is_due = is_due || now.mono_ms() >= self.started_ms + pause_ms(replica);
        if !is_due || !replica.membership().has_caught_up() || !is_synced {
            return false;
        }
        self.started_ms = now.mono_ms();
        self.changes = changes;
        self.has_waiting.set(false);
        true
    }
}

/// Decides which hidden data of a document the garbage collection may free: an edit that lost against a deletion (a
/// *leftover*) after its retention, and the record of a removed counter once no concurrent write can still arrive.
struct LeftoverRules<'a> {
    ages: &'a WriteAges,
    rounds: &'a CleanupProgress<'a>,
    retention_ms: u64,
    has_waiting: &'a Cell<bool>,
    now: Now,
}

impl LeftoverRules<'_> {
    /// The cells of a document that can be freed now.
    fn due<'d>(&self, replica: &Replica, name: &str, document: &'d Document) -> Vec<CellRef<'d>> {
        let is_over =
            |cell: CellRef<'_>| cell.live_entries().all(|entry| self.age_ms(replica, &entry) >= self.retention_ms);
        let CleanupProgress { old, absent, .. } = self.rounds;
        let table = replica.state().replica_table();
        let is_old =
            |cell: &CellRef<'_>| old.as_ref().is_some_and(|old| cell.live_entries().all(|entry| old.covers(entry.dot)));
        let records = document.live_cells().filter(|cell| is_removed_shares(cell.key));
        let records = records.filter(|cell| {
            copies_are_unused(document, *cell, table) && !copies_await_absent_member(document, *cell, table, absent)
        });
        let marks = replica.members().forgotten().fold_marks();
        // Like any edit, a fold loses against the deletion of its document.
        let may_lack_fold = self.rounds.may_lack_fold && !leftovers::is_deleted(document);
        let records = records.filter(|cell| !(may_lack_fold && may_cancel_fold(*cell, marks)));
        let (mut due, waiting): (Vec<_>, Vec<_>) = records.partition(is_old);
        self.has_waiting.set(self.has_waiting.get() || !waiting.is_empty());
        // After a long partition, the edit is old when the deletion arrives.
        let was_listed = replica.state().leftovers().since(name).is_some_and(|since| match since {
            LeftoversSince::BeforeStart => true,
            LeftoversSince::At(ms) => self.now.mono_ms().saturating_sub(ms) >= self.retention_ms,
        });
        if was_listed && leftovers::of(document).all(is_over) {
            due.extend(leftovers::of(document));
        }
        due
    }

    fn age_ms(&self, replica: &Replica, entry: &EntryRef<'_>) -> u64 {
        let held_ms = replica.arrival_times().op_age_ms(entry.dot, entry.at, Now { wall_ms: 0, ..self.now });
        held_ms.max(self.ages.entry_age_ms(replica, entry, self.now))
    }
}
