//! The membership protocol on a link to a peer: the hello that admits or refuses the peer, heartbeats, and reports of
//! the ops that are on this node's disk. It also keeps the list of unreachable members up to date.
//!
//! Heartbeats also carry a node's *attributes*: whether others can dial it, and whether it may vote. These are not in
//! the member's replicated document, because they describe the running process, and are known only after its start.

use super::membership::MembershipContext;
use super::peer::{Link, Peer};
use super::probes::ProbeState;
use super::{Membership, incarnations};
use crate::clock::{Clock, NodeId};
use crate::engine::Liveness;
use crate::engine::hooks::Mutant;
use crate::engine::io::{Event, LinkId, Output};
use crate::engine::message::{
    FoundingReadiness, HeartbeatKind, HeartbeatStatus, Hello, LinkRefusal, MemberAttributes, Message, ProcessPhase,
    Reachability, Timestamps,
};

impl Membership {
    pub fn on_link_up(&self, peer: NodeId, link: LinkId, protocol: u16, cx: &mut MembershipContext<'_>) {
        let away = |peer: &Peer| peer.replica.is_some() && cx.now.mono_ms() > peer.link_down_ms + 2_000;
        if cx.config.planted(Mutant::LostForGood) && cx.peers.get(&peer).is_some_and(away) {
            cx.out.push(Output::Disconnect { peer, link, reason: "a stranger".into() });
            return;
        }
        let mut link = Link::new(link, cx.now.mono_ms(), cx.config.limits.live_window_bytes);
        link.protocol = protocol;
        link.probing = ProbeState::new(&cx.own.id.node, &peer);
        cx.peers.open(peer, link);
        self.greet(peer, cx);
    }

    /// Says hello on all links. If a peer has refused this node, the hello makes it decide again.
    pub fn greet_all(&self, cx: &mut MembershipContext<'_>) {
        cx.peers.linked().into_iter().for_each(|peer| self.greet(peer, cx));
    }

    pub fn greet(&self, peer: NodeId, cx: &mut MembershipContext<'_>) {
        let hello = Hello {
            replica: cx.own.id,
            cluster: self.cluster(),
            founding: if self.cluster.is_some() { FoundingReadiness::Never } else { self.founding },
            name: cx.config.name.clone(),
            software: cx.config.software.clone(),
            store: *cx.electorate.store,
            evidence: cx.peers.get(&peer).and_then(|record| cx.electorate.evidence_of(&peer, record)),
        };
        cx.send(peer, &Message::Hello(hello));
    }

    /// Returns true if the peer is in this node's cluster, and may have a link.
    pub fn on_hello(&mut self, peer: NodeId, hello: Hello, cx: &mut MembershipContext<'_>) -> bool {
        // A hello is valid only for the node that the transport authenticated.
        if hello.replica.node != peer || hello.name.len() > 256 {
            cx.out.statistics.refused += 1;
            return false;
        }
        let Some(record) = cx.peers.get_mut(&peer) else { return false };
        record.name = hello.name.clone();
        if record.replica.replace(hello.replica) != Some(hello.replica) {
            // The peer was restarted, perhaps from an older disk. Its next report will cover all ops on its disk.
            record.durable = Clock::new();
            record.phase = ProcessPhase::Starting;
        }
        record.store = Some(hello.store);
        // The peer may now have a different store.
        record.voters = 0;
        record.reported_own = (0, 0);
        record.cannot_write = false;
        record.evidence_of_us = hello.evidence;
        let again = record.link.as_mut().is_some_and(|link| {
            link.founding = hello.founding;
            link.is_held_back = self.members.has_expired(&peer);
            std::mem::replace(&mut link.greeted, true)
        });
        match (self.cluster(), hello.cluster) {
            (Some(ours), theirs) if theirs.is_none_or(|it| it == ours) && self.members.is_forgotten(&peer) => {
                refuse(peer, LinkRefusal::Forgotten, cx);
            }
            (Some(ours), Some(theirs)) if ours == theirs => {
                // If the peer was evicted, another node may have taken its name.
                let has_left = self.members.get(&peer).is_some_and(|member| member.left);
                match has_left.then(|| self.refuses_member(peer, &hello.name, cx)).flatten() {
                    Some(refusal) => refuse(peer, refusal, cx),
                    None => return true,
                }
            }
            (Some(ours), Some(_)) => refuse(peer, LinkRefusal::OtherCluster { ours }, cx),
            // A second hello admits the new node. The new node then adopts our cluster, and says hello as a member.
            (Some(_), None) => match self.refuses_member(peer, &hello.name, cx) {
                Some(refusal) => refuse(peer, refusal, cx),
                None => self.greet(peer, cx),
            },
            // The peer sent its first hello before it received ours, and may still refuse us. So join only after its
            // second hello.
            (None, Some(theirs)) if self.cluster.is_none() && cx.config.joins => {
                if again {
                    self.cluster = Some(theirs);
                    cx.out.commit.request();
                }
            }
            (None, Some(ours)) if self.cluster.is_none() => {
                cx.out.emit(Event::Refused { peer, refusal: LinkRefusal::OtherCluster { ours } });
            }
            (None, _) => {}
        }
        false
    }

