//! Owns the node processes, and applies faults to them.
//!
//! The driver tells a running node the faults of its links through `/v1/chaos/block`. Before that, it writes them to a
//! file. A node reads this file when it starts and when it resumes, so no message slips through a cut. A guest has
//! only the file.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_contract::{Block, ClockOffset};
use folkmoot_node::Ready;
use folkmoot_node::net::{FAULTS_FILE_AGE_MAX, FaultsFileContent};
use folkmoot_system::files::raise_open_limit;
use folkmoot_system::sockets::BOUND_PORT_REFUSES;
use folkmoot_terminal::exit::Error;
use futures::future::{join_all, try_join_all};
use parking_lot::{Mutex, MutexGuard};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};

use super::fault::{Fault, Packets};
use super::guests::{Guest, Reception};
use super::links::Links;
use crate::processes::{Guests, Launch, POLL, Plan, Process, stop_nodes};

/// A running node accepts a fault within this time, also on a busy machine.
const FAULT_TIMEOUT: Duration = Duration::from_secs(20);
/// Each node takes several pipes and connections. This is the usual limit of Linux, but macOS allows only 256.
const OPEN_FILES_MIN: u64 = 1_024;

/// Node processes that form one cluster. Dropping the driver kills them.
///
/// All methods take `&self`, so clients can work while faults come and go. Faults take turns.
#[derive(Debug)]
pub struct Driver {
    state: Mutex<State>,
    pub(super) turn: tokio::sync::Mutex<()>,
    plan: Plan,
    packets: Option<Arc<dyn Packets>>,
    /// `None` if the plan expects no guests.
    pub(super) reception: Option<Reception>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    nodes: Vec<Node>,
    pub guests: Vec<Guest>,
    pub links: Links,
    ended: Vec<Ended>,
}

#[derive(Debug, Default)]
struct Node {
    state: NodeState,
    process: Option<Process>,
    /// From the last start.
    last: Option<(Ready, Client)>,
    /// The faults that the process has confirmed. `None` if they are not known.
    confirmed: Option<Block>,
    /// Bound while the node is off, so that the system gives its ports to nobody else.
    held_ports: Vec<TcpSocket>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeState {
    /// The driver has not started the node yet, or has killed or stopped it.
    #[default]
    Off,
    Running,
    Paused,
    /// The process has ended, and the driver did not cause that.
    Ended,
}

/// A node that has run at least once.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    pub index: usize,
    pub name: String,
    pub state: NodeState,
    /// The id and the addresses from the last start.
    pub ready: Ready,
    /// It stays valid when the node starts again.
    pub client: Client,
    /// `None` unless the node runs or is paused.
    pub pid: Option<u32>,
}

impl NodeInfo {
    /// The address through which another node joins. It names no id, because a node that loses its disk gets a new one.
    pub fn join_address(&self) -> String {
        let address = self.ready.listen.first().map_or("", String::as_str);
        address.split_once("/p2p/").map_or(address, |(host, _)| host).to_owned()
    }
}

/// A process that has ended by itself.
#[derive(Debug, Clone)]
pub struct Ended {
    pub node: usize,
    pub name: String,
    pub status: ExitStatus,
    /// The last lines of its log.
    pub log: String,
}

impl Driver {
    /// Starts all nodes of the plan on loopback. Returns when each serves its API.
    pub async fn start(plan: Plan) -> Result<Self, Error> {
        let driver = Self::new(plan, None);
        driver.start_nodes(driver.plan.names.len()).await?;
        Ok(driver)
    }

    /// Starts no node yet. The driver sets `chaos` and `seats` of the plan.
    pub fn new(mut plan: Plan, packets: Option<Arc<dyn Packets>>) -> Self {
        // If the limit stays too low, a later step fails and reports the cause.
        let _ = raise_open_limit(OPEN_FILES_MIN);
        plan.chaos = true;
        plan.seats = packets.as_ref().map(|packets| packets.seats()).unwrap_or_default();
        for name in &plan.names {
            // Remove any log that an earlier cluster left in this directory.
            let _ = std::fs::remove_file(plan.dir.join(format!("{name}.log")));
        }
        let mut state = State { nodes: plan.names.iter().map(|_| Node::default()).collect(), ..State::default() };
        let is_scenario = plan.guests == Guests::AsTheirHosts;
        state.links.guests_share_delays = is_scenario;
        let reception = (plan.guests != Guests::None).then(|| Reception::new(is_scenario));
        Self { state: Mutex::new(state), turn: tokio::sync::Mutex::default(), plan, packets, reception }
    }

