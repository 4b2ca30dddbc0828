//! Simulated clients. They write, wait for the requested durability, read their writes back, and move between nodes.

use folkmoot_core::engine::session::Dropped;
use folkmoot_core::engine::write::WriteError;
use folkmoot_core::engine::{AwaitedDurability, Now, Replica};

use super::conflict_actions::ConflictActions;
use super::driver::Driver;
use super::evidence::describe;
use super::exemption::Exemption;
use super::flows::SimHost;
use super::host::{Host, Waiting};
use super::knowledge;
use super::laws::Laws;
use super::messages::Messages;
use super::metrics::Metrics;
use super::oracle::counter::CounterIncrements;
use super::oracle::durability::DiskEpoch;
use super::oracle::ledger::GlobalDot;
use super::oracle::lost_writes::{Holders, may_wait_for_member};
use super::oracle::session::Session;
use super::oracle::{Verdict, wrong};
use super::probe::Probe;
use super::repeats::Repeats;
use super::rng::Rng;
use super::scenario::Workload;
use super::trace::What;
use super::workload::{Durability, Kind, Transaction, WorkloadGenerator};
use super::world::{Next, World};

/// The clients of the workload. They call the nodes, but no event of a node reaches them.
#[derive(Debug)]
pub struct Clients {
    generator: WorkloadGenerator,
    rng: Rng,
    conflict_actions: ConflictActions,
    metrics: Metrics,
    pub messages: Messages,
    pub repeats: Repeats,
    pub laws: Laws,
}

impl Clients {
    pub fn new(workload: &Workload, seed: u64) -> Self {
        Self {
            generator: WorkloadGenerator::new(workload, seed),
            rng: Rng::of(seed, "clients"),
            conflict_actions: ConflictActions::default(),
            metrics: Metrics::new(seed),
            messages: Messages::new(seed),
            repeats: Repeats::new(seed),
            laws: Laws::new(seed),
        }
    }

    /// Lets a random client act once, and schedules the next action.
    pub(super) fn act(&mut self, driver: &mut Driver) {
        let Driver { world, sessions, .. } = driver;
        let workload = &world.plan.scenario.workload;
        let rate = workload.rate;
        let read = workload.read;
        if world.now_us >= workload.until.as_us() || rate <= 0.0 {
            return;
        }
        if world.statistics.writes == 0 {
            world.spread_begins();
        }
        let gap_us = self.rng.gap(1e6 / rate).max(1);
        let client = self.rng.index(sessions.by_client.len());
        let transaction = self.generator.transaction(client);
        let reads = self.rng.happens(read);
        let moves = self.rng.happens(0.1);
        let target = self.rng.index(world.hosts.len());
        world.after(gap_us, Next::Client);
        sessions.check_at(world, target, client);
        if moves {
            sessions.by_client[client].home = target;
        }
        let home = sessions.by_client[client].home;
        if !world.hosts[home].is_up() || world.hosts[home].attack.is_some() {
            return;
        }
        let Some(mut transaction) = transaction else { return };
        let cluster = &world.plan.scenario.cluster;
        world.probes.reached_if(Probe::ClientAtNonVoter, cluster.non_voting.contains(&home));
        world.probes.reached_if(Probe::ClientAtEphemeral, cluster.ephemeral.contains(&home));
        world.probes.reached_if(Probe::ClientAtPreviousLevel, world.hosts[home].is_behind);
        if let Some(kind) = transaction.asks {
            self.act_as(driver, kind, home, client, &mut transaction);
        }
        let plan = |action| self.conflict_actions.plan(&mut driver.world, home, action);
        let action = transaction.conflict_action.and_then(plan);
        transaction.writes.extend(action.iter().map(|action| action.write.clone()));
        let documents: Vec<String> =
            transaction.writes.iter().map(|(address, _)| address.as_str().to_owned()).collect();
        let written = driver.transact(home, client, transaction, &documents);
        if let Some(action) = action.filter(|_| written) {
            self.conflict_actions.check(&mut driver.world, home, action);
        }
        if reads && driver.world.finding.is_none() {
            driver.sessions.read_back(&mut driver.world, home, client, moves, &documents);
            if driver.has_lost_writes(home, client) {
                driver.sessions.by_client[client] = Session::at(home);
            }
        }
    }

