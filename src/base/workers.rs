//! Workers, and the candidates for a job.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json};

use crate::ParseError;
use crate::metrics::Metric;
use crate::name::shortened;
use crate::vms::Size;

/// The maximum number of labels of one worker or one selector.
pub const LABELS_MAX: usize = 64;

/// The declared status of a worker. Only the heartbeat shows whether the worker is alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "WorkerStatus")]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The worker takes new work.
    Active,
    /// The worker continues its tasks, and gets no new ones.
    Draining,
    /// The worker left.
    Gone,
    /// The status is missing, or this version of Folkmoot does not know it.
    Unknown,
}

impl Status {
    /// All variants, in the order of their declaration.
    pub const ALL: [Self; 4] = [Self::Active, Self::Draining, Self::Gone, Self::Unknown];

    /// The spelling in JSON and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Gone => "gone",
            Self::Unknown => "unknown",
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The amount of each resource, as a whole number. You can use `cpus`, `memory_mb` and your own resource names. At most
/// 16 resources are allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct Resources(pub BTreeMap<String, u64>);

impl Resources {
    /// A number of cores, and memory in MiB.
    pub fn new(cpus: u64, memory_mb: u64) -> Self {
        Self([("cpus".to_owned(), cpus), ("memory_mb".to_owned(), memory_mb)].into())
    }

    /// The amount of a resource, or 0.
    pub fn get(&self, resource: &str) -> u64 {
        self.0.get(resource).copied().unwrap_or_default()
    }

    /// Increases each amount by its counterpart in `more`.
    pub fn add(&mut self, more: &Self) {
        for (resource, amount) in &more.0 {
            let sum = self.0.entry(resource.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }

    /// Subtracts the resources in use.
    pub fn less(&self, taken: &Self) -> Self {
        let left = |(resource, amount): (&String, &u64)| (resource.clone(), amount.saturating_sub(taken.get(resource)));
        Self(self.0.iter().map(left).collect())
    }

    /// True if it names no resource.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if `needs` fits into these resources.
    pub fn covers(&self, needs: &Self) -> bool {
        self.shortfall(needs).is_none()
    }

    /// The first resource of which `needs` asks for more than there is, with the amount that it asks for.
    pub fn shortfall<'n>(&self, needs: &'n Self) -> Option<(&'n str, u64)> {
        needs.0.iter().map(|(resource, need)| (resource.as_str(), *need)).find(|(it, need)| self.get(it) < *need)
    }

    /// Returns how many times `needs` fits into these resources. Returns `None` if `needs` asks for nothing.
    pub fn fits(&self, needs: &Self) -> Option<u64> {
        needs.0.iter().filter_map(|(resource, need)| self.get(resource).checked_div(*need)).min()
    }
}

impl From<Size> for Resources {
    fn from(size: Size) -> Self {
        Self::new(size.cpus.into(), size.memory_mb)
    }
}

/// The labels and values that a worker must have, for example `zone=eu,disk=ssd`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct Selector(pub BTreeMap<String, String>);

impl Selector {
    /// True if it names no label, and so selects every worker.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if the worker has all these labels with these values.
    pub fn selects(&self, worker: &Worker) -> bool {
        self.0.iter().all(|(label, value)| worker.labels.get(label) == Some(value))
    }
}

impl FromStr for Selector {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let error = |text| {
            let text = shortened(text);
            ParseError::new(format!(
                "`{text}` is not a list of labels: write name=value pairs with different names, as in zone=eu,disk=ssd"
            ))
        };
        let mut labels = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (label, value) = pair.split_once('=').ok_or_else(|| error(pair))?;
            let label = label.trim().to_owned();
            let value = value.trim().to_owned();
            if labels.get(&label).is_some_and(|other| *other != value) {
                return Err(error(text));
            }
            labels.insert(label, value);
        }
        match labels.len() > LABELS_MAX {
            true => Err(ParseError::new(format!("a worker can have at most {LABELS_MAX} labels"))),
            false => Ok(Self(labels)),
        }
    }
}

/// The capacity and labels of a worker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct WorkerSpec {
    /// Replaces the whole capacity. If you omit this field, the capacity stays unchanged.
    #[serde(default)]
    pub capacity: Option<Resources>,
    /// The labels to set. A null value removes a label. All other labels stay unchanged.
    #[serde(default)]
    pub labels: BTreeMap<String, Option<String>>,
}

