//! Hands out *offline* tasks at a node that has no quorum, and notices when their workers die.
//!
//! Nobody can keep two nodes from handing out the same task then, but three habits make it rare among those that reach
//! each other. Each task puts the nodes in an order of its own, by a hash. A node prefers the tasks for which it is
//! first, and lets those before it have their turn with a new task. And if it takes a task out of turn, it listens for
//! a moment before it tells the worker, and steps back if another node has taken the task too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use folkmoot_core::engine::Replica;
use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::members::gate::LEVEL_OF_0_6;
use folkmoot_core::engine::session::Dropped;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::attempts::own_name;
use super::queue_index::{Pick, Turn};
use super::workflow::address;
use super::{Attempt, Claim, OFFLINE, Outcome, Task, TaskError, Tasks, retention, task};
use crate::host::{Host, locked};
use crate::leases::Grant;
use crate::write::check_fence;

/// A node hands out tasks by itself only after this long without a quorum, so that a restart or a flapping link
/// duplicates nothing.
pub const OFFLINE_AFTER: Duration = Duration::from_secs(10);
/// The time that each node in the order of a new task has to take it.
pub(super) const TURN: Duration = Duration::from_millis(100);
/// In a large fleet, the nodes at the end of the order share one turn.
const TURNS_MAX: usize = 20;
/// A node that takes a task out of turn listens this long, which is several round trips within a site.
const LISTEN: Duration = Duration::from_millis(10);
/// A node counts as busy with a queue for this long after its last attempt there.
const BUSY_MS: u64 = 2_000;

/// What a node must remember to stand in for the voters. A restart begins all of these times again.
#[derive(Debug, Default)]
pub struct OfflineState {
    /// When this node lost its quorum, in ms on the monotonic clock.
    no_quorum_since_ms: Option<u64>,
    /// For each task and attempt whose lease this node times, the last sign of its worker.
    contacts_ms: BTreeMap<(String, String), u64>,
}

impl OfflineState {
    /// Notes since when this node has no quorum, or with `None` that it has one.
    pub(crate) fn note_no_quorum(&mut self, since_ms: Option<u64>) {
        self.no_quorum_since_ms = since_ms;
    }

    pub(super) fn no_quorum_for_ms(&self, now_ms: u64) -> Option<u64> {
        self.no_quorum_since_ms.map(|since_ms| now_ms.saturating_sub(since_ms))
    }

    pub(super) fn note_contact(&mut self, id: &str, attempt_id: &str, now_ms: u64) {
        self.contacts_ms.insert((id.to_owned(), attempt_id.to_owned()), now_ms);
    }

    /// True if this node times no lease.
    pub fn is_empty(&self) -> bool {
        self.contacts_ms.is_empty()
    }
}

impl<H: Host> Tasks<H> {
    /// True if this node has had no quorum for a while, and has the writes of the peers that it reaches.
    pub fn works_offline(&self) -> bool {
        let now = self.host.now();
        let wait = if self.host.planted(Mutant::OfflineAtOnce) { Duration::ZERO } else { OFFLINE_AFTER };
        let lasted_ms = locked(self.host.offline_state()).no_quorum_for_ms(now.mono_ms());
        lasted_ms >= Some(wait.as_millis() as u64)
            && self.host.read_replica(|it| !it.membership().has_quorum() && it.membership().is_up_to_date(now))
            && !self.host.planted(Mutant::NeverOffline)
    }

