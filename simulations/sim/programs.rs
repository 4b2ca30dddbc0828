//! The simulated programs that react to their nodes: they run workflows, or wait for answers of the voters.
//!
//! Each program has its own state, and gets only the [`World`]. So a program cannot pass an input to a replica. It
//! starts a workflow, or returns a request for the driver.

use std::sync::Arc;

use folkmoot_core::engine::paxos::{QuorumReply, QuorumRequestId, QuorumResult};
use folkmoot_fleet::{capacity, tasks, vms};

use super::acting::Acting;
use super::cache::Caches;
use super::decisions::Decisions;
use super::evictions::Evictions;
use super::fences::Fences;
use super::instances::Instances;
use super::leased::Leased;
use super::locks::Locks;
use super::oracle::Verdict;
use super::oracle::decisions::Asked;
use super::placements::Placements;
use super::quorum_requests::Question;
use super::services::Services;
use super::tasks::Tasks;
use super::vms::Vms;
use super::world::{Due, World};

#[derive(Debug)]
pub(super) struct Programs {
    pub acting: Acting,
    pub caches: Caches,
    pub decisions: Decisions,
    pub evictions: Evictions,
    pub fences: Fences,
    pub instances: Instances,
    pub leased: Leased,
    pub locks: Locks,
    pub placements: Placements,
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
            evictions: Evictions::new(seed),
            fences: Fences::new(seed),
            instances: Instances::new(seed),
            leased: Leased::default(),
            locks: Locks::new(seed),
            placements: Placements::new(seed),
            services: Services::new(seed, nodes),
            tasks: Tasks::new(seed),
            vms: Vms::new(seed),
        }
    }

    /// Starts the workflows that run as long as the process of a host.
    pub fn on_start(&mut self, world: &mut World, host: usize) {
        Vms::on_start(world, host);
        Placements::on_start(world, host);
        Acting::on_start(world, host);
        self.services.on_start(world, host);
        self.caches.on_start(world, host);
        self.instances.on_start(world, host);
        self.leased.on_start(world, host);
    }

    /// Checks the documents that have changed at a host.
    pub fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        Placements::on_changed(world, host, names);
        self.evictions.on_changed(world, host, names);
        self.vms.on_changed(world, host, names);
        self.services.on_changed(world, host, names);
        self.instances.on_changed(world, host, names);
        self.acting.on_changed(world, host, names);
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
            Question::Eviction(attempt) => self.evictions.on_answer(world, *attempt, outcome, &self.locks.history),
            Question::Flow(name, asked) => {
                let verdict = self.check_answer(world, &name, asked.as_deref(), &outcome);
                world.record_verdict(host, verdict);
                if let Some(process) = &world.hosts[host].process {
                    process.sim_host.answered(id, outcome);
                }
                world.due_at(host, world.now_us, Due::Workflows);
            }
        }
    }

    /// Checks the answer that a workflow gets.
    fn check_answer(
        &mut self,
        world: &mut World,
        name: &str,
        asked: Option<&Asked>,
        outcome: &QuorumResult,
    ) -> Verdict {
        let collection = name.split('/').next();
        match (outcome, asked) {
            (Ok(QuorumReply::Lock(verdict)), _) if collection == Some(vms::COLLECTION) => {
                self.vms.history.lock_answered(name, verdict.lock())
            }
            (Ok(QuorumReply::Fields(verdict)), Some(asked)) => {
                world.decided.answered(asked, verdict)?;
                match collection {
                    Some(vms::COLLECTION) => self.vms.history.decided(name, &verdict.guard),
                    Some(tasks::COLLECTION) => self.tasks.decided(name, &verdict.guard, &world.decided),
                    Some(capacity::COLLECTION) => self.placements.decided(name, &verdict.guard),
                    _ => Ok(()),
                }
            }
            _ => Ok(()),
        }
    }
}