    /// Lets the client take one step of a special workload. The step may add writes to the transaction.
    fn act_as(&mut self, driver: &mut Driver, kind: Kind, home: usize, client: usize, transaction: &mut Transaction) {
        let Driver { world, programs, .. } = &mut *driver;
        let mut request = None;
        match kind {
            Kind::Lock => request = programs.locks.act(world, home, client),
            Kind::Deposit => programs.deposits.act(world, home),
            Kind::Task => programs.tasks.act(world, home, client, transaction),
            Kind::Queue => programs.tasks.add_to_queue(world, home),
            Kind::Fit => programs.tasks.add_with_needs(world, home),
            Kind::Reserve => programs.tasks.fitting.start_or_stop_vm(world, home, &mut programs.tasks.workers),
            Kind::Reuse => programs.tasks.reuse_id(world, home),
            Kind::Fence => request = programs.fences.act(world, home, transaction),
            Kind::Place => programs.placements.act(world, home, transaction),
            Kind::Cache => programs.caches.act(world, home),
            Kind::Metric => self.metrics.act(world, home, transaction),
            Kind::Message => self.messages.act(driver, home, client, transaction.durability),
            Kind::Model => self.laws.act(driver, home, client, transaction.durability),
            Kind::Repeat => self.repeats.act(driver, home, client),
            Kind::Ttl => programs.retention.renew(world, home, transaction),
            Kind::Key => programs.retention.use_key(world, home, transaction),
            Kind::Worker => programs.retention.change_worker(world, home, transaction),
            Kind::Knowledge => knowledge::act(world, home, transaction),
            Kind::Service => programs.services.act(world, home, transaction),
            Kind::Instance => programs.instances.act(world, home, transaction),
            Kind::Vm => {
                if let Some(write) = programs.vms.act(world, home, transaction) {
                    driver.write(home, &[write]);
                }
            }
            _ => request = programs.decisions.act(world, home, client, transaction),
        }
        driver.ask(request);
    }
}

/// The writes and reads of each client.
#[derive(Debug)]
pub struct Sessions {
    by_client: Vec<Session>,
    holders: Holders,
    pub increments: CounterIncrements,
}

/// True if the host answers this client, and the token promises something about the answer.
fn is_served_by(session: &Session, world: &mut World, host: usize) -> bool {
    if !session.is_served_by(&world.hosts[host]) {
        return false;
    }
    let exemption = session.exemption_at(&world.hosts[host], world.has_twin(host));
    exemption.inspect(|exemption| world.probes.exempt(*exemption)).is_none()
}

impl Sessions {
    pub fn new(clients: usize, nodes: usize) -> Self {
        let by_client = (0..clients).map(|client| Session::at(client % nodes)).collect();
        Self { by_client, holders: Holders::default(), increments: CounterIncrements::default() }
    }

    /// Checks what would happen if the client sent its token to this host.
    fn check_at(&mut self, world: &mut World, host: usize, client: usize) {
        let session = &self.by_client[client];
        world.probes.reached_if(Probe::SessionDroppedReads, session.token.dropped() == Some(Dropped::Reads));
        world.probes.reached_if(Probe::SessionDroppedWrites, session.token.dropped() == Some(Dropped::Writes));
        let is_served = is_served_by(session, world, host);
        world.probes.exempt_if(Exemption::FullSessionToken, is_served && session.token.dropped().is_some());
        if let Some(process) = world.hosts[host].process.as_ref().filter(|_| is_served) {
            let verdict = session.check(&process.replica, &process.shadow, &world.ledger);
            world.record_verdict(host, verdict);
        }
    }

    fn read_back(&mut self, world: &mut World, home: usize, client: usize, moved: bool, documents: &[String]) {
        let session = &mut self.by_client[client];
        let is_served = is_served_by(session, world, home);
        let Some(process) = &world.hosts[home].process else { return };
        if !is_served {
            world.probes.reached(Probe::SessionWaits);
            return;
        }
        world.probes.reached_if(Probe::SessionMoved, moved);
        let mut verdict = session.check(&process.replica, &process.shadow, &world.ledger);
        for document in documents {
            verdict = verdict.and_then(|()| session.read(document, &process.replica, &process.shadow, &world.ledger));
            verdict = verdict.and_then(|()| self.increments.check(document, &process.replica, &process.shadow));
            let view = process.replica.view(document);
            world.probes.reached_if(Probe::Siblings, view.is_some_and(|view| !view.siblings.is_empty()));
        }
        world.record_verdict(home, verdict);
    }
}

