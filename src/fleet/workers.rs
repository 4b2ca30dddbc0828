//! The documents of *workers*, which are the hosts and programs that take tasks and VMs. This module reads and edits
//! their state and their capacity, and finds the workers that could take a piece of work.
//!
//! | field | merges | rule |
//! |---|---|---|
//! | `status` | `contested`, `gone` over `draining` over `active` | if two writes conflict, the one that gives the worker less work wins |
//! | `heartbeat`, `present_at` | `lww`, with a time to live; `map` | a silent worker gets no work: see [`presence`](crate::presence) |
//! | `capacity` | `contested`, last writer wins | cores and memory change together |
//! | `labels` | `map` | each label merges separately |
//! | `running_tasks` | `orset` | reported by the worker itself |
//! | `tasks_started`, `tasks_finished`, `listed_claims` | `pncounter` | increments on both sides of a partition add up: see [`figures`] |
//! | [`HOST_METRICS`], `node` | `lww` | only the host's own node writes them: see [`measurements`] |
//! | `automatic` | `lww` | a claim added the worker: see [`automatic`] |
//! | `left_drained` | `lww` | the worker is still drained when it returns |
//! | `metrics` | `map` of `lww` | each metric merges separately: see [`metrics`] |
//!
//! The first reservation on a worker turns its `capacity` into limits that a quorum decides: see
//! [`capacity`](crate::capacity). From then on, these limits are its capacity.

pub mod automatic;
mod drain;
pub mod figures;
pub mod measurements;
pub mod metrics;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use folkmoot_base::ParseError;
use folkmoot_base::shell;
pub use folkmoot_base::workers::{
    Assignment, Candidate, LABELS_MAX, RUNNING_MAX, Resources, SILENT, STATES, Selector, Status, Worker, WorkerSpec,
};
use folkmoot_core::clock::NodeId;
use folkmoot_core::document::{AddressError, Edit};
use folkmoot_core::engine::Replica;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

pub use self::automatic::AUTOMATIC_MAX;
pub use self::drain::{Withheld, admit, check_takes_work};
use super::name::{NameError, check_name};
use crate::broken_as_write_error;
use crate::capacity::CapacityError;
use crate::presence::PresenceFields;
use crate::write::WriteError;

/// The collection with one document for each worker.
pub const COLLECTION: &str = "workers";
/// The maximum number of resource kinds in one capacity.
pub const RESOURCES_MAX: usize = crate::capacity::RESOURCES_MAX;
/// The names of the measurements of a host.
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
pub fn is_self_reported(field: &str) -> bool {
    HOST_METRICS.contains(&field)
        || ["heartbeat", PresenceFields::WORKER.nodes, automatic::HOSTNAME, metrics::FIELD, "node", "running_tasks"]
            .contains(&field)
}

/// The node that reports this worker as its host.
pub fn node_of(replica: &Replica, worker: &str) -> Option<NodeId> {
    replica.view(&format!("{COLLECTION}/{worker}"))?.fields.get("node")?.as_str()?.parse().ok()
}

/// The capacity in the document of a worker. It counts until the voters have decided limits for the worker.
pub fn declared_capacity(replica: &Replica, worker: &str) -> Resources {
    let view = replica.view(&format!("{COLLECTION}/{worker}"));
    view.map(|view| worker_of(worker, &view.fields, false).capacity).unwrap_or_default()
}

fn status_of(name: Option<&str>) -> Status {
    Status::ALL.into_iter().find(|status| Some(status.name()) == name).unwrap_or(Status::Unknown)
}

fn set_status(status: Status) -> Edit {
    Edit::Set { field: "status".into(), value: status.name().into() }
}

fn check_resources(resources: &Resources) -> Result<(), WorkerError> {
    if resources.0.len() > RESOURCES_MAX {
        return Err(WorkerError::TooMany { what: "resources", max: RESOURCES_MAX });
    }
    Ok(resources.0.keys().try_for_each(|resource| check_name("a resource", resource))?)
}

