//! Mock instances that fail, recover and flap. Each host checks its own with the same workflow as a real node.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use folkmoot_core::document::{Address, Write};
use folkmoot_fleet::Host;
use folkmoot_fleet::host::{either, locked};
use folkmoot_fleet::services::{
    Answer, Check, CheckOutcome, INSTANCES, Instance, InstanceCheck, InstanceSpec, OwnInstances, Prober, instance,
};

use super::flows::SimHost;
use super::names::node_name;
use super::oracle::instances::Judge;
use super::probe::Probe;
use super::rng::Rng;
use super::services::{Mode, Reply, answer_after};
use super::workload::{Kind, Transaction};
use super::world::World;

pub(super) const INTERVAL_MS: u64 = 500;
pub(super) const TIMEOUT_MS: u64 = 100;
pub(super) const TTL_MS: u64 = 600;
pub(super) const FAILURES: u32 = 3;
/// An instance sends its heartbeats at this interval.
pub(super) const HEARTBEAT_MS: u64 = 200;
/// The interval at which the oracle reads the instances at each host.
const LOOK: Duration = Duration::from_millis(100);
/// The shortest and the longest time in one mode, µs: for an instance that flaps, and for other instances.
const FLAP_US: (u64, u64) = (100_000, 1_500_000);
const STEADY_US: (u64, u64) = (3_000_000, 8_000_000);
/// Each host has one instance of each service. The id of an instance is the name of its service.
const WEB: &str = "web";
const APP: &str = "app";
const MAIL: &str = "mail";

#[derive(Debug, Default)]
pub struct Instances {
    rng: Rng,
    mocks: Vec<MockInstance>,
    judge: Judge,
}

#[derive(Debug)]
pub(super) struct MockInstance {
    pub instance: Instance,
    pub address: Address,
    pub host: usize,
    pub mode: Mode,
    /// The time at which the mode last changed. `None` if the instance has always been up.
    pub changed_us: Option<u64>,
    /// The time at which a client last added or removed the instance.
    pub defined_us: u64,
    /// The mode stays until this time.
    holds_us: u64,
}

