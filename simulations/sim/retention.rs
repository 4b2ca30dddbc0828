//! Runs the upkeep of each node, and the clients whose data it removes: sessions with a time to live, idempotency keys,
//! and workers. Nothing may go too early, and a member that returns in time finds its renewals, its drain and its
//! capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::{HybridTime, NodeId};
use folkmoot_core::crdt::cell::is_removed_shares;
use folkmoot_core::document::collections::{IDEMPOTENCY, MAILBOXES};
use folkmoot_core::document::expiry::is_expired;
use folkmoot_core::document::view::EXISTENCE_KEY;
use folkmoot_core::document::{Address, Document, Edit, Write, leftovers};
use folkmoot_core::engine::{Replica, partition};
use folkmoot_fleet::Host;
use folkmoot_fleet::cache::{Cache, CacheMemory};
use folkmoot_fleet::tasks::{QUEUE_DEFAULT, RetentionChange, retention};
use folkmoot_fleet::upkeep::idempotency::{AT_MS, REQUEST};
use folkmoot_fleet::upkeep::workers::{HostMetricsSource, record_implicit_heartbeat, report_host};
use folkmoot_fleet::upkeep::{self, UpkeepOptions};
use folkmoot_fleet::workers::automatic::ImplicitHeartbeat;
use folkmoot_fleet::workers::{self, HOST_METRICS, Resources, Status, Worker, WorkerSpec, measurements, worker_of};
use serde_json::{Value as Json, json};

use super::driver::Driver;
use super::exemption::Exemption;
use super::flows::SimHost;
use super::host::Process;
use super::names::node_name;
use super::oracle::counter::{Tallies, TallyChange, is_tally};
use super::oracle::ledger::{Copies, GlobalDot};
use super::oracle::{Verdict, wrong};
use super::probe::Probe;
use super::rng::Rng;
use super::workload::{Kind, Transaction};
use super::world::World;

pub const SESSIONS: &str = "sessions";
const BEAT: &str = "beat";
const TTL_MS: u64 = 3_000;
const KEY_AGE: Duration = Duration::from_secs(4);

pub fn schema() -> Json {
    json!({ "ttl_delete": true, "fields": { BEAT: { "type": "lww", "ttl_ms": TTL_MS } } })
}

#[derive(Debug, Default)]
pub struct Retention {
    rng: Rng,
    keys: u64,
    /// For each document, the members for which no clean-up had to wait when one removed something from it.
    passed_over: BTreeMap<String, BTreeSet<NodeId>>,
    /// The documents from which a clean-up has rightly taken writes that the reference model still counts.
    with_lost_writes: BTreeSet<String>,
    pub tallies: Tallies,
    /// The tallies that have changed at each host since its last check.
    changed_tallies: BTreeMap<usize, BTreeSet<Arc<str>>>,
    /// The renewals of each session, the oldest first.
    renewals: BTreeMap<String, Vec<Renewal>>,
    /// The stamps of the creations that a client has replaced, because its node showed the session as expired.
    replaced: BTreeSet<HybridTime>,
    /// The hosts that an operator has undrained.
    undrained: BTreeSet<usize>,
    /// What each process has seen of its own worker: whether it had a capacity, and whether it was drained.
    own_workers: BTreeMap<(usize, u64), (bool, bool)>,
}

#[derive(Debug)]
struct Renewal {
    host: usize,
    dot: GlobalDot,
    /// The stamp of the creation that it has renewed.
    creation: HybridTime,
}

impl HostMetricsSource for SimHost {
    async fn measure(&mut self) -> Vec<(&'static str, Json)> {
        let changing = self.now().mono_us + 10_000_000_000;
        HOST_METRICS
            .map(|name| (name, json!(if measurements::SIZES.contains(&name) { 1_u64 << 34 } else { changing })))
            .into()
    }

    fn hostname(&self) -> Option<String> {
        None
    }
}

impl Retention {
    pub fn new(seed: u64) -> Self {
        Self { rng: Rng::of(seed, "retention"), ..Self::default() }
    }

