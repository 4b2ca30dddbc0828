//! Replaces the cluster key while the cluster runs.
//!
//! 1. This node takes a lock. That needs a quorum, so only one side of a partition can rotate.
//! 2. It offers a next key. Each member stores the key and accepts it, but still dials with the current key.
//! 3. When the reachable members have the key, this node switches to it. Each member that hears of this switches too,
//!    and retires the old key.
//!
//! If this node crashes before step 3, the old key stays in use. If it crashes later, the others follow as soon as they
//! hear from any node that has switched.

use std::time::Duration;

use folkmoot_contract::Rotation;
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Liveness;
use folkmoot_core::engine::members::eviction::NotLost;
use folkmoot_core::engine::paxos::Voter;
use folkmoot_fleet::Host;

use super::KeysError;
use super::gossip::Holding;
use super::keeper::ca_seed;
use super::key::{Key, KeyId};
#[cfg(doc)]
use crate::Cluster;
use crate::Keys;
use crate::cluster::error::ClusterError;
use crate::cluster::handle::Members;
use crate::cluster::lock::{Lock, LockError};
use crate::runtime::names::names_of;
use crate::secret::Secret;

const LOCK: &str = "members/cluster-key";
/// If a node crashes during its rotation, the next rotation waits this long.
const LEASE: Duration = Duration::from_secs(3);
/// The time to wait for the lock. It covers the three waits of another rotation: 1 + 5 + 5 s.
const LOCK_WAIT: Duration = Duration::from_secs(15);
/// The time to wait for a member that this node cannot reach. Another member may reach it.
const DETOUR_WAIT: Duration = Duration::from_secs(1);
/// The time for a reachable member to store a change and to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// The kind of a rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rotate {
    /// Replace only the key.
    Key,
    /// Also replace the CA seed. Clients then no longer trust the API, until they get the new CA.
    KeyAndCa,
    /// Do not give the new key to the named node. Keep the old key if any other member would miss the new one.
    Without(NodeId),
}

impl Members {
    /// See [`Cluster::evict_and_rotate`].
    pub async fn evict_and_rotate(
        &self,
        member: NodeId,
        by: &str,
    ) -> Result<Result<Rotation, KeysError>, ClusterError> {
        let (members, by) = (self.clone(), by.to_owned());
        self.node
            .to_end(async move {
                members.evict(member, &by).await?;
                let rotated = members.keys().rotate(Rotate::Without(member)).await;
                if rotated.is_ok() {
                    // A member that still runs may have announced itself again before it lost its links. Usually it has
                    // not, and this call fails because the member is gone already.
                    let _ = members.evict(member, &by).await;
                }
                Ok(rotated)
            })
            .await
    }

    /// See [`Cluster::expel`].
    pub async fn expel(&self, member: NodeId, by: &str) -> Result<Rotation, ClusterError> {
        let (members, by) = (self.clone(), by.to_owned());
        self.node
            .to_end(async move {
                let node = &members.node;
                let planned =
                    node.inner.replica.read().membership().plan_eviction(&member, &by, node.draw(), node.now());
                if let Some(refusal) = planned.err().filter(|refusal| !matches!(refusal, NotLost::Alive(_))) {
                    return Err(refusal.into());
                }
                let rotation = members.keys().rotate(Rotate::Without(member)).await?;
                node.inner
                    .wait_until(ANSWER_WAIT, || {
                        node.inner.replica.read().membership().liveness(&member) != Liveness::Alive
                    })
                    .await;
                members.evict(member, &by).await.map(|()| rotation)
            })
            .await
    }
}

impl Keys {
    /// Replaces the cluster key on all members. Links between members stay open, and all other connections are closed.
    /// Earlier join strings stop working. A member that misses the rotation needs a new join string.
    pub async fn rotate(&self, kind: Rotate) -> Result<Rotation, KeysError> {
        if !self.has_key() {
            return Err(KeysError::NoKey);
        }
        let keys = self.clone();
        self.node
            .to_end(async move {
                let lock = Lock::of(&keys.node, LOCK);
                let grant =
                    lock.acquire(&keys.node.id().to_string(), LEASE, LOCK_WAIT).await.map_err(|error| match error {
                        LockError::Held { .. } | LockError::Full => KeysError::Busy,
                        error => KeysError::Lock(error),
                    })?;
                // If the lock is lost and two rotations overlap, the order of keys still gives all nodes the same key.
                let renewing = lock.keep(&grant, LEASE);
                let rotated = keys.rotate_under_lock(kind).await;
                drop(renewing);
                // If this fails, the lease frees the lock.
                let _ = lock.release(grant.token).await;
                rotated
            })
            .await
    }

