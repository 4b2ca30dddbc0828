//! Takes the snapshot for a checkpoint.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::engine::Replica;
use folkmoot_core::engine::checkpoint::{Mark, Snapshot};
use folkmoot_core::engine::consensus::{QuorumError, QuorumReply, Registers};

use super::CheckpointsError;
use crate::data::DataNode;
use crate::runtime::shared::block_in_place;

/// Reads the registers from a majority of the voters, waits up to `wait` for the writes of the members, and then
/// takes a snapshot of the changes since a mark. Without a valid mark, the snapshot is a full one. Without a
/// majority, it has no registers.
pub async fn capture(node: &DataNode, since: Option<&Mark>, wait: Duration) -> Result<Snapshot, CheckpointsError> {
    prepare(node, wait).await?.take(node, since)
}

/// What the other members have answered.
pub(super) struct Answers {
    pub registers: Option<Arc<Registers>>,
    pub missing: Vec<String>,
}

pub(super) async fn prepare(node: &DataNode, wait: Duration) -> Result<Answers, CheckpointsError> {
    // The order matters: if a register says that a task is done, the snapshot needs the writes of its worker.
    let registers = read_registers(node).await;
    // A single voter has a quorum even if its data is old.
    let registers = registers.filter(|_| node.inner.replica.read().membership().has_caught_up());
    let at = node.inner.with_replica(Replica::checkpoint_stamp)?;
    let missing = node.history().catch_up_with_members(at, wait).await;
    Ok(Answers { registers, missing })
}

impl Answers {
    pub fn take(self, node: &DataNode, since: Option<&Mark>) -> Result<Snapshot, CheckpointsError> {
        let take = || node.inner.with_replica(|replica, now| replica.checkpoint(since, self.registers, now));
        let mut snapshot = block_in_place(take)??;
        snapshot.header.missing = self.missing;
        Ok(snapshot)
    }
}

async fn read_registers(node: &DataNode) -> Option<Arc<Registers>> {
    // The voters do not answer if their set has just changed. The second attempt asks the new set.
    let outcome = match node.inner.ask(Replica::read_registers).await {
        Err(QuorumError::Unknown) => node.inner.ask(Replica::read_registers).await,
        outcome => outcome,
    };
    if let Ok(QuorumReply::Registers(registers)) = outcome { Some(registers) } else { None }
}
