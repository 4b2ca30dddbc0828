//! The state and the capacity of workers. This module also finds the workers that could take a piece of work.
//!
//! | field | merges | rule |
//! |---|---|---|
//! | `status` | `contested`, `gone` over `draining` over `active` | if two writes conflict, the one that gives the worker less work wins |
//! | `heartbeat` | `lww`, with a time to live | a worker without a recent heartbeat gets no work |
//! | `capacity` | `contested`, last writer wins | cores and memory change together |
//! | `labels` | `map` | each label merges separately |
//! | `running_tasks` | `orset` | reported by the worker itself |
//! | `tasks_started`, `tasks_finished` | `pncounter` | increments on both sides of a partition add up |
//! | [`HOST_METRICS`], `node` | `lww` | only the host's own node writes them |
//! | `automatic` | `lww` | a claim added the worker: see [`automatic`] |
//! | `left_drained` | `lww` | the worker is still drained when it returns |
//! | `metrics` | `map` of `lww` | each metric merges separately: see [`metrics`] |
//!
//! This module does not enforce the declared capacity. Both sides of a partition can assign the same memory.

pub mod automatic;
mod drain;
pub mod metrics;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use folkmoot_core::document::Edit;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

pub use self::automatic::AUTOMATIC_MAX;
pub use self::drain::{Withheld, admit, check_takes_work};
use self::metrics::Metric;
use super::name::{NameError, check_name, shortened};
use super::vms::Size;

/// The collection with one document for each worker.
pub const COLLECTION: &str = "workers";
/// The maximum number of labels of one worker or one selector.
pub const LABELS_MAX: usize = 64;
/// The maximum number of resource kinds in one capacity.
pub const RESOURCES_MAX: usize = 16;
/// The maximum number of running tasks that one worker can report. The limit keeps a heartbeat within a few hundred
/// KiB.
pub const RUNNING_MAX: usize = 1_024;

/// The fields that hold the measurements of a host. The node on this host writes them every two seconds.
pub const HOST_METRICS: [&str; 8] = [
    "cpu_count",
    "cpu_percent",
    "disk_free_bytes",
    "disk_total_bytes",
    "load_1m",
    "memory_total_bytes",
    "memory_used_bytes",
    "uptime_s",
];

/// True if only the worker itself or its node writes this field.
pub fn is_own(field: &str) -> bool {
    HOST_METRICS.contains(&field)
        || ["heartbeat", automatic::HOSTNAME, metrics::FIELD, "node", "running_tasks"].contains(&field)
}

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

    fn of(name: Option<&str>) -> Self {
        Self::ALL.into_iter().find(|status| Some(status.name()) == name).unwrap_or(Self::Unknown)
    }

    fn set(self) -> Edit {
        Edit::Set { field: "status".into(), value: self.name().into() }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The amount of each resource, as a whole number. You can use `cpus`, `memory_mb` and your own resource names. At most
/// 16 resources are allowed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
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
    fn less(&self, taken: &Self) -> Self {
        let left = |(resource, amount): (&String, &u64)| (resource.clone(), amount.saturating_sub(taken.get(resource)));
        Self(self.0.iter().map(left).collect())
    }

    /// Returns how many times `needs` fits into these resources. Returns `None` if `needs` asks for nothing.
    fn fits(&self, needs: &Self) -> Option<u64> {
        needs.0.iter().filter_map(|(resource, need)| self.get(resource).checked_div(*need)).min()
    }

    fn check(&self) -> Result<(), WorkerError> {
        if self.0.len() > RESOURCES_MAX {
            return Err(WorkerError::TooMany { what: "resources", max: RESOURCES_MAX });
        }
        Ok(self.0.keys().try_for_each(|resource| check_name("a resource", resource))?)
    }
}

impl From<Size> for Resources {
    fn from(size: Size) -> Self {
        Self::new(size.cpus.into(), size.memory_mb)
    }
}

/// The labels and values that a worker must have, for example `zone=eu,disk=ssd`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(transparent)]
pub struct Selector(pub BTreeMap<String, String>);