/// A worker, as read from its document.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Worker {
    /// The name of the worker.
    pub id: String,
    /// Whether the worker takes new work.
    pub status: Status,
    /// True if the heartbeat has not expired, according to the clock of the node that answers.
    pub alive: bool,
    /// The time of the last heartbeat that this node knows, by the clock of the node that got it. Other nodes learn
    /// only the first and the last one of a series, so use `alive`.
    pub heartbeat_ms: Option<u64>,
    /// The declared capacity. It is empty if none was declared.
    pub capacity: Resources,
    /// Properties by which work selects workers, such as `zone`.
    pub labels: BTreeMap<String, String>,
    /// True if a claim added the worker, and nobody has registered it. It is removed after a long silence.
    pub automatic: bool,
    /// The host of an automatic worker, if the worker named it. A drain of the host also drains this worker.
    pub host: Option<String>,
    /// The name of the node on that host, if it differs from the name of the host. Its drain has the same effect.
    pub host_node: Option<String>,
    /// True if the worker was drained when it left.
    #[serde(skip)]
    pub left_drained: bool,
    /// The tasks that the worker has claimed, or reports as running. Here and in the following figures, a host also has
    /// the work of its automatic workers.
    pub running_tasks: BTreeSet<String>,
    /// The number of attempts that the worker has begun, and not given back. An attempt counts until its task is
    /// deleted, by default one day after the task is done and seven days after it has failed. A task that the worker
    /// lists in a heartbeat counts for good.
    pub tasks_started: i64,
    /// The number of those that it has ended: with a result, with an error, or after a cancellation.
    pub tasks_finished: i64,
    /// The number of finished attempts that ended with an error.
    #[serde(default)]
    pub tasks_failed: i64,
    /// The number of attempts that the worker lost before it reported their end, usually because its lease ran out.
    #[serde(default)]
    pub tasks_lost: i64,
    /// The node on the worker's host. Null if the worker is a program that registered itself.
    pub node: Option<String>,
    /// The measurements of the worker's host, such as `cpu_percent` and `memory_used_bytes`.
    pub figures: Map<String, Json>,
    /// The metrics that the worker published and the measurements of its host, each with its age.
    pub metrics: BTreeMap<String, Metric>,
}

impl Worker {
    /// The other workers whose drain also drains this one.
    pub fn hosts(&self) -> impl Iterator<Item = &str> {
        self.host.iter().chain(&self.host_node).map(String::as_str).filter(|host| *host != self.id)
    }

    /// True if the worker is alive and takes work.
    pub fn is_active(&self) -> bool {
        self.alive && self.status == Status::Active
    }

    /// The state of the worker in one word. A worker is `silent` if it has not left but sends no heartbeat.
    pub fn state(&self) -> &'static str {
        match self.status {
            Status::Gone => Status::Gone.name(),
            _ if !self.alive => SILENT,
            status => status.name(),
        }
    }
}

/// The state of a worker that did not leave and sends no heartbeat.
pub const SILENT: &str = "silent";

/// A worker that can take a piece of work.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Candidate {
    /// The name of the worker.
    pub worker: String,
    /// The number of times that the work fits into the free capacity. Null if the work needs no resources.
    pub fits: Option<u64>,
    /// The part of the capacity that is not in use.
    pub free: Resources,
    /// The number of tasks that the worker reports as running.
    pub running: usize,
    /// The metric by which the workers were ranked, if the request named one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metric: Option<Metric>,
}

/// The workers that can take a piece of work, and the reasons why the other workers cannot.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[schemars(rename = "Candidates")]
pub struct Assignment {
    /// The candidates, sorted by `fits` with the highest value first. In a tie, the worker with fewer running tasks
    /// comes first. The worker id breaks any remaining tie. If the request names a metric, this metric decides the
    /// order.
    pub candidates: Vec<Candidate>,
    /// The number of rejected workers for each reason. A worker counts only under the first reason that applies. The
    /// reason can be the worker's state: `gone`, `silent`, `draining` or `unknown`. The other reasons are `automatic`,
    /// `labels`, `undeclared` (no capacity is known), `too_small` and `full`. A ranking by a metric adds `no_metric`,
    /// `stale` and `cutoff`.
    pub left_out: BTreeMap<String, u64>,
}

/// The maximum number of running tasks that one worker can report. The limit keeps a heartbeat within a few hundred
/// KiB.
pub const RUNNING_MAX: usize = 1_024;

/// All values that [`Worker::state`] can return.
pub const STATES: [&str; 5] = ["active", "draining", SILENT, "gone", "unknown"];