    /// Takes no further message from a forgotten node. It learns the reason when it connects again.
    pub fn close_forgotten(&self, cx: &mut MembershipContext<'_>) {
        for (peer, record) in cx.peers.iter_mut().filter(|(node, _)| self.members.is_forgotten(node)) {
            if let Some(link) = record.link.as_mut().filter(|link| !link.wire.is_broken) {
                link.wire.is_broken = true;
                cx.out.push(Output::Disconnect { peer: *peer, link: link.id, reason: "it is forgotten".into() });
            }
        }
    }

    /// Returns a refusal if another member already uses this name.
    fn refuses_member(&self, peer: NodeId, name: &str, cx: &MembershipContext<'_>) -> Option<LinkRefusal> {
        // The table may still contain dead members with this name. They do not count.
        let is_alive = |node: &NodeId| self.view(cx).liveness(node) != Liveness::Down;
        let namesakes = self.members.present_entries().filter(|(node, member)| member.name == name && **node != peer);
        let by = namesakes.map(|(node, _)| *node).find(is_alive)?;
        Some(LinkRefusal::NameTaken { name: name.to_owned(), by })
    }

    /// Updates the liveness of every peer. Reports changes, and the members that cannot be reached. Returns the peers
    /// that this node has just lost.
    pub fn update_liveness(&mut self, cx: &mut MembershipContext<'_>) -> Vec<NodeId> {
        let mut changes = Vec::new();
        for (id, peer) in cx.peers.iter_mut() {
            if let Some(link) = peer.link.as_mut().filter(|link| link.is_held_back) {
                link.is_held_back = self.members.has_expired(id);
            }
            let liveness = peer.liveness_at(cx.now.mono_ms());
            if liveness != peer.liveness {
                peer.liveness = liveness;
                changes.push((*id, liveness));
                if liveness == Liveness::Down {
                    peer.contact.end(peer.last_message_ms);
                }
            }
        }
        self.tree_due |= !changes.is_empty();
        for &(peer, liveness) in &changes {
            cx.out.emit(Event::Liveness { peer, liveness });
            self.changed.insert(peer);
            if liveness == Liveness::Down {
                self.on_silent(peer, cx);
            }
        }
        self.update_unreachable(cx);
        changes.retain(|(_, liveness)| *liveness == Liveness::Down);
        changes.into_iter().map(|(peer, _)| peer).collect()
    }

    /// Visits all members only if the members, the voters or their overviews have changed.
    fn update_unreachable(&mut self, cx: &mut MembershipContext<'_>) {
        let basis = Some((cx.electorate.voters.map_or(0, |voters| voters.version), cx.electorate.is_local_voter()));
        let is_complete = std::mem::replace(&mut self.unreachable_for, basis) != basis;
        let changed = std::mem::take(&mut self.changed);
        if !is_complete && changed.is_empty() {
            return;
        }
        let mut unreachable = match is_complete {
            true => Vec::from_iter(self.members.present()),
            false => Vec::from_iter(changed),
        };
        incarnations::update(self, &unreachable, cx);
        unreachable.extend(&self.unreachable);
        let view = self.view(cx);
        let is_lost = |id: &NodeId| {
            let is_missed =
                || view.is_wanted_member(id) && !view.is_vouched_for(id) || view.voters_reach(id) == Some(false);
            view.link_liveness(id) == Liveness::Down && is_missed()
        };
        unreachable.retain(|id| self.members.is_present(id) && is_lost(id));
        unreachable.sort_unstable();
        unreachable.dedup();
        if unreachable != self.unreachable {
            self.unreachable.clone_from(&unreachable);
            cx.out.emit(Event::Partitioned(unreachable));
        }
    }

    /// True if this node should create the cluster for the hosts in its `--join` list. This node must be connected to
    /// all these hosts. No peer may have a cluster, and no peer with a lower id may be ready to create one. `listed`
    /// contains the other hosts in the list. It is `None` while one of them is not connected. This function also
    /// informs the peers when this node's readiness changes.
    pub fn should_found_cluster(&mut self, listed: Option<&[NodeId]>, cx: &mut MembershipContext<'_>) -> bool {
        let linked = cx.peers.linked();
        let readiness = self.founding_readiness(listed, &linked, cx);
        // Do not wait for peers that are not ready. A peer may never become ready, for example if its list names no
        // other host.
        let mut rivals = linked.iter().filter(|peer| readiness_of(peer, cx) == FoundingReadiness::Ready);
        let is_first = rivals.all(|peer| cx.own.id.node < *peer);
        if self.founding != readiness {
            self.founding = readiness;
            self.greet_all(cx);
        }
        readiness == FoundingReadiness::Ready && is_first
    }

