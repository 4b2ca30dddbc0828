//! After a freeze, the timers of a node wait until it has the writes that all other nodes stored meanwhile.

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::{Now, Replica};

use super::{Verdict, wrong};

/// A node notices a freeze of this length, in µs.
pub const FREEZE_US: u64 = 2_100_000;
/// After this time, a node without links may go on alone, in ms.
const ALONE_MS: u64 = 10_000;

#[derive(Debug)]
pub struct Thaw {
    at_ms: u64,
    /// For each replica, the ops that were on the disks of all other running nodes.
    missed: Vec<(ReplicaId, u64)>,
}

impl Thaw {
    pub fn new<'a>(others: impl Iterator<Item = &'a Replica> + Clone, now: Now) -> Self {
        let common = |id: ReplicaId| Some((id, others.clone().map(|other| stored(other, &id)).min()?));
        Self { at_ms: now.mono_ms(), missed: others.clone().map(Replica::id).filter_map(common).collect() }
    }

    pub fn check<'a>(&self, replica: &Replica, others: impl Iterator<Item = &'a Replica> + Clone, now: Now) -> Verdict {
        let is_alone = replica.members().present().count() < 2;
        if now.mono_ms() >= self.at_ms + ALONE_MS || is_alone || replica.membership().synced_until(now).is_none() {
            return Ok(());
        }
        let state = replica.state();
        for (id, seq) in &self.missed {
            let has = state.replica_table().slot(id).map_or(0, |slot| state.clock().get(slot));
            if has < *seq && others.clone().all(|other| stored(other, id) >= *seq) {
                let text = format!("the timers run after a freeze, but the node has only {has} of {seq} ops of {id:?}");
                return wrong("timers", text);
            }
        }
        Ok(())
    }
}

fn stored(replica: &Replica, id: &ReplicaId) -> u64 {
    replica.state().replica_table().slot(id).map_or(0, |slot| replica.disk().durable().get(slot))
}
