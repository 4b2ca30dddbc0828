//! The simulated world: hosts, a network, and one queue of events. Nothing waits in real time, and every random number
//! comes from the seed. So a seed always gives the same run, byte for byte.
//!
//! Only [`World::input`] passes inputs to a [`Replica`]. It also carries out the outputs of the replica. After each
//! input, the oracles check the node.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::consensus::QuorumRequestId;
use folkmoot_core::engine::incident::Incident;
use folkmoot_core::engine::keys::Keys;
use folkmoot_core::engine::message::Message;
use folkmoot_core::engine::own::OwnWrite;
use folkmoot_core::engine::{Input, Limits, Now, Output, Replica, Ticket};

use super::acting::Acting;
use super::cache::Caches;
use super::checkpoints::Checkpoints;
use super::client::Clients;
use super::decisions::Decisions;
use super::evictions::Evictions;
use super::evidence::Evidence;
use super::expectations::Expectations;
use super::fences::Fences;
use super::flows::Flows;
use super::host::Host;
use super::laws::Laws;
use super::locks::Locks;
use super::messages::Messages;
use super::metrics::Metrics;
use super::network::Network;
use super::oracle::durability::Promises;
use super::oracle::ledger::Ledger;
use super::oracle::{Finding, Verdict, bounds, decisions};
use super::placements::Placements;
use super::plain::plain;
use super::plan::Plan;
use super::probe::{Probe, Probes};
use super::quorum_requests::Question;
use super::repeats::Repeats;
use super::rng::Rng;
use super::run_metrics::Spread;
use super::services::Services;
use super::tasks::Tasks;
use super::trace::{Entry, Trace, What};
use super::vms::Vms;

/// A world counts as large if it has more hosts than this.
const LARGE: usize = 64;

/// An event in the queue.
#[derive(Debug)]
pub(super) enum Next {
    Restart { host: usize },
    Start { host: usize },
    Dial { host: usize },
    Opened { a: usize, b: usize },
    Arrive { link: u64, to: usize, bytes: Arc<[u8]> },
    // A link with limited bandwidth is free for the next bytes.
    Transmit { link: u64, from: usize },
    Backlog { link: u64, to: usize },
    // An end of a link checks whether the other end still exists.
    Notice { link: u64, host: usize },
    // An end of a link learns that the other end closed it.
    Closed { link: u64, host: usize },
    Client,
    Turn { copy: usize },
    // The time limit of an expectation begins or ends.
    Deadline { expect: usize },
    Fault { fault: usize },
    Heal { fault: usize },
    // The next step of a multi-step fault.
    Step { fault: usize, step: u64 },
    Image { fault: usize },
    // The new host evicts the lost member that it replaces.
    EvictLost { fault: usize, host: usize, lost: NodeId },
    Attack { host: usize },
    // An event for a process. The event is ignored if the process has ended.
    Due { host: usize, generation: u64, due: Due },
}

#[derive(Debug)]
pub(super) enum Due {
    /// A clean stop ends, and the node starts again.
    Stopped,
    Tick {
        at_us: u64,
    },
    // The disk has finished a write, or failed.
    Disk {
        ticket: Ticket,
        works: bool,
    },
    // The operator learns that writes of the node were discarded.
    Discarded,
    // The cluster refused the node, because another node has its name.
    Refused,
    // Workflows and evictions continue.
    Workflows,
    // The archive does the work that is due.
    History,
    // The archive gets a message of a peer.
    Archive {
        peer: NodeId,
        message: Vec<u8>,
    },
}

