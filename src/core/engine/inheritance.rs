//! Keeps restarts from adding shares to counters: a replica takes over the shares of its node's earlier replicas.
//!
//! An increment may replace another replica's share only if two things hold:
//!
//! - **The share is final, and this node has it.** At a clean stop, a replica stops counting and adds itself to the
//!   *estate* on its disk. After a crash, peers may have a later share than the disk, so that share stays.
//! - **Nobody else takes it over.** A disk can be copied or rolled back. So a replica first claims the estate: a quorum
//!   changes the field `heir` of the member's document, if it still has the value that the estate names.
//!
//! No write waits for the claim. Without a quorum, the estate passes on to the next start.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::consensus::lock::RequestId;
use super::consensus::{FieldsChange, FieldsOutcome, QuorumReply, QuorumRequestId, QuorumResult};
use super::disk::persist::{Tree, WriteBatch};
use super::members::member;
use super::write::WriteError;
use super::{Mutant, Now, Replica};
use crate::clock::{Dot, Slot};
use crate::crdt::{Value, counter};
use crate::document::codec::encode_serde;
use crate::document::{Address, CellRef, PlannedOp, removed_shares};

/// The key of the estate's row.
pub(super) const ESTATE: &[u8] = b"estate";
const HEIR: &str = "heir";
/// A smaller estate is not worth a decision.
const CLAIMED_MIN: usize = 3;
/// The row has at most 20 KB. The shares of older replicas stay as they are.
const REPLICAS_MAX: usize = 4_096;
/// The pause after a claim without an answer, in ms.
const RETRY_MS: u64 = 5_000;

/// The replicas that have counted and then stopped cleanly on this disk.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Estate {
    slots: BTreeSet<u32>,
    /// The last known value of [`HEIR`]. No value is set twice, so only one claim can name it successfully.
    heir: Option<Vec<u8>>,
    /// The last recovery of the voters at the time of that value. A later one may have lost a claim.
    recovery: u64,
}

#[derive(Debug, Default)]
pub(super) struct Inheritance {
    estate: Estate,
    claim: Claim,
    retry_ms: u64,
    has_counted: bool,
    has_stopped: bool,
    is_unsaved: bool,
}

#[derive(Debug, Default, PartialEq)]
enum Claim {
    #[default]
    Open,
    Asked(QuorumRequestId),
    /// After a refusal, the estate is empty.
    Answered,
}

impl Inheritance {
    pub fn new(estate: Estate) -> Self {
        Self { estate, ..Self::default() }
    }

    pub fn take_rows(&mut self, rows: &mut WriteBatch) {
        if std::mem::take(&mut self.is_unsaved) {
            rows.put(Tree::Quarantine, ESTATE, encode_serde(&self.estate));
        }
    }
}

impl Replica {
    /// Call this at a clean stop, before the last commit. From now on, writes to counters fail.
    pub fn stop_counting(&mut self, now: Now) {
        self.inheritance.has_stopped = true;
        if self.inheritance.has_counted || self.inheritance.claim == Claim::Answered {
            self.save_estate();
            self.settle(now);
        }
    }

    fn save_estate(&mut self) {
        let Inheritance { estate: Estate { slots, .. }, has_counted, is_unsaved, .. } = &mut self.inheritance;
        slots.retain(|slot| self.state.has_entries_of(Slot(*slot)));
        slots.extend(has_counted.then_some(self.slot.0));
        if slots.len() > REPLICAS_MAX {
            slots.pop_first();
        }
        *is_unsaved = true;
        self.persistence.touch();
    }

