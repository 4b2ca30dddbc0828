//! Stores a voter's durable state, and loads it at a start: the promises and accepted values of its registers, the set
//! of voters, and what it knows of freed registers and of the disks of other voters.
//!
//! One row holds a checksum over all others. If the checksum is wrong at a start, rows are missing or outdated. The
//! voter may have forgotten a promise, so it starts again as a new voter with another [`StoreId`].
//!
//! # Detecting a disk that was rolled back
//!
//! A voter also forgets its promises if its whole disk is rolled back, for example from a backup. Such a voter resigns,
//! and returns as a new voter once the others admit it.
//!
//! The proof is an earlier report from the same store. In this report, the node named its own ops as durable, but they
//! are missing on its disk now. Missing ops alone do not prove a rollback, even if other nodes have them. A node sends
//! its ops before they are on its own disk, so a power cut may lose the last ones. Promises, however, are only sent
//! once they are on the disk. If missing ops alone forced a resignation, a power cut on all nodes could leave the
//! cluster without a quorum forever.
//!
//! An idle voter writes no ops, but it still makes promises. So it also counts its commits with votes, and reports this
//! number. The peers keep whichever has risen last.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64;

use super::forwarding::ForwardedRequests;
use super::promises::PromiseCache;
use super::state::Action;
use super::sweep::RegisterSweep;
use super::transfer::RegisterTransfer;
use super::warnings::WarningWatch;
use super::{Consensus, ConsensusContext, ConsensusStatistics, freed};
use crate::clock::{NodeId, ReplicaId, ReplicaTable, Slot};
use crate::document::codec::{DecodeError, decode_serde, encode_serde};
use crate::engine::hooks::Mutant;
use crate::engine::incident::Incident;
use crate::engine::members::peer::Peer;
use crate::engine::paxos::acceptor::RegisterRecord;
use crate::engine::paxos::lock::LeaseTimers;
use crate::engine::paxos::request::DOCUMENT_REGISTER_PREFIX;
use crate::engine::paxos::{
    Acceptor, ConsensusMessage, DeferredAnswer, DurabilityEvidence, FreedClock, StoreId, Voter, Voters,
};
use crate::engine::rows::persist::{StoreTree, WriteBatch};
use crate::engine::timing::DurationHistogram;

/// The maximum number of old registers to remove in one step. With this limit, a step takes a few milliseconds.
const REMOVED_AT_ONCE: usize = 2_048;
/// The maximum number of answers that wait for the disk. Further ones are dropped, and the proposer asks again.
const WAITING_MAX: usize = 65_536;

const STORE: &[u8] = b"store";
pub(in crate::engine) const VOTERS: &[u8] = b"voters";
const FREED: &[u8] = b"freed/";
const EVIDENCE: &[u8] = b"heard/";
const REGISTER: u8 = b'/';

/// Marks a [`DurabilityEvidence::seq`] as a number of commits with votes. No op has such a seq.
const VOTES: u64 = 1 << 63;

/// The write buffer for a voter's durable Paxos state, such as its promises and accepted values. It holds the changed
/// rows until the next commit, the id of their store, and a checksum over all rows that reveals lost ones at a start.
#[derive(Debug)]
pub(super) struct ConsensusStorage {
    pub id: StoreId,
    /// The id of the disk. A copy of the rows on another disk is another store.
    disk: u64,
    /// The sum of the hashes of all rows except the row [`STORE`], which stores this sum.
    sum: u64,
    /// Rows to write; `None` removes one. Every write also updates [`STORE`].
    dirty: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    pub votes: VoteCount,
}

/// Counts the commits in which this voter changed a register. The number never falls, so a disk with a lower number
/// than the voter once reported must have been rolled back. It is stored as the [`DurabilityEvidence`] about this node
/// itself.
#[derive(Debug, Default)]
pub(super) struct VoteCount {
    pub at_start: u64,
    pub durable: u64,
    /// True if the next commit has a vote.
    is_due: bool,
}

