//! The simulated programs that react to their nodes: they run workflows, or wait for answers of the voters.
//!
//! Each program has its own state, and gets only the [`World`]. So a program cannot pass an input to a replica. It
//! starts a workflow, or returns a request for the driver.

use std::sync::Arc;

use folkmoot_core::engine::paxos::{FieldsOutcome, QuorumReply, QuorumRequest, QuorumRequestId, QuorumResult};
use folkmoot_fleet::leases::LeaseLogRecord;
use folkmoot_fleet::{capacity, tasks, vms};

use super::acting::Acting;
use super::cache::Caches;
use super::decisions::Decisions;
use super::deposits::Deposits;
use super::evictions::Evictions;
use super::fences::Fences;
use super::instances::Instances;
use super::leased::Leased;
use super::locks::Locks;
use super::oracle::Verdict;
use super::placements::Placements;
use super::probe::Probe;
use super::quorum_requests::{FlowQuestion, Question};
use super::retention::Retention;
use super::services::Services;
use super::tasks::Tasks;
use super::vms::Vms;
use super::world::{Due, World};

#[derive(Debug)]
pub(super) struct Programs {
    pub acting: Acting,
    pub caches: Caches,
    pub decisions: Decisions,
    pub deposits: Deposits,
    pub evictions: Evictions,
    pub fences: Fences,
    pub instances: Instances,
    pub leased: Leased,
    pub locks: Locks,
    pub placements: Placements,
    pub retention: Retention,
    pub services: Services,
    pub tasks: Tasks,
    pub vms: Vms,
}

impl Programs {
    pub fn new(seed: u64, nodes: usize) -> Self {
        Self {
            acting: Acting::default(),
            caches: Caches::new(seed),
            decisions: Decisions::new(seed),
            deposits: Deposits::new(seed),
            evictions: Evictions::new(seed),
            fences: Fences::new(seed),
            instances: Instances::new(seed),
            leased: Leased::default(),
            locks: Locks::new(seed),
            placements: Placements::new(seed),
            retention: Retention::new(seed),
            services: Services::new(seed, nodes),
            tasks: Tasks::new(seed),
            vms: Vms::new(seed),
        }
    }

    /// Starts the workflows that run as long as the process of a host.
    pub fn on_start(&mut self, world: &mut World, host: usize) {
        let memory = self.caches.on_start(host);
        Retention::start_upkeep(world, host, memory);
        Vms::on_start(world, host);
        Acting::on_start(world, host);
        self.services.on_start(world, host);

        self.instances.on_start(world, host);
        self.leased.on_start(world, host);
    }

    /// Checks the documents that have changed at a host.
    pub fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        Placements::on_changed(world, host, names);
        self.evictions.on_changed(world, host, names);
        self.retention.on_changed(world, host, names);
        self.tasks.on_changed(world, host, names);
        self.vms.on_changed(world, host, names);
        self.services.on_changed(world, host, names);
        self.instances.on_changed(world, host, names);
        self.acting.on_changed(world, host, names);
    }

    /// Notes what a workflow at this host asks the voters.
    pub fn question(
        &mut self,
        world: &World,
        host: usize,
        subject: String,
        name: String,
        request: QuorumRequest,
    ) -> Question {
        let asked = match request {
            QuorumRequest::Fields(change) => Some(world.decided.asks(&name, change)),
            _ => None,
        };
        asked.iter().for_each(|asked| self.placements.on_question(world, host, asked));
        let voters = || world.hosts[host].replica()?.consensus().voters().cloned();
        let eviction = name.strip_prefix("members/").and_then(|id| Some((id.parse().ok()?, voters())));
        Question::Flow(FlowQuestion { subject, name, asked, eviction }.into())
    }

    /// Passes the answer of a node to the program that asked.
    pub fn on_answer(
        &mut self,
        world: &mut World,
        host: usize,
        id: QuorumRequestId,
        question: Question,
        outcome: QuorumResult,
    ) {
        match question {
            Question::Lock(asked) => self.locks.on_answer(world, host, asked, outcome),
            Question::Decision { client, document, asked } => {
                self.decisions.on_answer(world, host, (client, document), &asked, outcome);
            }
            Question::Fence(replica, next) => self.fences.on_answer(world, replica, next, outcome),
            Question::Flow(question) => {
                let takes = question.asked.as_ref().is_some_and(|asked| asked.change.take.is_some());
                if world.plan.scenario.is_about_own_program()
                    && let Some(news) =
                        outcome.as_ref().ok().and_then(|it| LeaseLogRecord::of(&question.name, takes, it))
                {
                    world.evidence.leases.note(world.now_us, host, news);
                }
                let verdict = self.check_answer(world, *question, &outcome);
                world.record_verdict(host, verdict);
                if let Some(process) = &world.hosts[host].process {
                    process.sim_host.answered(id, outcome);
                }
                world.due_at(host, world.now_us, Due::Workflows);
            }
        }
    }

    /// Checks the answer that a workflow gets.
    fn check_answer(&mut self, world: &mut World, question: FlowQuestion, outcome: &QuorumResult) -> Verdict {
        let name = question.name.as_str();
        let asked = question.asked.as_ref();
        if let Some((eviction, asked)) = question.eviction.zip(asked) {
            self.evictions.on_answer(world, eviction, asked, outcome, &self.locks.history)?;
        }
        let collection = name.split('/').next();
        match (outcome, asked) {
            (Ok(QuorumReply::Lock(verdict)), _) if collection == Some(vms::COLLECTION) => {
                self.vms.history.lock_answered(name, verdict.lock())
            }
            (Ok(QuorumReply::Fields(verdict)), Some(asked)) => {
                world.decided.answered(asked, verdict)?;
                if question.subject == "leases"
                    && verdict.outcome == FieldsOutcome::Done
                    && !asked.change.set.is_empty()
                {
                    world.probes.reached(if collection == Some(vms::COLLECTION) {
                        Probe::VmLapsed
                    } else {
                        Probe::TaskLapsed
                    });
                }
                match collection {
                    Some(vms::COLLECTION) => self.vms.history.decided(name, &verdict.register),
                    Some(tasks::COLLECTION) => self.tasks.decided(world, name, &verdict.register),
                    Some(capacity::COLLECTION) => self.placements.decided(name, &verdict.register),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
