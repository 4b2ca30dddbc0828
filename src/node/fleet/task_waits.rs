//! Waits for tasks to finish, and explains why a wait cannot end.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::time::Duration;

use folkmoot_contract::base::shell;
use folkmoot_contract::{AWAIT_ROUND_MS, StallReports};
use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::{self, Blocker, TaskState};

use super::tasks::{RawQueue, Tasks};
use super::unfit_tasks::FitCheck;
use crate::Error;
use crate::data::requester::Requester;
use crate::data::watch::{WatchError, WatchRegistration};
use crate::runtime::watchers::{WatchInterest, Watcher};

/// A wait for up to this many tasks sleeps through the changes of others. Registering more would hold up writers.
const WAKING_IDS_MAX: usize = 256;
const QUORUM_CHECK_EVERY: Duration = Duration::from_secs(1);
const NO_QUORUM: &str =
    "the node reaches no quorum, which a task needs to finish. `folkmoot members ls --voters` shows the voters";

impl Tasks {
    /// Waits until one of these tasks is done, failed or cancelled, and returns the ids of all that are. It also waits
    /// for a task that has not reached this node. Fails if the node stops.
    ///
    /// It logs a warning if a task cannot finish, for example because a prerequisite has failed. It is safe to cancel.
    pub async fn finished(&self, ids: &BTreeSet<String>) -> Result<Vec<String>, Error> {
        tokio::select! {
            biased;
            finished = self.finished_silently(ids) => Ok(finished?),
            never = self.warn_of_stalls(ids) => match never {},
        }
    }

    /// Like [`Tasks::finished`], for the server, which tells its client of stalled tasks instead of its log.
    #[doc(hidden)]
    pub async fn finished_silently(&self, ids: &BTreeSet<String>) -> Result<Vec<String>, WatchError> {
        let node = &self.0.host;
        let prefix = format!("{}/", tasks::COLLECTION);
        let wake_prefixes = match ids.len() {
            1..=WAKING_IDS_MAX => ids.iter().map(|id| format!("{prefix}{id}")).collect(),
            _ => vec![prefix.clone()],
        };
        let watch = WatchRegistration::of(node, Watcher::woken_by(wake_prefixes, &prefix, WatchInterest::Documents))?;
        loop {
            let mut position = node.change_count();
            let has_quorum = node.read_replica(|replica| replica.membership().has_quorum());
            // With a quorum, a provisional outcome is about to be settled, and may still be overruled.
            let (unsettled, finished): (Vec<String>, Vec<String>) = node.if_intact(|| {
                self.0.with_index(|index| {
                    let finished = ids.iter().filter(|id| index.is_finished(id)).cloned();
                    finished.partition(|id| has_quorum && index.is_provisional(id))
                })
            })?;
            let changed = async {
                loop {
                    match watch.next_document(&mut position) {
                        Ok(None) => watch.changed().await,
                        Ok(Some(name)) if !ids.contains(&name[prefix.len()..]) => {}
                        _ => break,
                    }
                }
            };
            if !finished.is_empty() {
                return Ok(finished);
            }
            // The quorum can go again before the settlement, and no document tells of that.
            let patience = if unsettled.is_empty() { Duration::MAX } else { QUORUM_CHECK_EVERY };
            _ = node.supervisor().while_intact(tokio::time::timeout(patience, changed)).await?;
        }
    }

    /// Says of each task that cannot finish by itself why that is so. It tells only of the prerequisites that
    /// `may_read` allows.
    #[doc(hidden)]
    pub fn stalled(&self, ids: &BTreeSet<String>, may_read: impl Fn(&String) -> bool) -> BTreeMap<String, String> {
        let has_quorum = self.0.host.read_replica(|replica| replica.membership().check_quorum().is_ok());
        let mut stalled = self.unwanted(ids);
        self.0.with_index(|index| {
            let blockers = index.root_blockers(ids.iter().map(String::as_str));
            let reason = |id: &str| match blockers.get(id) {
                // Without a quorum, the node may not have heard of a retry.
                _ if !has_quorum && !index.can_finish_offline(id) => Some(NO_QUORUM.to_owned()),
                Some(blocker) => may_read(&blocker.id).then(|| advice(blocker)),
                None => None,
            };
            let unfinished = ids.iter().filter(|id| !index.is_finished(id));
            stalled.extend(unfinished.filter_map(|id| Some((id.clone(), reason(id)?))));
        });
        stalled
    }

    /// The pending tasks that no worker will get, each with the reason.
    fn unwanted(&self, ids: &BTreeSet<String>) -> BTreeMap<String, String> {
        let node = self.0.host.with_requester(Requester::default());
        let mut check = FitCheck::of(&node);
        let reason = |id: &String| {
            let (queue, wanted) = self.0.with_index(|index| index.queue_and_requirements_if_pending(id))?;
            let reason = match check.reason(&wanted) {
                Some(unfit) => format!("{unfit}. Start such a worker, or declare it with `folkmoot worker update`"),
                None if RawQueue::of(&node, &queue).is_paused() => {
                    format!("its queue {queue} is paused. Go on with `folkmoot queue resume`")
                }
                None => return None,
            };
            Some((id.clone(), reason))
        };
        ids.iter().filter_map(reason).collect()
    }

    /// The ids of which this node has no task.
    #[doc(hidden)]
    pub fn unknown(&self, ids: &BTreeSet<String>) -> Vec<String> {
        self.0.with_index(|index| ids.iter().filter(|id| !index.contains(id)).cloned().collect())
    }

    async fn warn_of_stalls(&self, ids: &BTreeSet<String>) -> Infallible {
        let round = Duration::from_millis(AWAIT_ROUND_MS);
        let mut reports = StallReports::default();
        let mut waited = Duration::ZERO;
        loop {
            for warning in reports.news(self.stalled(ids, |_| true), self.unknown(ids), waited) {
                tracing::warn!("{warning}");
            }
            tokio::time::sleep(round).await;
            waited += round;
        }
    }
}

fn advice(Blocker { id, state, .. }: &Blocker) -> String {
    let retry =
        format!("Go on with `folkmoot task retry {}`, or cancel the tasks that wait for it", shell::operand(id));
    match state {
        Some(TaskState::Failed) => format!("its prerequisite {id} has failed. {retry}"),
        Some(TaskState::Cancelled) => format!("its prerequisite {id} is cancelled. {retry}"),
        Some(_) => format!("its prerequisite {id} waits for itself in a cycle. Delete the tasks of that cycle"),
        None => format!("its prerequisite {id} is missing. Cancel the tasks that wait for it"),
    }
}
