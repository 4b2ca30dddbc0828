//! Links to peers: the hello, heartbeats, reports of durable ops, and the reachable members.

use super::detector::Liveness;
use super::freshness::Timestamps;
use super::peer::{Link, Peer};
use crate::clock::{Clock, NodeId, Slot};
use crate::engine::consensus::Consensus;
use crate::engine::hooks::Mutant;
use crate::engine::io::{Event, LinkId, Now, Output};
use crate::engine::limits::HEARTBEAT_MS;
use crate::engine::message::{Digests, Founding, Hello, Message, Refusal};
use crate::engine::replica::Replica;

/// The time for which a node without a link is remembered although it is not a member, in ms. The document of a new
/// member may still be on its way.
const STRANGER_MS: u64 = 60_000;

impl Replica {
    pub(in crate::engine) fn on_link_up(&mut self, peer: NodeId, link: LinkId, now: Now) {
        if self.peers.len() >= self.config.limits.peers {
            self.forget_strangers(0, now);
        }
        if self.peers.len() >= self.config.limits.peers && !self.peers.contains_key(&peer) {
            self.output(Output::Disconnect { peer, link, reason: "too many peers".into() });
            return;
        }
        self.suspend_pull(peer, now);
        let away = |peer: &Peer| peer.replica.is_some() && now.mono_ms() > peer.link_down_ms + 2_000;
        if self.config.hooks.planted(Mutant::LostForGood) && self.peers.get(&peer).is_some_and(away) {
            self.output(Output::Disconnect { peer, link, reason: "a stranger".into() });
            return;
        }
        let record = self.peers.entry(peer).or_insert_with(|| Peer::new(now.mono_ms()));
        record.link = Some(Link::new(link, now.mono_ms(), self.config.limits.live_window_bytes));
        self.greet(peer);
    }

    pub(in crate::engine) fn on_link_down(&mut self, peer: NodeId, link: LinkId, now: Now) {
        let Some(record) = self.peers.get_mut(&peer) else { return };
        if record.link.as_ref().is_some_and(|open| open.id == link) {
            record.link = None;
            // A peer that is already down must not become suspect again.
            if record.liveness != Liveness::Down {
                record.link_down_ms = now.mono_ms();
            }
            record.missing = None;
            self.suspend_pull(peer, now);
            self.update_liveness(now);
            self.drive(now, Consensus::handle_peer_down);
        }
    }

    /// Forgets the nodes that are not members, and have been silent for this long.
    fn forget_strangers(&mut self, silent_ms: u64, now: Now) {
        self.peers.retain(|node, peer| {
            let is_gone = peer.link.is_none() && peer.liveness == Liveness::Down;
            let stays = !is_gone || now.mono_ms() < peer.heard_ms + silent_ms || self.members.is_present(node);
            if !stays {
                self.clock_reports.forget(node);
            }
            stays
        });
    }

    /// The peers with a link, established or not.
    pub(in crate::engine) fn linked(&self) -> Vec<NodeId> {
        self.peers.iter().filter(|(_, peer)| peer.link.is_some()).map(|(id, _)| *id).collect()
    }

    /// Says hello on all links. If a peer has refused this node, the hello makes it decide again.
    pub fn greet_all(&mut self) {
        self.linked().into_iter().for_each(|peer| self.greet(peer));
    }

    pub(in crate::engine) fn greet(&mut self, peer: NodeId) {
        let hello = Hello {
            replica: self.id,
            cluster: self.cluster(),
            founding: if self.cluster.is_some() { Founding::Never } else { self.founding },
            name: self.config.name.clone(),
            software: self.config.software.clone(),
            store: self.consensus.store(),
            evidence: self.evidence_of(&peer),
        };
        self.send(peer, &Message::Hello(hello));
    }

