//! Mock services that fail, recover and flap. The hosts check them with the same workflow as a real node.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::document::{Address, Write};
use folkmoot_fleet::host::either;
use folkmoot_fleet::services::{Answer, COLLECTION, Check, CheckOutcome, Prober, ServiceSpec};
use folkmoot_fleet::{Host, services};

use super::flows::SimHost;
use super::oracle::services::{ServiceHistory, Truth};
use super::probe::Probe;
use super::rng::Rng;
use super::workload::{Kind, Transaction};
use super::world::World;

pub(super) const INTERVAL_MS: u64 = 300;
const TIMEOUT_MS: u64 = 150;
/// The interval at which the oracle reads the services at each host.
const LOOK: Duration = Duration::from_millis(200);
/// The shortest and the longest time in one mode, µs: for a service that flaps, and for other services.
const FLAP_US: (u64, u64) = (100_000, 900_000);
const STEADY_US: (u64, u64) = (2_000_000, 7_000_000);

#[derive(Debug, Default)]
pub struct Services {
    rng: Rng,
    pub(super) mocks: Vec<MockService>,
    pub(super) history: ServiceHistory,
}

#[derive(Debug)]
pub(super) struct MockService {
    pub address: Address,
    pub spec: ServiceSpec,
    /// The service is on the same side of each partition as this host. It survives the death of the host's node.
    pub near: usize,
    /// The settings of this host do not allow the check.
    pub blocked_at: Option<usize>,
    pub mode: Mode,
    /// The time at which the mode last changed.
    pub changed_us: u64,
    /// The time at which a client last added or removed the service.
    pub defined_us: u64,
    /// The mode stays until this time.
    holds_us: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mode {
    Up,
    /// The service answers with an error.
    Erring,
    /// The service does not answer.
    Hanging,
}

impl Services {
    pub fn new(seed: u64, nodes: usize) -> Self {
        let mut rng = Rng::of(seed, "services");
        let name = |host: usize| crate::node_name(host % nodes);
        let url = |host| Check::Http(format!("http://{host}/"));
        let mut mocks = Vec::new();
        for id in ["beside-owner", "elsewhere", "loopback", "command", "firewalled"] {
            let owner = if id == "beside-owner" { 0 } else { rng.index(nodes) };
            let (check, near, standbys) = match id {
                "beside-owner" => (url("10.0.0.1"), owner, None),
                "loopback" => (url("127.0.0.1"), owner, None),
                "command" => (Check::Command("status".into()), owner, None),
                "elsewhere" => (Check::Tcp("10.0.0.2:80".into()), rng.index(nodes), None),
                _ => (url("10.0.0.3"), rng.index(nodes), Some(vec![name(owner + 1), name(owner + 2)])),
            };
            let blocked_at = standbys.as_ref().map(|_| (owner + 1) % nodes).filter(|host| *host != owner);
            let spec = ServiceSpec {
                owner: Some(name(owner)),
                standbys,
                interval_ms: INTERVAL_MS,
                timeout_ms: Some(TIMEOUT_MS),
                backoff_ms_max: 8 * INTERVAL_MS,
                recover: rng.happens(0.5).then(|| "restart".to_owned()),
                ..ServiceSpec::new(check)
            };
            // Some services never fail.
            let holds_us = if rng.happens(0.2) { u64::MAX } else { rng.below(STEADY_US.0) };
            let Ok(address) = services::address(id) else { continue };
            mocks.push(MockService {
                address,
                spec,
                near,
                blocked_at,
                mode: Mode::Up,
                changed_us: 0,
                defined_us: 0,
                holds_us,
            });
        }
        Self { rng, mocks, history: ServiceHistory::default() }
    }

    fn find(&self, service: &str) -> Option<usize> {
        self.mocks.iter().position(|mock| mock.address.id() == service)
    }

    fn set_mode(&mut self, at: usize, mode: Mode, now_us: u64) {
        let (least, most) = if self.rng.happens(0.6) { FLAP_US } else { STEADY_US };
        let mock = &mut self.mocks[at];
        mock.mode = mode;
        mock.changed_us = now_us;
        mock.holds_us = now_us + self.rng.between(least, most);
    }

    /// Starts the checks when the process of a host starts. They end with the workload, so that the nodes can agree.
    pub(super) fn on_start(&mut self, world: &mut World, host: usize) {
        let workload = &world.plan.scenario.workload;
        if !workload.mix.contains_key(&Kind::Service) {
            return;
        }
        let end = Duration::from_micros(world.hosts[host].clock.now(workload.until.as_us()).mono_us);

        world.begin_flow(host, None, move |sim_host| async move {
            let checks = services::monitor(sim_host.clone(), MockProber(sim_host.clone()));
            let _ = either(sim_host.sleep_until(end), checks).await;
        });
        world.begin_flow(host, None, move |sim_host| async move {
            let _ = either(sim_host.sleep_until(end), look(sim_host.clone())).await;
        });
    }

