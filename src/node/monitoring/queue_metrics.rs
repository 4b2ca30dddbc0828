//! The series about the queues of tasks. [`folkmoot_fleet::tasks::metrics`] chooses the queues that they name.

use std::collections::BTreeSet;

use folkmoot_fleet::tasks::TaskState;
use folkmoot_fleet::tasks::metrics::{QueueFigures, QueueReport, TaskTimes};

use crate::data::DataNode;
use crate::fleet::tasks::{RawQueue, Tasks};
use crate::fleet::unfit_tasks::FitCheck;
use crate::runtime::metrics::{Metric, MetricKind, gauge, labelled};

pub(super) fn queue_metrics(node: &DataNode) -> Vec<Metric> {
    let tasks = Tasks::of(node);
    let mut activity = tasks.activity().unwrap_or_default();
    let now_ms = node.now().mono_ms();
    // People scale their workers by the wait, so it leaves out the tasks that more workers would not help.
    let mut unfit = tasks.0.with_index(|index| BTreeSet::from_iter(index.requirements().cloned()));
    let mut check = FitCheck::of(node);
    unfit.retain(|wanted| check.reason(wanted).is_some());
    for queue in activity.iter_mut().filter(|queue| queue.waiting_ms.is_some()) {
        let waiting_ms = tasks.0.with_index(|index| index.waiting_ms_without(&queue.queue, &unfit, now_ms));
        queue.waiting_ms = waiting_ms.filter(|_| !RawQueue::of(node, &queue.queue).is_paused());
    }
    let QueueReport { queues, unnamed } = tasks.0.with_index(|index| index.metrics.report(&activity, now_ms));
    let count = |figures: &QueueFigures, state| figures.depth.get(&state).copied().unwrap_or_default();

    let mut metrics = vec![gauge("folkmoot_unnamed_queues", "Queues that share the empty label queue", unnamed as f64)];
    for state in TaskState::ALL {
        let total: u64 = queues.values().map(|figures| count(figures, state)).sum();
        let metric = gauge("folkmoot_queue_depth", "Tasks in all queues, by state", total as f64);
        metrics.push(labelled(metric, [("state", state.name())]));
    }
    for (queue, figures) in &queues {
        for state in TaskState::ALL {
            let metric = gauge("folkmoot_queue_tasks", "Tasks by queue and state", count(figures, state) as f64);
            metrics.push(labelled(metric, [("queue", queue), ("state", state.name())]));
        }
    }
    for series in [blocked, oldest_ready, waits, runs] {
        metrics.extend(queues.iter().map(|(queue, figures)| labelled(series(figures), [("queue", queue)])));
    }
    metrics
}

fn blocked(figures: &QueueFigures) -> Metric {
    gauge("folkmoot_queue_blocked_tasks", "Pending tasks that wait for a prerequisite", figures.blocked as f64)
}

fn oldest_ready(figures: &QueueFigures) -> Metric {
    let help = "The longest time that a task has been ready for a worker; 0 if none is ready";
    gauge("folkmoot_queue_oldest_ready_seconds", help, seconds(figures.oldest_ready_ms))
}

fn waits(figures: &QueueFigures) -> Metric {
    histogram(
        "folkmoot_queue_wait_seconds",
        "Time that a task was ready before this node handed it out",
        &figures.waits,
    )
}

fn runs(figures: &QueueFigures) -> Metric {
    histogram("folkmoot_queue_run_seconds", "Time from a claim until this node got the report", &figures.runs)
}

fn histogram(name: &'static str, help: &'static str, times: &TaskTimes) -> Metric {
    let buckets = times.buckets().map(|(end_ms, count)| (end_ms.map_or(f64::INFINITY, seconds), count)).collect();
    Metric { name, help, kind: MetricKind::Histogram { buckets }, labels: Vec::new(), value: seconds(times.sum_ms) }
}

fn seconds(ms: u64) -> f64 {
    ms as f64 / 1e3
}