    pub(in crate::engine) fn on_hello(&mut self, peer: NodeId, hello: Hello, now: Now) {
        // A hello is valid only for the node that the transport authenticated.
        if hello.replica.node != peer || hello.name.len() > 256 {
            self.tally.refused += 1;
            return;
        }
        let Some(record) = self.peers.get_mut(&peer) else { return };
        record.name = hello.name.clone();
        if record.replica.replace(hello.replica) != Some(hello.replica) {
            // The peer was restarted, perhaps from an older disk. Its next report will cover all ops on its disk.
            record.durable = Clock::new();
        }
        record.store = Some(hello.store);
        // The peer may now have a different store.
        record.voters = 0;
        record.evidence_of_us = hello.evidence;
        let again = record.link.as_mut().is_some_and(|link| {
            link.founding = hello.founding;
            std::mem::replace(&mut link.greeted, true)
        });
        match (self.cluster(), hello.cluster) {
            (Some(ours), Some(theirs)) if ours == theirs => {
                // If the peer was evicted, another node may have taken its name.
                let has_left = self.members.get(&peer).is_some_and(|member| member.left);
                if let Some(refusal) = self.refuses_member(peer, &hello.name).filter(|_| has_left) {
                    return self.refuse(peer, refusal);
                }
                self.drive(now, Consensus::check_rollback);
                self.search_base(peer, now);
            }
            (Some(ours), Some(_)) => self.refuse(peer, Refusal::OtherCluster { ours }),
            // A second hello admits the new node. The new node then adopts our cluster, and says hello as a member.
            (Some(_), None) => match self.refuses_member(peer, &hello.name) {
                Some(refusal) => self.refuse(peer, refusal),
                None => self.greet(peer),
            },
            // The peer sent its first hello before it received ours, and may still refuse us. So join only after its
            // second hello.
            (None, Some(theirs)) if self.cluster.is_none() && self.config.joins => {
                if again {
                    self.adopt(theirs);
                }
            }
            (None, Some(ours)) if self.cluster.is_none() => {
                self.emit(Event::Refused { peer, refusal: Refusal::OtherCluster { ours } });
            }
            (None, _) => {}
        }
    }

    /// Returns a refusal if another member already uses this name.
    fn refuses_member(&self, peer: NodeId, name: &str) -> Option<Refusal> {
        // The table may still contain dead members with this name. They do not count.
        let is_alive = |node: &NodeId| self.liveness(node) != Liveness::Down;
        let mut others = self.members.present().filter(|node| *node != peer && is_alive(node));
        let by = others.find(|node| self.members.get(node).is_some_and(|member| member.name == name))?;
        Some(Refusal::NameTaken { name: name.to_owned(), by })
    }

    fn refuse(&mut self, peer: NodeId, refusal: Refusal) {
        self.tally.refused += 1;
        self.send(peer, &Message::Refuse(refusal));
    }

    pub(in crate::engine) fn establish(&mut self, peer: NodeId, now: Now) {
        let Some(record) = self.peers.get_mut(&peer) else { return };
        let Some(link) = record.link.as_mut().filter(|link| !link.established) else { return };
        link.established = true;
        record.detector = super::detector::Detector::new(HEARTBEAT_MS, now.mono_ms());
        // The digests in this heartbeat cover all earlier ops. Later ops are sent as live batches.
        self.flush_group(now);
        self.send_heartbeat(peer, now);
        self.update_liveness(now);
        self.drive(now, |consensus, cx| consensus.handle_peer_up(peer, cx));
    }

    /// Says hello again on links that were opened before the cluster was known.
    pub(in crate::engine) fn greet_again(&mut self, now: Now) {
        for peer in self.linked() {
            self.greet(peer);
            if self.peers.get(&peer).and_then(|peer| peer.link.as_ref()).is_some_and(|link| link.greeted) {
                // The peer greeted us before we had a cluster. If it is in another cluster, it refuses this hello.
                self.search_base(peer, now);
            }
        }
    }

