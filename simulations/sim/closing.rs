//! The last checks of a run: all views agree, and a year after the workload has deleted its data, nothing is left over.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, Write};
use folkmoot_core::engine::members::eviction::NotLost;
use folkmoot_core::engine::{Input, Limits, Replica};
use folkmoot_fleet::members::{EvictError, evict};
use folkmoot_fleet::tasks::{Task, TaskState};
use folkmoot_fleet::{Host, workers};

use super::driver::Driver;
use super::exemption::Exemption;
use super::fault::Attack;
use super::oracle::{Verdict, counter, leftovers, views};
use super::probe::Probe;
use super::retention::SESSIONS;
use super::simulation::Simulation;
use super::workload::Kind;
use super::world::World;

/// The answers of the nodes must be equal within this time. It allows for a lease, and for the voters' turns.
const VIEWS_US: u64 = 15_000_000;
/// A node must say within this time that a session's writes are lost. It allows for its wait after a start.
const SESSIONS_US: u64 = 40_000_000;
/// The shares of ended starts must be folded within this time. It allows for several waits for all members.
const FOLDS_US: u64 = 60_000_000;
/// Half a year, in µs. Two such steps pass, because the first one ends presences, whose silences then get old.
const HALF_YEAR_US: u64 = 183 * 86_400_000_000;
/// The time that the nodes get between the steps of the third act.
const STEP_US: u64 = 6_000_000;
/// The time that the clean-ups get at the end. Each of their rounds takes about 5 s.
const CLEAN_US: u64 = 180_000_000;
/// A register that the voters had to repair waits for their next epoch, which begins within this time.
const TWO_DAYS_US: u64 = 2 * 86_400_000_000;
const HOUR_MS: i64 = 3_600_000;
/// A run with more replicas measures the cost of an old cluster.
const REPLICAS_MAX: usize = 10_000;

/// The workload does not delete from these collections, because the upkeep must.
const LEFT_TO_UPKEEP: [&str; 10] = [
    SESSIONS,
    "lock_fences",
    "idempotency",
    "mailboxes",
    "cache",
    "tasks",
    "disputes",
    "observation_vectors",
    "partitions",
    "conflicts",
];

/// False for the scenario of a user's program, and for one that measures a large or old cluster.
fn has_last_checks(world: &World) -> bool {
    let scenario = &world.plan.scenario;
    !scenario.is_about_own_program() && !world.is_large() && world.ledger.all().count() <= REPLICAS_MAX
}

pub(super) fn check_watched(world: &mut World, host: usize, thorough: bool) {
    let is_due = world.finding.is_none() && has_last_checks(world);
    let Some(process) = world.hosts[host].process.as_mut().filter(|_| is_due) else { return };
    let verdict = process.watched.check(&process.replica, thorough);
    world.record_verdict(host, verdict);
}

impl Simulation {
    /// Runs until `check` passes at one moment. Returns its last failure if that does not happen in time.
    pub(super) fn until_passed(
        &mut self,
        within_us: u64,
        every_us: u64,
        check: impl Fn(&mut Driver) -> (usize, Verdict),
    ) -> (usize, Verdict) {
        let deadline_us = self.driver.world.now_us + within_us;
        while self.driver.world.finding.is_none() {
            match check(&mut self.driver) {
                (_, Err(_)) if self.driver.world.now_us < deadline_us => {
                    self.run_until(self.driver.world.now_us + every_us)
                }
                last => return last,
            }
        }
        (0, Ok(()))
    }

    /// Without voters, nobody knows the leases, and nobody hears from all members.
    pub(super) fn check_views(&mut self) {
        if has_last_checks(&self.driver.world) && self.driver.world.has_quorum() {
            let (host, verdict) = self.until_passed(VIEWS_US, 200_000, |driver| {
                let hosts = driver.world.stayers();
                let answers = |host| Some((host, driver.lend(host, None, views::answers)?));
                let mut all = Vec::from_iter(hosts.into_iter().filter_map(answers));
                if views::check_alike(&all).is_err() && exempt_false_overviews(&mut driver.world) {
                    all.iter_mut().for_each(|(_, answers)| views::forget_reachability(answers));
                }
                (0, views::check_alike(&all))
            });
            self.driver.world.record_verdict(host, verdict);
        }
    }

    /// Every node serves every client, or tells it that its writes are lost.
    pub(super) fn check_sessions(&mut self) {
        for host in self.driver.world.stayers() {
            let check = |driver: &mut Driver| (host, driver.check_no_session_is_behind(host));
            let (host, verdict) = self.until_passed(SESSIONS_US, 500_000, check);
            self.driver.world.record_verdict(host, verdict);
        }
    }