    /// Gives an offline task to a worker without asking the voters. The claim has the token 0.
    pub(super) async fn claim_offline(
        &self,
        Pick { id, pool, turn, .. }: &Pick,
        worker: &str,
        lease: Duration,
    ) -> Result<Claim<H::Time>, TaskError> {
        check_fence(&self.host)?;
        let asked = self.host.monotonic_now();
        let ready_since_ms = self.ready_since_ms(id);
        let before = self.get(id)?;
        if let Some(worker) = before.worker.clone().filter(|_| before.state.is_held()) {
            let token = before.latest_attempt().map_or(0, |attempt| attempt.token);
            return Err(TaskError::Claimed { id: id.to_owned(), worker, token });
        }
        task::check_claim(&before, worker, self.host.now().wall_ms)?;
        let inputs = self.provisional_inputs(&before);
        if !inputs.blockers.is_empty() {
            return Err(TaskError::Blocked(inputs.blockers));
        }

        let mut attempt = Attempt { offline: true, ..self.next_attempt(&before, self.new_attempt_id(), worker, lease) };
        attempt.details.inputs = inputs.provisional;
        attempt.details.pool.clone_from(pool);
        self.record_provisional(id, attempt.clone())?;
        self.host.wait_durable().await?;
        if *turn != Turn::Own {
            self.host.sleep(LISTEN).await;
        }
        let task = self.get(id)?;
        let is_rival = |other: &Attempt| other.id != attempt.id && before.attempt_with(&other.id).is_none();
        if task.attempts.iter().any(is_rival) || !task.is_held_by(&attempt) {
            self.erase(id, &attempt)?;
            self.with_index(|index| index.forget_attempt(id, &attempt.id));
            return Err(TaskError::Contended(id.to_owned()));
        }

        let mut earlier = inputs.writes;
        earlier.merge(&task.pushed_clock);
        earlier.merge(&task.ended_clock);
        let mut grant = Grant::new(address(id)?.as_str(), worker, 0, asked + lease);
        // What this node lacks is on the other side, so waiting would not bring it.
        self.host.read_replica(|replica| {
            grant.clock = replica.sessions().present_part(&earlier);
            grant.writes_may_be_missing = replica.sessions().missing_replica_count(&earlier) > 0;
        });
        grant.writes_may_be_missing |= grant.clock.dropped.take() == Some(Dropped::Writes);
        grant.clock.entries.iter_mut().for_each(|entry| entry.is_own = false);
        self.count_wait(&task.queue, ready_since_ms);
        Ok(Claim { task, results: inputs.results, lease, grant })
    }

    /// Gives up the attempts of offline tasks whose workers have been silent for a lease, where no voter sees their
    /// renewals. Returns false if no offline task is running.
    pub(crate) fn give_up_silent_workers(&self) -> bool {
        let timed = self.timed_attempts();
        let now_ms = self.host.now().mono_ms();
        let mut silent = Vec::new();
        let mut state = locked(self.host.offline_state());
        let known = std::mem::take(&mut state.contacts_ms);
        for (id, attempt) in timed {
            let contact_ms = known.get(&(id.clone(), attempt.id.clone())).copied().unwrap_or(now_ms);
            state.note_contact(&id, &attempt.id, contact_ms);
            // Like the voters, allow for clocks that differ in speed.
            if now_ms > contact_ms + attempt.details.lease_ms + attempt.details.lease_ms / 10 {
                silent.push((id, attempt));
            }
        }
        drop(state);
        for (id, attempt) in silent {
            match self.record_provisional(&id, self.lost(&attempt)) {
                Ok(()) => tracing::warn!(task = id, worker = attempt.worker, "the lease of the task's worker ran out"),
                Err(error) => tracing::debug!(task = id, %error, "left as it is"),
            }
        }
        self.with_index(|index| index.running_offline().next().is_some())
    }

    /// The running attempts whose leases this node must time. It times its own workers, unless the voters do. It never
    /// takes over from a node that it cannot reach, unless it is a voter with a quorum.
    fn timed_attempts(&self) -> Vec<(String, Attempt)> {
        let now = self.host.now();
        let (here, reached, has_quorum, speaks_for_cluster) = self.host.read_replica(|replica| {
            let membership = replica.membership();
            let is_voter = replica.consensus().is_voter(&replica.id().node);
            let speaks = is_voter && membership.is_up_to_date_with_quorum(now);
            (own_name(replica), reached_hosts(replica), membership.has_quorum(), speaks)
        });
        let is_timed = |host: &String, is_provisional: bool| match Some(host) == here.as_ref() {
            true => is_provisional || !has_quorum,
            false => is_provisional && speaks_for_cluster && !reached.contains(host),
        };
        // Most running tasks are no business of this node, and are not read.
        let ids = self.with_index(|index| {
            let running = index.running_offline();
            let timed = running.filter(|(id, hosts)| hosts.iter().any(|host| is_timed(host, index.is_unsettled(id))));
            Vec::from_iter(timed.map(|(id, _)| id.to_owned()))
        });
        let mut timed = Vec::new();
        for task in ids.iter().filter_map(|id| self.decided(id).ok()) {
            let running = task.attempts.iter().filter(|attempt| runs_offline(&task, attempt));
            let attempts = running.filter(|it| it.host.as_ref().is_some_and(|host| is_timed(host, it.provisional)));
            timed.extend(attempts.map(|attempt| (task.id.clone(), attempt.clone())));
        }
        timed
    }
}

