//! The rules of a scenario that its types do not express. A part that could not have an effect is a mistake, because
//! the run would pass without testing it.

use std::collections::BTreeSet;

use folkmoot_core::clock::{Incarnation, Millis, NodeId, ReplicaId, ReplicaTable};
use folkmoot_core::conflict::ConflictDetector;
use folkmoot_core::crdt::ancestry::{ChainTips, Versioning};
use folkmoot_core::document::address::check_collection;
use folkmoot_core::document::collections::{self, AllowedWrites, CollectionProperty};
use folkmoot_core::document::draft::EditDrafts;
use folkmoot_core::document::rule::Rule;
use folkmoot_core::document::{Address, PlanError, Planner, Schema, Write, builtin, plan};
use folkmoot_core::engine::Limits;
use folkmoot_core::engine::paxos::decision::check_lock;
use folkmoot_core::engine::paxos::lock::{LEASE_MS_MAX, LEASE_MS_MIN};
use folkmoot_fleet::capacity::check_amounts;
use folkmoot_fleet::tasks;
use folkmoot_fleet::workers::COLLECTION as WORKERS;

use super::actor::{Actor, Claim, TASK, Target, VARIABLES};
use super::expression::Expression;
use super::fault::{Fault, check_node};
use super::invariant::Invariant;
use super::plan::{LIMITS, set_limit};
use super::scenario::{After, Expect, Expectation, Scenario, parse_seeds};
use super::workload::{Durability, Kind};

/// The shortest lease in a contest. A shorter lease could expire just because the machine is busy.
const CONTEST_LEASE_MIN: Millis = Millis(1_000);

/// The alerts that a simulated node can raise.
pub(super) const ALERTS: [&str; 11] = [
    "clock_behind",
    "cloned",
    "discarded",
    "diverged",
    "fenced",
    "forged",
    "forked",
    "mended",
    "rolled_back",
    "set_back",
    "skewed",
];

/// A mistake, and the keys that lead to it, such as `fault`, `0`, `node`.
#[derive(Debug)]
pub(super) struct Mistake {
    pub path: Vec<String>,
    pub cause: String,
}

pub(super) type Checked = Result<(), Mistake>;

/// `path` has dots between its keys.
pub(super) fn at(path: &str, cause: impl ToString) -> Mistake {
    Mistake {
        path: path.split('.').filter(|key| !key.is_empty()).map(str::to_owned).collect(),
        cause: cause.to_string(),
    }
}

pub(super) fn require(holds: bool, path: &str, cause: impl ToString) -> Checked {
    if holds { Ok(()) } else { Err(at(path, cause)) }
}

/// Checks each entry of a table or a list.
fn each<K: ToString, T>(
    table: &str,
    all: impl IntoIterator<Item = (K, T)>,
    check: impl Fn(&K, T) -> Checked,
) -> Checked {
    all.into_iter().try_for_each(|(key, entry)| {
        let place = [table.to_owned(), key.to_string()];
        check(&key, entry).map_err(|mistake| Mistake { path: [&place[..], &mistake.path].concat(), ..mistake })
    })
}

/// Refuses a collection that a client of a real node cannot write to.
pub(super) fn check_writable(collection: &str) -> Result<(), String> {
    check_collection(collection).map_err(|error| error.to_string())?;
    match collections::find(collection) {
        Some(own) if own.writes != AllowedWrites::Any || CollectionProperty::AdminsOnly.holds_for(collection) => {
            Err(format!("Folkmoot uses the collection `{collection}` itself: choose another name"))
        }
        _ => Ok(()),
    }
}

