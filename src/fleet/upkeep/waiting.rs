//! Lets the background tasks of the upkeep sleep while they have no work.
//!
//! A node runs on every host, and waking a thread costs more than most checks. So a task waits for the event that gives
//! it work, instead of polling. The timers that remain are aligned, so that they fire together.

use std::future::pending;
use std::time::Duration;

use folkmoot_core::engine::Replica;
use futures::future::select_all;

use super::UpkeepHost;
use crate::host::{Host, either};

/// The first multiple of `period` that is more than half a period after `now`.
pub fn next_tick(now: Duration, period: Duration) -> Duration {
    let later = now + period / 2;
    later + period - Duration::from_nanos((later.as_nanos() % period.as_nanos()) as u64)
}

/// Sleeps for about `period`, until a moment at which the other timers with this period fire too.
pub(crate) async fn tick<H: Host>(host: &H, period: Duration) {
    let now = Duration::from_micros(host.now().mono_us);
    host.sleep(next_tick(now, period) - now).await;
}

/// Waits until `holds` is true. Checks it again only when the members change.
pub(super) async fn until_members<H: UpkeepHost>(host: &H, holds: impl Fn(&Replica) -> bool + Send) {
    loop {
        let changes = host.member_change_count();
        if host.read_replica(&holds) {
            return;
        }
        host.wait_for_member_change(changes).await;
    }
}

/// True if one of these collections has a document.
pub(super) fn has_documents<H: Host>(host: &H, collections: &[&str]) -> bool {
    host.read_replica(|replica| {
        collections.iter().any(|collection| replica.state().visible_in(collection).next().is_some())
    })
}

/// Waits until one of these collections has a document.
pub(super) async fn until_documents<H: Host>(host: &H, collections: &[&str]) {
    loop {
        let changes = host.change_count();
        if has_documents(host, collections) {
            return;
        }
        until_changed_in(host, changes, collections).await;
    }
}

/// Waits until a document in one of these collections has changed after the position `changes`.
pub(super) async fn until_changed_in<H: Host>(host: &H, changes: u64, collections: &[&str]) {
    let prefixes: Vec<String> = collections.iter().map(|collection| format!("{collection}/")).collect();
    let waits: Vec<_> = prefixes.iter().map(|prefix| Box::pin(host.wait_for_change_in(changes, prefix))).collect();
    select_all(waits).await;
    // On a node that stops, each further wait would end at once.
    if host.is_stopping() {
        pending::<()>().await;
    }
}

/// Waits until this node is a voter, and one of the collections has a document.
pub(super) async fn until_voter_with<H: UpkeepHost>(host: &H, collections: &[&str]) {
    until_members(host, is_voter).await;
    until_documents(host, collections).await;
}

pub(super) fn is_voter(replica: &Replica) -> bool {
    replica.consensus().is_voter(&replica.id().node)
}

/// Waits for `event`, but at most for `max`.
pub(super) async fn wait_at_most<H: Host>(host: &H, max: Duration, event: impl Future<Output = ()> + Send) {
    _ = either(event, host.sleep(max)).await;
}
