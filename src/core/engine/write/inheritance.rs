//! Keeps counters from growing with each restart. A counter has one *share* (a partial count) for each replica that has
//! incremented it, and each start of a node is a new replica. So a replica takes over the shares of its node's earlier
//! replicas, by adding them to its own.
//!
//! An increment may replace another replica's share only if two things hold:
//!
//! - **The share is final, and this node has it.** At a clean stop, a replica stops counting and adds itself to a
//!   list of stopped replicas on its disk. After a crash, peers may have a later share than the disk, so that share
//!   stays.
//! - **Nobody else takes it over.** A disk can be copied or rolled back. So a replica first claims the list: a quorum
//!   changes the field `heir` of the member's document, if it still has the value that the list names.
//!
//! No write waits for the claim. Without a quorum, the list passes on to the next start.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::WriteError;
use crate::clock::{Dot, Slot};
use crate::crdt::{Value, counter};
use crate::document::codec::encode_serde;
use crate::document::{Address, PlannedOp};
use crate::engine::context::DataContext;
use crate::engine::members::MembershipView;
use crate::engine::paxos::lock::RequestId;
use crate::engine::paxos::{FieldsChange, FieldsOutcome, QuorumReply, QuorumRequestId, QuorumResult};
use crate::engine::rows::keys::STOPPED;
use crate::engine::rows::persist::{StoreTree, WriteBatch};
use crate::engine::{Mutant, Now};

const HEIR: &str = "heir";
/// A shorter list is not worth a decision.
const CLAIMED_MIN: usize = 3;
/// The row has at most 20 KB. The shares of older replicas stay as they are.
const REPLICAS_MAX: usize = 4_096;
/// The pause after a claim without an answer, in ms.
const RETRY_MS: u64 = 5_000;

/// The stored list of this node's earlier replicas that incremented counters and then stopped cleanly. Their counter
/// shares are final, so a later replica can take them over once it has claimed the list from a quorum.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(in crate::engine) struct StoppedReplicas {
    slots: BTreeSet<u32>,
    /// The last known value of [`HEIR`]. No value is set twice, so only one claim can name it successfully.
    heir: Option<Vec<u8>>,
    /// The last recovery of the voters at the time of that value. A later one may have lost a claim.
    recovery: u64,
}

/// Lets this replica take over the counter shares (partial counts) of its node's earlier replicas, so that a counter
/// does not gain a share with each restart.
#[derive(Debug, Default)]
pub(in crate::engine) struct ShareInheritance {
    stopped: StoppedReplicas,
    claim: InheritanceClaim,
    retry_ms: u64,
    has_counted: bool,
    has_stopped: bool,
    is_unsaved: bool,
}

/// The progress of this replica's request to a quorum for the sole right to take over the counter shares of its stopped
/// predecessors.
#[derive(Debug, Default, PartialEq)]
enum InheritanceClaim {
    #[default]
    Open,
    Asked(QuorumRequestId),
    /// The quorum has decided. If it refused the claim, the list of stopped replicas was cleared.
    Answered,
}

impl ShareInheritance {
    pub fn new(stopped: StoppedReplicas) -> Self {
        Self { stopped, ..Self::default() }
    }

    pub fn take_rows(&mut self, rows: &mut WriteBatch) {
        if std::mem::take(&mut self.is_unsaved) {
            rows.put(StoreTree::Quarantine, STOPPED, encode_serde(&self.stopped));
        }
    }

    /// Call this at a clean stop, before the last commit. From now on, writes to counters fail. Returns true if
    /// it has asked for a commit.
    pub fn stop_counting(&mut self, cx: &mut DataContext<'_>) -> bool {
        self.has_stopped = true;
        let has_changed = self.has_counted || self.claim == InheritanceClaim::Answered;
        if has_changed {
            self.save(cx);
        }
        has_changed
    }

    fn save(&mut self, cx: &mut DataContext<'_>) {
        let ShareInheritance { stopped: StoppedReplicas { slots, .. }, has_counted, is_unsaved, .. } = self;
        slots.retain(|slot| cx.state.has_entries_of(Slot(*slot)));
        if *has_counted {
            slots.insert(cx.own.slot.0);
        }
        if slots.len() > REPLICAS_MAX {
            slots.pop_first();
        }
        *is_unsaved = true;
        cx.out.commit.request();
    }

    /// The claim that is due. Ask a quorum for this change of the own member document, and call
    /// [`Self::on_claim_proposed`].
    pub fn claim_if_due(&mut self, membership: MembershipView<'_>, now: Now) -> Option<FieldsChange> {
        let is_open =
            self.claim == InheritanceClaim::Open && !self.has_stopped && self.stopped.slots.len() >= CLAIMED_MIN;
        if !is_open || now.mono_ms() < self.retry_ms || !membership.has_caught_up() || !membership.has_quorum() {
            return None;
        }
        self.retry_ms = now.mono_ms() + RETRY_MS;
        let incarnation = membership.own.id.incarnation.0;
        Some(FieldsChange {
            tests: vec![(HEIR.into(), self.stopped.heir.clone())],
            set: vec![(HEIR.into(), Some(Value::Str(hex::encode(incarnation)).encode()))],
            ..FieldsChange::read(RequestId(u128::from_le_bytes(incarnation)))
        })
    }