impl Scenario {
    pub(super) fn check(&self) -> Checked {
        let version = self.version;
        let known = Self::VERSION;
        require(
            version == known,
            "version",
            format!("version {version} is unknown: this program reads version {known}"),
        )?;
        let is_plain = self.name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-');
        require(is_plain && !self.name.is_empty(), "name", "a name can only have a-z, 0-9 and `-`")?;
        parse_seeds(&self.seeds).map_err(|cause| at("seeds", cause))?;
        self.check_cluster()?;
        self.check_network()?;
        self.check_workload()?;
        each("limits", &self.limits, |name, _| {
            let unknown = || at("", format!("there is no limit `{name}`: use one of {}", LIMITS.join(", ")));
            set_limit(&mut Limits::default(), name, 1).ok_or_else(unknown)
        })?;
        each("fault", self.faults.iter().enumerate(), |_, fault| self.check_fault(fault))?;
        self.check_storm()?;
        each("expect", self.expects.iter().enumerate(), |_, expect| self.check_expect(expect))?;
        self.check_data()?;
        let collections = self.known_collections();
        each("actor", self.actors.iter().enumerate(), |at, actor| self.check_actor(*at, actor, &collections))?;
        each("invariant", self.invariants.iter().enumerate(), |at, it| self.check_invariant(*at, it, &collections))?;
        if let Some(contest) = &self.contest {
            require(!contest.workers.is_empty(), "contest.workers", "a contest needs workers")?;
            check_nodes(&contest.workers, self.cluster.nodes, "contest.workers")?;
            let cause = format!("the lease of a contest must be at least {CONTEST_LEASE_MIN}");
            require(contest.lease >= CONTEST_LEASE_MIN, "contest.lease", cause)?;
        }
        let is_range = |[least, most]: [usize; 2]| (self.cluster.nodes.max(4)..=most).contains(&least) && most <= 32;
        let cause = "`nodes` must be [least, most], from 4 to 32, and no less than `nodes` in [cluster]";
        require(self.swarm.and_then(|swarm| swarm.nodes).is_none_or(is_range), "swarm.nodes", cause)?;
        let is_probability = self.swarm.is_none_or(|swarm| (0.0..=1.0).contains(&swarm.disable_p));
        require(is_probability, "swarm.disable_p", "`disable_p` must be a probability from 0 to 1")
    }

    /// Also refuses the parts that only real nodes can run.
    pub(super) fn check_simulated(&self) -> Checked {
        self.check()?;
        require(self.contest.is_none(), "contest", "the simulator runs no contest: use `folkmoot chaos`")?;
        let cause = "nobody writes in this scenario: add an [[actor]], or run your program with `folkmoot chaos`";
        require(self.has_workload() || !self.actors.is_empty(), "invariant", cause)?;
        each("expect", self.expects.iter().enumerate(), |_, expect| {
            let Some(kind) = &expect.kind else { return Ok(()) };
            let cause = format!("a simulated node raises no alert `{kind}`: use one of {}", ALERTS.join(", "));
            require(ALERTS.contains(&kind.as_str()), "kind", cause)
        })
    }

    fn check_cluster(&self) -> Checked {
        let cluster = &self.cluster;
        require((1..=4096).contains(&cluster.nodes), "cluster.nodes", "a cluster has 1 to 4096 nodes")?;
        require(cluster.ageing.is_none() || cluster.nodes > 1, "cluster.ageing", "`ageing` needs at least 2 nodes")?;
        require(
            cluster.leased_vms == 0 || cluster.acquainted,
            "cluster.leased_vms",
            "`leased_vms` needs `acquainted`",
        )?;
        require(cluster.leased_vms <= 100_000, "cluster.leased_vms", "a cluster has at most 100,000 leased VMs")?;
        check_nodes(&cluster.non_voting, self.nodes_ever(), "cluster.non_voting")?;
        check_nodes(&cluster.ephemeral, self.nodes_ever(), "cluster.ephemeral")?;
        check_nodes(&cluster.previous_level, self.nodes_ever(), "cluster.previous_level")?;
        let cause = "`ephemeral_expire_after` needs a node in `ephemeral`";
        require(
            cluster.ephemeral_expire_after.is_none() || !cluster.ephemeral.is_empty(),
            "cluster.ephemeral_expire_after",
            cause,
        )?;
        let cause = "`forget_after` needs a node in `ephemeral`";
        require(cluster.forget_after.is_none() || !cluster.ephemeral.is_empty(), "cluster.forget_after", cause)?;
        require(is_range(self.disk.sync_ms), "disk.sync_ms", "`sync_ms` must be [least, most], and at most 60000")
    }

