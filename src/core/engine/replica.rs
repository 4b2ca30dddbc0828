//! The replica makes all decisions of a node. It has no socket, disk, clock or thread.
//!
//! How to call it: pass one [`Input`], or make a local [`write`](Replica::write). Then [`drain`](Replica::drain) the
//! outputs and carry them out in order, before you pass the next input. You can read at any time in between. Time and
//! randomness are arguments, and outputs come from ordered maps only. So the same inputs always give the same outputs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::arrivals::Arrivals;
use super::audit::Audit;
use super::conflicts::Conflicts;
use super::consensus::Consensus;
use super::disk::persistence::Persistence;
use super::gossip::live::Parked;
use super::gossip::outgoing::Group;
use super::gossip::salvaged::Salvaged;
use super::gossip::tree::Tree;
use super::hooks::Hooks;
use super::indexes::Indexes;
use super::inheritance::Inheritance;
use super::keys::Keys;
use super::members::fence::Fences;
use super::members::freshness::Freshness;
use super::members::has_data::DataFlag;
use super::members::member::Members;
use super::members::overview::Overviews;
use super::members::peer::Peer;
use super::members::reach::Reach;
use super::members::standing::Standing;
use super::message::{Digests, Founding, Message};
use super::partition::Cuts;
use super::past::ClockReports;
use super::schemas::Schemas;
use super::state::State;
use super::sync::check::{Checker, ShardDigests};
use super::sync::puller::Puller;
use super::sync::serve::Server;
use super::{Event, Incident, Input, Limits, Loaded, Mutant, Now, Output};
use crate::clock::{Clock, ClusterId, HybridClock, Incarnation, NodeId, ReplicaId, Slot};
use crate::conflict::CustomResolvers;
use crate::crdt::based::Tips;
use crate::document::batch::PeerSlots;
use crate::document::codec::DecodeError;

/// The configuration of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of this node. Two live nodes never have the same name.
    pub name: String,
    /// A random value, new at each start of the process (rule R4).
    pub incarnation: Incarnation,
    /// The id of the cluster to create if the store has no cluster id. `None` for a node that joins a cluster.
    pub found: Option<ClusterId>,
    /// If true, the node joins the first cluster that it meets. If false, it refuses to join, and reports the other
    /// cluster as an error.
    pub joins: bool,
    /// True if the store was damaged and is being rebuilt. Peers may then have ops of this node that the store lacks.
    pub rebuilt: bool,
    /// Identifies the disk of the store, and stays the same at every start. If the store was moved to another disk,
    /// this node is no longer a voter.
    pub disk_id: u64,
    /// The maximum time by which a timestamp may be ahead of the host's clock. 500 ms suits hosts that run NTP.
    pub max_clock_skew_ms: u64,
    /// The time after which another member replaces an unreachable voter, in ms.
    pub replace_voters_after_ms: u64,
    /// The region of the host, or empty. Members of one region are near each other, and can fail together.
    pub region: String,
    /// Name and version of the program. They are sent to peers.
    pub software: String,
    /// The bounds on sizes and times.
    pub limits: Limits,
    /// Lets tests plant a bug, or make rare paths frequent.
    pub hooks: Hooks,
    /// The resolvers that the embedding program defines.
    pub custom_resolvers: CustomResolvers,
}

/// Counts since the start, for metrics.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    pub ops_written: u64,
    pub ops_applied: u64,
    pub batches_sent: u64,
    pub batches_applied: u64,
    pub batches_duplicate: u64,
    /// Forwarded batches of other nodes, counted once for each receiver.
    pub batches_relayed: u64,
    pub batches_parked: u64,
    /// Batches that were quarantined because they are beyond a fence.
    pub batches_quarantined: u64,
    pub batches_dropped: u64,
    pub malformed: u64,
    pub refused: u64,
    pub pulls: u64,
    pub pulls_full: u64,
    pub pulls_broken: u64,
    pub cells_pulled: u64,
    pub bytes_pulled: u64,
    /// The size of the cells that sessions took over from earlier sessions.
    pub bytes_reused: u64,
    pub serves: u64,
    /// Sessions that compared states before anything was sent.
    pub compared: u64,
    /// Rounds of the self-check.
    pub checks: u64,
    /// Entries that a repair added or dropped.
    pub entries_mended: u64,
    pub windows_closed: u64,
    pub floors_raised: u64,
    /// The number of times that the collection floor rose early because there were too many removal records.
    pub floors_forced: u64,
    /// Counter shares of earlier starts that this replica has taken over.
    pub shares_inherited: u64,
    pub commits: u64,
    pub flushes: u64,
    pub conflicts_detected: u64,
    pub conflicts_ended: u64,
}

