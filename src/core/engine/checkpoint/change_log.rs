//! Lists the documents that changed since a checkpoint.
//!
//! The index of dots cannot do this. A repair adds old dots, and a deleted document has no dot left once its removal
//! records are collected. So the state reports every change of a page here.

use std::collections::VecDeque;
use std::sync::Arc;

/// The list takes at most 4 MiB, plus the names of deleted documents. After more changes, a checkpoint is a full one.
const NAMES_MAX: usize = 1 << 18;

/// A *position* is the number of names that were added so far.
#[derive(Debug, Default)]
pub struct ChangeLog {
    names: VecDeque<Arc<str>>,
    end: u64,
    /// The position at the last checkpoint. Nothing is listed before the first checkpoint.
    cut: Option<u64>,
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

    /// Returns the position of a new checkpoint.
    pub fn cut(&mut self) -> u64 {
        *self.cut.insert(self.end)
    }

    /// The documents that changed after a position, maybe with duplicates. `None` if the list has dropped some of them.
    pub fn since(&self, position: u64) -> Option<impl Iterator<Item = &Arc<str>>> {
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
    }
}