    fn check_network(&self) -> Checked {
        let network = &self.network;
        let odds = [
            ("loss", network.loss),
            ("drop", network.drop),
            ("duplicate", network.duplicate),
            ("reorder", network.reorder),
        ];
        each("network", odds, |name, p| {
            require((0.0..=1.0).contains(&p), "", format!("`{name}` must be a probability from 0 to 1"))
        })?;
        require(is_range(network.delay_ms), "network.delay_ms", "`delay_ms` must be [least, most], and at most 60000")?;
        require(is_range([0.0, network.jitter_ms]), "network.jitter_ms", "`jitter_ms` must be from 0 to 60000")?;
        require(network.notice_ms.is_sorted(), "network.notice_ms", "`notice_ms` must be [least, most]")?;
        check_nodes(&network.behind_nat, self.nodes_ever(), "network.behind_nat")?;
        let cause = "node-1 cannot be behind NAT, because the others join it";
        require(!network.behind_nat.contains(&0), "network.behind_nat", cause)?;
        let regions = network.regions.len();
        let square = network.region_delay_ms.len() == regions
            && network.region_delay_ms.iter().all(|row| row.len() == regions && row.iter().all(|ms| *ms >= 0.0));
        let cause = format!("`region_delay_ms` must be {regions} rows of {regions} delays");
        require(square, "network.region_delay_ms", cause)
    }

    fn check_workload(&self) -> Checked {
        let workload = &self.workload;
        if let Some(level) = workload.durability.keys().find(|level| Durability::named(level).is_none()) {
            let cause = format!("`{level}` is not a durability: use memory, local or replicas:N");
            return Err(at("workload.durability", cause));
        }
        require((0.0..=1e6).contains(&workload.rate), "workload.rate", "`rate` must be from 0 to a million")?;
        require(workload.keys > 0, "workload.keys", "`keys` must be at least 1")?;
        require(workload.clients > 0, "workload.clients", "`clients` must be at least 1")?;
        require((0.0..=1.0).contains(&workload.read), "workload.read", "`read` must be a probability from 0 to 1")?;
        if workload.rate == 0.0 {
            return Ok(());
        }
        let cause = "`mix` needs a kind with a weight above 0. For a run without writes, set `rate = 0`";
        require(workload.mix.values().any(|weight| *weight > 0), "workload.mix", cause)?;
        let cause = format!("`until` must be later than `from`, which is {}", workload.from);
        require(workload.until > workload.from, "workload.until", cause)
    }

    fn check_fault(&self, fault: &Fault) -> Checked {
        let adds_node = |other: &&Fault| other.kind.adds_host() && other.at <= fault.at;
        let nodes = self.cluster.nodes + self.faults.iter().filter(adds_node).count();
        fault.check(nodes)?;
        let is_last = fault.heal.is_none() && fault.at.0 >= self.calm_ms();
        let cause = "this fault would end at once, because nothing happens after it: add `heal`";
        require(fault.is_momentary() || !is_last || !self.has_workload(), "at", cause)?;
        let cause = "this fault begins after the last actor has stopped: change `at`, or the actor's `until`";
        require(self.actors.is_empty() || fault.at.0 < self.writes_end_ms(), "at", cause)
    }