    /// Starts the tasks that every real node has.
    pub(super) fn start_upkeep(world: &mut World, host: usize, memory: Arc<CacheMemory>) {
        let Some(sim_host) = world.hosts[host].process.as_ref().map(|process| process.sim_host.clone()) else { return };
        let cache = Cache::on(sim_host.clone(), memory);
        let announcer = sim_host.clone();
        let parts = UpkeepOptions { cache, key_age: KEY_AGE, announce: Box::new(move || announcer.announce()) };
        for (name, task) in upkeep::tasks(&sim_host, parts) {
            world.begin_flow(host, Some(name.to_owned()), |_| task);
        }
        let scenario = &world.plan.scenario;
        if scenario.cluster.acquainted || world.is_large() || scenario.workload.mix.contains_key(&Kind::Worker) {
            world.begin_flow(host, None, |sim_host| report_host(sim_host.clone(), sim_host));
        }
    }

    /// A client renews the session of its host, or another one. Sometimes it shortens the retention of tasks instead.
    pub(super) fn renew(&mut self, world: &World, home: usize, transaction: &mut Transaction) {
        if self.rng.happens(0.05) {
            let change = RetentionChange { retention_ms: Some(2_000), failed_retention_ms: Some(4_000) };
            let write = Address::new(retention::COLLECTION, QUEUE_DEFAULT).ok().zip(retention::edits(change).ok());
            return transaction.writes.extend(write.map(|(address, edits)| (address, Write::Upsert(edits))));
        }
        let id = if self.rng.happens(0.7) { home } else { self.rng.index(2 * world.hosts.len()) };
        let name = format!("{SESSIONS}/{id}");
        let state = world.hosts[home].replica().map(Replica::state).filter(|state| !state.is_visible(&name));
        self.replaced.extend(state.and_then(|state| state.document(&name)).into_iter().flat_map(creations));
        let beat = Write::Upsert(vec![Edit::Set { field: BEAT.into(), value: world.now_us.into() }]);
        transaction.writes.extend(Address::new(SESSIONS, &id.to_string()).map(|address| (address, beat)));
    }

    /// A client has made these writes. `dot` is their last op.
    pub(super) fn on_written(&mut self, host: usize, writes: &[(Address, Write)], dot: GlobalDot, replica: &Replica) {
        self.tallies.on_written(replica);
        for (address, _) in writes.iter().filter(|(address, _)| address.collection() == SESSIONS) {
            let renewed = replica.state().document(address.as_str()).into_iter().flat_map(creations);
            let renewals = renewed.map(|creation| Renewal { host, dot, creation });
            self.renewals.entry(address.to_string()).or_default().extend(renewals);
        }
    }

    pub(super) fn use_key(&mut self, world: &World, home: usize, transaction: &mut Transaction) {
        self.keys += 1;
        let record = [(REQUEST.to_owned(), json!("r")), (AT_MS.to_owned(), json!(world.now(home).wall_ms))];
        let address = Address::new(IDEMPOTENCY, &self.keys.to_string());
        transaction.writes.extend(address.map(|address| (address, Write::Put(record.into_iter().collect()))));
    }

    /// An operator changes the worker of some host, or a worker without a registration asks for tasks.
    pub(super) fn change_worker(&mut self, world: &mut World, home: usize, transaction: &mut Transaction) {
        let host = self.rng.index(world.hosts.len());
        let draw = self.rng.below(10);
        world.probes.reached(Probe::WorkerChanged);
        let Some(worker) = worker_at(world, home, host).filter(|_| draw >= 2) else {
            return world.begin_flow(home, None, move |sim_host| async move {
                record_implicit_heartbeat(
                    &sim_host,
                    ImplicitHeartbeat { worker: &format!("auto-{draw}"), host: None, node: None, may_write: false },
                );
            });
        };
        let capacity = Some(Resources([("cpus".to_owned(), 4)].into()));
        let edits = match draw {
            2..4 => workers::change_status(&worker, Status::Draining),
            4..8 if host % 3 != 2 => return transaction.writes.extend(self.undrain(&worker, host)),
            _ => workers::update(Some(&worker), &WorkerSpec { capacity, ..WorkerSpec::default() }),
        };
        transaction.writes.extend(edit(&worker, edits.unwrap_or_default()));
    }

    fn undrain(&mut self, worker: &Worker, host: usize) -> Option<(Address, Write)> {
        self.undrained.insert(host);
        edit(worker, workers::change_status(worker, Status::Active).ok()?)
    }