impl Selector {
    /// True if the worker has all these labels with these values.
    pub fn selects(&self, worker: &Worker) -> bool {
        self.0.iter().all(|(label, value)| worker.labels.get(label) == Some(value))
    }
}

impl FromStr for Selector {
    type Err = WorkerError;

    fn from_str(text: &str) -> Result<Self, WorkerError> {
        let mut labels = BTreeMap::new();
        for pair in text.split(',').filter(|pair| !pair.is_empty()) {
            let (label, value) = pair.split_once('=').ok_or_else(|| WorkerError::Selector(shortened(pair)))?;
            let (label, value) = (label.trim().to_owned(), value.trim().to_owned());
            if labels.get(&label).is_some_and(|other| *other != value) {
                return Err(WorkerError::Selector(shortened(text)));
            }
            labels.insert(label, value);
        }
        match labels.len() > LABELS_MAX {
            true => Err(WorkerError::TooMany { what: "labels", max: LABELS_MAX }),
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
    /// The time of the last heartbeat, by the clock of the node that wrote it.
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
    /// The tasks that the worker has claimed, or reports as running.
    pub running_tasks: BTreeSet<String>,
    /// The number of tasks that the worker has begun.
    pub tasks_started: i64,
    /// The number of tasks that it has ended.
    pub tasks_finished: i64,
    /// The node on the worker's host. Null if the worker is a program that registered itself.
    pub node: Option<String>,
    /// The measurements of the worker's host, such as `cpu_percent` and `memory_used_bytes`.
    pub figures: Map<String, Json>,
    /// The metrics that the worker published and the measurements of its host, each with its age.
    pub metrics: BTreeMap<String, Metric>,
}

/// The reason why a change of a worker is refused. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    /// A name is empty, is too long, or has control characters.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The worker would exceed a limit.
    #[error("a worker can have at most {max} {what}")]
    TooMany {
        /// What is counted.
        what: &'static str,
        /// The highest allowed number.
        max: usize,
    },
    /// The text is not a list of `name=value` pairs.
    #[error("`{0}` is not a list of labels: write name=value pairs with different names, as in zone=eu,disk=ssd")]
    Selector(String),
    /// The worker has left, and must register again.
    #[error("worker `{0}` has left: add it again with `folkmoot worker register`")]
    Gone(String),
    /// Only the host with this name can be undrained.
    #[error("the host of this worker is drained: run `folkmoot worker undrain {0}` first")]
    HostDrained(String),
    /// The node itself measures the metric with this name.
    #[error("the node measures `{0}` itself: choose another name for your metric")]
    Measured(String),
    /// The value of this metric is out of range.
    #[error("the value of metric `{0}` must be a number from -1e100 to 1e100")]
    Value(String),
}

impl Worker {
    /// Reads a worker from its document. `alive` means that its heartbeat has not expired. The metrics stay empty,
    /// because their ages are not in the fields: see [`metrics::read`].
    pub fn of(id: &str, fields: &Map<String, Json>, alive: bool) -> Self {
        let integer = |field: &str| fields.get(field).and_then(Json::as_i64).unwrap_or_default();
        let labels = fields.get("labels").and_then(Json::as_object).into_iter().flatten();
        let running = fields.get("running_tasks").and_then(Json::as_array).into_iter().flatten();
        // A claim at one node and a registration at another can create the document at the same time.
        let is_registered = ["node", "capacity", "labels"].iter().any(|field| fields.contains_key(*field));
        let automatic = fields.get(automatic::FIELD).filter(|_| !is_registered);
        let figure = |name: &str| Some((name.to_owned(), fields.get(name)?.clone()));
        Self {
            id: id.to_owned(),
            status: Status::of(fields.get("status").and_then(Json::as_str)),
            alive,
            heartbeat_ms: fields.get("heartbeat").and_then(Json::as_u64),
            capacity: fields.get("capacity").and_then(|json| Resources::deserialize(json).ok()).unwrap_or_default(),
            labels: labels.filter_map(|(label, value)| Some((label.clone(), value.as_str()?.to_owned()))).collect(),
            automatic: automatic.is_some(),
            host: automatic.and_then(|it| it["host"].as_str()).map(str::to_owned),
            host_node: automatic.and_then(|it| it["node"].as_str()).map(str::to_owned),
            left_drained: fields.get("left_drained") == Some(&Json::Bool(true)),
            running_tasks: running.filter_map(Json::as_str).map(str::to_owned).collect(),
            tasks_started: integer("tasks_started"),
            tasks_finished: integer("tasks_finished"),
            node: fields.get("node").and_then(Json::as_str).map(str::to_owned),
            figures: HOST_METRICS.into_iter().filter_map(figure).collect(),
            metrics: BTreeMap::new(),
        }
    }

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