    fn check_storm(&self) -> Checked {
        let Some(storm) = &self.storm else { return Ok(()) };
        let cause = "`kinds` needs a kind with a weight above 0";
        require(storm.kinds.values().any(|weight| *weight > 0), "storm.kinds", cause)?;
        require(storm.hold.is_sorted(), "storm.hold", "`hold` must be [least, most]")?;
        require(storm.until > storm.from, "storm.until", "`until` must be later than `from`")?;
        let fits = (1..=storm.until.0 - storm.from.0).contains(&storm.every.0);
        require(fits, "storm.every", "`every` must be above 0, and at most the time from `from` to `until`")
    }

    fn check_expect(&self, expect: &Expect) -> Checked {
        let is_converged = expect.oracle == Expectation::Converged;
        let is_alert = expect.oracle == Expectation::Alert;
        require(!is_converged || expect.within.is_some(), "", "`converged` needs `within`")?;
        require(!is_alert || expect.kind.is_some(), "", "`alert` needs `kind`")?;
        require(is_converged || expect.within.is_none(), "within", "only `converged` can have `within`")?;
        require(is_converged || expect.after.is_none(), "after", "only `converged` can have `after`")?;
        let has_heal = expect.after != Some(After::Heal) || !self.faults.is_empty() || self.storm.is_some();
        require(has_heal, "after", "this scenario has no fault that could heal: remove `after`")?;
        require(is_alert || expect.kind.is_none(), "kind", "only `alert` can have `kind`")?;
        let is_suitable = |node: &usize| {
            ![&self.cluster.non_voting, &self.cluster.ephemeral, &self.network.behind_nat]
                .iter()
                .any(|it| it.contains(node))
        };
        let can_choose =
            expect.oracle != Expectation::Voters || (0..self.nodes_ever()).filter(is_suitable).count() >= 3;
        require(can_choose, "oracle", "`voters` needs at least 3 nodes that may vote and are not behind NAT")
    }

    fn check_data(&self) -> Checked {
        each("collections", &self.collections, |name, schema| {
            check_writable(name).map_err(|cause| at("", cause))?;
            builtin::check(name, schema).map_err(|error| at(&format!("fields.{}", error.field), &error))?;
            ConflictDetector::check_expressions(schema).map_err(|error| {
                let is_meant = |rule: &Rule| error.place == format!("rule `{}`", rule.name);
                let rule = schema.rules.iter().position(is_meant).map(|index| format!("rules.{index}.check"));
                let field = || format!("fields.{}", error.place.split('`').nth(1).unwrap_or_default());
                at(&rule.unwrap_or_else(field), format!("{}: {}", error.place, error.cause))
            })
        })?;
        each("documents", &self.documents, |name, fields| {
            let address = Address::parse(name).map_err(|error| at("", error))?;
            check_writable(address.collection()).map_err(|cause| at("", cause))?;
            let schema = self.collections.get(address.collection()).cloned().unwrap_or_default();
            try_put(&address, schema, Write::Put(self.split_quorum(name, fields).0))
                .map_err(|error| at("", format!("{name}: {error}")))
        })?;
        each("capacity", &self.capacity, |worker, limits| {
            Address::new(folkmoot_fleet::capacity::COLLECTION, worker).map_err(|error| at("", error))?;
            require(!limits.is_nothing(), "", "a worker needs a limit, such as { cpus = 8 }")?;
            check_amounts(limits).map_err(|error| at("", error))
        })
    }

