//! The steps of a run, in order. Every run computes one hash over its steps. A recorded run also stores each step.

use serde::Serialize;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::names;

/// A step of a recorded run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Entry {
    /// Virtual time since the start, µs.
    pub at_us: u64,
    /// The node at which the step happened.
    #[serde(with = "names")]
    pub node: usize,
    /// The other node of a message or a link.
    #[serde(skip_serializing_if = "Option::is_none", with = "names")]
    pub peer: Option<usize>,
    /// The kind of a step.
    pub what: What,
    /// The step as readable text.
    pub text: String,
}

/// The kind of a step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum What {
    /// A process started.
    Start,
    /// A process ended.
    Stop,
    /// A client wrote.
    Write,
    /// A client read.
    Read,
    /// A write reached its durability.
    Acknowledged,
    /// A node sent a message.
    Send,
    /// A message reached its receiver.
    Arrive,
    /// A message was dropped.
    Lost,
    /// A link went up or down.
    Link,
    /// A disk did some work.
    Disk,
    /// A replica emitted an event.
    Event,
    /// A node raised an alert.
    Alert,
    /// A fault began.
    Fault,
    /// A fault ended.
    Healed,
    /// A check failed.
    Finding,
    /// A client learned that its write failed. `Failed` and `Unknown` occur only in runs with real processes.
    Failed,
    /// A client does not know whether its write was made.
    Unknown,
    /// A client got a lock, a task or a VM.
    Grant,
    /// It gave its lease up in time.
    Release,
    /// Its lease ran out.
    Expiry,
}

/// Holds the hash of all steps. In a recorded run, it also holds the steps. Two runs with the same hash took the same
/// steps.
#[derive(Debug, Default)]
pub struct Trace {
    hash: u64,
    entries: Option<Vec<Entry>>,
    dropped: u64,
}

/// The maximum number of recorded entries. Together they take about 150 MB. Further entries are only counted.
const ENTRIES_MAX: usize = 1_000_000;

impl Trace {
    /// A trace that keeps its steps, and not only their hash.
    pub fn recording() -> Self {
        Self { entries: Some(Vec::new()), ..Self::default() }
    }

    pub(super) fn is_recording(&self) -> bool {
        self.entries.is_some()
    }

    /// A digest of all steps so far.
    pub fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the kept steps, and the number of dropped ones.
    pub fn into_entries(self) -> (Vec<Entry>, u64) {
        (self.entries.unwrap_or_default(), self.dropped)
    }

    /// Adds a step to the hash. `detail` distinguishes steps that have the same time, node and kind.
    pub fn step(&mut self, at_us: u64, node: usize, what: What, detail: u64) {
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&at_us.to_le_bytes());
        bytes[8..16].copy_from_slice(&((node as u64) << 8 | what as u64).to_le_bytes());
        bytes[16..].copy_from_slice(&detail.to_le_bytes());
        self.hash = xxh3_64_with_seed(&bytes, self.hash);
    }

    /// Keeps the entry if this run is recorded.
    pub fn keep(&mut self, entry: impl FnOnce() -> Entry) {
        let Some(entries) = &mut self.entries else { return };
        if entries.len() < ENTRIES_MAX {
            entries.push(entry());
        } else {
            self.dropped += 1;
        }
    }
}
