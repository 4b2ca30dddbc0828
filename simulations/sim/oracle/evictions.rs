//! A member counts as gone only if it left, or if a quorum agreed to evict it. A side without a quorum evicts nobody.
//! The oracle checks the state of the voters directly. It does not trust the node that reports the eviction.

use std::collections::BTreeSet;
use std::sync::Arc;

use folkmoot_core::clock::NodeId;

use folkmoot_core::engine::Replica;
use folkmoot_core::engine::members::member::COLLECTION;
use folkmoot_core::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use folkmoot_core::engine::paxos::{DocumentRegister, Voter, Voters};

use super::{Verdict, wrong};

#[derive(Debug, Default)]
pub struct EvictionHistory {
    /// Members that left, or that a quorum agreed to evict.
    gone: BTreeSet<NodeId>,
}

impl EvictionHistory {
    pub fn leaves(&mut self, member: NodeId) {
        self.gone.insert(member);
    }

    /// Checks that a quorum really accepted the eviction at `version`. `voters` lists every set of voters that has
    /// existed since the request.
    pub fn agreed(
        &mut self,
        member: NodeId,
        address: &str,
        version: u64,
        voters: &[&Voters],
        replicas: &[&Replica],
    ) -> Verdict {
        let may_have = |voter: &Voter| !replicas.iter().any(|replica| lacks(replica, voter, address, version));
        if !voters.iter().any(|voters| voters.is_quorum(may_have)) {
            let text = format!("{address} was evicted at version {version}, which no majority of the voters accepted");
            return wrong("evictions", text);
        }
        self.gone.insert(member);
        Ok(())
    }

    /// Checks the changed documents of members. If a document marks its member as gone, the member must have left, or a
    /// quorum must have agreed to evict it.
    pub fn check(&self, replica: &Replica, changed: &[Arc<str>]) -> Verdict {
        let ids = changed.iter().filter_map(|name| name.strip_prefix(COLLECTION)?.strip_prefix('/')?.parse().ok());
        let mut gone = ids.filter(|id: &NodeId| replica.members().get(id).is_some_and(|member| member.left));
        match gone.find(|id| !self.gone.contains(id)) {
            Some(id) => wrong("evictions", format!("{id} counts as evicted, but no quorum agreed to that")),
            None => Ok(()),
        }
    }
}

/// True if `replica` proves that `voter` has not accepted the eviction. For this proof, the replica must have the
/// voter's node id and store. A voter that is down or has a new store may have accepted the eviction.
fn lacks(replica: &Replica, voter: &Voter, address: &str, version: u64) -> bool {
    let ballots = replica.consensus();
    if replica.id().node != voter.node || ballots.store() != voter.store {
        return false;
    }
    let held = ballots.acceptor().get(&format!("{DOCUMENT_REGISTER_PREFIX}{address}"));
    let accepted = held.and_then(|held| held.accepted.as_ref());
    let guard = accepted.and_then(|accepted| DocumentRegister::decode(Some(&accepted.value)).ok());
    guard.is_none_or(|guard| guard.fields.version < version)
}
