//! Replaces the cluster key while the cluster runs.
//!
//! 1. This node takes a lock. That needs a quorum, so only one side of a partition can rotate.
//! 2. It offers a next key. Each member stores the key and accepts it, but still dials with the current key.
//! 3. When the reachable members have the key, this node switches to it. Each member that hears of this switches too,
//!    and retires the old key.
//!
//! If this node crashes before step 3, the old key stays in use. If it crashes later, the others follow as soon as they
//! hear from any node that has switched.
//!
//! Every rotation needs a majority of the voters. Beyond that, [`Rotate`] says which members may miss it.

use std::time::Duration;

use folkmoot_contract::Rotation;
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::members::eviction::NotLost;
use folkmoot_core::engine::{Liveness, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::leases::HostRenewer;

use super::KeysError;
use super::distributor::ca_seed;
use super::gossip::HeldKeys;
use super::key::{KeyGeneration, KeyId};
#[cfg(doc)]
use crate::Cluster;
use crate::cluster::error::ClusterError;
use crate::cluster::handle::MembershipHandle;
use crate::cluster::lock::{LockError, RawLock, spawn_renewal};
use crate::runtime::names::sorted_member_names;
use crate::secret::Secret;
use crate::{Error, Keys};

const LOCK: &str = "members/cluster-key";
/// If a node crashes during its rotation, the next rotation waits this long.
const LEASE: Duration = Duration::from_secs(3);
/// The time to wait for the lock. It covers the waits of another rotation: 1 + 5 s for each of two offers, and 5 s for
/// the switch.
const LOCK_WAIT: Duration = Duration::from_secs(18);
/// The time to wait for a member that this node cannot reach. Another member may reach it.
const DETOUR_WAIT: Duration = Duration::from_secs(1);
/// The time for a reachable member to store a change and to answer.
const ANSWER_WAIT: Duration = Duration::from_secs(5);

/// The kind of a rotation of the cluster key: what it replaces, and whether it shuts a node out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rotate {
    /// Replace only the key. Keep the old one if any member would miss the new one.
    Key,
    /// Like `Key`, and also replace the CA seed. Clients then no longer trust the API, until they get the new CA.
    KeyAndCa,
    /// Replace the key, even if that locks out the members that are off or cut off.
    Forced {
        /// Also replace the CA seed.
        ca: bool,
    },
    /// Do not give the new key to the named node. Keep the old key if a permanent member would miss the new one.
    Without(NodeId),
    /// Do not give the new key to the named node, and replace the key even if other members miss the new one.
    LockOut(NodeId),
}

impl Rotate {
    fn replaces_ca(self) -> bool {
        matches!(self, Self::KeyAndCa | Self::Forced { ca: true })
    }

    /// The node that must not get the new key.
    fn excluded(self) -> Option<NodeId> {
        match self {
            Self::Key | Self::KeyAndCa | Self::Forced { .. } => None,
            Self::Without(node) | Self::LockOut(node) => Some(node),
        }
    }
}

