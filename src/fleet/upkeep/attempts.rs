//! Looks after the attempts that tasks make without a quorum: it times their leases, and settles their outcomes.

use std::time::Duration;

use futures::future::join_all;

use super::UpkeepHost;
use super::waiting::{tick, until_changed_in, until_documents, until_members, until_voter_with};
use crate::host::locked;
use crate::tasks::settlement::Settlement;
use crate::tasks::{COLLECTION, DECIDED_AT_ONCE, Tasks};

const EVERY: Duration = Duration::from_millis(500);
/// The first voter settles. Each further voter joins in if a task stays unsettled this much longer.
const VOTER_STAGGER: Duration = Duration::from_secs(1);

pub(super) async fn time_lack_of_quorum<H: UpkeepHost>(host: H) {
    loop {
        until_members(&host, |replica| !replica.membership().has_quorum()).await;
        locked(host.offline_state()).note_no_quorum(Some(host.now().mono_ms()));
        until_members(&host, |replica| replica.membership().has_quorum()).await;
        locked(host.offline_state()).note_no_quorum(None);
    }
}

pub(super) async fn time_leases<H: UpkeepHost>(host: H) {
    let tasks = Tasks::on(host.clone());
    loop {
        until_documents(&host, &[COLLECTION]).await;
        let changes = host.change_count();
        if !tasks.give_up_silent_workers() {
            until_changed_in(&host, changes, &[COLLECTION]).await;
        }
        tick(&host, EVERY).await;
    }
}

pub(super) async fn settle_outcomes<H: UpkeepHost>(host: H) {
    let tasks = Tasks::on(host.clone());
    // The first task that awaits its settlement, and the time since which it is the first.
    let mut first: Option<(String, H::Time)> = None;
    loop {
        until_voter_with(&host, &[COLLECTION]).await;
        tick(&host, EVERY).await;
        let place =
            host.read_replica(|it| it.consensus().position(&it.id().node).filter(|_| it.membership().has_quorum()));
        let ids = if place.is_some() { tasks.with_index(|index| index.awaiting_settlement()) } else { Vec::new() };
        first = ids.first().map(|id| match first {
            Some((known, since)) if known == *id => (known, since),
            _ => (id.clone(), host.monotonic_now()),
        });
        let wait = VOTER_STAGGER * place.unwrap_or_default() as u32;
        if first.as_ref().is_some_and(|(_, since)| host.monotonic_now() >= *since + wait) {
            for ids in ids.chunks(DECIDED_AT_ONCE) {
                settle_together(&tasks, ids).await;
            }
        }
    }
}

/// The ids are in the order of creation, so each task comes after its prerequisites.
async fn settle_together<H: UpkeepHost>(tasks: &Tasks<H>, ids: &[String]) {
    let settlements = join_all(ids.iter().map(|id| tasks.settle(id))).await;
    for (id, mut settlement) in ids.iter().zip(settlements) {
        if settlement == Ok(Settlement::AwaitsPrerequisite) {
            settlement = tasks.settle(id).await;
        }
        if let Err(error) = settlement {
            tracing::debug!(task = id, %error, "not settled yet");
        }
    }
}