/// One node's copy of the data, and its side of all protocols. It does no I/O.
#[derive(Debug)]
pub struct Replica {
    pub(super) config: Config,
    pub(super) id: ReplicaId,
    pub(super) slot: Slot,
    pub(super) keys: Arc<dyn Keys>,
    pub(crate) state: State,
    pub(super) hybrid: HybridClock,
    pub(super) arrivals: Arrivals,
    /// The wall clock when this process started.
    pub(super) started_ms: u64,
    pub(super) cluster: Option<ClusterId>,
    /// True if the cluster id is on the disk. The node does not act on the id before that.
    pub(super) cluster_durable: bool,
    pub(super) peers: BTreeMap<NodeId, Peer>,
    pub(super) members: Members,
    /// The tree along which members forward batches. It is updated when a heartbeat is due. `None` in a full mesh.
    pub(super) tree: Option<Tree>,
    pub(super) tree_due: bool,
    pub(super) schemas: Schemas,
    pub(super) conflicts: Conflicts,
    pub(super) indexes: Indexes,
    pub(super) audit: Audit,
    pub(super) consensus: Consensus,
    pub(super) cuts: Cuts,
    pub(super) clock_reports: ClockReports,
    pub(super) group: Group,
    pub(super) parked: Parked,
    pub(super) puller: Puller,
    pub(super) server: Server,
    pub(super) checker: Checker,
    pub(super) persistence: Persistence,
    pub(super) salvaged: Salvaged,
    /// Replicas whose further batches are refused, because this node detected a fork or a forged signature.
    pub(super) frozen: BTreeMap<Slot, ()>,
    /// Write snapshots share it.
    pub(super) tips: Arc<Tips>,
    pub(super) fences: Fences,
    pub(super) inheritance: Inheritance,
    pub(super) overviews: Overviews,
    pub(super) reach: Reach,
    pub(super) freshness: Freshness,
    /// For a number of disks, the ops that a voter has counted on so many disks.
    pub(super) counted_copies: BTreeMap<usize, Clock>,
    /// True if this node has caught up with another member since this start.
    pub(super) met: bool,
    pub(super) data: DataFlag,
    pub(super) founding: Founding,
    pub(super) standing: Standing,
    /// See [`Replica::limit_growth`].
    pub(super) state_bytes_max: usize,
    pub(super) unreachable: Vec<NodeId>,
    pub(super) heartbeat_due_us: u64,
    pub(super) collect_due_us: u64,
    pub(super) scheduled_us: u64,
    incidents: VecDeque<(u64, Incident)>,
    pub(super) tally: Tally,
    outputs: VecDeque<Output>,
}

