//! Changes the limits of a worker. Nodes keep their rights for a while after a release, so a lower limit often needs
//! these rights back first.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::document::Edit;

use super::placing::{Capacities, RECALL_POLL_INTERVAL, address};
use super::{Amounts, Capacity, CapacityError, Escrow, Placed, RECALLS, check_amounts};
use crate::host::Host;

/// The time that reachable nodes have to give their rights back. With a thousand workers, they need most of it.
const RETURN_WAIT: Duration = Duration::from_secs(10);
/// A busy node takes a new right after it has given one back, so the recall is repeated.
const RECALL_INTERVAL: Duration = Duration::from_secs(1);
/// An error names at most this many reservations or nodes.
const NAMED_MAX: usize = 8;

impl<H: Host> Capacities<H> {
    /// Asks a quorum to set the limits of a worker, whose document must exist. The limits must cover the reservations,
    /// and the rights of the nodes that cannot be reached.
    pub async fn set_limits(&self, worker: &str, limits: &Amounts) -> Result<Escrow, CapacityError> {
        check_amounts(limits)?;
        let deadline = self.host.monotonic_now() + RETURN_WAIT;
        loop {
            let mut at_voters = Escrow::default();
            let next = |_, escrow: &Escrow| {
                at_voters = escrow.clone();
                escrow.set_limits(limits)
            };
            match self.decide(worker, next).await {
                Err(CapacityError::TooLow { .. }) => {}
                decided => return decided.map(|(_, escrow)| escrow),
            }
            let mut capacity = self.read(worker)?;
            capacity.escrow = at_voters;
            let is_late = self.host.monotonic_now() >= deadline;
            self.check_rights_may_return(&capacity, limits, is_late)?;
            self.recall_rights_above(&capacity, limits).await?;
        }
    }

    /// Fails if the limits stay too low even after all nodes that can answer have given back what they do not use.
    /// `is_late` says that their time for this is over.
    fn check_rights_may_return(
        &self,
        capacity: &Capacity,
        limits: &Amounts,
        is_late: bool,
    ) -> Result<(), CapacityError> {
        let too_low = |resource: &str, cause| CapacityError::TooLow {
            resource: resource.to_owned(),
            limit: limits.get(resource),
            cause,
        };
        let mut placements = capacity.placements().0;
        placements.retain(|placed| !capacity.is_asked_to_drop(placed));
        let reserved: Amounts = placements.iter().map(|placed| &placed.amounts).sum();
        if let Some(resource) = reserved.beyond(limits) {
            let things = placements.iter().filter(|placed| placed.amounts.get(resource) > 0);
            let cause = format!(
                "reservations use {}. Stop that work, or run `folkmoot worker capacity release`, for {}",
                reserved.get(resource),
                listed(things.map(|placed| placed.thing.clone()).collect()),
            );
            return Err(too_low(resource, cause));
        }

        let mut withheld = Vec::new();
        for (replica, right) in &capacity.escrow.rights {
            if is_late || !self.is_reached(replica) {
                let is_its = |placed: &&Placed| placed.by == *replica && !placed.settled;
                let used: Amounts = placements.iter().filter(is_its).map(|placed| &placed.amounts).sum();
                withheld.push((replica, right.amounts.minus(&used)));
            }
        }
        let unused: Amounts = withheld.iter().map(|(_, amounts)| amounts).sum();
        // The voters may still list a released placement of a dead replica.
        let needed = if is_late { capacity.escrow.allotted() } else { reserved.plus(&unused) };
        let Some(resource) = needed.beyond(limits) else { return Ok(()) };
        let holders = withheld.iter().filter(|(_, amounts)| amounts.get(resource) > 0);
        let holders = BTreeSet::from_iter(holders.map(|(replica, _)| self.describe(replica)));
        if holders.is_empty() {
            return Err(CapacityError::Contended(capacity.worker.clone()));
        }
        let cause = format!(
            "unused rights to {} are with nodes that {}: {}. Try again when they answer. For a node that is lost for \
             good, run `folkmoot worker capacity give-back WORKER --replica REPLICA`",
            unused.get(resource),
            if is_late { "have not given them back in time" } else { "this node cannot reach" },
            listed(holders),
        );
        Err(too_low(resource, cause))
    }

    /// Asks all replicas, also this one, for their unused rights. Waits a moment for the rest to fit into `limits`.
    async fn recall_rights_above(&self, capacity: &Capacity, limits: &Amounts) -> Result<(), CapacityError> {
        let recall = Edit::Set { field: RECALLS.into(), value: capacity.recalls.wrapping_add(1).into() };
        self.host.edit(&address(&capacity.worker)?, vec![recall])?;
        let until = self.host.monotonic_now() + RECALL_INTERVAL;
        loop {
            self.host.sleep(RECALL_POLL_INTERVAL).await;
            if self.read(&capacity.worker)?.escrow.allotted().fits(limits) || self.host.monotonic_now() >= until {
                return Ok(());
            }
        }
    }

    /// True if the node of this replica can answer. After a restart, it ends the right of its earlier replica itself.
    fn is_reached(&self, replica: &str) -> bool {
        let Ok(ReplicaId { node, .. }) = replica.parse() else { return false };
        self.host.read_replica(|here| node == here.id().node || here.membership().is_reached(&node))
    }

    fn describe(&self, replica: &str) -> String {
        let name_of = |id: ReplicaId| self.host.read_replica(|here| Some(here.members().get(&id.node)?.name.clone()));
        let name = replica.parse().ok().and_then(name_of);
        format!("{} (replica {replica})", name.as_deref().unwrap_or("a former member"))
    }
}

fn listed(names: BTreeSet<String>) -> String {
    let more = names.len().saturating_sub(NAMED_MAX);
    let first = Vec::from_iter(names.into_iter().take(NAMED_MAX)).join(", ");
    if more == 0 { first } else { format!("{first} and {more} more") }
}
