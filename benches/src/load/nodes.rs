//! The three node processes of a run. A node keeps its addresses when it starts again.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use folkmoot_client::Client;
use folkmoot_client::view::{all_equal, read_all};
use folkmoot_lab::cluster::directory;
use folkmoot_lab::driver::{Driver, Ended, node_name};
use folkmoot_lab::processes::{Plan, all_connected, until};
use folkmoot_terminal::exit::Error;

use super::report::Criterion;
use crate::scratch::Scratch;

pub const NODES: usize = 3;
const EQUAL_TIMEOUT: Duration = Duration::from_secs(60);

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
    pub driver: Driver,
    out: PathBuf,
    _data: Scratch,
}

impl Nodes {
    /// Waits until all nodes are voters and have the same state.
    pub async fn start(args: &NodesArgs) -> Result<Self, Error> {
        let (out, _) = directory(Some(args.out.clone()))?;
        let data = Scratch::new(args.dir.clone())?;
        let plan = Plan {
            names: (0..NODES).map(node_name).collect(),
            dir: data.path().to_owned(),
            program: args.program.clone(),
            ..Plan::default()
        };
        let driver = Driver::start(plan).await?;
        let nodes = Self { clients: driver.clients(), driver, out, _data: data };
        nodes.driver.wait_for_quorum().await?;
        nodes.wait_equal().await?;
        Ok(nodes)
    }

    pub fn pid(&self, node: usize) -> Option<u32> {
        self.driver.node(node).ok()?.pid
    }

    /// Waits until the nodes reach each other and have the same state.
    pub async fn wait_equal(&self) -> Result<(), Error> {
        until("all nodes are connected and equal", EQUAL_TIMEOUT, async || {
            let views = read_all(&self.clients).await?;
            Ok((all_connected(&views, NODES) && all_equal(&views)).then_some(()))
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

    /// Fails if a node has ended by itself.
    pub fn check_running(&self) -> Result<(), Error> {
        match self.driver.take_ended().into_iter().next() {
            Some(Ended { name, status, log, .. }) => {
                Err(Error::Failed(format!("{name} ended unexpectedly ({status}):\n{log}")))
            }
            None => Ok(()),
        }
    }
}

/// Keeps the logs, also after an error or a signal.
impl Drop for Nodes {
    fn drop(&mut self) {
        for node in 0..NODES {
            let log = |dir: &Path| dir.join(format!("{}.log", node_name(node)));
            let _ = std::fs::copy(log(&self.driver.plan().dir), log(&self.out));
        }
    }
}
