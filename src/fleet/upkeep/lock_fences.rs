//! Deletes the [fences of locks](crate::locked_writes), because a cluster may use each name of a lock only once.
//!
//! This is safe at any time, also for a lock that is held: the clean-up is counted first, and that makes every holder
//! ask the voters again before its next write.

use std::time::Duration;

use folkmoot_core::clock::Clock;
use folkmoot_core::document::Document;
use folkmoot_core::document::collections::LOCK_FENCES;
use folkmoot_core::engine::{Now, Replica};

use super::UpkeepHost;
use super::sweep::{SweepStep, delete, is_first_voter, sweep};
use super::waiting::{tick, until_voter_with};
use crate::locked_writes::{count_cleanup, is_fence};

pub(super) async fn delete_all<H: UpkeepHost>(host: H) {
    let period = Duration::from_millis(host.read_replica(|replica| replica.config().limits.lock_fence_ms));
    loop {
        until_voter_with(&host, &[LOCK_FENCES]).await;
        tick(&host, period).await;
        // A sweep removes nothing after a start or a freeze, until the node has caught up.
        while host.read_replica(|replica| replica.membership().synced_with_all_until(host.now()).is_none()) {
            tick(&host, Duration::from_secs(1)).await;
        }
        if !host.read_replica(|replica| is_first_voter(replica) && has_fences(replica)) {
            continue;
        }
        let before = host.read_replica(|replica| replica.state().clock().clone());
        if host.write_with(|_| count_cleanup()).is_err() {
            continue;
        }
        let is_old = |name: &str, fence: &Document| is_fence(name) && covers(&before, fence);
        let select = |replica: &Replica, after: Option<&str>, _: Now| {
            SweepStep::in_collection(replica, LOCK_FENCES, after, is_old)
        };
        sweep(&host, select, delete).await;
    }
}

fn has_fences(replica: &Replica) -> bool {
    replica.state().visible_in(LOCK_FENCES).any(|(name, _)| is_fence(name))
}

fn covers(clock: &Clock, document: &Document) -> bool {
    document.cells().flat_map(|cell| cell.entries()).all(|entry| clock.covers(entry.dot))
}
