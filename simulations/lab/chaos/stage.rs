//! The nodes of a run, and the faults that hit them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use folkmoot_client::Client;
use folkmoot_client::view::{ClusterView, all_equal};
use folkmoot_sim::trace::{Entry, What};
use folkmoot_terminal::exit::Error;
use rustix::process::Signal;
use tokio::time::{Instant, timeout};

use crate::chaos::timeline::{Act, entry};
use crate::chaos::verdict::Verdict;
use crate::driver::namespace::Hosts;
use crate::processes::{Plan, Process, all_met, until};

// The names of the oracles that check single nodes.
const SPLITS: &str = "a split is noticed";
const DEATHS: &str = "no process ends by itself";
const MEET_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// If a node does not answer within this time, the lab assumes that its data differs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Stage {
    plan: Plan,
    pub hosts: Hosts,
    nodes: Vec<Option<Process>>,
    /// The address of the first node, which the others join.
    join: Option<String>,
    stopped: BTreeSet<usize>,
    failures: Vec<Failure>,
    /// The highest memory use of any node, in KiB.
    pub memory_kib_max: u64,
}

/// A problem that an oracle found on a node.
#[derive(Debug)]
struct Failure {
    oracle: &'static str,
    at: Instant,
    node: usize,
    text: String,
}

impl Stage {
    /// Starts the first `count` nodes and waits until each of them is connected to all others.
    pub async fn open(plan: Plan, hosts: Hosts, count: usize) -> Result<Self, Error> {
        let mut stage = Self {
            nodes: plan.names.iter().map(|_| None).collect(),
            join: None,
            stopped: BTreeSet::new(),
            failures: Vec::new(),
            memory_kib_max: 0,
            plan,
            hosts,
        };
        for node in 0..count {
            stage.start(node).await?;
        }
        until("all nodes are connected", MEET_TIMEOUT, async || {
            let views = stage.views().await;
            Ok((views.len() == count && all_met(&views, count)).then_some(()))
        })
        .await?;
        Ok(stage)
    }

    async fn start(&mut self, node: usize) -> Result<(), Error> {
        if self.nodes[node].is_some() {
            return Ok(());
        }
        let process = Process::start(&self.plan, node, self.join.as_deref().filter(|_| node > 0)).await?;
        self.join = self.join.take().or_else(|| process.ready.listen.first().cloned());
        self.nodes[node] = Some(process);
        Ok(())
    }

    async fn kill(&mut self, node: usize) {
        if let Some(process) = self.nodes[node].take() {
            process.kill().await;
        }
    }

    pub async fn act(&mut self, act: &Act) -> Result<(), Error> {
        match act {
            Act::Cut(pairs) => pairs.iter().for_each(|(from, to)| self.hosts.switch().network.faults.cut(*from, *to)),
            Act::Heal(pairs) => pairs.iter().for_each(|(from, to)| self.hosts.switch().network.faults.heal(*from, *to)),
            Act::Lose(p) => self.hosts.switch().network.faults.loss = *p,
            Act::Slow(factor) => self.hosts.switch().network.faults.factor = *factor,
            Act::Stop(node) => {
                self.stopped.insert(*node);
                self.signal(*node, Signal::STOP);
            }
            Act::Continue(node) => {
                self.stopped.remove(node);
                self.signal(*node, Signal::CONT);
            }
            Act::Kill(node) => self.kill(*node).await,
            Act::Start(node) | Act::Join(node) => self.start(*node).await?,
            Act::Keep(node) => {
                // A copy of a running store would be inconsistent, so pause the node while copying.
                self.signal(*node, Signal::STOP);
                let (data, kept) = self.data_of(*node);
                let copied = copy(&data, &kept);
                self.signal(*node, Signal::CONT);
                copied.map_err(|error| Error::Failed(format!("cannot copy {}: {error}", data.display())))?;
            }
            Act::Restore(node) | Act::Flip(node) => {
                self.kill(*node).await;
                let (data, kept) = self.data_of(*node);
                let done = match act {
                    Act::Flip(_) => flip(&data),
                    _ => fs::remove_dir_all(&data).and_then(|()| fs::rename(kept, &data)),
                };
                done.map_err(|error| Error::Failed(format!("cannot change {}: {error}", data.display())))?;
                self.start(*node).await?;
            }
            Act::Replace(node) => {
                self.kill(*node).await;
                let (data, _) = self.data_of(*node);
                let removed = fs::remove_dir_all(&data);
                removed.map_err(|error| Error::Failed(format!("cannot remove {}: {error}", data.display())))?;
                let is_reachable = |(other, _): &(usize, &Process)| !self.hosts.switch().network.is_behind_nat(*other);
                let other =
                    self.running().filter(is_reachable).find_map(|(_, process)| process.ready.listen.first().cloned());
                // The new host has the same name as the old one. So the cluster must first notice that the old host is
                // down.
                let process = until("the new host joins", JOIN_TIMEOUT, async || {
                    Ok(Process::start(&self.plan, *node, other.as_deref()).await.ok())
                });
                self.nodes[*node] = Some(process.await?);
            }
            Act::Notice(nodes) => {
                let views = self.views().await;
                for (node, name) in nodes.iter().map(|node| (*node, &self.plan.names[*node])) {
                    if views.iter().any(|view| view.name == *name && !view.partitioned) {
                        let text = format!("{name} reports that it reaches all members");
                        self.failures.push(Failure { oracle: SPLITS, at: Instant::now(), node, text });
                    }
                }
            }
            Act::Leave(node) => {
                if let Some(process) = &self.nodes[*node] {
                    process.client.members().leave().await?;
                }
                self.kill(*node).await;
            }
        }
        Ok(())
    }

