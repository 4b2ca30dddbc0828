//! Runs the archive of each node, and asks it about random times. Large worlds have no archives.

use folkmoot_core::clock::{HybridTime, NodeId, ReplicaId};
use folkmoot_core::engine::past::archive_record;
use folkmoot_core::engine::rows::persist::DiskWrite;
use folkmoot_core::history::archive::{
    Archive, ArchiveFiles, ArchiveUpkeep, ArchiveView, ExchangeOutput, HistoryExchange, Retention,
};

use super::driver::Driver;
use super::exemption::Exemption;
use super::fault::FaultKind;
use super::host::EPOCH_MS;
use super::oracle::{past, wrong};
use super::probe::Probe;
use super::rng::Rng;
use super::simulation::Simulation;
use super::world::{Due, World};

const TICK_US: u64 = 500_000;
const PATIENCE_MS: u64 = 2_000;
/// At the end of a run, the archives get this long to fetch missing ops.
const FETCH_US: u64 = 20_000_000;

/// The archive of a process.
#[derive(Debug)]
pub struct ProcessArchive {
    archive: Archive,
    exchange: HistoryExchange,
    upkeep: ArchiveUpkeep,
    rng: Rng,
}

/// Opens the archive of a new process. Each host draws its own retention.
pub(super) fn open_archive(world: &mut World, host: usize) -> Option<ProcessArchive> {
    if world.is_large() {
        return None;
    }
    let mut rng = Rng::of(world.plan.seed, &format!("history {host} {}", world.hosts[host].generation));
    let age_ms = if rng.happens(0.3) { rng.between(4_000, 10_000) } else { u64::MAX };
    let bytes = if rng.happens(0.1) { rng.between(20_000, 100_000) } else { u64::MAX };
    let retention = Retention { age_ms, bytes, base_ms: rng.between(2_000, 12_000) };
    let disk = &world.hosts[host].disk;
    // Some restarts find that a file is lost.
    rng.pick(&disk.history.list().ok()?)
        .filter(|_| rng.happens(0.2))
        .into_iter()
        .for_each(|(name, _)| disk.history.delete(*name));
    let archive = Archive::open(disk.history.clone()).ok()?;
    disk.log_records().for_each(|record| _ = archive_record(&archive, &record));
    world.due_at(host, world.now_us + rng.below(TICK_US), Due::History);
    let exchange = HistoryExchange::new(PATIENCE_MS, rng.bits());
    let upkeep = ArchiveUpkeep::new(retention, PATIENCE_MS);
    Some(ProcessArchive { archive, exchange, upkeep, rng })
}

/// Passes a write of the disk to the archive: a flush when it starts, and an append when it is durable.
pub(super) fn archive_write(world: &World, host: usize, write: &DiskWrite, is_durable: bool) {
    let Some(process) = &world.hosts[host].process else { return };
    match (&process.history, write, is_durable) {
        (Some(history), DiskWrite::Append(append), true) => _ = archive_record(&history.archive, &append.record),
        (Some(history), DiskWrite::Flush(flush), false) => {
            archive_record(&history.archive, &flush.record);
            history
                .archive
                .save(&process.replica.schemas().omitted_fields(), &|| ())
                .expect("files in memory do not fail");
        }
        _ => {}
    }
}

/// Draws a time of the run, or the stamp of an op. Such a stamp can be far in the future.
fn draw_time(world: &mut World, host: usize) -> HybridTime {
    let history = world.hosts[host].process.as_mut().and_then(|process| process.history.as_mut());
    let Some(ProcessArchive { rng, .. }) = history else { return HybridTime(0) };
    let writer = world.ledger.all().nth(rng.index(world.ledger.all().count()));
    match writer.and_then(|(_, ops)| rng.pick(ops)).filter(|_| rng.happens(0.5)) {
        Some(op) => HybridTime(op.stamp.0.saturating_sub(rng.below(2))),
        None => HybridTime::from_ms(EPOCH_MS + rng.below(world.now_us / 1_000 + 500)),
    }
}

fn archive_view(world: &World, host: usize) -> Option<ArchiveView> {
    let process = world.hosts[host].process.as_ref()?;
    Some(
        process.history.as_ref()?.archive.view(process.replica.live_state_info()).expect("files in memory do not fail"),
    )
}

/// A reader ends the pauses between the requests for missing ops.
fn hurry_history(world: &mut World, host: usize, at: HybridTime) {
    let history = world.hosts[host].process.as_mut().and_then(|process| process.history.as_mut());
    history.into_iter().for_each(|history| history.exchange.on_incomplete_read(at));
}

/// A time becomes final without the members that have expired or were evicted. If one returns with a clock that is
/// far behind, even its new writes come before that time.
fn returns_into_past(world: &World, host: usize, at: HybridTime) -> bool {
    let was_evicted = world.plan.scenario.faults.iter().any(|it| it.kind == FaultKind::Evict && it.node == Some(host));
    (was_evicted || world.expired_us.contains_key(&world.hosts[host].node)) && world.now(host).wall_ms < at.ms()
}

