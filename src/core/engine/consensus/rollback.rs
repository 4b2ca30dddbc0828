//! Detects a voter whose disk was rolled back, for example from a backup. Such a voter forgot its promises. It resigns,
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

use super::state::Action;
use super::{Consensus, ConsensusContext};
use crate::clock::{NodeId, ReplicaId, ReplicaTable, Slot};
use crate::engine::hooks::Mutant;
use crate::engine::incident::Incident;
use crate::engine::members::peer::Peer;
use crate::engine::paxos::{DurabilityEvidence, StoreId, Voter};

/// Marks a [`DurabilityEvidence::seq`] as a number of commits with votes. No op has such a seq.
const VOTES: u64 = 1 << 63;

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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::clock::Incarnation;
    use crate::engine::paxos::Voters;
    use crate::engine::paxos::samples::voter;
    use crate::engine::rows::persist::WriteBatch;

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