    /// Starts the first `count` nodes. One starts alone, and the others join it. [`Fault::Start`] adds later nodes.
    pub async fn start_nodes(&self, count: usize) -> Result<(), Error> {
        let _turn = self.turn.lock().await;
        let count = count.min(self.plan.names.len());
        if count == 0 {
            return Ok(());
        }
        self.write_faults()?;
        self.launch_first(count).await?;
        try_join_all((0..count).map(|node| self.launch(node))).await?;
        self.tell_faults().await
    }

    /// If an earlier cluster left its data, the first node must be one that has data. A node without data would create
    /// another cluster. A node that has left the cluster, or whose store is damaged, does not start alone.
    async fn launch_first(&self, count: usize) -> Result<(), Error> {
        let mut failed = None;
        for node in 0..count {
            if self.data_dir(node).join("store").exists() {
                let Err(error) = self.launch(node).await else { return Ok(()) };
                failed = failed.or(Some(error));
            }
        }
        match failed {
            Some(error) => Err(error),
            None => self.launch((self.plan.founder..count).find(|node| !self.is_behind_nat(*node)).unwrap_or(0)).await,
        }
    }

    /// Returns when the fault is in effect. The nodes may not have noticed it yet.
    pub async fn apply(&self, fault: &Fault) -> Result<(), Error> {
        fault.check(self.plan.names.len(), self.guests().len())?;
        if matches!(fault, Fault::Cut(_)) {
            self.check_no_strangers().await?;
        }
        let _turn = self.turn.lock().await;
        self.state().links.record(fault);
        self.write_faults()?;
        match *fault {
            Fault::Cut(_) | Fault::Mend(_) => self.cut_packets()?,
            Fault::Heal => {
                self.cut_packets()?;
                join_all((0..self.plan.names.len()).map(|node| self.resume(node))).await;
            }
            Fault::Slow(..) => {}
            Fault::Kill(node) => return self.end(node, Signal::KILL).await,
            Fault::Stop(node) => return self.end(node, Signal::TERM).await,
            Fault::Start(node) => self.launch(node).await?,
            Fault::Pause(node) => return self.pause(node).await,
            Fault::Resume(node) => self.resume(node).await,
            Fault::Clock(node, offset_ms) => {
                return self.post(node, "/v1/chaos/clock", json!(ClockOffset { offset_ms })).await;
            }
        }
        self.tell_faults().await
    }

    /// Stops all nodes with SIGTERM. Fails if a node had to be killed.
    pub async fn stop(&self) -> Result<(), Error> {
        let _turn = self.turn.lock().await;
        let processes = self.state().nodes.iter_mut().filter_map(Node::take).collect();
        stop_nodes(processes).await
    }

    pub fn plan(&self) -> &Plan {
        &self.plan
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.plan.dir.join(&self.plan.names[node])
    }

    /// The nodes that have run at least once.
    pub fn nodes(&self) -> Vec<NodeInfo> {
        let info = |(index, node): (usize, &Node)| {
            let (ready, client) = node.last.clone()?;
            let pid = node.process.as_ref().and_then(Process::id);
            Some(NodeInfo { index, name: self.plan.names[index].clone(), state: node.state, ready, client, pid })
        };
        self.state().nodes.iter().enumerate().filter_map(info).collect()
    }

    /// Fails if the node has never run.
    pub fn node(&self, node: usize) -> Result<NodeInfo, Error> {
        let found = self.nodes().into_iter().find(|info| info.index == node);
        found.ok_or_else(|| Error::Failed(format!("{} has not started yet", super::node_name(node))))
    }

    /// The nodes that run and are not paused.
    pub fn running(&self) -> Vec<NodeInfo> {
        self.nodes().into_iter().filter(|node| node.state == NodeState::Running).collect()
    }

    /// The clients of [`Driver::nodes`], also of those that are off.
    pub fn clients(&self) -> Vec<Client> {
        self.nodes().into_iter().map(|node| node.client).collect()
    }

    pub fn links(&self) -> Links {
        self.state().links.clone()
    }

    /// The processes that have ended by themselves since the last call.
    pub fn take_ended(&self) -> Vec<Ended> {
        std::mem::take(&mut self.state().ended)
    }

