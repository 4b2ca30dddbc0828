//! The course of a trial. Each round has these parts:
//!
//! | share of the round | what happens |
//! |---|---|
//! | 5 % | the load begins, and a host goes down |
//! | 25 % | the network is split, at least until each side has done its offline tasks |
//! | 5 % | the network is whole. Then the host returns |
//! | 30 % | the load goes on without a fault |
//! | 15 % | the load pauses, and the oracles read the nodes |
//! | 20 % | the idle nodes are measured |
//!
//! From the split to the end of the load, each ephemeral host is replaced once. The checker of causal order works
//! for as long as the load.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::Duration;

use folkmoot_terminal::exit::Error;
use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, sleep_until};

use super::alerts::Alerts;
use super::causal::{self, Causal, CausalLoad};
use super::command::TrialArgs;
use super::fault::{Fault, Outage, name, names};
use super::fit::{self, Fit};
use super::fleet::Fleet;
use super::held::{self, HeldTasks};
use super::journal::{Journal, Oracle, retry, wall_ms};
use super::locks::{self, Locks};
use super::machine::MachineLoad;
use super::merges::{self, Merge};
use super::offline::{self, OfflineTasks};
use super::samples::Samples;
use super::tasks::{self, Tasks};
use super::vms::Vms;
use super::writes::Writes;
use super::{discovery, report};

/// The number of hosts that send their part of the trace in each second.
const BATCHES_PER_S: usize = 3;
const TASK_EVERY_S: usize = 4;
/// The time between two bursts of tasks that need resources.
const BURST_EVERY_S: usize = 16;
const SAMPLES_PER_ROUND: u32 = 15;
/// The number of nodes whose documents are read at the same time. More would starve the other nodes.
const READERS_MAX: usize = 2;

#[derive(Debug)]
pub struct Trial<'a> {
    pub args: &'a TrialArgs,
    /// The profile of the nodes, unless they run another program.
    pub profile: Option<&'static str>,
    pub fleet: Fleet,
    pub journal: Journal,
    pub samples: Samples,
    pub machine: RefCell<MachineLoad>,
    pub alerts: Alerts,
    pub causal: RefCell<Causal>,
    pub writes: Writes,
    pub tasks: Tasks,
    pub vms: Vms,
    pub fit: Fit,
    pub locks: Locks,
}

/// The work that a round prepares before its fault, does in its partition, and checks after the heal.
struct SplitWork {
    merges: Vec<Merge>,
    offline: OfflineTasks,
    held: HeldTasks,
}

