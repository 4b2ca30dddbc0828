//! Starts and stops nodes, and simulates how long their disks take.

use folkmoot_core::clock::{ClusterId, HybridTime, Incarnation, NodeId};
use folkmoot_core::document::Address;
use folkmoot_core::document::plan::Write;
use folkmoot_core::engine::hooks::{Hooks, Mutant};
use folkmoot_core::engine::rows::persist::{DiskWrite, Reclaim};
use folkmoot_core::engine::{AwaitedDurability, Config, DiskWriteId, Input, LoadError, LoadedStore, Replica};

use super::acting;
use super::disk::{Damage, DiskFault};
use super::driver::{Driver, WATCH_US};
use super::exemption::Exemption;
use super::flows::SimHost;
use super::history;
use super::host::{Host, Lent, Process};
use super::nat;
use super::oracle::durability;
use super::oracle::removal::RemovedEntries;
use super::oracle::state::Shadow;
use super::probe::Probe;
use super::rng::Rng;
use super::stops;
use super::trace::What;
use super::world::{Due, Next, World};

/// The id of the cluster. The first host creates the cluster at its first start. Later starts must not create another
/// cluster, even with an empty disk.
const CLUSTER: ClusterId = ClusterId([7; 16]);

/// A simulated run takes only a few seconds, so voters are replaced sooner than on real hosts.
const REPLACE_VOTERS_AFTER_MS: u64 = 2_000;

impl World {
    pub(super) fn add_host(&mut self) -> usize {
        let index = self.hosts.len();
        let is_behind = self.plan.scenario.cluster.previous_level.contains(&index);
        self.hosts.push(Host { is_behind, ..Host::new(index, self.node_id(&format!("node {index}"))) });
        index
    }

    /// Adds a host that starts at once, and joins the cluster.
    pub(super) fn join_host(&mut self) -> usize {
        let host = self.add_host();
        self.after(0, Next::Start { host });
        self.after(1_000, Next::Dial { host });
        host
    }

    /// The id of a new node. Pass a different `what` for each node.
    pub(super) fn node_id(&self, what: &str) -> NodeId {
        let mut node = [0; 32];
        let mut rng = Rng::of(self.plan.seed, what);
        node.chunks_exact_mut(8).for_each(|part| part.copy_from_slice(&rng.bits().to_le_bytes()));
        NodeId(node)
    }

    pub(super) fn config(&mut self, host: usize, loaded: &LoadedStore) -> Config {
        let mut incarnation = [0; 16];
        incarnation[..8].copy_from_slice(&self.rng.bits().to_le_bytes());
        incarnation[8..].copy_from_slice(&self.rng.bits().to_le_bytes());
        let planted = self.hooks.mutant;
        let node = self.hosts[host].node;
        // `generation` counts the stops, too.
        let founds = host == 0 && self.hosts[host].generation <= 1;
        if planted == Some(Mutant::IncarnationReused)
            && let Some((_, last)) = loaded.state.replica_table().iter().filter(|(_, id)| id.node == node).last()
        {
            incarnation = last.incarnation.0;
        }
        let hooks = self.hooks().with_levels_behind(self.hosts[host].is_behind.into());
        Config {
            name: self.hosts[host].name.clone(),
            incarnation: Incarnation(incarnation),
            cluster_to_create: founds.then_some(CLUSTER),
            joins: !founds,
            rebuilt: std::mem::take(&mut self.hosts[host].was_rebuilt),
            disk_id: self.hosts[host].disk.id,
            has_disk: true,
            max_clock_skew_ms: 500,
            replace_voters_after_ms: REPLACE_VOTERS_AFTER_MS,
            expiry: self.plan.scenario.cluster.expiry(host),
            region: self.network.region(host).to_owned(),
            software: "simulated".into(),
            limits: self.limits,
            hooks: hooks.with_indexes(if self.is_large() { &[] } else { super::oracle::indexes::EXTRA }),
            custom_resolvers: folkmoot_core::conflict::CustomResolvers::default(),
        }
    }

    fn hooks(&mut self) -> Hooks {
        Hooks::new(self.hooks.mutant, self.hooks.rare, self.rng.bits())
    }

    /// Reads the disk of a host, and lets the oracle check the result.
    pub(super) fn load(&mut self, host: usize) -> Result<LoadedStore, Damage> {
        let loaded = self.hosts[host].disk.load(&Hooks::new(self.hooks.mutant, 0, 0));
        self.record_verdict(host, durability::check_loaded(&self.hosts[host].disk, &loaded));
        self.probes.reached_if(Probe::TornRecord, loaded.as_ref().is_ok_and(|loaded| !loaded.log.warnings.is_empty()));
        self.probes.reached_if(Probe::LogDamaged, matches!(loaded, Err(Damage::Load(LoadError::Log { .. }))));
        loaded
    }

