//! Takes work back from workers whose lease has run out.

use std::time::{Duration, Instant};

use crate::data::DataNode;
use crate::fleet::tasks::Tasks;
use crate::fleet::vms::Vms;

/// Interval at which a voter checks for expired leases.
const EVERY: Duration = Duration::from_millis(500);

/// Takes tasks and VMs back from lost workers, so that other workers can get them. Runs until the node stops.
pub(crate) async fn tidy(node: DataNode) {
    let mut every = tokio::time::interval(EVERY);
    let mut quorum_since = Instant::now();
    while node.tick(&mut every).await {
        if !node.inner.replica.read().membership().has_quorum() {
            quorum_since = Instant::now();
        }
        Tasks::of(&node).tidy().await;
        Vms::of(&node).tidy(quorum_since.elapsed()).await;
    }
}