    pub fn has_lost_writes(&self, document: &str) -> bool {
        self.with_lost_writes.contains(document)
    }

    /// Checks what a task of the upkeep has removed. `before` has the documents as they were.
    pub(super) fn on_removed(&mut self, world: &mut World, host: usize, task: &str, before: &Copies) {
        if task == "folding" {
            return self.on_folded(world, host, before);
        }
        let Some(Process { replica, shadow, .. }) = &world.hosts[host].process else { return };
        let mut probes = Vec::new();
        let mut used = Vec::new();
        let mut verdict = Ok(());
        for (name, document) in before {
            let collection = name.split('/').next().unwrap_or_default();
            let passed_over = passed_over(world, replica, collection == SESSIONS);
            let has_records = document.live_cells().any(|cell| is_removed_shares(cell.key));
            let has_leftovers = |document: &Document| leftovers::of(document).next().is_some();
            let lost_edits = has_leftovers(document) && !replica.state().document(name).is_some_and(has_leftovers);
            if is_tally(name) {
                let unawaited = unawaited(world, replica);
                self.tallies.on_upkeep(name, TallyChange::Compaction { unawaited }, replica, shadow);
                if lost_edits {
                    self.tallies.on_upkeep(name, TallyChange::Removal, replica, shadow);
                }
            }
            if lost_edits || !passed_over.is_empty() {
                self.with_lost_writes.insert(name.clone());
            }
            self.passed_over.entry(name.clone()).or_default().extend(passed_over);
            verdict = verdict.and_then(|()| match task {
                "expiry" if collection == SESSIONS => check_age(world, host, name, document, BEAT, TTL_MS),
                "cleanup" if collection == SESSIONS && is_expired(document) => {
                    self.check_freed(world, host, name, document, &mut used)
                }
                "records" if collection == partition::COLLECTION => {
                    // The replica may record an arrival up to 100 ms too early.
                    check_age(
                        world,
                        host,
                        name,
                        document,
                        partition::FIELD,
                        world.limits.departed_ms.saturating_sub(100),
                    )
                }
                "idempotency" => check_key(world, host, name, document, &mut used),
                _ => Ok(()),
            });
            probes.push(match (task, collection) {
                ("expiry", _) => Probe::DocumentExpired,
                ("cleanup", _) if lost_edits => Probe::LostEditFreed,
                ("cleanup", _) if has_records => Probe::RemovedSharesFreed,
                ("cleanup", _) => Probe::ExpiredFreed,
                (_, IDEMPOTENCY) => Probe::KeyForgotten,
                (_, MAILBOXES) => Probe::MessageExpired,
                ("lock fences", _) => Probe::LockFenceDeleted,
                ("records", _) => Probe::RecordDeleted,
                ("workers", _) => Probe::SilentWorkerRemoved,
                _ => Probe::DepartedRemoved,
            });
        }
        before.keys().for_each(|name| world.decided.on_deleted(name));
        probes.into_iter().for_each(|probe| world.probes.reached(probe));
        used.into_iter().for_each(|exemption| world.probes.exempt(exemption));
        world.record_verdict(host, verdict);
    }

    /// A fold may change no value. The oracles allow only for the writes of nodes that it does not wait for.
    fn on_folded(&mut self, world: &mut World, host: usize, before: &Copies) {
        let Some(Process { replica, shadow, .. }) = &world.hosts[host].process else { return };
        let mut unawaited = unawaited(world, replica);
        unawaited.retain(|node| !replica.members().is_forgotten(node));
        // The same task also writes the marks.
        for name in before.keys().filter(|name| !name.starts_with("members/")) {
            world.probes.reached(Probe::SharesFolded);
            self.tallies.on_upkeep(name, TallyChange::Compaction { unawaited: unawaited.clone() }, replica, shadow);
        }
    }

    pub(super) fn on_changed(&mut self, world: &mut World, host: usize, names: &[Arc<str>]) {
        for name in names {
            let mut used = Vec::new();
            let verdict = match name.split_once('/') {
                Some((SESSIONS, _)) => self.check_renewals(world, host, name, &mut used),
                Some((workers::COLLECTION, id)) if id == world.hosts[host].name => {
                    self.check_own_worker(world, host, name, &mut used)
                }
                _ => {
                    if is_tally(name) {
                        self.changed_tallies.entry(host).or_default().insert(name.clone());
                    }
                    continue;
                }
            };
            used.into_iter().for_each(|exemption| world.probes.exempt(exemption));
            world.record_verdict(host, verdict);
        }
    }