    /// Locks the state, and first notes the processes that have ended.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let State { nodes, ended, .. } = &mut *state;
        for (index, node) in nodes.iter_mut().enumerate() {
            if let Some((status, log)) = node.process.as_mut().and_then(Process::ended) {
                ended.push(Ended { node: index, name: self.plan.names[index].clone(), status, log });
                node.state = NodeState::Ended;
                node.process = None;
            }
        }
        state
    }

    async fn launch(&self, index: usize) -> Result<(), Error> {
        let join = self.join_address(index);
        let block = self.blocks().into_iter().nth(index);
        let ports = {
            let node = &mut self.state().nodes[index];
            if node.process.is_some() {
                return Ok(());
            }
            node.held_ports.clear();
            node.ports()
        };
        let launch = Launch { join, ports, faults_file: Some(self.faults_file(index)) };
        let process = Process::launch(&self.plan, index, launch).await?;
        let last = Some((process.ready.clone(), process.client.clone()));
        self.state().nodes[index] =
            Node { state: NodeState::Running, process: Some(process), last, confirmed: block, held_ports: Vec::new() };
        if let Some(reception) = &self.reception {
            reception.open_for(&self.node(index)?).await?;
        }
        // A node without data has a new id.
        self.write_faults()
    }

    /// The address of the node through which `node` can best join. `None` if no other process exists.
    fn join_address(&self, node: usize) -> Option<String> {
        let links = self.links();
        let obstacles = |other: &NodeInfo| {
            let is_cut = links.is_cut(node, other.index) || links.is_cut(other.index, node);
            (self.is_behind_nat(other.index), is_cut, other.state == NodeState::Paused)
        };
        let others = self.nodes().into_iter().filter(|other| other.index != node && other.pid.is_some());
        let other = others.min_by_key(obstacles)?;
        // A link to the listener would stay, and bypass whatever stands behind the advertised address.
        let mut flags = self.plan.node_flags.iter().filter(|(index, _)| *index == other.index);
        let advertised = flags.find_map(|(_, flag)| flag.strip_prefix("--advertise="));
        advertised.map(str::to_owned).or_else(|| other.ready.listen.first().cloned())
    }

    fn is_behind_nat(&self, node: usize) -> bool {
        self.packets.as_ref().is_some_and(|packets| packets.is_behind_nat(node))
    }

    async fn end(&self, node: usize, signal: Signal) -> Result<(), Error> {
        let Some(process) = self.state().nodes[node].take() else { return Ok(()) };
        match signal == Signal::KILL {
            true => process.kill().await,
            false => stop_nodes(vec![process]).await?,
        }
        if self.packets.is_none() {
            let node = &mut self.state().nodes[node];
            let ports = node.ports().filter(|_| BOUND_PORT_REFUSES);
            node.held_ports = ports.into_iter().flatten().filter_map(|port| hold(port).ok()).collect();
        }
        Ok(())
    }

    async fn pause(&self, node: usize) -> Result<(), Error> {
        let pid = self.state().nodes[node].signal(Signal::STOP, NodeState::Paused);
        let Some(pid) = pid else { return Ok(()) };
        let options = WaitIdOptions::STOPPED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        // The kernel reports the stop when all threads stand still. An error means that the process has ended.
        let stopped = async {
            while matches!(waitid(WaitId::Pid(pid), options), Ok(None)) {
                sleep(POLL).await;
            }
        };
        timeout(FAULT_TIMEOUT, stopped).await.map_err(|_| self.no_answer(node))
    }

    async fn resume(&self, node: usize) {
        if self.state().nodes[node].state == NodeState::Paused {
            // After this time, the node reads its file before it delivers a message.
            sleep(FAULTS_FILE_AGE_MAX).await;
            let node = &mut self.state().nodes[node];
            node.signal(Signal::CONT, NodeState::Running);
            node.confirmed = None;
        }
    }

    fn cut_packets(&self) -> Result<(), Error> {
        self.packets.as_ref().map_or(Ok(()), |packets| packets.set_cuts(&self.links().cuts()))
    }

    /// The id of each node that has ever run, and of each guest.
    pub(super) fn ids(&self) -> BTreeMap<usize, String> {
        let nodes = self.nodes().into_iter().map(|node| (node.index, node.ready.node));
        nodes.chain(self.guests().into_iter().map(|guest| (guest.index, guest.id))).collect()
    }

    /// The faults that each node and each guest carries out itself.
    fn blocks(&self) -> Vec<Block> {
        let ids = self.ids();
        let links = self.links();
        (0..self.names().len()).map(|node| links.block(node, &ids, self.packets.is_some())).collect()
    }

    pub(super) fn faults_file(&self, node: usize) -> PathBuf {
        let name = self.plan.names.get(node).cloned().unwrap_or_else(|| format!("guest.{node}"));
        self.plan.dir.join(format!("{name}.faults.json"))
    }

    pub(super) fn write_faults(&self) -> Result<(), Error> {
        let shuts_out_strangers = self.reception.is_some() && self.links().has_cuts();
        let only = shuts_out_strangers.then(|| Vec::from_iter(self.ids().into_values()));
        for (node, block) in self.blocks().into_iter().enumerate() {
            let path = self.faults_file(node);
            let content = FaultsFileContent { block, only: only.clone() };
            let written = replace_file(&path, json!(content).to_string().as_bytes());
            written.map_err(|error| Error::Failed(format!("cannot write {}: {error}", path.display())))?;
        }
        Ok(())
    }

    /// Tells each running node its faults, if they have changed. Returns when they also hold for the guests.
    pub(super) async fn tell_faults(&self) -> Result<(), Error> {
        let own = self.blocks().into_iter().take(self.plan.names.len());
        let told = join_all(own.enumerate().map(|(node, block)| self.tell(node, block))).await;
        if !self.guests().is_empty() {
            // After this time, each node reads its file before it delivers a message.
            sleep(FAULTS_FILE_AGE_MAX).await;
        }
        told.into_iter().collect()
    }

    async fn tell(&self, node: usize, block: Block) -> Result<(), Error> {
        let confirmed = self.state().nodes[node].confirmed.take();
        if confirmed.as_ref() != Some(&block) {
            self.post(node, "/v1/chaos/block", json!(block)).await?;
        }
        self.state().nodes[node].confirmed = Some(block);
        Ok(())
    }

    /// Does nothing unless the node runs.
    async fn post(&self, node: usize, path: &str, body: Value) -> Result<(), Error> {
        let running = || self.running().into_iter().find(|info| info.index == node);
        let Some(NodeInfo { client, name, .. }) = running() else { return Ok(()) };
        match timeout(FAULT_TIMEOUT, client.post(path, body)).await {
            Ok(Ok(_)) => Ok(()),
            // `take_ended` reports the end of the process.
            _ if running().is_none() => Ok(()),
            Ok(Err(error)) => Err(Error::Failed(format!("{name} did not accept its faults: {error}"))),
            Err(_) => Err(self.no_answer(node)),
        }
    }

    fn no_answer(&self, node: usize) -> Error {
        let name = &self.plan.names[node];
        let seconds = FAULT_TIMEOUT.as_secs();
        let log = self.plan.dir.join(format!("{name}.log"));
        Error::Failed(format!("{name} did not react to a fault within {seconds} s. Its log is {}", log.display()))
    }
}

impl Node {
    fn take(&mut self) -> Option<Process> {
        self.state = NodeState::Off;
        self.process.take()
    }

    /// Returns the id of the process, if there is one.
    fn signal(&mut self, signal: Signal, state: NodeState) -> Option<Pid> {
        let process = self.process.as_ref()?;
        process.signal(signal);
        self.state = state;
        Pid::from_raw(process.id()?.cast_signed())
    }

    /// The ports of the last start, for the API and for peers.
    fn ports(&self) -> Option<[u16; 2]> {
        let (Ready { api, listen, .. }, _) = self.last.as_ref()?;
        let peers = listen.first()?.split('/').skip_while(|part| *part != "tcp").nth(1)?;
        Some([api.rsplit(':').next()?.parse().ok()?, peers.parse().ok()?])
    }
}

/// The socket does not listen, so clients are still refused.
fn hold(port: u16) -> std::io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    Ok(socket)
}

/// A reader never sees half of the new content.
fn replace_file(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    if std::fs::read(path).is_ok_and(|old| old == bytes) {
        return Ok(());
    }
    let mut new = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    std::io::Write::write_all(&mut new, bytes)?;
    Ok(new.persist(path).map(drop)?)
}