impl ConsensusStorage {
    fn put<T: Serialize>(&mut self, key: Vec<u8>, before: Option<&T>, now: &T) {
        let row = encode_serde(now);
        let before = before.map_or(0, |before| hash(&key, &encode_serde(before)));
        self.sum = self.sum.wrapping_sub(before).wrapping_add(hash(&key, &row));
        self.dirty.insert(key, Some(row));
    }

    fn put_freed(&mut self, before: &FreedClock, now: &FreedClock) {
        for page in freed::changed_pages(now, before) {
            let key = freed_key(page);
            freed::page_row(before, page).iter().for_each(|row| self.remove(key.clone(), row));
            freed::page_row(now, page).iter().for_each(|row| self.put(key.clone(), None, row));
        }
    }

    fn remove<T: Serialize>(&mut self, key: Vec<u8>, before: &T) {
        self.sum = self.sum.wrapping_sub(hash(&key, &encode_serde(before)));
        self.dirty.insert(key, None);
    }

    fn store_row(&self) -> Vec<u8> {
        encode_serde(&(self.id, self.disk, self.sum))
    }

    fn take_rows(&mut self, rows: &mut WriteBatch) {
        if !self.dirty.is_empty() {
            self.dirty.insert(STORE.to_vec(), Some(self.store_row()));
        }
        for (key, row) in std::mem::take(&mut self.dirty) {
            match row {
                Some(row) => rows.put(StoreTree::Ballots, key, row),
                None => rows.remove(StoreTree::Ballots, key),
            }
        }
    }
}

impl Consensus {
    /// Loads the state from its rows. `disk` is the id of the disk that holds the rows. `durable` gives, for each
    /// replica, the number of ops on this disk.
    pub(in crate::engine) fn load(
        rows: BTreeMap<Vec<u8>, Vec<u8>>,
        disk: u64,
        id: ReplicaId,
        durable: impl Iterator<Item = (ReplicaId, u64)>,
    ) -> Self {
        let durable = Vec::from_iter(durable);
        let slots = durable.len();
        let own = durable.into_iter().filter(|(replica, _)| replica.node == id.node);
        let mut consensus = Self {
            id,
            storage: ConsensusStorage {
                id: StoreId(id.incarnation.0),
                disk,
                sum: 0,
                dirty: BTreeMap::new(),
                votes: VoteCount::default(),
            },
            acceptor: Acceptor::default(),
            voters: None,
            round: 0,
            last_request_id: 0,
            running: BTreeMap::new(),
            forwarded: ForwardedRequests::default(),
            promises: PromiseCache::default(),
            lease_timers: LeaseTimers::default(),
            warnings: WarningWatch::default(),
            transfer: RegisterTransfer::default(),
            down_voters: BTreeMap::new(),
            down_checked_ms: 0,
            sweep: RegisterSweep::default(),
            freed: FreedClock::default(),
            freed_revision: 0,
            peeks: BTreeMap::new(),
            surveys: BTreeMap::new(),
            version_on_disk: 0,
            version_reported: 0,
            publish_checks: BTreeMap::new(),
            evidence: BTreeMap::new(),
            past: own.map(|(replica, seq)| (replica.incarnation, seq)).collect(),
            statistics: ConsensusStatistics::default(),
            latency: DurationHistogram::default(),
            held: BTreeSet::new(),
            waiting: Vec::new(),
            held_back: BTreeMap::new(),
            actions: Vec::new(),
        };
        if !consensus.read_back(&rows, slots).unwrap_or(false) {
            consensus.storage.dirty = rows.into_keys().map(|key| (key, None)).collect();
            consensus.start_new_store();
        }
        let votes = consensus.written_votes();
        consensus.storage.votes.at_start = votes;
        consensus.storage.votes.durable = votes;
        consensus
    }