    /// Checks the tallies that have changed at a host. Call this once its shadow knows which ops the host has now.
    pub(super) fn check_tallies(&mut self, world: &mut World, host: usize) {
        let Some(names) = self.changed_tallies.remove(&host) else { return };
        let Some(Process { replica, shadow, .. }) = &world.hosts[host].process else { return };
        let verdict = names.iter().try_for_each(|name| self.tallies.check(name, replica, shadow, &mut world.probes));
        world.record_verdict(host, verdict);
    }

    fn was_passed_over(&self, document: &str, node: &NodeId) -> bool {
        self.passed_over.get(document).is_some_and(|nodes| nodes.contains(node))
    }

    /// False if the clean-up need not allow for this host, and `used` then gets the reason. A disk that was set back can
    /// show a document again that its node had seen go.
    fn is_awaited(&self, world: &World, document: &str, host: usize, used: &mut Vec<Exemption>) -> bool {
        let at = &world.hosts[host];
        let was_passed_over = self.was_passed_over(document, &at.node).then_some(Exemption::UnawaitedRenewal);
        let exemption = was_passed_over.or((at.disk.epoch > 0).then_some(Exemption::DiskSetBack));
        used.extend(exemption);
        exemption.is_none()
    }

    /// A node frees a session only if no member has a renewal that is still to come.
    fn check_freed(
        &self,
        world: &World,
        host: usize,
        name: &str,
        session: &Document,
        used: &mut Vec<Exemption>,
    ) -> Verdict {
        let has = |host: usize, dot| world.hosts[host].process.as_ref().is_some_and(|it| it.shadow.covers(dot));
        let is_to_come = |it: &&Renewal| {
            let is_of_session = creations(session).any(|creation| creation == it.creation);
            is_of_session && has(it.host, it.dot) && !has(host, it.dot)
        };
        let mut to_come = self.renewals.get(name).into_iter().flatten().filter(is_to_come);
        match to_come.find(|it| self.is_awaited(world, name, it.host, used)) {
            Some(it) => wrong("retention", format!("{name} is freed, although {} has renewed it", node_name(it.host))),
            None => Ok(()),
        }
    }

    /// A heartbeat without its document has come after the clean-up, and is lost. That is right only if a client has
    /// begun a new session under the name, which deletes the old one.
    fn check_renewals(&self, world: &World, host: usize, name: &str, used: &mut Vec<Exemption>) -> Verdict {
        let Some(process) = world.hosts[host].process.as_ref().filter(|it| !it.shadow.is_blind()) else {
            return Ok(());
        };
        let state = process.replica.state();
        let deleted = state.document(name).filter(|document| leftovers::is_deleted(document));
        let lost = deleted.into_iter().flat_map(leftovers::of).flat_map(|cell| cell.live_entries());
        let mut writers = lost.filter_map(|entry| world.host_of(&state.replica_table().id(entry.dot.slot()).node));
        let is_owed = |writer: &usize| {
            let renewals = self.renewals.get(name).into_iter().flatten();
            let last = renewals.filter(|it| it.host == *writer).rfind(|it| process.shadow.covers(it.dot));
            !last.is_some_and(|it| self.replaced.contains(&it.creation)) && self.is_awaited(world, name, *writer, used)
        };
        match writers.find(is_owed) {
            Some(writer) => wrong("retention", format!("{name} is gone, although {} renewed it", node_name(writer))),
            None => Ok(()),
        }
    }

    /// Nobody takes the capacity from a host, and some hosts are never undrained.
    fn check_own_worker(&mut self, world: &World, host: usize, name: &str, used: &mut Vec<Exemption>) -> Verdict {
        let at = &world.hosts[host];
        let worker = worker_at(world, host, host);
        let own = worker.filter(|worker| worker.node == Some(at.node.to_string()));
        let now = own.map_or((false, false), |it| (!it.capacity.0.is_empty(), it.status == Status::Draining));
        let before = self.own_workers.insert((host, at.generation), now).unwrap_or_default();
        let lost = match (before, now) {
            // The removal of an earlier host's worker can still be on its way.
            _ if !at.stays => return Ok(()),
            ((true, _), (false, _)) => "capacity",
            ((_, true), (_, false)) if !self.undrained.contains(&host) => "drain",
            _ => return Ok(()),
        };
        if !self.is_awaited(world, name, host, used) {
            return Ok(());
        }
        wrong("retention", format!("{} is the same host as before, but has lost its {lost}", at.name))
    }
}