#[derive(Default)]
pub struct World {
    pub(super) plan: Plan,
    pub(super) limits: Limits,
    pub(super) now_us: u64,
    /// The events by time. Events with the same time keep the order in which they were planned.
    queue: BTreeMap<(u64, u64), Next>,
    order: u64,
    pub(super) hosts: Vec<Host>,
    pub(super) network: Network,
    pub(super) clients: Clients,
    pub(super) ledger: Ledger,
    pub(super) promises: Promises,
    pub(super) rng: Rng,
    pub(super) trace: Trace,
    pub(super) probes: Probes,
    pub(super) faults: super::inject::Faults,
    pub(super) tally: Tally,
    pub(super) spread: Spread,
    pub(super) incidents: Vec<(usize, Incident)>,
    pub(super) locks: Locks,
    pub(super) decisions: Decisions,
    pub(super) tasks: Tasks,
    pub(super) placements: Placements,
    pub(super) caches: Caches,
    pub(super) metrics: Metrics,
    pub(super) messages: Messages,
    pub(super) repeats: Repeats,
    pub(super) laws: Laws,
    pub(super) fences: Fences,
    pub(super) flows: Flows,
    pub(super) vms: Vms,
    pub(super) services: Services,
    pub(super) checkpoints: Checkpoints,
    pub(super) evictions: Evictions,
    /// The questions that the voters have not answered yet. The key is (host, generation of the host, question id).
    pub(super) asked: BTreeMap<(usize, u64, QuorumRequestId), Question>,
    /// The quorum decisions about fields. A decision is recorded when any client learns of it.
    pub(super) decided: decisions::History,
    pub(super) acting: Acting,
    pub(super) evidence: Evidence,
    pub(super) expectations: Expectations,
    /// The first violation that an oracle found.
    pub finding: Option<Finding>,
    pub(super) hooks: HookChoice,
}

/// The hooks of all nodes in a run.
#[derive(Clone, Copy, Debug, Default)]
pub struct HookChoice {
    /// The bug to plant. It has an effect only with debug assertions.
    pub mutant: Option<folkmoot_core::engine::hooks::Mutant>,
    /// A rare code path is taken with the probability `rare / 256`.
    pub rare: u8,
}

/// The statistics of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Tally {
    /// The number of steps that the simulator processed.
    pub events: u64,
    /// The number of messages between nodes.
    pub messages: u64,
    /// The total size of the messages between nodes.
    pub bytes: u64,
    /// The total size of the batches and of the cells in catch-ups. The rest of `bytes` is control data.
    pub payload_bytes: u64,
    /// The number of writes by clients.
    pub writes: u64,
    /// The number of injected faults.
    pub faults: u64,
    /// How often a process started.
    pub starts: u64,
    /// How often a host lost power.
    pub power_cuts: u64,
    /// How often a process was killed.
    pub kills: u64,
    /// The number of complete answers about the past that were checked.
    pub past_answers: u64,
    /// The number of catch-ups that covered the whole state.
    pub full_paths: u64,
    /// How often a node had to rebuild its data.
    pub rebuilt: u64,
    /// How often a list of conflicts was checked.
    pub conflict_checks: u64,
}

impl std::fmt::Debug for World {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("World").field("now_us", &self.now_us).field("hosts", &self.hosts.len()).finish_non_exhaustive()
    }
}

impl World {
    pub fn new(plan: Plan, hooks: HookChoice, trace: Trace) -> Self {
        let (seed, scenario) = (plan.seed, &plan.scenario);
        let mut world = Self {
            limits: plan.limits(),
            network: Network::new(scenario.network.clone(), seed),
            clients: Clients::new(&scenario.workload, scenario.cluster.nodes, seed),
            rng: Rng::of(seed, "world"),
            trace,
            locks: Locks::new(seed),
            decisions: Decisions::new(seed),
            tasks: Tasks::new(seed),
            placements: Placements::new(seed),
            caches: Caches::new(seed),
            metrics: Metrics::new(seed),
            messages: Messages::new(seed),
            repeats: Repeats::new(seed),
            laws: Laws::new(seed),
            fences: Fences::new(seed),
            vms: Vms::new(seed),
            services: Services::new(seed, scenario.cluster.nodes),
            checkpoints: Checkpoints::new(seed),
            evictions: Evictions::new(seed),
            hooks,
            plan,
            ..Self::default()
        };
        world.begin();
        world
    }

    /// Adds the first hosts. Plans the first action of a client, and all faults.
    fn begin(&mut self) {
        let cluster = self.plan.scenario.cluster.clone();
        for host in 0..cluster.nodes {
            let index = self.add_host();
            let skew = self.rng.between(0, 2 * cluster.skew_ms) as i64 - cluster.skew_ms as i64;
            self.hosts[index].clock.offset_ms = skew;
            let start_us = if host == 0 { 0 } else { self.rng.below(cluster.start_within.us() + 1) };
            if self.sleeper() != Some(host) {
                self.at(start_us, Next::Start { host });
            }
            self.at(start_us + 1_000, Next::Dial { host });
        }
        self.preset_starts(cluster.earlier_starts);
        if cluster.bystander {
            self.preset_bystander();
        }
        if cluster.acquainted {
            self.preset_members();
        }
        self.preset_age();
        if self.plan.scenario.has_workload() {
            self.at(self.plan.scenario.workload.from.us(), Next::Client);
        }
        self.plan_faults();
        self.plan_actors();
        self.plan_deadlines();
    }

