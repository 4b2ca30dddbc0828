//! Takes work back from workers whose lease has run out.

use std::time::{Duration, Instant};

use folkmoot_core::engine::Replica;
use folkmoot_fleet::{Host, tasks, vms};

use crate::data::DataNode;
use crate::fleet::tasks::Tasks;
use crate::fleet::vms::Vms;

/// Interval at which a voter checks for expired leases.
const EVERY: Duration = Duration::from_millis(500);
const LEASED: &[&str] = &[tasks::COLLECTION, vms::COLLECTION];

/// Takes tasks and VMs back from lost workers, so that other workers can get them. Runs until the node stops.
pub(crate) async fn tidy(node: DataNode) {
    let mut every = tokio::time::interval(EVERY);
    let mut quorum_since = Instant::now();
    while node.tick(&mut every).await {
        let is_idle = !node.look(is_voter) || !node.inner.has_documents(LEASED);
        if is_idle && !until_voter_with(&node, LEASED).await {
            return;
        }
        if is_idle || !node.inner.replica.read().membership().has_quorum() {
            quorum_since = Instant::now();
        }
        Tasks::of(&node).tidy().await;
        Vms::of(&node).0.tidy(quorum_since.elapsed()).await;
    }
}

/// Waits until this node is a voter, and one of the collections has a document. Returns false once the node stops.
pub(super) async fn until_voter_with(node: &DataNode, collections: &'static [&'static str]) -> bool {
    node.inner.until_members(is_voter).await && node.inner.until_documents(collections).await
}

fn is_voter(replica: &Replica) -> bool {
    replica.ballots().is_voter(&replica.id().node)
}
