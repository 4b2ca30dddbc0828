//! `worker`: registers and lists workers, and finds suitable workers for a job.

use crate::ordered::OrderedMap;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::cli::ask::{Ask, Id, amount};
use crate::contract::{Receipt, WorkNeeds, Worker, WorkerHeartbeat};
use crate::domain::workers::{REASONS, Resources, Selector, WorkerSpec};
use crate::terminal::exit::Error;
use crate::terminal::output::Output;

/// Register and list workers, and find suitable workers for a job.
///
/// A node sends heartbeats for the worker of its own host. Other workers register, and then send a heartbeat every few
/// seconds. A worker that is silent for 15 s gets no work.
#[derive(Debug, Subcommand)]
#[command(after_long_help = "\
Examples:
  folkmoot worker register w1 --cpus 8 --memory-mb 16384 --label zone=eu
  folkmoot worker heartbeat w1 --running t-1,t-2
  folkmoot worker ls --active --labels zone=eu
  folkmoot worker assign --cpus 2 --memory-mb 2048 --labels zone=eu   lists the best worker first
  folkmoot worker drain w1                                            gives it no new work
  folkmoot worker undrain w1
  folkmoot worker leave w1")]
pub enum WorkerCommand {
    /// Register a worker with its capacity and labels
    Register(SpecArgs),
    /// Change a worker's capacity and labels. This does not count as a heartbeat
    Update(SpecArgs),
    /// Send a heartbeat
    Heartbeat {
        /// The worker's id
        id: String,
        /// All tasks that the worker runs now; `--running ''` means none. A newly listed task counts as started. A task
        /// that is no longer listed counts as finished
        #[arg(long, value_name = "TASKS", value_delimiter = ',')]
        running: Option<Vec<String>>,
    },
    /// Stop giving new work to a worker
    Drain(Id),
    /// Let a drained worker get new work again
    Undrain(Id),
    /// Report that a worker is gone
    Leave(Id),
    /// Show a worker
    Show(Id),
    /// List the workers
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
    /// List the active workers that can run a job. The worker with the most free capacity comes first
    Assign {
        #[command(flatten)]
        needs: ResourceArgs,
        /// Only workers with these labels
        #[arg(long, value_name = "NAME=VALUE,…")]
        labels: Option<Selector>,
        /// The maximum number of workers to list
        #[arg(long, default_value_t = 10)]
        limit: usize,
    },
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
    fn named(self) -> Resources {
        let own = [("cpus", self.cpus), ("memory_mb", self.memory_mb)];
        let own = own.into_iter().filter_map(|(name, amount)| Some((name.to_owned(), amount?)));
        Resources(own.chain(self.resources).collect())
    }
}

#[derive(Debug, Args)]
pub struct SpecArgs {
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

impl SpecArgs {
    /// Returns the worker's id and its new settings. If any resources are given, they replace all earlier resources.
    fn spec(self) -> (String, WorkerSpec) {
        let set = self.labels.into_iter().map(|(name, value)| (name, Some(value)));
        let unset = self.no_labels.into_iter().map(|name| (name, None));
        let capacity = Some(self.capacity.named()).filter(|capacity| !capacity.0.is_empty());
        (self.id, WorkerSpec { capacity, labels: set.chain(unset).collect() })
    }
}

pub async fn worker(Ask { api, command }: Ask<WorkerCommand>, output: Output) -> Result<(), Error> {
    let client = api.client()?;
    let workers = client.workers();
    let tell = |receipt: Receipt, id: &str, now: &str| output.either(&receipt, || format!("worker {id} {now}"));
    match command {
        WorkerCommand::Register(args) => {
            let (id, spec) = args.spec();
            tell(workers.register(&id, &spec).await?, &id, "is registered")
        }
        WorkerCommand::Update(args) => {
            let (id, spec) = args.spec();
            tell(workers.update(&id, &spec).await?, &id, "is updated")
        }
        WorkerCommand::Heartbeat { id, running } => {
            let running_tasks = running.map(|tasks| tasks.into_iter().filter(|task| !task.is_empty()).collect());
            tell(workers.heartbeat(&id, &WorkerHeartbeat { running_tasks }).await?, &id, "is alive")
        }
        WorkerCommand::Drain(Id { id }) => tell(workers.drain(&id).await?, &id, "gets no new work"),
        WorkerCommand::Undrain(Id { id }) => tell(workers.undrain(&id).await?, &id, "gets work again"),
        WorkerCommand::Leave(Id { id }) => tell(workers.leave(&id).await?, &id, "has left"),
        WorkerCommand::Show(Id { id }) => output.pretty(&workers.get(&id).await?),
        WorkerCommand::Ls { active, status, labels } => {
            let page = async |after| workers.list(active, status.clone(), labels.clone(), after).await;
            output.list(page, |_| false, line).await
        }
        WorkerCommand::Assign { needs, labels, limit } => {
            let needs = WorkNeeds { needs: needs.named(), labels: labels.unwrap_or_default(), limit };
            let ranked = workers.assign(&needs).await?;
            if output.json {
                output.compact(&ranked)?;
            }
            for candidate in ranked.candidates.iter().filter(|_| !output.json) {
                let (fits, free) = (json!(candidate.fits), json!(candidate.free));
                output.line(format!("{}\t{fits}\t{free}", candidate.worker))?;
            }
            match ranked.candidates.is_empty() {
                true => Err(Error::Nothing(nobody(&ranked.left_out))),
                false => Ok(()),
            }
        }
    }
}

/// Explains why no worker fits.
fn nobody(left_out: &OrderedMap<String, u64>) -> String {
    let count = |(reason, words): (&str, &str)| Some(format!("{} {words}", left_out.get(reason)?));
    let reasons: Vec<String> = REASONS.into_iter().filter_map(count).collect();
    match reasons.is_empty() {
        true => "no worker fits: none is registered. Add one with `folkmoot worker register`".to_owned(),
        false => format!("no worker fits: {}", reasons.join(", ")),
    }
}

fn line(Worker { worker, state }: &Worker) -> String {
    format!("{}\t{state}\t{}\t{}", worker.id, worker.running_tasks.len(), json!(worker.capacity))
}

fn label(text: &str) -> Result<(String, String), String> {
    let split = text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
    split.ok_or_else(|| "write the name and the value of the label, as in zone=eu".to_owned())
}