    /// Sets the status, for example to drain the worker or to let it take work again.
    pub fn become_status(&self, status: Status) -> Result<Vec<Edit>, WorkerError> {
        match self.status {
            Status::Gone => Err(WorkerError::Gone(self.id.clone())),
            now if now == status => Ok(Vec::new()),
            _ => Ok(vec![status.set()]),
        }
    }

    /// Records a heartbeat. The worker can send a list of its running tasks. Tasks that are new in this list count as
    /// started. Tasks that are no longer in the list count as finished.
    pub fn heartbeat(&self, running: Option<&BTreeSet<String>>, now_ms: u64) -> Result<Vec<Edit>, WorkerError> {
        if self.status == Status::Gone {
            return Err(WorkerError::Gone(self.id.clone()));
        }
        let mut edits = vec![beat(now_ms)];
        let Some(running) = running else { return Ok(edits) };
        if running.len() > RUNNING_MAX {
            return Err(WorkerError::TooMany { what: "running tasks", max: RUNNING_MAX });
        }
        running.iter().try_for_each(|task| check_name("a task", task))?;
        let of = |task: &String| ("running_tasks".to_owned(), Json::from(task.as_str()));
        let started: Vec<_> = running.difference(&self.running_tasks).map(of).collect();
        let finished: Vec<_> = self.running_tasks.difference(running).map(of).collect();
        let counts = [("tasks_started", started.len()), ("tasks_finished", finished.len())];
        edits.extend(started.into_iter().map(|(field, value)| Edit::Add { field, value }));
        edits.extend(finished.into_iter().map(|(field, value)| Edit::Remove { field, value }));
        let counts = counts.into_iter().filter(|(_, by)| *by > 0);
        edits.extend(counts.map(|(field, by)| Edit::Incr { field: field.into(), by: by as i64 }));
        Ok(edits)
    }
}

/// The state of a worker that did not leave and sends no heartbeat.
pub const SILENT: &str = "silent";

/// All values that [`Worker::state`] can return.
pub const STATES: [&str; 5] = ["active", "draining", SILENT, "gone", "unknown"];

/// Registers a new or known worker. The worker becomes active, unless it is draining.
pub fn register(now: Option<&Worker>, spec: &WorkerSpec, now_ms: u64) -> Result<Vec<Edit>, WorkerError> {
    let mut edits = update(now, spec)?;
    edits.push(beat(now_ms));
    edits.extend(arrive(now));
    Ok(edits)
}

/// Returns the status of a worker that registers, as an edit. Returns `None` if the worker is active or draining.
pub fn arrive(now: Option<&Worker>) -> Option<Edit> {
    let stays = now.is_some_and(|worker| matches!(worker.status, Status::Active | Status::Draining));
    let status = if now.is_some_and(|worker| worker.left_drained) { Status::Draining } else { Status::Active };
    (!stays).then(|| status.set())
}

/// Sets the capacity and the labels that `spec` contains. Everything else stays unchanged.
pub fn update(now: Option<&Worker>, spec: &WorkerSpec) -> Result<Vec<Edit>, WorkerError> {
    let mut edits = Vec::new();
    if now.is_some_and(|worker| worker.automatic) {
        edits.push(Edit::Unset { field: automatic::FIELD.into() });
    }
    if let Some(capacity) = &spec.capacity {
        capacity.check()?;
        edits.push(Edit::Set { field: "capacity".into(), value: json!(capacity) });
    }
    let mut labels: BTreeSet<&String> = now.into_iter().flat_map(|worker| worker.labels.keys()).collect();
    for (label, value) in &spec.labels {
        check_name("a label", label)?;
        let (field, key) = ("labels".to_owned(), label.clone());
        match value {
            Some(value) => {
                check_name("a label's value", value)?;
                labels.insert(label);
                edits.push(Edit::SetKey { field, key, value: value.as_str().into() });
            }
            None => {
                // A missing label needs no edit.
                if labels.remove(label) {
                    edits.push(Edit::UnsetKey { field, key });
                }
            }
        }
    }
    match labels.len() > LABELS_MAX {
        true => Err(WorkerError::TooMany { what: "labels", max: LABELS_MAX }),
        false => Ok(edits),
    }
}

/// Records that a worker leaves. Its running tasks stay listed, so that they can be given to others.
pub fn leave(worker: &Worker) -> Vec<Edit> {
    let is_drained = worker.status == Status::Draining || worker.status == Status::Gone && worker.left_drained;
    vec![Status::Gone.set(), Edit::Set { field: "left_drained".into(), value: is_drained.into() }]
}

fn beat(now_ms: u64) -> Edit {
    Edit::Set { field: "heartbeat".into(), value: now_ms.into() }
}

/// The requirements of a piece of work.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Needs {
    /// The resources that a worker must have free.
    #[serde(default)]
    pub needs: Resources,
    /// The labels that a worker must have.
    #[serde(default)]
    pub labels: Selector,
}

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

