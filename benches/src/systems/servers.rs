//! The running processes of one system.

use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_lab::cluster::directory;
use folkmoot_lab::driver::{Driver, Fault, NodeInfo};
use folkmoot_lab::processes::{Plan, signal, wait_for_voters};
use folkmoot_node::monitoring::scrape::Scrape;
use folkmoot_terminal::exit::Error;
use rustix::process::Signal;
use tokio::process::{Child, Command};

use super::relay::Relays;
use super::{etcd, nats, redis};
use crate::client::{Protocol, Server};

pub(super) const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// The keys of [`Servers::creator`] count from this number, so even ascending ones all have the same length.
pub const FIRST_KEY: u64 = 1_000_000_000;

/// One node, or a cluster. The processes are killed when this value is dropped.
#[derive(Debug)]
pub struct Servers {
    pub system: Protocol,
    /// `host:port` of each node. The leader is first, because other nodes forward requests, which takes longer.
    pub addresses: Vec<String>,
    /// The processes, if the system is not Folkmoot. Those of etcd are in the order of the addresses.
    children: Vec<Child>,
    nodes: Option<Driver>,
    _relays: Relays,
}

impl Servers {
    /// Starts the nodes in a new directory below `parent`. Waits until they accept writes.
    pub async fn start(system: Protocol, nodes: usize, parent: &Path) -> Result<Self, Error> {
        Self::start_with(system, nodes, parent, None).await
    }

    /// `program` runs the nodes of Folkmoot, in place of this program.
    pub async fn start_with(
        system: Protocol,
        nodes: usize,
        parent: &Path,
        program: Option<PathBuf>,
    ) -> Result<Self, Error> {
        Self::start_apart(system, nodes, parent, program, Relays::default()).await
    }

    /// The nodes of Folkmoot or etcd reach each other only through the `relays`. Clients reach them directly.
    pub async fn start_apart(
        system: Protocol,
        nodes: usize,
        parent: &Path,
        program: Option<PathBuf>,
        mut relays: Relays,
    ) -> Result<Self, Error> {
        let (dir, _) = directory(Some(parent.join(format!("{system:?}-{nodes}"))))?;
        let (children, addresses) = match system {
            Protocol::Folkmoot => return Self::folkmoot(nodes, &dir, program, relays).await,
            Protocol::Etcd => etcd::start(nodes, &dir, &mut relays).await?,
            Protocol::Redis => redis::start(nodes, &dir).await?,
            Protocol::Nats => nats::start(nodes, &dir).await?,
        };
        Ok(Self { system, addresses, children, nodes: None, _relays: relays })
    }

    async fn folkmoot(nodes: usize, dir: &Path, program: Option<PathBuf>, mut relays: Relays) -> Result<Self, Error> {
        let names = (1..=nodes).map(|n| format!("node-{n}")).collect();
        let mut plan = Plan { names, dir: dir.into(), host_report: true, program, ..Plan::default() };
        if relays.are_needed() {
            // A relay must know the port of its node before the node starts.
            let base = free_range(2 * nodes)?;
            plan.base_port = Some(base);
            for (node, port) in (base + 1..).step_by(2).take(nodes).enumerate() {
                plan.node_flags.push((node, format!("--advertise=127.0.0.1:{}", relays.in_front_of(port).await?)));
            }
        }
        let cluster = Driver::start(plan).await?;
        if nodes > 1 {
            wait_for_voters(&cluster.clients()).await?;
        }
        let address = |node: &NodeInfo| node.ready.api.trim_start_matches("http://").to_owned();
        let addresses = cluster.nodes().iter().map(address).collect();
        Ok(Self { system: Protocol::Folkmoot, addresses, children: Vec::new(), nodes: Some(cluster), _relays: relays })
    }

    /// A client that writes to the leader.
    pub fn client(&self) -> Server {
        Server::new(self.system, &self.addresses[0])
    }

    /// Like [`Self::client`], but it never writes a key twice.
    pub fn creator(&self) -> Server {
        let mut client = self.client();
        client.keys = u64::MAX;
        client.written = FIRST_KEY;
        client
    }

    /// A client of each node. Empty if the system is not Folkmoot.
    pub fn folkmoot_clients(&self) -> Vec<Client> {
        self.nodes.iter().flat_map(Driver::clients).collect()
    }

    /// Fails if the system is not Folkmoot.
    pub fn driver(&self) -> Result<&Driver, Error> {
        self.nodes.as_ref().ok_or_else(|| Error::Failed(format!("{} has no nodes of Folkmoot", self.system.name())))
    }

    fn process_ids(&self) -> Result<Vec<u32>, Error> {
        let nodes = self.nodes.iter().flat_map(Driver::nodes).map(|node| node.pid);
        self.children.iter().map(Child::id).chain(nodes).collect::<Option<_>>().ok_or_else(|| self.ended())
    }

    /// The process of the node at this place in `addresses`. Only for Folkmoot and etcd, like the next three methods.
    pub fn process_id(&self, node: usize) -> Result<u32, Error> {
        match &self.nodes {
            Some(driver) => driver.node(node)?.pid,
            None => self.children.get(node).and_then(Child::id),
        }
        .ok_or_else(|| self.ended())
    }