impl Replica {
    /// Starts a new incarnation from the contents of a store. `keys`: the keys of the node that owns the store.
    pub fn new(config: Config, keys: Arc<dyn Keys>, loaded: Loaded, now: Now) -> Self {
        let data = DataFlag::load(&loaded);
        let inheritance = Inheritance::new(loaded.estate.clone());
        let Loaded { mut state, cluster, log, salvaged, ledger, audit, ballots, quarantine, wrote, loss, .. } = loaded;
        let id = ReplicaId { node: keys.node(), incarnation: config.incarnation };
        let persistence = Persistence::new(&mut state, log, id.node, &config.limits);
        // The replica table grows by one entry at each start. No node starts 2^24 times.
        let slot = state.intern(id).unwrap_or(Slot(Slot::MAX));
        if config.hooks.planted(Mutant::RestoredDotsClaimed) {
            let earlier = |(of, id): &(Slot, &ReplicaId)| id.node == keys.node() && *of != slot;
            let last = state.replica_table.iter().filter(earlier).last().map(|(of, _)| of);
            last.into_iter().for_each(|of| state.clock.set(of, state.clock.get(of) + 1));
        }
        state.hooks = config.hooks.clone();
        let mut hybrid = HybridClock::new(config.max_clock_skew_ms);
        let _ = hybrid.observe(state.latest, now.wall_ms);
        let replicas = state.replica_table.iter().map(|(of, id)| (*id, state.clock.get(of)));
        let mut replica = Self {
            group: Group::new(slot),
            hybrid,
            arrivals: Arrivals::default(),
            started_ms: now.wall_ms,
            cluster,
            cluster_durable: cluster.is_some(),
            peers: BTreeMap::new(),
            members: Members::default(),
            tree: None,
            tree_due: true,
            schemas: Schemas::default(),
            conflicts: Conflicts::new(ledger),
            indexes: Indexes::default(),
            audit: Audit::load(id.node, audit, &|node, message, signature| keys.verify(node, message, signature)),
            consensus: Consensus::load(ballots, config.disk_id, id, replicas),
            cuts: Cuts::default(),
            clock_reports: ClockReports::default(),
            parked: Parked::default(),
            puller: Puller::new(&config.incarnation),
            server: Server::default(),
            checker: Checker::new(now),
            persistence,
            salvaged: Salvaged::new(salvaged),
            tips: Arc::default(),
            frozen: BTreeMap::new(),
            fences: Fences::load(quarantine, wrote, config.incarnation),
            overviews: Overviews::default(),
            reach: Reach::default(),
            freshness: Freshness::new(now),
            counted_copies: BTreeMap::new(),
            founding: Founding::Never,
            standing: Standing::ORDINARY,
            state_bytes_max: usize::MAX,
            met: false,
            inheritance,
            data,
            unreachable: Vec::new(),
            heartbeat_due_us: now.mono_us,
            collect_due_us: now.mono_us,
            scheduled_us: u64::MAX,
            incidents: VecDeque::new(),
            tally: Tally::default(),
            outputs: VecDeque::new(),
            config,
            id,
            slot,
            keys,
            state,
        };
        replica.note_caught_up(now);
        replica.reread_system_documents(now);
        replica.wake_audit(loss, now);
        if replica.cluster.is_none()
            && let Some(cluster) = replica.config.found
        {
            replica.create_cluster(cluster);
        }
        // The only member of a cluster need not wait for its first tick.
        if replica.may_open_gate(now) {
            replica.open_gate_here();
        }
        replica.consensus.watch_all_accepted(now);
        replica.grow_tree();
        replica.state.note_clock();
        replica.settle(now);
        replica
    }

    /// Handles one input. Drain the outputs before you pass the next input.
    pub fn handle(&mut self, input: Input, now: Now) {
        match input {
            Input::LinkUp { peer, link } => self.on_link_up(peer, link, now),
            Input::LinkDown { peer, link } => self.on_link_down(peer, link, now),
            Input::Message { peer, link, bytes } => self.on_message(peer, link, &bytes, now),
            Input::Backlog { peer, link } => self.on_backlog(peer, link, now),
            Input::Persisted { ticket } => self.on_persisted(ticket, now),
            Input::RedoSynced { ticket } => self.on_redo_synced(ticket, now),
            Input::PersistFailed { ticket, reason } => self.on_persist_failed(ticket, reason, now),
            Input::Forged { replica, seq } => self.on_forged(replica, seq, now),
            Input::Tick => self.on_tick(now),
        }
        // Local writes skip this step. They move only one entry of the clock, so the next digest is still cheap.
        self.state.note_clock();
        self.settle(now);
    }