    fn set_aside(&mut self, host: usize) -> LoadedStore {
        let Host { disk, node, .. } = &mut self.hosts[host];
        let loaded = disk.quarantine(*node, &Hooks::new(self.hooks.mutant, 0, 0));
        self.record_verdict(host, durability::check_loaded(&self.hosts[host].disk, &loaded));
        let mut loaded = loaded.unwrap_or_default();
        self.hosts[host].was_rebuilt = true;
        self.statistics.rebuilt += 1;
        self.probes.reached(Probe::Rebuilt);
        self.probes.reached_if(Probe::Salvaged, !loaded.salvaged.is_empty());
        // The founder may have lost the id of its cluster. It must not create a second cluster.
        loaded.cluster = loaded.cluster.or((host == 0).then_some(CLUSTER));
        loaded
    }

    pub(super) fn disk_starts(&mut self, host: usize, ticket: DiskWriteId) {
        let [low, high] = self.plan.scenario.disk.sync_ms;
        let us = ((low + self.rng.unit() * (high - low)) * 1_000.0) as u64;
        let (us, works) = match self.hosts[host].disk.fault {
            DiskFault::None => (us, true),
            DiskFault::Full => (us, false),
            DiskFault::Failing => (us, self.rng.happens(0.5)),
            DiskFault::Slow => (us * 50, true),
        };
        self.due_at(host, self.now_us + us, Due::Disk { ticket, works });
    }

    /// Adds the counts of a process to the probes. Call this before the process ends, because its counts are lost then.
    pub(super) fn collect_probes(&mut self, host: usize) {
        let Some(process) = &self.hosts[host].process else { return };
        // No oracle judges the data of a node that has received a forked op.
        self.probes.exempt_if(Exemption::LyingMember, process.shadow.is_blind());
        let statistics = process.replica.statistics();
        for (probe, count) in [
            (Probe::SessionBroke, statistics.pulls_broken),
            (Probe::CellsReused, statistics.bytes_reused),
            (Probe::BatchParked, statistics.batches_parked),
            (Probe::BatchDropped, statistics.batches_dropped),
            (Probe::KeptAside, statistics.batches_quarantined),
            (Probe::BatchDuplicate, statistics.batches_duplicate),
            (Probe::WindowClosed, statistics.windows_closed),
            (Probe::Relayed, statistics.batches_relayed),
            (Probe::Compared, statistics.compared),
            (Probe::Checked, statistics.checks),
            (Probe::FloorRaised, statistics.floors_raised),
            (Probe::FloorForced, statistics.floors_forced),
        ] {
            self.probes.reached_if(probe, count > 0);
        }
    }
}

impl Driver {
    /// Starts the process of a node from the contents of its disk.
    pub(super) fn start(&mut self, host: usize) {
        let world = &mut self.world;
        if world.hosts[host].process.is_some() || world.hosts[host].has_vanished {
            return;
        }
        // Some restarts are upgrades.
        if world.hosts[host].is_behind && world.hosts[host].generation > 0 && world.rng.happens(0.5) {
            world.hosts[host].is_behind = false;
        }
        world.probes.reached_if(Probe::Restarted, world.hosts[host].generation > 0);
        let loaded = match world.load(host) {
            Ok(loaded) => match loaded.discard_reason(&world.hosts[host].node) {
                None => loaded,
                Some(reason) => {
                    world.note(host, None, What::Disk, || format!("set aside: {reason}"));
                    let mut loaded = world.set_aside(host);
                    loaded.salvaged.clear();
                    loaded
                }
            },
            Err(damage) => {
                world.probes.reached(Probe::StoreDamaged);
                world.note(host, None, What::Disk, || format!("damaged, set aside: {damage}"));
                world.set_aside(host)
            }
        };
        let node = world.hosts[host].node;
        // An evicted member joins again. A member that left on purpose does not.
        if loaded.has_left(&node) && !world.hosts[host].stays {
            return;
        }
        world.hosts[host].generation += 1;
        world.hosts[host].stop = None;
        world.statistics.starts += 1;
        world.started_on.insert(node, host);
        world.note_id(host);
        let now = world.now(host);
        let config = world.config(host, &loaded);
        let keys = world.hosts[host].keys.clone();
        let has_salvaged = !loaded.salvaged.is_empty();
        let replica = Replica::new(config, keys, loaded, now);
        world.ledger.number(&replica.id());
        let mut shadow = match Shadow::start(&replica, &mut world.ledger) {
            Ok(shadow) => shadow,
            Err(wrong) => return world.record_verdict(host, Err(wrong)),
        };
        shadow.applied.has_salvaged = has_salvaged;
        let verdict = world.promises.check(&[world.disk_epoch(host)], &shadow, &world.ledger);
        world.record_verdict(host, verdict);
        let id = replica.id();
        let removed_entries = RemovedEntries::default();
        let sim_host = SimHost::new(host, world.hosts[host].generation, world.hosts[host].notes.clone());
        let replica = Lent::new(replica);
        let history = history::open_archive(world, host);
        let process = Process {
            replica,
            history,
            sim_host,
            started_us: world.now_us,
            wakes_us: 0,
            shadow,
            thaw: None,
            removed_entries,
            watched: Default::default(),
            index_scan: Default::default(),
            tick_us: 0,
            waiting: Vec::new(),
        };
        world.hosts[host].process = Some(process);
        nat::update_attributes(world, host);
        world.due_at(host, world.now_us + WATCH_US, Due::Watch);
        world.happened(host, None, What::Start, u64::from(id.incarnation.0[0]), || format!("starts as {id:?}"));
        // After a rebuild or a rollback, the archive has ops that the store lacks. They must not show.
        history::ask_past(world, host, HybridTime::MAX);
        self.begin_work(host);
        self.programs.on_start(&mut self.world, host);
    }

