//! Recovers the state when a node starts, by applying again the changes that the write-ahead log has recorded. The
//! [journal](crate::engine::rows::journal) defines these changes.

use super::State;
use crate::clock::{Dot, ReplicaId};
use crate::document::batch::{Batch, FullIds, chain_hash};
use crate::document::codec::DecodeError;
use crate::document::{CellRef, EntryRef};
use crate::engine::rows::journal::{JournalChange, PortableBatch};

const UNKNOWN_REPLICA: DecodeError = DecodeError::Bounds("a replica that is not in the table");

impl State {
    /// Repeats a change from the log. The caller handles the rows that are not part of the state.
    pub(in crate::engine) fn replay(&mut self, change: &JournalChange<'_>) -> Result<(), DecodeError> {
        if !matches!(change, JournalChange::Cell { .. }) {
            self.index_added_dots();
        }
        match *change {
            JournalChange::Replica(id) => _ = self.intern(id),
            JournalChange::Batch { replica, previous, batch } => self.replay_batch(&replica, &previous, batch)?,
            JournalChange::Cell { document, key, dropped, added } => self.replay_cell(document, key, dropped, added)?,
            JournalChange::Joined { last, head, latest } => {
                if last.slot().index() >= self.replica_table.len() {
                    return Err(UNKNOWN_REPLICA);
                }
                self.latest = self.latest.max(latest);
                self.restore_clock(last.slot(), last.seq(), head);
            }
            JournalChange::Floor(ref floor) => self.raise_floor(floor),
            // A long log would otherwise leave an entry for each of its writes. See `finish_replay`.
            JournalChange::End { .. } => {
                self.feed.retain(|change| change.is_stale || change.concurrent_values.is_some())
            }
            JournalChange::Repaired | JournalChange::Row { .. } => {}
        }
        Ok(())
    }

    fn replay_batch(
        &mut self,
        id: &ReplicaId,
        previous: &[u8; 32],
        batch: PortableBatch<'_>,
    ) -> Result<(), DecodeError> {
        let PortableBatch { first, count, signature, ops } = batch;
        let replica = self.replica_table.slot(id).ok_or(UNKNOWN_REPLICA)?;
        if first != self.clock().get(replica) + 1 {
            return Err(DecodeError::Bounds("the first seq of a batch"));
        }
        let batch = Batch { replica, first, count, signature, ops };
        for (op, seq) in batch.read_ops(FullIds { replica_table: &self.replica_table })?.iter().zip(first..) {
            self.apply(Dot::new(replica, seq), op);
        }
        self.restore_clock(replica, batch.last(), (batch.last(), chain_hash(previous, id, first, count, ops)));
        Ok(())
    }

    fn replay_cell(&mut self, document: &str, key: &[u8], dropped: &[u8], added: &[u8]) -> Result<(), DecodeError> {
        let added = CellRef { key, packed: added };
        if added.entries().any(|entry| entry.dot.slot().index() >= self.replica_table.len()) {
            return Err(UNKNOWN_REPLICA);
        }
        let stays = |entry: &EntryRef<'_>| !dropped.as_chunks().0.contains(&entry.dot.0.to_le_bytes());
        let at = self.find_or_create(document);
        self.change_cell(at, key, |old, packed| {
            let mut entries: Vec<_> = CellRef { key, packed: old }.entries().filter(stays).collect();
            entries.extend(added.entries());
            entries.sort_by_key(|entry| entry.dot);
            entries.iter().for_each(|entry| entry.encode_into(packed));
        });
        self.release_if_empty(at);
        Ok(())
    }
}
