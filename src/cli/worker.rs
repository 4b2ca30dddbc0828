//! `worker`: registers and lists workers, and finds suitable workers for a job.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use folkmoot_contract::{PublishedMetrics, Receipt, WorkNeeds, Worker, WorkerHeartbeat, WorkerMetrics};
use folkmoot_core::clock::Millis;
use folkmoot_fleet::workers::metrics::Ranking;
use folkmoot_fleet::workers::{Candidate, REASONS, Resources, Selector, Status, WorkerSpec, metrics};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::{Output, Table};

use crate::drain::{DrainArgs, drain};
use crate::shared_args::{Id, RemoteArgs, amount, describe_id};

/// Register workers, find one for a job, and reserve their capacity.
///
/// A node sends heartbeats for the worker of its own host. Other workers register, and then send a heartbeat every few
/// seconds. `assign` skips a worker that is silent for 15 s. A worker that claims tasks is listed automatically.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot worker register w1 --cpus 8 --memory-mb 16384 --label zone=eu
  folkmoot worker heartbeat w1 --running t-1,t-2
  folkmoot worker ls --active --labels zone=eu
  folkmoot worker assign --cpus 2 --memory-mb 2048 --labels zone=eu  # lists the best worker first
  folkmoot worker update w1 queue=3 tokens_per_s=41.5
  folkmoot worker metrics queue
  folkmoot worker assign --by queue --limit 1                        # prefers a short queue
  folkmoot worker drain w1 --wait                                    # waits until it has no work
  folkmoot worker drain w1 --undo
  folkmoot worker leave w1")]
#[command(mut_subcommands = describe_id("ID", "The worker's id"))]
pub enum WorkerCommand {
    /// Register a worker with its capacity and labels
    Register(WorkerSpecArgs),
    /// Change a worker's capacity and labels, or publish its metrics. This does not count as a heartbeat
    ///
    /// If you give any resource, give all of them: they replace the whole capacity. Other labels stay.
    Update {
        #[command(flatten)]
        spec: WorkerSpecArgs,
        /// A metric and its value, which is stale after 15 s. `NAME=` removes the metric
        #[arg(value_name = "METRIC=NUMBER", value_parser = metric)]
        metrics: Vec<(String, Option<f64>)>,
    },
    /// Send a heartbeat
    Heartbeat {
        /// The worker's id
        id: String,
        /// All tasks that the worker runs now; `--running ''` means none. A newly listed task counts as started. A task
        /// that is no longer listed counts as finished
        #[arg(long, value_name = "TASKS", value_delimiter = ',')]
        running: Option<Vec<String>>,
    },
    /// Show the sum, the mean and the extremes of each metric, or the value of one metric for each worker
    ///
    /// `worker show` lists all metrics of one worker.
    Metrics {
        /// The name of a metric
        name: Option<String>,
        /// Only workers with these labels
        #[arg(long, value_name = "NAME=VALUE,…")]
        labels: Option<String>,
    },
    Drain(DrainArgs),
    /// Report that a worker is gone
    Leave(Id),
    /// Show a worker
    Show(Id),
    /// List the workers
    ///
    /// TASKS are those that run now. The last four columns count the attempts at the tasks that their queues still
    /// keep, and the tasks that the worker has listed in heartbeats. A host includes its automatic workers.
    Ls {
        /// Only workers that are alive and accept new work
        #[arg(long)]
        active: bool,
        /// Only workers with this status
        #[arg(long, value_parser = ["active", "draining", "gone", "unknown"])]
        status: Option<String>,
        /// Only workers with these labels
        #[arg(long, value_name = "NAME=VALUE,…")]
        labels: Option<String>,
    },
    /// List the active workers that can run a job. The worker with room for the most such jobs comes first
    ///
    /// With --by, a metric decides the order. The columns are the worker, the number of such jobs that fit, the free
    /// capacity, and the value of the metric.
    Assign {
        #[command(flatten)]
        needs: ResourceArgs,
        /// Only workers with these labels
        #[arg(long, value_name = "NAME=VALUE,…")]
        labels: Option<Selector>,
        #[command(flatten)]
        ranking: RankingArgs,
        /// The maximum number of workers to list
        #[arg(long, value_name = "N", default_value_t = 10)]
        limit: usize,
    },
}

#[derive(Debug, Args)]
pub struct RankingArgs {
    /// Rank the workers by this metric, lowest value first. The better of two random workers comes first, so that
    /// concurrent callers do not all choose the same one
    #[arg(long, value_name = "METRIC")]
    by: Option<String>,
    /// Prefer a high value
    #[arg(long, requires = "by")]
    highest: bool,
    /// Leave out the workers with a worse value
    #[arg(long, value_name = "NUMBER", requires = "by", allow_negative_numbers = true, value_parser = number)]
    cutoff: Option<f64>,
    /// Leave out the workers with an older value [default: 15s]
    #[arg(long, value_name = "DURATION", requires = "by")]
    max_age: Option<Millis>,
    /// Always put the best worker first
    #[arg(long, requires = "by")]
    strict: bool,
}

