//! Restores a lost cluster from a checkpoint. The hosts and reservations of the old cluster no longer count, so running
//! VMs become stopped, unfinished tasks become pending, and all capacity is free. An import follows the same rules.

use std::sync::Arc;

use folkmoot_core::engine::checkpoint::Checkpoint;
use folkmoot_core::engine::keys::NodeKeys;
use folkmoot_core::engine::write::WriteError;
use folkmoot_core::engine::{Config, Now, Replica, RestoringReplica};
use serde_json::{Map, Value as Json, json};

use super::capacity::{self, ESCROW, Escrow, FREED, PLACED};
use super::{tasks, vms};

/// Starts the first replica of the new cluster `config.found`. All locks are free, all VMs that had a host are stopped,
/// all unfinished tasks are pending, and no capacity is reserved.
///
/// The first fencing token depends on the second of `now`. Carry out the replica's outputs only after that second has
/// ended. Otherwise another restore could begin with the same token.
pub fn restore(
    checkpoint: Checkpoint,
    config: Config,
    keys: Arc<dyn NodeKeys>,
    now: Now,
) -> Result<Replica, WriteError> {
    let mut restoring = RestoringReplica::new(checkpoint, config, keys, now)?;
    restoring.adjust(vms::COLLECTION, vms::from_backup);
    // Unlike an import, a checkpoint keeps the time of each write. So the delay of a task needs no correction.
    restoring.adjust(tasks::COLLECTION, |fields| tasks::restored(fields, 0));
    restoring.adjust(capacity::COLLECTION, only_limits);
    Ok(restoring.finish())
}

fn only_limits(mut fields: Map<String, Json>) -> Map<String, Json> {
    if let Ok(Escrow { limits, .. }) = Escrow::of(fields.get(ESCROW)) {
        fields.insert(ESCROW.to_owned(), json!(Escrow { limits, ..Escrow::default() }));
        fields.remove(PLACED);
        fields.remove(FREED);
    }
    fields
}
