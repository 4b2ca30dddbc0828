//! Builds the status reports of the API, as this node sees things: the members, the size of the data and the firing
//! alerts, and the state of the link to each peer.

use std::collections::BTreeSet;

use folkmoot_contract::{ClusterView, IncompatiblePeer, JoiningView, MemberView, PeerView};
use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::message::MemberAttributes;

use crate::cluster::gate;
use crate::cluster::lag::catch_up_view;
use crate::cluster::membership::{liveness_name, member_state_name};
use crate::monitoring::alerts::Alerts;
use crate::runtime::names::{is_internal, member_name};
use crate::{Cluster, net};

impl Cluster {
    /// The members, the size of the data and the firing alerts.
    pub fn status(&self) -> ClusterView {
        let bytes = self.monitor.node.inner.replica.read().state().bytes() as u64;
        ClusterView { bytes, ..self.status_without_size() }
    }

    /// Like [`Cluster::status`], but leaves `bytes`, the estimated memory of the data, at 0.
    pub fn status_without_size(&self) -> ClusterView {
        // The evaluation takes the replica's lock, so it must run before this function takes the lock.
        let alerts = Alerts::of(&self.monitor).firing();
        let replica = self.monitor.node.inner.replica.read();
        let state = replica.state();
        let digests = replica.state().digests();
        let counts = replica.state().counts();
        let own = replica.own_seq();
        let now = self.monitor.node.now();
        let listed = BTreeSet::from_iter(replica.members().listed().chain([replica.id().node]));
        let members = listed.iter().filter_map(|id| replica.members().get_key_value(id)).map(|(id, member)| {
            let is_self = *id == self.monitor.node.id();
            let has = if is_self { own } else { replica.membership().own_seq_durable_at(id) };
            // A quiet member reports rarely. Its report says nothing about later writes.
            let reported_ms = replica.peers().get(id).map(|it| it.durable_at_ms(now)).filter(|ms| *ms < now.mono_ms());
            let slot = state.replica_table().slot(&replica.id());
            let due = reported_ms.zip(slot).map_or(own, |(at_ms, slot)| replica.arrival_times().seq_at(slot, at_ms));
            let attributes = replica.membership().attributes(id);
            MemberView {
                node: id.to_string(),
                name: member.name.clone(),
                state: if member.left { "left" } else { member_state_name(&replica, id) }.to_owned(),
                is_self,
                addresses: member.addresses.clone(),
                api: member.api.clone(),
                region: member.region.clone(),
                may_vote: (is_self || attributes != MemberAttributes::default()).then_some(!attributes.abstains),
                behind_nat: attributes.is_behind_nat(),
                ephemeral: member.expiry.is_ephemeral,
                has_of_us: has,
                lacks_of_us: due.saturating_sub(has),
            }
        });
        let incompatible = self.monitor.node.inner.io.net.iter().flat_map(net::TransportHandle::incompatible_peers);
        let incompatible = incompatible.map(|(id, mismatch)| IncompatiblePeer {
            node: id.to_string(),
            name: member_name(&replica, &id),
            reason: mismatch.to_string(),
        });
        ClusterView {
            node: self.monitor.node.id().to_string(),
            replica: self.monitor.node.inner.id.to_string(),
            name: self.monitor.node.inner.name.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: replica.cluster().map(|id| id.to_string()),
            joining: if replica.cluster().is_some() { Vec::new() } else { self.joining() },
            incompatible: incompatible.collect(),
            gate: gate::gate_view(&replica),
            partitioned: !replica.membership().unreachable().is_empty(),
            unreachable: replica.membership().unreachable().iter().map(NodeId::to_string).collect(),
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
            removal_records: counts.tombstones as u64,
            bytes: 0,
            parked_batches: replica.parked_batches().len() as u64,
            replicas: state.writer_count() as u64,
            lacks_data: self.monitor.node.lacks_data().is_some(),
            pulling: replica.sync().puller().current().is_some(),
            catch_up: catch_up_view(&replica, now),
            serving: replica.sync().server().len() as u64,
            storage_failed: replica.disk().has_storage_failed() || self.monitor.node.inner.storage_trouble().is_some(),
            checkpoints: self.monitor.checkpoints.status_in(&replica),
            alerts,
            uptime_ms: now.mono_ms(),
        }
    }

    fn joining(&self) -> Vec<JoiningView> {
        let seeds = self.monitor.node.inner.io.net.as_ref().map(net::TransportHandle::seed_errors).unwrap_or_default();
        seeds.into_iter().map(|(address, last_error)| JoiningView { address, last_error }).collect()
    }

    /// All peers that the transport knows, in the order of their ids.
    pub fn peers(&self) -> Vec<PeerView> {
        let known = self.monitor.node.inner.io.net.as_ref().map(net::TransportHandle::peers).unwrap_or_default();
        let replica = self.monitor.node.inner.replica.read();
        let row = |info: net::PeerInfo| {
            let peer = replica.peers().get(&info.peer);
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
                liveness: liveness_name(replica.membership().link_liveness(&info.peer)).to_owned(),
                relay: info.relay.map(|relay| member_name(&replica, &relay)),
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
