//! The replica makes all decisions of a node. It has no socket, disk, clock or thread.
//!
//! How to call it: pass one [`Input`], or make a local [`write`](Replica::write). Then [`drain`](Replica::drain) the
//! outputs and carry them out in order, before you pass the next input. You can read at any time in between. Time and
//! randomness are arguments, and outputs come from ordered maps only. So the same inputs always give the same outputs.
//!
//! The replica owns the parts, and routes between them. The rules are in the parts, and no part knows the replica.
//!
//! | | |
//! |---|---|
//! | `lend` | the context of each part |
//! | `rules` | checks a planned write against the rules of its schema |
//! | `links` | links and their messages |
//! | `writes`, `housekeeping` | the writes of clients; the writes that a node makes by itself |
//! | `changes` | what follows a change of documents, also in the join of a catch-up |
//! | `consensus` | requests to the voters, and votes on conflicts |
//! | `commits` | writes to the disk, and what waits for them |
//! | `past`, `restore` | the archive, the audit and checkpoints; a start from a checkpoint |
//! | `unsent` | the writes in the old store of a forgotten host |

mod changes;
mod commits;
mod consensus;
#[allow(missing_docs, reason = "only our own crates use it")]
pub mod housekeeping;
mod lend;
mod links;
mod past;
pub(super) mod restore;
pub(super) mod rules;
mod unsent;
mod writes;

use std::collections::BTreeMap;
use std::sync::Arc;

use super::arrivals::ArrivalTimes;
use super::audit::Audit;
use super::conflicts::Conflicts;
use super::consensus::Consensus;
use super::disk::persistence::Persistence;
use super::disk::tombstones::TombstoneCollector;
use super::gossip::parked::ParkedBatches;
use super::gossip::salvaged::SalvagedBatches;
use super::indexes::SecondaryIndexes;
use super::keys::NodeKeys;
use super::limits::HEARTBEAT_MS;
use super::members::fence::Fences;
use super::members::gate::FEATURE_LEVEL;
use super::members::peer::Peers;
use super::members::{Membership, member};
use super::outbox::{Outbox, ReplicaStatistics};
use super::partition::PartitionTracker;
use super::past::ClockReports;
use super::paxos::QuorumRequestId;
use super::paxos::lock::RequestId;
use super::schemas::Schemas;
use super::session::Sessions;
use super::session::inquiry::Inquiries;
use super::state::State;
use super::sync::Synchronizer;
use super::vms::VmIndex;
use super::write::LocalWrites;
use super::{Config, Incident, Input, LoadedStore, Mutant, Now, Output};
use crate::clock::{ClusterId, HybridClock, NodeId, ReplicaId, Slot};
use crate::engine::checkpoint::ChangeLog;
use crate::engine::conflicts::vote::ConflictVotes;
use crate::engine::disk::salvage::StoreLoss;
use crate::engine::keys::ReplicaIdentity;
use crate::engine::outgoing::OpenBatch;

pub(super) use lend::lend;

/// One node's copy of the data, and its side of all protocols. It does no I/O.
// The fields that the engine can see are for its tests.
#[derive(Debug)]
pub struct Replica {
    pub(super) config: Config,
    own: ReplicaIdentity,
    pub(crate) state: State,
    /// The position in the feed up to which the changes were emitted.
    emitted: u64,
    hybrid: HybridClock,
    /// The wall time of the previous start of this node, in ms. 0 if it is unknown.
    previous_start_ms: u64,
    arrival_times: ArrivalTimes,
    pub(super) out: Outbox,
    pub(super) peers: Peers,
    pub(super) membership: Membership,
    fences: Fences,
    writes: LocalWrites,
    /// True during [`Replica::write_together`].
    is_writing_together: bool,
    group: OpenBatch,
    parked: ParkedBatches,
    salvaged: SalvagedBatches,
    sync: Synchronizer,
    pub(super) consensus: Consensus,
    /// The open changes of quorum fields that have an author.
    decision_authors: BTreeMap<QuorumRequestId, (RequestId, Arc<str>)>,
    pub(super) votes: ConflictVotes,
    schemas: Schemas,
    conflicts: Conflicts,
    indexes: SecondaryIndexes,
    vms: VmIndex,
    audit: Audit,
    partitions: PartitionTracker,
    pub(super) change_log: ChangeLog,
    clock_reports: ClockReports,
    inquiries: Inquiries,
    disk: Persistence,
    collector: TombstoneCollector,
    /// The number of forgotten nodes at the last call of `free_forgotten`.
    freed_members: usize,
    heartbeat_due_us: u64,
    collect_due_us: u64,
    scheduled_us: u64,
    /// The time of the last slice of a join.
    joined_us: Option<u64>,
}