/// The reason why an operation on a worker failed. Nothing was changed, unless the cause says otherwise.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WorkerError {
    /// A name is empty, is too long, or has control characters.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The worker would exceed a limit.
    #[error("a worker can have at most {max} {what}: remove one first")]
    TooMany {
        /// What is counted.
        what: &'static str,
        /// The highest allowed number.
        max: usize,
    },
    /// The text is not a list of `name=value` pairs.
    #[error(transparent)]
    Selector(#[from] ParseError),
    /// The worker has left, and must register again.
    #[error("worker `{0}` has left: add it again with `folkmoot worker register`")]
    Gone(String),
    /// Only the host with this name can be undrained.
    #[error(
        "the host of this worker is drained: run `folkmoot worker drain {undo}` first",
        undo = shell::operand_with(.0, "--undo")
    )]
    HostDrained(String),
    /// The worker shares the capacity of this host, which would count twice.
    #[error(
        "this worker shares the capacity and the labels of its host, so run `folkmoot worker update {host}`. To give \
         it its own, in addition to those of the host, run `folkmoot worker register`",
        host = shell::operand(.0)
    )]
    SharesHost(String),
    /// The node itself measures the metric with this name.
    #[error("the node measures `{0}` itself: choose another name for your metric")]
    Measured(String),
    /// The value of this metric is out of range.
    #[error("the value of metric `{0}` must be a number from -1e100 to 1e100")]
    Value(String),
    /// This node knows no worker with this id.
    #[error("there is no worker `{0}` on this node")]
    NotFound(String),
    /// A name is not valid.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// The limits of the worker could not be changed.
    #[error(transparent)]
    Capacity(#[from] CapacityError),
    /// The write failed. The cause says whether it was applied.
    #[error(transparent)]
    Write(#[from] WriteError),
}

broken_as_write_error!(WorkerError);

/// Reads a worker from its document. `alive` means that its heartbeat has not expired. The metrics stay empty,
/// because their ages are not in the fields: see [`metrics::read`]. Its claims are missing too: see [`figures`].
pub fn worker_of(id: &str, fields: &Map<String, Json>, alive: bool) -> Worker {
    let integer = |field: &str| fields.get(field).and_then(Json::as_i64).unwrap_or_default();
    let labels = fields.get("labels").and_then(Json::as_object).into_iter().flatten();
    let running = fields.get("running_tasks").and_then(Json::as_array).into_iter().flatten();
    // A claim at one node and a registration at another can create the document at the same time.
    let is_registered = ["node", "capacity", "labels"].iter().any(|field| fields.contains_key(*field));
    let automatic = fields.get(automatic::FIELD).filter(|_| !is_registered);
    let figure = |name: &str| Some((name.to_owned(), fields.get(name)?.clone()));
    Worker {
        id: id.to_owned(),
        status: status_of(fields.get("status").and_then(Json::as_str)),
        alive,
        heartbeat_ms: PresenceFields::WORKER.last_heartbeat_ms(fields),
        capacity: fields.get("capacity").and_then(|json| Resources::deserialize(json).ok()).unwrap_or_default(),
        labels: labels.filter_map(|(label, value)| Some((label.clone(), value.as_str()?.to_owned()))).collect(),
        automatic: automatic.is_some(),
        host: automatic.and_then(|it| it["host"].as_str()).map(str::to_owned),
        host_node: automatic.and_then(|it| it["node"].as_str()).map(str::to_owned),
        left_drained: fields.get("left_drained") == Some(&Json::Bool(true)),
        running_tasks: running.filter_map(Json::as_str).map(str::to_owned).collect(),
        tasks_started: integer("tasks_started"),
        tasks_finished: integer("tasks_finished"),
        tasks_failed: 0,
        tasks_lost: 0,
        node: fields.get("node").and_then(Json::as_str).map(str::to_owned),
        figures: HOST_METRICS.into_iter().filter_map(figure).collect(),
        metrics: BTreeMap::new(),
    }
}

/// Sets the status, for example to drain the worker or to let it take work again.
pub fn change_status(worker: &Worker, status: Status) -> Result<Vec<Edit>, WorkerError> {
    match worker.status {
        Status::Gone => Err(WorkerError::Gone(worker.id.clone())),
        _ => Ok(vec![set_status(status)]),
    }
}

/// Records a heartbeat. The worker can send a list of its running tasks. Tasks that are new in this list count as
/// started. Tasks that are no longer in the list count as finished.
pub fn heartbeat(worker: &Worker, running: Option<&BTreeSet<String>>, now_ms: u64) -> Result<Vec<Edit>, WorkerError> {
    if worker.status == Status::Gone {
        return Err(WorkerError::Gone(worker.id.clone()));
    }
    let mut edits = vec![heartbeat_edit(now_ms)];
    let Some(running) = running else { return Ok(edits) };
    if running.len() > RUNNING_MAX {
        return Err(WorkerError::TooMany { what: "running tasks", max: RUNNING_MAX });
    }
    running.iter().try_for_each(|task| check_name("a task", task))?;
    let of = |task: &String| ("running_tasks".to_owned(), Json::from(task.as_str()));
    let started: Vec<_> = running.difference(&worker.running_tasks).map(of).collect();
    let finished: Vec<_> = worker.running_tasks.difference(running).map(of).collect();
    let counts = [("tasks_started", started.len()), ("tasks_finished", finished.len())];
    edits.extend(started.into_iter().map(|(field, value)| Edit::Add { field, value }));
    edits.extend(finished.into_iter().map(|(field, value)| Edit::Remove { field, value }));
    let counts = counts.into_iter().filter(|(_, by)| *by > 0);
    edits.extend(counts.map(|(field, by)| Edit::Incr { field: field.into(), by: by as i64 }));
    Ok(edits)
}

/// Registers a new or known worker. The worker becomes active, unless it is draining.
pub fn register(now: Option<&Worker>, spec: &WorkerSpec, now_ms: u64) -> Result<Vec<Edit>, WorkerError> {
    let mut edits = update(now, spec)?;
    edits.push(heartbeat_edit(now_ms));
    edits.extend(registration_status_edit(now));
    Ok(edits)
}

/// Returns the status of a worker that registers, as an edit. Returns `None` if the worker is active or draining.
pub fn registration_status_edit(now: Option<&Worker>) -> Option<Edit> {
    let stays = now.is_some_and(|worker| matches!(worker.status, Status::Active | Status::Draining));
    let status = if now.is_some_and(|worker| worker.left_drained) { Status::Draining } else { Status::Active };
    (!stays).then(|| set_status(status))
}

/// Sets the capacity and the labels that `spec` contains. Everything else stays unchanged.
pub fn update(now: Option<&Worker>, spec: &WorkerSpec) -> Result<Vec<Edit>, WorkerError> {
    let mut edits = Vec::new();
    if now.is_some_and(|worker| worker.automatic) {
        edits.push(Edit::Unset { field: automatic::FIELD.into() });
    }
    if let Some(capacity) = &spec.capacity {
        check_resources(capacity)?;
        edits.push(Edit::Set { field: "capacity".into(), value: json!(capacity) });
    }
    let mut labels: BTreeSet<&String> = now.into_iter().flat_map(|worker| worker.labels.keys()).collect();
    for (label, value) in &spec.labels {
        check_name("a label", label)?;
        let field = "labels".to_owned();
        let key = label.clone();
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
    vec![set_status(Status::Gone), Edit::Set { field: "left_drained".into(), value: is_drained.into() }]
}

fn heartbeat_edit(now_ms: u64) -> Edit {
    Edit::Set { field: "heartbeat".into(), value: now_ms.into() }
}

/// The resources and labels that a piece of work requires of a worker. [`assign`] finds the workers that meet them.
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
    check_resources(&needs.needs)?;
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
