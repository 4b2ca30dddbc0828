//! After the network heals, all nodes reach equal clocks and equal states, byte for byte.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::Replica;

use super::{Verdict, differing, wrong};

/// True if the digests of all nodes are equal.
pub fn agree<'a>(replicas: impl Iterator<Item = &'a Replica>) -> bool {
    differing(replicas.map(|replica| replica.state().digests())).is_none()
}

/// All entries that have a value. The keys contain replica ids instead of slots, so they are the same on every node.
type Content = BTreeMap<(String, Vec<u8>, ReplicaId, u64), (u64, Vec<u8>)>;

fn content(replica: &Replica) -> Content {
    let replica_table = replica.state().replica_table();
    let mut content = Content::new();
    for (name, document) in replica.state().documents_from(std::ops::Bound::Unbounded) {
        for cell in document.cells() {
            for entry in cell.live_entries() {
                let key = (name.to_string(), cell.key.to_vec(), *replica_table.id(entry.dot.slot()), entry.dot.seq());
                content.insert(key, (entry.at.0, entry.value.unwrap_or_default().to_vec()));
            }
        }
    }
    content
}

/// Checks that nodes with equal digests really have equal clocks and equal entries.
pub fn check_bytes<'a>(replicas: impl Iterator<Item = &'a Replica> + Clone) -> Verdict {
    if differing(replicas.clone().map(clock)).is_some() {
        return wrong("agreement", "equal clock digests, different clocks");
    }
    if differing(replicas.map(content)).is_some() {
        return wrong("agreement", "equal state digests, different entries");
    }
    Ok(())
}

fn clock(replica: &Replica) -> BTreeMap<ReplicaId, u64> {
    let state = replica.state();
    state.clock().iter().map(|(slot, seq)| (*state.replica_table().id(slot), seq)).collect()
}
