//! The replicas that this node knows, numbered in the order in which it learned of them.

use rustc_hash::FxHashMap;

use super::{ReplicaId, Slot};

/// Maps global [`ReplicaId`]s to local [`Slot`]s, and back. A slot is never reused.
#[derive(Debug, Clone, Default)]
pub struct ReplicaTable {
    ids: Vec<ReplicaId>,
    /// The ids as text. Every read returns the replica ids of all siblings, and formatting one id takes a microsecond.
    names: Vec<Box<str>>,
    slots: FxHashMap<ReplicaId, Slot>,
    by_key: FxHashMap<u64, Slot>,
}

impl ReplicaTable {
    /// The slot of `id`. A new id gets the next slot. `None` when all 2^24 slots are taken.
    pub fn intern(&mut self, id: ReplicaId) -> Option<Slot> {
        if let Some(slot) = self.slots.get(&id) {
            return Some(*slot);
        }
        let slot = u32::try_from(self.ids.len()).ok().filter(|n| *n <= Slot::MAX).map(Slot)?;
        self.ids.push(id);
        self.names.push(id.to_string().into());
        self.slots.insert(id, slot);
        self.by_key.insert(id.key(), slot);
        Some(slot)
    }

    /// The local number of a replica, if the table has it.
    pub fn slot(&self, id: &ReplicaId) -> Option<Slot> {
        self.slots.get(id).copied()
    }

    /// The slot of the replica with this [key](ReplicaId::key).
    pub fn slot_of_key(&self, key: u64) -> Option<Slot> {
        self.by_key.get(&key).copied()
    }

    /// The replica at `slot`. Panics if the slot does not come from this table.
    pub fn id(&self, slot: Slot) -> &ReplicaId {
        &self.ids[slot.index()]
    }

    /// The id of the replica at `slot`, as text.
    pub fn name(&self, slot: Slot) -> &str {
        &self.names[slot.index()]
    }

    /// Every replica with its slot, in slot order.
    pub fn iter(&self) -> impl Iterator<Item = (Slot, &ReplicaId)> {
        self.ids.iter().enumerate().map(|(i, id)| (Slot(i as u32), id))
    }

    /// The number of known replicas.
    pub fn len(&self) -> usize {
        self.ids.len()
    }

    /// True if no replica is known.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }
}