impl MembershipHandle {
    /// See [`Cluster::evict_and_rotate`].
    pub async fn evict_and_rotate(
        &self,
        member: NodeId,
        by: &str,
    ) -> Result<Result<Rotation, KeysError>, ClusterError> {
        let members = self.clone();
        let by = by.to_owned();
        self.node
            .run_to_completion(async move {
                members.evict(member, &by).await?;
                let rotated = members.keys().replace_key(Rotate::Without(member)).await;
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
        let members = self.clone();
        let by = by.to_owned();
        self.node
            .run_to_completion(async move {
                let node = &members.node;
                let planned = node.inner.replica.read().membership().plan_eviction(
                    &member,
                    &by,
                    node.new_request_id(),
                    node.now(),
                );
                if let Some(refusal) = planned.err().filter(|refusal| !matches!(refusal, NotLost::Alive(_))) {
                    return Err(refusal.into());
                }
                let rotation = members.keys().replace_key(Rotate::LockOut(member)).await?;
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
    /// Earlier join strings stop working. A member that misses the rotation needs a new join string, so `kind` says
    /// whether any may.
    pub async fn rotate(&self, kind: Rotate) -> Result<Rotation, Error> {
        Ok(self.replace_key(kind).await?)
    }

    async fn replace_key(&self, kind: Rotate) -> Result<Rotation, KeysError> {
        if !self.has_key() {
            return Err(KeysError::NoKey);
        }
        let keys = self.clone();
        self.node
            .run_to_completion(async move {
                let lock = RawLock::of(&keys.node, LOCK);
                let grant =
                    lock.acquire(&keys.node.id().to_string(), LEASE, LOCK_WAIT).await.map_err(|error| match error {
                        LockError::Held { .. } | LockError::Full => KeysError::Busy,
                        error => KeysError::Lock(error),
                    })?;
                // If the lock is lost and two rotations overlap, the order of keys still gives all nodes the same key.
                let renewing = spawn_renewal(HostRenewer(keys.node.clone()), &grant, LEASE);
                let rotated = keys.rotate_under_lock(kind).await;
                drop(renewing);
                // If this fails, the lease frees the lock.
                let _ = lock.release(grant.token).await;
                rotated
            })
            .await
    }

    async fn rotate_under_lock(&self, kind: Rotate) -> Result<Rotation, KeysError> {
        let members = self.members(kind);
        let mut unreachable = self.node.read_replica(|replica| replica.membership().unreachable().to_vec());
        // The key can take a detour to a member that only this node cannot reach. An eviction does not count on that,
        // because it often follows a failure so closely that the reports of the voters are out of date.
        if kind.excluded().is_none() {
            let reached = self.reached(&unreachable);
            unreachable.retain(|node| !reached.contains(node));
        }
        self.check_may_miss(kind, &unreachable)?;
        let (mut id, mut lacking) = self.offer(kind, &members).await?;
        self.check_may_miss(kind, &lacking)?;
        // A recipient keeps its links. If it runs but cannot take the key, for example because its disk has failed, it
        // also keeps its link to the excluded node, and passes all writes on. So it must not be a recipient.
        let stuck = self.reached(&lacking);
        if kind.excluded().is_some() && !stuck.is_empty() {
            let others: Vec<NodeId> = members.iter().filter(|node| !stuck.contains(node)).copied().collect();
            (id, lacking) = self.offer(kind, &others).await?;
            lacking.extend(stuck);
            self.check_may_miss(kind, &lacking)?;
        }
        self.check_quorum_without(|node| lacking.contains(node) || kind.excluded() == Some(*node))?;
        self.change_keys(move |ring| ring.switch_to(id)).await?;
        // Never report a rotation that did not happen. An overlapping rotation may have won, with the old CA seed.
        if self.distributor.ring.read().current.as_ref().map(KeyGeneration::id) != Some(id) {
            return Err(KeysError::Busy);
        }
        let holders: Vec<NodeId> = members.into_iter().filter(|node| !lacking.contains(node)).collect();
        self.wait_for_reached(&holders, |holding| holding.current >= id).await;
        Ok(self.report(id, kind))
    }

    /// Offers a new key to these members. Returns the key, and the members that have not confirmed it.
    async fn offer(&self, kind: Rotate, members: &[NodeId]) -> Result<(KeyId, Vec<NodeId>), KeysError> {
        let key = self.next_key(kind, members.to_vec());
        let id = key.id();
        self.change_keys(move |ring| ring.add_next(key)).await?;
        let has_key = move |holding: HeldKeys| holding.has(id);
        self.node.inner.wait_until(DETOUR_WAIT, || self.lacking(members, has_key).is_empty()).await;
        self.wait_for_reached(members, has_key).await;
        Ok((id, self.lacking(members, has_key)))
    }

    fn next_key(&self, kind: Rotate, recipients: Vec<NodeId>) -> KeyGeneration {
        let own = self.distributor.ring.read().keys().last().map_or(0, |key| key.number);
        let number = own.max(self.distributor.gossip.lock().number_max()).saturating_add(1);
        let ca_seed = if kind.replaces_ca() { Secret::random() } else { ca_seed(self) };
        KeyGeneration { number, recipients, ..KeyGeneration::generate(ca_seed) }
    }

    fn report(&self, id: KeyId, kind: Rotate) -> Rotation {
        // Read the members again, because a node that joined during the rotation has missed it too.
        let lacking = self.lacking(&self.members(kind), |holding| holding.current >= id);
        let replica = self.node.inner.replica.read();
        let expired = expired_permanent_members(&replica).into_iter().filter(|node| kind.excluded() != Some(*node));
        let missed = sorted_member_names(&replica, lacking.iter().copied().chain(expired));
        let ephemeral = lacking.iter().copied().filter(|node| replica.members().is_ephemeral(node));
        let missed_ephemeral = sorted_member_names(&replica, ephemeral);
        drop(replica);
        tracing::info!(number = id.number, ?missed, "rotated the cluster key");
        let ca_replaced = kind.replaces_ca();
        Rotation { number: id.number, fingerprint: id.fingerprint(), ca_replaced, missed, missed_ephemeral }
    }

    /// The members that should get the new key.
    fn members(&self, kind: Rotate) -> Vec<NodeId> {
        self.node
            .read_replica(|replica| replica.members().present().filter(|node| kind.excluded() != Some(*node)).collect())
    }

    /// Those of the nodes that this node or a voter reaches.
    fn reached(&self, nodes: &[NodeId]) -> Vec<NodeId> {
        self.node.read_replica(|replica| {
            nodes.iter().filter(|node| replica.membership().is_reached(node)).copied().collect()
        })
    }

    /// Waits until `is_done` is true for all of these members that can still be reached.
    async fn wait_for_reached(&self, members: &[NodeId], is_done: impl Fn(HeldKeys) -> bool) {
        self.node.inner.wait_until(ANSWER_WAIT, || self.reached(&self.lacking(members, &is_done)).is_empty()).await;
    }

    /// The other members for which `is_done` is not known to be true.
    fn lacking(&self, members: &[NodeId], is_done: impl Fn(HeldKeys) -> bool) -> Vec<NodeId> {
        let gossip = self.distributor.gossip.lock();
        let lacks = |node: &&NodeId| **node != self.node.id() && !gossip.held_keys(node).is_some_and(&is_done);
        members.iter().filter(lacks).copied().collect()
    }

    /// Fails if this kind of rotation must not leave one of these members behind.
    fn check_may_miss(&self, kind: Rotate, nodes: &[NodeId]) -> Result<(), KeysError> {
        let replica = self.node.inner.replica.read();
        let nodes = nodes.iter().copied();
        match kind {
            Rotate::Forced { .. } | Rotate::LockOut(_) => Ok(()),
            Rotate::Key | Rotate::KeyAndCa => {
                let names = sorted_member_names(&replica, nodes.chain(expired_permanent_members(&replica)));
                if names.is_empty() {
                    return Ok(());
                }
                Err(KeysError::NeedsForce(format!(
                    "this would lock out the members that do not answer, until you give them a new join string: {}",
                    names.join(", ")
                )))
            }
            // The old key would let the evicted host back in. So a member that has probably ended for good, because it
            // is ephemeral or has expired, does not hold up this rotation.
            Rotate::Without(excluded) => {
                let permanent = nodes.filter(|node| *node != excluded && !replica.members().is_ephemeral(node));
                let names = sorted_member_names(&replica, permanent);
                if names.is_empty() { Ok(()) } else { Err(KeysError::WouldMiss(names)) }
            }
        }
    }

    /// Fails if the cluster would have no quorum without the nodes that do not get the key.
    fn check_quorum_without(&self, misses_key: impl Fn(&NodeId) -> bool) -> Result<(), KeysError> {
        let replica = self.node.inner.replica.read();
        let is_lost = |node: &NodeId| misses_key(node) || replica.members().has_left(node);
        let sets = replica.consensus().voters().into_iter().flat_map(|voters| voters.next.iter().chain([&voters.set]));
        for set in sets {
            let lost = sorted_member_names(&replica, set.iter().map(|voter| voter.node).filter(is_lost));
            if 2 * lost.len() >= set.len() {
                return Err(KeysError::NeedsVoters(lost));
            }
        }
        Ok(())
    }
}

/// The permanent members that have expired, and that no other host has replaced. They are no longer listed, so the
/// operator would not think of them.
fn expired_permanent_members(replica: &Replica) -> Vec<NodeId> {
    let members = replica.members();
    let is_replaced = |name: &str| members.present_entries().any(|(_, member)| member.name == name);
    let expired =
        members.expired().filter(|node| !members.is_ephemeral(node)).filter_map(|node| members.get_key_value(node));
    expired.filter(|(_, member)| !is_replaced(&member.name)).map(|(node, _)| *node).collect()
}
