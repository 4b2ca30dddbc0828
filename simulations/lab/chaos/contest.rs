//! In a contest, several workers compete for the same lock or VM. Only one worker may hold it at a time. Each worker is
//! a separate process that talks to one node.
//!
//! The workers write to the fence, an HTTP server in this process that checks their tokens. The fence stands for a disk
//! that all hosts share. A network fault never separates a worker from its node or from the fence. A worker is paused
//! together with its node, as if the whole host were suspended.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{self, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use folkmoot_sim::Plan;
use folkmoot_sim::rng::Rng;
use folkmoot_sim::scenario::{Contest as Settings, Over};
use folkmoot_terminal::exit::Error;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::chaos::contest_record::ContestRecord;
use crate::chaos::fence::{Fence, Message};
use crate::chaos::stage::Stage;
use crate::chaos::timeline::Act;
use crate::chaos::worker::WRITE_PAUSE;
use crate::cluster::Temporary;
use crate::driver::NodeInfo;
use crate::processes::{program, signal, spawn};

/// The lock and the VM of the contest.
const LOCK: &str = "the-thing";
const VM: &str = "7";
/// The time limit for a worker to become ready. It usually needs a second or two, but longer on a busy machine.
const READY_WITHIN: Duration = Duration::from_secs(60);
/// A worker that holds the lock writes at least this often.
const WRITES_WITHIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Contest {
    settings: Settings,
    shared: Arc<Shared>,
    workers: Vec<Child>,
    listener: AbortHandle,
    _socket_dir: Temporary,
    record: ContestRecord,
}

#[derive(Debug)]
struct Shared {
    fence: watch::Sender<Fence>,
    begin: Instant,
}

impl Shared {
    fn now_us(&self) -> u64 {
        self.begin.elapsed().as_micros() as u64
    }

    /// Waits until `ready` is true for the fence. Returns `false` if that takes too long.
    async fn wait(&self, within: Duration, ready: impl FnMut(&Fence) -> bool) -> bool {
        timeout(within, self.fence.subscribe().wait_for(ready)).await.is_ok()
    }
}

impl Contest {
    /// Starts the workers. Waits until the first worker holds the lock or VM, and all other workers have asked for it.
    pub async fn open(settings: &Settings, plan: &Plan, stage: &Stage, dir: &Path) -> Result<Self, Error> {
        if settings.over == Over::Vm {
            let node = settings.workers.first().copied().unwrap_or(0);
            let client = stage.client(node)?;
            client.post(&format!("/v1/vms/{VM}"), json!({ "cpus": 1, "memory_mb": 64 })).await?;
        }
        let failed = |error| Error::Failed(format!("cannot listen for the writes of the workers: {error}"));
        // Other users of the host could write to a port. The path of `dir` may be too long for a socket.
        let socket_dir = Temporary::create_in(Path::new("/tmp")).map_err(failed)?;
        let socket = socket_dir.path().join("fence.sock");
        let listener = UnixListener::bind(&socket).map_err(failed)?;
        let fence = format!("unix:{}", socket.display());
        let shared = Arc::new(Shared { fence: watch::Sender::default(), begin: Instant::now() });
        let router = router(shared.clone());
        let mut contest = Self {
            settings: settings.clone(),
            shared,
            workers: Vec::new(),
            listener: tokio::spawn(async move { axum::serve(listener, router).await }).abort_handle(),
            _socket_dir: socket_dir,
            record: ContestRecord { lease_us: settings.lease.as_us(), ..ContestRecord::default() },
        };
        for (worker, node) in settings.workers.iter().enumerate() {
            let child = contest.start(worker, stage.client(*node)?.api(), &fence, dir)?;
            contest.workers.push(child);
            // The first worker must have the lock or VM before the others ask for it.
            let ready = |fence: &Fence| {
                if worker == 0 { !fence.lease_periods.is_empty() } else { fence.asking.contains(&worker) }
            };
            if !contest.shared.wait(READY_WITHIN, ready).await {
                let limit = READY_WITHIN.as_secs();
                return Err(Error::Failed(format!("the contest did not start within {limit} s")));
            }
        }
        // With each seed, the faults begin at a different moment between two renewals.
        let third_ms = settings.lease.0 / 3;
        sleep(Duration::from_millis(Rng::of(plan.seed, "contest").between(0, third_ms))).await;
        Ok(contest)
    }

