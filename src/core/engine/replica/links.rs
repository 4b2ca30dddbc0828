//! The replica's handling of the network. It reacts to links that open or close, routes each message from a peer to the
//! part that handles it, and runs the rounds of heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::changes::is_read_by_engine;
use super::lend;
use crate::clock::{Clock, NodeId, Slot};
use crate::document::batch::PeerSlots;
use crate::document::codec::DecodeError;
use crate::engine::consensus::Consensus;
use crate::engine::gossip::parked::ParkedBatches;
use crate::engine::members::fence::Fences;
use crate::engine::members::member::Members;
use crate::engine::members::peer::Peers;
use crate::engine::members::{MembershipView, gate};
use crate::engine::message::{BaseRound, HeartbeatKind, MemberAttributes, Message};
use crate::engine::partition::PartitionTracker;
use crate::engine::session::SessionToken;
use crate::engine::sync::Synchronizer;
use crate::engine::sync::request_clock::detect_rollback;
use crate::engine::wire::base::BaseHandshakeStep;
use crate::engine::wire::messages::on_announce;
use crate::engine::{Event, LinkId, Liveness, Mutant, Now, Output, Replica};

/// The time for which a node without a link is remembered although it is not a member, in ms. The document of a new
/// member may still be on its way.
const NON_MEMBER_MS: u64 = 60_000;

impl Replica {
    /// The members that this node knows.
    pub fn members(&self) -> &Members {
        self.membership.members()
    }