impl Instances {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "instances"), ..Self::default() }
    }

    /// Starts the checks when the process of a host starts. They end with the workload, so that the nodes can agree.
    pub(super) fn on_start(&mut self, world: &mut World, host: usize) {
        let workload = &world.plan.scenario.workload;
        if !workload.mix.contains_key(&Kind::Instance) {
            return;
        }
        let end = Duration::from_micros(world.hosts[host].clock.now(workload.until.as_us()).mono_us);
        if self.find(host, WEB).is_none() {
            self.add_mocks(host);
        }
        let own = self.mocks.iter().filter(|mock| mock.host == host);
        let documents: Vec<String> = own.map(|mock| mock.address.to_string()).collect();
        world.begin_flow(host, None, move |sim_host| async move {
            let own = Mutex::new(OwnInstances::default());
            let prober = MockProber(sim_host.clone());
            let checks = locked(&own).run_checks(sim_host.clone(), prober.clone());
            let others = either(follow(&sim_host, &own, &documents), send_heartbeats(&prober, &own));
            let _ = either(sim_host.sleep_until(end), either(others, checks)).await;
        });
        world.begin_flow(host, None, move |sim_host| async move {
            while sim_host.monotonic_now() < end {
                sim_host.report(move |programs, world| {
                    let Self { mocks, judge, .. } = &mut programs.instances;
                    judge.look(world, host, mocks);
                });
                sim_host.sleep(LOOK).await;
            }
        });
    }

    /// A program registers its instance again, or sometimes removes it. Some instance may also fail or recover.
    pub(super) fn act(&mut self, world: &World, home: usize, transaction: &mut Transaction) {
        let service = [WEB, APP, MAIL][self.rng.index(3)];
        let (Some(replica), Some(at)) = (world.hosts[home].replica(), self.find(home, service)) else { return };
        let mock = &mut self.mocks[at];
        let old = instance::read(replica, mock.address.as_str());
        let removes = old.is_some() && self.rng.happens(0.005);
        if old.is_none() || removes {
            mock.defined_us = world.now_us;
        }
        match removes {
            true => transaction.writes.push((mock.address.clone(), Write::Delete)),
            false => transaction
                .writes
                .extend(instance::plan_registration(mock.instance.clone(), old.as_ref()).unwrap_or_default()),
        }
        let at = self.rng.index(self.mocks.len());
        if world.now_us >= self.mocks[at].holds_us {
            let mode = match self.mocks[at].mode {
                Mode::Up if self.rng.happens(0.5) => Mode::Hanging,
                Mode::Up => Mode::Erring,
                Mode::Erring | Mode::Hanging => Mode::Up,
            };
            self.set_mode(at, mode, world.now_us);
        }
    }

    pub(super) fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        for name in names.iter().filter(|name| name.starts_with(INSTANCES)) {
            if let Some(mock) = self.mocks.iter().find(|mock| mock.host == host && mock.address.as_str() == &**name) {
                self.judge.on_changed(world, mock);
            }
        }
    }

    fn add_mocks(&mut self, host: usize) {
        let timed = |probe| InstanceCheck {
            interval_ms: INTERVAL_MS,
            timeout_ms: Some(TIMEOUT_MS),
            ..InstanceCheck::probing(probe)
        };
        for (service, check) in [
            (WEB, timed(Check::Http("http://127.0.0.1/".into()))),
            (APP, timed(Check::Command("status".into()))),
            (MAIL, InstanceCheck::with_ttl(TTL_MS)),
        ] {
            let recover = (service != WEB && self.rng.happens(0.5)).then(|| "restart".to_owned());
            let spec = InstanceSpec { checks: vec![check], failures: FAILURES, recover, ..InstanceSpec::new(80) };
            let instance = instance::new(service, &node_name(host), service, spec).expect("the definition is valid");
            let address = instance::document_address(&instance).expect("the definition is valid");
            // Some instances never fail.
            let holds_us = if self.rng.happens(0.3) { u64::MAX } else { self.rng.below(STEADY_US.0) };
            self.mocks.push(MockInstance {
                instance,
                address,
                host,
                mode: Mode::Up,
                changed_us: None,
                defined_us: 0,
                holds_us,
            });
        }
    }

    fn find(&self, host: usize, service: &str) -> Option<usize> {
        self.mocks.iter().position(|mock| mock.host == host && mock.instance.service == service)
    }

    fn set_mode(&mut self, at: usize, mode: Mode, now_us: u64) {
        let (least, most) = if self.rng.happens(0.5) { FLAP_US } else { STEADY_US };
        let mock = &mut self.mocks[at];
        mock.mode = mode;
        mock.changed_us = Some(now_us);
        mock.holds_us = now_us + self.rng.between(least, most);
    }

    fn on_check(&mut self, host: usize, service: &str) -> Reply {
        let outcome = match self.mocks[self.find(host, service)?].mode {
            Mode::Up => CheckOutcome::Passed,
            Mode::Erring => CheckOutcome::Refused,
            Mode::Hanging => return None,
        };
        Some((self.rng.below(TIMEOUT_MS / 2), outcome.into()))
    }

    fn on_restart(&mut self, world: &mut World, host: usize, service: &str) -> Reply {
        let at = self.find(host, service)?;
        let works = self.rng.happens(0.5);
        if works && self.mocks[at].mode != Mode::Up {
            self.set_mode(at, Mode::Up, world.now_us);
            world.probes.reached(Probe::InstanceRestarted);
        }
        let answer = if works { CheckOutcome::Passed.into() } else { CheckOutcome::Exited.with_code(1) };
        Some((self.rng.below(INTERVAL_MS), answer))
    }
}

/// The connection of a host to its mock instances.
#[derive(Clone, Debug)]
struct MockProber(SimHost);

impl Prober for MockProber {
    async fn check(&self, service: &str, _: &Check, _: bool) -> Answer {
        let host = self.0.index();
        let service = service.to_owned();
        let reply = self.0.query(move |programs, _| programs.instances.on_check(host, &service)).await;
        answer_after(&self.0, reply).await
    }

    async fn recover(&self, service: &str, _: &str) -> Answer {
        let host = self.0.index();
        let service = service.to_owned();
        let reply = self.0.query(move |programs, world| programs.instances.on_restart(world, host, &service)).await;
        answer_after(&self.0, reply).await
    }
}

/// Passes the changes of the documents on, as the catalog of a real node does.
async fn follow(host: &SimHost, own: &Mutex<OwnInstances>, documents: &[String]) {
    let mut known = vec![None; documents.len()];
    loop {
        let changes = host.change_count();
        for (name, old) in documents.iter().zip(&mut known) {
            let new = host.read_replica(|replica| instance::read(replica, name)).map(Arc::new);
            if *old != new {
                locked(own).on_document_changed(old.as_ref(), new.as_ref());
                *old = new;
            }
        }
        host.wait_for_change(changes).await;
    }
}

/// An erring instance reports its failure. A hanging one sends nothing.
async fn send_heartbeats(prober: &MockProber, own: &Mutex<OwnInstances>) {
    let host = &prober.0;
    let index = prober.0.index();
    loop {
        let mode =
            host.query(move |programs, _| Some(programs.instances.mocks[programs.instances.find(index, MAIL)?].mode));
        let mode = mode.await.filter(|mode| *mode != Mode::Hanging);
        if let Some((mode, mail)) = mode.zip(locked(own).get(MAIL)) {
            // The next heartbeat repeats a write that fails.
            let _ = mail.on_heartbeat(host, prober, 0, mode == Mode::Up);
        }
        host.sleep(Duration::from_millis(HEARTBEAT_MS)).await;
    }
}