impl World {
    /// Acknowledges the writes that have reached the requested durability.
    pub(super) fn acknowledge(&mut self, host: usize) {
        self.notify_flows(host, SimHost::disk_moved);
        let Some(process) = &mut self.hosts[host].process else { return };
        let me = self.ledger.number(&process.replica.id());
        let replica = &process.replica;
        let own = replica.state().replica_table().slot(&replica.id());
        let here = own.map_or(0, |own| replica.disk().durable().get(own));
        let is_done = |waiting: &Waiting| match waiting.disks {
            1 => here >= waiting.seq,
            disks => replica.membership().copies_of_own_ops(waiting.seq) >= disks,
        };
        let done: Vec<Waiting> = process.waiting.iter().copied().filter(is_done).collect();
        if done.is_empty() {
            return;
        }
        process.waiting.retain(|waiting| !is_done(waiting));
        for waiting in done {
            let dot: GlobalDot = (me, waiting.seq);
            let text = || format!("op {} on {} disks", waiting.seq, waiting.disks);
            self.happened(host, None, What::Acknowledged, waiting.seq, text);
            if waiting.disks == 1 {
                self.promises.local(dot, self.disk_epoch(host));
            } else {
                let verdict = self.check_copies(dot, waiting.disks);
                self.record_verdict(host, verdict);
                let disks = self.disks_that_reported(host, waiting.seq);
                self.promises.wide(dot, disks);
            }
        }
    }

    /// Checks an acknowledgement of `replicas:N`: at least `disks` nodes must have the op on their disks. The check
    /// assumes that a node that is down has the op.
    fn check_copies(&mut self, dot: GlobalDot, disks: usize) -> Verdict {
        let has = |host: &&Host| match &host.process {
            None => true,
            Some(process) => {
                let slot = process.shadow.slots().slot(dot.0);
                slot.is_some_and(|slot| process.replica.disk().durable().get(slot) >= dot.1)
            }
        };
        let copies = self.hosts.iter().filter(|host| host.copy_of.is_none()).filter(has).count();
        // A fault may have changed a disk after its node reported the op. A hostile member may report ops that it
        // lacks.
        let tampered = self.hosts.iter().filter(|host| host.disk.epoch > 0 || !host.stays).count();
        if copies >= disks || self.probes.exempt_if(Exemption::LostDisk, copies + tampered >= disks) {
            return Ok(());
        }
        let name = self.ledger.name(dot);
        wrong("durability", format!("{name} was acknowledged as stored on {disks} disks, but only {copies} have it"))
    }

    /// The disks that have an op of this node, according to the reports that the node received.
    fn disks_that_reported(&self, host: usize, seq: u64) -> Vec<DiskEpoch> {
        let Some(replica) = self.hosts[host].replica() else { return Vec::new() };
        let Some(own) = replica.state().replica_table().slot(&replica.id()) else { return Vec::new() };
        let reported = |index: &usize| {
            let other = &self.hosts[*index];
            if *index == host {
                return replica.disk().durable().get(own) >= seq;
            }
            // Reports do not count if the disk was tampered with afterwards, or if its host was cloned.
            let is_bound = other.disk.epoch == 0 && other.stays && !self.has_twin(*index);
            is_bound && replica.membership().own_seq_durable_at(&other.node) >= seq
        };
        (0..self.hosts.len()).filter(reported).map(|index| self.disk_epoch(index)).collect()
    }

    /// True if another host has run with the same identity.
    fn has_twin(&self, host: usize) -> bool {
        self.hosts[host].copy_of.is_some() || self.hosts.iter().any(|other| other.copy_of == Some(host))
    }

    /// The time of a write for the measurements, which leave out the writes before the workload: those get 0.
    pub(super) fn measured_us(&self) -> u64 {
        if self.now_us < self.plan.scenario.workload.from.as_us() { 0 } else { self.now_us }
    }

    pub(super) fn disk_epoch(&self, host: usize) -> DiskEpoch {
        (host, self.hosts[host].disk.epoch)
    }
}

impl Driver {
    /// Sends the client's token to a host. Returns true if the host says that the session has lost writes.
    fn has_lost_writes(&mut self, host: usize, client: usize) -> bool {
        let token = &self.sessions.by_client[client].token;
        let Some(replica) = self.world.hosts[host].replica().filter(|it| !it.sessions().satisfies(token)) else {
            return false;
        };
        let token = token.clone();
        self.sessions.holders.note(replica, &token, &self.world);
        self.locally(host, &[], |replica, now| replica.inquire_about(&token, now));

        let world = &mut self.world;
        let Some(replica) = world.hosts[host].replica() else { return false };
        let Some(surviving) = replica.sessions().surviving_part(&token) else { return false };
        let verdict = self.sessions.holders.check_loss(replica, &token, &surviving, world);
        // The other process of a copied directory may have answered in the name of the holder.
        let has_twins = world.hosts.iter().any(|host| host.copy_of.is_some());
        if verdict.is_ok() || !world.probes.exempt_if(Exemption::CopiedDirectory, has_twins) {
            world.record_verdict(host, verdict);
        }
        world.probes.exempt(Exemption::LostSessionWrites);
        true
    }

