//! Checks the tables `[[expect]]` of a scenario, and says what happened instead.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use folkmoot_core::clock::{Millis, ReplicaId};
use folkmoot_core::conflict::Conflict;
use folkmoot_core::engine::Replica;
use folkmoot_core::engine::paxos::{QuorumError, QuorumResult};

use super::ageing;
use super::evidence::has_op;
use super::fault::{Fault, name_of};
use super::names::node_name;
use super::oracle::liveness::{LOOK_US, Mistakes};
use super::probe::Probe;
use super::queues::task_that_ran_twice;
use super::scenario::{After, Expect, Expectation, Scenario};
use super::story::seconds;
use super::tasks::Tasks;
use super::world::{Next, World};

/// The nodes must agree within this time, unless the scenario sets `within`.
const CONVERGED_WITHIN: Millis = Millis(30_000);
/// The maximum number of nodes or documents that the text of a finding lists.
const SHOWN_MAX: usize = 8;

#[derive(Debug, Default)]
pub struct Expectations {
    /// The nodes that lacked the data of the cluster when the faults ended.
    not_joined: Vec<usize>,
    /// The number of requests that the voters answered.
    answers: u64,
    mistakes: Mistakes,
    /// For each deadline that runs: the number of hosts, and the ops that were on their disks when it began.
    owed: BTreeMap<usize, (usize, BTreeMap<ReplicaId, u64>)>,
}

impl Scenario {
    /// The time at which the simulator ends all faults, and nobody writes any more.
    pub(super) fn calm_ms(&self) -> u64 {
        self.healed_ms().max(self.writes_end_ms())
    }

    fn time_of(&self, event: After) -> u64 {
        let is_endless = |fault: &Fault| fault.heal.is_none() && !fault.is_momentary();
        match event {
            After::Heal if self.faults.is_empty() || self.faults.iter().any(is_endless) => self.calm_ms(),
            After::Heal => self.healed_ms(),
            After::Writes => self.writes_end_ms(),
        }
    }

    /// The time that the nodes have to become equal after [`Scenario::calm_ms`].
    pub(super) fn converged_within(&self) -> Millis {
        self.expects.iter().filter_map(|expect| expect.within).min().unwrap_or(CONVERGED_WITHIN)
    }

    fn expects(&self, oracle: Expectation) -> bool {
        self.expects.iter().any(|expect| expect.oracle == oracle)
    }
}

fn list(items: impl Iterator<Item = String>) -> String {
    let mut items: Vec<String> = items.collect();
    if items.len() > SHOWN_MAX {
        let more = items.split_off(SHOWN_MAX).len();
        items.push(format!("and {more} more"));
    }
    items.join(", ")
}

impl Expectations {
    /// Plans the deadlines that begin while faults or writes go on.
    pub(super) fn plan_deadlines(world: &mut World) {
        if world.plan.scenario.expects(Expectation::Members) {
            world.at(world.plan.scenario.cluster.start_within.as_us(), Next::LookAtMembers);
        }
        for (expect, Expect { within, after, .. }) in world.plan.scenario.expects.clone().into_iter().enumerate() {
            let Some((within, after)) = within.zip(after) else { continue };
            let from = Millis(world.plan.scenario.time_of(after));
            if from.0 < world.plan.scenario.calm_ms() {
                world.at(from.as_us(), Next::Deadline { expect });
                world.at(from.as_us().saturating_add(within.as_us()), Next::Deadline { expect });
            }
        }
    }