impl RankingArgs {
    fn ranking(self) -> Option<Ranking> {
        let Self { by, highest, cutoff, max_age, strict } = self;
        Some(Ranking { metric: by?, highest, cutoff, max_age_ms: max_age.map(|age| age.0), strict })
    }
}

#[derive(Debug, Args)]
pub struct ResourceArgs {
    /// The number of CPUs
    #[arg(long)]
    cpus: Option<u64>,
    /// The memory in MiB
    #[arg(long)]
    memory_mb: Option<u64>,
    /// Another resource and its amount, as a whole number. You can repeat this option
    #[arg(long = "resource", value_name = "NAME=AMOUNT", value_parser = amount)]
    resources: Vec<(String, u64)>,
}

impl ResourceArgs {
    pub fn named(self, output: Output) -> Resources {
        warn_of_misspelling(&self.resources, output);
        let own = [("cpus", self.cpus), ("memory_mb", self.memory_mb)];
        let own = own.into_iter().filter_map(|(name, amount)| Some((name.to_owned(), amount?)));
        Resources(own.chain(self.resources).collect())
    }
}

/// A VM needs `cpus` and `memory_mb`. A limit under a similar name would not apply to it.
pub fn warn_of_misspelling(resources: &[(String, u64)], output: Output) {
    for (name, _) in resources {
        let starts = |starts: &[&str]| starts.iter().any(|start| name.to_lowercase().starts_with(start));
        let meant = [("cpus", starts(&["cp", "cup", "core", "vcp"])), ("memory_mb", starts(&["mem", "ram"]))];
        if let Some((meant, _)) = meant.iter().find(|(meant, is_similar)| *is_similar && meant != name) {
            output.say(format!("warning: VMs do not count against `{name}`. Did you mean `{meant}`?"));
        }
    }
}

#[derive(Debug, Args)]
pub struct WorkerSpecArgs {
    /// The worker's id
    id: String,
    #[command(flatten)]
    capacity: ResourceArgs,
    /// Set a label. You can repeat this option
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
    /// Remove a label. You can repeat this option
    #[arg(long = "no-label", value_name = "NAME")]
    no_labels: Vec<String>,
}

impl WorkerSpecArgs {
    /// Returns the worker's id and its new settings. If any resources are given, they replace all earlier resources.
    fn spec(self, output: Output) -> (String, WorkerSpec) {
        let set = self.labels.into_iter().map(|(name, value)| (name, Some(value)));
        let unset = self.no_labels.into_iter().map(|name| (name, None));
        let capacity = Some(self.capacity.named(output)).filter(|capacity| !capacity.0.is_empty());
        (self.id, WorkerSpec { capacity, labels: set.chain(unset).collect() })
    }
}

pub async fn worker(RemoteArgs { api, command }: RemoteArgs<WorkerCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let workers = client.workers();
    let tell = |receipt: Receipt, id: &str, now: &str| output.either(&receipt, || format!("worker {id} {now}"));
    match command {
        WorkerCommand::Register(args) => {
            let (id, spec) = args.spec(output);
            tell(workers.register(&id, &spec).await?, &id, "is registered")
        }
        WorkerCommand::Update { spec, metrics } => {
            let (id, spec) = spec.spec(output);
            if metrics.is_empty() {
                let amounts =
                    spec.capacity.iter().flat_map(|it| &it.0).map(|(name, amount)| format!(" {name}={amount}"));
                let whole = spec
                    .capacity
                    .as_ref()
                    .map(|_| format!(". Its whole capacity is now{}", String::from_iter(amounts)));
                return tell(
                    workers.update(&id, &spec).await?,
                    &id,
                    &format!("is updated{}", whole.unwrap_or_default()),
                );
            }
            if spec.capacity.is_some() || !spec.labels.is_empty() {
                workers.update(&id, &spec).await?;
            }
            let request = PublishedMetrics { metrics: metrics.into_iter().collect() };
            tell(workers.publish(&id, &request).await?, &id, "has new metrics")
        }
        WorkerCommand::Heartbeat { id, running } => {
            let running_tasks = running.map(|tasks| tasks.into_iter().filter(|task| !task.is_empty()).collect());
            tell(workers.heartbeat(&id, &WorkerHeartbeat { running_tasks }).await?, &id, "is alive")
        }
        WorkerCommand::Metrics { name, labels } => {
            let all = workers.metrics(name.clone(), labels).await?;
            match name {
                Some(name) if all.metrics.is_empty() => Err(Error::Nothing(format!(
                    "no worker has the metric `{name}`: `folkmoot worker metrics` lists the names of all metrics"
                ))),
                _ if output.json => output.compact(&all),
                Some(_) => output.table(values(&all)),
                None => output.table(summaries(&all)),
            }
        }
        WorkerCommand::Drain(args) => drain(args, &client, output).await,
        WorkerCommand::Leave(Id { id }) => tell(workers.leave(&id).await?, &id, "has left"),
        WorkerCommand::Show(Id { id }) => output.pretty(&workers.get(&id).await?),
        WorkerCommand::Ls { active, status, labels } => {
            let page = async |after| workers.list(active, status.clone(), labels.clone(), after).await;
            let head = ["ID", "STATE", "TASKS", "CAPACITY", "STARTED", "FINISHED", "FAILED", "LOST", "FREE"];
            let table = Table::new(head).wrap(&[3, 8]).if_empty("no workers");
            output.list(table, page, |_| false, cells).await
        }
        WorkerCommand::Assign { needs, labels, ranking, limit } => {
            let labels = labels.unwrap_or_default();
            let by = ranking.ranking();
            let needs = WorkNeeds { needs: needs.named(output), labels, by, limit };
            let ranked = workers.assign(&needs).await?;
            match ranked.candidates.is_empty() {
                true => Err(Error::Nothing(nobody(&ranked.left_out))),
                false => print_candidates(&ranked.candidates, needs.by.as_ref(), output),
            }
        }
    }
}

