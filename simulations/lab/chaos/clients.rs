//! Sends the workload of a scenario over HTTP, and records the answers.
//!
//! The same seed gives the same transactions as in the simulator. Here, each transaction also writes its own marker
//! document. After the run, the markers show which transactions were applied.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_client::{Answer, Client, RequestOptions};
use folkmoot_sim::rng::Rng;
use folkmoot_sim::trace::{Entry, Trace, What};
use folkmoot_sim::workload::{Durability, Kind, Transaction, WorkloadGenerator};
use folkmoot_sim::{Plan, node_name};
use folkmoot_terminal::output::Output;
use parking_lot::Mutex;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::chaos::deciders::Deciders;
use crate::chaos::history::{RecordedRequest, Recorder};
use crate::chaos::lockers::Lockers;
use crate::chaos::stage::Stage;
use crate::chaos::verdict::Verdict;
use crate::documents;
use crate::documents::put;

/// The maximum number of concurrent requests.
const UNDER_WAY_MAX: usize = 64;
/// The collection of the markers.
pub const MARKERS: &str = "markers";

/// The durability that a node acknowledged. `None` if the outcome of the write is unknown.
pub type Acknowledged = Option<Durability>;

/// A transaction that was applied, or may have been.
#[derive(Clone, Debug)]
pub struct Marker {
    pub node: usize,
    pub acknowledged: Acknowledged,
    /// The outcome of the request to delete the marker. `Failed` if the marker was not deleted.
    pub removal: What,
}

/// The answers that all clients received.
#[derive(Debug, Default)]
pub struct History {
    pub markers: BTreeMap<String, Marker>,
    /// The increments of each counter: the node, the amount, and the answer.
    pub increments: BTreeMap<String, Vec<(usize, i64, Acknowledged)>>,
    /// The number of writes that were certainly not applied, because the node refused them or was down.
    pub refused: u64,
    /// Reads that missed an earlier write of the same session.
    pub stale: Vec<String>,
    pub reads: u64,
    /// Latency of each write that was not refused.
    pub took: Vec<Duration>,
    /// Every operation with its answer.
    pub trace: Trace,
}

/// All clients of a run. All recorded times are relative to `start`.
#[derive(Debug)]
pub struct Clients {
    start: Instant,
    pub history: Mutex<History>,
    pub recorder: Recorder,
    deciders: Deciders,
    lockers: Lockers,
    /// The HTTP client of each node. A node that is down refuses connections.
    nodes: Vec<Client>,
}

#[derive(Debug)]
struct Job {
    id: String,
    client: usize,
    node: usize,
    elsewhere: usize,
    transaction: Transaction,
    reads: bool,
    removes: bool,
}

impl Clients {
    pub fn new(seed: u64, start: Instant, nodes: Vec<Client>) -> Self {
        let history = Mutex::new(History { trace: Trace::recording(), ..History::default() });
        let recorder = Recorder::new(start);
        Self { start, history, recorder, deciders: Deciders::new(seed), lockers: Lockers::new(seed), nodes }
    }

    /// Runs the workload of the scenario.
    pub async fn run(self: &Arc<Self>, plan: &Plan, lag: Duration) {
        let workload = &plan.scenario.workload;
        let nodes = self.nodes.len();
        let mut generator = WorkloadGenerator::new(workload, plan.seed);
        let mut rng = Rng::of(plan.seed, "clients");
        let mut at_us = workload.from.as_us();
        let mut number = 0u64;
        let mut tasks = JoinSet::new();
        while workload.rate > 0.0 && at_us < workload.until.as_us() {
            sleep_until(self.start + lag + Duration::from_micros(at_us)).await;
            at_us += rng.gap(1e6 / workload.rate).max(1);
            let client = rng.index(workload.clients.max(1));
            let Some(transaction) = generator.transaction(client) else { continue };
            number += 1;
            let job = Job {
                id: format!("c{client}-{number}"),
                client,
                node: client % nodes,
                elsewhere: rng.index(nodes),
                transaction,
                reads: rng.happens(workload.read),
                removes: rng.happens(0.1),
            };
            if tasks.len() == UNDER_WAY_MAX {
                tasks.join_next().await;
            }
            let clients = self.clone();
            tasks.spawn(async move { clients.act(job).await });
        }
        while tasks.join_next().await.is_some() {}
    }

    /// Adds the voters to the history, as the first running node knows them.
    pub async fn record_voters(&self, stage: &Stage) {
        if let Ok(node) = stage.first() {
            let _ = self.recorder.send(&node.client, "", RecordedRequest::ReadVoters).await;
        }
    }

    /// Checks the requests that need a quorum, and prints their results. These requests use locks, or fields that a
    /// quorum decides. If the scenario has no such requests, there are no verdicts.
    pub async fn check_verbs(&self, stage: &Stage, output: Output) -> Vec<Verdict> {
        let mut verdicts = Vec::new();
        let decisions = self.deciders.evaluate(stage, &self.recorder).await;
        for (evaluated, text) in [self.lockers.evaluate(), decisions].into_iter().flatten() {
            verdicts.extend(evaluated);
            output.say(text);
        }
        verdicts
    }