    fn check_actor(&self, index: usize, actor: &Actor, collections: &BTreeSet<String>) -> Checked {
        let is_new = !actor.name.is_empty() && self.actors[..index].iter().all(|other| other.name != actor.name);
        require(is_new, "name", "each actor needs a `name` of its own")?;
        let homes = actor.homes(self.cluster.nodes);
        check_nodes(&homes, self.nodes_ever(), "nodes")?;
        let is_set = !homes.is_empty() && BTreeSet::from_iter(&homes).len() == homes.len();
        require(is_set, "nodes", "`nodes` must name at least one node, and each only once")?;
        require(actor.every.0 >= 10, "every", "`every` must be at least 10ms")?;
        require(actor.turns != Some(0), "turns", "`turns` must be at least 1")?;
        let cause = format!("`until` must be later than `from`, which is {}", actor.from);
        require(actor.until.is_none_or(|until| until > actor.from), "until", cause)?;
        if let Some(lock) = &actor.lock {
            check_lock(&lock.name).map_err(|error| at("lock", error))?;
            require((LEASE_MS_MIN..=LEASE_MS_MAX).contains(&lock.lease.0), "lock", "a lease is from 100ms to 24h")?;
        }
        actor.claim.iter().try_for_each(|claim| check_claim(actor, claim))?;
        if actor.uses_tasks() {
            let key = if actor.claim.is_some() { "claim" } else { "create" };
            self.check_workload_has_no_tasks().map_err(|cause| at(key, cause))?;
        }
        if actor.is_closure() { Ok(()) } else { self.check_script(actor, collections) }
    }

    fn check_script(&self, actor: &Actor, collections: &BTreeSet<String>) -> Checked {
        let is_worker = actor.claim.is_some();
        let of_turn = Vec::from_iter(VARIABLES.into_iter().chain(is_worker.then_some(TASK)));
        let own = [&of_turn[..], &["doc", "id"]].concat();
        let check = |key: &str, expression: &Expression, known: &[&str]| {
            expression.check(known, collections).map_err(|cause| at(key, cause))?;
            let has_token = actor.lock.is_some() || is_worker;
            require(has_token || !expression.uses("token"), key, "`token` needs a `lock` or a `claim`")
        };
        let check_target = |target: &Target, in_name: &[&str]| {
            let cause = "an actor needs a `document` that begins with its collection, such as \"jobs/{node}-{turn}\"";
            let start = target.document.as_ref().and_then(|document| document.start().split_once('/'));
            check_writable(start.ok_or_else(|| at("document", cause))?.0).map_err(|cause| at("document", cause))?;
            let mut parts = target.document.iter().flat_map(|document| document.expressions());
            parts.try_for_each(|part| check("document", part, in_name))?;
            target.expressions().try_for_each(|(key, expression)| check(key, expression, &own))?;
            let edits = target.expressions().any(|(key, _)| key != "put");
            let ways = [target.put.is_some(), target.delete, edits].into_iter().filter(|is_used| *is_used).count();
            let cause = "an actor needs either `put`, or `delete`, or some of `patch`, `incr`, `add`, `remove`";
            require(ways == 1, "", cause)
        };
        // An actor needs no document if it only works with tasks.
        let first = actor.targets().remove(0);
        let has_steps = actor.expressions().iter().any(|(key, _)| *key != "if") || !actor.also.is_empty();
        let has_document = first != Target::default() || has_steps || !actor.uses_tasks();
        if has_document {
            check_target(&first, &of_turn)?;
        }
        let known: &[&str] = if has_document { &own } else { &of_turn };
        each("also", actor.also.iter().enumerate(), |_, target| check_target(target, &own))?;
        actor.expressions().into_iter().try_for_each(|(key, expression)| check(key, expression, known))?;
        for (key, expression) in actor.task_expressions() {
            // A worker also reports if its condition is false, and then has no document.
            check(key, expression, if key == "create" { known } else { &of_turn[..] })?;
        }
        require(actor.complete.is_none() || is_worker, "complete", "`complete` needs a `claim`")?;
        require(actor.fail.is_none() || is_worker, "fail", "`fail` needs a `claim`")?;
        require(actor.otherwise.is_none() || actor.lock.is_some(), "otherwise", "`otherwise` needs a `lock`")?;
        let workers = [("reserve", actor.reserve.as_ref().map(|it| &it.worker)), ("release", actor.release.as_ref())];
        for (key, worker) in workers.into_iter().filter_map(|(key, worker)| Some((key, worker?))) {
            // A name with an expression is checked in each turn.
            if worker.expressions().next().is_none() {
                self.check_worker(worker.start()).map_err(|cause| at(key, cause))?;
            }
        }
        Ok(())
    }

