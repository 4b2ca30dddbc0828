//! Removes the documents that former members have left behind. The service instances of a member go unless a
//! replacement host may inherit them. The worker and the capacity go if the member was *ephemeral*: a short-lived host
//! that the cluster forgets some time after it is gone.
//!
//! An ephemeral host that has only expired may be back in a minute, and is then the same host. So its worker, including
//! any drain, and its capacity are only hidden until the member is forgotten, unless a new host needs the name.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::document::{Address, Document};
use folkmoot_core::engine::{Liveness, Mutant, Replica};

use super::UpkeepHost;
use super::sweep::{SweepStep, delete, is_first_voter, sweep};
use super::waiting::{until_members, wait_at_most};
use crate::capacity::CapacityError;
use crate::services::{INSTANCES, instance};
use crate::{capacity, workers};

/// The pause between two sweeps.
const AGAIN: Duration = Duration::from_secs(1);

/// While the members stay the same, the node sweeps at this interval.
const PAUSE: Duration = Duration::from_secs(3_600);

pub(super) async fn remove_leftovers<H: UpkeepHost>(host: H) {
    let counts = |replica: &Replica| {
        let members = replica.members();
        (members.departure_count(), members.present_len(), members.expired().len())
    };
    loop {
        until_members(&host, |replica| replica.members().departure_count() > 0 && is_first_voter(replica)).await;
        let before = host.read_replica(counts);
        let may_decide = |it: &Replica| it.membership().is_up_to_date_with_quorum(host.now());
        if host.read_replica(may_decide) && sweep_all(&host).await {
            wait_at_most(&host, PAUSE, until_members(&host, |replica| counts(replica) != before)).await;
        }
        host.sleep(AGAIN).await;
    }
}

/// Returns true if nothing was left over. Otherwise the next sweep checks that it is gone.
async fn sweep_all<H: UpkeepHost>(host: &H) -> bool {
    let is_left_over = |replica: &Replica, name: &str, document: &Document| match name.split_once('/') {
        Some((INSTANCES, _)) => instance::is_orphaned(replica, document),
        worker => worker.is_some_and(|(_, worker)| has_ended(replica, worker)),
    };
    // The voters keep rights and reservations apart from the document. A later host with this name would get them.
    let capacities = capacity::Capacities::on(host.clone());
    for name in host.document_names(&format!("{}/", capacity::COLLECTION)) {
        let worker = &name[capacity::COLLECTION.len() + 1..];
        if host.read_replica(|replica| has_ended(replica, worker)) && capacities.clear(worker).await.is_err() {
            return false;
        }
    }
    // The capacity comes before the worker, which tells whose it is.
    for collection in [INSTANCES, capacity::COLLECTION, workers::COLLECTION] {
        let is_clean = AtomicBool::new(true);
        let select = |replica: &Replica, after: Option<&str>, _| {
            let step = SweepStep::in_collection(replica, collection, after, |name, it| is_left_over(replica, name, it));
            is_clean.fetch_and(step.selected.is_empty(), Ordering::Relaxed);
            step
        };
        // Delete outright. After an expiry mark, the next host with this name would bring the old fields back.
        sweep(host, select, delete).await;
        if !is_clean.into_inner() {
            return false;
        }
    }
    true
}

/// True if the worker is the host of an ephemeral member that is gone for good. If a new host has the name, that host
/// removes the worker. Another member might remove it a moment too late, together with what the new host has written.
fn has_ended(replica: &Replica, worker: &str) -> bool {
    let is_kept =
        |node| replica.members().has_expired(&node) && !replica.config().hooks.planted(Mutant::ReturningHostForgotten);
    departed_host(replica, worker).is_some_and(|node| !is_kept(node) && !is_in_use(replica, worker))
}

/// The other, ephemeral member whose host this worker is.
pub(super) fn ephemeral_host(replica: &Replica, worker: &str) -> Option<NodeId> {
    workers::node_of(replica, worker).filter(|node| *node != replica.id().node && replica.members().is_ephemeral(node))
}

fn departed_host(replica: &Replica, worker: &str) -> Option<NodeId> {
    ephemeral_host(replica, worker).filter(|node| !replica.members().is_present(node))
}

fn is_in_use(replica: &Replica, name: &str) -> bool {
    replica.members().present_entries().any(|(_, member)| member.name == name)
}

/// Removes the worker that an earlier host has left under this node's name.
pub(super) async fn free_own_name<H: UpkeepHost>(host: H) {
    let name = host.read_replica(|replica| replica.config().name.clone());
    loop {
        until_members(&host, |replica| departed_host(replica, &name).is_some()).await;
        if let Err(error) = free_worker_name(&host, &name, false).await {
            tracing::debug!(%error, "cannot remove the worker of an earlier host with this name yet");
        }
        host.sleep(AGAIN).await;
    }
}

/// Removes the worker and the capacity of an earlier, ephemeral host, if a new host has its name or `is_new` is true.
/// Call this before a change of the worker or its capacity, which would otherwise be removed with them.
pub async fn free_worker_name<H: UpkeepHost>(host: &H, worker: &str, is_new: bool) -> Result<(), CapacityError> {
    let is_due = |replica: &Replica| {
        // The eviction of a namesake takes a few seconds, and a boot script does not wait for it.
        let is_lost = |node| replica.config().name == worker && replica.membership().liveness(&node) != Liveness::Alive;
        ephemeral_host(replica, worker).is_some_and(is_lost)
            || departed_host(replica, worker).is_some() && (is_new || is_in_use(replica, worker))
    };
    if !host.read_replica(is_due) {
        return Ok(());
    }
    let names = [capacity::COLLECTION, workers::COLLECTION].map(|collection| format!("{collection}/{worker}"));
    if host.read_replica(|replica| replica.state().is_visible(&names[0])) {
        capacity::Capacities::on(host.clone()).clear(worker).await?;
    }
    let select = |replica: &mut Replica, _| {
        let left = names.iter().filter(|name| replica.state().is_visible(name) && is_due(replica));
        left.filter_map(|name| Address::parse(name).ok()).collect()
    };
    Ok(host.remove_with(select, delete)?)
}