/// The reasons for rejecting a worker. Each reason comes with the text that users see.
pub const REASONS: [(&str, &str); 9] = [
    ("gone", "left"),
    (SILENT, "without a recent heartbeat"),
    ("draining", "draining"),
    ("unknown", "without a status"),
    ("automatic", "not registered"),
    ("labels", "without the labels"),
    ("undeclared", "without a declared capacity"),
    ("too_small", "too small"),
    ("full", "full"),
];

/// Ranks workers for a piece of work, and returns at most `limit` candidates. `taken` contains the resources that are
/// in use on each worker.
pub fn assign<'w>(
    workers: impl IntoIterator<Item = &'w Worker>,
    taken: &BTreeMap<String, Resources>,
    needs: &Needs,
    limit: usize,
) -> Result<Assignment, WorkerError> {
    needs.needs.check()?;
    let mut assignment = Assignment::default();
    for worker in workers {
        match consider(worker, taken.get(&worker.id), needs) {
            Ok(candidate) => assignment.candidates.push(candidate),
            Err(reason) => *assignment.left_out.entry(reason.to_owned()).or_default() += 1,
        }
    }
    assignment.candidates.sort_by(|a, b| {
        let rank = |candidate: &Candidate| (Reverse(candidate.fits), candidate.running);
        rank(a).cmp(&rank(b)).then_with(|| a.worker.cmp(&b.worker))
    });
    assignment.candidates.truncate(limit);
    Ok(assignment)
}

/// Returns the worker as a candidate, or the reason why it cannot take the work.
fn consider(worker: &Worker, taken: Option<&Resources>, needs: &Needs) -> Result<Candidate, &'static str> {
    if !worker.is_active() {
        return Err(worker.state());
    }
    // Such a worker takes tasks from queues. It does not expect other work.
    if worker.automatic {
        return Err("automatic");
    }
    if !needs.labels.selects(worker) {
        return Err("labels");
    }
    let free = worker.capacity.less(taken.unwrap_or(&Resources::default()));
    let fits = free.fits(&needs.needs);
    match fits {
        Some(0) if worker.capacity.0.is_empty() => Err("undeclared"),
        Some(0) if worker.capacity.fits(&needs.needs) == Some(0) => Err("too_small"),
        Some(0) => Err("full"),
        _ => Ok(Candidate { worker: worker.id.clone(), fits, free, running: worker.running_tasks.len(), metric: None }),
    }
}

#[cfg(test)]
mod tests;
