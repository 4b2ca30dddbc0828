//! Removes what departed members have left behind: the instances of a member without an heir, and the worker and the
//! capacity of an ephemeral one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_core::document::Document;
use folkmoot_core::engine::Replica;
use folkmoot_fleet::services::{INSTANCES, instance};
use folkmoot_fleet::{Host, capacity, workers};

use crate::data::DataNode;
use crate::data::sweep::{STEP_EVERY, Step, delete, sweep_step};

/// The pause between two sweeps.
const AGAIN: Duration = Duration::from_secs(1);

type IsLeftOver = fn(&Replica, &str, &Document) -> bool;

/// The capacity comes before the worker, which tells whose it is.
const SWEEPS: [(&str, IsLeftOver); 3] = [
    (INSTANCES, |replica, _, document| instance::is_orphaned(replica, document)),
    (capacity::COLLECTION, |replica, name, _| name.split_once('/').is_some_and(|(_, id)| has_ended(replica, id))),
    (workers::COLLECTION, |replica, name, _| name.split_once('/').is_some_and(|(_, id)| has_ended(replica, id))),
];

/// Runs until the node stops.
pub(crate) async fn remove_leftovers(node: DataNode) {
    let departures = |replica: &Replica| replica.members().departure_count();
    let mut swept = 0;
    loop {
        let is_due = |replica: &Replica| departures(replica) > swept && replica.membership().leads();
        if !node.inner.until_members(is_due).await {
            return;
        }
        let before = node.look(departures);
        let may_decide =
            node.look(|replica| replica.membership().has_quorum() && replica.membership().is_up_to_date(node.now()));
        if may_decide && sweep(&node).await {
            swept = before;
        }
        if !node.inner.unless_stopping(tokio::time::sleep(AGAIN)).await {
            return;
        }
    }
}

/// Returns true if nothing was left over. Otherwise the next sweep checks that it is gone.
async fn sweep(node: &DataNode) -> bool {
    // The voters keep rights and reservations apart from the document. A later host with this name would get them.
    let capacities = capacity::Capacities::on(node.clone());
    for (worker, _) in node.documents(capacity::COLLECTION, None).collect::<Vec<_>>() {
        if node.look(|replica| has_ended(replica, &worker)) && capacities.clear(&worker).await.is_err() {
            return false;
        }
    }
    for (collection, is_left_over) in SWEEPS {
        let (mut after, is_clean) = (None::<String>, AtomicBool::new(true));
        loop {
            let select = |replica: &Replica, _| {
                let is_selected = |name: &str, document: &Document| is_left_over(replica, name, document);
                let step = Step::in_collection(replica, collection, after.as_deref(), is_selected);
                is_clean.fetch_and(step.selected.is_empty(), Ordering::Relaxed);
                step
            };
            // After an expiry mark, the next host with this name would bring the old fields back.
            after = sweep_step(node, select, delete);
            if after.is_none() {
                break;
            }
            tokio::time::sleep(STEP_EVERY).await;
        }
        if !is_clean.into_inner() {
            return false;
        }
    }
    true
}

/// True if the worker is the host of an ephemeral member that is gone.
fn has_ended(replica: &Replica, worker: &str) -> bool {
    let node = workers::node_of(replica, worker);
    node.is_some_and(|node| replica.members().is_ephemeral(&node) && !replica.members().is_present(&node))
}