    /// True if the rows are complete and still on the disk that they were written to.
    fn read_back(&mut self, rows: &BTreeMap<Vec<u8>, Vec<u8>>, slots: usize) -> Result<bool, DecodeError> {
        let Some(row) = rows.get(STORE) else { return Ok(false) };
        let (store, disk, sum): (StoreId, u64, u64) = decode_serde(row)?;
        for (key, row) in rows.iter().filter(|(key, _)| *key != STORE) {
            self.storage.sum = self.storage.sum.wrapping_add(hash(key, row));
            match key.split_first() {
                Some((&REGISTER, name)) => {
                    let name = std::str::from_utf8(name).map_err(|_| DecodeError::Utf8)?;
                    let held: RegisterRecord = decode_serde(row)?;
                    self.round = self.round.max(held.promised.round);
                    self.acceptor.restore(name, held);
                }
                _ if key.starts_with(FREED) => {
                    freed::load_row(&mut self.freed, decode_serde(row)?, slots).ok_or(DecodeError::Bounds("a slot"))?;
                    self.freed_revision = 1;
                }
                _ if key == VOTERS => {
                    let voters: Voters = decode_serde(row)?;
                    self.acceptor.learn_version(voters.version);
                    self.voters = Some(voters);
                }
                _ => {
                    let node = key.strip_prefix(EVIDENCE).and_then(|node| node.try_into().ok());
                    let node = NodeId(node.ok_or(DecodeError::Bounds("a row of ballots"))?);
                    self.evidence.insert(node, decode_serde(row)?);
                }
            }
        }
        self.storage.id = store;
        self.version_on_disk = if self.has_old_registers() { 0 } else { self.acceptor.version() };
        Ok(disk == self.storage.disk && sum == self.storage.sum)
    }

    /// Starts a new store without promises. It keeps the voters, their last reports and the freed clock.
    pub(super) fn start_new_store(&mut self) {
        let registers = self.acceptor.registers().map(|(name, _)| (register_key(name), None));
        self.storage.dirty.extend(registers);
        self.storage.dirty.insert(STORE.to_vec(), None);
        self.storage.id = StoreId(self.id.incarnation.0);
        self.storage.sum = 0;
        self.version_on_disk = 0;
        self.version_reported = 0;
        self.acceptor = Acceptor::default();
        self.held.clear();
        self.waiting.clear();
        self.promises.clear();
        self.storage.put_freed(&FreedClock::default(), &self.freed);
        let evidence = std::mem::take(&mut self.evidence);
        if let Some(voters) = self.voters.take() {
            self.store_voters(voters);
        }
        evidence.into_iter().for_each(|(node, evidence)| self.store_evidence(node, evidence));
    }

    /// Stores a register that this voter changed. `before` is its old value.
    pub(super) fn store_register(&mut self, register: &str, before: Option<&RegisterRecord>) {
        let Some(held) = self.acceptor.get(register) else { return };
        self.storage.put(register_key(register), before, held);
        self.storage.votes.is_due = true;
    }

    /// Removes a register of this voter.
    pub(super) fn remove_register(&mut self, register: &str) {
        if let Some(held) = self.acceptor.remove(register) {
            self.storage.remove(register_key(register), &held);
        }
        if let Some(name) = register.strip_prefix(DOCUMENT_REGISTER_PREFIX) {
            self.held.remove(name);
            self.lease_timers.forget(name);
            self.warnings.forget(name);
        }
    }

    /// Stores the freed clock. It goes to the disk with the next write.
    pub(super) fn store_freed(&mut self, freed: FreedClock) {
        self.storage.put_freed(&self.freed, &freed);
        self.freed = freed;
        self.freed_revision += 1;
    }

    /// Stores these voters as the current ones.
    pub(super) fn store_voters(&mut self, voters: Voters) {
        self.acceptor.learn_version(voters.version);
        self.evidence.retain(|node, evidence| {
            let stays = *node == self.id.node || voters.contains(&Voter { node: *node, store: evidence.store });
            if !stays {
                self.storage.remove(evidence_key(node), evidence);
            }
            stays
        });
        self.storage.put(VOTERS.to_vec(), self.voters.as_ref(), &voters);
        self.voters = Some(voters);
        self.record_version_when_durable();
    }

