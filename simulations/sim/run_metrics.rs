//! Measures how fast the writes of clients spread, and how many bytes that takes. Meant for large clusters.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::Serialize;

use super::world::World;

/// Measurements since the first write of a client.
#[derive(Clone, Debug, Default)]
pub struct Spread {
    /// The time that each write took to reach each other node, µs. Nodes that were ever paused or stopped do not count.
    delays_us: Vec<u32>,
    /// Messages and bytes sent, by kind.
    pub sent: BTreeMap<&'static str, (u64, u64)>,
    began_us: u64,
    applied_before: u64,
    received_before: u64,
    /// The bytes that each host has sent and received in the last third of the time before the workload.
    idle_bytes: BTreeMap<usize, u64>,
}

/// The results of the measurements.
#[derive(Clone, Debug, Default, Serialize)]
pub struct RunMetrics {
    /// The number of deliveries. Each write counts once for each node that it reached.
    pub deliveries: u64,
    /// The median delay of a delivery, in milliseconds.
    pub p50_ms: f64,
    /// The 99th percentile of that delay.
    pub p99_ms: f64,
    /// The longest such delay.
    pub max_ms: f64,
    /// The number of received batches divided by the number of applied batches. Without duplicates, the ratio is 1.
    pub copies: f64,
    /// The total size of the messages between nodes.
    pub bytes: u64,
    /// The share of `bytes` that carried neither batches nor cells of a catch-up.
    pub control_share: f64,
    /// The same bytes, for each kind of message.
    pub bytes_by_kind: BTreeMap<&'static str, u64>,
    /// The control traffic of one node, in bytes per second.
    pub control_bytes_per_node_s: f64,
    /// The traffic of the median node in the last third of the time before the workload, in bytes per second.
    pub idle_bytes_per_node_s: f64,
}

impl Spread {
    /// Records that a write reached a node after `us` microseconds.
    pub fn delivered(&mut self, us: u64) {
        self.delays_us.push(u32::try_from(us).unwrap_or(u32::MAX));
    }
}

impl World {
    /// Batches applied and received since the start, over all nodes.
    fn batches(&self) -> (u64, u64) {
        let all = self.hosts.iter().filter_map(|host| host.replica()).map(|replica| replica.statistics());
        all.fold((0, 0), |(applied, received), statistics| {
            (applied + statistics.batches_applied, received + statistics.batches_applied + statistics.batches_duplicate)
        })
    }

    /// Starts the measurement at the first write of a client. Earlier traffic is left out.
    pub(super) fn spread_begins(&mut self) {
        let (applied_before, received_before) = self.batches();
        let began_us = self.now_us;
        let idle_bytes = std::mem::take(&mut self.spread.idle_bytes);
        self.spread = Spread { began_us, applied_before, received_before, idle_bytes, ..Spread::default() };
    }

    fn idle_us(&self) -> Range<u64> {
        let from_us = self.plan.scenario.workload.from.as_us();
        from_us / 3 * 2..from_us
    }

    pub(super) fn count_idle(&mut self, hosts: [usize; 2], bytes: usize) {
        if self.idle_us().contains(&self.now_us) {
            hosts.into_iter().for_each(|host| *self.spread.idle_bytes.entry(host).or_default() += bytes as u64);
        }
    }

    pub fn metrics(&mut self) -> RunMetrics {
        let (applied, received) = self.batches();
        // A restarted node counts from zero again.
        let applied = applied.saturating_sub(self.spread.applied_before);
        let received = received.saturating_sub(self.spread.received_before);
        let mut idle_bytes = Vec::from_iter(self.spread.idle_bytes.values().copied());
        idle_bytes.sort_unstable();
        let idle_s = (self.idle_us().end - self.idle_us().start).max(1) as f64 / 1e6;
        let delays = &mut self.spread.delays_us;
        delays.sort_unstable();
        let at = |share: f64| {
            let index = (delays.len().saturating_sub(1) as f64 * share).round() as usize;
            f64::from(delays.get(index).copied().unwrap_or(0)) / 1_000.0
        };
        let bytes: u64 = self.spread.sent.values().map(|(_, bytes)| bytes).sum();
        let payload: u64 =
            ["batch", "sync chunk"].iter().filter_map(|kind| self.spread.sent.get(kind)).map(|s| s.1).sum();
        let seconds = (self.now_us - self.spread.began_us) as f64 / 1e6;
        RunMetrics {
            idle_bytes_per_node_s: idle_bytes.get(idle_bytes.len() / 2).map_or(0.0, |bytes| *bytes as f64 / idle_s),
            deliveries: delays.len() as u64,
            p50_ms: at(0.5),
            p99_ms: at(0.99),
            max_ms: at(1.0),
            copies: received as f64 / applied.max(1) as f64,
            bytes,
            control_share: (bytes - payload) as f64 / bytes.max(1) as f64,
            bytes_by_kind: self.spread.sent.iter().map(|(kind, (_, bytes))| (*kind, *bytes)).collect(),
            control_bytes_per_node_s: (bytes - payload) as f64 / seconds.max(0.001) / self.hosts.len().max(1) as f64,
        }
    }
}