    pub(in crate::engine) fn on_heartbeat_due(&mut self, now: Now) {
        self.flush_group(now);
        self.heartbeat_due_us = now.mono_us + HEARTBEAT_MS * 1_000;
        self.select_overviews();
        self.exchange_reach(now);
        self.grow_tree();
        self.close_spare_links(now);
        let neighbours: Vec<NodeId> = self.neighbours().collect();
        for peer in neighbours {
            self.send_heartbeat(peer, now);
        }
        self.update_liveness(now);
        self.forget_strangers(STRANGER_MS, now);
        self.send_overview();
        self.finish_waking(now);
        self.ask_for_missing(now);
        self.salvaged.is_due = true;
        if self.cluster().is_some() {
            let is_up_to_date = self.is_up_to_date(now);
            self.drive(now, |consensus, cx| {
                consensus.note_gone(is_up_to_date, cx);
                consensus.adjust_voters(cx);
            });
        }
    }

    fn send_heartbeat(&mut self, peer: NodeId, now: Now) {
        let (digests, report) = (self.digests(), self.report_for(peer));
        let voters = self.consensus.version_to_report(&self.persistence.durable);
        let echo_ms = self.peers.get(&peer).and_then(Peer::established).map_or(0, |link| link.echo_ms);
        let times = Timestamps { sent_ms: now.mono_ms(), echo_ms };
        let (has_data, standing) = (self.has_data(), self.standing);
        self.send(peer, &Message::Heartbeat { digests, report, voters, has_data, times, standing });
    }

    /// The ops that became durable here since the last report to this peer.
    fn report_for(&mut self, peer: NodeId) -> Vec<(Slot, u64)> {
        let durable = &self.persistence.durable;
        let Some(link) = self.peers.get_mut(&peer).and_then(|peer| peer.link.as_mut()) else { return Vec::new() };
        let report = durable.above(&link.told).collect();
        link.told.clone_from(durable);
        link.untold_bytes = 0;
        link.awaited.take_if(|dot| durable.covers(*dot));
        report
    }

    /// Sends reports to the peers that wait for one, and to those that sent a lot of data.
    pub(in crate::engine) fn report_durable(&mut self) {
        let report_bytes = self.config.limits.report_bytes;
        let waiting = |peer: &Peer| peer.established().is_some_and(|link| link.waits_for_report(report_bytes));
        let peers: Vec<NodeId> = self.peers.iter().filter(|(_, peer)| waiting(peer)).map(|(id, _)| *id).collect();
        for peer in peers {
            let report = self.report_for(peer);
            self.send(peer, &Message::Report(report));
        }
    }

    pub(in crate::engine) fn on_report(&mut self, peer: NodeId, report: &[(Slot, u64)], now: Now) {
        for (slot, seq) in report {
            self.check_own_replica(peer, *slot, *seq, now);
        }
        self.note_evidence(peer, report);
        let report: Vec<(Slot, u64)> =
            report.iter().map(|(slot, seq)| (*slot, self.within_fence(&peer, *slot, *seq))).collect();
        let clock = &self.state.clock;
        let Some(record) = self.peers.get_mut(&peer) else { return };
        report.iter().for_each(|(slot, seq)| record.durable.raise(*slot, *seq));
        if let Some(link) = &mut record.link {
            link.acknowledged(&record.durable);
        }
        if record.missing.as_ref().is_some_and(|(_, mark)| clock.covers_all(mark)) {
            record.missing = None;
        }
        if record.missing.is_none() && !clock.covers_all(&record.durable) {
            record.missing = Some((now.mono_ms(), record.durable.clone()));
        }
        self.emit(Event::Reported { peer });
    }

    pub(in crate::engine) fn on_heartbeat(
        &mut self,
        peer: NodeId,
        digests: Digests,
        report: &[(Slot, u64)],
        has_data: bool,
        now: Now,
    ) {
        let Some(record) = self.peers.get_mut(&peer) else { return };
        record.detector.heartbeat(now.mono_ms());
        record.link.iter_mut().for_each(|link| link.has_data = has_data);
        let contact = record.link.as_mut().is_some_and(|link| !std::mem::replace(&mut link.contacted, true));
        self.on_report(peer, report, now);
        self.on_heard(peer, contact, now);
        let own = self.digests();
        self.met |= own.clock == digests.clock;
        if own.clock == digests.clock && own.state != digests.state {
            self.on_diverged(peer, now);
        }
        // Catch up at once on the first contact. A node without the data needs a catch-up even if it lacks no op.
        let needs_data = has_data && !self.has_data() && !self.puller.is_running();
        if contact && own != digests || needs_data {
            self.want_pull(peer, now);
        }
        // Liveness is normally updated when this node sends its heartbeats. Update it at once if a silent peer is back.
        if self.peers.get(&peer).is_some_and(|peer| peer.liveness != Liveness::Alive) {
            self.update_liveness(now);
        }
    }