    /// A client adds a service that its node lacks, or sometimes removes one. The mock may also fail or recover.
    pub(super) fn act(&mut self, world: &mut World, home: usize, transaction: &mut Transaction) {
        let now = world.now(home);
        let now_us = world.now_us;
        let Some(replica) = world.hosts[home].replica() else { return };
        let at = self.rng.index(self.mocks.len());
        let mock = &mut self.mocks[at];
        let write = match services::is_service(replica, mock.address.as_str()) {
            true => self.rng.happens(0.002).then_some(Write::Delete),
            false => services::plan_definition(replica, &mock.address, &mock.spec, now)
                .ok()
                .map(|it| Write::Upsert(vec![it])),
        };
        if let Some(write) = write {
            mock.defined_us = now_us;
            transaction.writes.push((mock.address.clone(), write));
        }
        if now_us >= mock.holds_us {
            let mode = match mock.mode {
                Mode::Up if self.rng.happens(0.3) => Mode::Hanging,
                Mode::Up => Mode::Erring,
                Mode::Erring | Mode::Hanging => Mode::Up,
            };
            self.set_mode(at, mode, now_us);
        }
    }

    fn on_check(&mut self, world: &mut World, host: usize, service: &str) -> Reply {
        let at = self.find(service)?;
        let mock = &self.mocks[at];
        let is_local = mock.spec.check.is_local();
        let is_owner = mock.spec.is_owner(&world.hosts[host].name);
        let has_route = is_local || world.network.has_route(host, mock.near);
        let (truth, outcome) = match mock.mode {
            _ if mock.blocked_at == Some(host) => (Truth::WrongHost, Some(CheckOutcome::Forbidden)),
            _ if is_local && !is_owner => (Truth::WrongHost, Some(CheckOutcome::Refused)),
            Mode::Up if has_route => (Truth::Up, Some(CheckOutcome::Passed)),
            Mode::Up => (Truth::CutOff, None),
            Mode::Erring if has_route => (Truth::Down, Some(CheckOutcome::Refused)),
            Mode::Erring | Mode::Hanging => (Truth::Down, None),
        };
        self.history.checked(at, host, world.hosts[host].generation, truth);
        Some((self.rng.below(TIMEOUT_MS / 2), outcome?.into()))
    }

    fn on_restart(&mut self, world: &mut World, service: &str) -> Reply {
        let at = self.find(service)?;
        let works = self.rng.happens(0.5);
        if works && self.mocks[at].mode != Mode::Up {
            self.set_mode(at, Mode::Up, world.now_us);
            world.probes.reached(Probe::ServiceRestarted);
        }
        let answer = if works { CheckOutcome::Passed.into() } else { CheckOutcome::Exited.with_code(1) };
        Some((self.rng.below(2 * INTERVAL_MS), answer))
    }

    /// Checks the new events of the services that changed at a host.
    pub(super) fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        for name in names.iter().filter_map(|name| name.strip_prefix(COLLECTION)?.strip_prefix('/')) {
            let (Some(at), Some(replica)) = (self.find(name), world.hosts[host].replica()) else { continue };
            let mock = &self.mocks[at];
            let process = (host, world.hosts[host].generation);
            let verdict = self.history.check_events(at, mock, process, replica, &mut world.probes);
            world.record_verdict(host, verdict);
        }
    }
}

/// The connection of a host to the mock services.
#[derive(Clone, Debug)]
struct MockProber(SimHost);

/// The time that a mock takes in ms, and its answer. `None` stands for a mock that never answers.
pub(super) type Reply = Option<(u64, Answer)>;

pub(super) async fn answer_after(host: &SimHost, reply: Reply) -> Answer {
    let Some((takes_ms, answer)) = reply else { return pending().await };
    host.sleep(Duration::from_millis(takes_ms)).await;
    answer
}

impl Prober for MockProber {
    async fn check(&self, service: &str, _: &Check, _: bool) -> Answer {
        let host = self.0.index();
        let service = service.to_owned();
        let reply = self.0.query(move |programs, world| programs.services.on_check(world, host, &service)).await;
        answer_after(&self.0, reply).await
    }

    async fn recover(&self, service: &str, _: &str) -> Answer {
        let service = service.to_owned();
        let reply = self.0.query(move |programs, world| programs.services.on_restart(world, &service)).await;
        answer_after(&self.0, reply).await
    }
}

async fn look(sim_host: SimHost) {
    loop {
        sim_host.sleep(LOOK).await;
        let host = sim_host.index();
        sim_host.report(move |programs, world| programs.services.check_status(world, host));
    }
}
