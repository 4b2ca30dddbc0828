//! Follows the conflicts that the replica reports. Passes them to the watches, and keeps the counts for the metrics and
//! for the alert about recurring conflicts.

use std::sync::atomic::{AtomicU64, Ordering};

use folkmoot_core::conflict::Conflict;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::alerts::{Condition, RecurringConflicts};
use folkmoot_fleet::vms::ONE_HOST;
use parking_lot::Mutex;

use super::DataSources;
use super::sources::ConflictSourceCache;
use crate::runtime::driver::ConflictEvent;
use crate::runtime::handle::Runtime;

/// A node's in-memory bookkeeping about conflicts: the collections whose data each one shows, which decide who may see
/// it, and the counts for the metrics and for the alert about recurring conflicts.
#[derive(Debug, Default)]
pub(crate) struct ConflictTracker {
    source_cache: ConflictSourceCache,
    split_brains: AtomicU64,
    recoveries: [AtomicU64; RecoveryKind::ALL.len()],
    recurrences: Mutex<RecurringConflicts>,
}

/// The kind of a request that brings back earlier values: the undo of an overruled value, the reopening of a conflict,
/// or a restore from the history. It is the label of the metric that counts these requests.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RecoveryKind {
    Undo,
    Reopen,
    Restore,
}

impl RecoveryKind {
    pub const ALL: [Self; 3] = [Self::Undo, Self::Reopen, Self::Restore];

    pub fn name(self) -> &'static str {
        match self {
            Self::Undo => "undo",
            Self::Reopen => "reopen",
            Self::Restore => "restore",
        }
    }
}

impl ConflictTracker {
    pub fn sources(&self, replica: &Replica, conflict: &Conflict) -> DataSources {
        self.source_cache.sources(replica, conflict)
    }

    /// Counts a conflict, and passes it to the watches.
    pub fn on_conflict(&self, runtime: &Runtime, event: ConflictEvent, conflict: &Conflict, replica: &Replica) {
        match event {
            ConflictEvent::Overdue => return,
            ConflictEvent::Detected => self.on_detected(conflict, runtime.now()),
            ConflictEvent::Changed | ConflictEvent::Ended => {}
        }
        let ended = event == ConflictEvent::Ended;
        runtime.ring.push_conflict(conflict, self.source_cache.update(replica, conflict, ended), ended);
    }

    fn on_detected(&self, conflict: &Conflict, now: Now) {
        self.recurrences.lock().on_detected(conflict, now);
        if conflict.rule.as_deref() == Some(ONE_HOST) {
            self.split_brains.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The conditions of the alert `conflict_recurring`.
    pub fn recurrence_conditions(&self, now: Now) -> Vec<Condition> {
        self.recurrences.lock().conditions(now)
    }

    pub fn on_recovered(&self, kind: RecoveryKind) {
        self.recoveries[kind as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// The number of these requests that succeeded since the node started.
    pub fn recoveries(&self, kind: RecoveryKind) -> u64 {
        self.recoveries[kind as usize].load(Ordering::Relaxed)
    }

    /// The number of VMs that were found running on two hosts at once, since the node started.
    pub fn split_brains(&self) -> u64 {
        self.split_brains.load(Ordering::Relaxed)
    }
}
