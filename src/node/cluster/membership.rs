//! Handles this node's entry into a cluster: creates the cluster if there is none, checks whether the cluster admits
//! this node, and announces the node's addresses. Also lets an operator evict a lost member, or replace a lost majority
//! of the voters.

use std::collections::BTreeMap;
use std::sync::Weak;
use std::time::Duration;

use folkmoot_core::clock::{ClusterId, NodeId};

use folkmoot_core::engine::message::LinkRefusal;
use folkmoot_core::engine::paxos::Voter;
use folkmoot_core::engine::{Liveness, Replica};
use folkmoot_fleet::members::{EvictError, evict};

#[cfg(doc)]
use crate::Cluster;
use crate::Quorum;
use crate::cluster::error::ClusterError;
use crate::cluster::handle::MembershipHandle;
use crate::data::DataNode;
use crate::runtime::callbacks;
use crate::runtime::startup::RunError;
use crate::store::DataDir;

/// The number of retries after a peer says that the name of this node is taken. The owner of the name may have died a
/// moment ago, and the peer needs up to two seconds to notice that.
const NAME_RETRIES: u32 = 5;
const NAME_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A callback that returns the current URL of this node's API, which the node announces to the other members.
pub(super) struct ApiUrl(Box<dyn Fn() -> String + Send>);

impl std::fmt::Debug for ApiUrl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0())
    }
}

/// Creates a cluster when several new hosts start with the same `--join` list. A node does so only if every host in the
/// list has answered that it has no cluster. So a host that lost its disk never creates a second cluster while the
/// others are unreachable.
///
/// A name that was added to a join string need not resolve. It can stand for the members that are ready, as a service
/// of Kubernetes does, and then has no address until the cluster exists.
pub(crate) async fn bootstrap_with_seeds(members: MembershipHandle) {
    const EVERY: Duration = Duration::from_millis(200);
    // Wait for 2 s first, because a cluster may exist on hosts that are not in the list. Its members dial lost peers
    // every second, so they would reach this node in that time.
    const LOOKS: u32 = 10;
    let node = &members.node;
    let Some(net) = &node.inner.io.net else { return };
    let target = members.key_distributor.target.as_ref();
    if target.is_some_and(|target| !target.is_new) {
        // The join string names a cluster that exists.
        return;
    }
    let is_added = |address: &str| target.is_some_and(|target| target.addresses.iter().all(|named| named != address));
    let mut due = tokio::time::interval(EVERY);
    let mut looks = 0;
    while node.tick(&mut due).await && node.inner.replica.read().cluster().is_none() {
        members.yield_name();
        // A new cluster has no members yet, so it would admit two hosts with the same name at once.
        let listed = net.seed_peers(is_added).filter(|listed| have_different_names(&node.inner.replica.read(), listed));
        let _ = node.inner.with_replica(|replica, now| {
            looks = if replica.should_found_cluster(listed.as_deref(), now) { looks + 1 } else { 0 };
            if looks == LOOKS {
                tracing::info!("no host that this node joins has a cluster, so this node creates one");
                replica.found_cluster(
                    target.map_or_else(|| ClusterId(rand::random()), |target| target.new_cluster_id()),
                    now,
                );
            }
        });
    }
}

/// Notes the cluster in the data directory once this node has joined, so that a later start can tell a lost store from
/// a new host.
pub(crate) async fn note_cluster_when_known(node: DataNode, dir: Weak<DataDir>) {
    let mut due = tokio::time::interval(Duration::from_millis(200));
    while node.tick(&mut due).await {
        let cluster = node.inner.replica.read().cluster();
        if let Some(cluster) = cluster {
            return dir.upgrade().iter().for_each(|dir| dir.note_cluster(cluster));
        }
    }
}

/// The names that several live members have, each with these members.
pub(crate) fn duplicate_names(replica: &Replica) -> BTreeMap<&str, Vec<NodeId>> {
    let mut names: BTreeMap<&str, Vec<NodeId>> = BTreeMap::new();
    for (id, member) in replica.members().present_entries() {
        if replica.membership().liveness(id) == Liveness::Alive {
            names.entry(&member.name).or_default().push(*id);
        }
    }
    names.retain(|_, members| members.len() > 1);
    names
}

/// True if no name occurs twice among this node and these peers.
fn have_different_names(replica: &Replica, peers: &[NodeId]) -> bool {
    let mut owners = BTreeMap::from([(replica.config().name.as_str(), None)]);
    // A list can name one peer by several addresses.
    let is_owner =
        |id| replica.peers().get(id).is_some_and(|peer| *owners.entry(&peer.name).or_insert(Some(id)) == Some(id));
    peers.iter().all(is_owner)
}

impl MembershipHandle {
    /// The live member that took over this node's name, if this node was evicted.
    pub(crate) fn replaced_by(&self) -> Option<NodeId> {
        let replica = self.node.inner.replica.read();
        if !replica.membership().is_marked_as_left() {
            return None;
        }
        let mut others = replica
            .members()
            .present()
            .filter(|id| *id != self.node.id() && !replica.membership().unreachable().contains(id));
        others.find(|id| replica.members().get(id).is_some_and(|member| *member.name == *self.node.inner.name))
    }

