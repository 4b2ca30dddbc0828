//! Simulated clients. They write, wait for the requested durability, read their writes back, and move between nodes.

use folkmoot_core::conflict::Conflict;
use folkmoot_core::engine::session::Dropped;
use folkmoot_core::engine::write::WriteError;
use folkmoot_core::engine::{Awaited, Now, Replica};

use super::evidence::describe;
use super::flows::SimHost;
use super::host::{Host, Lent, Waiting};
use super::oracle::counter::CounterIncrements;
use super::oracle::durability::DiskEpoch;
use super::oracle::ledger::{GlobalDot, copies};
use super::oracle::session::Session;
use super::oracle::{Verdict, wrong};
use super::probe::Probe;
use super::rng::Rng;
use super::scenario::Workload;
use super::trace::What;
use super::workload::{COUNTER, Durability, Kind, Transaction, WorkloadGenerator};
use super::world::{Next, World};

#[derive(Debug, Default)]
pub struct Clients {
    generator: WorkloadGenerator,
    pub sessions: Vec<Session>,
    pub increments: CounterIncrements,
    /// Conflicts that clients resolved, and may reopen.
    pub decided: Vec<Conflict>,
    rng: Rng,
}

impl Clients {
    pub fn new(workload: &Workload, nodes: usize, seed: u64) -> Self {
        let session = |client: usize| Session::at(client % nodes);
        Self {
            generator: WorkloadGenerator::new(workload, seed),
            sessions: (0..workload.clients).map(session).collect(),
            rng: Rng::of(seed, "clients"),
            ..Self::default()
        }
    }
}