/// An operator undrains all hosts, so that the last checks can give them work.
pub(super) fn undrain_all(driver: &mut Driver) {
    for host in driver.world.stayers() {
        let worker = worker_at(&driver.world, host, host);
        let write = worker.and_then(|worker| driver.programs.retention.undrain(&worker, host));
        write.into_iter().for_each(|write| driver.write(host, &[write]));
    }
}

/// The stamps of a document's creations. Concurrent creations merge, so it can have several.
fn creations(document: &Document) -> impl Iterator<Item = HybridTime> {
    document.cell(EXISTENCE_KEY).into_iter().flat_map(|cell| cell.live_entries()).map(|entry| entry.at)
}

/// The worker of `host`, as the node at `home` knows it.
fn worker_at(world: &World, home: usize, host: usize) -> Option<Worker> {
    let name = &world.hosts[host].name;
    let view = world.hosts[home].replica()?.view(&format!("{}/{name}", workers::COLLECTION))?;
    Some(worker_of(name, &view.fields, true))
}

fn edit(worker: &Worker, edits: Vec<Edit>) -> Option<(Address, Write)> {
    (!edits.is_empty()).then_some((Address::new(workers::COLLECTION, &worker.id).ok()?, Write::Edits(edits)))
}

/// The nodes whose late writes a clean-up at this replica need not allow for, by `docs/guarantees.md`: those that are no
/// members and cannot return as such. A time to live also wins against ephemeral ones that have only expired.
fn passed_over(world: &World, replica: &Replica, is_time_to_live: bool) -> Vec<NodeId> {
    let members = replica.members();
    let is_awaited = |node: &NodeId| members.has_expired(node) && !(members.is_ephemeral(node) && is_time_to_live);
    let may_write = world.hosts.iter().filter(|host| !host.has_vanished).map(|host| host.node);
    may_write.filter(|node| !members.is_present(node) && !is_awaited(node)).collect()
}

/// The nodes that have written, and are neither members nor expired ones that may return.
fn unawaited(world: &World, replica: &Replica) -> BTreeSet<NodeId> {
    let members = replica.members();
    let nodes = world.ledger.all().map(|(id, _)| id.node);
    nodes.filter(|node| !members.is_present(node) && !members.has_expired(node)).collect()
}

/// After a restart, a node relies on the wall clocks for the age of a key.
fn check_key(world: &World, host: usize, name: &str, record: &Document, used: &mut Vec<Exemption>) -> Verdict {
    let scenario = &world.plan.scenario;
    let is_younger = |age_ms| check_age(world, host, name, record, REQUEST, age_ms).is_err();
    let age_ms = KEY_AGE.as_millis() as u64 - 1;
    let age_with_skew_ms = age_ms.saturating_sub(2 * scenario.cluster.skew_ms);
    if is_younger(age_ms) && (scenario.sets_a_clock() || !is_younger(age_with_skew_ms)) {
        used.push(Exemption::AgedByClock);
        return Ok(());
    }
    check_age(world, host, name, record, REQUEST, age_ms)
}

/// Checks that the last write of a field is at least this old, by the true time.
fn check_age(world: &World, host: usize, name: &str, document: &Document, field: &str, age_ms: u64) -> Verdict {
    let Some(process) = &world.hosts[host].process else { return Ok(()) };
    let document = leftovers::strip(document);
    let entries = document.cells_of(field).flat_map(|cell| cell.live_entries());
    let written_us =
        entries.filter_map(|entry| Some(world.ledger.op(process.shadow.slots().global(entry.dot))?.at_us)).max();
    let true_ms = (world.now_us + world.hosts[host].clock.skipped_us - written_us.unwrap_or_default()) / 1_000;
    if true_ms >= age_ms { Ok(()) } else { wrong("retention", format!("{name} goes after {true_ms} of {age_ms} ms")) }
}