    fn start(&self, worker: usize, api: &str, fence: &str, dir: &Path) -> Result<Child, Error> {
        let thing = match self.settings.over {
            Over::Lock => format!("locks/{LOCK}"),
            Over::Vm => format!("vms/{VM}/run"),
        };
        let mut command = Command::new(program()?);
        command.args(["chaos-worker", "--api", api, "--thing", &thing, "--fence", fence]);
        command.args(["--worker", &worker.to_string(), "--lease-ms", &self.settings.lease.0.to_string()]);
        command.stdout(Stdio::null());
        spawn(command, "FOLKMOOT_", &dir.join(format!("w{worker}.log")))
    }

    /// Pauses or resumes workers together with their node. Call this just before the action on the node.
    pub async fn before(&mut self, act: &Act) {
        if let Act::Stop(node) | Act::Continue(node) = act {
            let stops = matches!(act, Act::Stop(_));
            for (worker, _) in self.settings.workers.iter().enumerate().filter(|(_, at)| *at == node) {
                if stops {
                    self.wait_until_before_write(worker).await;
                }
                signal(&self.workers[worker], if stops { Signal::STOP } else { Signal::CONT });
                self.shared.fence.send_modify(|fence| fence.signal(worker, stops, self.shared.now_us()));
            }
        }
        // Read the clock only after the workers are paused, because a running worker can still renew its lease.
        if matches!(act, Act::Cut(_) | Act::Stop(_) | Act::Kill(_)) {
            self.record.hurt_us.get_or_insert(self.shared.now_us());
        }
    }

    /// Waits until a worker has checked its lease, but has not written yet. Gives up if the worker does not write.
    async fn wait_until_before_write(&self, worker: usize) {
        let known = self.shared.fence.borrow().writes.len();
        let writes = |fence: &Fence| fence.writes[known..].iter().any(|write| write.worker == worker);
        if self.shared.wait(WRITES_WITHIN, writes).await {
            sleep(WRITE_PAUSE / 3).await;
        }
    }

    /// Ends the workers, and returns the record of the contest.
    pub async fn close(mut self, stage: &Stage) -> ContestRecord {
        let mut fence = self.shared.fence.send_replace(Fence::default());
        for (worker, child) in self.workers.iter_mut().enumerate() {
            if let Ok(Some(status)) = child.try_wait() {
                fence.twice.push(format!("w{worker} ended unexpectedly: {status}"));
            }
        }
        let holder = fence.lease_periods.values().last().map(|period| format!("w{}", period.worker));
        let said = match self.settings.over {
            Over::Vm => check_vm_host(stage, holder).await,
            Over::Lock => Vec::new(),
        };
        for child in &mut self.workers {
            let _ = child.kill().await;
        }
        self.listener.abort();
        ContestRecord { fence, said, ..self.record }
    }
}

/// The HTTP server through which workers reach the fence.
fn router(shared: Arc<Shared>) -> Router {
    let clock = async |State(shared): State<Arc<Shared>>| shared.now_us().to_string();
    let handle =
        async |State(shared): State<Arc<Shared>>, extract::Path(worker): extract::Path<usize>, message: String| {
            let message: Message = serde_json::from_str(&message).map_err(|_| StatusCode::BAD_REQUEST)?;
            let mut accepted = true;
            shared.fence.send_modify(|fence| accepted = fence.handle(worker, message));
            Ok::<_, StatusCode>(accepted.to_string())
        };
    Router::new().route("/clock", get(clock)).route("/workers/{worker}", post(handle)).with_state(shared)
}

/// Every node must report the last holder as the only host of the VM. Returns a message for each node that does not.
async fn check_vm_host(stage: &Stage, holder: Option<String>) -> Vec<String> {
    let mut wrong = Vec::new();
    for NodeInfo { name, client, .. } in stage.driver.running() {
        match client.read::<Value>(&format!("/v1/vms/{VM}")).await {
            Ok(vm) if vm["host"] == json!(holder) && vm["running_on"] == json!([holder]) => {}
            Ok(vm) => wrong.push(format!(
                "{name} says that the host is {} and that the VM runs on {}, but {} got it last",
                vm["host"],
                vm["running_on"],
                json!(holder)
            )),
            Err(error) => wrong.push(format!("{name} does not say which worker runs the VM: {error}")),
        }
    }
    wrong
}