    fn founding_readiness(
        &self,
        listed: Option<&[NodeId]>,
        linked: &[NodeId],
        cx: &MembershipContext<'_>,
    ) -> FoundingReadiness {
        // A node whose store was rebuilt may have had a cluster before.
        if self.cluster.is_some() || cx.config.rebuilt {
            return FoundingReadiness::Never;
        }
        let Some(listed) = listed else { return FoundingReadiness::Waits };
        // If the list names no other host, no peer could reveal an existing cluster.
        if listed.is_empty() {
            return FoundingReadiness::Waits;
        }
        // A peer that will never create a cluster may already have one.
        if listed.iter().chain(linked).any(|peer| readiness_of(peer, cx) == FoundingReadiness::Never) {
            return FoundingReadiness::Waits;
        }
        FoundingReadiness::Ready
    }

    /// Updates the links that this node needs. Call this before each round of heartbeats. `has_session` tells
    /// whether a catch-up or a repair with a peer is running.
    pub fn update_links(&mut self, has_session: impl Fn(&NodeId) -> bool, cx: &mut MembershipContext<'_>) {
        self.select_overviews(cx);
        self.exchange_reach(cx);
        self.rebuild_tree_if_due(cx);
        self.update_wanted_links(cx);
        self.close_spare_links(has_session, cx);
    }

    /// `voters`: see `Consensus::version_to_report`.
    pub fn send_heartbeat(&self, peer: NodeId, kind: HeartbeatKind, voters: u64, cx: &mut MembershipContext<'_>) {
        let Some(link) = cx.peers.link_mut(&peer).filter(|link| link.established) else { return };
        let digests = cx.state.digests();
        let report = link.next_report(cx.durable);
        let times = Timestamps { sent_ms: cx.now.mono_ms(), echo_ms: link.echo_ms };
        let has_data = self.has_data();
        let attributes = self.attributes;
        let cannot_write = self.cannot_write;
        let phase = self.phase();
        let status = HeartbeatStatus { kind, phase, cannot_write, votes: cx.electorate.durable_votes };
        link.probing.on_sent(kind, cx.now);
        cx.send(peer, &Message::Heartbeat { digests, report, voters, has_data, times, attributes, status });
        if kind == HeartbeatKind::Steady || self.prober.home == Some(peer) {
            self.host_metrics.send_own(peer, cx);
        }
    }

    /// The phase of this process.
    pub(super) fn phase(&self) -> ProcessPhase {
        match self.stopping_since_ms {
            Some(_) => ProcessPhase::Stopping,
            None if self.has_current_data() => ProcessPhase::Running,
            None => ProcessPhase::Starting,
        }
    }

    pub fn own_attributes(&self) -> MemberAttributes {
        self.attributes
    }

    /// Sets the attributes that the next heartbeats carry.
    pub fn set_attributes(&mut self, attributes: MemberAttributes) {
        self.attributes = attributes;
    }

    /// Sets whether this node refuses writes.
    pub fn set_cannot_write(&mut self, cannot_write: bool) {
        self.cannot_write = cannot_write;
        self.unreachable_for = None;
    }

    pub fn on_attributes(&self, peer: NodeId, attributes: MemberAttributes, cx: &mut MembershipContext<'_>) {
        let before = cx.peers.get_mut(&peer).map(|peer| std::mem::replace(&mut peer.attributes, attributes));
        // A reachable node needs no relays.
        if before != Some(attributes) && self.attributes.reachability != Reachability::Reachable {
            cx.out.emit(Event::NeighboursChanged);
        }
    }
}

fn refuse(peer: NodeId, refusal: LinkRefusal, cx: &mut MembershipContext<'_>) {
    cx.out.statistics.refused += 1;
    cx.send(peer, &Message::Refuse(refusal));
}

/// Sends reports to the peers that wait for one, and to those that sent a lot of data. Call this after a commit.
pub(in crate::engine) fn report_durable(cx: &mut MembershipContext<'_>) {
    for (peer, record) in cx.peers.iter_mut() {
        let is_waiting = |link: &&mut Link| link.established && link.waits_for_report(cx.config.limits.report_bytes);
        if let Some(link) = record.link.as_mut().filter(is_waiting) {
            let report = Message::Report(link.next_report(cx.durable));
            link.send(*peer, &report, cx.state.replica_table(), cx.out);
        }
    }
}

/// What a peer has said about creating a cluster. Without a link, this node must assume that the peer has one.
fn readiness_of(peer: &NodeId, cx: &MembershipContext<'_>) -> FoundingReadiness {
    let link = cx.peers.get(peer).and_then(|peer| peer.link.as_ref());
    link.map_or(FoundingReadiness::Never, |link| link.founding)
}
