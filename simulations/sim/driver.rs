//! Drives the replicas. Only [`Driver::input`] passes inputs to a replica. It also carries out the outputs of the
//! replica, and passes its events to the programs. After each input, the oracles check the node.

use std::collections::VecDeque;

use folkmoot_core::engine::housekeeping::HousekeepingWrite;
use folkmoot_core::engine::keys::NodeKeys;
use folkmoot_core::engine::message::Message;
use folkmoot_core::engine::{Input, Output};

use super::client::Sessions;
use super::closing;
use super::expectations::Expectations;
use super::fences;
use super::flows::SimHost;
use super::history;
use super::oracle::bounds;
use super::probe::Probe;
use super::programs::Programs;
use super::stops;
use super::world::{Due, Next, World};

/// The interval at which the oracle compares the copy of a watch, in µs.
pub(super) const WATCH_US: u64 = 2_000_000;

/// A slice of a join takes about this long on a real node, in µs.
const SLICE_US_MAX: u64 = 3_000;
/// With the smallest slices, the cells of a join take at most this long together, in µs.
const JOIN_US: u64 = 400_000;

/// The world, and all that reacts to the events of its nodes.
#[derive(Debug)]
pub(super) struct Driver {
    pub world: World,
    pub programs: Programs,
    pub sessions: Sessions,
    pub expectations: Expectations,
}

impl Driver {
    pub fn new(world: World) -> Self {
        let scenario = &world.plan.scenario;
        let nodes = world.plan.scenario.cluster.nodes;
        Self {
            programs: Programs::new(world.plan.seed, nodes),
            sessions: Sessions::new(scenario.workload.clients, nodes),
            expectations: Expectations::default(),
            world,
        }
    }

    /// Handles an event for the running process of a host.
    pub(super) fn on_due(&mut self, host: usize, due: Due) {
        match due {
            Due::Tick { at_us } => {
                if self.world.hosts[host].process.as_ref().is_some_and(|process| process.tick_us == at_us) {
                    self.input(host, Input::Tick);
                }
            }
            Due::Disk { ticket, works } => self.disk_done(host, ticket, works),
            Due::Stopped => {
                self.stop(host, false);
                self.start(host);
            }
            Due::Exit => stops::exit(self, host),
            Due::StopOverdue => stops::check_overdue(&mut self.world, host),
            Due::Discarded => fences::restart_discarded(self, host),
            Due::Forgotten => {
                self.world.probes.reached(Probe::ForgottenReturned);
                self.replace_host(host);
            }
            Due::Refused => {
                // The cluster may not have noticed yet that the old host with this name is down. So start the
                // process again after a second.
                self.stop(host, false);
                self.world.after(1_000_000, Next::Start { host });
                self.world.after(1_001_000, Next::Dial { host });
            }

            Due::Watch => {
                closing::check_watched(&mut self.world, host, false);
                self.world.due_at(host, self.world.now_us + WATCH_US, Due::Watch);
            }
            Due::History => history::run_archive(self, host, None),
            Due::Archive { peer, message } => history::run_archive(self, host, Some((peer, message))),
            Due::Workflows => self.continue_host(host),
        }
    }

    /// Continues the workflows of a host. A paused host does this when it resumes.
    pub(super) fn continue_host(&mut self, host: usize) {
        if self.world.hosts[host].is_up() {
            self.run_flows(host);
        }
    }