    pub(super) fn at(&mut self, at_us: u64, next: Next) {
        self.order += 1;
        self.queue.insert((at_us.max(self.now_us), self.order), next);
    }

    /// Plans an event for the current process of a host.
    pub(super) fn due_at(&mut self, host: usize, at_us: u64, due: Due) {
        self.at(at_us, Next::Due { host, generation: self.hosts[host].generation, due });
    }

    pub(super) fn after(&mut self, us: u64, next: Next) {
        self.at(self.now_us.saturating_add(us), next);
    }

    /// Runs until `until_us`, or until an oracle finds a violation.
    pub fn run_until(&mut self, until_us: u64) {
        while self.finding.is_none()
            && self.queue.first_key_value().is_some_and(|((at_us, _), _)| *at_us <= until_us)
            && let Some(((at_us, _), next)) = self.queue.pop_first()
        {
            self.now_us = at_us;
            self.tally.events += 1;
            self.happen(next);
            self.checkpoint_if_due();
        }
        if self.finding.is_none() {
            self.now_us = self.now_us.max(until_us);
        }
    }

    /// Calls `act` every `every_us` until `done` returns true. Returns false if the deadline comes first.
    pub(super) fn pursue(
        &mut self,
        deadline_us: u64,
        every_us: u64,
        done: impl Fn(&Self) -> bool,
        mut act: impl FnMut(&mut Self),
    ) -> bool {
        while self.finding.is_none() && !done(self) {
            if self.now_us >= deadline_us {
                return false;
            }
            act(self);
            self.run_until((self.now_us + every_us).min(deadline_us));
        }
        true
    }

    fn happen(&mut self, next: Next) {
        match next {
            Next::Start { host } => self.start(host),
            Next::Arrive { link, to, bytes } => self.arrive(link, to, &bytes),
            Next::Transmit { link, from } => self.transmit(link, from),
            Next::Backlog { link, to } => self.backlog_arrives(link, to),
            Next::Restart { host } => self.begin_restart(host),
            Next::Dial { host } => self.dial(host),
            Next::Opened { a, b } => self.opened(a, b),
            Next::Notice { link, host } => self.notice(link, host),
            Next::Closed { link, host } => self.close_end(link, host, "the other end closed"),
            Next::Client => self.client_acts(),
            Next::Turn { copy } => self.take_turn(copy),
            Next::Deadline { expect } => self.on_deadline(expect),
            Next::Fault { fault } => self.fault_begins(fault),
            Next::Heal { fault } => self.fault_ends(fault),
            Next::Step { fault, step } => self.fault_steps(fault, step),
            Next::EvictLost { fault, host, lost } => self.evict_lost(fault, host, lost),
            Next::Image { fault } => self.take_image(fault),
            Next::Attack { host } => self.attack(host),
            Next::Due { host, generation, due } if self.hosts[host].generation == generation => match due {
                Due::Tick { at_us } => {
                    if self.hosts[host].process.as_ref().is_some_and(|process| process.tick_us == at_us) {
                        self.input(host, Input::Tick);
                    }
                }
                Due::Disk { ticket, works } => self.disk_done(host, ticket, works),
                Due::Stopped => {
                    self.stop(host, false);
                    self.start(host);
                }
                Due::Discarded => self.restart_discarded(host),
                Due::Refused => {
                    // The cluster may not have noticed yet that the old host with this name is down. So start the
                    // process again after a second.
                    self.stop(host, false);
                    self.after(1_000_000, Next::Start { host });
                    self.after(1_001_000, Next::Dial { host });
                }
                Due::History => self.run_history(host, None),
                Due::Archive { peer, message } => self.run_history(host, Some((peer, message))),
                Due::Workflows => self.continue_host(host),
            },
            Next::Due { .. } => {}
        }
    }

    /// Continues the evictions and workflows of a host. A paused host does this when it resumes.
    pub(super) fn continue_host(&mut self, host: usize) {
        if self.hosts[host].is_up() {
            self.follow_evictions(host);
            self.run_flows(host);
        }
    }

    /// The hosts that must be running at the end.
    pub(super) fn stayers(&self) -> Vec<usize> {
        (0..self.hosts.len()).filter(|host| self.hosts[*host].stays).collect()
    }

