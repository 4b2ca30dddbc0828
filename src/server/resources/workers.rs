//! `/v1/workers` and `/v1/assign`: manages workers, and finds suitable workers for a piece of work.

use folkmoot_contract::{
    OwnWorker, PublishedMetrics, Role, WorkNeeds, Worker, WorkerHeartbeat, WorkerMetrics, WorkerPage, WorkerWork,
};
use folkmoot_fleet::name::NAME_MAX;
use folkmoot_fleet::workers;
use folkmoot_fleet::workers::{Assignment, Needs, Status, WorkerError, WorkerSpec};
use folkmoot_node::{Receipt, WorkerFilter};

use crate::http::operation::{ApiRequest, HandlerResult, Operations};
use crate::http::permission::Subject;
use crate::http::problem::{Kind, OF_WRITES, Problem};
use crate::http::query::{AFTER, LIMIT, Parameter};

const WRITES: &[&[Kind]] = &[OF_WRITES, &[Kind::NotFound, Kind::BadWorker, Kind::Frozen, Kind::DoesNotFit]];

static STATUS: Parameter = Parameter::one_of(
    "status",
    &["active", "draining", "gone", "unknown"],
    "Only workers with this status, alive or not.",
);
static ACTIVE: Parameter =
    Parameter::flag("active", "Only workers that accept work and are alive by this node's clock.");
static LABELS: Parameter = Parameter::text("labels", 4_096, "Only workers with these labels: `zone=eu,disk=ssd`.");
static NAME: Parameter = Parameter::text("name", NAME_MAX, "Only the metric with this name.");
/// The maximum number of workers in one answer of `/v1/assign`.
const CANDIDATES_MAX: usize = 1_000;

pub(crate) fn operations(api: &mut Operations) {
    api.on("GET /v1/workers", "listWorkers", list)
        .needs(Role::Read, Subject::Collection(workers::COLLECTION))
        .description(
            "Lists workers, in the order of their ids. A page can be short, or empty, and still have a `next`.",
        )
        .takes(&[&STATUS, &ACTIVE, &LABELS, &AFTER, &LIMIT])
        .problems(&[Kind::BadWorker]);
    api.on("GET /v1/workers/{id}", "readWorker", read)
        .needs(Role::Read, Subject::Item(workers::COLLECTION))
        .description(
            "Shows a worker: its status, its capacity and what is free, its tasks, and whether it is alive by this node's clock.",
        )
        .problems(&[Kind::NotFound]);
    api.on("GET /v1/own-worker", "readOwnWorker", own).needs(Role::Read, Subject::Nothing).description(
        "Names the worker that stands for the caller's host. Commands and libraries use it if you name no worker.",
    );
    api.on("GET /v1/workers/{id}/work", "readWorkerWork", work)
        .needs(Role::Read, Subject::Item(workers::COLLECTION))
        .description("Counts the tasks and VMs of a worker. A drain is complete when both are 0, and `stale` is false.")
        .problems(&[Kind::NotFound]);
    api.on("PUT /v1/workers/{id}", "registerWorker", register)
        .needs(Role::Write, Subject::Item(workers::COLLECTION))
        .honours_key()
        .description(
            "Registers a worker with its capacity and labels, or brings it back. It gets work unless it is drained. \
             It must send a heartbeat within 15 s.",
        )
        .problems_of(WRITES)
        .problems_of(super::capacity::PROBLEMS);
    api.on("PATCH /v1/workers/{id}", "updateWorker", update)
        .needs(Role::Write, Subject::Item(workers::COLLECTION))
        .honours_key()
        .description("Changes the capacity and labels of a worker. This is not a heartbeat.")
        .problems_of(WRITES)
        .problems_of(super::capacity::PROBLEMS);
    api.on("DELETE /v1/workers/{id}", "leaveWorker", leave)
        .needs(Role::Write, Subject::Item(workers::COLLECTION))
        .honours_key()
        .description("Marks a worker as gone, until it registers again. Its document stays.")
        .problems_of(WRITES);
    api.on("POST /v1/workers/{id}/heartbeat", "heartbeatWorker", heartbeat)
        .needs(Role::Write, Subject::Item(workers::COLLECTION))
        .honours_key()
        .description(
            "Sends a heartbeat. `running_tasks` lists all tasks that the worker runs: new ones count as started, \
             missing ones as finished. The answer does not wait for a disk.",
        )
        .problems_of(WRITES);
    api.on("POST /v1/workers/{id}/metrics", "publishWorkerMetrics", publish)
        .needs(Role::Write, Subject::Item(workers::COLLECTION))
        .needs_no_key()
        .description(
            "Publishes metrics of a worker. A value is stale after 15 s, so publish it again even if it is unchanged. \
             This is not a heartbeat. The answer does not wait for a disk.",
        )
        .problems_of(WRITES);
    api.on("GET /v1/worker-metrics", "listWorkerMetrics", metrics)
        .needs(Role::Read, Subject::Collection(workers::COLLECTION))
        .description("Shows each metric of the workers: the values with their ages, and their sum, mean and extremes.")
        .takes(&[&NAME, &LABELS])
        .problems(&[Kind::BadWorker]);
    api.on("POST /v1/workers/{id}/drain", "drainWorker", drain)
        .needs(Role::Write, Subject::Item(workers::COLLECTION))
        .honours_key()
        .description("Drains a worker: it gets no new work until it is undrained, even if it registers again.")
        .problems_of(WRITES);
    api.on("DELETE /v1/workers/{id}/drain", "undrainWorker", undrain)
        .needs(Role::Write, Subject::Item(workers::COLLECTION))
        .honours_key()
        .description("Lets a drained worker get work again.")
        .problems_of(WRITES);
    api.on("POST /v1/assign", "assignWork", assign)
        .needs(Role::Read, Subject::Collection(workers::COLLECTION))
        .needs_no_key()
        .description(
            "Lists the active workers that can take a piece of work, the best first. Workers are ranked by how many \
             times the work fits into their free capacity. In a tie, the worker with fewer tasks comes first, then the \
             one with the lower id. `left_out` says how many workers were excluded for each reason. Nothing is \
             reserved: two requests at the same time may get the same worker. With `by`, a metric ranks the workers, \
             and a worker without a fresh value is excluded.",
        )
        .problems(&[Kind::BadWorker]);
}

