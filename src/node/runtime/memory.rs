//! The memory budget. It limits the memory of the whole process, so indexes and caches count too.
//!
//! The node turns the unused part of the budget into a limit for the size of its state. The replica then refuses local
//! writes that would exceed this limit.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use folkmoot_core::engine::Replica;
use folkmoot_system::process::Process;
use parking_lot::Mutex;

use super::trees::TreeBudget;

/// Writers measure the memory at most this often. A measurement asks the kernel.
const MEASURE_EVERY: Duration = Duration::from_millis(100);
/// A catch-up may always buffer this much, so that a node with a tiny budget still replicates.
const STAGED_BYTES_MIN: usize = 64 << 20;

/// The default budget if the host or the cgroup has this much memory. The last third is for the peaks of catch-ups and
/// checkpoints, and for the writes of peers.
fn default_budget(available_bytes: u64) -> u64 {
    available_bytes / 3 * 2
}

/// The memory limit of the process. It turns the unused memory into a limit on the growth of the replica's state.
#[derive(Debug)]
pub(crate) struct MemoryBudget {
    pub bytes: usize,
    pub trees: TreeBudget,
    state_bytes: AtomicUsize,
    state_bytes_max: AtomicUsize,
    meter: Mutex<MemoryMeter>,
}

impl MemoryBudget {
    pub fn new(bytes: Option<u64>) -> Self {
        let bytes = bytes.or_else(|| folkmoot_system::memory::bytes_max().map(default_budget));
        let bytes = bytes.and_then(|bytes| bytes.try_into().ok()).unwrap_or(usize::MAX);
        Self {
            bytes,
            trees: TreeBudget::new(bytes),
            state_bytes: AtomicUsize::new(0),
            state_bytes_max: AtomicUsize::new(usize::MAX),
            meter: Mutex::default(),
        }
    }

    /// The limit for the buffer of a catch-up. A larger state would not fit into the budget anyway.
    pub fn staged_bytes_max(&self) -> usize {
        self.bytes.clamp(STAGED_BYTES_MIN, usize::MAX / 2)
    }

    /// The part of the budget that the state does not take.
    pub fn bytes_beside_state(&self) -> usize {
        self.bytes.saturating_sub(self.state_bytes.load(Relaxed))
    }

    pub fn before_step(&self, replica: &mut Replica) {
        replica.limit_growth(self.state_bytes_max.load(Relaxed));
    }

    pub fn after_step(&self, replica: &Replica) {
        self.state_bytes.store(replica.state().bytes(), Relaxed);
    }

    /// Returns the memory in use, and adjusts the limit of the state.
    pub fn measure(&self) -> usize {
        let mut meter = self.meter.lock();
        if meter.at.is_none_or(|at| at.elapsed() >= MEASURE_EVERY) {
            let state = self.state_bytes.load(Relaxed);
            let process = Process::THIS.allocated_bytes().map_or(state, |bytes| bytes as usize);
            let process = meter.without_trees(state, process, self.trees.recent_bytes());
            meter.record(state, process);
            self.state_bytes_max.store(state.saturating_add(self.bytes).saturating_sub(meter.used), Relaxed);
        }
        meter.used
    }

    /// True if less than 1 % of the budget is left. The last write that fits rarely fills it exactly.
    pub fn is_full(&self) -> bool {
        self.measure() >= self.bytes - self.bytes / 100
    }
}

/// Estimates how much memory the process really uses, for the memory budget. After deletions, the allocator keeps most
/// of the freed memory for new documents, so the estimate subtracts that part from the memory of the process.
#[derive(Debug, Default)]
struct MemoryMeter {
    at: Option<Instant>,
    used: usize,
    /// The largest size of the state so far.
    peak_state: usize,
    /// The memory of the process when the state had that size.
    process_at_peak: usize,
    /// The memory of the process beside the state and the trees, at the last measurement.
    overhead: usize,
}

impl MemoryMeter {
    /// Leaves out the memory of large trees, which is free again soon. Otherwise one large request would make the node
    /// refuse the next ones. `trees` is an estimate, so it can only explain why the process has grown.
    fn without_trees(&mut self, state: usize, process: usize, trees: usize) -> usize {
        let process = process.saturating_sub(trees).max(process.min(state + self.overhead));
        self.overhead = process.saturating_sub(state);
        process
    }

    fn record(&mut self, state: usize, process: usize) {
        if state >= self.peak_state {
            self.peak_state = state;
            self.process_at_peak = process;
        }
        let returned = self.process_at_peak.saturating_sub(process);
        let reusable = (self.peak_state - state).saturating_sub(returned);
        // Memory in the swap space is not resident, but the state still needs it.
        self.at = Some(Instant::now());
        self.used = process.saturating_sub(reusable).max(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn freed_memory_counts_once_whether_or_not_the_allocator_returns_it() {
        let mut meter = MemoryMeter::default();
        let used =
            [(100, 130), (60, 130), (60, 110), (60, 90), (60, 80), (60, 150), (100, 50)].map(|(state, process)| {
                meter.record(state, process);
                meter.used
            });
        assert_eq!(used, [130, 90, 90, 90, 80, 110, 100]);
    }

    #[test]
    fn trees_do_not_count_and_do_not_hide_other_memory() {
        let mut meter = MemoryMeter::default();
        let steps = [(100, 130, 0), (110, 200, 90), (110, 250, 90), (110, 120, 90), (110, 200, 0)];
        let used = steps.map(|(state, process, trees)| meter.without_trees(state, process, trees));
        assert_eq!(used, [130, 140, 160, 120, 200]);
    }
}