/// True if the attempt runs, and may do so without a lease from the voters. An ordinary task has such an attempt if it
/// has got the id of an offline task, which a node without a quorum still worked on.
pub(super) fn runs_offline(task: &Task, attempt: &Attempt) -> bool {
    attempt.outcome == Outcome::Running && (task.offline || attempt.provisional)
}

/// The nodes that could hand out the tasks of one queue on this side of a partition.
pub(super) struct Rivals {
    own: Rival,
    others: Vec<Rival>,
}

#[derive(Clone, Copy)]
struct Rival {
    /// Most nodes have no worker for the queue. So the busy ones come first, and then those that have ever served it.
    class: u8,
    seed: u64,
}

impl Rivals {
    /// `idle_ms` is the time since a node's last attempt in the queue.
    pub fn new(own: &str, reached: &BTreeSet<String>, idle_ms: impl Fn(&str) -> Option<u64>) -> Self {
        let rival = |name: &str| {
            let class = idle_ms(name).map_or(2, |ms| u8::from(ms > BUSY_MS));
            Rival { class, seed: xxh3_64(name.as_bytes()) }
        };
        Self { own: rival(own), others: reached.iter().filter(|name| *name != own).map(|name| rival(name)).collect() }
    }

    /// Chooses among the first ready tasks, each with the time for which it has been ready. Also returns whether this
    /// node is first in the order of that task.
    pub fn choose<'a>(&self, ready: impl Iterator<Item = (&'a str, u64)>) -> Option<(&'a str, bool)> {
        let mut best: Option<(&str, usize)> = None;
        for (id, ready_ms) in ready {
            let turn = self.turn_for(id);
            if turn == 0 {
                return Some((id, true));
            }
            // The node whose turn it is takes its oldest task next, so the newest is the safest to take from it.
            if ready_ms >= TURN.as_millis() as u64 * turn as u64 && best.is_none_or(|(_, best)| turn <= best) {
                best = Some((id, turn));
            }
        }
        best.map(|(id, _)| (id, false))
    }

    fn turn_for(&self, id: &str) -> usize {
        let place = |rival: &Rival| (rival.class, xxh3_64_with_seed(id.as_bytes(), rival.seed));
        let own = place(&self.own);
        self.others.iter().filter(|rival| place(rival) < own).take(TURNS_MAX).count()
    }
}

/// The names of the members whose writes can get to this node.
pub(super) fn reached_hosts(replica: &Replica) -> BTreeSet<String> {
    let members = replica.members().present_entries().filter(|(node, _)| replica.membership().is_reached(node));
    members.map(|(_, member)| member.name.clone()).collect()
}

/// True if the new tasks of this queue are offline tasks, unless they say otherwise.
pub fn is_default_of(replica: &Replica, queue: &str) -> bool {
    retention::is_on(replica, queue, OFFLINE)
}

/// Fails while members of version 0.5 may run, because they would know nothing of provisional attempts.
pub fn check_gate(replica: &Replica) -> Result<(), TaskError> {
    if replica.members().is_gate_open(LEVEL_OF_0_6) { Ok(()) } else { Err(TaskError::GateClosed) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rivals(own: &str, idle_ms: impl Fn(&str) -> Option<u64>) -> Rivals {
        Rivals::new(own, &["ash", "elm", "oak"].map(str::to_owned).into(), idle_ms)
    }

    #[test]
    fn exactly_one_node_takes_a_new_task_at_once_and_each_gets_its_turn() {
        let all = ["ash", "elm", "oak"].map(|own| rivals(own, |_| Some(0)));
        let mut firsts = BTreeSet::new();
        for id in (0..50).map(|n| format!("t{n}")) {
            let takers =
                |ms: u64| Vec::from_iter((0..3).filter(|n| all[*n].choose([(&*id, ms)].into_iter()).is_some()));
            assert_eq!([0, 100, 200].map(|ms| takers(ms).len()), [1, 2, 3]);
            firsts.extend(takers(0));
        }
        assert_eq!(firsts.len(), 3);
    }

    #[test]
    fn the_only_node_with_workers_never_waits() {
        let only = rivals("elm", |name| (name == "elm").then_some(60_000));
        assert!((0..50).all(|n| only.turn_for(&format!("t{n}")) == 0));
    }
}