    /// The outputs since the last call, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Output> + use<'_> {
        self.send_sealed();
        self.outputs.drain(..)
    }

    /// Takes a write to the disk out of the outputs. If you start it before [`Replica::drain`], the disk works while
    /// the replica signs its batch.
    pub fn take_disk_write(&mut self) -> Option<Output> {
        self.outputs.remove(self.outputs.iter().position(|output| matches!(output, Output::Persist { .. }))?)
    }

    /// The id under which this replica writes.
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The highest seq of this replica.
    pub fn own_seq(&self) -> u64 {
        self.state.clock.get(self.slot)
    }

    /// The settings with which the replica runs.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// The documents and their clock.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// The id of the cluster, once it is on the disk.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.cluster.filter(|_| self.cluster_durable)
    }

    /// Statistics since the process started.
    pub fn tally(&self) -> Tally {
        self.tally
    }

    /// The current incidents, oldest first. Each comes with the wall-clock time in ms at which it last occurred.
    pub fn incidents(&self) -> impl Iterator<Item = &(u64, Incident)> {
        self.incidents.iter()
    }

    /// Hashes of the clock and of the data, to compare nodes.
    pub fn digests(&self) -> Digests {
        Digests { clock: self.state.clock_digest(), state: self.state.digest() }
    }

    /// Runs after every input. Emits changes, sends and stores what is due, and schedules the next tick.
    pub(super) fn settle(&mut self, now: Now) {
        self.offer_salvaged_if_due(now);
        self.tell_changes(now);
        self.index_if_due();
        self.flush_group_if_due(now);
        self.persist_if_due(now);
        self.schedule(now);
    }

    fn on_tick(&mut self, now: Now) {
        self.freshness.on_tick(now);
        self.take_in_released(now);
        // Make these writes early, so that they do not depend on the results of the steps below.
        self.own_writes(now).iter().for_each(|own| self.write_own(own, now));
        self.note_escalations(now);
        self.check_pulls(now);
        self.expire_serves(now);
        self.check_if_due(now);
        if now.mono_us >= self.heartbeat_due_us {
            self.on_heartbeat_due(now);
        }
        if now.mono_us >= self.collect_due_us || self.config.hooks.rare() {
            self.collect_removals(now);
        }
        self.detect_in_waiting(now);
        self.index_backlog();
        self.detect_across_if_due(now);
        self.tick_audit(now);
        self.tick_ballots(now);
        self.claim_estate_if_due(now);
        self.tick_cuts();
        self.send_clock_report_if_due(now);
        self.retry_persist(now);
    }

    fn schedule(&mut self, now: Now) {
        let group = self.group_due_us().unwrap_or(u64::MAX);
        let waits = self.conflicts.is_behind() || self.has_index_backlog() || self.has_released();
        let detection = if waits { now.mono_us } else { self.across_due_us().min(self.votes_due_us()) };
        let due_us = self.heartbeat_due_us.min(self.collect_due_us).min(self.consensus.due_us());
        let at_us = due_us.min(group).min(detection).min(self.persistence.lazy_due_us).max(now.mono_us + 1);
        if at_us != self.scheduled_us {
            self.scheduled_us = at_us;
            self.output(Output::Schedule { at_us });
        }
    }

    pub(super) fn output(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub(super) fn emit(&mut self, event: Event) {
        self.output(Output::Emit(event));
    }

    pub(super) fn raise(&mut self, incident: Incident, now: Now) {
        // Raise each incident only once.
        if let Some((at_ms, _)) = self.incidents.iter_mut().find(|(_, known)| *known == incident) {
            *at_ms = now.wall_ms;
            return;
        }
        if self.incidents.len() == self.config.limits.incidents {
            // Drop the oldest event. The alert of a lasting incident would be resolved although its cause remains.
            let oldest = self.incidents.iter().position(|(_, known)| !known.lasts());
            self.incidents.remove(oldest.unwrap_or(0));
        }
        self.incidents.push_back((now.wall_ms, incident.clone()));
        self.record_incident(&incident, now);
        self.emit(Event::Incident(incident));
    }

    /// Removes incidents whose cause is gone.
    pub(super) fn lift_incidents(&mut self, over: impl Fn(&Incident) -> bool) {
        self.incidents.retain(|(_, incident)| !over(incident));
    }

    /// True if a matching incident exists. Use this to avoid repeating an incident in which only the numbers changed.
    pub(super) fn has_incident(&self, same: impl Fn(&Incident) -> bool) -> bool {
        self.incidents.iter().any(|(_, incident)| same(incident))
    }

    pub(super) fn on_decoded(
        &mut self,
        peer: NodeId,
        message: Message<'_>,
        table: &mut PeerSlots,
        now: Now,
    ) -> Result<(), DecodeError> {
        let established = self.peers.get_mut(&peer).is_some_and(|peer| {
            peer.heard_ms = now.mono_ms();
            peer.established().is_some()
        });
        match message {
            Message::Hello(hello) => self.on_hello(peer, hello, now),
            Message::Refuse(refusal) => self.emit(Event::Refused { peer, refusal }),
            Message::Announce(ids) => return self.on_announce(&ids, table),
            Message::Base(round) => self.on_base_round(peer, round, now),
            Message::Part { .. } => {}
            // The peer may have sent this message before it got our refusal. Ignore the message.
            _ if !established => self.tally.refused += 1,
            Message::Batch { batch, prompt } => return self.on_batch(peer, &batch, prompt, table, now),
            Message::Report(report) => self.on_report(peer, &report, now),
            Message::Heartbeat { digests, report, voters, has_data, times, standing } => {
                self.on_standing(peer, standing);
                self.peers.get_mut(&peer).into_iter().for_each(|record| record.voters = voters);
                self.on_heartbeat(peer, digests, &report, has_data, now);
                self.on_timestamps(peer, times, now);
                self.drive(now, |consensus, _| consensus.handle_version(peer, voters));
            }
            Message::SyncRequest { session, goal, clock } => {
                self.on_sync_request(peer, session, goal, &clock, now);
            }
            Message::SyncStart { session, mode, clock, floor, latest } => {
                self.pull_mut(peer, session).into_iter().for_each(|pull| pull.latest = latest);
                self.on_sync_start(peer, session, mode, &clock, floor, now);
            }
            Message::ClockReport(report) => self.on_clock_report(peer, report, now),
            Message::Reach(members) => self.on_reach(peer, members),
            Message::Overview(overview) => self.on_overview(peer, overview),
            Message::CountCopies(clock) => self.on_count_copies(peer, clock),
            Message::Copies { copies, clock } => self.on_copies(peer, copies, &clock),
            Message::Freed(freed) => self.drive(now, |consensus, cx| consensus.raise_freed(&freed, cx)),
            Message::Archive(message) => self.output(Output::Archive { peer, message: message.to_vec() }),
            Message::SyncChunk { session, index, left_bytes, body } => {
                return self.on_sync_chunk(peer, session, (index, left_bytes), body, table, now);
            }
            Message::SyncPiece { session, index, left_bytes, piece, body } => {
                return self.on_sync_piece(peer, session, (index, left_bytes), piece, body, now);
            }
            Message::SyncSkip { session, cell, have } => self.on_sync_skip(peer, session, cell, have, now),
            Message::SyncAck { session, next } => self.on_sync_ack(peer, session, next, now),
            Message::SyncCancel { session } => self.server.cancel(peer, session),
            Message::SyncGone { session } => self.on_sync_gone(peer, session, now),
            Message::SyncSymbols { session, of, start, items, body } => {
                return self.on_sync_symbols(peer, (session, of), start, items, body, now);
            }
            Message::SyncMore { session, have } => self.on_sync_more(peer, session, have, now),
            Message::SyncFound { session, of, whole, wanted } => {
                self.on_sync_found(peer, (session, of), whole, &wanted, now)
            }
            Message::Ballot(message) => {
                message.check()?;
                self.drive(now, |consensus, cx| consensus.handle_message(peer, message, cx));
            }
            Message::Check { session, clock } => self.on_check(peer, session, &clock, now),
            Message::ShardDigests { session, clock, floor, touched, shard_digests } => {
                self.on_shard_digests(peer, session, ShardDigests { clock, floor, touched, shard_digests }, now);
            }
        }
        Ok(())
    }

    fn on_forged(&mut self, replica: ReplicaId, seq: u64, now: Now) {
        if let Some(slot) = self.state.replica_table.slot(&replica) {
            self.frozen.insert(slot, ());
            self.raise(Incident::Forged { replica: (&replica).into(), seq }, now);
        }
    }
}