    fn signal(&self, node: usize, signal: Signal) {
        if let Some(process) = &self.nodes[node] {
            process.signal(signal);
        }
    }

    /// The data directory of a node, and the place for a copy of it.
    fn data_of(&self, node: usize) -> (PathBuf, PathBuf) {
        let name = &self.plan.names[node];
        (self.plan.dir.join(name), self.plan.dir.join(format!("{name}-kept")))
    }

    /// The nodes that are running and not paused.
    pub fn running(&self) -> impl Iterator<Item = (usize, &Process)> {
        let nodes = self.nodes.iter().enumerate().filter_map(|(node, process)| Some((node, process.as_ref()?)));
        nodes.filter(|(node, _)| !self.stopped.contains(node))
    }

    /// Clients of all running nodes. A node keeps its address when it starts again.
    pub fn clients(&self) -> Vec<Client> {
        self.running().map(|(_, process)| process.client.clone()).collect()
    }

    /// The client of a running node.
    pub fn client(&self, node: usize) -> Result<&Client, Error> {
        let process = self.nodes.get(node).and_then(Option::as_ref);
        process.map(|process| &process.client).ok_or_else(|| Error::Failed(format!("n{node} does not run")))
    }

    /// The views of all running nodes that answer.
    pub async fn views(&self) -> Vec<ClusterView> {
        let asked = self.running().map(|(_, process)| timeout(ANSWER_TIMEOUT, process.client.cluster_view()));
        futures::future::join_all(asked).await.into_iter().flatten().flatten().collect()
    }

    /// Waits until all running nodes have the same data. Returns `false` if this takes longer than `within`.
    pub async fn wait_equal(&self, within: Duration) -> bool {
        let equal = until("equal digests on all nodes", within, async || {
            let views = self.views().await;
            Ok((views.len() == self.running().count() && all_equal(&views)).then_some(()))
        });
        equal.await.is_ok()
    }

    /// Records which processes have exited unexpectedly. Also updates the peak memory use.
    pub fn check_processes(&mut self) {
        for (node, process) in self.nodes.iter_mut().enumerate() {
            let Some(process) = process else { continue };
            if let Some((status, words)) = process.ended() {
                let text = format!("{} ended unexpectedly ({status}):\n{words}", process.name);
                if self.failures.iter().all(|known| known.text != text) {
                    self.failures.push(Failure { oracle: DEATHS, at: Instant::now(), node, text });
                }
            }
            self.memory_kib_max = self.memory_kib_max.max(process.id().and_then(memory_kib).unwrap_or(0));
        }
    }

    /// Evaluates the processes themselves, after `steps` steps of the timeline.
    pub fn verdicts(&self, nodes: usize, steps: usize) -> Vec<Verdict> {
        let evaluate = |oracle, checked| {
            let failures = self.failures.iter().filter(|failure| failure.oracle == oracle);
            Verdict::new(oracle, checked, failures.map(|failure| failure.text.clone()).collect())
        };
        vec![evaluate(SPLITS, steps), evaluate(DEATHS, nodes), Verdict::new("nothing panics", nodes, self.panics())]
    }

    /// Converts the failures to entries for the HTML report. `start` is the start time of the run.
    pub fn alerts(&self, start: Instant) -> impl Iterator<Item = Entry> {
        self.failures.iter().map(move |Failure { at, node, text, .. }| {
            let at_us = at.saturating_duration_since(start).as_micros() as u64;
            entry(at_us, *node, What::Alert, text.lines().next().unwrap_or_default())
        })
    }

    fn panics(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for name in &self.plan.names {
            let log = fs::read_to_string(self.plan.dir.join(format!("{name}.log"))).unwrap_or_default();
            let bad = log.lines().filter(|line| line.contains("panicked at")).take(3);
            lines.extend(bad.map(|line| format!("{name}: {line}")));
        }
        lines
    }

    /// Ends all nodes and removes the network.
    pub async fn close(mut self) {
        for node in 0..self.nodes.len() {
            self.signal(node, Signal::CONT);
            self.kill(node).await;
        }
    }
}

/// The peak memory of a process.
fn memory_kib(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()?.parse().ok())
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
    let (mut left, mut largest) = (vec![data.to_owned()], (0, PathBuf::new()));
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