    /// Updates `version_on_disk` once all pending rows are on the disk.
    fn record_version_when_durable(&mut self) {
        if let Some(voters) = self.voters.clone().filter(|_| !self.has_old_registers()) {
            // This node sends the message to itself.
            self.answer_when_durable(self.id.node, ConsensusMessage::Voters(voters));
        }
    }

    /// True if this node was a voter and still has registers. The current voters can free registers without asking a
    /// former voter. So this node must remove its old registers before it becomes a voter again.
    pub(super) fn has_old_registers(&self) -> bool {
        !self.acceptor.is_empty() && self.voters.as_ref().is_none_or(|voters| !voters.contains(&self.own_voter()))
    }

    /// Removes some of the old registers. Removing all of them at once could take seconds.
    pub(super) fn remove_old_registers(&mut self) {
        let registers: Vec<Arc<str>> = self.acceptor.registers_after(None).take(REMOVED_AT_ONCE).cloned().collect();
        registers.iter().for_each(|register| self.remove_register(register));
        self.record_version_when_durable();
        self.actions.push(Action::Persist);
    }

    /// Stores the last report of a voter. It goes to the disk with the next write.
    pub(super) fn store_evidence(&mut self, node: NodeId, evidence: DurabilityEvidence) {
        let before = self.evidence.insert(node, evidence);
        if before != Some(evidence) {
            self.storage.put(evidence_key(&node), before.as_ref(), &evidence);
        }
    }

    /// Sends an answer once all pending rows are on the disk.
    pub(super) fn answer_when_durable(&mut self, to: NodeId, message: ConsensusMessage) {
        if self.waiting.len() < WAITING_MAX {
            self.waiting.push((to, message));
        }
    }

    /// Adds the changed rows to a batch. Returns the answers that wait for these rows. Pass the answers to
    /// [`Consensus::handle_persisted`] when the batch is on the disk.
    pub(in crate::engine) fn take_rows(&mut self, rows: &mut WriteBatch) -> Vec<DeferredAnswer> {
        if std::mem::take(&mut self.storage.votes.is_due) {
            let store = self.store();
            let incarnation = self.id.incarnation;
            let seq = self.written_votes() + 1;
            self.store_evidence(self.id.node, DurabilityEvidence { store, incarnation, seq });
        }
        self.storage.take_rows(rows);
        std::mem::take(&mut self.waiting)
    }

    /// Adds all rows of this voter, for a rewrite of the store.
    pub(in crate::engine) fn add_all_rows(&self, rows: &mut WriteBatch) {
        let mut put = |key: Vec<u8>, row: Vec<u8>| rows.put(StoreTree::Ballots, key, row);
        put(STORE.to_vec(), self.storage.store_row());
        self.voters.iter().for_each(|voters| put(VOTERS.to_vec(), encode_serde(voters)));
        self.evidence.iter().for_each(|(node, evidence)| put(evidence_key(node), encode_serde(evidence)));
        self.acceptor.registers().for_each(|(name, held)| put(register_key(name), encode_serde(held)));
        for page in freed::changed_pages(&self.freed, &FreedClock::default()) {
            freed::page_row(&self.freed, page).iter().for_each(|row| put(freed_key(page), encode_serde(row)));
        }
    }

    /// The number of commits with votes, including those that are not durable yet.
    pub(in crate::engine) fn written_votes(&self) -> u64 {
        self.evidence.get(&self.id.node).map_or(0, |own| own.seq)
    }

    /// Call this when the commit with this result of [`Consensus::written_votes`] is durable.
    pub(in crate::engine) fn on_votes_stored(&mut self, votes: u64) {
        self.storage.votes.durable = self.storage.votes.durable.max(votes);
    }

    /// True if answers of this voter wait for the next commit.
    pub(in crate::engine) fn has_waiting_answers(&self) -> bool {
        !self.waiting.is_empty()
    }
}