    /// The running replicas of the hosts in `stayers`.
    pub(super) fn staying_replicas(&self) -> impl Iterator<Item = &Replica> + Clone {
        self.hosts.iter().filter(|host| host.stays).filter_map(|host| host.replica())
    }

    /// True if a majority of the voters is running. A voter counts only if it still has the store with its promises.
    pub(super) fn has_quorum(&self) -> bool {
        let voters = self.staying_replicas().filter_map(|replica| replica.ballots().voters());
        let Some(voters) = voters.max_by_key(|voters| voters.version) else { return false };
        voters.is_quorum(|voter| {
            let mut here = self.staying_replicas().filter(|replica| replica.id().node == voter.node);
            here.any(|replica| replica.ballots().store() == voter.store)
        })
    }

    /// Returns a running host through which the final checks can ask the voters. Returns `None` if no quorum is left.
    pub(super) fn home_with_quorum(&self) -> Option<usize> {
        self.stayers().into_iter().find(|host| self.hosts[*host].process.is_some()).filter(|_| self.has_quorum())
    }

    /// True if readers at a host see the document.
    pub(super) fn is_visible(&self, host: usize, document: &str) -> bool {
        self.hosts[host].replica().is_some_and(|replica| replica.state().is_visible(document))
    }

    pub(super) fn now(&self, host: usize) -> Now {
        self.hosts[host].clock.now(self.now_us)
    }