    pub(super) fn claim_estate_if_due(&mut self, now: Now) {
        let Inheritance { estate, claim: Claim::Open, retry_ms, has_stopped: false, .. } = &self.inheritance else {
            return;
        };
        if estate.slots.len() < CLAIMED_MIN || now.mono_ms() < *retry_ms || !self.has_caught_up() || !self.has_quorum()
        {
            return;
        }
        let incarnation = self.id.incarnation.0;
        let change = FieldsChange {
            tests: vec![(HEIR.into(), estate.heir.clone())],
            set: vec![(HEIR.into(), Some(Value::Str(hex::encode(incarnation)).encode()))],
            ..FieldsChange::read(RequestId(u128::from_le_bytes(incarnation)))
        };
        self.inheritance.retry_ms = now.mono_ms() + RETRY_MS;
        let name = format!("{}/{}", member::COLLECTION, self.id.node);
        self.inheritance.claim = Claim::Asked(self.ask_fields(&name, change, now));
    }

    /// Returns true if this is the answer to the claim.
    pub(super) fn on_estate_claimed(&mut self, id: QuorumRequestId, answer: &QuorumResult) -> bool {
        let Inheritance { estate, claim, has_stopped, .. } = &mut self.inheritance;
        if *claim != Claim::Asked(id) {
            return false;
        }
        *claim = Claim::Open;
        // A stopped replica is in the estate already. It must not get into a second one with another heir.
        if let (Ok(QuorumReply::Fields(verdict)), false) = (answer, *has_stopped) {
            let recovery = self.consensus.last_recovery();
            if verdict.outcome != FieldsOutcome::Done || estate.recovery != recovery {
                estate.slots.clear();
            }
            (estate.heir, estate.recovery) = (verdict.guard.fields.get(HEIR).map(<[u8]>::to_vec), recovery);
            *claim = Claim::Answered;
        }
        true
    }

    /// Adds the inherited shares of each written counter to this replica's share, which then replaces them.
    pub(super) fn take_over_shares(&mut self, planned: &mut [(&Address, PlannedOp)]) -> Result<(), WriteError> {
        if !planned.iter().any(|(_, op)| op.value.as_deref().is_some_and(Value::is_count)) {
            return Ok(());
        }
        if self.inheritance.has_stopped {
            return Err(WriteError::Stopping);
        }
        self.inheritance.has_counted = true;
        if self.config.hooks.planted(Mutant::CrashedShareInherited) {
            self.save_estate();
        }
        let Inheritance { estate, claim, .. } = &self.inheritance;
        if *claim != Claim::Answered && !self.config.hooks.planted(Mutant::EstateUnclaimed) {
            return Ok(());
        }
        let is_inherited = |dot: &Dot| estate.slots.contains(&dot.slot().0);
        let replaced = planned.iter().flat_map(|(_, op)| op.supersedes.iter().copied());
        let mut replaced = BTreeSet::from_iter(replaced.filter(is_inherited));
        // Only the last op on a cell may take them, because the plans of later ops would not know of it.
        for (address, op) in planned.iter_mut().rev() {
            let Some(share) = op.value.as_mut().filter(|value| Value::is_count(value)) else { continue };
            let Some(document) = self.state.document(address.as_str()) else { continue };
            // The copies of removed shares name their replicas. They would not count against the heir's share.
            let is_free = |cell: &CellRef<'_>| {
                cell.valued().any(|entry| is_inherited(&entry.dot)) && !removed_shares::exist_for(document, &op.key)
            };
            let Some(cell) = document.cell(&op.key).filter(is_free) else { continue };
            for entry in cell.valued().filter(|entry| is_inherited(&entry.dot) && replaced.insert(entry.dot)) {
                if let Some(sum) = entry.value.and_then(|inherited| counter::add_shares(share, inherited)) {
                    *share = sum;
                    op.supersedes.push(entry.dot);
                    self.tally.shares_inherited += 1;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::{Edit, Write};
    use crate::engine::Awaited;
    use crate::engine::test_cluster::TestCluster;

    const NAME: &str = "hits/all";

    fn count_and_stop(world: &mut TestCluster) {
        world.run(1_000);
        world.incr(3, NAME, 1);
        world.nodes[3].replica.stop_counting(world.now);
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
        assert!(matches!(world.nodes[3].replica.write(&late, Awaited::Here, world.now), Err(WriteError::Stopping)));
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
        assert_eq!(world.replica(3).tally().shares_inherited, CLAIMED_MIN as u64);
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
