//! Every holder of a lock sees each write that was acknowledged under an earlier token. This oracle has no exemptions.
//!
//! It also checks the two rules behind that promise. A node never applies a holder's write on top of a later holder's,
//! and a majority of the voters has each acknowledged write on its disks, also after the voters have changed.

use std::collections::BTreeMap;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::Voters;
use folkmoot_core::engine::paxos::lock::RequestId;

use super::{Verdict, wrong};
use crate::evidence::has_op;
use crate::world::World;

/// The locks that a writer has got, each with its token.
pub type Grants = Vec<(String, u64)>;

/// The writes under locks, and the grants of these locks.
#[derive(Debug, Default)]
pub struct LockedWrites {
    writes: BTreeMap<RequestId, LockedWrite>,
    /// The highest token of each lock whose holder has begun to read.
    granted: BTreeMap<String, u64>,
}

#[derive(Debug)]
struct LockedWrite {
    grants: Grants,
    /// The last op of each replica that a later holder must have: the write, and all that its node had before it.
    ops: Vec<(ReplicaId, u64)>,
    /// The write itself. `None` if it has changed nothing.
    own: Option<(ReplicaId, u64)>,
    is_acknowledged: bool,
    /// A later holder that has begun to read without this write. The acknowledgement may still be on its way.
    missed_by: Option<(String, u64)>,
}

impl LockedWrite {
    fn token_of(&self, lock: &str) -> Option<u64> {
        self.grants.iter().find(|(name, _)| name == lock).map(|(_, token)| *token)
    }

    fn is_before(&self, lock: &str, token: u64) -> bool {
        self.token_of(lock).is_some_and(|own| own < token)
    }

    fn check_seen(&self) -> Verdict {
        match &self.missed_by {
            Some((lock, token)) if self.is_acknowledged => {
                let grants = &self.grants;
                wrong(
                    "locked-writes",
                    format!("holder {token} of {lock} lacks a write that was confirmed under {grants:?}"),
                )
            }
            _ => Ok(()),
        }
    }

    /// A voter that does not run counts as having the write, because its next start shows what is on its disk.
    fn check_stored(&self, world: &World, replica: &Replica) -> Verdict {
        let Some(voters) = replica.consensus().voters() else { return Ok(()) };
        let is_stored = |at: &Replica| {
            let durable = |writer| at.state().replica_table().slot(writer).map_or(0, |it| at.disk().durable().get(it));
            self.ops.iter().all(|(writer, seq)| durable(writer) >= *seq)
        };
        let running = || world.hosts.iter().filter_map(|host| host.replica());
        let present = Voters { next: None, ..voters.clone() };
        if present.is_quorum(|voter| running().find(|it| it.id().node == voter.node).is_none_or(is_stored)) {
            return Ok(());
        }
        wrong("locked-writes", format!("most voters lack a write that was confirmed under {:?}", self.grants))
    }
}

impl LockedWrites {
    /// Call this when `host` has made a grant.
    pub(crate) fn granted(&mut self, world: &World, host: usize, lock: &str, token: u64) -> Verdict {
        let highest = self.granted.entry(lock.to_owned()).or_default();
        *highest = token.max(*highest);
        self.read(world, host, lock, token)?;
        let Some(replica) = world.hosts[host].replica() else { return Ok(()) };
        let acknowledged = self.writes.values().filter(|write| write.is_acknowledged);
        acknowledged.filter(|write| write.is_before(lock, token)).try_for_each(|it| it.check_stored(world, replica))
    }

    /// Call this in the step in which a holder reads at `host`.
    pub(crate) fn read(&mut self, world: &World, host: usize, lock: &str, token: u64) -> Verdict {
        let Some(replica) = world.hosts[host].replica() else { return Ok(()) };
        for write in self.writes.values_mut().filter(|write| write.is_before(lock, token)) {
            if !write.ops.iter().all(|(writer, seq)| has_op(replica, writer, *seq)) {
                write.missed_by = Some((lock.to_owned(), token));
            }
            write.check_seen()?;
        }
        Ok(())
    }

    /// Call this in the step in which `host` has applied a write. `ops` is its clock right after the write.
    pub(crate) fn applied(
        &mut self,
        world: &World,
        host: usize,
        id: RequestId,
        grants: Grants,
        ops: Vec<(ReplicaId, u64)>,
        own: Option<(ReplicaId, u64)>,
    ) -> Verdict {
        let Some(replica) = world.hosts[host].replica() else { return Ok(()) };
        let mut missed_by = None;
        for (lock, token) in &grants {
            let is_later = |write: &&LockedWrite| write.token_of(lock) > Some(*token);
            let mut later = self.writes.values().filter(is_later).filter_map(|write| write.own);
            if later.any(|(writer, seq)| has_op(replica, &writer, seq)) {
                return wrong("lock-fence", format!("holder {token} of {lock} writes on top of a later holder"));
            }
            let successor = self.granted.get(lock).filter(|granted| *granted > token);
            missed_by = missed_by.or(successor.map(|granted| (lock.clone(), *granted)));
        }
        self.writes.insert(id, LockedWrite { grants, ops, own, is_acknowledged: false, missed_by });
        Ok(())
    }

    /// Call this when `host` has acknowledged the write.
    pub(crate) fn acknowledged(&mut self, world: &World, host: usize, id: RequestId) -> Verdict {
        let Some((write, replica)) = self.writes.get_mut(&id).zip(world.hosts[host].replica()) else { return Ok(()) };
        write.is_acknowledged = true;
        write.check_seen()?;
        write.check_stored(world, replica)
    }
}
