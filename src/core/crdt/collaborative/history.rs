//! A *history* is one Automerge document with all the changes that were made to it. It only grows, and so does the cost
//! of loading and saving it. So the edit that finds it full starts a new history, which has just the present value.
//!
//! Histories never merge, because the new one has none of the ids that a change of the old one refers to. The newest
//! history is shown, and what was written concurrently in another one becomes a sibling.
//!
//! A history begins with its *base*: the change that creates the empty text or object. The actor of that change is the
//! id of the history. All values begin with the same base, so concurrent creations merge. Version 0.5 knows nothing of
//! ids, and loads all snapshots into one document. Automerge then shows the text or object with the highest actor,
//! which is that of the newest history too.
//!
//! ```text
//! first id   16 zeros
//! later id   the number of earlier histories, u32 big-endian | a hash of the previous id and the first content, 16
//! ```

use automerge::transaction::{CommitOptions, Transactable};
use automerge::{ActorId, AutoCommit, AutomergeError, ObjId, ObjType, ROOT, ReadDoc};
use serde_json::Value as Json;

use super::KEY;
use crate::crdt::value::VALUE_BYTES_MAX;

/// A history is full after this many changes. It then loads in a few tenths of a second.
const CHANGES_MAX: u64 = 20_000;
/// A history is full after this many actors. Each write of a whole value has its own, which takes 70 bytes, and
/// Automerge keeps a table that grows with the square of their number.
const ACTORS_MAX: u64 = 1_024;

/// What the cluster allows an edit of a `text` or `json` field to store.
#[derive(Clone, Copy, Debug)]
pub struct HistoryRules {
    /// False while a member may run version 0.5. That version finds the conflicts of a `json` field only between
    /// snapshots, and cannot show a late change.
    pub is_gate_open: bool,
    /// A history is full if its snapshot is larger.
    pub bytes_max: usize,
}

impl Default for HistoryRules {
    fn default() -> Self {
        Self { is_gate_open: true, bytes_max: VALUE_BYTES_MAX }
    }
}

impl HistoryRules {
    pub(super) fn is_full(self, document: &AutoCommit, snapshot: &[u8]) -> bool {
        let counts = document.stats();
        let is_slow = counts.num_changes > CHANGES_MAX || counts.num_actors > ACTORS_MAX;
        snapshot.len() > self.bytes_max || is_slow && self.is_gate_open
    }
}

/// The id of a history. Of two histories, the one with the higher id is the newer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HistoryId {
    earlier: u32,
    hash: [u8; 16],
}

impl HistoryId {
    /// `None` unless the actor is that of a base.
    pub fn of_actor(actor: &[u8]) -> Option<Self> {
        if actor == [0; 16] {
            return Some(Self::default());
        }
        let (earlier, hash) = actor.split_first_chunk()?;
        Some(Self { earlier: u32::from_be_bytes(*earlier), hash: hash.try_into().ok()? })
    }

    fn actor(self) -> ActorId {
        if self.earlier == 0 {
            return self.hash.into();
        }
        [&self.earlier.to_be_bytes()[..], &self.hash].concat().into()
    }

    /// The history that follows this one, and begins with `content`.
    pub fn successor(self, content: &Json) -> Self {
        let input = [self.actor().to_bytes(), content.to_string().as_bytes()].concat();
        Self { earlier: self.earlier.saturating_add(1), hash: super::hash(&input) }
    }

    /// A document that has only the base of this history.
    pub fn base(self, empty: ObjType) -> Result<AutoCommit, AutomergeError> {
        let mut document = AutoCommit::new().with_actor(self.actor());
        document.put_object(ROOT, KEY, empty)?;
        document.commit_with(CommitOptions::default().with_time(0));
        Ok(document)
    }

    pub fn is_in(self, document: &AutoCommit) -> bool {
        document.hash_for_opid(&ObjId::Id(1, self.actor(), 0)).is_some()
    }
}