impl Replica {
    /// Starts a new incarnation from the contents of a store. `keys`: the keys of the node that owns the store.
    pub fn new(config: Config, keys: Arc<dyn NodeKeys>, loaded: LoadedStore, now: Now) -> Self {
        let mut membership = Membership::load(loaded.cluster, loaded.data_flag, now);
        membership.load_required_level(loaded.required_level, &config);
        let LoadedStore {
            mut state, log, salvaged, ledger, audit, ballots, quarantine, own_incarnations, loss, ..
        } = loaded;
        let id = ReplicaId { node: keys.node(), incarnation: config.incarnation };
        let disk = Persistence::new(&mut state, log, id.node, &config.limits);
        // The replica table grows by one entry at each start. No node starts 2^24 times.
        let slot = state.intern(id).unwrap_or(Slot(Slot::MAX));
        if config.hooks.planted(Mutant::RestoredDotsClaimed) {
            let earlier = |(of, id): &(Slot, &ReplicaId)| id.node == keys.node() && *of != slot;
            let last = state.replica_table().iter().filter(earlier).last().map(|(of, _)| of);
            if let Some(of) = last {
                state.advance_clock(of, state.clock().get(of) + 1);
            }
        }
        state.set_hooks(config.hooks.clone());
        let mut hybrid = HybridClock::new(config.max_clock_skew_ms);
        let _ = hybrid.observe(state.latest_stamp(), now.wall_ms);
        let replicas = state.replica_table().iter().map(|(of, id)| (*id, state.clock().get(of)));
        let own = ReplicaIdentity { id, slot, keys, started_ms: now.wall_ms };
        let mut replica = Self {
            emitted: 0,
            hybrid,
            previous_start_ms: previous_start_ms(&state, id.node),
            arrival_times: ArrivalTimes::new(config.hooks.clone()),
            out: Outbox::new(&config.limits),
            peers: Peers::default(),
            membership,
            fences: Fences::load(quarantine, own_incarnations, &own),
            writes: LocalWrites::new(),
            is_writing_together: false,
            group: OpenBatch::new(slot, state.clock()),
            parked: ParkedBatches::default(),
            salvaged: SalvagedBatches::new(salvaged),
            sync: Synchronizer::new(&config.incarnation, now),
            consensus: Consensus::load(ballots, config.disk_id, id, replicas),
            decision_authors: BTreeMap::new(),
            votes: ConflictVotes::default(),
            schemas: Schemas::default(),
            conflicts: Conflicts::new(ledger),
            indexes: SecondaryIndexes::default(),
            vms: VmIndex::default(),
            audit: Audit::load(own.keys.clone(), audit, &config.limits),
            partitions: PartitionTracker::default(),
            change_log: ChangeLog::new(&config.limits),
            clock_reports: ClockReports::default(),
            inquiries: Inquiries::new(now),
            disk,
            collector: TombstoneCollector::default(),
            freed_members: 0,
            heartbeat_due_us: now.mono_us,
            collect_due_us: now.mono_us,
            scheduled_us: u64::MAX,
            joined_us: None,
            config,
            own,
            state,
        };
        replica.start(loss, now);
        replica
    }

    fn start(&mut self, loss: Option<StoreLoss>, now: Now) {
        self.arrival_times.record_catch_up(self.state.clock(), now);
        self.reread_system_documents(now);
        self.audit.start_recording(loss, self.salvaged.count(), &mut lend!(audit, self, now));
        if let (None, Some(cluster)) = (self.membership.chosen_cluster(), self.config.cluster_to_create) {
            self.membership.found_cluster(cluster, &self.config, &mut self.out);
            self.consensus.become_first_voter();
        }
        // The only member of a cluster need not wait for its first tick.
        if self.membership().may_open_gate(now) {
            self.membership.open_gate(FEATURE_LEVEL, &self.config);
        }
        self.consensus.track_all_accepted(now);
        self.membership.rebuild_tree_if_due(&mut lend!(members, self, now));
        self.state.refresh_clock_caches();
        self.finish_step(now);
    }