    /// Only a scenario that shortens `ended_ms` lasts long enough for the folds of ended starts.
    pub(super) fn check_shares(&mut self) {
        let world = &self.driver.world;
        if world.limits.ended_ms < Limits::default().ended_ms && world.has_quorum() {
            let check = |driver: &mut Driver| (0, driver.world.staying_replicas().try_for_each(counter::check_shares));
            let (host, verdict) = self.until_passed(FOLDS_US, 500_000, check);
            self.driver.world.record_verdict(host, verdict);
        }
    }

    /// Without voters, no member counts as away, so the clean-ups wait.
    pub(super) fn third_act(&mut self) {
        let world = &self.driver.world;
        if !has_last_checks(world) || world.finding.is_some() {
            return;
        }
        self.driver.world.stayers().into_iter().for_each(|host| check_watched(&mut self.driver.world, host, true));
        self.restart_as_advised();
        let Some(home) = self.driver.world.home_with_quorum() else { return };
        delete_data(&mut self.driver, home);
        self.remove_lost_hosts(home);
        self.pass_half_a_year();
        self.dismiss_failed_tasks(home);
        self.pass_half_a_year();
        self.set_clocks_back_again();
        let check = |driver: &mut Driver, counts_registers: bool| {
            let world = &driver.world;
            // Only all voters together can free a register.
            let frees = world
                .staying_replicas()
                .filter_map(|replica| replica.consensus().voters())
                .flat_map(|it| &it.set)
                .all(|voter| world.staying_replicas().any(|it| it.consensus().store() == voter.store));
            let warning = world.staying_replicas().flat_map(leftovers::warning_locks).collect();
            let mut used = BTreeSet::new();
            for host in driver.world.stayers() {
                let Some(sim_host) = driver.world.hosts[host].process.as_ref().map(|it| it.sim_host.clone()) else {
                    continue;
                };
                let cache = driver.programs.caches.at(&sim_host);
                if let Some(failed @ Err(_)) = driver
                    .lend(host, None, |_| leftovers::check(&cache, frees && counts_registers, &warning, &mut used))
                {
                    return (host, failed);
                }
            }
            if counts_registers {
                used.into_iter().for_each(|exemption| driver.world.probes.exempt(exemption));
                driver.world.probes.reached(Probe::NothingLeft);
            }
            (0, Ok(()))
        };
        let (mut host, mut verdict) = self.until_passed(CLEAN_US, 2_000_000, |driver| check(driver, true));
        // Only the registers get more time.
        if verdict.is_err() {
            (host, verdict) = check(&mut self.driver, false);
            if verdict.is_ok() {
                skip_time(&mut self.driver, TWO_DAYS_US);
                (host, verdict) = self.until_passed(CLEAN_US, 2_000_000, |driver| check(driver, true));
            }
        }
        self.driver.world.record_verdict(host, verdict);
        // The tokens are a year old by now, and the lost hosts have been removed.
        self.check_sessions();
        self.driver.world.stayers().into_iter().for_each(|host| check_watched(&mut self.driver.world, host, true));
    }

    fn pass_half_a_year(&mut self) {
        self.run_until(self.driver.world.now_us + STEP_US);
        skip_time(&mut self.driver, HALF_YEAR_US);
    }

    /// The retention notes the failed tasks that it deletes in the documents of their queues, where they wait for an
    /// operator. If a task stays instead, the check for leftovers reports it.
    fn dismiss_failed_tasks(&mut self, home: usize) {
        let is_failed = |replica: &Replica, name: &str| {
            replica.view(name).is_some_and(|view| Task::of(name, &view.fields, Vec::new()).state == TaskState::Failed)
        };
        let has_failed = |it: &Replica| it.state().visible("tasks/", None).any(|(name, _)| is_failed(it, name));
        let deadline_us = self.driver.world.now_us + CLEAN_US;
        while self.driver.world.staying_replicas().any(has_failed)
            && self.driver.world.finding.is_none()
            && self.driver.world.now_us < deadline_us
        {
            self.run_until(self.driver.world.now_us + STEP_US);
        }
        let Some(replica) = self.driver.world.hosts[home].replica() else { return };
        let queues = replica.state().visible("queues/", None);
        let deletions =
            Vec::from_iter(queues.filter_map(|(name, _)| Some((Address::parse(name).ok()?, Write::Delete))));
        deletions.chunks(32).for_each(|deletions| self.driver.write(home, deletions));
    }