// Detecting a disk that was rolled back.
impl Consensus {
    /// The state of the disk at this start, in the terms of the evidence.
    fn durable_at_start(&self, evidence: &DurabilityEvidence) -> u64 {
        match evidence.seq & VOTES {
            0 => self.past.get(&evidence.incarnation).copied().unwrap_or_default(),
            _ => VOTES | self.storage.votes.at_start,
        }
    }

    /// True if this node's disk lacks ops that the evidence reports as durable. A store created at this start cannot
    /// have lost anything.
    fn was_rolled_back(&self, evidence: &DurabilityEvidence) -> bool {
        let incarnation = self.id.incarnation;
        let is_of_this_store = evidence.store == self.store() && evidence.store != StoreId(incarnation.0);
        is_of_this_store && evidence.incarnation != incarnation && self.durable_at_start(evidence) < evidence.seq
    }

    /// Resigns as a voter if this node's disk lacks ops that this node once reported as durable. Call this when a peer
    /// sends such a report back, and when the voters become known. Only evidence from voters counts, because the
    /// consensus must trust them anyway.
    pub(in crate::engine) fn check_rollback(&mut self, cx: &ConsensusContext<'_>) {
        let Some(voters) = &self.voters else { return };
        let by_voters = cx.peers.iter().filter(|(peer, _)| voters.with_node(peer).next().is_some());
        let mut evidence = by_voters.filter_map(|(peer, record)| Some((*peer, record.evidence_of_us?)));
        let proof = evidence.find(|(_, evidence)| self.was_rolled_back(evidence));
        if let Some((peer, evidence)) = proof.filter(|_| !cx.planted(Mutant::SetBackUnheeded)) {
            let replica = ReplicaId { node: self.id.node, incarnation: evidence.incarnation };
            let [ours, told] = [self.durable_at_start(&evidence), evidence.seq].map(|seq| seq & !VOTES);
            let incident = Incident::SetBack { replica: (&replica).into(), ours, told, peer: peer.into() };
            self.start_new_store();
            self.actions.push(Action::Resigned(incident));
        }
    }

    /// Records a peer's report of its durable ops.
    pub(in crate::engine) fn record_evidence(
        &mut self,
        peer: NodeId,
        record: &mut Peer,
        report: &[(Slot, u64)],
        table: &ReplicaTable,
    ) {
        let own = report.iter().find(|(slot, _)| Some(*table.id(*slot)) == record.replica);
        let new = own.map(|(_, seq)| *seq).filter(|seq| *seq > record.reported_own.0);
        record.reported_own.0 = new.unwrap_or(record.reported_own.0);
        self.update_evidence(peer, record, new);
    }

    /// Records the number of a peer's commits with votes. Call this after the report of the same heartbeat.
    pub(in crate::engine) fn record_vote_count(&mut self, peer: NodeId, record: &mut Peer, votes: u64) {
        if votes > record.reported_own.1 {
            record.reported_own.1 = votes;
            self.update_evidence(peer, record, Some(VOTES | votes));
        }
    }

    fn update_evidence(&mut self, peer: NodeId, record: &mut Peer, seq: Option<u64>) {
        let (Some(replica), Some(store)) = (record.replica, record.store) else { return };
        if let Some(seq) = seq {
            record.evidence = Some(DurabilityEvidence { store, incarnation: replica.incarnation, seq });
        }
        // Reports of voters are also kept on the disk.
        if let Some(evidence) = record.evidence
            && self.voters().is_some_and(|voters| voters.contains(&Voter { node: peer, store: evidence.store }))
        {
            self.store_evidence(peer, evidence);
        }
    }
}

fn freed_key(page: u32) -> Vec<u8> {
    [FREED, &page.to_be_bytes()].concat()
}

fn evidence_key(node: &NodeId) -> Vec<u8> {
    [EVIDENCE, &node.0].concat()
}

