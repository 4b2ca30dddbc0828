//! Handles the events that simulated nodes emit.

use std::sync::Arc;

use folkmoot_core::conflict::Conflict;
use folkmoot_core::conflict::knowledge::is_knowledge_conflict;
use folkmoot_core::crdt::Resolver;
use folkmoot_core::engine::Event;
use folkmoot_core::engine::incident::Incident;
use folkmoot_core::engine::message::LinkRefusal;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::driver::Driver;
use super::exemption::Exemption;
use super::expectations::Expectations;
use super::fences::RESTART_US;
use super::flows::SimHost;
use super::oracle::{conflicts, merges};
use super::plain::plain;
use super::probe::Probe;
use super::stops;
use super::trace::What;
use super::world::{Due, World};

/// An event as a step of a run.
fn describe(event: &Event) -> String {
    let of = |conflict: &Conflict, what: &str| {
        let part = conflict.field.as_deref().or(conflict.rule.as_deref()).unwrap_or("the whole document");
        format!("the conflict of {} ({part}) {what}", conflict.document)
    };
    match event {
        Event::Changed(names) => format!("changed {}", names.join(", ")),
        Event::Durable { seq } => format!("its ops up to {seq} are on the disk"),
        Event::StorageFailed { reason } => format!("the store failed: {reason}"),
        Event::StorageRecovered => "the store works again".to_owned(),
        Event::Reported { peer } => format!("report of {peer}"),
        Event::Liveness { peer, liveness } => plain(&format!("{peer} is {liveness:?}")),
        Event::Partitioned(members) if members.is_empty() => "reaches all members".to_owned(),
        Event::Partitioned(members) => {
            format!("cannot reach {}", members.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
        }
        Event::LiveIncarnationChanged => "sees that a member has begun or ceased to work".to_owned(),
        Event::NeighboursChanged => "needs other links".to_owned(),
        Event::ClusterKnown(_) => "knows its cluster".to_owned(),
        Event::Refused { peer, refusal } => plain(&format!("{peer} refuses this node: {refusal:?}")),
        Event::CaughtUp { peer, cells, took_ms, .. } => format!("caught up with {peer}: {cells} cells in {took_ms} ms"),
        Event::Incident(incident) => format!("raises the alert {}", incident.kind()),
        Event::ConflictDetected(conflict) => of(conflict, "is detected"),
        Event::ConflictChanged(conflict) => of(conflict, "has changed"),
        Event::ConflictEscalated(conflict) => of(conflict, "is escalated"),
        Event::ConflictOverdue(conflict) => of(conflict, "is overdue"),
        Event::ConflictEnded(conflict) => of(conflict, "has ended"),
        Event::Answered { id, outcome } => match outcome.as_ref() {
            Ok(_) => format!("the voters answered request {}", id.0),
            Err(error) => format!("request {} to the voters failed: {error}", id.0),
        },
        Event::LockPassed(_) => "a lock passes to a waiting request".to_owned(),
        Event::VotersChanged(voters) => format!("the voters changed to version {}", voters.version),
    }
}

fn check_conflicts(world: &mut World, host: usize, names: &[Arc<str>]) {
    let Some(process) = &world.hosts[host].process else { return };
    let ledger = process.replica.conflicts().ledger();
    world.probes.reached_if(Probe::Overruled, !ledger.is_empty());
    // The siblings of a knowledge conflict are two statements, and no concurrent writes.
    let names = Vec::from_iter(names.iter().filter(|name| !is_knowledge_conflict(name)).cloned());
    let mut verdict = conflicts::check_ledger(&process.replica, &names);
    for name in &names {
        verdict = verdict
            .and_then(|()| merges::check(name, &process.replica, &process.shadow, &world.ledger, &mut world.probes));
    }
    // Checking all open conflicts is slower than the step itself, so check only now and then.
    world.statistics.conflict_checks += 1;
    if world.statistics.conflict_checks.is_multiple_of(if world.is_large() { 4_096 } else { 32 }) {
        world.probes.exempt_if(Exemption::ConflictListBehind, process.replica.conflicts().is_behind());
        verdict = verdict.and_then(|()| conflicts::check_open(&process.replica));
    }
    world.record_verdict(host, verdict);
}

fn on_incident(world: &mut World, host: usize, incident: Incident) {
    world.note(host, None, What::Alert, || incident.to_string());
    let probe = match &incident {
        Incident::RolledBack { .. } => Some(Probe::RolledBack),
        Incident::SetBack { .. } => Some(Probe::SetBack),
        Incident::Cloned { .. } => Some(Probe::Cloned),
        Incident::Forked { .. } => Some(Probe::Forked),
        Incident::Forged { .. } => Some(Probe::Forged),
        Incident::Skewed { .. } => Some(Probe::Skewed),
        Incident::ClockBehind { .. } => Some(Probe::ClockBehind),
        Incident::Fenced { .. } => Some(Probe::Fenced),
        Incident::Discarded { .. } => Some(Probe::Discarded),
        Incident::Diverged { .. } => Some(Probe::Diverged),
        Incident::Mended { by_majority: true, .. } => Some(Probe::MendedByMajority),
        Incident::Mended { by_majority: false, .. } => Some(Probe::MendedByUnion),
    };
    probe.into_iter().for_each(|probe| world.probes.reached(probe));
    if matches!(incident, Incident::ClockBehind { .. }) && !world.hosts[host].clock.went_back {
        world.record_verdict(
            host,
            super::oracle::wrong("clock", format!("an incident about a clock that was never set back: {incident}")),
        );
    }
    if matches!(incident, Incident::Diverged { .. }) && !world.divergence_is_planned() {
        world.record_verdict(host, super::oracle::wrong("agreement", format!("silent divergence: {incident}")));
    }
    world.incidents.push((host, incident));
}

impl Driver {
    pub(super) fn on_event(&mut self, host: usize, event: Event) {
        let world = &mut self.world;
        let hash = match &event {
            // In a large cluster, the text of this list would take longer than all other work.
            Event::Partitioned(nodes) => nodes.iter().fold(0, |hash, node| xxh3_64_with_seed(&node.0, hash)),
            event => xxh3_64(format!("{event:?}").as_bytes()),
        };
        world.happened(host, None, What::Event, hash, || describe(&event));
        if event.concerns_members() {
            world.notify_flows(host, SimHost::members_changed);
        }
        let is_large = world.is_large();
        let is_joining = world.hosts[host].joins_from().is_some();
        let probes = &mut world.probes;
        match event {
            Event::Durable { .. } => probes.reached_if(Probe::WroteInJoin, is_joining),
            Event::Answered { ref outcome, .. } if outcome.is_ok() => {
                probes.reached_if(Probe::DecidedInJoin, is_joining)
            }
            Event::Incident(Incident::Fenced { .. }) => probes.reached_if(Probe::FencedInJoin, is_joining),
            _ => {}
        }
        match event {
            Event::Changed(names) => {
                let Some(process) = &mut self.world.hosts[host].process else { return };
                process.watched.on_changed(&names);
                process.shadow.follow_slots(&process.replica, &mut self.world.ledger);
                let verdict = process.removed_entries.check(&process.replica, process.shadow.slots(), &names);
                // After a fork without a majority, removed values may come back. An incident reports such a fork.
                if !process.shadow.is_blind() {
                    self.world.record_verdict(host, verdict);
                }
                self.world.notify_flows(host, |sim_host| sim_host.changed(&names));
                check_conflicts(&mut self.world, host, &names);
                self.programs.on_changed(&mut self.world, host, &names);
            }
            Event::Durable { .. } | Event::Reported { .. } => self.world.acknowledge(host),
            Event::StorageFailed { .. } | Event::StorageRecovered => {
                let has_failed = matches!(event, Event::StorageFailed { .. });
                probes.reached(if has_failed { Probe::StorageFailed } else { Probe::StorageRecovered });
                // As on a real node, a failed flush does not stop the upkeep.
                let is_failing = world.hosts[host].replica().is_some_and(|it| it.disk().has_commit_failed());
                world.notify_flows(host, |sim_host| sim_host.set_disk_failing(is_failing));
            }
            Event::Partitioned(members) => probes.reached_if(Probe::Partitioned, !members.is_empty()),
            Event::CaughtUp { complete, .. } => {
                probes.reached_if(Probe::FullPath, complete);
                self.world.statistics.full_paths += u64::from(complete);
                self.programs.services.history.caught_up(host, self.world.now_us);
                let Some(process) = &mut self.world.hosts[host].process else { return };
                let mut verdict = process.shadow.check(&process.replica, &mut self.world.ledger);
                if verdict.is_ok() && !is_large {
                    verdict = process.shadow.check_entries(&process.replica, &self.world.ledger);
                }
                self.world.record_verdict(host, verdict);
            }
            Event::Incident(incident) => {
                let discarded = matches!(incident, Incident::Discarded { .. });
                on_incident(&mut self.world, host, incident);
                if discarded {
                    self.world.due_at(host, self.world.now_us + RESTART_US, Due::Discarded);
                }
            }
            Event::ConflictDetected(conflict) => {
                probes.reached(Probe::Conflict);
                probes.reached_if(Probe::ConflictAcross, !conflict.others.is_empty());
                probes.reached_if(Probe::ConflictWaits, conflict.status.waits());
                let by_advisor = conflict.resolver == Some(Resolver::Advisor.name()) && !conflict.status.waits();
                probes.reached_if(Probe::ByAdvisor, by_advisor);
                probes.reached_if(Probe::ByPolicy, conflict.policy.is_some());
                Expectations::on_conflict(&mut self.world, host, &conflict);
                // The conflicts of a catch-up are found after the change was reported.
                let found = [Arc::from(conflict.document.as_str())];
                let replica = self.world.hosts[host].replica().filter(|_| !is_knowledge_conflict(&conflict.document));
                let verdict = replica.map_or(Ok(()), |replica| conflicts::check_ledger(replica, &found));
                self.world.record_verdict(host, verdict);
            }
            Event::ConflictChanged(_) => probes.reached(Probe::ConflictTurned),
            Event::ConflictEscalated(_) | Event::ConflictOverdue(_) => probes.reached(Probe::Escalated),
            Event::ConflictEnded(_) => probes.reached(Probe::ConflictEnded),
            Event::Answered { id, outcome } => self.on_answer(host, id, *outcome),
            Event::VotersChanged(voters) => {
                probes.reached_if(Probe::VotersChanged, voters.next.is_none());
                if self.programs.locks.history.voters_since(voters.version).next().is_none() {
                    stops::check_change(&mut self.world, host, &voters);
                }
                let verdict = self.programs.locks.history.voters(&voters);
                self.world.record_verdict(host, verdict);
            }
            Event::LockPassed(_) => probes.reached(Probe::LockHandedOn),
            Event::Refused { refusal: LinkRefusal::NameTaken { .. }, .. } => {
                self.world.due_at(host, self.world.now_us, Due::Refused)
            }
            Event::Refused { refusal: LinkRefusal::Forgotten, .. } => {
                self.world.due_at(host, self.world.now_us, Due::Forgotten)
            }
            Event::LiveIncarnationChanged => {}
            Event::Liveness { .. } | Event::NeighboursChanged | Event::ClusterKnown(_) | Event::Refused { .. } => {}
        }
    }
}