    async fn rotate_under_lock(&self, kind: Rotate) -> Result<Rotation, KeysError> {
        let (members, unreachable) = self.members_and_unreachable(kind);
        let needs_all = matches!(kind, Rotate::Without(_));
        if needs_all && !unreachable.is_empty() {
            return Err(KeysError::WouldMiss(self.names(&unreachable)));
        }
        let key = self.next_key(kind, members.clone());
        let id = key.id();
        self.change_keys(move |ring| ring.add_next(key)).await?;
        let has_key = |holding: Holding| holding.has(id);
        let reachable: Vec<NodeId> = members.iter().filter(|node| !unreachable.contains(node)).copied().collect();
        self.wait_for_members(&members, DETOUR_WAIT, has_key).await;
        self.wait_for_members(&reachable, ANSWER_WAIT, has_key).await;
        let lacking = self.lacking(&members, has_key);
        if needs_all && !lacking.is_empty() || self.includes_half_of_the_voters(&lacking) {
            return Err(KeysError::WouldMiss(self.names(&lacking)));
        }
        if matches!(kind, Rotate::Without(member) if self.includes_half_of_the_voters(&[member])) {
            return Err(KeysError::NeedsVoter);
        }
        self.change_keys(move |ring| ring.switch_to(id)).await?;
        // Never report a rotation that did not happen. An overlapping rotation may have won, with the old CA seed.
        if self.keeper.ring.read().current.as_ref().map(Key::id) != Some(id) {
            return Err(KeysError::Busy);
        }
        let holders: Vec<NodeId> = members.into_iter().filter(|node| !lacking.contains(node)).collect();
        self.wait_for_members(&holders, ANSWER_WAIT, |holding| holding.current >= id).await;
        Ok(self.report(id, kind))
    }

    fn next_key(&self, kind: Rotate, recipients: Vec<NodeId>) -> Key {
        let own = self.keeper.ring.read().keys().last().map_or(0, |key| key.number);
        let number = own.max(self.keeper.gossip.lock().number_max()).saturating_add(1);
        let ca_seed = if kind == Rotate::KeyAndCa { Secret::random() } else { ca_seed(self) };
        Key { number, recipients, ..Key::generate(ca_seed) }
    }

    fn report(&self, id: KeyId, kind: Rotate) -> Rotation {
        // Read the members again, because a node that joined during the rotation has missed it too.
        let (members, _) = self.members_and_unreachable(kind);
        let missed = self.names(&self.lacking(&members, |holding| holding.current >= id));
        tracing::info!(number = id.number, ?missed, "rotated the cluster key");
        Rotation { number: id.number, fingerprint: id.fingerprint(), ca_replaced: kind == Rotate::KeyAndCa, missed }
    }

    fn members_and_unreachable(&self, kind: Rotate) -> (Vec<NodeId>, Vec<NodeId>) {
        let replica = self.node.inner.replica.read();
        let members: Vec<NodeId> = replica.members().present().filter(|node| kind != Rotate::Without(*node)).collect();
        let unreachable =
            replica.membership().unreachable().iter().filter(|node| members.contains(node)).copied().collect();
        (members, unreachable)
    }

    async fn wait_for_members(&self, members: &[NodeId], wait: Duration, is_done: impl Fn(Holding) -> bool) {
        self.node.inner.wait_until(wait, || self.lacking(members, &is_done).is_empty()).await;
    }

    /// The other members for which `is_done` is not known to be true.
    fn lacking(&self, members: &[NodeId], is_done: impl Fn(Holding) -> bool) -> Vec<NodeId> {
        let gossip = self.keeper.gossip.lock();
        let lacks = |node: &&NodeId| **node != self.node.id() && !gossip.holding(node).is_some_and(&is_done);
        members.iter().filter(lacks).copied().collect()
    }

    /// True if the cluster would lose its quorum without these nodes.
    fn includes_half_of_the_voters(&self, nodes: &[NodeId]) -> bool {
        let replica = self.node.inner.replica.read();
        let is_lost = |voter: &&Voter| {
            nodes.contains(&voter.node) || replica.members().get(&voter.node).is_some_and(|member| member.left)
        };
        let mut sets =
            replica.ballots().voters().into_iter().flat_map(|voters| voters.next.iter().chain([&voters.set]));
        sets.any(|set| 2 * set.iter().filter(is_lost).count() >= set.len())
    }

    fn names(&self, nodes: &[NodeId]) -> Vec<String> {
        names_of(&self.node.inner.replica.read(), nodes.iter().copied())
    }
}
