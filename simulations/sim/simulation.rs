//! The event loop of a run. It passes each event to the part that planned it.

use super::ageing;
use super::bandwidth;
use super::checkpoints::Checkpoints;
use super::client::Clients;
use super::driver::Driver;
use super::expectations::Expectations;
use super::hostile;
use super::inject::Faults;
use super::plan::Plan;
use super::preset_members;
use super::trace::Trace;
use super::world::{HookChoice, Next, World};

/// The driver, and all that acts on the nodes from outside.
pub(super) struct Simulation {
    pub driver: Driver,
    pub clients: Clients,
    pub faults: Faults,
    pub checkpoints: Checkpoints,
}

impl Simulation {
    pub fn new(plan: Plan, hooks: HookChoice, trace: Trace) -> Self {
        let mut simulation = Self {
            clients: Clients::new(&plan.scenario.workload, plan.seed),
            faults: Faults::default(),
            checkpoints: Checkpoints::new(plan.seed),
            driver: Driver::new(World::new(plan, hooks, trace)),
        };
        simulation.begin();
        simulation
    }

    /// Adds the first hosts. Plans the first action of a client, and all faults.
    fn begin(&mut self) {
        preset_members::add_first_hosts(&mut self.driver);
        let world = &mut self.driver.world;
        if world.plan.scenario.has_workload() {
            world.at(world.plan.scenario.workload.from.as_us(), Next::Client);
        }
        Faults::plan(world);
        self.driver.programs.acting.plan(world);
        Expectations::plan_deadlines(world);
    }

    /// Runs until `until_us`, or until an oracle finds a violation.
    pub fn run_until(&mut self, until_us: u64) {
        while self.driver.world.finding.is_none()
            && let Some(next) = self.driver.world.next_event(until_us)
        {
            self.happen(next);
            self.checkpoints.take_if_due(&mut self.driver.world);
        }
        let world = &mut self.driver.world;
        if world.finding.is_none() {
            world.now_us = world.now_us.max(until_us);
        }
    }

    /// Calls `act` every `every_us` until `done` returns true. Returns false if the deadline comes first.
    pub(super) fn pursue(
        &mut self,
        deadline_us: u64,
        every_us: u64,
        done: impl Fn(&Driver) -> bool,
        mut act: impl FnMut(&mut Driver),
    ) -> bool {
        while self.driver.world.finding.is_none() && !done(&self.driver) {
            if self.driver.world.now_us >= deadline_us {
                return false;
            }
            act(&mut self.driver);
            self.run_until((self.driver.world.now_us + every_us).min(deadline_us));
        }
        true
    }

    fn happen(&mut self, next: Next) {
        match next {
            Next::Start { host } => self.driver.start(host),
            Next::Arrive { link, to, bytes } => self.driver.arrive(link, to, &bytes),
            Next::Transmit { link, from } => bandwidth::transmit(&mut self.driver.world, link, from),
            Next::Backlog { link, to } => bandwidth::backlog_arrives(&mut self.driver, link, to),
            Next::Restart { host } => ageing::begin_restart(&mut self.driver, host),
            Next::Dial { host } => self.driver.world.dial(host),
            Next::Opened { a, b } => self.driver.opened(a, b),
            Next::Notice { link, host } => self.driver.notice(link, host),
            Next::Closed { link, host } => self.driver.close_end(link, host, "the other end closed"),
            Next::Client => self.clients.act(&mut self.driver),
            Next::Turn { copy } => self.driver.programs.acting.admit_next(&mut self.driver.world, copy),
            Next::Worker { worker, turn } => self.driver.programs.tasks.on_timer(&mut self.driver.world, worker, turn),
            Next::Deadline { expect } => self.driver.expectations.on_deadline(&mut self.driver.world, expect),
            Next::LookAtMembers => self.driver.expectations.look_at_members(&mut self.driver.world),
            Next::Fault { fault } => self.faults.begin(&mut self.driver, fault),
            Next::Heal { fault } => self.faults.end(&mut self.driver, fault),
            Next::Step { fault, step } => self.faults.step(&mut self.driver, fault, step),
            Next::Image { fault } => self.faults.take_image(&mut self.driver.world, fault),
            Next::Attack { host } => hostile::attack(&mut self.driver, host),
            Next::Due { host, generation, due } if self.driver.world.hosts[host].generation == generation => {
                self.driver.on_due(host, due)
            }
            Next::Due { .. } => {}
        }
    }
}