    /// Adds an event to the trace, with the current time.
    fn note(&self, node: usize, what: What, text: String) {
        let at_us = self.start.elapsed().as_micros() as u64;
        self.history.lock().trace.keep(|| Entry { at_us, node, peer: None, what, text });
    }

    /// Records the outcome of a write, and the time since `began`.
    fn note_outcome(&self, node: usize, outcome: What, what: &str, began: Instant) {
        self.note(node, outcome, format!("{what}, after {:.1} ms", began.elapsed().as_secs_f64() * 1e3));
    }

    async fn act(&self, job: Job) {
        let node = &self.nodes[job.node];
        let (did, done) = match job.transaction.asks {
            None => return self.write(job, node).await,
            Some(Kind::Lock) => self.lockers.act(job.client, node, &self.recorder).await,
            Some(_) => self.deciders.act(job.client, node, &self.recorder).await,
        };
        let what = if done { What::Acknowledged } else { What::Failed };
        self.note(job.node, what, format!("client {} {did}", job.client));
    }

    async fn write(&self, job: Job, node: &Client) {
        let began = Instant::now();
        let id = &job.id;
        let Transaction { writes, durability, increments, .. } = &job.transaction;
        let level = level(*durability);
        self.note(job.node, What::Write, format!("{id}: {} writes, {level}", writes.len() + 1));
        let marker = put(&format!("{MARKERS}/{id}"), json!({ "by": node_name(job.node) }));
        let answer = documents::send(node, &[&writes[..], &[marker]].concat(), &level).await;
        let outcome = outcome(&answer);
        self.note_outcome(job.node, outcome, id, began);
        if outcome == What::Failed {
            self.history.lock().refused += 1;
            return;
        }
        let acknowledged = answer.is_ok().then_some(*durability);
        {
            let mut history = self.history.lock();
            history.took.push(began.elapsed());
            for (document, by) in increments {
                history.increments.entry(document.clone()).or_default().push((job.node, *by, acknowledged));
            }
            let marker = Marker { node: job.node, acknowledged, removal: What::Failed };
            history.markers.insert(id.clone(), marker);
        }
        let Ok(answer) = answer else { return };
        if let Some(clock) = answer.clock.filter(|_| job.reads) {
            self.read_elsewhere(&job, clock).await;
        }
        if job.removes {
            self.remove(&job, node).await;
        }
    }

    /// Deletes the marker of this job.
    async fn remove(&self, job: &Job, node: &Client) {
        let began = Instant::now();
        let what = format!("removal of {}", job.id);
        self.note(job.node, What::Write, what.clone());
        let path = format!("/v1/docs/{MARKERS}/{}?durability=local", job.id);
        let removal = outcome(&node.delete(&path).await);
        self.note_outcome(job.node, removal, &what, began);
        if let Some(marker) = self.history.lock().markers.get_mut(&job.id) {
            marker.removal = removal;
        }
    }

    /// Reads the marker at a random node, and sends the clock of the write. The node must return the marker or refuse
    /// the read.
    async fn read_elsewhere(&self, Job { id, node, elsewhere, .. }: &Job, clock: String) {
        let path = format!("/v1/docs/{MARKERS}/{id}");
        let options = RequestOptions { clock: Some(clock), ..RequestOptions::default() };
        let answer = self.nodes[*elsewhere].send(reqwest::Method::GET, &path, None, &options).await;
        let (what, saw) = match answer {
            Ok(_) => (What::Read, "is there"),
            Err(error) if error.status() == Some(404) => (What::Alert, "is missing"),
            Err(_) => (What::Read, "no answer"),
        };
        self.note(*elsewhere, what, format!("{id}, read in its session: {saw}"));
        let mut history = self.history.lock();
        history.reads += 1;
        if what == What::Alert {
            let node = node_name(*node);
            let elsewhere = node_name(*elsewhere);
            history
                .stale
                .push(format!("{id} was written at {node}, but is missing at {elsewhere} in the same session"));
        }
    }
}

/// The outcome of a write. `Failed` if the write was certainly not applied.
fn outcome(answer: &Result<Answer, folkmoot_client::Error>) -> What {
    match answer {
        Ok(_) => What::Acknowledged,
        Err(folkmoot_client::Error::Refused(problem)) if problem.status < 500 || problem.status == 503 => What::Failed,
        Err(folkmoot_client::Error::Unreachable { .. }) => What::Failed,
        Err(_) => What::Unknown,
    }
}

/// The API's name of a durability.
pub fn level(durability: Durability) -> String {
    match durability {
        Durability::Memory => "memory".to_owned(),
        Durability::Local => "local".to_owned(),
        Durability::Replicas(n) => format!("replicas:{n}"),
    }
}
