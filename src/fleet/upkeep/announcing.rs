//! The background task that repairs this node's *member document*, which tells the cluster that the node is a member
//! and at which addresses it listens.
//!
//! If the node was evicted or has expired, but still runs, the new write makes it a member again. The document is also
//! wrong after a copy of the node's data directory has announced its own addresses under the node's id. The task
//! corrects that soon after the copy has stopped.

use std::time::Duration;

use folkmoot_core::engine::Replica;

use super::UpkeepHost;
use super::waiting::{tick, until_members, wait_at_most};

/// While two copies of a node run, each of them writes at this interval.
const EVERY: Duration = Duration::from_secs(2);

/// An announcement that has failed is repeated after this time at the latest.
const AGAIN: Duration = Duration::from_secs(1);

pub(super) async fn announce_again<H: UpkeepHost>(host: H, announce: Box<dyn Fn() + Send + Sync>) {
    let is_written_off = |replica: &Replica| replica.membership().is_marked_as_left();
    let has_other_announcer = |replica: &Replica| {
        let announcer = replica.members().get(&replica.id().node).and_then(|member| member.replica);
        announcer.is_some_and(|announcer| announcer != replica.id())
    };
    loop {
        until_members(&host, |replica| is_written_off(replica) || has_other_announcer(replica)).await;
        match host.read_replica(is_written_off) {
            true => wait_at_most(&host, AGAIN, host.wait_for_member_change(host.member_change_count())).await,
            false => tick(&host, EVERY).await,
        }
        if host.read_replica(|it| is_written_off(it) || has_other_announcer(it) && it.check_unfenced().is_ok()) {
            announce();
        }
    }
}