    /// Keeps the writes of the others from a node. A node of Folkmoot is cut off, and one of etcd is paused.
    pub async fn cut_off(&self, node: usize) -> Result<(), Error> {
        let others = (0..self.addresses.len()).filter(|other| *other != node).collect();
        self.apply(node, &Fault::partition(&[vec![node], others]), Signal::STOP).await
    }

    /// Undoes [`Self::cut_off`].
    pub async fn bring_back(&self, node: usize) -> Result<(), Error> {
        self.apply(node, &Fault::Heal, Signal::CONT).await
    }

    pub async fn kill_one(&self, node: usize) -> Result<(), Error> {
        self.apply(node, &Fault::Kill(node), Signal::KILL).await
    }

    /// Folkmoot gets the fault, and a node of another system gets the signal.
    async fn apply(&self, node: usize, fault: &Fault, number: Signal) -> Result<(), Error> {
        match &self.nodes {
            Some(driver) => driver.apply(fault).await,
            None => self.children.get(node).map(|child| signal(child, number)).ok_or_else(|| self.ended()),
        }
    }

    /// The memory of all processes. `bytes_of` measures the process with a given id.
    pub fn memory(&self, bytes_of: fn(u32) -> Option<u64>) -> Result<u64, Error> {
        self.process_ids()?.into_iter().map(bytes_of).sum::<Option<u64>>().ok_or_else(|| self.ended())
    }

    fn ended(&self) -> Error {
        Error::Failed(format!("{} has ended", self.system.name()))
    }

    /// Kills the processes, and waits until they are gone.
    pub async fn kill(self) {
        for mut child in self.children {
            let _ = child.kill().await;
        }
        if let Some(driver) = self.nodes {
            for node in driver.nodes() {
                let _ = driver.apply(&Fault::Kill(node.index)).await;
            }
        }
    }
}

/// The installed version of a system. The error is a sentence that says why the system is left out.
pub async fn version(system: Protocol) -> Result<String, String> {
    let (program, package, before) = match system {
        Protocol::Folkmoot => return Ok(env!("CARGO_PKG_VERSION").to_owned()),
        Protocol::Etcd => (etcd::PROGRAM, "etcd-server", "Version: "),
        Protocol::Redis => (redis::PROGRAM, "redis-server", " v="),
        Protocol::Nats => (nats::PROGRAM, "nats-server", ": v"),
    };
    let left_out = |cause: String| format!("{} is left out: {cause}. Its Debian package is {package}.", system.name());
    let output = Command::new(program).arg("--version").kill_on_drop(true).output().await;
    let output = output.map_err(|error| match error.kind() {
        std::io::ErrorKind::NotFound => left_out(format!("`{program}` is not installed")),
        _ => left_out(format!("`{program}` cannot run: {error}")),
    })?;
    let text = String::from_utf8_lossy(&output.stdout);
    let version = text.split_once(before).and_then(|(_, rest)| rest.split_whitespace().next());
    version.map(str::to_owned).ok_or_else(|| left_out(format!("`{program} --version` prints no version")))
}

pub async fn scrape(node: &Client) -> Result<Scrape, Error> {
    Ok(Scrape(String::from_utf8_lossy(&node.get("/metrics").await?.body).into_owned()))
}

/// The value of a metric without labels.
pub async fn metric(node: &Client, name: &str) -> Result<f64, Error> {
    let value = scrape(node).await?.sum(name, []);
    value.ok_or_else(|| Error::Failed(format!("the node has no metric {name}: measure a newer program")))
}

/// These ports lie below those that the kernel hands out, because any new socket could take one of those before the
/// server has started.
const PORTS: Range<u16> = 10_000..32_768;
const PORT_TRIES_MAX: usize = 1_000;

/// Finds free ports. All ports stay bound until the last one is found, so they are all different.
pub(super) fn free_ports(count: usize) -> Result<Vec<u16>, Error> {
    let bind = |port: u16| Some((port, TcpListener::bind(("127.0.0.1", port)).ok()?));
    let held = Vec::from_iter((0..PORT_TRIES_MAX).filter_map(|_| bind(rand::random_range(PORTS))).take(count));
    match held.len() == count {
        true => Ok(held.iter().map(|(port, _)| *port).collect()),
        false => Err(no_free_port()),
    }
}

/// Finds so many free ports in a row, and returns the first.
fn free_range(count: usize) -> Result<u16, Error> {
    let is_free = |first: &u16| (*first..).take(count).all(|port| TcpListener::bind(("127.0.0.1", port)).is_ok());
    (0..PORT_TRIES_MAX).map(|_| rand::random_range(PORTS)).find(is_free).ok_or_else(no_free_port)
}

fn no_free_port() -> Error {
    Error::Failed(format!("cannot find a free port between {} and {} on 127.0.0.1", PORTS.start, PORTS.end - 1))
}

/// The addresses of these ports. The one with the index `leader` is first.
pub(super) fn addresses(ports: &[u16], leader: usize) -> Vec<String> {
    let mut addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    addresses.swap(0, leader);
    addresses
}
