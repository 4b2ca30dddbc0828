//! Takes the snapshot for a checkpoint.

use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::engine::checkpoint::{Baseline, Mark, Snapshot};
use folkmoot_core::engine::paxos::{QuorumError, QuorumReply, Registers};
use folkmoot_core::engine::{Deferred, Liveness, Replica};

use super::CheckpointsError;
use crate::data::DataNode;
use crate::runtime::names::names_of;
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
    /// A restore ranks files by this, and not by their registers.
    pub quorum: bool,
    pub missing: Vec<String>,
}

/// The state of which a checkpoint was taken, as far as a restore needs it.
///
/// A restore needs no lease, because it frees all locks. It needs no single token either: its tokens start above the
/// whole epoch of the voters, and rise with the time since the checkpoint. Decided fields change their documents.
#[derive(Debug, Default)]
pub(super) struct Saved {
    baseline: Baseline,
    voters: Option<u64>,
}

impl Saved {
    /// Moves to the present. Returns true if a restore would now give something else.
    pub fn advance(&mut self, node: &DataNode) -> Result<bool, CheckpointsError> {
        let has_changed = node.inner.with_replica(|replica, _| {
            let voters = replica.ballots().voters().map(|voters| voters.version);
            let has_news = replica.has_news(&mut self.baseline);
            std::mem::replace(&mut self.voters, voters) != voters || has_news
        });
        Ok(has_changed?)
    }
}

/// A single voter has a quorum even if its data is old.
pub(super) fn has_quorum(replica: &Replica) -> bool {
    replica.membership().has_quorum() && replica.membership().has_caught_up()
}

pub(super) async fn prepare(node: &DataNode, wait: Duration) -> Result<Answers, CheckpointsError> {
    // The order matters: if a register says that a task is done, the snapshot needs the writes of its worker.
    let registers = read_registers(node).await;
    // A single voter has a quorum even if its data is old.
    let registers = registers.filter(|_| node.inner.replica.read().membership().has_caught_up());
    let at = node.inner.with_replica(Replica::checkpoint_stamp)?;
    let missing = node.history().catch_up_with_members(at, wait).await;
    Ok(Answers { quorum: registers.is_some(), registers, missing })
}

impl Answers {
    /// The answers that this node has without asking anybody.
    pub fn known(replica: &Replica) -> Self {
        let lost = replica.members().present().filter(|id| replica.membership().liveness(id) != Liveness::Alive);
        Self { registers: None, quorum: has_quorum(replica), missing: names_of(replica, lost) }
    }

    pub fn take(self, node: &DataNode, since: Option<&Mark>) -> Result<Snapshot, CheckpointsError> {
        let take = || node.inner.with_replica(|replica, now| replica.checkpoint(since, self.registers, now));
        let mut snapshot = block_in_place(|| take().map(|taken| taken.map(Deferred::finish)))??;
        (snapshot.header.quorum, snapshot.header.missing) = (self.quorum, self.missing);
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