fn print_candidates(candidates: &[Candidate], by: Option<&Ranking>, output: Output) -> Result<(), Error> {
    let head = ["WORKER", "FITS", "FREE"].into_iter().chain(by.map(|_| "METRIC"));
    output.rows(Table::new(head).wrap(&[2]), candidates, |Candidate { worker, fits, free, metric, .. }| {
        let fits = fits.map_or("-".to_owned(), |fits| fits.to_string());
        [worker.clone(), fits, amounts(free)].into_iter().chain(metric.map(|it| it.value.to_string()))
    })?;
    let mut values = candidates.iter().filter_map(|candidate| Some(candidate.metric?.value));
    if let (Some(by), Some(first)) = (by, values.next())
        && values.any(|value| if by.highest { value > first } else { value < first })
    {
        output.say("the first place is partly random, to spread the work: --strict always puts the best worker first");
    }
    Ok(())
}

/// Explains why no worker fits.
fn nobody(left_out: &BTreeMap<String, u64>) -> String {
    let count = |(reason, words): (&str, &str)| Some(format!("{} {words}", left_out.get(reason)?));
    let reasons: Vec<String> = REASONS.into_iter().chain(metrics::REASONS).filter_map(count).collect();
    let advice = match (left_out.get("silent"), left_out.get("no_metric")) {
        (Some(_), _) => ". A worker needs `folkmoot worker heartbeat` every few seconds, even if it publishes metrics",
        (_, Some(_)) => ". `folkmoot worker metrics` lists the metrics",
        _ => "",
    };
    match reasons.is_empty() {
        true => "no worker fits: none is registered. Add one with `folkmoot worker register`".to_owned(),
        false => format!("no worker fits: {}{advice}", reasons.join(", ")),
    }
}

fn cells(Worker { worker, state, free }: &Worker) -> Vec<String> {
    let drained = if worker.status == Status::Draining && !worker.alive { ", drained" } else { "" };
    let running = worker.running_tasks.len().to_string();
    let mut cells = vec![worker.id.clone(), format!("{state}{drained}"), running, amounts(&worker.capacity)];
    let figures = [worker.tasks_started, worker.tasks_finished, worker.tasks_failed, worker.tasks_lost];
    cells.extend(figures.map(|count| count.to_string()));
    cells.push(amounts(free));
    cells
}

fn amounts(resources: &Resources) -> String {
    resources.0.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(" ")
}

fn summaries(all: &WorkerMetrics) -> Table {
    let mut table = Table::new(["METRIC", "FRESH", "STALE", "MIN", "MEAN", "MAX", "SUM"]);
    for (name, of) in &all.metrics {
        let numbers = [of.min, of.mean, of.max, Some(of.sum)];
        let numbers = numbers.map(|number| number.map_or("-".to_owned(), |it| ((it * 1e3).round() / 1e3).to_string()));
        table.add_row([name.clone(), of.fresh.to_string(), of.stale.to_string()].into_iter().chain(numbers));
    }
    table
}

fn values(all: &WorkerMetrics) -> Table {
    let mut table = Table::new(["WORKER", "VALUE", "AGE"]);
    for (worker, metric) in all.metrics.values().flat_map(|summary| &summary.workers) {
        let age = format!("{:.1} s{}", metric.age_ms as f64 / 1e3, if metric.stale { ", stale" } else { "" });
        table.add_row([worker.clone(), metric.value.to_string(), age]);
    }
    table
}

fn metric(text: &str) -> Result<(String, Option<f64>), String> {
    let (name, value) = text.split_once('=').ok_or("write the name and the value of the metric, as in queue=3")?;
    if value.contains('=') {
        return Err("put spaces between the metrics, as in queue=3 load=0.5".to_owned());
    }
    Ok((name.to_owned(), Some(value).filter(|value| !value.is_empty()).map(number).transpose()?))
}

/// JSON has no `NaN` and no infinity.
fn number(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|number: &f64| number.is_finite()).ok_or_else(|| "write a number, such as 0.5".to_owned())
}

fn label(text: &str) -> Result<(String, String), String> {
    let split = text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    split.ok_or_else(|| "write the name and the value of the label, as in zone=eu".to_owned())
}