    /// The skipped time has let each clock that was set back pass its own last timestamp, which ends much of the harm.
    /// So the clocks that are far behind lose another hour for the last check.
    fn set_clocks_back_again(&mut self) {
        let mut hosts = self.driver.world.stayers();
        hosts.retain(|host| self.driver.world.hosts[*host].clock.offset_ms < -HOUR_MS / 2);
        if !hosts.is_empty() {
            self.run_until(self.driver.world.now_us + STEP_US / 3);
            hosts.into_iter().for_each(|host| self.driver.world.hosts[host].clock.shift(-HOUR_MS));
        }
    }

    /// An operator restarts the nodes whose writes were discarded, because they cannot write until then.
    fn restart_as_advised(&mut self) {
        let mut has_restarted = false;
        for host in self.driver.world.stayers() {
            let world = &mut self.driver.world;
            let is_discarded = world.hosts[host].replica().is_some_and(|replica| replica.check_unfenced().is_err());
            world.probes.exempt_if(Exemption::RestartAfterDiscard, is_discarded);
            if is_discarded {
                self.driver.stop(host, false);
                self.driver.start(host);
                has_restarted = true;
            }
        }
        if has_restarted {
            self.run_until(self.driver.world.now_us + STEP_US);
        }
    }

    /// An operator stops the hosts that should not run, and removes the permanent members that will not return. A
    /// bystander that counts as away stays, unless it might renew a session: those wait for it.
    fn remove_lost_hosts(&mut self, home: usize) {
        let driver = &mut self.driver;
        for host in 0..driver.world.hosts.len() {
            if !driver.world.hosts[host].stays {
                driver.stop(host, false);
            }
        }
        self.run_until(self.driver.world.now_us + STEP_US / 2);
        let world = &mut self.driver.world;
        let Some(replica) = world.hosts[home].replica() else { return };
        let members = replica.members();
        let has_sessions = [Kind::Ttl, Kind::Worker].iter().any(|it| world.plan.scenario.workload.mix.contains_key(it));
        let is_lost =
            |node: &_| !members.is_ephemeral(node) && !world.staying_replicas().any(|it| it.id().node == *node);
        let lost = members.present().chain(members.expired().copied()).filter(is_lost);
        let stays =
            |node: &_| members[node].name == "bystander" && replica.membership().away().contains(node) && !has_sessions;
        for member in Vec::from_iter(lost.filter(|node| !stays(node))) {
            world.probes.exempt(Exemption::LostHostEvicted);
            world.begin_flow(home, None, move |sim_host| async move {
                while evict(&sim_host, member, "operator")
                    .await
                    .is_err_and(|error| !matches!(error, EvictError::NotLost(NotLost::Gone(_))))
                {
                    sim_host.sleep(Duration::from_millis(500)).await;
                }
            });
        }
    }
}

fn delete_data(driver: &mut Driver, home: usize) {
    let Some(replica) = driver.world.hosts[home].replica() else { return };
    let is_of_workload = |name: &str| {
        let is_automatic = name.starts_with("workers/auto-");
        let stays = leftovers::is_kept(name) || name.starts_with("members/") || name.starts_with("replicas/");
        let is_of_host = name.strip_prefix("workers/").is_some_and(|id| workers::node_of(replica, id).is_some());
        // A retry can arrive after the last check of the tasks.
        let task =
            name.strip_prefix("tasks/").zip(replica.view(name)).map(|(id, it)| Task::of(id, &it.fields, Vec::new()));
        task.is_some_and(|task| !task.state.is_finished())
            || !stays && !is_automatic && !is_of_host && !LEFT_TO_UPKEEP.contains(&collection_of(name))
    };
    let names = replica.state().visible("", None).filter(|(name, _)| is_of_workload(name));
    let deletions = Vec::from_iter(names.filter_map(|(name, _)| Some((Address::parse(name).ok()?, Write::Delete))));
    deletions.chunks(32).for_each(|deletions| driver.write(home, deletions));
}

/// Lets time pass at all hosts, as if they had been suspended.
fn skip_time(driver: &mut Driver, us: u64) {
    driver.world.hosts.iter_mut().for_each(|host| host.clock.skipped_us += us);
    for host in driver.world.stayers() {
        driver.input(host, Input::Tick);
        driver.continue_host(host);
    }
}

/// True if a hostile member repeats its messages. An overview has only differences, so a voter that sends one twice
/// thereby lies about whom it reaches.
pub(super) fn exempt_false_overviews(world: &mut World) -> bool {
    let has_replay = world.plan.scenario.faults.iter().any(|it| it.does == Some(Attack::Replay));
    world.probes.exempt_if(Exemption::LyingMember, has_replay)
}
