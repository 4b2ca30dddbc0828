//! The Rust API for the capacity of workers, the hosts and programs that take tasks and VMs. It limits their resources,
//! and reserves shares of them. [`folkmoot_fleet::capacity`] explains how the limits are enforced.

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::document::Address;
use folkmoot_core::engine::Replica;

use folkmoot_contract as contract;
use folkmoot_fleet::capacity::{Amounts, COLLECTION, Capacity, CapacityError, Escrow, Placed};
pub use folkmoot_fleet::capacity::{Reclaimed, Released};
use folkmoot_fleet::upkeep::free_worker_name;
use folkmoot_fleet::workers::{declared_capacity, node_of};
use folkmoot_fleet::{Host, capacity};
use serde_json::{Map, Value as Json, json};

use crate::data::DataNode;
use crate::data::import::ImportError;
use crate::data::write::decision::DecideError;

use crate::Error;
use crate::fleet::tasks::Tasks;
use crate::runtime::metrics::{Metric, gauge, labelled};

/// The maximum number of workers that the metric `folkmoot_capacity_void` covers. More workers would slow down a
/// scrape.
const COUNTED_MAX: usize = 256;

/// A handle to the capacity of the cluster's workers. It sets their limits, and reserves and releases resources for
/// things such as VMs.
#[derive(Clone, Debug)]
pub struct Capacities(pub(crate) capacity::Capacities<DataNode>);

impl Capacities {
    pub(crate) fn of(node: &DataNode) -> Self {
        Self(capacity::Capacities::on(node.clone()))
    }

    /// The capacities that this node knows, sorted by worker. `after` is the last worker of the previous page.
    /// Capacities that this version cannot read are left out.
    pub fn list(&self, after: Option<&str>, limit: usize) -> Result<(Vec<contract::Capacity>, Option<String>), Error> {
        let (all, next) = self.list_usage(after, limit)?;
        Ok((all.into_iter().map(|capacity| report_of(&self.0.host, capacity)).collect(), next))
    }

    pub(crate) fn list_usage(
        &self,
        after: Option<&str>,
        limit: usize,
    ) -> Result<(Vec<Capacity>, Option<String>), CapacityError> {
        let (items, next) = self.0.host.list(COLLECTION, "", after, limit)?;
        // The capacity of an expired host is hidden, like its worker.
        let has_expired =
            |replica: &Replica, id: &str| node_of(replica, id).is_some_and(|it| replica.members().is_hidden(&it));
        let items =
            items.iter().filter(|(worker, _)| !self.0.host.read_replica(|replica| has_expired(replica, worker)));

        let read =
            items.map(|(worker, resolved)| Capacity::of(worker, &resolved.view.fields, !resolved.stale.is_empty()));
        Ok((read.filter_map(Result::ok).collect(), next))
    }

    /// Like [`Capacities::read`], but also shows the capacity of a worker that has no reservation yet.
    pub fn get(&self, worker: &str) -> Result<contract::Capacity, Error> {
        let declared = self.0.host.read_replica(|replica| declared_capacity(replica, worker));
        let capacity = match self.read(worker) {
            Err(CapacityError::NoWorker(_)) if !declared.0.is_empty() => {
                let fields = Map::from_iter([(capacity::ESCROW.to_owned(), json!({ "limits": declared }))]);
                Capacity::of(worker, &fields, false)
            }
            read => read,
        };
        Ok(report_of(&self.0.host, capacity?))
    }

    /// Asks a quorum to set the limits of a worker. They must cover the reservations, and the rights of the nodes that
    /// cannot be reached. The other nodes give back what they do not use.
    pub async fn set_limits(&self, worker: &str, limits: &Amounts) -> Result<contract::Capacity, Error> {
        self.decide_limits(worker, limits).await?;
        Ok(report_of(&self.0.host, self.read(worker)?))
    }

    pub(crate) async fn decide_limits(&self, worker: &str, limits: &Amounts) -> Result<Escrow, CapacityError> {
        capacity::check_amounts(limits)?;
        free_worker_name(&self.0.host, worker, false).await?;
        if self.read(worker).is_err() {
            // Check for a quorum first. Without a quorum, the new document would be left without limits.
            self.0.host.inner.replica.read().membership().check_quorum().map_err(DecideError::from)?;
            self.0.host.create_if_absent(Address::new(COLLECTION, worker)?, Map::new()).await?;
        }
        self.0.set_limits(worker, limits).await
    }

