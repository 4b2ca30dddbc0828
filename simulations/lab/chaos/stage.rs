//! The nodes of a run. Turns each step of the timeline into faults of the driver.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use folkmoot_client::view::ClusterView;
use folkmoot_client::{Body, Client, WriteOptions};
use folkmoot_contract::Durability;
use folkmoot_core::document::{Address, Write};
use folkmoot_sim::rng::Rng;
use folkmoot_sim::workload::{COLLECTION, Kind, SCHEMA};
use folkmoot_sim::{Plan, Scenario, node_name};
use folkmoot_terminal::exit::Error;

use crate::chaos::input::{has_clients, has_kind, needs_packets};
use crate::chaos::timeline::Act;
use crate::chaos::{deciders, logs};
use crate::driver::{Driver, Fault, Hosts, NodeInfo, NodeState, Packets};
use crate::processes::{until, wait_for_voters};
use crate::{documents, processes};

/// The time limit for each step before the run.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub struct Stage {
    pub driver: Driver,
    /// `None` if the nodes run on loopback.
    pub hosts: Option<Arc<Hosts>>,
    /// On loopback, the delay of a link is the sum of these delays of its two nodes.
    delays: Vec<Duration>,
}

impl Stage {
    /// Starts the first nodes. Returns when they have a quorum, and all have the first data of the scenario.
    pub async fn open(plan: &Plan, dir: &Path, store: &str) -> Result<Self, Error> {
        let scenario = &plan.scenario;
        let count = plan.scenario.nodes_ever();
        let hosts = needs_packets(scenario).map(|_| Hosts::new(count, scenario.network.clone(), plan.seed));
        let hosts = hosts.transpose()?.map(Arc::new);
        let processes = processes::Plan {
            names: (0..count).map(node_name).collect(),
            dir: dir.to_owned(),
            store: Some(store.to_owned()),
            flags: vec![logs::flag()],
            node_flags: node_flags(scenario),
            guests: processes::Guests::AsTheirHosts,
            ..processes::Plan::default()
        };
        let mut rng = Rng::of(plan.seed, "delays");
        let [low, high] = scenario.network.delay_ms;
        let delays = (0..count).map(|_| Duration::from_secs_f64((low + rng.unit() * (high - low)) / 2e3)).collect();
        let driver = Driver::new(processes, hosts.clone().map(|hosts| hosts as Arc<dyn Packets>));
        let stage = Self { driver, hosts, delays };
        stage.driver.start_nodes(scenario.cluster.nodes).await?;
        stage.driver.wait_joined(READY_TIMEOUT).await?;
        let eligible = stage.eligible(scenario);
        if !eligible.is_empty() {
            wait_for_voters(&eligible).await?;
        }
        prepare(&stage.client(0)?, scenario).await?;
        stage.driver.settle(READY_TIMEOUT).await?;
        stage.act(&Act::Slow(1.0)).await?;
        Ok(stage)
    }

    /// The clients of the nodes that can become voters. A node behind NAT only breaks the tie between two others.
    fn eligible(&self, scenario: &Scenario) -> Vec<Client> {
        let running = self.driver.running().into_iter();
        let willing = running.filter(|node| !scenario.cluster.non_voting.contains(&node.index));
        let (behind_nat, reachable): (Vec<_>, Vec<_>) =
            willing.partition(|node| scenario.network.behind_nat.contains(&node.index));
        let third = behind_nat.first().filter(|_| reachable.len() == 2);
        reachable.iter().chain(third).map(|node| node.client.clone()).collect()
    }

    pub async fn act(&self, act: &Act) -> Result<(), Error> {
        let apply = async |fault| self.driver.apply(&fault).await;
        match *act {
            Act::Cut(ref pairs) => apply(Fault::Cut(pairs.clone())).await,
            Act::Heal(ref pairs) => apply(Fault::Mend(pairs.clone())).await,
            Act::Lose(p) => {
                self.hosts.iter().for_each(|hosts| hosts.switch().network.faults.loss = p);
                Ok(())
            }
            Act::Slow(factor) => self.slow(factor).await,
            Act::Stop(node) => apply(Fault::Pause(node)).await,
            Act::Continue(node) => apply(Fault::Resume(node)).await,
            Act::Kill(node) => apply(Fault::Kill(node)).await,
            Act::Start(node) | Act::Join(node) => apply(Fault::Start(node)).await,
            Act::Keep(node) => self.keep(node).await,
            Act::Restore(node) => {
                self.change_disk(node, |data| fs::remove_dir_all(data).and_then(|()| fs::rename(kept(data), data)))
                    .await?;
                apply(Fault::Start(node)).await
            }
            Act::Flip(node) => {
                self.change_disk(node, flip).await?;
                apply(Fault::Start(node)).await
            }
            Act::Replace(node) => {
                self.change_disk(node, |data| if data.exists() { fs::remove_dir_all(data) } else { Ok(()) }).await?;
                // The new host has the same name as the old one. So the cluster must first notice that the old host is
                // down.
                until("the new host joins", JOIN_TIMEOUT, async || Ok(apply(Fault::Start(node)).await.ok())).await
            }
            Act::Leave(node) => {
                apply(Fault::Start(node)).await?;
                apply(Fault::Resume(node)).await?;
                self.client(node)?.members().leave().await?;
                apply(Fault::Kill(node)).await
            }
            Act::Notice(_) => Ok(()),
        }
    }