    /// Handles one input. Drain the outputs before you pass the next input.
    pub fn handle(&mut self, input: Input, now: Now) {
        match input {
            Input::LinkUp { peer, link, protocol } => self.on_link_up(peer, link, protocol, now),
            Input::LinkDown { peer, link } => self.on_link_down(peer, link, now),
            Input::Message { peer, link, bytes } => self.on_message(peer, link, &bytes, now),
            Input::Backlog { peer, link } => self.sync.on_backlog(peer, link, &mut lend!(links, self, now)),
            Input::Persisted { ticket } => {
                let waiting = self.disk.on_persisted(ticket, &mut lend!(disk, self, now));
                if let Some(waiting) = waiting {
                    self.on_committed(waiting, now);
                }
            }
            Input::RedoSynced { ticket } => {
                let waiting = self.disk.on_redo_synced(ticket, &mut lend!(disk, self, now));
                if let Some(waiting) = waiting {
                    self.on_committed(waiting, now);
                }
            }
            Input::PersistFailed { ticket, reason } => {
                self.disk.on_persist_failed(ticket, reason, &mut lend!(disk, self, now));
            }
            Input::Forged { replica, seq } => {
                if let Some(slot) = self.state.replica_table().slot(&replica) {
                    self.fences.freeze(slot);
                    self.out.raise(Incident::Forged { replica: (&replica).into(), seq }, now);
                }
            }
            Input::Observed(events) => {
                for event in events {
                    self.audit.record_routine_event(event, &mut lend!(audit, self, now));
                }
            }
            Input::Checked(broken) => self.detect_conflicts(now, |conflicts, cx| conflicts.on_checked(broken, cx)),
            Input::Tick => self.on_tick(now),
        }
        // Local writes skip this step. They move only one entry of the clock, so the next digest is still cheap.
        self.state.refresh_clock_caches();
        self.finish_step(now);
    }