    /// Restores the limits of a worker from an exported document. The nodes request new rights within these limits.
    pub(crate) async fn import(&self, worker: &str, exported: &Map<String, Json>) -> Result<(), ImportError> {
        self.0.host.check_intact()?;
        let limits = Escrow::of(exported.get(capacity::ESCROW))?.limits;
        let here = self.read(worker).map(|capacity| capacity.escrow.limits);
        if !limits.is_nothing() && here.ok().as_ref() != Some(&limits) {
            self.decide_limits(worker, &limits).await?;
        }
        Ok(())
    }

    pub(crate) fn metrics(&self) -> Vec<Metric> {
        let unspent = self.0.host.escrow_accounts().unspent();
        let rights = unspent.iter().map(|(resource, amount)| {
            let help = "The unused part of this node's share of worker capacity";
            labelled(gauge("folkmoot_capacity_escrow", help, amount as f64), [("resource", resource)])
        });
        let (all, _) = self.list_usage(None, COUNTED_MAX).unwrap_or_default();
        let void: usize = all.iter().map(|capacity| capacity.placements().1.len()).sum();
        let help = "Reservations that are void, because the right of their replica was taken back";
        rights.chain([gauge("folkmoot_capacity_void", help, void as f64)]).collect()
    }
}

/// The workflows that the simulator runs too.
impl Capacities {
    /// The capacity as this node knows it.
    #[doc(hidden)]
    pub fn read(&self, worker: &str) -> Result<Capacity, CapacityError> {
        self.0.read(worker)
    }

    /// Places a thing on a worker, or changes its size. If this node's right is too small, the node asks a quorum for
    /// more. The function returns after the placement is on this node's disk.
    pub async fn place(&self, worker: &str, thing: &str, amounts: &Amounts) -> Result<Placed, Error> {
        Ok(self.0.place(worker, thing, amounts).await?)
    }

    /// Releases a thing. If this node placed the thing, the capacity is free at once. If another node placed it, the
    /// capacity is free when that node learns of the release. If a dead replica placed it, a quorum must agree. A
    /// second release changes nothing.
    pub async fn release(&self, worker: &str, thing: &str) -> Result<Released, Error> {
        Ok(self.0.release(worker, thing).await?)
    }

    /// Gives back the unused part of this node's right. Returns the size of that part.
    pub async fn give_back(&self, worker: &str) -> Result<Amounts, Error> {
        Ok(self.0.give_back(worker).await?)
    }

    /// Asks a quorum to take back the right of a dead replica. A placement of the dead replica is kept only if this
    /// node knows it. So call this function on the node with the most complete data. This is the worker's own node, or
    /// the dead replica's node after its restart. **Placements that this node does not know become void. All later
    /// placements of the dead replica are also void.**
    pub async fn reclaim(&self, worker: &str, gone: ReplicaId) -> Result<Reclaimed, Error> {
        Ok(self.0.reclaim(worker, gone).await?)
    }
}

fn report_of(node: &DataNode, capacity: Capacity) -> contract::Capacity {
    let tasks = Amounts::from_iter(Tasks::of(node).0.with_index(|index| index.used_by_tasks(&capacity.worker)).0);
    let (placements, void) = capacity.placements();
    let left = capacity.escrow.free().minus(&tasks);
    // A resource that is used up is listed with 0, so that a program can look up each one that the worker has.
    let free = capacity.escrow.limits.iter().map(|(resource, _)| (resource, left.get(resource))).collect();
    let used = capacity.used().plus(&tasks);
    let Capacity { worker, escrow, stale, .. } = capacity;
    let rights = escrow.rights.into_iter().map(|(replica, right)| (replica, right.amounts)).collect();
    contract::Capacity { worker, limits: escrow.limits, free, used, tasks, rights, placements, void, stale }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Node;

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
        node.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn the_right_of_a_live_replica_cannot_be_reclaimed() {
        let node = node().await;
        node.capacity().place("ash", "x", &mb(1)).await.unwrap();
        let me = node.replica();
        let refused = node.capacity().reclaim("ash", me).await.unwrap_err();
        assert_eq!(refused.downcast_ref(), Some(&CapacityError::NotGone(me)));
        node.shutdown().await.unwrap();
    }
}
