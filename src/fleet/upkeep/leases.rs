//! Takes tasks and VMs back from workers whose lease has run out, so that other workers can get them.

use std::time::Duration;

use folkmoot_core::engine::Replica;
use futures::future::join_all;

use super::UpkeepHost;
use super::waiting::{has_documents, is_voter, tick, until_voter_with};
use crate::host::Host;
use crate::leases::expired_leases;
use crate::tasks::queue_index::QueueIndex;
use crate::tasks::{COLLECTION, DECIDED_AT_ONCE, Tasks, retention};
use crate::vms::{self, Vms};

/// Interval at which a voter checks for expired leases.
const EVERY: Duration = Duration::from_millis(500);

const LEASED: &[&str] = &[COLLECTION, vms::COLLECTION];

/// The maximum number of tasks that a voter requeues in one round.
const TIDIED_MAX: usize = 64;
/// The same for cancellations. Somebody may have cancelled a whole queue without a quorum.
const CANCELLED_MAX: usize = 32 * DECIDED_AT_ONCE;

pub(super) async fn handle_expired_leases<H: UpkeepHost>(host: H) {
    let tasks = Tasks::on(host.clone());
    let vms = Vms::on(host.clone());
    let mut quorum_since = host.monotonic_now();
    loop {
        tick(&host, EVERY).await;
        let is_idle = !host.read_replica(is_voter) || !has_documents(&host, LEASED);
        if is_idle {
            until_voter_with(&host, LEASED).await;
        }
        if is_idle || !host.read_replica(|replica| replica.membership().has_quorum()) {
            quorum_since = host.monotonic_now();
        }
        requeue_or_cancel_tasks(&tasks, host.monotonic_now() - quorum_since).await;
        vms.handle_expired_leases(host.monotonic_now() - quorum_since).await;
    }
}

/// Requeues a task if this voter saw that its worker's lease ended. Also cancels an unclaimed task if somebody
/// requested its cancellation. This voter has had its quorum for the time `with_quorum`.
async fn requeue_or_cancel_tasks<H: Host>(tasks: &Tasks<H>, with_quorum: Duration) {
    let host = &tasks.host;
    follow_requests_to_cancel(tasks).await;
    // Each voter does this, because the first one may be off. It is rare.
    let limit = if host.read_replica(is_voter) { DECIDED_AT_ONCE } else { 0 };
    let reused: Vec<_> = tasks.with_index(|index| index.with_leftovers().take(limit).map(str::to_owned).collect());
    // After a failure, the next round tries again.
    join_all(reused.iter().map(|id| retention::clear_leftovers(tasks, id))).await;
    // No renewal could come while the quorum was missing, and a provisional report may still be on its way.
    let expired = expired_leases(host, COLLECTION).into_iter().filter(|(_, lease)| with_quorum >= *lease);
    let mut lapsed: Vec<_> = expired.map(|(id, _)| id).collect();
    // A worker that released the lock no longer has the task, even if the document still names the worker.
    lapsed.extend(at_first_voter(tasks, |index, replica| {
        let has_worker = |id: &&str| replica.consensus().is_lock_held(&format!("{COLLECTION}/{id}"));
        index.held().filter(|id| !has_worker(id)).map(str::to_owned).collect()
    }));
    // Somebody may hold a lock with this name without having claimed the task.
    lapsed.retain(|id| tasks.decided(id).is_ok_and(|task| task.state.is_held()));
    for id in lapsed.into_iter().take(TIDIED_MAX) {
        match tasks.take_back(&id).await {
            Ok(task) => tracing::warn!(task = id, state = %task.state, "the lease of the task's worker ran out"),
            // The worker renewed in time, another voter was faster, or the lock belongs to no task.
            Err(error) => tracing::debug!(task = id, %error, "left as it is"),
        }
    }
}

async fn follow_requests_to_cancel<H: Host>(tasks: &Tasks<H>) {
    let requested =
        at_first_voter(tasks, |index, _| index.cancel_requested().take(CANCELLED_MAX).map(str::to_owned).collect());
    let end = tasks.host.monotonic_now() + EVERY;
    for ids in requested.chunks(DECIDED_AT_ONCE) {
        let outcomes = join_all(ids.iter().map(|id| tasks.cancel_if_requested(id))).await;
        for (id, error) in ids.iter().zip(outcomes).filter_map(|(id, outcome)| Some((id, outcome.err()?))) {
            tracing::debug!(task = id, %error, "not cancelled yet");
        }
        // On slow links, the expired leases must not wait for all of these.
        if tasks.host.monotonic_now() >= end {
            return;
        }
    }
}

/// Runs `select` if this node is the first voter. Other nodes get an empty list, so only one node does the work.
fn at_first_voter<H: Host>(tasks: &Tasks<H>, select: impl FnOnce(&QueueIndex, &Replica) -> Vec<String>) -> Vec<String> {
    let is_first = |replica: &Replica| replica.consensus().position(&replica.id().node) == Some(0);
    tasks.with_index(|index| {
        tasks.host.read_replica(|replica| if is_first(replica) { select(index, replica) } else { Vec::new() })
    })
}