fn register_key(register: &str) -> Vec<u8> {
    [&[REGISTER], register.as_bytes()].concat()
}

fn hash(key: &[u8], row: &[u8]) -> u64 {
    xxh3_64(&[&(key.len() as u64).to_le_bytes(), key, row].concat())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::Incarnation;
    use crate::engine::paxos::samples::voter;

    const NODE: NodeId = NodeId([1; 32]);

    fn evidence(store: u8, incarnation: u8, seq: u64) -> DurabilityEvidence {
        DurabilityEvidence { store: StoreId([store; 16]), incarnation: Incarnation([incarnation; 16]), seq }
    }

    fn start(rows: &BTreeMap<Vec<u8>, Vec<u8>>, incarnation: u8, past: &[(u8, u64)]) -> Consensus {
        let replica = |incarnation: u8| ReplicaId { node: NODE, incarnation: Incarnation([incarnation; 16]) };
        Consensus::load(
            rows.clone(),
            7,
            replica(incarnation),
            past.iter().map(|(incarnation, seq)| (replica(*incarnation), *seq)),
        )
    }

    fn write(consensus: &mut Consensus, disk: &mut BTreeMap<Vec<u8>, Vec<u8>>) {
        let mut batch = WriteBatch::default();
        consensus.take_rows(&mut batch);
        for row in batch.writes {
            match row.value {
                Some(value) => drop(disk.insert(row.key, value)),
                None => drop(disk.remove(&row.key)),
            }
        }
    }

    #[test]
    fn a_disk_that_lacks_reported_ops_counts_as_rolled_back() {
        let mut disk = BTreeMap::new();
        let mut first = start(&disk, 1, &[]);
        assert!(!first.was_rolled_back(&evidence(1, 9, 5)), "a new store cannot have lost ops");
        first.become_first_voter();
        write(&mut first, &mut disk);
        let later = start(&disk, 3, &[(1, 10), (2, 4)]);
        assert_eq!(later.store(), StoreId([1; 16]));
        assert!(later.was_rolled_back(&evidence(1, 2, 5)), "an op of the last start is missing");
        assert!(later.was_rolled_back(&evidence(1, 8, 1)), "a whole start is missing");
        assert!(!later.was_rolled_back(&evidence(1, 2, 4)), "the disk has all reported ops");
        assert!(!later.was_rolled_back(&evidence(1, 3, 99)), "ops of the current start do not count");
        assert!(!later.was_rolled_back(&evidence(2, 2, 5)), "the report is about another store");
    }

    #[test]
    fn a_restart_keeps_the_store_id_after_voters_and_reports_change() {
        let mut disk = BTreeMap::new();
        let mut consensus = start(&disk, 1, &[]);
        let voters =
            |version: u64, of: &[u8]| Voters { version, set: of.iter().map(|n| voter(*n)).collect(), next: None };
        let known = [voters(1, &[1, 2, 3]), voters(2, &[1, 3]), voters(3, &[1, 2, 3])];
        for (round, voters) in known.into_iter().enumerate() {
            consensus.store_voters(voters);
            write(&mut consensus, &mut disk);
            assert_eq!(start(&disk, 9, &[]).store(), StoreId([1; 16]), "round {round}");
            for n in [2, 3] {
                consensus.store_evidence(NodeId([n; 32]), evidence(n, n, round as u64));
            }
            write(&mut consensus, &mut disk);
            let again = start(&disk, 9, &[]);
            assert_eq!(again.store(), StoreId([1; 16]), "round {round}, with reports");
            assert_eq!(again.evidence[&NodeId([3; 32])], evidence(3, 3, round as u64));
        }
        let mut resigned = start(&disk, 5, &[]);
        resigned.start_new_store();
        write(&mut resigned, &mut disk);
        let anew = start(&disk, 9, &[]);
        assert_eq!((anew.store(), anew.evidence[&NodeId([3; 32])]), (StoreId([5; 16]), evidence(3, 3, 2)));
    }
}
