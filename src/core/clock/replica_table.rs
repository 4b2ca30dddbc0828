//! The replicas that this node knows, numbered in the order in which it learned of them.

use std::sync::{Arc, OnceLock};

use folkmoot_base::session::Entry;
use rustc_hash::FxHashMap;

use super::{Dot, ReplicaId, Slot};

/// Maps global [`ReplicaId`]s to local [`Slot`]s, and back. A slot is never reused. Copies share their memory.
#[derive(Debug, Clone, Default)]
pub struct ReplicaTable(Arc<ReplicaTableInner>);

/// The data of a [`ReplicaTable`], which its copies share until one of them adds a replica.
#[derive(Debug, Clone, Default)]
struct ReplicaTableInner {
    ids: Vec<ReplicaId>,
    /// Each id as text, cached on first use. Every read returns the replica ids of all siblings, and formatting one id
    /// takes a microsecond.
    names: Vec<OnceLock<Box<str>>>,
    by_key: FxHashMap<u64, Slot>,
    /// The few ids that lost their place in `by_key`, because a later id has the same hash.
    displaced: FxHashMap<ReplicaId, Slot>,
}

impl ReplicaTable {
    /// The slot of `id`. A new id gets the next slot. `None` when all 2^24 slots are taken.
    pub fn intern(&mut self, id: ReplicaId) -> Option<Slot> {
        if let Some(slot) = self.slot(&id) {
            return Some(slot);
        }
        let slot = u32::try_from(self.0.ids.len()).ok().filter(|n| *n <= Slot::MAX).map(Slot)?;
        let columns = Arc::make_mut(&mut self.0);
        columns.ids.push(id);
        columns.names.push(OnceLock::new());
        if let Some(earlier) = columns.by_key.insert(id.key(), slot) {
            columns.displaced.insert(columns.ids[earlier.index()], earlier);
        }
        Some(slot)
    }

    /// The local number of a replica, if the table has it.
    pub fn slot(&self, id: &ReplicaId) -> Option<Slot> {
        self.slot_of_key(id.key()).filter(|slot| self.id(*slot) == id).or_else(|| self.0.displaced.get(id).copied())
    }

    /// The last write that an entry of a session token names. `None` if its replica is unknown.
    pub fn dot_of_session_entry(&self, entry: &Entry) -> Option<Dot> {
        self.slot_of_key(entry.key).filter(|_| entry.seq <= Dot::SEQ_MAX).map(|slot| Dot::new(slot, entry.seq))
    }

    /// The slot of the replica with this [key](ReplicaId::key).
    pub fn slot_of_key(&self, key: u64) -> Option<Slot> {
        self.0.by_key.get(&key).copied()
    }

    /// The replica at `slot`. Panics if the slot does not come from this table.
    pub fn id(&self, slot: Slot) -> &ReplicaId {
        &self.0.ids[slot.index()]
    }

    /// The id of the replica at `slot`, as text.
    pub fn name(&self, slot: Slot) -> &str {
        self.0.names[slot.index()].get_or_init(|| self.id(slot).to_string().into())
    }

    /// Every replica with its slot, in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (Slot, &ReplicaId)> {
        self.0.ids.iter().enumerate().map(|(i, id)| (Slot(i as u32), id))
    }

    /// The number of known replicas.
    pub fn len(&self) -> usize {
        self.0.ids.len()
    }

    /// True if no replica is known.
    pub fn is_empty(&self) -> bool {
        self.0.ids.is_empty()
    }
}