    /// At the start of a deadline, notes the ops on all disks. At its end, each node must have them.
    pub(super) fn on_deadline(&mut self, world: &mut World, expect: usize) {
        let Some((hosts, owed)) = self.owed.remove(&expect) else {
            let mut owed: BTreeMap<ReplicaId, u64> = BTreeMap::new();
            for replica in world.staying_replicas() {
                for (slot, seq) in replica.disk().durable().iter() {
                    let most = owed.entry(*replica.state().replica_table().id(slot)).or_default();
                    *most = seq.max(*most);
                }
            }
            self.owed.insert(expect, (world.hosts.len(), owed));
            return;
        };
        let has_all = |replica: &Replica| owed.iter().all(|(writer, seq)| has_op(replica, writer, *seq));
        let due = world.stayers().into_iter().filter(|host| *host < hosts && Some(*host) != ageing::sleeper(world));
        let late: Vec<usize> = due.filter(|host| !world.hosts[*host].replica().is_some_and(has_all)).collect();
        let Expect { within, after, .. } = world.plan.scenario.expects[expect];
        if let Some(first) = late.first().copied() {
            let event = if after == Some(After::Heal) { "the last fault ended" } else { "the last write" };
            let within = within.unwrap_or_default();
            let late = list(late.into_iter().map(node_name));
            let text =
                format!("the expectation `converged` failed: {within} after {event}, {late} lacked earlier writes");
            world.fail_with(
                "liveness",
                first,
                text,
                world.shown(first, differing(world, first).iter().map(String::as_str)),
            );
        }
    }

    pub(super) fn look_at_members(&mut self, world: &mut World) {
        self.mistakes.look(world);
        world.after(LOOK_US, Next::LookAtMembers);
    }

    /// Notes the nodes that lack the data of the cluster when the faults end.
    pub(super) fn on_calm(&mut self, world: &mut World) {
        let lacks_data =
            |host: &usize| world.hosts[*host].replica().is_some_and(|replica| !replica.membership().has_data());
        self.not_joined = world.stayers().into_iter().filter(lacks_data).collect();
    }

    /// Reports that the nodes did not become equal in time.
    pub(super) fn fail_to_converge(world: &mut World) {
        let state = |host: usize| match world.hosts[host].replica() {
            None => "is down".to_owned(),
            Some(replica) if replica.cluster().is_none() => "has no cluster".to_owned(),
            Some(replica) if !replica.membership().has_data() => "has no data".to_owned(),
            Some(replica) => format!("has {} ops", replica.state().clock().iter().map(|(_, seq)| seq).sum::<u64>()),
        };
        let stayers = world.stayers();
        let within = world.plan.scenario.converged_within();
        let states = list(stayers.iter().map(|host| format!("{} {}", node_name(*host), state(*host))));
        let text = format!("the nodes are not equal {within} after the last fault and the last write: {states}");
        let first = stayers.first().copied().unwrap_or(0);
        world.fail_with(
            "liveness",
            first,
            text,
            world.shown(first, differing(world, first).iter().map(String::as_str)),
        );
    }

    pub(super) fn on_conflict(world: &mut World, host: usize, conflict: &Conflict) {
        if !world.plan.scenario.expects(Expectation::NoConflicts) {
            return;
        }
        let what = match (&conflict.rule, &conflict.field) {
            (Some(rule), _) => format!("breaks the rule `{rule}`"),
            (None, Some(field)) => format!("has a conflict in the field `{field}`"),
            (None, None) => "has a conflict".to_owned(),
        };
        let values = list(conflict.siblings.iter().map(|sibling| sibling.value.to_string()));
        let values = if values.is_empty() { values } else { format!(", between the values {values}") };
        let text = format!("the expectation `no-conflicts` failed: {} {what}{values}", conflict.document);
        world.fail_at_conflict("expectation", host, text, conflict);
    }

    pub(super) fn on_answer(&mut self, world: &mut World, host: usize, outcome: &QuorumResult) {
        let Err(error) = outcome else { return self.answers += 1 };
        world.probes.reached(match error {
            QuorumError::NoQuorum { .. } | QuorumError::LostVote | QuorumError::NoVoters => Probe::NoQuorum,
            QuorumError::Unknown => Probe::Undecided,
            _ => return,
        });
        if world.plan.scenario.expects(Expectation::Decided) {
            world.fail("expectation", Some(host), format!("the expectation `decided` failed: {error}"));
        }
    }

