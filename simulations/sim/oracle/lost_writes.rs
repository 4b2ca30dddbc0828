//! A session is told that writes are lost only if no node within reach has them, and after the heal no session stays
//! behind.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::members::fence::FenceState;
use folkmoot_core::engine::session::SessionToken;

use super::{Verdict, wrong};
use crate::world::World;

/// The processes that had more ops of a replica than a node, when a session first waited for these ops. A process that
/// gets them later proves nothing, because it may have been asked before.
#[derive(Debug, Default)]
pub struct Holders(BTreeMap<LastOp, Vec<ReplicaId>>);

/// The key of a replica, and the last seq that a node has.
type LastOp = (u64, u64);

fn seq_at(replica: &Replica, key: u64) -> u64 {
    replica.state().replica_table().slot_of_key(key).map_or(0, |slot| replica.state().clock().get(slot))
}

/// The replicas of which a node lacks writes that the token names.
fn lacking(replica: &Replica, token: &SessionToken) -> Vec<LastOp> {
    let missing = token.writes().filter(|entry| seq_at(replica, entry.key) < entry.seq);
    missing.map(|entry| (entry.key, seq_at(replica, entry.key))).collect()
}

/// True if the op after this one is the node's own, and a quorum has discarded it.
fn has_discarded(replica: &Replica, (key, seq): LastOp) -> bool {
    let table = replica.state().replica_table();
    let own = table.slot_of_key(key).filter(|slot| table.id(*slot).node == replica.id().node);
    own.is_some_and(|slot| replica.fences().barring_state(slot, seq + 1) == Some(FenceState::Discarded))
}

impl Holders {
    /// Call this before `asker` asks the members about the token.
    pub fn note(&mut self, asker: &Replica, token: &SessionToken, world: &World) {
        for (key, seq) in lacking(asker, token) {
            let holders = world.staying_replicas().filter(|replica| seq_at(replica, key) > seq);
            self.0.entry((key, seq)).or_insert_with(|| holders.map(Replica::id).collect());
        }
    }

    /// Checks a node that says that the session must continue with the token `surviving`.
    pub fn check_loss(
        &self,
        judge: &Replica,
        token: &SessionToken,
        surviving: &SessionToken,
        world: &World,
    ) -> Verdict {
        if !judge.sessions().satisfies(surviving) {
            return wrong("session", "a node is behind the token with which it lets a session continue".to_owned());
        }
        for op in lacking(judge, token) {
            let had_it = |replica: &&Replica| self.0.get(&op).is_some_and(|holders| holders.contains(&replica.id()));
            let mut holders = world.staying_replicas().filter(had_it).filter(|replica| !has_discarded(replica, op));
            if let Some(holder) = holders.find(|holder| judge.membership().is_reached(&holder.id().node)) {
                let name = &holder.config().name;
                return wrong("session", format!("a session is told that a write is lost, although {name} has it"));
            }
        }
        Ok(())
    }
}

/// True if the writes that a node lacks may be on a member that is off, so that they are not lost for good.
pub fn may_wait_for_member(replica: &Replica, token: &SessionToken, world: &World) -> bool {
    let is_off = |node: &_| !world.staying_replicas().any(|running| running.id().node == *node);
    let off = Vec::from_iter(replica.members().present().filter(is_off));
    if !off.is_empty() && !world.has_quorum() {
        return true;
    }
    let table = replica.state().replica_table();
    let away = replica.membership().away();
    lacking(replica, token).into_iter().any(|(key, _)| {
        let writer = table.slot_of_key(key).map(|slot| table.id(slot).node);
        match writer.filter(|node| replica.members().is_present(node) || replica.members().has_left(node)) {
            Some(writer) => off.contains(&writer),
            None => off.iter().any(|node| !away.contains(node)),
        }
    })
}
