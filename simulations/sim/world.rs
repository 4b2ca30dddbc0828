//! The simulated world: hosts, a network, and one queue of events. Nothing waits in real time, and every random number
//! comes from the seed. So a seed always gives the same run, byte for byte.
//!
//! The world knows no client, and passes no input to a running replica. It is the context that the parts of the
//! simulator get: they can look at the hosts, plan events, and report findings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::NodeId;
use folkmoot_core::engine::incident::Incident;
use folkmoot_core::engine::paxos::QuorumRequestId;
use folkmoot_core::engine::{DiskWriteId, Limits, Now, Replica};

use super::evidence::Evidence;
use super::flows::Flows;
use super::host::Host;
use super::network::SimulatedNetwork;
use super::oracle::durability::Promises;
use super::oracle::ledger::Ledger;
use super::oracle::{Finding, Verdict, decisions};
use super::plain::plain;
use super::plan::Plan;
use super::probe::Probes;
use super::quorum_requests::Question;
use super::rng::Rng;
use super::run_metrics::Spread;
use super::task_workers::WorkerId;
use super::trace::{Entry, Trace, What};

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
    // A worker of tasks ends a pause, or gives up a request.
    Worker { worker: WorkerId, turn: u64 },
    // The time limit of an expectation begins or ends.
    Deadline { expect: usize },
    // The oracle looks at what each node knows about the members.
    LookAtMembers,
    Fault { fault: usize },
    Heal { fault: usize },
    // The next step of a multi-step fault.
    Step { fault: usize, step: u64 },
    Image { fault: usize },

    Attack { host: usize },
    // An event for a process. The event is ignored if the process has ended.
    Due { host: usize, generation: u64, due: Due },
}

#[derive(Debug)]
pub(super) enum Due {
    /// A clean stop ends, and the node starts again.
    Stopped,
    /// The process of an orderly stop ends.
    Exit,
    /// An orderly stop must have ended by now.
    StopOverdue,
    Tick {
        at_us: u64,
    },
    // The disk has finished a write, or failed.
    Disk {
        ticket: DiskWriteId,
        works: bool,
    },
    // The operator learns that writes of the node were discarded.
    Discarded,
    // The cluster refused the node, because another node has its name.
    Refused,
    // The cluster refused the node, because it has forgotten it.
    Forgotten,
    // Workflows continue.
    Workflows,
    // The oracle compares the copy of a watch.
    Watch,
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
    /// The host on which each node has started last.
    pub(super) started_on: BTreeMap<NodeId, usize>,
    /// The time at which each member has expired last, in µs.
    pub(super) expired_us: BTreeMap<NodeId, u64>,
    pub(super) network: SimulatedNetwork,
    pub(super) ledger: Ledger,
    pub(super) promises: Promises,
    pub(super) rng: Rng,
    pub(super) trace: Trace,
    pub(super) probes: Probes,
    pub(super) statistics: Statistics,
    pub(super) spread: Spread,
    pub(super) incidents: Vec<(usize, Incident)>,
    pub(super) flows: Flows,
    /// The questions that the voters have not answered yet. The key is (host, generation of the host, question id).
    pub(super) asked: BTreeMap<(usize, u64, QuorumRequestId), Question>,
    /// The quorum decisions about fields. A decision is recorded when any client learns of it.
    pub(super) decided: decisions::DecisionHistory,
    pub(super) evidence: Evidence,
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
pub struct Statistics {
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
        let network = SimulatedNetwork::new(plan.scenario.network.clone(), plan.seed);
        Self { limits: plan.limits(), network, rng: Rng::of(plan.seed, "world"), trace, hooks, plan, ..Self::default() }
    }

    /// Takes the next event up to `until_us` from the queue, and moves the time to it.
    pub(super) fn next_event(&mut self, until_us: u64) -> Option<Next> {
        let ((at_us, _), next) = self.queue.first_entry().filter(|first| first.key().0 <= until_us)?.remove_entry();
        self.now_us = at_us;
        self.statistics.events += 1;
        self.probes.set_time(at_us);
        Some(next)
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

    pub(super) fn host_of(&self, node: &NodeId) -> Option<usize> {
        self.started_on.get(node).copied().filter(|host| self.hosts[*host].node == *node)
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
        let voters = self.staying_replicas().filter_map(|replica| replica.consensus().voters());
        let Some(voters) = voters.max_by_key(|voters| voters.version) else { return false };
        voters.is_quorum(|voter| {
            let mut here = self.staying_replicas().filter(|replica| replica.id().node == voter.node);
            here.any(|replica| replica.consensus().store() == voter.store)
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

    /// The host's own clock.
    pub(super) fn clock(&self, host: usize) -> Duration {
        Duration::from_micros(self.now(host).mono_us)
    }

    /// True if a hostile member sent different data to different nodes. The nodes then differ until they repair the
    /// divergence.
    pub(super) fn divergence_is_planned(&self) -> bool {
        self.hosts.iter().any(|host| host.fork.is_some())
    }

    /// True if there are so many nodes that full checks at every step would take most of the time. In a large world,
    /// only digests are compared at every step. Entries are compared when a node starts and when the run ends.
    pub(super) fn is_large(&self) -> bool {
        self.hosts.len() > LARGE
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
            let at_us = self.now_us;
            let text = self.with_names(&text());
            self.trace.keep(|| Entry { at_us, node, peer, what, text });
        }
    }
}