    pub(super) fn check_at_end(&mut self, world: &mut World, tasks: &Tasks) {
        for expect in world.plan.scenario.expects.clone() {
            let name = name_of(expect.oracle);
            if let Some(cause) = self.unmet(world, tasks, &expect) {
                world.fail("expectation", None, format!("the expectation `{name}` failed: {cause}"));
            }
            let cause = match expect.oracle {
                Expectation::Leases => {
                    Self::check_leases(world);
                    continue;
                }
                Expectation::NoConflicts if world.statistics.writes == 0 => "nobody wrote",
                Expectation::Decided if self.answers == 0 => "nobody asked the voters",
                _ => continue,
            };
            world.fail("unchecked", None, format!("the expectation `{name}` had nothing to check: {cause}"));
        }
    }

    fn check_leases(world: &mut World) {
        match world
            .evidence
            .leases
            .check(world.evidence.writes.make_contiguous(), world.plan.scenario.writes_end_ms() * 1_000)
        {
            Ok(None) => {}
            Ok(Some(late)) => {
                let documents = world.shown(late.node, late.documents.iter().map(String::as_str));
                let text = format!("the expectation `leases` failed: {}", late.text);
                world.fail_with("expectation", late.node, text, documents);
            }
            Err(text) => world.fail("unchecked", None, text),
        }
    }

    /// What happened instead of the expected result.
    fn unmet(&self, world: &World, tasks: &Tasks, expect: &Expect) -> Option<String> {
        let undecided = world.probes.count(Probe::NoQuorum) + world.probes.count(Probe::Undecided);
        let not_joined = &self.not_joined;
        match expect.oracle {
            // These have checks of their own.
            Expectation::Converged
            | Expectation::Voters
            | Expectation::NoConflicts
            | Expectation::Members
            | Expectation::Leases => None,
            Expectation::Alert => {
                let raised: BTreeSet<&str> = world.incidents.iter().map(|(_, incident)| incident.kind()).collect();
                let kind = expect.kind.as_deref().unwrap_or_default();
                let others =
                    if raised.is_empty() { "none".into() } else { list(raised.iter().map(|it| it.to_string())) };
                (!raised.contains(kind)).then(|| format!("no node raised the alert `{kind}`. Other alerts: {others}"))
            }
            Expectation::Once => task_that_ran_twice(&tasks.workers.attempts),
            Expectation::OfflineWork => tasks.queues.undone_offline_work(world, &tasks.workers.attempts),
            Expectation::FullReconcile => {
                (world.statistics.full_paths == 0).then(|| "no catch-up covered the whole state".into())
            }
            Expectation::Rebuilt => (world.statistics.rebuilt == 0).then(|| "no node rebuilt its store".into()),
            Expectation::Decided => (undecided > 0).then(|| format!("{undecided} requests got no decision")),
            Expectation::Joined => (!not_joined.is_empty()).then(|| {
                let nodes = list(not_joined.iter().copied().map(node_name));
                let calm = world.plan.scenario.calm_ms();
                format!("{nodes} lacked the data of the cluster at {}", seconds(calm * 1_000))
            }),
            Expectation::Quorum => {
                (!world.has_quorum()).then(|| "most voters are gone, or have lost the store with their votes".into())
            }
        }
    }
}

/// The documents in which other nodes differ from this one.
fn differing(world: &World, host: usize) -> BTreeSet<String> {
    let Some(here) = world.hosts[host].replica() else { return BTreeSet::new() };
    let fields = |replica: &Replica, name: &str| replica.view(name).map(|view| view.fields);
    let mut names = BTreeSet::new();
    let others = world.staying_replicas().filter(|other| other.state().digest() != here.state().digest());
    for other in others.take(SHOWN_MAX) {
        let all = [here, other].into_iter().flat_map(|replica| replica.state().documents_from(Bound::Unbounded));
        let different = all.filter(|(name, _)| fields(here, name) != fields(other, name));
        names.extend(different.map(|(name, _)| name.to_string()));
    }
    names
}
