//! Removes automatic workers after a long silence. They get an expiry mark, so a concurrent heartbeat keeps the worker.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_core::engine::Replica;
use folkmoot_fleet::Host;
use folkmoot_fleet::workers::COLLECTION;
use folkmoot_fleet::workers::automatic::is_abandoned;

use crate::data::DataNode;
use crate::data::sweep::{STEP_EVERY, Step, sweep_step};
use crate::fleet::tasks::Tasks;

/// The pause between two sweeps.
const PAUSE: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(crate) async fn remove_silent_workers(node: DataNode) {
    let mut after: Option<String> = None;
    loop {
        tokio::select! {
            () = tokio::time::sleep(if after.is_some() { STEP_EVERY } else { PAUSE }) => {}
            () = node.stopping() => return,
        }
        // A node that is cut off may have missed a drain.
        let is_responsible = node.look(|replica| replica.membership().has_quorum() && replica.membership().leads());
        after = if is_responsible { step(&node, after.as_deref()) } else { None };
    }
}

fn step(node: &DataNode, after: Option<&str>) -> Option<String> {
    let busy: BTreeSet<String> =
        Tasks::of(node).with_index(|index| index.held_by().keys().map(|id| format!("{COLLECTION}/{id}")).collect());
    let select = |replica: &Replica, now| {
        Step::in_collection(replica, COLLECTION, after, |name, document| {
            !busy.contains(name) && is_abandoned(replica, name, document, node.now().mono_ms(), now)
        })
    };
    sweep_step(node, select, Replica::expire)
}