    /// Passes an input to a node, carries out its outputs, and lets the oracles check the node.
    pub(super) fn input(&mut self, host: usize, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            if self.hosts[host].process.is_none() {
                return;
            }
            if self.hosts[host].paused {
                self.hosts[host].waiting.push(input);
                continue;
            }
            if matches!(input, Input::Tick) {
                let now = self.now(host);
                // First apply the quarantined writes of replicas that are no longer fenced. These writes must not count
                // as writes of this node.
                self.hosts[host].process.iter_mut().for_each(|process| process.replica.take_in_released(now));
                self.come_back(host);
                self.write_own(host);
            }
            self.handle(host, input);
            inputs.extend(self.carry_out(host));
            self.check(host);
            self.check_indexes(host);
        }
    }

    /// Passes an input to the replica. A node that has asked a quorum may now write the decision into a document. The
    /// simulator must record this write like any other.
    fn handle(&mut self, host: usize, input: Input) {
        let now = self.now(host);
        let may_decide = match &input {
            Input::Message { bytes, .. } => Message::is_ballot(bytes),
            input => matches!(input, Input::Persisted { .. } | Input::RedoSynced { .. } | Input::Tick),
        };
        let asked = self.hosts[host].replica().filter(|_| may_decide).map(|replica| replica.documents_asked());
        if let Some(asked) = asked.filter(|asked| !asked.is_empty()) {
            self.locally(host, &asked, |replica, now| replica.handle(input, now));
        } else if let Some(process) = &mut self.hosts[host].process {
            process.replica.handle(input, now);
        }
    }

    /// Lets a node make the internal writes that are due in this tick, and records them. A write can trigger another
    /// write.
    fn write_own(&mut self, host: usize) {
        let seq = |world: &Self| world.hosts[host].replica().map(|replica| replica.own_seq());
        let mut before = None;
        while before != seq(self) {
            before = seq(self);
            self.write_own_once(host);
        }
    }

    fn write_own_once(&mut self, host: usize) {
        let now = self.now(host);
        let Some(replica) = self.hosts[host].replica() else { return };
        for own in replica.own_writes(now) {
            self.probes.reached_if(Probe::Anchored, own == OwnWrite::Anchor);
            self.probes.reached_if(Probe::SettledByVote, matches!(own, OwnWrite::Vote(_)));
            let documents = self.hosts[host].replica().map(|replica| replica.documents_of(&own)).unwrap_or_default();
            self.locally(host, &documents, |replica, now| replica.write_own(&own, now));
        }
    }

    /// Carries out the outputs of a replica that did something without an input.
    pub(super) fn flush(&mut self, host: usize) {
        self.carry_out(host).into_iter().for_each(|input| self.input(host, input));
        self.check_indexes(host);
    }

    fn check_indexes(&mut self, host: usize) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let verdict = process.index_scan.check(&process.replica, &mut self.probes);
        self.record_verdict(host, verdict);
    }

    /// Carries out the outputs of a replica, in order. Returns the inputs that follow from them.
    fn carry_out(&mut self, host: usize) -> Vec<Input> {
        let mut inputs = Vec::new();
        let Some(process) = &mut self.hosts[host].process else { return inputs };
        let outputs: Vec<Output> = process.replica.drain().collect();
        for output in outputs {
            match output {
                Output::Send { link, message, .. } => self.send(host, link.0, message),
                Output::Disconnect { link, reason, .. } => {
                    self.probes.reached(Probe::MalformedPeer);
                    self.close_end(link.0, host, &reason);
                }
                Output::Archive { peer, message } => self.due_at(host, self.now_us, Due::Archive { peer, message }),
                Output::Persist { ticket, write } => {
                    self.archive_write(host, &write, false);
                    self.hosts[host].disk.in_flight.insert(ticket, write);
                    self.disk_starts(host, ticket);
                }
                Output::Schedule { at_us } => self.schedule(host, at_us),
                Output::Verify(claim) => {
                    if !self.hosts[host].keys.verify(&claim.replica.node, &claim.hash, &claim.signature) {
                        inputs.push(Input::Forged { replica: claim.replica, seq: claim.seq });
                    }
                }
                Output::Emit(event) => self.on_event(host, event),
            }
        }
        inputs
    }

    fn schedule(&mut self, host: usize, at_us: u64) {
        // The replica's clock started a second before the clock of the simulation.
        let at_us = at_us.saturating_sub(1_000_000).max(self.now_us);
        if let Some(process) = &mut self.hosts[host].process {
            process.tick_us = at_us;
            self.due_at(host, at_us, Due::Tick { at_us });
        }
    }

    /// True if there are so many nodes that full checks at every step would take most of the time. In a large world,
    /// only digests are compared at every step. Entries are compared when a node starts and when the run ends.
    pub(super) fn is_large(&self) -> bool {
        self.hosts.len() > LARGE
    }

    /// Lets the oracles check a node.
    pub(super) fn check(&mut self, host: usize) {
        let large = self.is_large();
        let Some(process) = &mut self.hosts[host].process else { return };
        let mut verdict = process.shadow.check(&process.replica, &mut self.ledger);
        if verdict.is_ok() && (!large || self.tally.events.is_multiple_of(16)) {
            verdict = bounds::check(&process.replica, &self.limits);
        }
        verdict = verdict.and_then(|()| self.fences.fenced_writes.check(&process.replica));
        let arrived = process.shadow.take_arrived();
        let undisturbed = !self.hosts[host].disturbed;
        let written = arrived.iter().filter_map(|dot| self.ledger.op(*dot)).filter(|op| op.ends && op.at_us > 0);
        written.filter(|_| undisturbed).for_each(|op| self.spread.delivered(self.now_us - op.at_us));
        self.record_verdict(host, verdict);
        self.check_timers(host);
    }

    fn check_timers(&mut self, host: usize) {
        let Some(process) = &self.hosts[host].process else { return };
        let Some(thaw) = &process.thaw else { return };
        let verdict = thaw.check(&process.replica, self.other_replicas(host), self.now(host));
        self.record_verdict(host, verdict);
    }

    /// The replicas of all processes except that of `host`.
    pub(super) fn other_replicas(&self, host: usize) -> impl Iterator<Item = &Replica> + Clone {
        self.hosts.iter().enumerate().filter(move |(other, _)| *other != host).filter_map(|(_, other)| other.replica())
    }

    pub(super) fn record_verdict(&mut self, host: usize, verdict: Verdict) {
        let Err(wrong) = verdict else { return };
        self.fail(wrong.oracle, Some(host), plain(&wrong.text));
    }

    /// Adds an event to the hash of the run. A recorded run also keeps it as an entry.
    pub(super) fn happened(
        &mut self,
        node: usize,
        peer: Option<usize>,
        what: What,
        detail: u64,
        text: impl FnOnce() -> String,
    ) {
        self.trace.step(self.now_us, node, what, detail);
        self.note(node, peer, what, text);
    }

    /// Keeps an entry, if the run is recorded.
    pub(super) fn note(&mut self, node: usize, peer: Option<usize>, what: What, text: impl FnOnce() -> String) {
        if self.trace.is_recording() {
            let (at_us, text) = (self.now_us, self.with_names(&text()));
            self.trace.keep(|| Entry { at_us, node, peer, what, text });
        }
    }
}