    pub fn on_claim_proposed(&mut self, id: QuorumRequestId) {
        self.claim = InheritanceClaim::Asked(id);
    }

    /// Returns true if this is the answer to the claim. `recovery`: see `Consensus::last_recovery`.
    pub fn on_answer(&mut self, id: QuorumRequestId, answer: &QuorumResult, recovery: u64) -> bool {
        let ShareInheritance { stopped, claim, has_stopped, .. } = self;
        if *claim != InheritanceClaim::Asked(id) {
            return false;
        }
        *claim = InheritanceClaim::Open;
        // A stopped replica is in the list already. It must not get into a second one with another heir.
        if let (Ok(QuorumReply::Fields(verdict)), false) = (answer, *has_stopped) {
            if verdict.outcome != FieldsOutcome::Done || stopped.recovery != recovery {
                stopped.slots.clear();
            }
            stopped.heir = verdict.register.fields.get(HEIR).map(<[u8]>::to_vec);
            stopped.recovery = recovery;
            *claim = InheritanceClaim::Answered;
        }
        true
    }

    /// Adds the inherited shares of each written counter to this replica's share, which then replaces them.
    pub fn take_over_shares(
        &mut self,
        planned: &mut [(&Address, PlannedOp)],
        cx: &mut DataContext<'_>,
    ) -> Result<(), WriteError> {
        let is_share = |op: &PlannedOp| op.value.as_deref().is_some_and(Value::is_count);
        if !planned.iter().any(|(_, op)| is_share(op)) {
            return Ok(());
        }
        if self.has_stopped {
            return Err(WriteError::Stopping);
        }
        self.has_counted = true;
        if cx.config.planted(Mutant::CrashedShareInherited) {
            self.save(cx);
        }
        let ShareInheritance { stopped, claim, .. } = &*self;
        if *claim != InheritanceClaim::Answered && !cx.config.planted(Mutant::SharesUnclaimed) {
            return Ok(());
        }
        let is_inherited = |dot: &Dot| stopped.slots.contains(&dot.slot().0);
        let replaced = planned.iter().flat_map(|(_, op)| op.supersedes.iter().copied());
        let mut replaced = BTreeSet::from_iter(replaced.filter(is_inherited));
        // Only the last op on a cell may take them, because the plans of later ops would not know of it.
        for (address, op) in planned.iter_mut().rev().filter(|(_, op)| is_share(op)) {
            let Some(document) = cx.state.document(address.as_str()) else { continue };
            let place = (document as _, cx.state.replica_table(), cx.own.id);
            cx.out.statistics.shares_inherited +=
                counter::merge_inherited_shares(op, place, is_inherited, &mut replaced);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{Edit, Write};
    use crate::engine::AwaitedDurability;
    use crate::engine::test_cluster::TestCluster;

    const NAME: &str = "hits/all";

    fn count_and_stop(world: &mut TestCluster) {
        world.run(1_000);
        world.incr(3, NAME, 1);
        world.nodes[3].replica.close_counters(world.now);
        world.run(500);
    }

    #[test]
    fn clean_restarts_add_no_shares() {
        let world = &mut TestCluster::new(4);
        for _ in 0..30 {
            world.restart(3, None);
            count_and_stop(world);
        }
        let cell = world.replica(0).state().document(NAME).unwrap().cells_of("n").next().unwrap();
        assert!(cell.entries().count() <= CLAIMED_MIN);
        assert_eq!(world.get(0, NAME)["n"], 30);
        let late = [(Address::parse(NAME).unwrap(), Write::Edits(vec![Edit::Incr { field: "n".into(), by: 1 }]))];
        assert!(matches!(
            world.nodes[3].replica.write(&late, AwaitedDurability::Here, world.now),
            Err(WriteError::Stopping)
        ));
    }

    #[test]
    fn only_one_copy_of_a_disk_takes_over_its_shares() {
        let world = &mut TestCluster::new(4);
        for _ in 0..CLAIMED_MIN {
            world.restart(3, None);
            count_and_stop(world);
        }
        let copy = world.disk(3);
        world.restart(3, None);
        world.settle();
        world.partition(&[3], &[0, 1, 2]);
        count_and_stop(world);
        assert_eq!(world.replica(3).statistics().shares_inherited, CLAIMED_MIN as u64);
        let original = world.disk(3);
        for disk in [copy, original] {
            world.restart(3, Some(disk));
            world.heal();
            world.settle();
            count_and_stop(world);
        }
        assert_eq!(world.get(0, NAME)["n"], CLAIMED_MIN + 3);
    }
}
