//! The Rust API for the capacity of workers. [`folkmoot_fleet::capacity`] explains how the limits are
//! enforced.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_core::document::Address;
use folkmoot_fleet::capacity;
use folkmoot_fleet::capacity::{Amounts, COLLECTION, Capacity, Escrow};
pub use folkmoot_fleet::capacity::{EscrowError, Reclaimed, Released};
use serde_json::Map;

use super::workflows::workflows_on_node;
use crate::Broken;
use crate::cluster::decide::DecideError;
use crate::runtime::handle::Node;
use crate::runtime::measurements::{Metric, gauge, labelled};

/// The maximum number of workers that the metric `folkmoot_capacity_void` covers. More workers would slow down a
/// scrape.
const COUNTED_MAX: usize = 256;
/// Interval of the periodic work on capacities. A release by another node takes effect within this time.
const EVERY: Duration = Duration::from_millis(500);
/// The maximum number of workers to handle in one interval. The next interval continues with the next workers. So a
/// thousand workers take less than ten seconds.
const WORKERS_AT_ONCE: usize = 64;

workflows_on_node! {
    /// The capacity of the cluster's workers.
    Capacities: capacity::Capacities<Node>
}

impl Node {
    /// Reserves the capacity of workers.
    pub fn capacity(&self) -> Capacities {
        Capacities(capacity::Capacities::on(self.clone()))
    }
}

impl Capacities {
    /// The capacities that this node knows, sorted by worker. `after` is the last worker of the previous page.
    /// Capacities that this version cannot read are left out.
    pub fn list(&self, after: Option<&str>, limit: usize) -> Result<(Vec<Capacity>, Option<String>), Broken> {
        let (items, next) = self.host.list(COLLECTION, "", after, limit)?;
        let items = items.iter();
        let read = items.map(|(worker, shown)| Capacity::of(worker, &shown.view.fields, !shown.stale.is_empty()));
        Ok((read.filter_map(Result::ok).collect(), next))
    }

    /// Asks a quorum to set the limits of a worker. The limits must not be lower than the amounts that are already
    /// allotted.
    pub async fn set_limits(&self, worker: &str, limits: &Amounts) -> Result<Escrow, EscrowError> {
        limits.check()?;
        if self.read(worker).is_err() {
            // Check for a quorum first. Without a quorum, the new document would be left without limits.
            self.host.inner.replica.read().check_quorum().map_err(DecideError::from)?;
            self.host.create(Address::new(COLLECTION, worker)?, Map::new()).await?;
        }
        self.limit(worker, limits).await
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let unspent = self.host.inner.apps.accounts.unspent();
        let rights = unspent.iter().map(|(resource, amount)| {
            let help = "The unused part of this node's share of worker capacity";
            labelled(gauge("folkmoot_capacity_escrow", help, amount as f64), [("resource", resource)])
        });
        let (all, _) = self.list(None, COUNTED_MAX).unwrap_or_default();
        let void: usize = all.iter().map(|capacity| capacity.placements().1.len()).sum();
        let help = "Reservations that are void, because the right of their replica was taken back";
        rights.chain([gauge("folkmoot_capacity_void", help, void as f64)]).collect()
    }
}

/// Does the periodic work on all capacities until the node stops.
pub(crate) async fn tend(node: Node) {
    let mut due = tokio::time::interval(EVERY);
    let mut after = None;
    // The last error for each worker. An error is logged once, not twice a second.
    let mut told: BTreeMap<String, EscrowError> = BTreeMap::new();
    while node.tick(&mut due).await {
        let capacities = node.capacity();
        let Ok((read, next)) = capacities.list(after.as_deref(), WORKERS_AT_ONCE) else { return };
        after = next;
        for capacity in read {
            let tended = match capacities.tend(&capacity).await {
                Ok(()) => node.vms().leave_unused_room(&capacity).await,
                failed => failed,
            };
            match tended {
                Ok(()) => drop(told.remove(&capacity.worker)),
                Err(error) if told.get(&capacity.worker) == Some(&error) => {}
                Err(error) => {
                    tracing::warn!(worker = capacity.worker, %error,
                        "cannot update the capacity of a worker; trying again");
                    told.insert(capacity.worker, error);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mb(amount: u64) -> Amounts {
        [("memory_mb", amount)].into_iter().collect()
    }

    async fn node() -> Node {
        let node = Node::builder().start().await.unwrap();
        node.capacity().set_limits("ash", &mb(100)).await.unwrap();
        node
    }

    #[tokio::test]
    async fn concurrent_placements_never_exceed_the_limit() {
        let node = node().await;
        let placing = (0..30).map(|n| {
            let capacity = node.capacity();
            async move { capacity.place("ash", &format!("t/{n}"), &mb(7)).await.is_ok() }
        });
        let placed = futures::future::join_all(placing).await.into_iter().filter(|placed| *placed).count();
        let read = node.capacity().read("ash").unwrap();
        assert_eq!((placed, read.used(), read.placements().1.len()), (14, mb(98), 0));
        node.shutdown().await;
    }

    #[tokio::test]
    async fn the_right_of_a_live_replica_cannot_be_reclaimed() {
        let node = node().await;
        node.capacity().place("ash", "x", &mb(1)).await.unwrap();
        let me = node.replica();
        assert_eq!(node.capacity().reclaim("ash", me).await, Err(EscrowError::NotGone(me)));
        node.shutdown().await;
    }
}