    /// If two hosts without a cluster have the same name, the one with the lower id keeps it. The other one is refused.
    fn yield_name(&self) {
        let peers = self.node.inner.io.net.as_ref().map(|net| net.peers()).unwrap_or_default();
        let replica = self.node.inner.replica.read();
        let has_name = |id: &NodeId| {
            replica.peers().get(id).is_some_and(|it| it.link.is_some() && it.name == self.node.inner.name)
        };
        if let Some(by) = peers.iter().map(|info| info.peer).filter(|id| *id < self.node.id()).find(has_name) {
            self.node
                .inner
                .refused
                .send_replace(Some(LinkRefusal::NameTaken { name: self.node.inner.name.clone(), by }));
        }
    }

    /// See [`Cluster::admission`].
    pub async fn admission(&self, wait: Duration) -> Option<RunError> {
        let known = || self.node.inner.replica.read().cluster().is_some();
        let is_refused = || self.node.inner.refused.borrow().is_some();
        let has_answer = tokio::select! {
            error = self.wait_for_version_mismatch() => return Some(error),
            has_answer = self.node.inner.wait_until(wait, || known() || is_refused()) => has_answer,
        };
        if !has_answer || known() {
            return None;
        }
        tokio::select! {
            error = self.refused() => Some(error),
            _ = self.node.inner.wait_until(wait + NAME_RETRY_PAUSE * NAME_RETRIES, known) => None,
        }
    }

    /// Asks the peers again for some seconds. Returns false as soon as no peer refuses this node and the `owner` of
    /// the name is not connected.
    async fn stays_refused(&self, owner: NodeId) -> bool {
        for _ in 0..NAME_RETRIES {
            let refusals = self.node.inner.refused.subscribe();
            let _ = self.node.inner.with_replica(|replica, now| replica.greet_all(now));
            tokio::time::sleep(NAME_RETRY_PAUSE).await;
            // A peer that is cut off from the owner may have admitted this node.
            let is_connected =
                self.node.inner.replica.read().peers().get(&owner).is_some_and(|peer| peer.link.is_some());
            if !is_connected && !refusals.has_changed().unwrap_or_default() {
                self.node.inner.refused.send_replace(None);
                return false;
            }
        }
        true
    }

    /// See [`Cluster::refused`].
    pub async fn refused(&self) -> RunError {
        tokio::select! {
            error = self.refused_by_peer() => error,
            error = self.wait_for_version_mismatch() => error,
            error = self.stopped_by_claim() => error,
            error = self.wait_until_forgotten() => error,
            stopped = self.node.supervisor().until_stopped_by_owner() => stopped.into(),
        }
    }

    /// Returns if this node is new, and shares no protocol version with any node that it should join. A member runs on
    /// in this case, as in a partition.
    async fn wait_for_version_mismatch(&self) -> RunError {
        const CHECK_EVERY: Duration = Duration::from_millis(250);
        let is_new = || self.node.inner.replica.read().cluster().is_none();
        while is_new() {
            let seeds = self.node.inner.io.net.as_ref().and_then(|net| net.incompatible_seeds());
            if let Some((address, mismatch)) = seeds.unwrap_or_default().first() {
                return RunError::Denied(format!("cannot join the node at {address}: {mismatch}"));
            }
            tokio::time::sleep(CHECK_EVERY).await;
        }
        std::future::pending().await
    }