    /// Announces a new process to the other nodes. The very first process also writes the schema.
    fn begin_work(&mut self, host: usize) {
        self.flush(host);
        self.lend(host, None, SimHost::announce);
        if host == 0 && self.world.hosts[0].generation == 1 {
            if self.world.plan.scenario.has_workload() {
                self.write(0, &super::workload::schemas(&self.world.plan.scenario.workload));
            }
            acting::write_setup(self);
        }
    }

    /// Kills the process. If `power` is true, the power fails too, so an unfinished disk write may be lost.
    pub(super) fn stop(&mut self, host: usize, power: bool) {
        let world = &mut self.world;
        if world.hosts[host].process.is_none() {
            return;
        }
        world.collect_probes(host);
        world.probes.reached_if(Probe::StoppedInJoin, world.hosts[host].joins_from().is_some());
        world.probes.reached_if(Probe::KilledInHandover, stops::interrupts_handover(world, host));
        let waiting = world.hosts[host].process.take().map_or(0, |process| process.waiting.len());
        world.promises.unknown += waiting as u64;
        world.probes.reached_if(Probe::AckUnknown, waiting > 0);
        world.hosts[host].generation += 1;
        world.hosts[host].disturbed = true;
        world.hosts[host].paused = false;
        world.hosts[host].waiting.clear();
        world.flows.host_stops(host);
        self.programs.vms.host_stops(host);
        let how = if power { "power cut" } else { "killed" };
        world.happened(host, None, What::Stop, u64::from(power), || how.to_owned());
        world.statistics.power_cuts += u64::from(power);
        world.statistics.kills += u64::from(!power);
        for (ticket, write) in world.hosts[host].disk.in_flight.clone() {
            world.probes.reached_if(Probe::CrashInFlush, power && matches!(write, DiskWrite::Flush(_)));
            world.probes.reached_if(Probe::CrashInFlight, power);
            if !power || world.rng.happens(0.5) {
                world.probes.reached_if(Probe::InFlightKept, power);
                world.hosts[host].disk.finish(ticket);
            } else {
                world.hosts[host].disk.fail(ticket, &mut world.rng);
            }
        }
        if power && world.rng.happens(0.5) {
            world.hosts[host].disk.watermark = 0;
        }
        let links = world.network.links.iter().filter(|(_, link)| link.ends.contains(&host));
        let links: Vec<(u64, usize)> = links.map(|(id, link)| (*id, link.other(host))).collect();
        for (link, other) in links {
            // If only the process dies, the kernel closes its connections. After a power cut, nothing closes them.
            let gone = world.network.close(link, host);
            let notice_us = if power { world.network.notice_us() } else { world.network.delay_us(host, other) };
            if !gone {
                world.after(notice_us, Next::Notice { link, host: other });
            }
        }
    }

    pub(super) fn disk_done(&mut self, host: usize, ticket: DiskWriteId, works: bool) {
        let end = if works { "is durable" } else { "failed" };
        let detail = ticket.0 ^ u64::from(works) << 63;
        let world = &mut self.world;
        world.happened(host, None, What::Disk, detail, || format!("write {} {end}", ticket.0));
        if let Some(write) = world.hosts[host].disk.in_flight.get(&ticket).filter(|_| works) {
            history::archive_write(world, host, write, true);
        }
        let disk = &mut world.hosts[host].disk;
        // A real node uses a redo file only for large flushes.
        if works && ticket.0.is_multiple_of(2) && disk.sync_redo(ticket) {
            self.world.disk_starts(host, ticket);
            self.input(host, Input::RedoSynced { ticket });
        } else if works {
            if disk.finish(ticket) {
                self.input(host, Input::Persisted { ticket });
            }
        } else if disk.fail(ticket, &mut world.rng) {
            self.input(host, Input::PersistFailed { ticket, reason: "no space left on device".into() });
            // A real node gives up a failed write if a new store fits on its disk, or if its store is damaged.
            if ticket.0.is_multiple_of(3) && self.world.hosts[host].is_up() {
                self.world.probes.reached(Probe::StoreRewritten);
                let reclaim = Reclaim { store: true, log: false };
                self.locally(host, &[], |replica, now| replica.reclaim_disk(reclaim, now));
            }
        }
    }

    pub(super) fn write(&mut self, host: usize, writes: &[(Address, Write)]) {
        let documents: Vec<String> = writes.iter().map(|(address, _)| address.as_str().to_owned()).collect();
        self.locally(host, &documents, |replica, now| {
            let _ = replica.write(writes, AwaitedDurability::Here, now);
        });
    }
}