async fn list(req: ApiRequest) -> HandlerResult<WorkerPage> {
    let status = req.params.text(&STATUS);
    let filter = WorkerFilter {
        status: status.and_then(|name| Status::ALL.into_iter().find(|status| status.name() == name)),
        active: req.params.flag(&ACTIVE),
        labels: req.params.text(&LABELS).unwrap_or_default().parse().map_err(WorkerError::Selector)?,
    };
    req.node.workers().fetch_measurements().await;
    let (workers, next) = req.node.workers().list(&filter, req.params.after(), req.params.limit())?;
    Ok((Vec::from_iter(workers.into_iter().map(|worker| with_free(&req, worker))), next).into())
}

fn with_free(req: &ApiRequest, worker: workers::Worker) -> Worker {
    let free = req.node.workers().free(&worker);
    Worker::new(worker, free)
}

async fn read(req: ApiRequest) -> HandlerResult<Worker> {
    let workers = req.node.workers();
    let mut worker = workers.get(req.name())?;
    if worker.node.as_ref().is_some_and(|node| *node != req.node.id().to_string()) {
        workers.fetch_measurements().await;
        worker = workers.get(req.name())?;
    }
    Ok(with_free(&req, worker))
}

async fn own(req: ApiRequest) -> HandlerResult<OwnWorker> {
    Ok(OwnWorker { worker: req.own_node().map(str::to_owned) })
}

async fn work(req: ApiRequest) -> HandlerResult<WorkerWork> {
    Ok(req.node.workers().work(req.name())?)
}

async fn register(req: ApiRequest, spec: WorkerSpec) -> HandlerResult<Receipt> {
    Ok(req.node.workers().register(req.name(), &spec).await?)
}

async fn update(req: ApiRequest, spec: WorkerSpec) -> HandlerResult<Receipt> {
    Ok(req.node.workers().update(req.name(), &spec).await?)
}

async fn leave(req: ApiRequest) -> HandlerResult<Receipt> {
    Ok(req.node.workers().leave(req.name()).await?)
}

async fn heartbeat(req: ApiRequest, WorkerHeartbeat { running_tasks }: WorkerHeartbeat) -> HandlerResult<Receipt> {
    Ok(req.node.workers().heartbeat(req.name(), running_tasks.as_ref()).await?)
}

async fn publish(req: ApiRequest, PublishedMetrics { metrics }: PublishedMetrics) -> HandlerResult<Receipt> {
    Ok(req.node.workers().publish(req.name(), &metrics).await?)
}

async fn metrics(req: ApiRequest) -> HandlerResult<WorkerMetrics> {
    let labels = req.params.text(&LABELS).unwrap_or_default().parse().map_err(WorkerError::Selector)?;
    req.node.workers().fetch_measurements().await;
    let mut metrics = req.node.workers().metrics(&labels)?;
    metrics.retain(|name, _| req.params.text(&NAME).is_none_or(|wanted| wanted == name.as_str()));
    Ok(WorkerMetrics { metrics })
}

async fn drain(req: ApiRequest) -> HandlerResult<Receipt> {
    Ok(req.node.workers().drain(req.name()).await?)
}

async fn undrain(req: ApiRequest) -> HandlerResult<Receipt> {
    Ok(req.node.workers().undrain(req.name()).await?)
}

async fn assign(req: ApiRequest, WorkNeeds { needs, labels, by, limit }: WorkNeeds) -> HandlerResult<Assignment> {
    let workers = req.node.workers();
    let needs = Needs { needs, labels };
    let limit = limit.min(CANDIDATES_MAX);
    Ok(match by {
        Some(ranking) => workers.assign_by(&needs, &ranking, limit).await?,
        None => workers.assign(&needs, limit)?,
    })
}

impl From<WorkerError> for Problem {
    fn from(error: WorkerError) -> Self {
        let said = error.to_string();
        match error {
            WorkerError::NotFound(_) => {
                Self::new(Kind::NotFound, format!("{said}: register it with `folkmoot worker register`"))
            }
            WorkerError::Address(error) => error.into(),
            WorkerError::Write(error) => error.into(),
            WorkerError::Capacity(error) => error.into(),
            _ => Self::new(Kind::BadWorker, format!("{said}; nothing was changed")),
        }
    }
}
