//! Waits until an applied write is as durable as its writer asked: on the local disk, or on the disks of several nodes.

use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_contract::base::error::{Error, ErrorKind};
use folkmoot_core::clock::Clock;
use folkmoot_core::engine::{AwaitedDurability, Replica};

use super::WriteError;
use crate::data::DataNode;
use crate::runtime::handle::StorageTrouble;

/// The maximum time to wait for the disks of other nodes.
const REPLICAS_WAIT: Duration = Duration::from_secs(10);
/// If the peers of this node are not enough, it asks the voters about the other members at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum time to wait for the local disk. After that, the write reports that its outcome is unknown.
const DISK_WAIT: Duration = Duration::from_secs(30);

impl DataNode {
    /// Refuses a durability that the cluster is too small for. The write would be applied, and then fail after a long
    /// wait. A node that has not caught up does not know the size of its cluster, and refuses nothing.
    pub(crate) fn check_replicas(&self, durability: Durability) -> Result<(), Error> {
        let Durability::Replicas(wanted @ 2..) = durability else { return Ok(()) };
        let replica = self.inner.replica.read();
        let copies = replica.membership().copies_max();
        if !replica.membership().has_caught_up() || copies >= usize::from(wanted) {
            return Ok(());
        }
        let members = 1 + replica.members().present().filter(|member| *member != self.inner.id.node).count();
        let reason = if replica.members().present().any(|member| !replica.membership().counts_as_copy(&member)) {
            ", as members without a disk do not count, and all ephemeral members count as one"
        } else if members > copies {
            ", as all ephemeral members count as one"
        } else {
            ""
        };
        let message = format!(
            "`replicas:{wanted}` needs {wanted} members, but the cluster has {copies}{reason}; nothing was written. \
             Choose a lower number"
        );
        Err(Error::new(ErrorKind::Invalid, message))
    }
}

pub(super) fn awaited(durability: Durability) -> AwaitedDurability {
    match durability {
        Durability::Memory => AwaitedDurability::No,
        // Even a single copy must be on another member if this node has no disk.
        Durability::Replicas(_) => AwaitedDurability::Members,
        Durability::Local | Durability::Quorum => AwaitedDurability::Here,
    }
}

/// Waits until all ops that `clock` covers have reached `durability`.
pub(crate) async fn wait_clock_durable(
    node: &DataNode,
    clock: &Clock,
    durability: Durability,
) -> Result<(), WriteError> {
    note_relied_on(node, clock);
    let here = || node.inner.replica.read().disk().durable().covers_all(clock);
    if durability != Durability::Memory && !here() {
        node.inner.with_replica(Replica::commit_now)?;
    }
    wait_for_durability(node, durability, await_storage(node, node.inner.wait_durable(here, DISK_WAIT)), |_| {
        clock.clone()
    })
    .await
}

/// A write that makes no op is delivered only when the ops that it has found are, whoever made them.
fn note_relied_on(node: &DataNode, clock: &Clock) {
    let replica = node.inner.replica.read();
    let (own_seq, relied_on) = &mut *node.inner.relied_on.lock();
    *own_seq = replica.own_seq();
    relied_on.join(clock);
}

/// Waits until the local disk has this replica's ops up to `seq`.
pub(crate) async fn wait_seq_on_disk(node: &DataNode, seq: u64) -> Result<(), WriteError> {
    await_storage(node, node.inner.wait_for_commit(seq, DISK_WAIT)).await
}

async fn await_storage(
    node: &DataNode,
    wait: impl Future<Output = Result<(), StorageTrouble>>,
) -> Result<(), WriteError> {
    let stored = wait.await;
    // A write that the last flush has saved succeeds, even if its writer sees that only after the shutdown.
    if stored.is_ok() {
        node.inner.supervisor.check_no_bug()?
    } else {
        node.inner.supervisor.check_intact()?
    }
    stored.map_err(WriteError::NotDurable)
}

/// Waits for `durability`. `here` waits for the local disk. `ops` returns a clock that covers the write.
pub(super) async fn wait_for_durability(
    node: &DataNode,
    durability: Durability,
    here: impl Future<Output = Result<(), WriteError>>,
    ops: impl FnOnce(&Replica) -> Clock,
) -> Result<(), WriteError> {
    let wanted = match durability {
        Durability::Memory | Durability::Quorum => return Ok(()),
        Durability::Local => return here.await,
        Durability::Replicas(wanted) => wanted,
    };
    let clock = ops(&node.inner.replica.read());
    let reached = || node.inner.replica.read().membership().copies_of_clock(&clock);
    for _ in 0..REPLICAS_WAIT.as_millis() / POLL_INTERVAL.as_millis() {
        if node.inner.wait_until(POLL_INTERVAL, || reached() >= usize::from(wanted)).await {
            return Ok(());
        }
        node.inner.with_replica(|replica, now| replica.request_copy_count(&clock, now))?;
    }
    node.inner.supervisor.check_intact()?;
    Err(WriteError::NotReplicated { wanted, reached: reached().try_into().unwrap_or(u16::MAX) })
}