impl Trial<'_> {
    pub async fn run(&self) -> Result<(), Error> {
        Box::pin(self.prepare()).await?;
        let rounds = async {
            for round in 0..self.args.rounds as usize {
                Box::pin(self.round(round)).await;
                self.journal.step(report::write(self, &format!("has finished only {} rounds", round + 1)).map(drop));
            }
        };
        tokio::select! {
            () = rounds => {}
            never = self.observe() => match never {},
        }
        self.inspect().await;
        self.journal.note("reading all documents of all nodes");
        self.check_writes(self.fleet.roles.active().chain(self.fleet.roles.ephemeral())).await;
        Ok(())
    }

    async fn prepare(&self) -> Result<(), Error> {
        let Self { fleet, journal, vms, .. } = self;
        journal.note(&format!("starting {} nodes", fleet.roles.members));
        fleet.form(journal).await?;
        journal.note("creating the VMs, the queues and the instances");
        merges::declare(&fleet.clients[0]).await?;
        causal::declare(&fleet.clients[0]).await?;
        locks::declare(&fleet.clients[0]).await?;
        vms.create(fleet).await?;
        let kept_s = self.args.round().as_secs() * 2 + 300;
        for queue in [tasks::QUEUE, fit::QUEUE, offline::QUEUE, held::QUEUE] {
            fleet.run(0, &format!("queue set {queue} --retention {kept_s}s")).await?;
        }
        journal.wait_for(async || self.fit.declare_capacity(fleet).await).await?;
        let all: Vec<usize> = (0..fleet.roles.members).collect();
        for host in &all {
            journal.wait_for(async || discovery::register(fleet, *host).await).await?;
        }
        // A node that has the instance of the first host also has its earlier writes: the schemas and the VMs.
        for host in fleet.roles.active() {
            journal.wait_for(async || discovery::check(fleet, host, &all, &all).await).await?;
            fleet.start_jobs(host)?;
        }
        for host in fleet.roles.ephemeral() {
            fleet.start_node(host).await?;
            journal.wait_for(async || self.check_ready(host).await).await?;
        }
        self.alerts.start_ms.set(wall_ms());
        fleet.kill(fleet.roles.off()).await?;
        fleet.isolate(&[]).await?;
        journal.wait_for(async || vms.check_running(|_| true, journal)).await?;
        journal.note(&format!("the fleet is ready; node-2 serves {}", fleet.clients[1].api()));
        Ok(())
    }

    async fn observe(&self) -> Infallible {
        loop {
            self.machine.borrow_mut().sample(&self.journal);
            self.inspect().await;
            sleep((self.args.round() / SAMPLES_PER_ROUND).max(Duration::from_secs(1))).await;
        }
    }

    async fn inspect(&self) {
        let Self { fleet, journal, .. } = self;
        fleet.check_processes(journal).await;
        self.vms.read_starts(journal);
        self.fit.read_starts(journal);
        self.samples.measure_sizes(fleet, journal);
        for host in fleet.roles.active().filter(|host| fleet.runs(*host)) {
            self.alerts.poll(fleet, host, journal).await;
        }
    }

    async fn round(&self, round: usize) {
        let Self { fleet, journal, .. } = self;
        let start = Instant::now();
        let length = self.args.round();
        let until = |percent: u32| sleep_until(start + length * percent / 100);
        let voters = match fleet.voters().await {
            Ok(voters) => voters,
            Err(error) => {
                journal.step(Err(error));
                return until(100).await;
            }
        };
        journal.note(&format!("round {} of {}; the voters are {}", round + 1, self.args.rounds, names(&voters)));
        let fault = Fault::of_round(round, fleet.roles, voters, &self.vms.owners());
        let mut work = Box::pin(self.prepare_work(round, &fault)).await;
        let spared = Cell::new(Some(fault.down));
        let is_over = Cell::new(false);
        let faults = async {
            journal.step(self.take_down(&fault, round).await);
            until(5).await;
            Box::pin(self.split(&fault, &mut work, start + length * 30 / 100)).await;
            until(35).await;
            self.bring_back().await;
            spared.set(None);
            until(65).await;
            is_over.set(true);
        };
        let churn = async {
            until(5).await;
            for (turn, host) in (0..).zip(fleet.roles.ephemeral()) {
                until(5 + 60 * turn / fleet.roles.ephemeral().len() as u32).await;
                self.replace_ephemeral(host, round).await;
            }
        };
        let holders = self.locks.load(fleet, &fault, length, &is_over, journal);
        let load = Box::pin(async { tokio::join!(faults, churn, self.load(&spared, &is_over), holders) });
        // The session tokens of the trace would wait forever for a write that is lost with the disk of its host.
        let may_write = &|host| spared.get() != Some(host);
        CausalLoad { causal: &self.causal, fleet, journal, fault: &fault, may_write }.run(length, load).await;
        Box::pin(self.check(&fault, &work, round)).await;
        until(80).await;
        self.samples.measure_idle(fleet, length / 5, journal).await;
    }

    async fn prepare_work(&self, round: usize, fault: &Fault) -> SplitWork {
        let Self { fleet, journal, .. } = self;
        let mut merges = merges::plan(round, fault);
        join_all(merges.iter_mut().map(|merge| async move {
            journal.settle(Oracle::Operation, async || merge.prepare(fleet).await.map(|()| 1)).await;
        }))
        .await;
        let offline = OfflineTasks::plan(round, fault);
        journal.step(offline.prepare(fleet, journal).await);
        // These come last, so that their leases still run when the partition begins.
        let mut held = HeldTasks::new(self.args.lease());
        journal.step(held.prepare(round, fault, fleet, journal).await);
        SplitWork { merges, offline, held }
    }

    /// Sends the trace and the tasks through all hosts in turn. The host `spared` may be killed at any time, which
    /// would leave the outcome of a request unknown.
    async fn load(&self, spared: &Cell<Option<usize>>, is_over: &Cell<bool>) {
        let Self { fleet, journal, .. } = self;
        let mut seconds = interval(Duration::from_secs(1));
        let mut turns = fleet.roles.active().cycle();
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for second in (0..).take_while(|_| !is_over.get()) {
            seconds.tick().await;
            self.writes.advance(usize::from(self.args.rate));
            let is_up = |host: &usize| fleet.runs(*host) && spared.get() != Some(*host);
            let hosts: Vec<usize> = turns.by_ref().take(BATCHES_PER_S).filter(is_up).collect();
            join_all(hosts.iter().map(|host| self.writes.send(fleet, *host, "local", journal))).await;
            if let Some(host) = hosts.first().filter(|_| second % TASK_EVERY_S == 0) {
                self.tasks.push(&fleet.clients[*host], tasks::plain(second), journal).await;
            }
            // The burst goes to the node of its own host, so that it also arrives in a partition.
            if second % BURST_EVERY_S == 0
                && let Some((host, burst)) = self.fit.next_burst(is_up)
            {
                join_all(burst.map(|task| self.tasks.push(&fleet.clients[host], task, journal))).await;
            }
        }
    }

    /// Just before it goes down, the host acknowledges a write under the lock, and a batch with the weakest durability
    /// that must survive.
    async fn take_down(&self, fault: &Fault, round: usize) -> Result<(), Error> {
        let Self { fleet, journal, writes, .. } = self;
        let host = fault.down;
        self.locks.hold_surely(fleet, host, host, journal).await;
        // The node forgets its alerts when it ends.
        self.alerts.poll(fleet, host, journal).await;
        self.alerts.on_fault(fault);
        let outage = format!("{:?}", fault.outage).to_lowercase();
        journal.note(&format!("{} goes down: {outage}", name(host)));
        journal.count(&format!("faults: {outage}"), 1);
        match fault.outage {
            Outage::Replacement => {
                writes.send(fleet, host, "replicas:2", journal).await;
                fleet.isolate(&[&[host]]).await?;
                fleet.kill(host).await?;
                fleet.replace_disk(host, round + 1)
            }
            Outage::Crash => {
                // The cut comes first, so that only the host's own disk has the batch.
                fleet.isolate(&[&[host]]).await?;
                writes.send(fleet, host, "local", journal).await;
                fleet.kill(host).await
            }
            Outage::Restart => {
                writes.send(fleet, host, "local", journal).await;
                fleet.stop(host).await
            }
        }
    }

    async fn replace_ephemeral(&self, host: usize, round: usize) {
        let Self { fleet, journal, writes, .. } = self;
        journal.settle(Oracle::Operation, async || writes.send_last(fleet, host, round).await).await;
        journal.count("faults: replacement of an ephemeral host", 1);
        journal.step(fleet.replace_ephemeral(host).await);
        journal.settle(Oracle::Operation, async || self.check_ready(host).await).await;
    }

    async fn check_ready(&self, host: usize) -> Result<usize, Error> {
        Ok(self.fleet.clients[host].get("/readyz").await.map(|_| 1)?)
    }

    /// The partition lasts at least until `end`, and until both sides have done their work.
    async fn split(&self, fault: &Fault, work: &mut SplitWork, end: Instant) {
        let Self { fleet, journal, .. } = self;
        journal.step(fleet.isolate(&[&[fault.down], &fault.sides[0]]).await);
        journal.note(&format!("a partition cuts off {}", names(&fault.sides[0])));
        journal.count("faults: partition", 1);
        tokio::join!(
            self.diverge(fault, &mut work.merges, end),
            work.offline.work(fleet, journal),
            work.held.work(fleet, journal),
        );
        journal.step(fleet.isolate(&[&[fault.down]]).await);
        journal.note("the partition ends");
    }

    /// Writes on both sides. From `end` on, it waits until discovery and the VMs have followed the partition.
    async fn diverge(&self, fault: &Fault, merges: &mut [Merge], end: Instant) {
        let Self { fleet, journal, vms, .. } = self;
        // Meanwhile, each side finds new paths for its gossip.
        sleep(end.saturating_duration_since(Instant::now()) / 3).await;
        join_all(merges.iter_mut().map(|merge| async move { journal.step(merge.diverge(fleet).await) })).await;
        journal.count("merges", merges.len());
        journal.count("merges whose base may be unknown", merges.iter().filter(|it| it.may_forget_base()).count());
        sleep_until(end).await;
        let discover = |host: usize| async move {
            // Without a voter, a node of a large cluster may have no link to the others on its side.
            let side = fault.side_of(host);
            let alone = [host];
            let required = if fault.voters_reached(host) > 0 { side } else { &alone[..] };
            journal.settle(Oracle::Discovery, async || discovery::check(fleet, host, required, side).await).await;
        };
        tokio::join!(
            join_all(fault.sides.concat().into_iter().map(discover)),
            journal.settle(Oracle::Operation, async || vms.check_running(|host| fault.has_quorum(host), journal)),
        );
    }

    /// Starts the host that went down, and any host whose processes have failed.
    async fn bring_back(&self) {
        let Self { fleet, journal, .. } = self;
        journal.step(fleet.isolate(&[]).await);
        for host in fleet.roles.active().filter(|host| !fleet.runs(*host)) {
            journal.note(&format!("{} starts", name(host)));
            journal.step(fleet.start_node(host).await.and_then(|()| fleet.start_jobs(host)));
            // The fault lasts until the node has the data.
            journal.settle(Oracle::Operation, async || self.check_ready(host).await).await;
        }
        self.alerts.on_repair();
    }

    async fn check(&self, fault: &Fault, work: &SplitWork, round: usize) {
        let Self { fleet, journal, vms, .. } = self;
        let SplitWork { merges, offline, held } = work;
        let start = Instant::now();
        let running = &fleet.process_ids().into_keys().collect::<Vec<_>>();
        let serving = &Vec::from_iter(fleet.roles.active().filter(|host| fleet.runs(*host)));
        let check_node = |host: usize| async move {
            tokio::join!(
                journal.settle(Oracle::Merges, async || merges::check(merges, fleet, host).await),
                journal.settle(Oracle::Discovery, async || discovery::check(fleet, host, serving, serving).await),
            )
        };
        let witness = fault.sides[round % 2][0];
        let of_each_part = &[fault.down, fault.sides[0][0], fault.sides[1][0]];
        tokio::join!(
            join_all(running.iter().copied().map(check_node)),
            self.check_writes([fault.down, witness]),
            self.tasks.check(&fleet.clients[witness], journal),
            journal.settle(Oracle::Offline, async || offline.reports.check(fleet, of_each_part).await),
            journal.settle(Oracle::Reports, async || held.reports.check(fleet, of_each_part).await),
            self.locks.hold_surely(fleet, witness, fault.down, journal),
            journal.settle(Oracle::Operation, async || vms.check_running(|_| true, journal)),
        );
        let violations: usize = journal.verdicts().iter().map(|verdict| verdict.violations).sum();
        journal
            .note(&format!("the checks took {:.1} s; {violations} violations so far", start.elapsed().as_secs_f64()));
    }

    async fn check_writes(&self, hosts: impl IntoIterator<Item = usize>) {
        // All nodes share one time limit. Otherwise a lost write would make the trial wait for each node in turn.
        let end = Instant::now() + self.journal.settle;
        let check = |host: usize| async move {
            let left = end.saturating_duration_since(Instant::now());
            self.journal.record(Oracle::Writes, retry(left, async || self.writes.check(&self.fleet, host).await).await);
        };
        stream::iter(hosts).for_each_concurrent(READERS_MAX, check).await;
    }
}