    async fn refused_by_peer(&self) -> RunError {
        let mut refused = self.node.inner.refused.subscribe();
        loop {
            let refusal = refused.borrow_and_update().clone();
            match refusal {
                Some(LinkRefusal::NameTaken { name, by })
                    if self.replaced_by().is_some() || self.stays_refused(by).await =>
                {
                    return RunError::Denied(format!(
                        "the name `{name}` is taken by the live node {by}: give this node another name, with --name \
                         or in its settings file"
                    ));
                }
                // If this node's cluster has other members, continue. A stranger may have got the address of one.
                Some(LinkRefusal::OtherCluster { ours }) if self.is_alone_and_joins() => {
                    return RunError::Denied(format!(
                        "the node at the --join address belongs to cluster {ours}, but this node's data belongs to \
                         another cluster. Start with another --data-dir, or delete the present one if you do not need \
                         its data. `folkmoot config show` prints its path"
                    ));
                }
                _ => {}
            }
            if refused.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    fn is_alone_and_joins(&self) -> bool {
        let replica = self.node.inner.replica.read();
        let is_alone = replica.peers().established_ids().count() == 0
            && replica.members().present().all(|id| id == self.node.id());
        is_alone && replica.config().joins
    }

    /// See [`Cluster::evict`].
    pub async fn evict(&self, member: NodeId, by: &str) -> Result<(), ClusterError> {
        evict(&self.node, member, by).await.map_err(|error| match error {
            EvictError::NotLost(error) => error.into(),
            EvictError::Decide(error) => error.into(),
            EvictError::Write(error) => error.into(),
        })
    }

    /// See [`Cluster::recover_voters`].
    pub fn recover_voters(&self, version: u64) -> Result<folkmoot_contract::Voters, ClusterError> {
        self.node.inner.with_replica(|replica, now| {
            let known = replica.consensus().voters().cloned();
            let now_at = known.as_ref().map_or(0, |voters| voters.version);
            if replica.cluster().is_none() {
                return Err(ClusterError::NoCluster);
            }
            if self.node.lacks_data().is_some() {
                return Err(ClusterError::NothingToServe);
            }
            if now_at != version {
                return Err(ClusterError::VotersChanged { given: version, now: now_at });
            }
            let (reached, voters) = replica.membership().voters_reached();
            if replica.membership().has_quorum() {
                return Err(ClusterError::MajorityNotLost { reached, voters });
            }
            let own = Voter { node: self.node.id(), store: replica.consensus().store() };
            if reached > 0 && !known.is_some_and(|known| known.contains(&own)) {
                return Err(ClusterError::NotVoter);
            }
            Ok(replica.recover_voters(now))
        })??;
        Ok(Quorum::of(&self.node).voters())
    }
}

impl MembershipHandle {
    /// See [`Cluster::advertised_hosts`].
    pub fn advertised_hosts(&self) -> Vec<String> {
        self.node
            .inner
            .io
            .net
            .iter()
            .filter(|net| net.has_advertised_addresses())
            .flat_map(|net| net.external_hosts())
            .collect()
    }

    /// See [`Cluster::observed_hosts`].
    pub fn observed_hosts(&self) -> Vec<String> {
        self.node
            .inner
            .io
            .net
            .iter()
            .filter(|net| !net.has_advertised_addresses())
            .flat_map(|net| net.external_hosts())
            .collect()
    }

    /// See [`Cluster::announce`].
    pub fn announce(&self, api: impl Fn() -> String + Send + 'static) {
        *self.state.announced_api.lock() = Some(ApiUrl(Box::new(api)));
        self.announce_again();
    }

    /// Announces the current addresses. If the node listens on a wildcard address, it learns its real addresses one by
    /// one. A new network interface can add more addresses later. Announces nothing if another node has taken over this
    /// node's name: see [`Cluster::refused`].
    pub(crate) fn announce_again(&self) {
        // Hold this lock until the write is done, so that older addresses cannot replace newer ones.
        let announced = self.state.announced_api.lock();
        let Some(api) = announced.as_ref().filter(|_| !self.node.inner.is_stopping()) else { return };
        if let Some(by) = self.replaced_by() {
            let name = self.node.inner.name.clone();
            self.node.inner.refused.send_replace(Some(LinkRefusal::NameTaken { name, by }));
            return;
        }
        if self.node.inner.replica.read().membership().is_marked_as_left() {
            tracing::warn!("this node was evicted or expired while it could not be reached; it joins again");
        }
        let addresses = self.node.addresses();
        let api = callbacks::run_catching(&api.0).unwrap_or_else(|fault| {
            tracing::error!("this node announces no API, because the function of `announce` {fault}");
            String::new()
        });
        let written = self.node.inner.with_replica(|replica, now| replica.announce_self(&addresses, &api, now));
        if let Ok(Err(error)) = written {
            tracing::error!(%error, "this node's member document could not be written");
        }
    }

    /// Searches for a cluster on the LAN for a short time. Fails if it finds a cluster, and creates a new cluster if it
    /// finds none.
    pub(crate) async fn bootstrap_unless_cluster_on_lan(&self) -> Result<(), RunError> {
        const LOOK: Duration = Duration::from_millis(1_500);
        let mut refused = self.node.inner.refused.subscribe();
        if tokio::time::timeout(LOOK, refused.wait_for(Option::is_some)).await.is_ok() {
            return Err(RunError::Denied(
                "a cluster is already on this network: start with --join and the address of one of its nodes, or with \
                 --mdns off to create another cluster"
                    .to_owned(),
            ));
        }
        self.node.inner.with_replica(|replica, now| replica.found_cluster(ClusterId(rand::random()), now))?;
        Ok(())
    }
}

/// The state of a member that has not left.
pub(crate) fn member_state_name(replica: &Replica, id: &NodeId) -> &'static str {
    if is_unlinked(replica, id) { "unlinked" } else { liveness_name(replica.membership().liveness(id)) }
}

/// In a large cluster, a node connects only to some members. The others are unlinked, unless they are down.
pub(crate) fn is_unlinked(replica: &Replica, id: &NodeId) -> bool {
    replica.membership().link_liveness(id) == Liveness::Down
        && !replica.membership().wants_link(id)
        && !replica.membership().unreachable().contains(id)
}

pub(crate) fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
    }
}
