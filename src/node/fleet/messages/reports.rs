//! Reports conflicts and contradictions to the affected receivers.
//!
//! Every node finds them, but the members take turns to send the report. The id of a report is the same on every node.
//! So a later member finds the report in the mailbox, and writes nothing. If two members write it, a receiver still
//! gets one copy.
//!
//! A full mailbox forgets the ids that it drops. So a node does not repeat a report to a full mailbox. The repeat would
//! drop another report, and then each turn and each restart would send all reports again.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_contract::Durability;
use folkmoot_core::conflict::policy::To;
use folkmoot_fleet::messages::{KEPT_MAX, OutgoingMessage, TTL_MS_DEFAULT, may_have_dropped};
use futures::StreamExt;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::quoting::{conflict_messages, may_have_reports};
use crate::WatchEvent;
use crate::data::DataNode;
use crate::data::conflicts::COLLECTION as NOTES;
use crate::data::watch::{conflict_notes, watch_conflicts};
use crate::fleet::messages::Messages;
use folkmoot_fleet::upkeep::sweep::stagger_rank;

/// The pause before a new watch, and before a conflict from before the watch is reported. Its report may be on its way.
const PAUSE: Duration = Duration::from_secs(1);
/// The first member reports at once. Each further member waits this much longer.
const STAGGER_DELAY: Duration = Duration::from_secs(3);
/// The number of members that take a turn.
const REPORTERS_MAX: u64 = 3;
/// The maximum number of waiting reports. Each takes a few hundred bytes.
const WAITING_MAX: usize = 100_000;

/// A queued conflict that this node may have to report to the affected workers or agents by a message, unless another
/// member reports it first.
#[derive(Debug)]
struct PendingReport {
    /// The id of the conflict.
    conflict: String,
    /// False if this node or another one may have sent the report before.
    is_first: bool,
}

#[derive(Debug, Default)]
struct PendingReports {
    /// The key is the time and a serial number.
    reports: BTreeMap<(Instant, u64), PendingReport>,
    serial: u64,
}

/// The queue of conflicts that this node may have to report in messages. Each waits until it is this node's turn, so
/// that usually only the first member sends the report.
#[derive(Debug, Default)]
struct ReportQueue {
    waiting: Mutex<PendingReports>,
    added: Notify,
}

/// Reports conflicts to their receivers, until the node stops.
pub(crate) async fn send_reports(node: DataNode) {
    let reports = ReportQueue::default();
    tokio::select! {
        () = node.stopping() => {}
        () = follow_conflicts(&node, &reports) => {}
        () = send_when_due(&node, &reports) => {}
    }
}

async fn follow_conflicts(node: &DataNode, reports: &ReportQueue) {
    loop {
        if let Ok(mut events) = watch_conflicts(node, "", node.newest_position()) {
            // The list has the conflicts from before the start of the watch.
            let mut after = String::new();
            while let notes @ [.., (last, _)] = &conflict_notes(node, &after, 256)[..] {
                after.clone_from(&last.id);
                for (note, _) in notes {
                    queue_report(node, reports, note.id.clone(), false);
                }
                tokio::task::yield_now().await;
            }
            while let Some(event) = events.next().await {
                if let WatchEvent::Conflict { note, ended: false, .. } = event {
                    queue_report(node, reports, note.id, true);
                }
                tokio::task::coop::consume_budget().await;
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

async fn send_when_due(node: &DataNode, reports: &ReportQueue) {
    let started_ms = node.wall_ms();
    loop {
        let due = reports.waiting.lock().reports.first_key_value().map(|((due, _), _)| *due);
        match due {
            None => reports.added.notified().await,
            Some(due) if due > Instant::now() => _ = tokio::time::timeout_at(due, reports.added.notified()).await,
            Some(_) => {
                let Some((_, report)) = reports.waiting.lock().reports.pop_first() else { continue };
                let (at_ms, mut messages) = messages_about(node, &report.conflict).unwrap_or_default();
                if !report.is_first || at_ms < started_ms {
                    messages
                        .retain(|outgoing| !may_have_dropped(&node.inner.replica.read(), outgoing, KEPT_MAX, at_ms));
                }
                for outgoing in messages {
                    if let Err(error) = Messages::of(node).send(&outgoing, Durability::Memory).await {
                        tracing::warn!(%error, id = outgoing.id.as_deref(), "cannot send a report to its receiver");
                    }
                }
                tokio::task::yield_now().await;
            }
        }
    }
}

fn delay(turn: u64, is_new: bool) -> Duration {
    STAGGER_DELAY * turn as u32 + if is_new { Duration::ZERO } else { PAUSE }
}

fn queue_report(node: &DataNode, reports: &ReportQueue, conflict: String, is_new: bool) {
    let turn = {
        let replica = node.inner.replica.read();
        replica
            .conflicts()
            .get(&conflict)
            .is_some_and(|it| may_have_reports(&it, &replica))
            .then(|| stagger_rank(&replica))
    };
    let Some(turn) = turn.filter(|turn| *turn < REPORTERS_MAX) else { return };
    let PendingReports { reports: waiting, serial } = &mut *reports.waiting.lock();
    if waiting.len() >= WAITING_MAX {
        return tracing::debug!(conflict, "too many reports wait, so this node leaves one out");
    }
    *serial += 1;
    let report = PendingReport { conflict, is_first: is_new && turn == 0 };
    waiting.insert((Instant::now() + delay(turn, is_new), *serial), report);
    if waiting.len() == WAITING_MAX {
        tracing::warn!("{WAITING_MAX} conflicts and contradictions wait to be sent; this node sends no further ones");
    }
    reports.added.notify_one();
}

/// Returns the time of the conflict's last write or of its escalation, and the messages. Returns `None` if the conflict
/// has ended or is too old. A new or restarted node finds old conflicts again, and their reports may have expired.
fn messages_about(node: &DataNode, id: &str) -> Option<(u64, Vec<OutgoingMessage>)> {
    let now = node.now();
    let is_recent = |at_ms: u64| now.wall_ms.saturating_sub(at_ms) < TTL_MS_DEFAULT;
    let replica = node.inner.replica.read();
    let conflict = &replica.conflicts().get(id)?;
    let cells = replica.state().document(&conflict.document).into_iter().flat_map(|it| it.cells());
    let written_ms = || cells.flat_map(|cell| cell.live_entries()).map(|entry| entry.at.ms()).max();
    let noted_ms = || replica.view(&format!("{NOTES}/{id}"))?.fields.get("at_ms")?.as_u64();
    let at_ms = match conflict.escalated {
        Some(To::Notify) => noted_ms(),
        _ => conflict.siblings.iter().map(|sibling| sibling.at).max().or_else(written_ms),
    };
    let at_ms = at_ms.filter(|at_ms| is_recent(*at_ms))?;
    let sources = node.state.conflicts.sources(&replica, conflict);
    Some((at_ms, conflict_messages(conflict, &sources, &replica.view(&conflict.document)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_member_reports_a_new_conflict_at_once_and_the_others_leave_it_time() {
        assert_eq!([0, 1, 2].map(|turn| delay(turn, true)), [0, 3, 6].map(Duration::from_secs));
        assert!(!delay(0, false).is_zero());
    }
}
