//! Remembers the recent activity of the cluster, so that a chart has data from the moment it opens.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use folkmoot_contract::{Lag, TrendSample, Trends};
use folkmoot_fleet::tasks::TaskState;
use parking_lot::Mutex;
use tokio::time::MissedTickBehavior;

use crate::Cluster;
use crate::fleet::tasks::Tasks;
use crate::monitoring::Monitor;

/// Hosts write their heartbeats every 2 s. A multiple of this time gives an idle cluster an even rate.
const SAMPLE_EVERY: Duration = Duration::from_secs(4);
/// 30 minutes, in 25 KB.
const SAMPLES_MAX: usize = 450;

/// The samples with their times, the oldest first.
#[derive(Debug, Default)]
pub(crate) struct Samples(Mutex<VecDeque<(Instant, TrendSample)>>);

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
pub(crate) async fn sample(monitor: Arc<Monitor>) {
    let mut due = tokio::time::interval(SAMPLE_EVERY);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut previous = None;
    while monitor.node.tick(&mut due).await {
        // The first catch-up would look like a burst of writes.
        if monitor.node.lacks_data().is_some() {
            continue;
        }
        let (lag, now) = (monitor.members.lag(), Instant::now());
        let Some((then, writes)) = previous.replace((now, lag.writes)) else { continue };
        let write_rate = lag.writes.saturating_sub(writes) as f64 / now.duration_since(then).as_secs_f64();
        let sample = measure(&monitor, &lag, write_rate.round() as u64);
        let mut samples = monitor.trends.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back((now, sample));
    }
}

fn measure(monitor: &Monitor, lag: &Lag, write_rate: u64) -> TrendSample {
    let queues = Tasks::of(&monitor.node).queues().unwrap_or_default();
    let tasks = |state: TaskState| queues.iter().filter_map(|(_, depth)| depth.get(&state)).sum::<u64>();
    // A member that has been off for a week would hide the lag of all others.
    let connected = lag.members.iter().filter(|member| member.state != "down");
    TrendSample {
        age_ms: 0,
        write_rate,
        lag: connected.filter_map(|member| member.missing).max().unwrap_or(0),
        pending_tasks: tasks(TaskState::Pending),
        running_tasks: tasks(TaskState::Claimed) + tasks(TaskState::Running),
    }
}
