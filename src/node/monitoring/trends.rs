//! Samples the write rate, the replication lag and the number of tasks every few seconds, and keeps the last 30 minutes
//! in memory. So a chart has data from the moment it opens.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::{TrendSample, Trends};
use folkmoot_core::clock::{Clock, Slot};
use folkmoot_core::engine::{Liveness, Now, Replica};
use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::TaskState;
use parking_lot::Mutex;

use crate::Cluster;
use crate::fleet::tasks::Tasks;
use crate::monitoring::Monitor;

const SAMPLE_EVERY: Duration = Duration::from_secs(4);
/// 30 minutes, in 25 KB.
const SAMPLES_MAX: usize = 450;
/// A member on a quiet link reports rarely. An older report would look like lag.
const REPORT_AGE_MS_MAX: u64 = 1_000;

/// The recent samples of the write rate, the replication lag and the number of tasks, for charts. Each has its time,
/// and the oldest comes first.
#[derive(Debug, Default)]
pub(crate) struct TrendSamples(Mutex<VecDeque<(Instant, TrendSample)>>);

impl Cluster {
    /// The writes, the lag and the tasks of the last 30 minutes. A restart of the node clears them.
    pub fn trends(&self) -> Trends {
        let samples = self.monitor.trends.0.lock();
        let aged =
            samples.iter().map(|(at, sample)| TrendSample { age_ms: at.elapsed().as_millis() as u64, ..*sample });
        Trends { samples: aged.collect() }
    }
}

/// Takes the samples until the node stops.
pub(crate) async fn sample_regularly(monitor: Arc<Monitor>) {
    let mut due = tokio::time::interval(SAMPLE_EVERY);
    let mut previous = None;
    while monitor.node.tick(&mut due).await {
        // The first catch-up would look like a burst of writes.
        if monitor.node.lacks_data().is_some() {
            continue;
        }
        let clock = monitor.node.read_replica(|replica| replica.state().clock().clone());
        let now = Instant::now();
        let Some((then, before)) = previous.replace((now, clock.clone())) else { continue };
        let write_rate = count_missing_writes(&before, &clock, None) as f64 / now.duration_since(then).as_secs_f64();
        let sample = measure(&monitor, write_rate.round() as u64);
        let mut samples = monitor.trends.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((now, sample));
    }
}

fn measure(monitor: &Monitor, write_rate: u64) -> TrendSample {
    let queues = Tasks::of(&monitor.node).queues().unwrap_or_default();
    let tasks = |state: TaskState| queues.iter().filter_map(|(_, depth)| depth.get(&state)).sum::<u64>();
    TrendSample {
        age_ms: 0,
        write_rate,
        lag: monitor.node.read_replica(|replica| largest_lag(replica, monitor.node.now())),
        pending_tasks: tasks(TaskState::Pending),
        running_tasks: tasks(TaskState::Claimed) + tasks(TaskState::Running),
    }
}

/// The most writes that this node or a linked member lacks. The whole table of the lag would cost too much.
fn largest_lag(replica: &Replica, now: Now) -> u64 {
    let state = replica.state();
    let mut linked = Vec::new();
    let mut newest = state.clock().clone();
    for (id, peer) in replica.peers().iter() {
        // A member that has been off for a week would hide the lag of all others.
        let is_connected = peer.liveness != Liveness::Down && replica.members().is_present(id);
        let is_recent = now.mono_ms() <= peer.durable_at_ms(now) + REPORT_AGE_MS_MAX;
        if is_connected && is_recent && !peer.durable.is_empty() {
            newest.join(&peer.durable);
            // A member's writes can arrive before its next report. But it has everything that its process wrote.
            linked.push((&peer.durable, peer.replica.and_then(|own| state.replica_table().slot(&own))));
        }
    }
    let lags = linked.into_iter().map(|(clock, own)| count_missing_writes(clock, &newest, own));
    lags.fold(count_missing_writes(state.clock(), &newest, None), u64::max)
}

/// The number of writes in `newest` that `clock` lacks, without those of the replica `except`.
fn count_missing_writes(clock: &Clock, newest: &Clock, except: Option<Slot>) -> u64 {
    let above = newest.above(clock).filter(|(slot, _)| Some(*slot) != except);
    above.map(|(slot, seq)| seq.saturating_sub(clock.get(slot))).fold(0, u64::saturating_add)
}