    /// Updates the liveness of every peer. Reports changes, and the members that cannot be reached.
    pub(in crate::engine) fn update_liveness(&mut self, now: Now) {
        let mut changes = Vec::new();
        for (id, peer) in &mut self.peers {
            let liveness = peer.liveness_at(now.mono_ms());
            if liveness != peer.liveness {
                peer.liveness = liveness;
                changes.push((*id, liveness));
            }
        }
        self.tree_due |= !changes.is_empty();
        let wanted = self.wanted_links();
        for (peer, liveness) in changes {
            if liveness == Liveness::Down && wanted.contains(&peer) {
                self.on_lost(peer, now);
            }
            self.emit(Event::Liveness { peer, liveness });
        }
        let is_lost = |id: &NodeId| {
            self.link_liveness(id) == Liveness::Down && (wanted.contains(id) || self.voters_reach(id) == Some(false))
        };
        let unreachable: Vec<NodeId> = self.members.present().filter(is_lost).collect();
        if unreachable != self.unreachable {
            self.unreachable.clone_from(&unreachable);
            self.emit(Event::Partitioned(unreachable));
        }
    }

    /// True if this node should create the cluster for the hosts in its `--join` list. This node must be connected to
    /// all these hosts. No peer may have a cluster, and no peer with a lower id may be ready to create one. `listed`
    /// contains the other hosts in the list. It is `None` while one of them is not connected. This function also
    /// informs the peers when this node's readiness changes.
    pub fn founds_for(&mut self, listed: Option<&[NodeId]>) -> bool {
        let of = |peer: &NodeId| {
            let link = self.peers.get(peer).and_then(|peer| peer.link.as_ref());
            link.map_or(Founding::Never, |link| link.founding)
        };
        let linked = self.linked();
        let waits = |peer: &NodeId| of(peer) != Founding::Never;
        // If the list names no other host, this node is not ready: no peer could reveal an existing cluster.
        let ready =
            listed.is_some_and(|listed| !listed.is_empty() && listed.iter().all(waits)) && linked.iter().all(waits);
        let founding = match (self.cluster.is_some() || self.config.rebuilt, ready) {
            (true, _) => Founding::Never,
            (false, true) => Founding::Ready,
            (false, false) => Founding::Waits,
        };
        // Do not wait for peers that are not ready. A peer may never become ready, for example if its list names no
        // other host.
        let is_first = linked.iter().filter(|peer| of(peer) == Founding::Ready).all(|peer| self.id.node < *peer);
        if std::mem::replace(&mut self.founding, founding) != founding {
            self.greet_all();
        }
        founding == Founding::Ready && is_first
    }

    /// The current members that this node cannot reach. If it needs no link to a member, the view of the voters counts.
    pub fn unreachable(&self) -> &[NodeId] {
        &self.unreachable
    }

    /// The members that this node has met, and other nodes that had a link lately, sorted by id.
    pub fn peers(&self) -> impl Iterator<Item = (&NodeId, &Peer)> {
        self.peers.iter()
    }

    /// What this node knows about another node.
    pub fn peer(&self, id: &NodeId) -> Option<&Peer> {
        self.peers.get(id)
    }

    /// The highest seq of this replica that is known to be on the disk of a member.
    pub fn reported_of_us(&self, id: &NodeId) -> u64 {
        let stable = if self.wants_link(id) { 0 } else { self.overviews.own.stable.get(self.slot) };
        self.peers.get(id).map_or(0, |peer| peer.durable.get(self.slot)).max(stable)
    }

    /// Number of established links.
    pub fn neighbour_count(&self) -> usize {
        self.neighbours().count()
    }
}