    async fn slow(&self, factor: f64) -> Result<(), Error> {
        if let Some(hosts) = &self.hosts {
            hosts.switch().network.faults.factor = factor;
            return Ok(());
        }
        for (node, delay) in self.delays.iter().enumerate() {
            self.driver.apply(&Fault::Slow(node, delay.mul_f64(factor))).await?;
        }
        Ok(())
    }

    /// Copies the data of a node. A copy of a running store would be inconsistent, so the node pauses meanwhile.
    async fn keep(&self, node: usize) -> Result<(), Error> {
        let runs = self.driver.node(node)?.state == NodeState::Running;
        let data = self.driver.data_dir(node);
        self.driver.apply(&Fault::Pause(node)).await?;
        copy(&data, &kept(&data)).map_err(|error| Error::Failed(format!("cannot copy {}: {error}", data.display())))?;
        if runs { self.driver.apply(&Fault::Resume(node)).await } else { Ok(()) }
    }

    /// Kills the node, and changes its data directory.
    async fn change_disk(&self, node: usize, change: fn(&Path) -> io::Result<()>) -> Result<(), Error> {
        self.driver.apply(&Fault::Kill(node)).await?;
        let data = self.driver.data_dir(node);
        change(&data).map_err(|error| Error::Failed(format!("cannot change {}: {error}", data.display())))
    }

    /// A node keeps its address when it starts again.
    pub fn client(&self, node: usize) -> Result<Client, Error> {
        Ok(self.driver.node(node)?.client)
    }

    /// The first node that runs and is not paused.
    pub fn first(&self) -> Result<NodeInfo, Error> {
        self.driver.running().into_iter().next().ok_or_else(|| Error::Failed("no node is running".into()))
    }

    /// The views of the running nodes that answer.
    pub async fn views(&self) -> Vec<ClusterView> {
        self.driver.views().await.into_iter().filter_map(|(_, view)| view).collect()
    }

    /// The lines about panics in the logs of the nodes.
    pub fn panics(&self) -> Vec<String> {
        let plan = self.driver.plan();
        let mut lines = Vec::new();
        for (node, name) in plan.names.iter().enumerate() {
            let log = logs::read(&self.driver, node);
            let bad = log.lines().filter(|line| line.contains("panicked at")).take(3);
            lines.extend(bad.map(|line| format!("{name}: {line}")));
        }
        lines
    }

    /// Ends all nodes and removes the network.
    pub async fn close(self) -> Result<(), Error> {
        for node in self.driver.nodes() {
            self.driver.apply(&Fault::Kill(node.index)).await?;
        }
        Ok(())
    }
}

/// Writes the schemas, the first documents and the limits of the workers.
async fn prepare(node: &Client, scenario: &Scenario) -> Result<(), Error> {
    if has_clients(scenario) {
        node.schemas().set(COLLECTION, &serde_json::from_str(SCHEMA).unwrap_or_default()).await?;
    }
    if has_kind(scenario, Kind::Decide) {
        deciders::prepare(node).await?;
    }
    for (collection, schema) in &scenario.collections {
        node.schemas().set(collection, &schema.to_json()).await?;
    }
    for (name, fields) in &scenario.documents {
        let refused = |cause: String| Error::Usage(format!("the first document {name} was refused: {cause}"));
        let address = Address::parse(name).map_err(|error| refused(error.to_string()))?;
        let (plain, decided) = scenario.split_quorum(name, fields);
        let write = [(address.clone(), Write::Put(plain))];
        documents::send(node, &write, "local").await.map_err(|error| refused(error.to_string()))?;
        if !decided.is_empty() {
            let options = WriteOptions { durability: Some(Durability::Quorum), ..WriteOptions::default() };
            let patched = node.documents().patch(&address, Body::merge_patch(decided.into()), &options).await;
            patched.map_err(|error| refused(error.to_string()))?;
        }
    }
    for (worker, limits) in &scenario.capacity {
        node.capacity().set_limits(worker, limits).await?;
    }
    Ok(())
}

fn node_flags(scenario: &Scenario) -> Vec<(usize, String)> {
    let regions = scenario.network.regions.iter().cycle().map(|region| format!("--region={region}"));
    let non_voting = scenario.cluster.non_voting.iter().map(|node| (*node, "--vote=off".to_owned()));
    (0..scenario.nodes_ever()).zip(regions).chain(non_voting).collect()
}

/// The place for the copy of a data directory.
fn kept(data: &Path) -> PathBuf {
    data.with_extension("kept")
}

fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let _ = fs::remove_dir_all(to);
    match Command::new("cp").arg("-a").args([from, to]).status()? {
        status if status.success() => Ok(()),
        status => Err(io::Error::other(format!("cp ended with {status}"))),
    }
}

/// Flips a bit in the middle of a store's largest file.
fn flip(data: &Path) -> io::Result<()> {
    let mut left = vec![data.to_owned()];
    let mut largest = (0, PathBuf::new());
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir)?.flatten() {
            let meta = entry.metadata()?;
            match meta.is_dir() {
                true => left.push(entry.path()),
                false => largest = largest.max((meta.len(), entry.path())),
            }
        }
    }
    let mut bytes = fs::read(&largest.1)?;
    let used = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    if let Some(byte) = bytes.get_mut(used / 2) {
        *byte ^= 1;
    }
    fs::write(&largest.1, bytes)
}
