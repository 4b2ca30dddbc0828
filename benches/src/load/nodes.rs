//! The three node processes of a run. A node keeps its addresses when it starts again.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_client::view::{all_equal, read_all};
use folkmoot_contract::{Block, ClockOffset};
use folkmoot_lab::cluster::directory;
use folkmoot_lab::processes::{LocalCluster, Plan, Process, all_met, until, wait_for_voters};
use folkmoot_terminal::exit::Error;
use parking_lot::Mutex;
use serde_json::json;

use super::report::Criterion;
use crate::scratch::Scratch;

pub const NODES: usize = 3;
const EQUAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Linux gives outgoing connections higher ports. So they cannot take the port of a node that is down.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
const PORT_TRIES_MAX: usize = 100;

#[derive(Debug, Clone, Args)]
pub struct NodesArgs {
    /// The directory for the report, the plots, the samples and the logs of the nodes. The files of an earlier run are
    /// replaced
    #[arg(long, value_name = "DIR")]
    pub out: PathBuf,
    /// A directory on the disk for the nodes' data [default: the system's temporary directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The program that runs the nodes, to measure another build [default: this program]
    #[arg(long, value_name = "FILE")]
    program: Option<PathBuf>,
}

#[derive(Debug)]
pub struct Nodes {
    pub clients: Vec<Client>,
    ids: Vec<String>,
    /// `None` while a node is down.
    processes: Mutex<Vec<Option<Process>>>,
    plan: Plan,
    out: PathBuf,
    _data: Scratch,
}

impl Nodes {
    /// Waits until all nodes are voters and have the same state. `flags` are passed to `folkmoot run`.
    pub async fn start(args: &NodesArgs, flags: Vec<String>) -> Result<Self, Error> {
        let (out, _) = directory(Some(args.out.clone()))?;
        let data = Scratch::new(args.dir.clone())?;
        let plan = Plan {
            names: (0..NODES).map(name).collect(),
            dir: data.path().to_owned(),
            base_port: Some(free_ports()?),
            chaos: true,
            flags,
            program: args.program.clone(),
            ..Plan::default()
        };
        let cluster = LocalCluster::start(&plan).await?;
        let clients = cluster.clients();
        let ids = cluster.processes.iter().map(|process| process.ready.node.clone()).collect();
        let processes = Mutex::new(cluster.processes.into_iter().map(Some).collect());
        let nodes = Self { clients, ids, processes, plan, out, _data: data };
        wait_for_voters(&nodes.clients).await?;
        nodes.wait_equal().await?;
        Ok(nodes)
    }

    pub fn pid(&self, node: usize) -> Option<u32> {
        self.processes.lock()[node].as_ref()?.id()
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.plan.dir.join(name(node))
    }

    /// Waits until the nodes reach each other and have the same state.
    pub async fn wait_equal(&self) -> Result<(), Error> {
        until("all nodes are connected and equal", EQUAL_TIMEOUT, async || {
            let views = read_all(&self.clients).await?;
            Ok((all_met(&views, NODES) && all_equal(&views)).then_some(()))
        })
        .await
    }

    /// Like [`Nodes::wait_equal`], but the run continues after a failure.
    pub async fn check_equal(&self, criterion: &str) -> Criterion {
        let start = std::time::Instant::now();
        match self.wait_equal().await {
            Ok(()) => Criterion::new(criterion, true, format!("after {} ms", start.elapsed().as_millis())),
            Err(error) => Criterion::new(criterion, false, error.to_string()),
        }
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub async fn kill(&self, node: usize) {
        let process = self.processes.lock()[node].take();
        if let Some(process) = process {
            process.kill().await;
        }
    }

    pub async fn restart(&self, node: usize) -> Result<(), Error> {
        let process = Process::start(&self.plan, node, None).await?;
        self.processes.lock()[node] = Some(process);
        Ok(())
    }

    /// Cuts the connections between one node and the others, or lets them through again.
    pub async fn set_cut_off(&self, node: usize, is_cut_off: bool) -> Result<(), Error> {
        for (here, client) in self.clients.iter().enumerate() {
            let blocked = (0..NODES).filter(|there| is_cut_off && (here == node) != (*there == node));
            let peers = blocked.map(|there| self.ids[there].clone()).collect();
            client.post("/v1/chaos/block", json!(Block { peers, ..Block::default() })).await?;
        }
        Ok(())
    }

    pub async fn set_clock(&self, node: usize, offset_ms: i64) -> Result<(), Error> {
        self.clients[node].post("/v1/chaos/clock", json!(ClockOffset { offset_ms })).await?;
        Ok(())
    }

    /// Fails if a node has ended by itself.
    pub fn check_running(&self) -> Result<(), Error> {
        for process in self.processes.lock().iter_mut().flatten() {
            if let Some((status, log)) = process.ended() {
                return Err(Error::Failed(format!("{} ended unexpectedly ({status}):\n{log}", process.name)));
            }
        }
        Ok(())
    }
}

/// Keeps the logs, also after an error or a signal.
impl Drop for Nodes {
    fn drop(&mut self) {
        self.processes.get_mut().clear();
        for node in 0..NODES {
            let log = |dir: &Path| dir.join(format!("{}.log", name(node)));
            let _ = std::fs::copy(log(&self.plan.dir), log(&self.out));
        }
    }
}

pub fn name(node: usize) -> String {
    format!("node-{}", node + 1)
}

/// The first of two free ports for each node.
fn free_ports() -> Result<u16, Error> {
    let are_free = |base: &u16| (0..2 * NODES as u16).all(|n| TcpListener::bind(("127.0.0.1", base + n)).is_ok());
    let found = std::iter::repeat_with(|| rand::random_range(PORTS)).take(PORT_TRIES_MAX).find(are_free);
    found.ok_or_else(|| Error::Failed(format!("cannot find free ports from {} to {}", PORTS.start, PORTS.end)))
}