    /// Which members are alive, which ops they have, and whether this node is up to date.
    pub fn membership(&self) -> MembershipView<'_> {
        lend!(membership, self)
    }

    /// The members that this node has met, and other nodes that had a link lately.
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// The replicas whose writes this node refuses.
    pub fn fences(&self) -> &Fences {
        &self.fences
    }

    /// The received batches that wait for earlier ones.
    pub fn parked_batches(&self) -> &ParkedBatches {
        &self.parked
    }

    /// The catch-ups of this node, and those that it serves.
    pub fn sync(&self) -> &Synchronizer {
        &self.sync
    }

    /// The tracker of the network partitions that this node has not reported yet.
    pub fn partitions(&self) -> &PartitionTracker {
        &self.partitions
    }

    /// True if this node has the data of its cluster, but still lacks some of its recovered batches.
    pub fn has_waiting_salvage(&self) -> bool {
        self.membership.has_data() && self.salvaged.is_waiting(&self.state)
    }

    /// Sets the attributes that the next heartbeats carry.
    pub fn set_attributes(&mut self, attributes: MemberAttributes) {
        self.membership.set_attributes(attributes);
    }

    /// Says hello on all links. If a peer has refused this node, the hello makes it decide again.
    pub fn greet_all(&mut self, now: Now) {
        self.membership.greet_all(&mut lend!(members, self, now));
    }

    /// True if this node should create the cluster for the hosts in its `--join` list. This node must be connected to
    /// all these hosts. No peer may have a cluster, and no peer with a lower id may be ready to create one. `listed`
    /// contains the other hosts in the list. It is `None` while one of them is not connected. This function also
    /// informs the peers when this node's readiness changes.
    pub fn should_found_cluster(&mut self, listed: Option<&[NodeId]>, now: Now) -> bool {
        self.membership.should_found_cluster(listed, &mut lend!(members, self, now))
    }

    /// Sets whether this node refuses writes. The other members then do not rely on what it wrote last.
    pub fn set_cannot_write(&mut self, cannot_write: bool) {
        self.membership.set_cannot_write(cannot_write);
    }

    /// Sets the measurements of this host, which other members can read. At most
    /// [`HOST_METRICS_BYTES_MAX`](crate::engine::message::HOST_METRICS_BYTES_MAX) bytes.
    pub fn set_host_metrics(&mut self, values: &[u8], now: Now) {
        self.membership.set_host_metrics(values, &lend!(members, self, now));
    }

    /// Fetches the measurements of the hosts that do not send theirs to this node. [`Event::Reported`] follows each
    /// answer.
    pub fn request_host_metrics(&mut self, now: Now) {
        self.membership.request_host_metrics(&mut lend!(members, self, now));
    }

    /// Probes all links within two seconds. See [`MembershipView::synced_with_all_until`].
    pub fn probe_all_links(&mut self) {
        self.membership.probe_all_links();
    }

    /// Asks the quiet peers that may lack ops of `clock` for a report. [`Event::Reported`] follows each answer.
    pub fn request_durable_reports(&mut self, clock: &Clock, now: Now) {
        let lacking = self.membership.quiet_peers_lacking(clock, &lend!(members, self, now));
        self.send_heartbeats(&lacking, HeartbeatKind::Probe, now);
    }

    /// Like [`Replica::request_durable_reports`]. In a large cluster, also asks the voters how many nodes have these
    /// ops.
    pub fn request_copy_count(&mut self, clock: &Clock, now: Now) {
        self.request_durable_reports(clock, now);
        self.membership.request_copy_count(clock, &mut lend!(members, self, now));
    }

    /// Asks the members for the writes of a session that this node lacks, if they could be lost. See
    /// [`Sessions::surviving_part`](crate::engine::session::Sessions::surviving_part).
    pub fn inquire_about(&mut self, token: &SessionToken, now: Now) {
        if let Some(question) = self.sessions().question_about(token) {
            self.inquiries.ask(&question, &mut lend!(members, self, now));
        }
    }

    /// Runs on every tick, as a separate step. Applies the quarantined batches of released replicas.
    pub fn apply_released_batches(&mut self, now: Now) {
        self.parked.apply_released(&mut self.sync, &mut lend!(data, self, now));
    }

    /// Lets a test call the synchronizer of a running replica.
    #[cfg(test)]
    pub(in crate::engine) fn with_sync<T>(
        &mut self,
        now: Now,
        call: impl FnOnce(&mut Synchronizer, &mut crate::engine::context::LinkContext<'_>) -> T,
    ) -> T {
        call(&mut self.sync, &mut lend!(links, self, now))
    }

    pub(super) fn on_link_up(&mut self, peer: NodeId, link: LinkId, protocol: u16, now: Now) {
        if protocol < self.members().oldest_protocol() {
            return self.out.push(Output::Disconnect { peer, link, reason: gate::OUTDATED.into() });
        }
        let peers_max = self.config.limits.peers;
        if self.peers.iter().len() >= peers_max {
            self.forget_non_members(0, now);
        }
        let is_stranger = self.peers.get(&peer).is_none() && !self.members().is_present(&peer);
        if self.peers.iter().len() >= peers_max && is_stranger {
            return self.out.push(Output::Disconnect { peer, link, reason: "too many peers".into() });
        }
        self.sync.on_unlinked(peer, &mut lend!(links, self, now));
        self.membership.on_link_up(peer, link, protocol, &mut lend!(members, self, now));
    }

    pub(super) fn on_link_down(&mut self, peer: NodeId, link: LinkId, now: Now) {
        if self.peers.close(&peer, link, now) {
            self.sync.on_unlinked(peer, &mut lend!(links, self, now));
            self.update_liveness(now);
            self.with_consensus(now, Consensus::handle_peer_down);
        }
    }

    /// Closes the links of the peers that cannot read this node's data any more, and tells the others the new level.
    pub(super) fn enforce_required_level(&mut self, now: Now) {
        let oldest = self.members().oldest_protocol();
        for peer in self.peers.linked() {
            match self.peers.link_mut(&peer).filter(|link| link.protocol < oldest).map(|link| link.id) {
                Some(link) => {
                    self.out.push(Output::Disconnect { peer, link, reason: gate::OUTDATED.into() });
                    // The link would carry further batches until the transport reports its end.
                    self.on_link_down(peer, link, now);
                }
                None => self.send_required_level(peer),
            }
        }
    }

    fn send_required_level(&mut self, peer: NodeId) {
        let level = self.members().required_level();
        self.peers.send(peer, &Message::RequiredLevel(level), self.state.replica_table(), &mut self.out);
    }

    pub(super) fn on_message(&mut self, peer: NodeId, link: LinkId, bytes: &[u8], now: Now) {
        let Some(wire) = self.peers.wire(&peer, link) else { return };
        let mut whole = Vec::new();
        let (message, mut slots) = wire.receive(bytes, &mut whole);
        let done = message.and_then(|message| self.route(peer, message, &mut slots, now));
        if let Some(wire) = self.peers.wire(&peer, link) {
            wire.finish_receive(slots, done.is_err());
        }
        if let Err(error) = done {
            self.out.statistics.malformed += 1;
            self.out.push(Output::Disconnect { peer, link, reason: format!("malformed message: {error}") });
        }
    }

    fn route(
        &mut self,
        peer: NodeId,
        message: Message<'_>,
        slots: &mut PeerSlots,
        now: Now,
    ) -> Result<(), DecodeError> {
        if let Some(record) = self.peers.get_mut(&peer) {
            record.on_message(now);
        }
        match message {
            Message::Hello(hello) => {
                if self.membership.on_hello(peer, hello, &mut lend!(members, self, now)) {
                    self.with_consensus(now, Consensus::check_rollback);
                    self.search_base(peer, None, now);
                }
            }
            Message::Refuse(refusal) => self.out.emit(Event::Refused { peer, refusal }),
            Message::Announce(ids) => on_announce(&ids, slots, &mut self.state)?,
            Message::Base(round) => self.search_base(peer, Some(round), now),
            Message::Part { .. } => {}
            // The peer may have sent this message before it got our refusal.
            _ if self.peers.established(&peer).is_none() => self.out.statistics.refused += 1,
            Message::Batch(live) => {
                self.parked.on_batch(peer, &live, slots, &mut self.sync, &mut lend!(data, self, now))?;
                if self.config.planted(Mutant::DetectedBeyondClock) {
                    self.conflicts.plant_detection_beyond_clock(&self.parked.documents(), &lend!(conflicts, self, now));
                }
            }
            Message::RequiredLevel(level) => self.membership.require_level(level, &self.config),
            Message::PauseGossip(is_paused) => {
                if let Some(link) = self.peers.link_mut(&peer) {
                    link.is_paused_by_peer = is_paused;
                }
            }
            Message::Report(report) => self.on_report(peer, &report, now),
            Message::Heartbeat { digests, report, voters, has_data, times, attributes, status } => {
                let cx = &mut lend!(members, self, now);
                let must_answer = self.membership.on_heartbeat_status(peer, status, times.echo_ms, cx);
                self.membership.on_attributes(peer, attributes, &mut lend!(members, self, now));
                let is_first = match self.peers.get_mut(&peer) {
                    Some(record) => record.on_heartbeat(voters, has_data, now),
                    None => false,
                };
                self.on_report(peer, &report, now);
                self.partitions.on_heartbeat(peer, is_first, &lend!(cuts, self, now));
                if self.sync.on_digests(peer, digests, has_data, is_first, &mut lend!(links, self, now)) {
                    self.membership.on_synced(false);
                }
                // Liveness is normally updated when this node sends its heartbeats. But a silent peer is back now.
                if self.membership().link_liveness(&peer) != Liveness::Alive {
                    self.update_liveness(now);
                }
                if let Some(record) = self.peers.get_mut(&peer) {
                    record.on_timestamps(times, status.kind, self.state.clock(), now);
                    self.consensus.record_vote_count(peer, record, status.votes);
                }
                self.with_consensus(now, |consensus, _| consensus.handle_voters_version(peer, voters));
                if must_answer {
                    self.send_heartbeats(&[peer], HeartbeatKind::Answer, now);
                }
            }
            Message::Suspicion(members) => {
                let suspects = self.membership.on_suspicion(&members, &mut lend!(members, self, now));
                self.send_heartbeats(&suspects, HeartbeatKind::Probe, now);
            }
            Message::AskHostMetrics => self.membership.on_host_metrics_request(peer, &mut lend!(members, self, now)),
            Message::HostMetrics { answers, hosts } => {
                self.membership.on_host_metrics(peer, answers, hosts, &lend!(members, self, now));
                if answers {
                    self.out.emit(Event::Reported { peer });
                }
            }
            Message::ClockReport(report) => {
                let durable = self.disk.durable();
                self.clock_reports.on_report(
                    peer,
                    report,
                    self.consensus.electorate(),
                    durable,
                    &mut lend!(links, self, now),
                );
            }
            Message::Reach(report) => self.membership.on_reach(peer, report, &mut lend!(members, self, now)),
            Message::Overview(overview) => {
                if let Some(link) = self.peers.link_mut(&peer) {
                    link.overview = Some(Arc::new(overview));
                }
            }
            Message::CountCopies(clock) => {
                self.request_durable_reports(&clock, now);
                self.membership.on_count_copies(peer, clock, &mut lend!(members, self, now));
            }
            Message::Copies { copies, clock } => {
                self.membership.on_copies(peer, copies, &clock, &mut lend!(members, self, now));
            }
            Message::Inquiry { number, question } => {
                let may_get = self.sessions().may_get(&question);
                self.inquiries.on_question(peer, number, question, may_get, &mut lend!(members, self, now));
            }
            Message::Lacking { number, nodes } => {
                self.inquiries.on_answer(peer, number, nodes, &mut lend!(members, self, now));
            }
            Message::Archive(message) => self.out.push(Output::Archive { peer, message: message.to_vec() }),
            Message::Freed(freed) => self.with_consensus(now, |consensus, cx| consensus.raise_freed(&freed, cx)),
            Message::Ballot(message) => {
                message.check()?;
                self.with_consensus(now, |consensus, cx| consensus.handle_message(peer, message, cx));
            }
            Message::SyncRequest { .. }
            | Message::SyncStart { .. }
            | Message::SyncChunk { .. }
            | Message::SyncPiece { .. }
            | Message::SyncSkip { .. }
            | Message::SyncAck { .. }
            | Message::SyncCancel { .. }
            | Message::SyncGone { .. }
            | Message::SyncSymbols { .. }
            | Message::SyncMore { .. }
            | Message::SyncFound { .. }
            | Message::Check { .. }
            | Message::ShardDigests { .. } => {
                self.sync.handle_message(peer, message, slots, &mut lend!(links, self, now))?;
                let was_joining = self.state.join_stage().is_some();
                self.sync.finish_if_complete(is_read_by_engine, &mut lend!(data, self, now));
                if !was_joining && self.state.join_stage().is_some() {
                    self.joined_us = None;
                    self.continue_join(now);
                }
            }
        }
        Ok(())
    }

    /// Starts the search for the base of a new link, or continues it with a round of the peer. The link is established
    /// once it has a base.
    pub(super) fn search_base(&mut self, peer: NodeId, theirs: Option<BaseRound>, now: Now) {
        let Some(link) = self.peers.link_mut(&peer).filter(|link| !link.established) else { return };
        let BaseHandshakeStep { rounds, base } = link.wire.negotiate_base(theirs, &lend!(base, self));
        for round in rounds {
            link.send(peer, &Message::Base(round), self.state.replica_table(), &mut self.out);
        }
        let Some(base) = base else { return };
        let Some(record) = self.peers.get_mut(&peer) else { return };
        record.establish(&base, now);
        let replica = record.replica;
        self.send_required_level(peer);
        if !base.is_empty() {
            // The base counts as a report. These rows also have other effects than the peer's durable clock.
            let own = replica.and_then(|replica| self.state.replica_table().slot(&replica));
            let rows = self.fences.slots().chain(own).map(|slot| (slot, base.get(slot)));
            self.on_report(peer, &Vec::from_iter(rows.filter(|(_, seq)| *seq > 0)), now);
        }
        self.send_heartbeats(&[peer], HeartbeatKind::Probe, now);
        self.update_liveness(now);
        self.with_consensus(now, |consensus, cx| consensus.handle_peer_up(peer, cx));
    }

    fn on_report(&mut self, peer: NodeId, report: &[(Slot, u64)], now: Now) {
        for &(slot, seq) in report {
            detect_rollback(peer, slot, seq, &mut lend!(links, self, now));
        }
        let Some(record) = self.peers.get_mut(&peer) else { return };
        self.consensus.record_evidence(peer, record, report, self.state.replica_table());
        // The peer reports each seq only once. But the limit rises with a release, or if another member has the ops.
        let earlier = record.link.as_mut().map(|link| std::mem::take(&mut link.beyond_fence)).unwrap_or_default();
        let mut beyond_fence = BTreeMap::new();
        let limited = earlier.into_iter().chain(report.iter().copied()).map(|(slot, seq)| {
            let limit = self.fences.limit_report(&peer, slot, seq, &self.state);
            if limit < seq {
                beyond_fence.insert(slot, seq);
            }
            (slot, limit)
        });
        record.on_report(limited, self.state.clock(), now);
        if let Some(link) = &mut record.link {
            link.beyond_fence = beyond_fence;
        }
        self.out.emit(Event::Reported { peer });
    }

    pub(super) fn on_heartbeat_due(&mut self, now: Now) {
        // The own ops go along the old tree.
        lend!(links, self, now).flush_open_batch();
        self.membership.update_links(|peer| self.sync.has_session(peer), &mut lend!(members, self, now));
        self.update_liveness(now);
        self.membership.count_absences(&lend!(members, self, now));
        let voters = self.consensus.version_to_report(self.disk.durable());
        let due = self.membership.due_heartbeats(voters, &mut lend!(members, self, now));
        self.send_heartbeats(&due, HeartbeatKind::Probe, now);
        self.membership.report_losses(&mut lend!(members, self, now));
        self.clock_reports.answer_requests(self.consensus.electorate(), &mut lend!(links, self, now));
        self.forget_non_members(NON_MEMBER_MS, now);
        self.free_forgotten(now);
        self.membership.send_overview(&mut lend!(members, self, now));
        self.membership.finish_waking(&mut lend!(members, self, now));
        self.sync.pull_missing(&mut lend!(links, self, now));
        self.salvaged.retry();
        self.inquiries.expire(now);
        if self.cluster().is_some() {
            let is_up_to_date = self.membership().is_up_to_date(now);
            self.with_consensus(now, |consensus, cx| {
                consensus.record_down_voters(is_up_to_date, cx);
                consensus.adjust_voters(cx);
            });
        }
    }

    /// `quiet` is the kind of the heartbeat on a quiet link.
    pub(super) fn send_heartbeats(&mut self, peers: &[NodeId], quiet: HeartbeatKind, now: Now) {
        for peer in peers {
            // The digests in a heartbeat cover all earlier ops. Later ops are sent as live batches.
            lend!(links, self, now).flush_open_batch();
            let voters = self.consensus.version_to_report(self.disk.durable());
            let cx = &mut lend!(members, self, now);
            let beat = self.membership.heartbeat_kind_for(peer, quiet, cx);
            self.membership.send_heartbeat(*peer, beat, voters, cx);
            self.clock_reports.send_if_due(*peer, beat, self.consensus.electorate(), &mut lend!(links, self, now));
        }
    }

    fn update_liveness(&mut self, now: Now) {
        for peer in self.membership.update_liveness(&mut lend!(members, self, now)) {
            self.partitions.on_lost(peer, &lend!(cuts, self, now));
        }
    }

    /// After new marks, frees what the parts have kept about the forgotten nodes.
    fn free_forgotten(&mut self, now: Now) {
        let members = self.membership.members();
        let table = self.state.replica_table();
        let forgotten = members.forgotten().by_node().len();
        if std::mem::replace(&mut self.freed_members, forgotten) != forgotten {
            self.arrival_times.compact_ended(|slot| members.is_forgotten(&table.id(slot).node));
            self.clock_reports.forget(|node| members.is_forgotten(node));
            self.audit.drop_forgotten(&mut lend!(audit, self, now));
        }
    }

    fn forget_non_members(&mut self, silent_ms: u64, now: Now) {
        let forgotten = self.peers.forget_non_members(self.membership.members(), silent_ms, now);
        if !forgotten.is_empty() {
            self.clock_reports.forget(|node| forgotten.binary_search(node).is_ok());
        }
    }
}
