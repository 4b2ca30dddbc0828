//! The cluster, its peers and its finished partitions, as this node sees them.

use folkmoot_contract::{CatchUpView, ClusterView, IncompatiblePeer, JoiningView, MemberView, PeerView};
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::members::detector::Liveness;
use folkmoot_fleet::partitions::{Partition, partitions};

use super::handle::Node;
use crate::cluster::access::is_internal;
use crate::cluster::gate;
use crate::cluster::membership::name_of;
use crate::data::read::page;
use crate::{Cluster, net};

/// Reports on finished partitions. All nodes return the same report. See
/// [`folkmoot_fleet::partitions`].
#[derive(Clone, Debug)]
pub struct Partitions {
    pub(crate) node: Node,
}

impl Node {
    /// The reports on finished network partitions.
    pub fn partitions(&self) -> Partitions {
        Partitions { node: self.clone() }
    }
}

impl Cluster {
    /// The members, the size of the data and the firing alerts. This call visits every document.
    pub fn status(&self) -> ClusterView {
        let bytes = self.node.inner.replica.read().state().bytes() as u64;
        ClusterView { bytes, ..self.status_without_size() }
    }

    /// Leaves `bytes` at 0, because counting them visits every document.
    pub fn status_without_size(&self) -> ClusterView {
        // The evaluation takes the replica's lock, so it must run before this function takes the lock.
        let alerts = self.node.alerts().firing();
        let replica = self.node.inner.replica.read();
        let (state, digests, counts) = (replica.state(), replica.digests(), replica.state().counts());
        let (own, now) = (replica.own_seq(), self.node.now());
        // A member that left long ago has only a reduced document.
        let listed = replica.members().iter().filter(|(_, member)| !member.left || !member.software.is_empty());
        let members = listed.map(|(id, member)| {
            let is_self = *id == self.node.id();
            let has = if is_self { own } else { replica.reported_of_us(id) };
            MemberView {
                node: id.to_string(),
                name: member.name.clone(),
                state: if member.left { "left" } else { state_of(&replica, id) }.to_owned(),
                is_self,
                addresses: member.addresses.clone(),
                api: member.api.clone(),
                behind_nat: replica.standing(id).is_behind_nat(),
                has_of_us: has,
                lacks_of_us: own.saturating_sub(has),
            }
        });
        let incompatible = self.node.inner.effects.net.iter().flat_map(net::Handle::incompatible_peers);
        let incompatible = incompatible.map(|(id, mismatch)| IncompatiblePeer {
            node: id.to_string(),
            name: name_of(&replica, &id),
            reason: mismatch.to_string(),
        });
        ClusterView {
            node: self.node.id().to_string(),
            replica: self.node.inner.id.to_string(),
            name: self.node.inner.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: replica.cluster().map(|id| id.to_string()),
            joining: if replica.cluster().is_some() { Vec::new() } else { self.joining() },
            incompatible: incompatible.collect(),
            gate: gate::view(&replica),
            partitioned: !replica.unreachable().is_empty(),
            unreachable: replica.unreachable().iter().map(NodeId::to_string).collect(),
            clock_digest: format!("{:032x}", digests.clock),
            state_digest: format!("{:032x}", digests.state),
            members: members.collect(),
            collections: state
                .collections()
                .filter(|(name, _)| !is_internal(name))
                .map(|(name, count)| (name.to_owned(), count as u64))
                .collect(),
            documents: state.collections().filter(|(name, _)| !is_internal(name)).map(|(_, count)| count as u64).sum(),
            cells: counts.cells as u64,
            entries: counts.entries as u64,
            removal_records: counts.removal_records as u64,
            bytes: 0,
            parked_batches: replica.parked().len() as u64,
            replicas: state.writer_count() as u64,
            lacks_data: self.node.lacks_data().is_some(),
            pulling: replica.puller().current().is_some(),
            catch_up: replica.puller().progress(now).map(|progress| CatchUpView {
                from: progress.peer.and_then(|peer| replica.peer(&peer)).map(|peer| peer.name.clone()),
                received_bytes: progress.received_bytes,
                left_bytes: progress.left_bytes,
                left_ms: progress.left_ms,
            }),
            serving: replica.server().len() as u64,
            storage_failed: replica.storage_failed() || self.node.inner.storage_trouble().is_some(),
            checkpoints: self.node.checkpoints().status_in(&replica),
            alerts,
            uptime_ms: now.mono_ms(),
        }
    }

