//! Collects what the parts of a replica produce while it handles one input: outputs for the caller, incidents for the
//! operator, and requests to commit changes to the disk.

mod timer;

use std::cmp::Reverse;
use std::collections::VecDeque;

use self::timer::CommitTimer;
use super::{Event, Incident, Limits, Now, Output};

/// Counters of what the replica has done since the process started, for metrics.
#[derive(Clone, Copy, Debug, Default)]
#[allow(missing_docs, reason = "only our own crates use it")]
pub struct ReplicaStatistics {
    pub ops_written: u64,
    pub ops_applied: u64,
    pub batches_sent: u64,
    pub batches_applied: u64,
    pub batches_duplicate: u64,
    /// Forwarded batches of other nodes, counted once for each receiver.
    pub batches_relayed: u64,
    pub batches_parked: u64,
    /// Batches that were quarantined because they are beyond a fence.
    pub batches_quarantined: u64,
    pub batches_dropped: u64,
    pub malformed: u64,
    pub refused: u64,
    pub pulls: u64,
    pub pulls_full: u64,
    pub pulls_broken: u64,
    pub cells_pulled: u64,
    pub bytes_pulled: u64,
    /// The size of the cells that sessions took over from earlier sessions.
    pub bytes_reused: u64,
    pub serves: u64,
    /// Sessions that compared states before anything was sent.
    pub compared: u64,
    /// Rounds of the self-check.
    pub checks: u64,
    /// Entries that a repair added or dropped.
    pub entries_mended: u64,
    pub windows_closed: u64,
    pub floors_raised: u64,
    /// The number of times that the collection floor rose early because there were too many tombstones.
    pub floors_forced: u64,
    pub commits: u64,
    pub flushes: u64,
    pub conflicts_detected: u64,
}

/// The buffer into which all parts of a replica put their outputs until the caller drains them. It also holds the
/// current incidents, the statistics, and the timer for the next commit.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub statistics: ReplicaStatistics,
    pub commit: CommitTimer,
    outputs: VecDeque<Output>,
    /// Oldest first, each with the wall-clock time in ms at which it last occurred.
    incidents: VecDeque<(u64, Incident)>,
    incidents_max: usize,
    /// The new incidents that the audit has not taken yet.
    unaudited_incidents: Vec<(u64, Incident)>,
}

impl Outbox {
    pub fn new(limits: &Limits) -> Self {
        Self { incidents_max: limits.incidents, ..Self::default() }
    }

    pub fn push(&mut self, output: Output) {
        self.outputs.push_back(output);
    }

    pub fn emit(&mut self, event: Event) {
        self.push(Output::Emit(event));
    }

    pub fn drain(&mut self) -> impl Iterator<Item = Output> + use<'_> {
        self.outputs.drain(..)
    }

    pub fn take_disk_write(&mut self) -> Option<Output> {
        self.outputs.remove(self.outputs.iter().position(|output| matches!(output, Output::Persist { .. }))?)
    }

    pub fn incidents(&self) -> impl Iterator<Item = &(u64, Incident)> {
        self.incidents.iter()
    }

    pub fn raise(&mut self, incident: Incident, now: Now) {
        // Raise each incident only once.
        if let Some((at_ms, _)) = self.incidents.iter_mut().find(|(_, known)| *known == incident) {
            *at_ms = now.wall_ms;
            return;
        }
        if self.incidents.len() == self.incidents_max {
            // The alert of a lasting incident would be resolved although its cause remains. So the oldest event goes
            // first, and then the oldest incident of the most frequent kind, whose alert the others keep alive.
            let kinds = || self.incidents.iter().map(|(_, known)| known.kind());
            let frequency = |kind: &str| kinds().filter(|other| *other == kind).count();
            let event = self.incidents.iter().position(|(_, known)| !known.is_persistent());
            let common = || Some(kinds().enumerate().min_by_key(|(_, kind)| Reverse(frequency(kind)))?.0);
            let dropped = event.or_else(common).unwrap_or(0);
            self.incidents.remove(dropped);
        }
        self.incidents.push_back((now.wall_ms, incident.clone()));
        self.unaudited_incidents.push((now.wall_ms, incident.clone()));
        self.emit(Event::Incident(incident));
    }

    /// Removes incidents whose cause is gone.
    pub fn clear_incidents(&mut self, over: impl Fn(&Incident) -> bool) {
        self.incidents.retain(|(_, incident)| !over(incident));
    }

    /// True if a matching incident exists. Use this to avoid repeating an incident in which only the numbers changed.
    pub fn has_incident(&self, same: impl Fn(&Incident) -> bool) -> bool {
        self.incidents.iter().any(|(_, incident)| same(incident))
    }

    pub fn has_unaudited_incidents(&self) -> bool {
        !self.unaudited_incidents.is_empty()
    }

    pub fn take_unaudited_incidents(&mut self) -> Vec<(u64, Incident)> {
        std::mem::take(&mut self.unaudited_incidents)
    }
}