    /// Fails if the host neither serves a client, nor lets it continue without its lost writes.
    pub(super) fn check_no_session_is_behind(&mut self, host: usize) -> Verdict {
        let mut verdict = Ok(());
        for client in 0..self.sessions.by_client.len() {
            let has_lost_writes = self.has_lost_writes(host, client);
            let Some(replica) = self.world.hosts[host].replica() else { break };
            let token = &self.sessions.by_client[client].token;
            let goes_on = has_lost_writes || replica.sessions().satisfies(token);
            if !goes_on && !may_wait_for_member(replica, token, &self.world) {
                verdict = wrong("session", format!("the session of client {client} stays behind after the heal"));
            }
        }
        verdict
    }

    /// Returns false if nothing was written, for example because the write was refused.
    pub(super) fn transact(
        &mut self,
        home: usize,
        client: usize,
        transaction: Transaction,
        documents: &[String],
    ) -> bool {
        let awaited = match transaction.durability {
            Durability::Memory => AwaitedDurability::No,
            Durability::Local => AwaitedDurability::Here,
            Durability::Replicas(_) => AwaitedDurability::Members,
        };
        if let Some(process) = &self.world.hosts[home].process {
            let first = (self.world.ledger.number(&process.replica.id()), process.replica.own_seq() + 1);
            let tallies = &mut self.programs.retention.tallies;
            tallies.before_writes(&transaction.writes, first, &process.replica, &process.shadow);
        }
        let mut written = None;
        self.locally(home, documents, |replica, now| written = Some(replica.write(&transaction.writes, awaited, now)));
        let world = &mut self.world;
        let seq = match written {
            Some(Ok(written)) => written.seq,
            Some(Err(WriteError::Fenced { .. })) => {
                world.probes.reached(Probe::FencedWriteRefused);
                None
            }
            // These refusals are expected: the document does not exist, the counter is at its limit, or the value can
            // be written only once.
            _ => None,
        };
        let Some(seq) = seq else {
            self.programs.retention.tallies.on_refused();
            return false;
        };
        world.statistics.writes += 1;
        world.probes.reached(Probe::Written);
        for (address, write) in &transaction.writes {
            world.record_write(home, address.to_string(), describe(write));
        }
        let Some(process) = &mut world.hosts[home].process else { return true };
        let dot = (world.ledger.number(&process.replica.id()), seq);
        let verdict = self.sessions.by_client[client].wrote(dot, documents, &process.replica, &process.shadow);
        world.record_verdict(home, verdict);
        let Some(process) = &mut world.hosts[home].process else { return true };
        self.programs.retention.on_written(home, &transaction.writes, dot, &process.replica);
        for (document, by) in &transaction.increments {
            self.sessions.increments.incremented(document, dot, *by);
        }
        let disks = match transaction.durability {
            Durability::Memory => return true,
            Durability::Local => 1,
            Durability::Replicas(n) => n,
        };
        process.waiting.push(Waiting { seq, disks });
        world.acknowledge(home);
        true
    }

    /// Runs code that writes to these documents at a node, and records the writes.
    pub(super) fn locally(&mut self, host: usize, documents: &[String], act: impl FnOnce(&mut Replica, Now)) {
        self.lend(host, None, |sim_host| sim_host.step(documents.to_vec(), act));
    }

    /// Checks a node that may have written since its seq was `from`, and carries out its outputs.
    pub(super) fn after_writes(&mut self, host: usize, from: u64, documents: &[String]) {
        let world = &mut self.world;
        let Some(process) = &mut world.hosts[host].process else { return };
        let verdict = process.shadow.check(&process.replica, &mut world.ledger);
        // Do not count the node's own writes as deliveries from other nodes.
        process.shadow.take_arrived();
        let me = world.ledger.number(&process.replica.id());
        let has_written = process.replica.own_seq() > from;
        world.trace.step(world.now_us, host, What::Write, world.ledger.digest_from(me, from));
        if has_written {
            world.note(host, None, What::Write, || documents.join(", "));
        }
        world.record_verdict(host, verdict);
        self.receive_reports(host);
        self.flush(host);
    }
}
