//! Lists the documents that changed since a checkpoint.
//!
//! The index of dots cannot do this. A repair adds old dots, and a deleted document has no dot left once its tombstones
//! are collected. But the feed of the state reports every change of a page.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::clock::Clock;
use crate::engine::state::{NamedDocument, State};
use crate::engine::{Deferred, Limits};

/// The maximum number of dropped documents to remember. Their names take about 8 MiB. After more deletions, the next
/// checkpoint is a full one.
const GONE_MAX: usize = 1 << 17;
/// Up to this number of changed documents, the list is faster than a scan of the snapshot.
const LOOKED_UP_MAX: usize = 1_024;

/// Remembers which documents have changed or were dropped since a checkpoint, so that the next incremental checkpoint
/// can save only these. It reads the state's change feed, which forgets its entries much sooner.
#[derive(Debug, Default)]
pub(in crate::engine) struct ChangeLog {
    position: u64,
    /// The position at the last checkpoint. Nothing is listed before the first checkpoint.
    checkpoint_position: Option<u64>,
    /// Has each document at most once between two checkpoints.
    changed: ChangedNameQueue,
    changed_max: usize,
    /// The documents that have left the state.
    gone: ChangedNameQueue,
    /// A clock, and the number of its ops.
    counted: (Clock, u64),
}

/// A bounded queue of the names of changed documents, each with its position in the change feed. When it is full, the
/// oldest name is dropped.
#[derive(Debug, Default)]
struct ChangedNameQueue {
    names: VecDeque<(u64, Arc<str>)>,
    /// The position of the last name that was dropped.
    dropped: u64,
}

impl ChangeLog {
    pub fn new(limits: &Limits) -> Self {
        Self { changed_max: limits.recent_changes, ..Self::default() }
    }

    /// Reads the feed up to its end. Call this before the state forgets its changes.
    pub fn read_changes(&mut self, state: &mut State) {
        let Some(cut) = self.checkpoint_position else { return };
        for change in state.read_changes(&mut self.position) {
            if change.pages_since.is_some_and(|since| since <= cut) {
                self.changed.push(self.position, &change.name, self.changed_max);
            }
            if change.is_gone {
                self.gone.push(self.position, &change.name, GONE_MAX);
            }
        }
    }

    /// Returns the position of a new checkpoint. The other methods see the changes up to this call.
    pub fn mark_checkpoint(&mut self, state: &mut State) -> u64 {
        self.read_changes(state);
        // Before the first checkpoint, the position has not moved.
        state.read_changes(&mut self.position);
        *self.checkpoint_position.insert(self.position)
    }

    /// The names of the documents that changed after a checkpoint, maybe with duplicates. `None` if some were dropped.
    pub fn since(&self, cut: u64) -> Option<impl ExactSizeIterator<Item = &Arc<str>>> {
        self.changed.after(cut)
    }

    /// The documents that changed after a checkpoint, in order of names. A document that has left the state is empty.
    /// `None` if some of them are forgotten.
    pub fn documents_since(&self, cut: u64, state: &State) -> Option<Deferred<Vec<NamedDocument>>> {
        match self.since(cut).filter(|names| names.len() <= LOOKED_UP_MAX) {
            Some(names) => Some(state.snapshot_of(names)),
            None => Some(state.snapshot_after(cut, self.gone.after(cut)?)),
        }
    }

    /// The number of ops that a clock covers. The call visits only the rows that changed since the last one.
    pub fn count_ops(&mut self, clock: &Clock) -> u64 {
        let changed = clock.differences(&self.counted.0);
        let ops = changed.fold(self.counted.1, |ops, (_, new, old)| ops.wrapping_add(new).wrapping_sub(old));
        self.counted = (clock.clone(), ops);
        ops
    }

    /// Drops all listed changes, as many later ones would.
    #[cfg(test)]
    pub fn overflow(&mut self) {
        (0..self.changed_max).for_each(|_| self.changed.push(self.position, &"other/1".into(), self.changed_max));
    }
}

impl ChangedNameQueue {
    fn push(&mut self, position: u64, name: &Arc<str>, most: usize) {
        if self.names.len() == most
            && let Some((dropped, _)) = self.names.pop_front()
        {
            self.dropped = dropped;
        }
        self.names.push_back((position, name.clone()));
    }

    /// `None` if some of them were dropped.
    fn after(&self, position: u64) -> Option<impl ExactSizeIterator<Item = &Arc<str>>> {
        let later = self.names.range(self.names.partition_point(|(at, _)| *at <= position)..);
        (self.dropped <= position).then_some(later.map(|(_, name)| name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_overflowed_gives_no_partial_answer() {
        let mut names = ChangedNameQueue::default();
        let name = Arc::from("a/1");
        names.push(1, &name, 3);
        (0..3).for_each(|_| names.push(2, &name, 3));
        assert_eq!([0, 1, 2].map(|cut| names.after(cut).map(Iterator::count)), [None, Some(3), Some(0)]);
    }
}
