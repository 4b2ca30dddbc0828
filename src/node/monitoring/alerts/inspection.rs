//! Runs the *inspections*: periodic checks that read documents to find conditions for alerts, such as a VM that is down
//! or a queue that is stuck. They run in the background, so a request for the alerts reads no documents.
//!
//! Each inspection pauses in proportion to its own cost. So the slow check of many access tokens does not delay the
//! alert for a VM that runs on two hosts. An inspection that found nothing pauses longer, until something changes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use folkmoot_fleet::alerts::Condition;
use rustix::time::{ClockId, clock_gettime};

use super::{jobs, limits, queues, workload};
use crate::monitoring::Monitor;
use crate::monitoring::alerts::Alerts;
use crate::runtime::replica_lock::block_in_place;

const EVERY: Duration = Duration::from_secs(1);
/// An inspection takes at most 0.2 % of one core, unless it needs more than 60 ms.
const PAUSE_PER_COST: u32 = 500;
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// While nothing changes, only the passing time can bring a finding. An inspection then takes at most 0.02 %.
const QUIET_PAUSE_PER_COST: u32 = 5_000;
const QUIET_PAUSE_MIN: Duration = Duration::from_secs(5);
/// Slow voters delay the inspections by at most this time.
const CONFIRM_TIME_MAX: Duration = Duration::from_secs(5);

/// A periodic check that returns the conditions for alerts that hold now. It returns `None` if this node cannot tell at
/// the moment, and the earlier conditions then stay.
type Inspection = fn(&Monitor, &mut InspectionState) -> Option<Vec<Condition>>;

const INSPECTIONS: [(&str, Inspection); 12] = [
    ("conflicts", |monitor, _| Some(workload::inspect_conflicts(monitor))),
    ("recurrences", |monitor, _| Some(monitor.node.state.conflicts.recurrence_conditions(monitor.node.now()))),
    ("vms", |monitor, _| workload::inspect_vms(monitor)),
    ("services", |monitor, _| workload::inspect_services(monitor)),
    ("queues", |monitor, notes| notes.progress.inspect(monitor)),
    ("lost results", |monitor, _| Some(Vec::from_iter(queues::inspect_lost_results(monitor)))),
    ("failed tasks", |monitor, _| queues::inspect_failures(monitor)),
    ("jobs", |monitor, notes| notes.jobs.inspect(monitor)),
    ("unsent writes", |monitor, _| Some(monitor.members.unsent_conditions())),
    ("embeddings", |monitor, _| Some(Vec::from_iter(monitor.fleet.knowledge.shared().alert_condition()))),
    ("tokens", |monitor, notes| workload::inspect_tokens(monitor, &mut notes.counts.tokens)),
    ("limits", |monitor, notes| Some(limits::inspect(monitor, &mut notes.counts))),
];

/// The state that the periodic checks for alerts keep from one run to the next.
#[derive(Default)]
struct InspectionState {
    jobs: jobs::JobInspector,
    progress: queues::ProgressInspector,
    counts: limits::CachedUsageCounts,
}

/// The time at which an inspection, one of the periodic checks for alerts, runs again.
#[derive(Clone, Copy)]
struct InspectionDeadline {
    at: Instant,
    /// Set if the inspection found nothing: a later time, and the count of the node's activity. The inspection then
    /// waits until that time, unless the count changes.
    quiet: Option<(Instant, u64)>,
}

impl InspectionDeadline {
    fn is_due(&self, now: Instant, activity: u64) -> bool {
        self.at <= now && self.quiet.is_none_or(|(until, before)| until <= now || before != activity)
    }
}

/// Inspects the node until it stops.
pub(crate) async fn inspect_regularly(monitor: Arc<Monitor>) {
    let mut notes = InspectionState::default();
    let mut due = [InspectionDeadline { at: Instant::now(), quiet: None }; INSPECTIONS.len()];
    let mut ticks = tokio::time::interval(EVERY);
    while monitor.node.tick(&mut ticks).await {
        let now = Instant::now();
        let activity = monitor.node.inner.activity_count() + monitor.alerting.requests.load(Ordering::Relaxed);
        if !due.iter().any(|due| due.is_due(now, activity)) {
            continue;
        }
        block_in_place(|| {
            for ((name, inspect), due) in INSPECTIONS.iter().zip(&mut due).filter(|(_, it)| it.is_due(now, activity)) {
                let before = processor_time();
                let found = inspect(&monitor, &mut notes).map(|it| Alerts::of(&monitor).set_findings(name, it));
                let cost = processor_time().saturating_sub(before);
                let until = now + (cost * QUIET_PAUSE_PER_COST).clamp(QUIET_PAUSE_MIN, PAUSE_MAX);
                let quiet = (found == Some(false) && !notes.jobs.has_unconfirmed_losses()).then_some((until, activity));
                *due = InspectionDeadline { at: Instant::now() + (cost * PAUSE_PER_COST).min(PAUSE_MAX), quiet };
            }
        });
        tokio::select! {
            _ = tokio::time::timeout(CONFIRM_TIME_MAX, notes.jobs.confirm_lost_locks(&monitor)) => {}
            () = monitor.node.stopping() => return,
        }
    }
}

/// The processor time of this thread, which measures the cost of an inspection. It leaves out the time in which the
/// thread waits, because a busy host must not get its alerts later.
fn processor_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

pub(super) fn condition(kind: &str, subject: &str, text: String, advice: String) -> Condition {
    Condition { subject: subject.to_owned(), advice: Some(advice), ..Condition::new(kind, text) }
}

/// Converts a time for the text of an alert. Texts name times instead of ages, because subscribers get an event for
/// each new text.
pub(super) fn to_timestamp(wall_ms: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_second((wall_ms / 1_000).cast_signed()).unwrap_or_default()
}