/// A node does not save the time of its clock reports. After a restart, only its wall clock keeps its stamps above them.
fn restarts_into_past(world: &World, host: usize) -> bool {
    let scenario = &world.plan.scenario;
    world.hosts[host].generation > 1 && (scenario.sets_a_clock() || scenario.cluster.skew_ms > 0)
}

pub(super) fn ask_past(world: &mut World, host: usize, at: HybridTime) {
    // After a fork, no past is the correct one.
    let process = world.hosts[host].process.as_ref().filter(|process| !process.shadow.is_blind());
    let (Some(process), Some(view)) = (process, archive_view(world, host)) else { return };
    let past = view.at(at);
    let replica = &*process.replica;
    world.probes.reached_if(Probe::HistoryExpired, view.retained_from() > HybridTime(0));
    world.probes.reached_if(Probe::PastIncomplete, !past.is_complete());
    world.statistics.past_answers += u64::from(past.is_complete());
    let mut verdict = if past.is_complete() { past::check(&past, at, replica, &world.ledger) } else { Ok(()) };
    // A clock report says nothing about the ops of a copy of the member.
    if replica.members_with_unknown_ops(at).next().is_none() {
        let has_copy = world.hosts.iter().any(|host| host.copy_of.is_some());
        for other in 0..world.plan.scenario.cluster.nodes {
            let is_member = |id: &ReplicaId| *id != replica.id() && replica.members().is_present(&id.node);
            let Some(writer) = world.hosts[other].replica().map(|it| it.id()).filter(is_member) else { continue };
            world.probes.reached(Probe::PastFinal);
            let checked = past::check_final(at, replica, &writer, &world.ledger);
            let has_returned = returns_into_past(world, other, at);
            if checked.is_err()
                && !world.probes.exempt_if(Exemption::CopiedDirectory, has_copy)
                && !world.probes.exempt_if(Exemption::FinalPastChanged, has_returned)
                && !world.probes.exempt_if(Exemption::RestartIntoPast, restarts_into_past(world, other))
            {
                verdict = verdict.and(checked);
            }
        }
    }
    world.record_verdict(host, verdict);
}

/// Passes a message of a peer to the archive. Without a message, lets the archive do the work that is due.
pub(super) fn run_archive(driver: &mut Driver, host: usize, message: Option<(NodeId, Vec<u8>)>) {
    let world = &mut driver.world;
    if message.is_none() {
        world.due_at(host, world.now_us + TICK_US, Due::History);
    }
    let now = world.now(host);
    let is_up = world.hosts[host].is_up();
    let Some(process) = world.hosts[host].process.as_mut().filter(|_| is_up) else { return };
    let Some(ProcessArchive { archive, exchange, upkeep, rng }) = &mut process.history else { return };
    let now = process.replica.archive_context(now);
    if let Some((peer, message)) = &message {
        exchange.handle_message(archive, *peer, message, &now);
    } else {
        exchange.tick(archive, &now);
        upkeep
            .tick(archive, &now, || process.replica.base_snapshot().finish(), &|| ())
            .expect("files in memory do not fail");
    }
    for output in exchange.take_outputs() {
        if let ExchangeOutput::Send { peer, message } = output {
            process.replica.send_for_archive(peer, &message);
        }
    }
    if message.is_none() && rng.happens(0.1) {
        let at = draw_time(world, host);
        ask_past(world, host, at);
    }
    driver.flush(host);
}

/// Checks that each node gives a complete answer if it and its neighbours have the data for one.
pub(super) fn ask_past_at_end(simulation: &mut Simulation) {
    for host in simulation.driver.world.stayers() {
        let at = draw_time(&mut simulation.driver.world, host);
        if !simulation.pursue(
            simulation.driver.world.now_us + FETCH_US,
            TICK_US / 2,
            |driver| !could_know_more(&driver.world, host, at),
            |driver| hurry_history(&mut driver.world, host, at),
        ) {
            simulation.driver.world.record_verdict(
                host,
                wrong("history", format!("the state at {at:?} stays incomplete, although peers have the data")),
            );
        }
        ask_past(&mut simulation.driver.world, host, at);
    }
}

fn could_know_more(world: &World, host: usize, at: HybridTime) -> bool {
    let (Some(replica), Some(view)) = (world.hosts[host].replica(), archive_view(world, host)) else { return false };
    let is_neighbour = |other: &usize| replica.peers().established_ids().any(|node| node == world.hosts[*other].node);
    let peers = || {
        Vec::from_iter(world.stayers().into_iter().filter(is_neighbour).filter_map(|other| archive_view(world, other)))
    };
    !view.at(at).is_complete() && view.could_complete(at, peers().iter())
}
