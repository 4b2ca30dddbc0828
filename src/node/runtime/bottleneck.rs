//! Finds the resource that currently limits the writes of this node, such as the store, the CPU or the replica's lock,
//! and reports it in the metrics.

use std::num::NonZero;
use std::sync::{LazyLock, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::Handle;

use super::metrics::{Metric, gauge, labelled};
use super::watchdog::DiskOperation;
use super::{front_thread, process};
use crate::runtime::handle::Runtime;

/// Each resource, and the busy share of the time at which it is a bottleneck. The first such resource counts, because
/// it also makes the later ones slower. The store counts as busy only while writers wait for it.
const RESOURCES: [(&str, f64); 5] = [("store", 0.1), ("cpu", 0.8), ("lock", 0.8), ("api", 0.7), ("log", 0.7)];

static PROCESSORS: LazyLock<u32> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get) as u32);

#[derive(Debug, Default)]
pub(crate) struct BottleneckDetector {
    front: OnceLock<Handle>,
    last: Mutex<Option<BusySample>>,
}

#[derive(Clone, Copy, Debug)]
struct BusySample {
    at: Instant,
    busy: [Duration; RESOURCES.len()],
    /// The busy shares since the sample before.
    shares: [f64; RESOURCES.len()],
}

impl BottleneckDetector {
    /// Call this for each write. The node learns from it which thread serves the API.
    pub fn record_writer_thread(&self) {
        if self.front.get().is_none()
            && let Some(front) = front_thread::runtime()
        {
            let _ = self.front.set(front);
        }
    }

    pub fn sample(&self, node: &Runtime) {
        let busy = [
            node.pressure.total_delay(),
            process::cpu_time() / *PROCESSORS,
            node.replica.total_write_hold(),
            self.front.get().map_or(Duration::ZERO, |front| front.metrics().worker_total_busy_duration(0)),
            node.watchdog.busy_time(DiskOperation::Commit),
        ];
        let mut last = self.last.lock();
        let share =
            |n: usize, last: BusySample| busy[n].saturating_sub(last.busy[n]).div_duration_f64(last.at.elapsed());
        let shares = std::array::from_fn(|n| last.map_or(0.0, |last| share(n, last).min(1.0)));
        *last = Some(BusySample { at: Instant::now(), busy, shares });
    }

    pub fn metrics(&self, node: &Runtime) -> Vec<Metric> {
        let shares = self.last.lock().map(|last| last.shares).unwrap_or_default();
        let present = match node.storage_trouble() {
            Some(_) => "disk",
            None if node.memory.is_full() => "memory",
            None => name(shares),
        };
        let names = RESOURCES.map(|(name, _)| name);
        let flags = ["none", "disk", "memory"].into_iter().chain(names).map(|name| {
            let help = "1 for the resource that limits the writes of this node now";
            labelled(gauge("folkmoot_bottleneck", help, f64::from(name == present)), [("resource", name)])
        });
        let shares = names.into_iter().zip(shares).map(|(name, share)| {
            let help = "The share of the last 2 s in which a resource was busy";
            labelled(gauge("folkmoot_busy_ratio", help, share), [("resource", name)])
        });
        let backlogs = node.backlogs().map(|(work, bytes)| {
            let help = "The data that waits for a kind of background work";
            labelled(gauge("folkmoot_backlog_bytes", help, bytes as f64), [("work", work)])
        });
        flags.chain(shares).chain(backlogs).collect()
    }
}

fn name(shares: [f64; RESOURCES.len()]) -> &'static str {
    RESOURCES.into_iter().zip(shares).find(|((_, limit), share)| share >= limit).map_or("none", |((name, _), _)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_log_is_the_bottleneck_only_if_nothing_else_is() {
        let shares = [[0.0, 0.3, 0.1, 0.3, 0.5], [0.0, 0.3, 0.1, 0.3, 0.9], [0.3, 0.3, 0.1, 0.3, 0.9]];
        assert_eq!(shares.map(name), ["none", "log", "store"]);
    }
}
