//! The background task that maintains the capacity of all workers. It takes back the shares of dead replicas, gives
//! back this node's unused shares, and releases reservations that nobody needs. See [`Capacities::maintain`].

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_core::engine::Replica;

use super::UpkeepHost;
use super::waiting::{tick, until_documents};
use crate::capacity::{COLLECTION, Capacities, CapacityError};
use crate::vms::{self, Vms};

/// A release by another node takes effect within this time.
const EVERY: Duration = Duration::from_millis(500);

/// The maximum number of workers to handle in one interval. The next interval continues with the next workers. So a
/// thousand workers take less than ten seconds.
const WORKERS_AT_ONCE: usize = 64;

/// The pause between two rounds over all workers, while nothing changes and no work waits.
const IDLE_PAUSE: Duration = Duration::from_secs(60);

pub(super) async fn maintain<H: UpkeepHost>(host: H) {
    let capacities = Capacities::on(host.clone());
    let prefixes = [COLLECTION, vms::COLLECTION].map(|it| format!("{it}/"));
    // The last error for each worker. An error is logged once, not twice a second.
    let mut logged = BTreeMap::<String, CapacityError>::new();
    // The start of the last round, and the changes of the members until then. `None` if that round left work undone.
    let mut positions = [0; 2];
    let mut complete = None::<(H::Time, u64)>;
    loop {
        if host.escrow_accounts().workers().is_empty() {
            until_documents(&host, &[COLLECTION]).await;
        }
        tick(&host, EVERY).await;
        let has_changed =
            positions.iter_mut().zip(&prefixes).any(|(at, prefix)| host.next_changed(at, prefix) != Ok(None));
        let is_recent = complete.is_some_and(|(at, members)| {
            host.monotonic_now() < at + IDLE_PAUSE && members == host.member_change_count()
        });
        if is_recent && !has_changed && !host.escrow_accounts().has_work() {
            continue;
        }
        positions = [host.change_count(); 2];
        complete = Some((host.monotonic_now(), host.member_change_count()));
        let mut errors = BTreeMap::new();
        for (name, count) in host.document_names(&prefixes[0]).into_iter().zip(1..) {
            let worker = &name[prefixes[0].len()..];
            let could_decide = may_decide(&host);
            let outcome = maintain_one(&capacities, worker).await;
            complete = complete.filter(|_| outcome == Ok(true) && could_decide && may_decide(&host));
            if let Err(error) = outcome {
                if logged.get(worker) != Some(&error) {
                    tracing::warn!(worker, %error, "cannot update the capacity of a worker; trying again");
                }
                errors.insert(worker.to_owned(), error);
            }
            if count % WORKERS_AT_ONCE == 0 {
                tick(&host, EVERY).await;
            }
        }
        logged = errors;
        host.escrow_accounts().retain(|worker| !matches!(capacities.read(worker), Err(CapacityError::NoWorker(_))));
    }
}

/// Skips a capacity that is gone by now, or that this version cannot read. Returns false if work is left.
async fn maintain_one<H: UpkeepHost>(capacities: &Capacities<H>, worker: &str) -> Result<bool, CapacityError> {
    let Ok(capacity) = capacities.read(worker) else { return Ok(true) };
    capacities.maintain(&capacity).await?;
    Vms::on(capacities.host.clone()).release_unused_capacity(&capacity).await
}

/// True if this node reaches a quorum and is up to date. Otherwise the periodic work skips the steps that need a
/// decision.
fn may_decide<H: UpkeepHost>(host: &H) -> bool {
    host.read_replica(|replica: &Replica| {
        let membership = replica.membership();
        membership.has_caught_up() && membership.is_up_to_date_with_quorum(host.now())
    })
}
