//! Records the [evidence] for the reports of partitions. One voter with a quorum does it, so that no older version of a
//! record can win over a newer one.

use std::ops::Bound;
use std::time::Duration;

use folkmoot_core::engine::Replica;
use futures::future::join_all;

use super::UpkeepHost;
use super::sweep::is_first_voter;
use super::waiting::{has_documents, tick, until_documents, until_members};
use crate::host::{Host, either};
use crate::partitions::evidence;
use crate::tasks::{COLLECTION, Tasks};

const EVERY: Duration = Duration::from_secs(1);
/// The number of rounds after a change of the members. The writes of a member that has returned arrive in this time.
const ROUNDS: usize = 60;
/// The number of tasks that are recorded in one step, and of leases that are checked in one round.
const AT_ONCE: usize = 64;
/// The pause between two steps, which leaves the locks to others.
const STEP_PAUSE: Duration = Duration::from_millis(1);

pub(super) async fn record<H: UpkeepHost>(host: H) {
    let tasks = Tasks::on(host.clone());
    let mut recorded_leftovers = None;
    loop {
        until_members(&host, is_first_voter).await;
        let member_changes = host.member_change_count();
        for _ in 0..ROUNDS {
            tick(&host, EVERY).await;
            if !host.read_replica(|it| is_first_voter(it) && it.membership().has_quorum()) || !host.can_write() {
                continue;
            }
            record_tasks(&tasks).await;
            let leftovers = Some(host.read_replica(|replica| replica.state().leftovers().changes()));
            if leftovers != recorded_leftovers {
                recorded_leftovers = leftovers;
                record_deleted_tasks(&host).await;
            }
            let leases = host.read_replica(|replica| evidence::unrecorded_leases(replica, host.now(), AT_ONCE));
            join_all(leases.iter().map(|name| evidence::record_lost_lease(&host, name))).await;
        }
        let is_troubled = host.read_replica(|replica| evidence::may_be_partitioned(replica, None, host.now()));
        if !is_troubled && !has_documents(&host, &[COLLECTION]) {
            _ = either(host.wait_for_member_change(member_changes), until_documents(&host, &[COLLECTION])).await;
        }
    }
}

/// Records the tasks with remarkable attempts that have changed since the last call.
async fn record_tasks<H: Host>(tasks: &Tasks<H>) {
    loop {
        let ids = tasks.with_index(|index| index.take_remarkable(AT_ONCE));
        if ids.is_empty() {
            return;
        }
        for id in &ids {
            if let Ok(task) = tasks.decided(id) {
                tasks.record_loss(&task);
            }
            evidence::record_task(&tasks.host, id);
        }
        tasks.host.sleep(STEP_PAUSE).await;
    }
}

/// Records the reports that have arrived after the deletion of their tasks.
async fn record_deleted_tasks<H: Host>(host: &H) {
    let prefix = format!("{COLLECTION}/");
    let mut after = String::new();
    loop {
        let next_ids = |replica: &Replica| {
            let start = format!("{prefix}{after}");
            let documents = replica.state().leftovers_from(Bound::Excluded(&start));
            Vec::from_iter(documents.map_while(|(name, _)| name.strip_prefix(&prefix).map(str::to_owned)).take(AT_ONCE))
        };
        let ids = host.read_replica(next_ids);
        let Some(last) = ids.last() else { return };
        after.clone_from(last);
        for id in &ids {
            evidence::record_task(host, id);
        }
        host.sleep(STEP_PAUSE).await;
    }
}