    pub(super) fn check_worker(&self, worker: &str) -> Result<(), String> {
        let cause =
            || format!("the worker `{worker}` has no limits: add [capacity.{worker}], with a line like cpus = 8");
        self.capacity.contains_key(worker).then_some(()).ok_or_else(cause)
    }

    /// The built-in workers would take the actors' tasks, and the oracles would miss the tasks that actors take.
    pub(super) fn check_workload_has_no_tasks(&self) -> Result<(), String> {
        let kinds = [Kind::Task, Kind::Queue, Kind::Reuse, Kind::Fit];
        match kinds.into_iter().find(|kind| self.workload.mix.contains_key(kind)) {
            Some(kind) => Err(format!("actors cannot share tasks with the workload: remove `{kind}` from its `mix`")),
            None => Ok(()),
        }
    }

    fn check_invariant(&self, index: usize, invariant: &Invariant, collections: &BTreeSet<String>) -> Checked {
        let Invariant { name, each, check, .. } = invariant;
        let is_new = !name.is_empty() && self.invariants[..index].iter().all(|other| other.name != *name);
        require(is_new, "name", "each invariant needs a `name` of its own")?;
        invariant.named_collections().try_for_each(|name| check_collection(name)).map_err(|error| at("each", error))?;
        require(check.is_some() != invariant.is_closure(), "", "an invariant needs a `check`")?;
        if let Some(check) = check {
            let own: &[&str] = if each.is_some() { &["doc", "id"] } else { &[] };
            let cause = "`doc` and `id` need a collection: add a line like each = \"workers\"";
            require(each.is_some() || !(check.uses("doc") || check.uses("id")), "check", cause)?;
            check.check(own, collections).map_err(|cause| at("check", cause))?;
        }
        require(collections.iter().any(|name| invariant.reads(name)), "check", "this invariant reads no collection")
    }
}

fn check_claim(actor: &Actor, claim: &Claim) -> Checked {
    require(actor.lock.is_none(), "claim", "an actor can have a `lock` or a `claim`, but not both")?;
    tasks::check_queue(&claim.queue).map_err(|error| at("claim.queue", error))?;
    require((LEASE_MS_MIN..=LEASE_MS_MAX).contains(&claim.lease.0), "claim.lease", "a lease is from 100ms to 24h")?;
    require(claim.work.0 <= LEASE_MS_MAX, "claim.work", "`work` can be at most 24h")?;
    let worker = actor.worker_name(0);
    tasks::check_worker(&worker).map_err(|error| at("name", error))?;
    Address::new(WORKERS, &worker).map(drop).map_err(|error| at("name", error))
}

pub(super) fn check_nodes(named: &[usize], nodes: usize, path: &str) -> Checked {
    named.iter().try_for_each(|node| check_node(*node, nodes)).map_err(|cause| at(path, cause))
}

/// Plans a write on an empty node, to see whether it fits the schema.
fn try_put(address: &Address, schema: Schema, write: Write) -> Result<(), PlanError> {
    let mut replica_table = ReplicaTable::default();
    let me = replica_table.intern(ReplicaId { node: NodeId([0; 32]), incarnation: Incarnation([0; 16]) });
    let planner = Planner {
        schema: &builtin::effective_schema(address.collection(), schema),
        replica_table: &replica_table,
        me: me.expect("an empty table has room"),
        versioning: Versioning { tips: &ChainTips::default(), next_seq: 1, document: address.as_str() },
        drafts: &EditDrafts::inline(),
        is_size_limited: false,
        may_have_leftovers: true,
        histories: Default::default(),
    };
    plan(None, planner, &write, &mut Vec::new())
}

fn is_range([low, high]: [f64; 2]) -> bool {
    (0.0..=60_000.0).contains(&low) && (low..=60_000.0).contains(&high)
}