    /// The outputs since the last call, in order.
    pub fn drain(&mut self) -> impl Iterator<Item = Output> + use<'_> {
        let tree = self.membership.tree();
        self.group.send_sealed(&self.own, tree, &self.state, &mut self.peers, &self.config, &mut self.out);
        self.out.drain()
    }

    /// Takes a write to the disk out of the outputs. If you start it before [`Replica::drain`], the disk works while
    /// the replica signs its batch.
    pub fn take_disk_write(&mut self) -> Option<Output> {
        self.out.take_disk_write()
    }

    /// The id under which this replica writes.
    pub fn id(&self) -> ReplicaId {
        self.own.id
    }

    /// The highest seq of this replica.
    pub fn own_seq(&self) -> u64 {
        self.state.clock().get(self.own.slot)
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
        self.membership.cluster()
    }

    /// Statistics since the process started.
    pub fn statistics(&self) -> ReplicaStatistics {
        self.out.statistics
    }

    /// The current incidents, oldest first. Each comes with the wall-clock time in ms at which it last occurred.
    pub fn incidents(&self) -> impl Iterator<Item = &(u64, Incident)> {
        self.out.incidents()
    }

    /// How far the host's clock is behind this node's writes, also those of its previous start, in ms. `None` if the
    /// difference is within the allowed skew.
    pub fn clock_behind_ms(&self, now: Now) -> Option<u64> {
        let since_start = self.previous_start_ms.saturating_sub(now.wall_ms);
        self.hybrid.behind_ms(now.wall_ms).max(Some(since_start).filter(|ms| *ms > self.config.max_clock_skew_ms))
    }

    /// The ages of ops, as this node measures them.
    pub fn arrival_times(&self) -> &ArrivalTimes {
        &self.arrival_times
    }

    /// Makes and checks session tokens.
    pub fn sessions(&self) -> Sessions<'_> {
        Sessions {
            membership: self.membership(),
            config: &self.config,
            state: &self.state,
            schemas: &self.schemas,
            arrivals: &self.arrival_times,
            fences: &self.fences,
            parked: &self.parked,
            salvaged: &self.salvaged,
            inquiries: &self.inquiries,
        }
    }

    /// Runs after every input. Emits changes, sends and stores what is due, and schedules the next tick.
    fn finish_step(&mut self, now: Now) {
        // This runs after each write, and a context costs more than the check whether it is needed.
        if self.salvaged.is_due() {
            self.salvaged.apply_ready(&mut self.parked, &mut lend!(data, self, now));
        }
        // The next write needs the schemas and the conflicts that follow from this one.
        self.emit_changes(now);
        // The next write may also make entries that an older peer must not get.
        if self.membership.take_required_level_rise() {
            self.enforce_required_level(now);
        }
        if self.is_writing_together {
            return;
        }
        self.indexes.index_if_due(&mut lend!(indexes, self));
        self.change_log.read_changes(&mut self.state);
        // The conflicts, the indexes and the change log have read at least as far.
        self.state.forget_changes(self.emitted);
        if self.group.is_due(&self.config.limits, now) {
            lend!(links, self, now).seal_open_batch(None);
        }
        if self.out.has_unaudited_incidents() {
            self.audit.record_incidents(&mut lend!(audit, self, now));
        }
        self.persist_if_due(now);
        self.schedule(now);
    }

    fn on_tick(&mut self, now: Now) {
        if let Some(since_ms) = self.membership.on_tick(&mut lend!(members, self, now)) {
            self.partitions.on_frozen(since_ms, &lend!(cuts, self, now));
        }
        self.apply_released_batches(now);
        self.continue_join(now);
        // Make these writes early, so that they do not depend on the results of the steps below.
        for own in self.housekeeping_due(now) {
            self.write_housekeeping(&own, now);
        }
        self.conflicts.advance_escalation_scan(now);
        self.sync.on_tick(&mut lend!(links, self, now));
        self.parked.pull_dependencies(&mut self.sync, &mut lend!(links, self, now));
        if now.mono_us >= self.heartbeat_due_us {
            self.heartbeat_due_us = now.mono_us + HEARTBEAT_MS * 1_000;
            self.on_heartbeat_due(now);
        }
        if now.mono_us >= self.collect_due_us || self.config.hooks.takes_rare_path() {
            self.collect_due_us = now.mono_us + self.config.limits.collect_ms * 1_000;
            let is_beyond_fence = self.fences.fence_barring_write(0, &self.state).is_some();
            self.membership.update_clocks(is_beyond_fence, &lend!(members, self, now));
            let room_bytes = self.writes.room_bytes(&self.state);
            self.collector.start(self.disk.durable(), room_bytes, &mut lend!(data, self, now));
        } else if self.collector.has_work(&self.state) {
            self.collector.step(&mut lend!(data, self, now));
        }
        // A check must know of the siblings that the steps above have brought, because it records them.
        self.emit_changes(now);
        // The checks and the reports of partitions read what the state knows about a half-joined catch-up.
        let is_whole = self.state.join_stage().is_none();
        if is_whole {
            self.detect_conflicts(now, Conflicts::detect_in_waiting);
        }
        self.indexes.index_backlog(&mut lend!(indexes, self));
        if is_whole {
            self.detect_conflicts(now, Conflicts::detect_across_if_due);
        }
        self.audit.on_tick(&mut lend!(audit, self, now));
        self.tick_consensus(now);
        if is_whole {
            self.partitions.on_tick(&lend!(cuts, self, now));
        }
        self.disk.retry_failed(&mut lend!(disk, self, now));
    }

    fn schedule(&mut self, now: Now) {
        let has_work = self.indexes.has_backlog(&self.config.hooks)
            || self.fences.has_released()
            || self.sync.has_work()
            || self.parked.has_backlog()
            || self.partitions.has_work()
            || self.collector.has_work(&self.state);
        let votes_us = if has_work { 0 } else { self.votes.due_us(&self.conflicts, self.membership()) };
        let conflicts_us = votes_us.min(self.conflicts.rule_check_due_us()).min(self.conflicts.waiting_due_us(now));
        let timers_us = self.heartbeat_due_us.min(self.collect_due_us).min(self.consensus.due_us());
        let writes_us = self.group.due_us(&self.config.limits).min(self.out.commit.due_us()).min(self.parked.due_us());
        let at_us = conflicts_us.min(timers_us).min(writes_us).max(now.mono_us + 1);
        if at_us != self.scheduled_us {
            self.scheduled_us = at_us;
            self.out.push(Output::Schedule { at_us });
        }
    }
}

/// Each start writes its replica into the member's document. A raised timestamp says nothing about the host's clock.
fn previous_start_ms(state: &State, node: NodeId) -> u64 {
    let cells = state.document(&member::name(node)).into_iter().flat_map(|document| document.cells_of("replica"));
    let stamps = cells.flat_map(|cell| cell.live_entries()).map(|entry| entry.at);
    stamps.filter(|at| !at.is_raised()).map(|at| at.ms()).max().unwrap_or(0)
}
