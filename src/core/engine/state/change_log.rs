//! Lists the documents that changed since a checkpoint.
//!
//! The index of dots cannot do this. A repair adds old dots, and a deleted document has no dot left once its removal
//! records are collected. So the state reports every change of a page here.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::clock::Clock;

/// The list takes at most 1 MiB. After more changes, a checkpoint compares the position of each document.
pub(in crate::engine) const NAMES_MAX: usize = 1 << 16;
/// These names take about 8 MiB. After more deletions, a checkpoint is a full one.
const GONE_MAX: usize = 1 << 17;

/// A *position* is the number of names that were added so far.
#[derive(Debug, Default)]
pub struct ChangeLog {
    names: VecDeque<Arc<str>>,
    end: u64,
    /// The position at the last checkpoint. Nothing is listed before the first checkpoint.
    cut: Option<u64>,
    /// The documents that have left the state, each with its last position.
    gone: VecDeque<(u64, Arc<str>)>,
    /// The highest position that `gone` has dropped.
    forgotten: u64,
    /// A clock, and the number of its ops.
    counted: (Clock, u64),
    /// How often a cell has lost a value without getting a new one.
    pub removals: u64,
}

impl ChangeLog {
    /// Lists a document at most once between two checkpoints. `listed` belongs to the document, and starts at 0.
    pub fn note(&mut self, name: &Arc<str>, listed: &mut u64) {
        if self.cut.is_none_or(|cut| *listed > cut) {
            return;
        }
        if self.names.len() == NAMES_MAX {
            self.names.pop_front();
        }
        self.names.push_back(name.clone());
        self.end += 1;
        *listed = self.end;
    }

    /// Keeps the position of a document that leaves the state.
    pub fn note_gone(&mut self, name: &Arc<str>, listed: u64) {
        if self.gone.len() == GONE_MAX
            && let Some((oldest, _)) = self.gone.pop_front()
        {
            self.forgotten = self.forgotten.max(oldest);
        }
        self.gone.extend((listed > 0).then(|| (listed, name.clone())));
    }

    /// The documents that changed after a position, and have left the state. `None` if some of them were dropped.
    pub fn gone_since(&self, position: u64) -> Option<impl Iterator<Item = &Arc<str>>> {
        let later = self.gone.iter().filter(move |(listed, _)| *listed > position);
        (self.forgotten <= position).then_some(later.map(|(_, name)| name))
    }

    /// The number of ops that a clock covers. The call visits only the rows that changed since the last one.
    pub fn count_ops(&mut self, clock: &Clock) -> u64 {
        let changed = clock.differences(&self.counted.0);
        let ops = changed.fold(self.counted.1, |ops, (_, new, old)| ops.wrapping_add(new).wrapping_sub(old));
        self.counted = (clock.clone(), ops);
        ops
    }

    /// Returns the position of a new checkpoint.
    pub fn cut(&mut self) -> u64 {
        *self.cut.insert(self.end)
    }

    /// The documents that changed after a position, maybe with duplicates. `None` if the list has dropped some of them.
    pub fn since(&self, position: u64) -> Option<impl ExactSizeIterator<Item = &Arc<str>>> {
        let count = usize::try_from(self.end.checked_sub(position)?).ok()?;
        Some(self.names.range(self.names.len().checked_sub(count)?..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_overflowed_gives_no_partial_answer() {
        let (mut log, name) = (ChangeLog::default(), Arc::from("a/1"));
        let first = log.cut();
        log.note(&name, &mut 0);
        let second = log.cut();
        (0..NAMES_MAX).for_each(|_| log.note(&name, &mut 0));
        assert!(log.since(first).is_none());
        assert_eq!(log.since(second).map(Iterator::count), Some(NAMES_MAX));
        log.note_gone(&name, second);
        (0..GONE_MAX).for_each(|_| log.note_gone(&name, second + 1));
        assert!(log.gone_since(first).is_none());
        assert_eq!(log.gone_since(second).map(Iterator::count), Some(GONE_MAX));
    }
}