    fn joining(&self) -> Vec<JoiningView> {
        let seeds = self.node.inner.effects.net.as_ref().map(net::Handle::seeds).unwrap_or_default();
        seeds.into_iter().map(|(address, last_error)| JoiningView { address, last_error }).collect()
    }

    /// All peers that the transport knows, in the order of their ids.
    pub fn peers(&self) -> Vec<PeerView> {
        let known = self.node.inner.effects.net.as_ref().map(net::Handle::peers).unwrap_or_default();
        let replica = self.node.inner.replica.read();
        let row = |info: net::PeerInfo| {
            let peer = replica.peer(&info.peer);
            let link = peer.and_then(|peer| peer.link.as_ref());
            let member = replica.members().get(&info.peer).map(|member| member.name.clone());
            PeerView {
                node: info.peer.to_string(),
                name: member.or(peer.map(|peer| peer.name.clone())).unwrap_or_default(),
                link: match info.state {
                    net::PeerState::Linked => "linked",
                    net::PeerState::Dialling => "dialling",
                    net::PeerState::Waiting => "waiting",
                    net::PeerState::Idle => "idle",
                }
                .to_owned(),
                liveness: liveness_name(replica.link_liveness(&info.peer)).to_owned(),
                relay: info.relay.map(|relay| name_of(&replica, &relay)),
                version: info.version,
                protocol: info.protocol,
                blocked: info.blocked,
                addresses: info.addresses,
                bytes_in: info.bytes_in,
                bytes_out: info.bytes_out,
                queue_bytes: info.queue_bytes as u64,
                window_bytes: link.map_or(0, |link| link.window_bytes() as u64),
                lagging: link.is_some_and(|link| link.lagging),
                last_error: info.last_error,
            }
        };
        known.into_iter().map(row).collect()
    }
}

impl Partitions {
    /// Lists at most `limit` partitions, the newest first. Only partitions with an id lower than `before` are listed.
    /// Also returns the value of `before` for the next page.
    pub fn list(&self, before: Option<&str>, limit: usize) -> (Vec<Partition>, Option<String>) {
        let newest = partitions(&self.node.inner.replica.read()).into_iter().rev();
        let earlier = newest.filter(|partition| before.is_none_or(|before| partition.id.as_str() < before));
        page(earlier, limit, |partition| &partition.id)
    }

    /// Finds a partition. `id` can be the id of any member's report on the partition. The id of the partition itself
    /// can change until all members have reported.
    pub fn get(&self, id: &str) -> Option<Partition> {
        partitions(&self.node.inner.replica.read()).into_iter().find(|partition| partition.is_called(id))
    }

    /// The newest finished partition.
    pub fn last(&self) -> Option<Partition> {
        partitions(&self.node.inner.replica.read()).pop()
    }
}

/// The state of a member that has not left.
pub(crate) fn state_of(replica: &Replica, id: &NodeId) -> &'static str {
    if is_unlinked(replica, id) { "unlinked" } else { liveness_name(replica.liveness(id)) }
}

/// In a large cluster, a node connects only to some members. The others are unlinked, unless they are down.
pub(crate) fn is_unlinked(replica: &Replica, id: &NodeId) -> bool {
    replica.link_liveness(id) == Liveness::Down && !replica.wants_link(id) && !replica.unreachable().contains(id)
}

fn liveness_name(liveness: Liveness) -> &'static str {
    match liveness {
        Liveness::Alive => "alive",
        Liveness::Suspect => "suspect",
        Liveness::Down => "down",
    }
}