impl World {
    /// Lets a random client act once, and schedules the next action.
    pub(super) fn client_acts(&mut self) {
        let workload = &self.plan.scenario.workload;
        let (rate, read) = (workload.rate, workload.read);
        if self.now_us >= workload.until.us() || rate <= 0.0 {
            return;
        }
        if self.tally.writes == 0 {
            self.spread_begins();
        }
        let clients = &mut self.clients;
        let gap_us = clients.rng.gap(1e6 / rate).max(1);
        let client = clients.rng.index(clients.sessions.len());
        let transaction = clients.generator.transaction(client);
        let (reads, moves) = (clients.rng.happens(read), clients.rng.happens(0.1));
        let target = clients.rng.index(self.hosts.len());
        self.after(gap_us, Next::Client);
        self.check_session(target, client);
        if moves {
            self.clients.sessions[client].home = target;
        }
        let home = self.clients.sessions[client].home;
        if !self.hosts[home].is_up() || self.hosts[home].attack.is_some() {
            return;
        }
        let Some(mut transaction) = transaction else { return };
        match transaction.asks {
            Some(Kind::Lock) => self.locker_acts(home, client),
            Some(Kind::Task) => self.task_client_acts(home, client, &mut transaction),
            Some(Kind::Fence) => self.fencer_acts(home, &mut transaction),
            Some(Kind::Place) => self.placer_acts(home, &mut transaction),
            Some(Kind::Cache) => self.cache_client_acts(home),
            Some(Kind::Metric) => self.metrics_client_acts(home, &mut transaction),
            Some(Kind::Message) => self.message_client_acts(home, client, transaction.durability),
            Some(Kind::Model) => self.model_client_acts(home, client, transaction.durability),
            Some(Kind::Repeat) => self.repeater_acts(home, client),
            Some(Kind::Service) => self.service_client_acts(home, &mut transaction),
            Some(Kind::Vm) => self.operator_acts(home, &mut transaction),
            Some(_) => self.decider_acts(home, client, &mut transaction),
            None => {}
        }
        let action = transaction.conflict_action.and_then(|action| self.plan_conflict_action(home, action));
        transaction.writes.extend(action.iter().map(|action| action.write.clone()));
        let documents: Vec<String> =
            transaction.writes.iter().map(|(address, _)| address.as_str().to_owned()).collect();
        let written = self.transact(home, client, transaction, &documents);
        if let Some(action) = action.filter(|_| written) {
            self.check_conflict_action(home, action);
        }
        if reads && self.finding.is_none() {
            self.read_back(home, client, moves, &documents);
        }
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
            Durability::Memory => Awaited::No,
            Durability::Local => Awaited::Here,
            Durability::Replicas(_) => Awaited::Members,
        };
        let mut written = None;
        self.locally(home, documents, |replica, now| written = Some(replica.write(&transaction.writes, awaited, now)));
        let seq = match written {
            Some(Ok(written)) => written.seq,
            Some(Err(WriteError::Fenced { .. })) => {
                self.probes.reached(Probe::FencedWriteRefused);
                None
            }
            // These refusals are expected: the document does not exist, the counter is at its limit, or the value can
            // be written only once.
            _ => None,
        };
        let Some(seq) = seq else { return false };
        self.tally.writes += 1;
        for (address, write) in &transaction.writes {
            self.record_write(home, address.to_string(), describe(write));
        }
        let Some(process) = &mut self.hosts[home].process else { return true };
        let dot = (self.ledger.number(&process.replica.id()), seq);
        let verdict = self.clients.sessions[client].wrote(dot, &process.replica, &process.shadow);
        self.record_verdict(home, verdict);
        let Some(process) = &mut self.hosts[home].process else { return true };
        for (document, by) in &transaction.increments {
            self.clients.increments.incremented(document, dot, *by);
        }
        let disks = match transaction.durability {
            Durability::Memory => return true,
            Durability::Local => 1,
            Durability::Replicas(n) => n,
        };
        process.waiting.push(Waiting { seq, disks });
        self.acknowledge(home);
        true
    }

    /// Runs code that writes at a node, and records the writes.
    pub(super) fn locally(&mut self, host: usize, documents: &[String], act: impl FnOnce(&mut Replica, Now)) {
        self.lend(host, documents, |replica, now| act(replica, now));
    }

    /// Like `locally`, for a workflow. The workflow borrows the replica while `act` runs.
    pub(super) fn lend(&mut self, host: usize, documents: &[String], act: impl FnOnce(&mut Lent, Now)) {
        let now = self.now(host);
        let Some(process) = &mut self.hosts[host].process else { return };
        let (before, from) = (copies(&process.replica, documents), process.replica.own_seq());
        act(&mut process.replica, now);
        let at_us = if self.now_us < self.plan.scenario.workload.from.us() { 0 } else { self.now_us };
        let mut verdict = self.ledger.record(&process.replica, from, &before, at_us);
        if verdict.is_ok() {
            verdict = process.shadow.check(&process.replica, &mut self.ledger);
            // Do not count the node's own writes as deliveries from other nodes.
            process.shadow.take_arrived();
        }
        let me = self.ledger.number(&process.replica.id());
        let digest = self.ledger.digest_from(me, from);
        self.trace.step(self.now_us, host, What::Write, digest);
        if self.hosts[host].replica().is_some_and(|replica| replica.own_seq() > from) {
            self.note(host, None, What::Write, || documents.join(", "));
        }
        self.record_verdict(host, verdict);
        self.receive_reports(host);
        self.flush(host);
    }

    /// Acknowledges the writes that have reached the requested durability.
    pub(super) fn acknowledge(&mut self, host: usize) {
        self.notify_flows(host, SimHost::disk_moved);
        let Some(process) = &mut self.hosts[host].process else { return };
        let me = self.ledger.number(&process.replica.id());
        let replica = &process.replica;
        let own = replica.state().replica_table.slot(&replica.id());
        let here = own.map_or(0, |own| replica.durable().get(own));
        let is_done = |waiting: &Waiting| match waiting.disks {
            1 => here >= waiting.seq,
            disks => replica.replicated(waiting.seq) >= disks,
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
    fn check_copies(&self, dot: GlobalDot, disks: usize) -> Verdict {
        let has = |host: &&Host| match &host.process {
            None => true,
            Some(process) => {
                let slot = process.shadow.slots().slot(dot.0);
                slot.is_some_and(|slot| process.replica.durable().get(slot) >= dot.1)
            }
        };
        let copies = self.hosts.iter().filter(|host| host.copy_of.is_none()).filter(has).count();
        // A fault may have changed a disk after its node reported the op. A hostile member may report ops that it
        // lacks.
        let tampered = self.hosts.iter().filter(|host| host.disk.epoch > 0 || !host.stays).count();
        if copies + tampered >= disks {
            return Ok(());
        }
        let name = self.ledger.name(dot);
        wrong("durability", format!("{name} was acknowledged as stored on {disks} disks, but only {copies} have it"))
    }

    /// The disks that have an op of this node, according to the reports that the node received.
    fn disks_that_reported(&self, host: usize, seq: u64) -> Vec<DiskEpoch> {
        let Some(replica) = self.hosts[host].replica() else { return Vec::new() };
        let Some(own) = replica.state().replica_table.slot(&replica.id()) else { return Vec::new() };
        let reported = |index: &usize| {
            let other = &self.hosts[*index];
            if *index == host {
                return replica.durable().get(own) >= seq;
            }
            // Reports do not count if the disk was tampered with afterwards, or if its host was cloned.
            let is_bound = other.disk.epoch == 0 && other.stays && !self.has_twin(*index);
            is_bound && replica.reported_of_us(&other.node) >= seq
        };
        (0..self.hosts.len()).filter(reported).map(|index| self.disk_epoch(index)).collect()
    }

    /// True if another host has run with the same identity.
    fn has_twin(&self, host: usize) -> bool {
        self.hosts[host].copy_of.is_some() || self.hosts.iter().any(|other| other.copy_of == Some(host))
    }

    pub(super) fn disk_epoch(&self, host: usize) -> DiskEpoch {
        (host, self.hosts[host].disk.epoch)
    }

    /// Checks what would happen if the client sent its token to this host.
    fn check_session(&mut self, host: usize, client: usize) {
        let session = &self.clients.sessions[client];
        self.probes.reached_if(Probe::SessionDroppedReads, session.token.dropped() == Some(Dropped::Reads));
        self.probes.reached_if(Probe::SessionDroppedWrites, session.token.dropped() == Some(Dropped::Writes));
        let is_served = session.is_served_by(&self.hosts[host], self.has_twin(host));
        if let Some(process) = self.hosts[host].process.as_ref().filter(|_| is_served) {
            let verdict = session.check(&process.replica, &process.shadow, &self.ledger);
            self.record_verdict(host, verdict);
        }
    }

    fn read_back(&mut self, home: usize, client: usize, moved: bool, documents: &[String]) {
        let Some(process) = &self.hosts[home].process else { return };
        let has_twin = self.has_twin(home);
        let session = &mut self.clients.sessions[client];
        if !session.is_served_by(&self.hosts[home], has_twin) {
            self.probes.reached(Probe::SessionWaits);
            return;
        }
        self.probes.reached_if(Probe::SessionMoved, moved);
        let mut verdict = session.check(&process.replica, &process.shadow, &self.ledger);
        for document in documents {
            verdict = verdict.and_then(|()| session.read(document, &process.replica, &process.shadow, &self.ledger));
            let increments = &self.clients.increments;
            verdict = verdict.and_then(|()| increments.check(document, COUNTER, &process.replica, &process.shadow));
            let view = process.replica.view(document);
            self.probes.reached_if(Probe::Siblings, view.is_some_and(|view| !view.siblings.is_empty()));
        }
        self.record_verdict(home, verdict);
    }
}