    /// Passes an input to a node, carries out its outputs, and lets the oracles check the node.
    pub(super) fn input(&mut self, host: usize, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            if self.world.hosts[host].process.is_none() {
                return;
            }
            if self.world.hosts[host].paused {
                self.world.hosts[host].waiting.push(input);
                continue;
            }
            if matches!(input, Input::Tick) {
                let now = self.world.now(host);
                // First apply the writes of other replicas that wait for this tick: the next slice of a catch-up, and
                // quarantined ones. They must not count as writes of this node.
                if let Some(process) = &mut self.world.hosts[host].process {
                    process.replica.continue_join(now);
                    process.replica.apply_released_batches(now);
                }
                self.programs.evictions.note_absences(&self.world);

                self.write_own(host);
            }
            if matches!(input, Input::LinkUp { .. }) {
                self.world.notify_flows(host, SimHost::members_changed);
            }
            self.handle(host, input);
            inputs.extend(self.carry_out(host));
            self.check(host);
            check_indexes(&mut self.world, host);
        }
    }

    /// Passes an input to the replica. A node that has asked a quorum may now write the decision into a document. The
    /// simulator must record this write like any other.
    fn handle(&mut self, host: usize, input: Input) {
        let now = self.world.now(host);
        let may_decide = match &input {
            Input::Message { bytes, .. } => Message::is_ballot(bytes),
            input => matches!(input, Input::Persisted { .. } | Input::RedoSynced { .. } | Input::Tick),
        };
        let asked = self.world.hosts[host]
            .replica()
            .filter(|_| may_decide)
            .map(|replica| replica.consensus().documents_with_requests(replica.state()));
        if let Some(asked) = asked.filter(|asked| !asked.is_empty()) {
            self.locally(host, &asked, |replica, now| replica.handle(input, now));
        } else if let Some(process) = &mut self.world.hosts[host].process {
            process.replica.handle(input, now);
        }
    }

    /// Lets a node make the internal writes that are due in this tick, and records them. A write can trigger another
    /// write.
    fn write_own(&mut self, host: usize) {
        let seq = |driver: &Self| driver.world.hosts[host].replica().map(|replica| replica.own_seq());
        let mut before = None;
        while before != seq(self) {
            before = seq(self);
            self.write_own_once(host);
        }
    }

    fn write_own_once(&mut self, host: usize) {
        let now = self.world.now(host);
        let Some(replica) = self.world.hosts[host].replica() else { return };
        for own in replica.housekeeping_due(now) {
            self.programs.evictions.on_own_write(&mut self.world, host, &own);
            self.world.probes.reached_if(Probe::HeadSigned, own == HousekeepingWrite::SignedHead);
            self.world.probes.reached_if(Probe::SettledByVote, matches!(own, HousekeepingWrite::Vote(_)));
            let documents = self.world.hosts[host]
                .replica()
                .map(|replica| replica.documents_changed_by(&own, now))
                .unwrap_or_default();
            self.locally(host, &documents, |replica, now| replica.write_housekeeping(&own, now));
        }
    }

    /// Carries out the outputs of a replica that did something without an input.
    pub(super) fn flush(&mut self, host: usize) {
        self.carry_out(host).into_iter().for_each(|input| self.input(host, input));
        check_indexes(&mut self.world, host);
    }

    /// Carries out the outputs of a replica, in order. Returns the inputs that follow from them.
    fn carry_out(&mut self, host: usize) -> Vec<Input> {
        let mut inputs = Vec::new();
        let mut closed = Vec::new();
        let Some(process) = &mut self.world.hosts[host].process else { return inputs };
        let outputs: Vec<Output> = process.replica.drain().collect();
        for output in outputs {
            match output {
                Output::Send { link, message, .. } => self.world.send(host, link.0, message),
                Output::Disconnect { link, reason, .. } => {
                    self.world.probes.reached(Probe::MalformedPeer);
                    closed.push((link, reason));
                }
                Output::Archive { peer, message } => {
                    self.world.due_at(host, self.world.now_us, Due::Archive { peer, message })
                }
                Output::Persist { ticket, write } => {
                    history::archive_write(&self.world, host, &write, false);
                    self.world.hosts[host].disk.in_flight.insert(ticket, write);
                    self.world.disk_starts(host, ticket);
                }
                Output::Schedule { at_us } => schedule_tick(&mut self.world, host, at_us),
                Output::Verify(claim) => {
                    if !self.world.hosts[host].keys.verify(&claim.replica.node, &claim.hash, &claim.signature) {
                        inputs.push(Input::Forged { replica: claim.replica, seq: claim.seq });
                    }
                }
                Output::Check(check) => inputs.push(Input::Checked(check.run())),
                Output::Emit(event) => self.on_event(host, event),
            }
        }
        // The replica answers the end of a link with new messages, which must not overtake those above.
        closed.into_iter().for_each(|(link, reason)| self.close_end(link.0, host, &reason));
        inputs
    }

    /// Lets the oracles check a node.
    pub(super) fn check(&mut self, host: usize) {
        let world = &mut self.world;
        let large = world.is_large();
        let Some(process) = &mut world.hosts[host].process else { return };
        let mut verdict = process.shadow.check(&process.replica, &mut world.ledger);
        if verdict.is_ok() && (!large || world.statistics.events.is_multiple_of(16)) {
            verdict = bounds::check(&process.replica, &world.limits);
        }
        verdict = verdict.and_then(|()| self.programs.fences.fenced_writes.check(&process.replica, &mut world.probes));
        for exemption in process.shadow.applied.used.drain(..) {
            world.probes.exempt_if(exemption, true);
        }
        let arrived = process.shadow.take_arrived();
        let undisturbed = !world.hosts[host].disturbed;
        let written = arrived.iter().filter_map(|dot| world.ledger.op(*dot)).filter(|op| op.ends && op.at_us > 0);
        written.filter(|_| undisturbed).for_each(|op| world.spread.delivered(world.now_us - op.at_us));
        world.record_verdict(host, verdict);
        check_timers(world, host);
        self.programs.retention.check_tallies(world, host);
    }
}

fn check_indexes(world: &mut World, host: usize) {
    let Some(process) = &mut world.hosts[host].process else { return };
    let verdict = process.index_scan.check(&process.replica, &mut world.probes);
    world.record_verdict(host, verdict);
}

fn schedule_tick(world: &mut World, host: usize, at_us: u64) {
    // The replica's clock started a second before the clock of the simulation.
    let at_us = at_us.saturating_sub(1_000_000 + world.hosts[host].clock.skipped_us);
    let at_us = at_us.max(world.now_us + slice_us(world, host));
    if let Some(process) = &mut world.hosts[host].process {
        process.tick_us = at_us;
        world.due_at(host, at_us, Due::Tick { at_us });
    }
}

/// The time until the next slice of a node's join, or 0. Without this time, no fault would come between two slices.
fn slice_us(world: &World, host: usize) -> u64 {
    let progress = world.hosts[host].replica().and_then(|replica| replica.sync().puller().progress(world.now(host)));
    let cells = progress.and_then(|progress| progress.joined_cells).map(|(_, cells)| cells);
    cells.map_or(0, |cells| SLICE_US_MAX.min(JOIN_US / cells.max(1)))
}

fn check_timers(world: &mut World, host: usize) {
    let Some(process) = &world.hosts[host].process else { return };
    let Some(thaw) = &process.thaw else { return };
    let verdict = thaw.check(&process.replica, world.other_replicas(host), world.now(host));
    world.record_verdict(host, verdict);
}
