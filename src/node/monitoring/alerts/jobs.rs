//! Finds the conditions for the alerts `job_failed` and `job_missed`. A job is a command that
//! `folkmoot lock run --once` runs once in each period, on one host of the cluster.

use std::collections::BTreeMap;

use folkmoot_contract::base::shell;
use folkmoot_core::engine::paxos::LeaseState;
use folkmoot_core::engine::{Now, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::alerts::Condition;
use folkmoot_fleet::runs::{COLLECTION, FIELD, JobRun, RunHistory, RunState};
use serde::Deserialize;

use super::inspection::{condition, to_timestamp};
use crate::cluster::lock::RawLock;
use crate::monitoring::Monitor;

/// How far the start of a run may be ahead of this node's clock. It is a whole day, because a wrong time zone is no
/// reason to ignore a run.
const AHEAD_MS_MAX: u64 = 86_400_000;
/// A member that does not vote reads the lock of a running job after this time for each member, in ms. So all of them
/// together ask at most once a second.
const READ_PAUSE_MS_EACH: u64 = 1_000;
const READ_PAUSE_MS_MIN: u64 = 5_000;

/// Checks the periodic jobs for alerts, and remembers the runs that seem to have lost their lock. If the host of a run
/// dies, it reports no end, and the run stays recorded as running. Only the voters see that the lease of its lock is
/// over, so the other members ask them from time to time.
#[derive(Default)]
pub(super) struct JobInspector {
    /// The locks and tokens of runs that seem to have lost their lock. The value is true if a quorum has confirmed it.
    lost: BTreeMap<(String, u64), bool>,
    /// The monotonic time of the next reads at a member that does not vote, in ms.
    read_due_ms: u64,
}

impl JobInspector {
    pub fn inspect(&mut self, monitor: &Monitor) -> Option<Vec<Condition>> {
        // Without a quorum, this node does not learn of new runs.
        let now = monitor.node.read_replica(|replica| {
            replica.membership().synced_until(monitor.node.now()).filter(|_| replica.membership().has_quorum())
        })?;
        let must_read = monitor.node.read_replica(|replica| self.is_read_due(replica, monitor.node.now()));
        let known = std::mem::take(&mut self.lost);
        let mut conditions = Vec::new();
        for (name, resolved) in monitor.node.documents(COLLECTION, None) {
            let Some(Ok(mut runs)) = resolved.view.fields.get(FIELD).map(RunHistory::deserialize) else { continue };
            for run in runs.items.iter_mut().filter(|run| run.state == RunState::Running) {
                let key = (name.clone(), run.token);
                let is_lost = known.get(&key) == Some(&true);
                if is_lost {
                    run.state = RunState::Unknown;
                }
                if is_lost || must_read || monitor.node.read_replica(|replica| seems_free(replica, &name, now)) {
                    self.lost.insert(key, is_lost);
                }
            }
            conditions.extend(failed(&name, &runs).into_iter().chain(missed(&name, &runs, now)));
        }
        Some(conditions)
    }

    /// Also plans the next reads. The pause varies, so that members which started together do not ask together.
    fn is_read_due(&mut self, replica: &Replica, now: Now) -> bool {
        if replica.consensus().is_voter(&replica.id().node) || now.mono_ms() < self.read_due_ms {
            return false;
        }
        let pause_ms = READ_PAUSE_MS_MIN.max(READ_PAUSE_MS_EACH * replica.members().present().count() as u64);
        self.read_due_ms = now.mono_ms() + rand::random_range(pause_ms..2 * pause_ms);
        true
    }

    /// True if [`JobInspector::confirm_lost_locks`] has a question for a quorum.
    pub fn has_unconfirmed_losses(&self) -> bool {
        self.lost.values().any(|is_lost| !is_lost)
    }

    /// Asks a quorum, because this voter may have missed a grant or a renewal.
    pub async fn confirm_lost_locks(&mut self, monitor: &Monitor) {
        for ((name, token), is_lost) in self.lost.iter_mut().filter(|(_, is_lost)| !**is_lost) {
            let Ok(lock) = RawLock::of(&monitor.node, name).read().await else { continue };
            *is_lost = lock.token != *token || lock.lease.is_none_or(|lease| lease == LeaseState::Expired);
        }
    }
}

fn seems_free(replica: &Replica, lock: &str, now: Now) -> bool {
    let ballots = replica.consensus();
    ballots.is_voter(&replica.id().node)
        && (!ballots.is_lock_held(lock) || replica.membership().lease_state(lock, now) == LeaseState::Expired)
}

/// The run with the latest start. One by a host whose clock was far ahead would hide all missed periods, so it does not
/// count. If all runs are ahead, this clock is behind.
fn last_start(runs: &RunHistory, now: Now) -> Option<&JobRun> {
    let past = runs.items.iter().filter(|run| run.started_ms <= now.wall_ms.saturating_add(AHEAD_MS_MAX));
    past.max_by_key(|run| run.started_ms)
}

fn failed(name: &str, runs: &RunHistory) -> Option<Condition> {
    let JobRun { period, holder, state, code, .. } = runs.unstarted.as_ref().or_else(|| runs.failure())?;
    let outcome = match state {
        RunState::Running | RunState::Done => return None,
        RunState::Failed if runs.unstarted.is_some() => "could not start its command".to_owned(),
        RunState::Failed => format!("has failed with exit code {}", code.unwrap_or_default()),
        RunState::Stopped => "was stopped, because it lost its lock".to_owned(),
        RunState::Unknown => "has lost its lock without a report, so its outcome is unknown".to_owned(),
    };
    let text = format!("the run of the job {name} for {period} on {holder} {outcome}");
    let advice = format!(
        "Read the output of the job on {holder}, and remove the cause. Then wait for the next period, or run \
         `folkmoot lock run {} {} --again -- COMMAND`",
        shell::quote(name),
        shell::option("--once", period)
    );
    Some(condition("job_failed", name, text, advice))
}

fn missed(name: &str, runs: &RunHistory, now: Now) -> Option<Condition> {
    let every_ms = runs.every_ms?.max(1);
    let last = last_start(runs, now)?;
    let JobRun { period, holder, started_ms, .. } = last;
    let due = to_timestamp(started_ms.saturating_add(every_ms));
    let text = format!("the job {name} was due at {due}, but has not started. Its last period is {period}");
    let advice = match last.state {
        RunState::Running => format!("The last run has not ended. Check whether it hangs on {holder}"),
        _ => format!(
            "Check the timer of the job on each host. If the job is retired, run `folkmoot rm {}`",
            shell::document(&format!("{COLLECTION}/{name}"))
        ),
    };
    let intervals = now.wall_ms.saturating_sub(*started_ms) as f64 / every_ms as f64;
    Some(Condition { value: Some(intervals), ..condition("job_missed", name, text, advice) })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const DAY_MS: u64 = 86_400_000;

    /// The record of a nightly job. Each run has its period, its state and the day of its start.
    fn nightly(runs: &[(&str, &str, u64)]) -> RunHistory {
        let item = |((period, state, day), token): (&(&str, &str, u64), u64)| {
            json!({
                "period": period, "state": state, "holder": "ash", "token": token, "id": "", "started_ms": day * DAY_MS,
            })
        };
        let items = Vec::from_iter(runs.iter().zip(1..).map(item));
        RunHistory::deserialize(json!({ "items": items, "every_ms": DAY_MS })).unwrap()
    }

    fn days_since_start(runs: &RunHistory, day: u64) -> Option<f64> {
        missed("backup", runs, Now { wall_ms: day * DAY_MS, mono_us: 0 })?.value
    }

    #[test]
    fn a_run_from_the_future_hides_neither_a_failure_nor_a_missed_period() {
        let runs = nightly(&[("2099", "done", 9_000), ("2026", "failed", 1_000)]);
        assert!(failed("backup", &runs).is_some());
        assert_eq!(days_since_start(&runs, 1_002), Some(2.0));
        assert_eq!(days_since_start(&runs, 0), None, "this node has started in 1970");
    }

    #[test]
    fn an_old_run_by_hand_does_not_make_a_job_late() {
        let runs = nightly(&[("manual-run", "done", 1_000), ("2027-03-02", "done", 1_009)]);
        assert_eq!(days_since_start(&runs, 1_010), Some(1.0));
    }
}
