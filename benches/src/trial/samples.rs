//! Measures the nodes from outside. Each sample is also a line of `samples.jsonl`.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use folkmoot_lab::processes::{allocated_bytes, disk_bytes, processor_s};
use folkmoot_terminal::exit::Error;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::fleet::Fleet;
use super::journal::{Journal, create};
use super::network::sent_bytes;

#[derive(Debug, Clone, Copy)]
pub struct TrialMeasure {
    pub id: &'static str,
    pub title: &'static str,
    pub unit: &'static str,
}

pub const MEMORY: TrialMeasure = TrialMeasure { id: "memory", title: "Allocated memory", unit: "MB" };
pub const DISK: TrialMeasure = TrialMeasure { id: "disk", title: "Disk space", unit: "MB" };
pub const TRAFFIC: TrialMeasure = TrialMeasure { id: "idle-traffic", title: "Idle traffic, sent", unit: "kB/s" };
pub const PROCESSOR: TrialMeasure =
    TrialMeasure { id: "idle-processor", title: "Idle processor time", unit: "% of a core" };
pub const DATA: TrialMeasure = TrialMeasure { id: "data", title: "Size of the documents", unit: "MB" };
/// The parts of [`DISK`], in the order of [`disk_bytes_by_kind`].
pub const DISK_KINDS: [TrialMeasure; 5] = [
    TrialMeasure { id: "disk-store", title: "store", unit: "MB" },
    TrialMeasure { id: "disk-log", title: "log", unit: "MB" },
    TrialMeasure { id: "disk-history", title: "history", unit: "MB" },
    TrialMeasure { id: "disk-checkpoints", title: "checkpoints", unit: "MB" },
    TrialMeasure { id: "disk-other", title: "other files", unit: "MB" },
];

#[derive(Debug, Clone, Serialize)]
pub struct Sample {
    measure: &'static str,
    pub minute: f64,
    pub hosts: BTreeMap<usize, f64>,
}

#[derive(Debug)]
pub struct Samples {
    file: File,
    taken: RefCell<Vec<Sample>>,
    /// The process ids of the nodes that have run since the first sample.
    steady: RefCell<Option<BTreeMap<usize, u32>>>,
}

impl Samples {
    pub fn new(out: &Path) -> Result<Self, Error> {
        Ok(Self { file: create(&out.join("samples.jsonl"))?, taken: RefCell::default(), steady: RefCell::default() })
    }

    pub fn measure_sizes(&self, fleet: &Fleet, journal: &Journal) {
        let ids = fleet.process_ids();
        self.steady.borrow_mut().get_or_insert_with(|| ids.clone()).retain(|host, id| ids.get(host) == Some(&*id));
        self.add(
            MEMORY,
            ids.iter().filter_map(|(host, id)| Some((*host, allocated_bytes(*id)? as f64 / 1e6))),
            journal,
        );
        let disks = Vec::from_iter(ids.keys().map(|host| (*host, disk_bytes_by_kind(&fleet.data(*host)))));
        self.add(DISK, disks.iter().map(|(host, kinds)| (*host, kinds.iter().sum::<u64>() as f64 / 1e6)), journal);
        for (index, kind) in DISK_KINDS.into_iter().enumerate() {
            self.add(kind, disks.iter().map(|(host, kinds)| (*host, kinds[index] as f64 / 1e6)), journal);
        }
    }

    /// Measures rates for the time `length`. The trial must not write meanwhile.
    pub async fn measure_idle(&self, fleet: &Fleet, length: Duration, journal: &Journal) {
        let ids = fleet.process_ids();
        let counters = |id| Some([sent_bytes(id)? as f64 / 1e3, processor_s(id)? * 100.0]);
        let read = || ids.iter().filter_map(|(host, id)| Some((*host, counters(*id)?))).collect::<BTreeMap<_, _>>();
        let before = read();
        let start = Instant::now();
        sleep(length).await;
        let after = read();
        let seconds = start.elapsed().as_secs_f64();
        let [traffic, processor] = [(0, TRAFFIC), (1, PROCESSOR)].map(|(index, measure)| {
            let rate = |host: &usize| Some((*host, (after.get(host)?[index] - before.get(host)?[index]) / seconds));
            self.add(measure, ids.keys().filter_map(rate), journal)
        });
        journal.note(&format!("all idle nodes together send {traffic:.0} kB/s, and use {processor:.0} % of a core"));
        let mut sizes = Vec::new();
        for host in ids.keys() {
            sizes.extend(fleet.clients[*host].cluster_view().await.map(|view| (*host, view.bytes as f64 / 1e6)));
        }
        self.add(DATA, sizes.into_iter(), journal);
    }

    /// Returns the sum of the values.
    fn add(&self, measure: TrialMeasure, hosts: impl Iterator<Item = (usize, f64)>, journal: &Journal) -> f64 {
        let sample = Sample { measure: measure.id, minute: journal.minutes(), hosts: hosts.collect() };
        if let Err(error) = writeln!(&self.file, "{}", serde_json::to_string(&sample).unwrap_or_default()) {
            journal.note(&format!("cannot write samples.jsonl: {error}"));
        }
        let sum = sample.hosts.values().sum();
        self.taken.borrow_mut().push(sample);
        sum
    }

    pub fn of(&self, measure: TrialMeasure) -> Vec<Sample> {
        self.taken.borrow().iter().filter(|sample| sample.measure == measure.id).cloned().collect()
    }

    /// True if the node has never restarted. Only such a node can show a leak.
    pub fn is_steady(&self, host: usize) -> bool {
        self.steady.borrow().as_ref().is_some_and(|ids| ids.contains_key(&host))
    }
}

/// The log is inside the directory of the store. A node writes meanwhile, so a part can seem larger than its whole.
fn disk_bytes_by_kind(data: &Path) -> [u64; DISK_KINDS.len()] {
    let [all, store, log, history, checkpoints] =
        ["", "store", "store/log", "history", "checkpoints"].map(|dir| disk_bytes(&data.join(dir)));
    [store.saturating_sub(log), log, history, checkpoints, all.saturating_sub(store + history + checkpoints)]
}
