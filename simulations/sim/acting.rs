//! Runs the user's part of a scenario: writes its first documents, gives the actors their turns, and checks its
//! invariants. Locks, quorum fields, reservations and tasks use the same workflows as a real node.

mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::clock::ReplicaId;
use folkmoot_core::document::address::collection_of;
use folkmoot_core::document::{Address, Edit, Patch, Revision, Write};
use folkmoot_core::engine::paxos::Decision;
use folkmoot_core::engine::paxos::lock::{LockChange, LockVerdict, Waiter};
use folkmoot_core::engine::{AwaitedDurability, Replica, schemas};
use folkmoot_fleet::capacity::{self, Amounts, Capacities};
use folkmoot_fleet::deciding::{DecideError, decide};
use folkmoot_fleet::host::either;
use folkmoot_fleet::leases::{LockError, held_error, propose_lock_change, renew};
use folkmoot_fleet::tasks::{COLLECTION as TASKS, Claim};
use folkmoot_fleet::write::WriteError;
use folkmoot_fleet::{Host, handover};
use serde_json::{Map, Value as Json};

use super::actor::{Action, Actor, Change, Lock, Turn};
use super::deletion::prepare_deletion;
use super::driver::Driver;
use super::evidence::{describe, has_op};
use super::flows::SimHost;
use super::host::EPOCH_MS;
use super::invariant::{Documents, When};
use super::names::node_name;
use super::oracle::handover::Holders;
use super::rng::Rng;
use super::story::{Outage, seconds};
use super::trace::What;
use super::validation::check_writable;
use super::workload::definition;
use super::world::{Next, World};

/// The start of the subject of each actor's workflows.
const SUBJECT: &str = "actor ";
/// The time from a read to the write that follows. So two actors on one node can race, as two programs do.
const THINKING: Duration = Duration::from_millis(1);

type Fields = Map<String, Json>;

#[derive(Debug, Default)]
pub struct Acting {
    collections: BTreeSet<String>,
    /// The last op of the schemas and the first documents. A node without it is neither used nor checked.
    setup: Option<(ReplicaId, u64)>,
    copies: Vec<ActorCopy>,
    /// The actors that have written.
    acted: BTreeSet<usize>,
    /// For each actor, the last reason for a turn without a write.
    obstacles: BTreeMap<usize, String>,
    /// The time of the first turn of any actor.
    first_turn_us: Option<u64>,
    /// True if an actor has tried to write, or to get its lock, during a fault.
    has_met_fault: bool,
    /// The invariants that had something to check.
    checked: BTreeSet<usize>,
    /// The holders of each lock.
    holders: BTreeMap<String, Holders>,
    /// True once it is known that an actor creates or claims tasks.
    uses_tasks: bool,
}

/// An actor on one node.
#[derive(Debug)]
struct ActorCopy {
    actor: usize,
    host: usize,
    rng: Rng,
    turns: u64,
    /// The generation of the process that keeps the lock, and its token.
    kept: Option<(u64, u64)>,
    /// The fencing token of the current turn.
    token: Option<u64>,
}

/// The lock or the task that an actor holds in its turn.
#[derive(Clone, Copy)]
struct Held<'a> {
    token: u64,
    writes_may_be_missing: bool,
    claim: Option<&'a Claim<Duration>>,
}

/// What an actor has decided to do in its turn.
struct Steps {
    action: Action,
    /// The new values of quorum fields, which the action no longer has.
    decided: Fields,
    /// False for the write of an actor that did not get its lock.
    is_main: bool,
}

/// The reason why a turn ends early.
enum Halt {
    /// A later turn may get further.
    Stopped(String),
    /// The actor has a mistake, which ends the run.
    Failed(String),
}

impl Halt {
    fn report(self, host: &SimHost, copy: usize) {
        host.report(move |programs, world| match self {
            Self::Stopped(cause) => programs.acting.actor_is_stopped(world, copy, cause),
            Self::Failed(cause) => programs.acting.actor_fails(world, copy, &cause),
        });
    }
}

/// Takes or renews the lock. Returns its token, and whether earlier writes may be missing.
async fn take_lock(host: &SimHost, lock: &Lock, holder: String, kept: Option<u64>) -> Result<(u64, bool), String> {
    // A later answer would leave too little of the lease.
    let asked = host.monotonic_now();
    let half = Duration::from_millis(lock.lease.0 / 2);
    let late = |()| "the voters did not answer within half of the lease".to_owned();
    if let Some(token) = kept {
        match either(renew(host, &lock.name, token), host.sleep_until(asked + half)).await.map_err(late)? {
            Err(LockError::NotHolder { .. } | LockError::Held { .. }) => {}
            renewed => return renewed.map(|_| (token, false)).map_err(|error| error.to_string()),
        }
    }
    let waiter = Waiter { holder, request: host.new_request_id(), lease_ms: lock.lease.0 };
    let asking = propose_lock_change(host, &lock.name, LockChange::Acquire { waiter, waits: false, expired: None });
    let grant = match either(asking, host.sleep_until(asked + half)).await.map_err(late)? {
        Ok(LockVerdict::Granted(granted)) => {
            handover::complete_grant(host, &lock.name, granted, asked).await.map_err(|error| error.to_string())?
        }
        Ok(verdict) => return Err(held_error(verdict.lock()).to_string()),
        Err(error) => return Err(error.to_string()),
    };
    if grant.expires < host.monotonic_now() + half / 2 {
        Err(late(()))
    } else {
        Ok((grant.token, grant.writes_may_be_missing))
    }
}

/// Asks the voters to set the fields if `tests` hold. It first creates a missing document, as a patch does.
async fn swap(host: &SimHost, address: &Address, tests: Fields, set: Fields) -> Result<(), DecideError> {
    if host.read_replica(|replica| replica.view(address.as_str()).is_none()) {
        // If this fails, the decision reports the missing document.
        let _ = host.write(&[(address.clone(), Write::Put(Map::new()))]);
    }
    let values = |fields: Fields| -> Vec<_> {
        fields.into_iter().map(|(field, value)| (field, Some(value).filter(|it| !it.is_null()))).collect()
    };
    let decision = Decision { tests: values(tests), set: values(set), ..Decision::default() };
    decide(host, host.new_request_id(), address, &decision).await.map(drop)
}

/// Gives the first documents the values of their quorum fields. The actors begin after that.
async fn decide_first_values(host: SimHost, documents: Vec<(Address, Fields)>) {
    for (address, fields) in documents {
        let missing = Fields::from_iter(fields.keys().map(|field| (field.clone(), Json::Null)));
        // After an unknown outcome, the test of the repeat fails.
        while let Err(DecideError::Quorum(_)) = swap(&host, &address, missing.clone(), fields.clone()).await {
            host.sleep(Duration::from_millis(50)).await;
        }
    }
    let setup = host.read_replica(|replica| (replica.id(), replica.own_seq()));
    host.report(move |programs, _| programs.acting.setup = Some(setup));
}

/// Reserves, decides, writes, creates tasks and releases.
async fn perform(host: &SimHost, copy: usize, Steps { action, decided, is_main }: Steps) -> Result<(), Halt> {
    let wrote = |document: String, change: String| {
        host.report(move |programs, world| programs.acting.actor_wrote(world, copy, document, change, is_main));
    };
    let capacities = Capacities::on(host.clone());
    if let Some((worker, amounts)) = &action.reserve
        && let Err(error) = capacities.place(worker, &action.document, amounts).await
    {
        return Err(Halt::Stopped(format!("it got no reservation: {error}")));
    }
    host.sleep(THINKING).await;
    if !decided.is_empty() || !action.test.is_empty() {
        let change = format!("a quorum sets {}", Json::from(decided.clone()));
        let address = writable(&action.document).map_err(Halt::Failed)?;
        match swap(host, &address, action.test.clone(), decided).await {
            Ok(()) => wrote(action.document.clone(), change),
            Err(error @ (DecideError::Field { .. } | DecideError::Invalid(_))) => {
                return Err(Halt::Failed(error.to_string()));
            }
            Err(error) => return Err(Halt::Stopped(error.to_string())),
        }
    }
    let own = [(action.document.clone(), action.changes)].into_iter().chain(action.also);
    let changes = Vec::from_iter(own.flat_map(|(name, all)| all.into_iter().map(move |change| (name.clone(), change))));
    for (name, change) in &changes {
        if *change == Change::Delete && collection_of(name) == TASKS {
            prepare_deletion_of_task(host, name).await?;
        }
    }
    let plan = |replica: &Replica| -> Result<Vec<_>, String> {
        changes.iter().map(|(name, change)| write_of(name, change, replica)).collect()
    };
    let writes: Vec<(Address, Write)> = host.read_replica(plan).map_err(Halt::Failed)?;
    let before = host.read_replica(Replica::own_seq);
    match if writes.is_empty() { Ok(()) } else { host.write(&writes) } {
        Ok(()) if writes.is_empty() => {}
        Ok(()) if host.read_replica(Replica::own_seq) == before => {
            Halt::Stopped("its write changed nothing".into()).report(host, copy);
        }
        Ok(()) => {
            let mut told = BTreeMap::<&String, Vec<String>>::new();
            for ((name, change), (_, write)) in changes.iter().zip(&writes) {
                told.entry(name).or_default().push(match change {
                    Change::Patch(patch) => format!("patch {patch}"),
                    _ => describe(write),
                });
            }
            told.into_iter().for_each(|(name, changes)| wrote(name.clone(), changes.join(", ")));
        }
        Err(error @ WriteError::Plan { .. }) => {
            return Err(Halt::Failed(format!("the node refuses its write: {error}")));
        }
        Err(error) => return Err(Halt::Stopped(error.to_string())),
    }
    let last = host.read_replica(|replica| (replica.id(), replica.own_seq()));
    host.wait_durable().await.map_err(|error| Halt::Stopped(error.to_string()))?;
    if last.1 > before {
        host.report(move |programs, world| programs.acting.actor_is_acknowledged(world, copy, last));
    }
    for (id, spec) in &action.create {
        tasks::create(host, copy, id, spec).await?;
    }
    if let Some(worker) = &action.release
        && let Err(error) = capacities.release(worker, &action.document).await
    {
        return Err(Halt::Stopped(format!("its release failed: {error}")));
    }
    Ok(())
}

async fn prepare_deletion_of_task(host: &SimHost, name: &str) -> Result<(), Halt> {
    let address = writable(name).map_err(Halt::Failed)?;
    match prepare_deletion(host, &address).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Halt::Stopped(format!("it could not delete {name}, which kept changing"))),
        Err(error) => Err(Halt::Stopped(format!("it could not delete {name}: {error}"))),
    }
}

fn writable(document: &str) -> Result<Address, String> {
    let address = Address::parse(document).map_err(|error| error.to_string())?;
    check_writable(address.collection()).map(|()| address)
}

fn write_of(document: &str, change: &Change, replica: &Replica) -> Result<(Address, Write), String> {
    let address = writable(document)?;
    let write = match change.clone() {
        Change::Put(Json::Object(fields)) => Ok(Write::Put(fields)),
        Change::Put(other) => Err(format!("a document must be an object, not {other}")),
        Change::Patch(patch) => {
            let shown = replica.view(address.as_str());
            let schema = replica.schemas().of(address.collection()).0;
            Revision::new(Patch::Merge(patch), shown, schema, false).map(Write::Revision).map_err(|it| it.to_string())
        }
        Change::Incr(field, by) => Ok(Write::Upsert(vec![Edit::Incr { field, by }])),
        Change::Add(field, value) => Ok(Write::Upsert(vec![Edit::Add { field, value }])),
        Change::Remove(field, value) => Ok(Write::Upsert(vec![Edit::Remove { field, value }])),
        Change::Delete => Ok(Write::Delete),
    };
    Ok((address, write?))
}

/// Sets the limits of the workers. The next round repeats what fails.
async fn limit_workers(host: SimHost, mut workers: BTreeMap<String, Amounts>) {
    let capacities = Capacities::on(host.clone());
    while !workers.is_empty() {
        for (worker, limits) in &workers {
            if capacities.read(worker).is_ok_and(|read| read.escrow.limits.is_nothing()) {
                _ = capacities.set_limits(worker, limits).await;
            }
        }
        workers.retain(|worker, _| !capacities.read(worker).is_ok_and(|read| !read.escrow.limits.is_nothing()));
        host.sleep(Duration::from_millis(250)).await;
    }
}

fn capacity_name(worker: &str) -> String {
    format!("{}/{worker}", capacity::COLLECTION)
}

impl Acting {
    /// Plans the first turn of each copy of each actor.
    pub(super) fn plan(&mut self, world: &mut World) {
        self.collections = world.plan.scenario.known_collections();
        self.uses_tasks = world.plan.scenario.actors.iter().any(Actor::uses_tasks);
        for (index, actor) in world.plan.scenario.actors.clone().into_iter().enumerate() {
            for host in actor.homes(world.plan.scenario.cluster.nodes) {
                // Each copy has its own random numbers, so that `shrink` can remove the others.
                let mut rng = Rng::of(world.plan.seed, &format!("actor {} on {host}", actor.name));
                let at_us = actor.from.as_us().saturating_add(rng.below(actor.every.as_us()));
                world.at(at_us, Next::Turn { copy: self.copies.len() });
                self.copies.push(ActorCopy { actor: index, host, rng, turns: 0, kept: None, token: None });
            }
        }
    }

    /// Starts the work on the scenario's workers when the process of a host starts.
    pub(super) fn on_start(world: &mut World, host: usize) {
        let workers = world.plan.scenario.capacity.clone();
        if !workers.is_empty() {
            world.begin_flow(host, None, |sim_host| limit_workers(sim_host, workers));
        }
    }

    fn has_setup(&self, world: &World, host: usize) -> bool {
        let replica = world.hosts.get(host).and_then(|host| host.replica());
        replica.zip(self.setup).is_some_and(|(replica, (writer, seq))| has_op(replica, &writer, seq))
    }

    pub(super) fn actors_are_busy(world: &World) -> bool {
        world.flows.is_any_busy(SUBJECT)
    }

    /// Begins a turn, unless the node is down or the last turn still runs. Plans the next one.
    pub(super) fn admit_next(&mut self, world: &mut World, copy: usize) {
        let ActorCopy { actor, host, turns, kept, .. } = self.copies[copy];
        let actor = &world.plan.scenario.actors[actor];
        let until_ms = actor.until_ms(world.plan.scenario.healed_ms());
        if world.now_us / 1_000 >= until_ms || Some(turns) == actor.turns {
            return;
        }
        let every_us = actor.every.as_us();
        let lock = actor.lock.clone();
        let holder = actor.name.clone();
        let is_worker = actor.claim.is_some();
        let gap_us = every_us / 2 + self.copies[copy].rng.below(every_us);
        world.after(gap_us, Next::Turn { copy });
        let subject = format!("{SUBJECT}{copy}");
        if !self.has_setup(world, host) || !world.hosts[host].is_up() || world.flows.is_busy(host, &subject) {
            return;
        }
        self.copies[copy].turns += 1;
        self.first_turn_us.get_or_insert(world.now_us);
        if is_worker {
            return self.begin_work(world, copy);
        }
        let Some(lock) = lock else { return self.actor_decides(world, copy, None) };
        self.note_attempt(world);
        let kept = kept.filter(|(generation, _)| *generation == world.hosts[host].generation).map(|(_, token)| token);
        let holder = format!("{holder} on {}", node_name(host));
        world.begin_flow(host, Some(subject), |sim_host| async move {
            let taken = take_lock(&sim_host, &lock, holder, kept).await;
            sim_host.report(move |programs, world| {
                match &taken {
                    Ok(grant) => programs.acting.actor_got_lock(world, copy, &lock, *grant),
                    Err(cause) => {
                        programs.acting.actor_is_stopped(world, copy, format!("it did not get its lock: {cause}"))
                    }
                }
                programs.acting.actor_decides(world, copy, taken.ok());
            });
        });
    }

    /// If all faults end at once, an attempt after the first one counts.
    fn note_attempt(&mut self, world: &World) {
        let is_brief = world.plan.scenario.faults.iter().all(|fault| fault.is_momentary());
        self.has_met_fault |= world.evidence.outages.values().any(|outage| is_brief || outage.until_us.is_none());
    }

    /// Says why the faults have not tested the actors. A fault that begins with the run has nothing before it.
    fn untested(&self, world: &World) -> Option<String> {
        let outages = Vec::from_iter(world.evidence.outages.values());
        let first = outages.iter().filter(|outage| outage.from_us > 0).min_by_key(|outage| outage.from_us);
        if let Some(Outage { fault, from_us, .. }) = first
            && self.first_turn_us? > *from_us
        {
            let at = seconds(*from_us);
            let advice = "Begin the fault later, or give an actor an earlier `from`";
            return Some(format!(
                "no actor had a turn before the fault `{fault}` at {at}, so it met no work. {advice}"
            ));
        }
        let advice = "Let the actors work for longer, or move the fault";
        (self.first_turn_us.is_some() && !outages.is_empty() && !self.has_met_fault)
            .then(|| format!("no actor tried to write during a fault, so nothing was tested. {advice}"))
    }

    fn actor_got_lock(&mut self, world: &mut World, copy: usize, lock: &Lock, (token, is_warned): (u64, bool)) {
        let host = self.copies[copy].host;
        self.copies[copy].kept = lock.keep.then_some((world.hosts[host].generation, token));
        let holders = self.holders.entry(lock.name.clone()).or_default();
        let verdict = holders.granted(world, host, &lock.name, token, is_warned);
        world.record_verdict(host, verdict);
    }

    /// Runs the rest of a turn, after the actor has asked for its lock if it has one.
    fn actor_decides(&mut self, world: &mut World, copy: usize, grant: Option<(u64, bool)>) {
        let held = grant.map(|(token, writes_may_be_missing)| Held { token, writes_may_be_missing, claim: None });
        let steps = match self.decide_turn(world, copy, held) {
            Ok(steps) => steps,
            Err(cause) => return self.actor_fails(world, copy, &cause),
        };
        let ActorCopy { actor, host, token, .. } = self.copies[copy];
        let lock = world.plan.scenario.actors[actor].lock.as_ref();
        let unlock = lock.filter(|lock| !lock.keep).map(|lock| lock.name.clone()).zip(token);
        world.begin_flow(host, Some(format!("{SUBJECT}{copy}")), |sim_host| async move {
            if let Some(steps) = steps
                && let Err(halt) = perform(&sim_host, copy, steps).await
            {
                halt.report(&sim_host, copy);
            }
            if let Some((name, token)) = unlock {
                // If this fails, the lease ends by itself.
                let _ = propose_lock_change(&sim_host, &name, LockChange::Release { token }).await;
            }
        });
    }

    /// Shows an actor the state of its node, and asks what it does. An error is a mistake of the actor.
    fn decide_turn(&mut self, world: &mut World, copy: usize, held: Option<Held<'_>>) -> Result<Option<Steps>, String> {
        let token = held.map(|held| held.token);
        let claim = held.and_then(|held| held.claim);
        self.copies[copy].token = token;
        let ActorCopy { actor: index, host, turns, .. } = self.copies[copy];
        let is_closure = world.plan.scenario.actors[index].is_closure();
        let mut documents = documents_at(world, host, |collection| {
            self.collections.contains(collection) || is_closure && check_writable(collection).is_ok()
        });
        self.show_tasks(world, host, &mut documents);
        let no_results = BTreeMap::new();
        let turn = Turn {
            node: host,
            number: turns,
            now_ms: world.now(host).wall_ms as i64 - EPOCH_MS as i64,
            random: self.copies[copy].rng.below(1_000_000),
            token,
            writes_may_be_missing: held.is_some_and(|held| held.writes_may_be_missing),
            task: claim.map(|claim| &claim.task),
            results: claim.map_or(&no_results, |claim| &claim.results),
            documents: &documents,
        };
        let scenario = &world.plan.scenario;
        let is_main = scenario.actors[index].lock.is_none() || token.is_some();
        let Some(mut action) = scenario.actors[index].decide(&turn, &self.collections)? else {
            if is_main {
                self.actor_is_stopped(world, copy, "its condition was false".into());
            }
            return Ok(None);
        };

        for worker in action.reserve.iter().map(|(worker, _)| worker).chain(&action.release) {
            scenario.check_worker(worker)?;
        }
        if action.report.is_some() && claim.is_none() {
            return Err("it reports on a task, but has no `claim`".into());
        }
        if !action.create.is_empty() {
            scenario.check_workload_has_no_tasks()?;
            self.uses_tasks = true;
        }
        self.note_attempt(world);
        let mut decided = Fields::new();
        action.changes.retain_mut(|change| {
            let Change::Patch(Json::Object(patch)) = change else { return true };
            let (plain, of_quorum) = scenario.split_quorum(&action.document, patch);
            let stays = of_quorum.is_empty() || !plain.is_empty();
            *patch = plain;
            decided.extend(of_quorum);
            stays
        });
        Ok(Some(Steps { action, decided, is_main }))
    }

    /// The node has acknowledged the writes of a turn, which end at `last`.
    fn actor_is_acknowledged(&mut self, world: &World, copy: usize, last: (ReplicaId, u64)) {
        let ActorCopy { actor, host, token, .. } = self.copies[copy];
        if let Some((lock, token)) = world.plan.scenario.actors[actor].lock.as_ref().zip(token) {
            self.holders.entry(lock.name.clone()).or_default().wrote(world, host, &lock.name, token, last);
        }
    }

    fn actor_wrote(&mut self, world: &mut World, copy: usize, document: String, change: String, is_main: bool) {
        let ActorCopy { actor, host, .. } = self.copies[copy];
        self.acted.extend(is_main.then_some(actor));
        if world.statistics.writes == 0 {
            world.spread_begins();
        }
        world.statistics.writes += 1;
        let change = format!("{change} (by {})", world.plan.scenario.actors[actor].name);
        world.note(host, None, What::Event, || format!("{document}: {change}"));
        world.record_write(host, document, change);
    }

    fn actor_is_stopped(&mut self, world: &mut World, copy: usize, cause: String) {
        let ActorCopy { actor, host, .. } = self.copies[copy];
        let name = world.plan.scenario.actors[actor].name.clone();
        world.note(host, None, What::Read, || format!("{name}: {cause}"));
        self.obstacles.insert(actor, cause);
    }

    fn actor_fails(&mut self, world: &mut World, copy: usize, cause: &str) {
        let ActorCopy { actor, host, .. } = self.copies[copy];
        let text = format!("the actor `{}` failed: {cause}", world.plan.scenario.actors[actor].name);
        world.fail("actor", Some(host), text);
    }

    /// Checks the invariants that must always hold, and that read one of the changed documents.
    pub(super) fn on_changed(&mut self, world: &mut World, host: usize, changed: &[Arc<str>]) {
        for index in 0..world.plan.scenario.invariants.len() {
            let invariant = &world.plan.scenario.invariants[index];
            if invariant.when == When::Always && changed.iter().any(|name| invariant.reads(collection_of(name))) {
                self.check_invariant(world, host, index);
            }
        }
    }

    fn check_invariant(&mut self, world: &mut World, host: usize, index: usize) {
        if world.finding.is_some() || !self.has_setup(world, host) {
            return;
        }
        let invariant = &world.plan.scenario.invariants[index];
        let mut documents = documents_at(world, host, |collection| invariant.reads(collection));
        self.show_tasks(world, host, &mut documents);
        match world.plan.scenario.invariants[index].check(&self.collections, &documents) {
            Ok(was_checked) => self.checked.extend(was_checked.then_some(index)),
            Err(breach) => {
                let oracle = if breach.is_error { "expression" } else { "invariant" };
                world.fail_with(oracle, host, breach.text, breach.documents);
            }
        }
    }

    /// Checks all invariants and the rules of the user's schemas on the healed cluster. Fails a run in which an actor
    /// or an invariant had no part.
    pub(super) fn check_at_end(&mut self, world: &mut World) {
        for host in world.stayers() {
            (0..world.plan.scenario.invariants.len()).for_each(|index| self.check_invariant(world, host, index));
            Self::check_rules(world, host);
        }
        let scenario = &world.plan.scenario;
        let idle = scenario.actors.iter().enumerate().filter(|(index, _)| !self.acted.contains(index));
        let idle = idle.map(|(index, actor)| match self.obstacles.get(&index) {
            Some(cause) => format!("the actor `{}` never wrote. In its last turn, {cause}", actor.name),
            None => format!("the actor `{}` never wrote: it had no turn on a running node", actor.name),
        });
        let unchecked = scenario.invariants.iter().enumerate().filter_map(|(index, invariant)| {
            invariant.check_coverage(scenario, self.checked.contains(&index), &world.evidence.collections).err()
        });
        let rules = scenario.collections.iter().flat_map(|(name, it)| it.rules.iter().map(move |rule| (name, rule)));
        let unused = rules.filter_map(|(name, rule)| {
            let mut read = rule.over.iter().map(|over| &over.collection).chain([name]);
            let is_used = read.any(|collection| world.evidence.collections.contains(collection));
            (!is_used).then(|| format!("the rule `{}` had nothing to check: nobody wrote to `{name}`", rule.name))
        });
        if let Some(text) = idle.chain(unchecked).chain(unused).next().or_else(|| self.untested(world)) {
            world.fail("unchecked", None, text);
        }
    }

    fn check_rules(world: &mut World, host: usize) {
        let Some(replica) = world.hosts[host].replica() else { return };
        let is_own = |name: &str| world.plan.scenario.collections.contains_key(collection_of(name));
        let broken = replica.conflicts().iter().find(|it| it.rule.is_some() && is_own(&it.document));
        if let Some(conflict) = broken {
            let rule = conflict.rule.as_deref().unwrap_or_default();
            let name = &conflict.document;
            world.fail_at_conflict("rule", host, format!("the rule `{rule}` does not hold for {name}"), &conflict);
        }
    }
}

/// Lets the first node write the schemas, and then the first documents.
pub(super) fn write_setup(driver: &mut Driver) {
    let scenario = &driver.world.plan.scenario;
    let schemas = scenario.collections.iter();
    let schemas = schemas.map(|(name, it)| (format!("{}/{name}", schemas::COLLECTION), definition(it.to_json())));
    let split = Vec::from_iter(scenario.documents.iter().map(|(name, it)| (name, scenario.split_quorum(name, it))));
    let documents = split.iter().map(|(name, (plain, _))| ((*name).clone(), Write::Put(plain.clone())));
    let decided = split.iter().filter(|(_, (_, decided))| !decided.is_empty());
    let decided = Vec::from_iter(decided.filter_map(|(name, (_, it))| Some((writable(name).ok()?, it.clone()))));
    let workers = scenario.capacity.keys().map(|worker| (capacity_name(worker), Write::Put(Map::new())));
    for (name, write) in schemas.chain(documents).chain(workers).collect::<Vec<_>>() {
        let Ok(address) = Address::parse(&name) else { continue };
        let mut refused = None;
        driver.locally(0, std::slice::from_ref(&name), |replica, now| {
            refused = replica.write(&[(address, write)], AwaitedDurability::Here, now).err();
        });
        if let Some(error) = refused {
            driver.world.fail("scenario", Some(0), format!("{name} cannot be written: {error}"));
        }
    }
    if !decided.is_empty() {
        return driver.world.begin_flow(0, None, |host| decide_first_values(host, decided));
    }
    driver.programs.acting.setup = driver.world.hosts[0].replica().map(|replica| (replica.id(), replica.own_seq()));
}

/// The documents that a node shows in the chosen collections.
fn documents_at(world: &World, host: usize, is_chosen: impl Fn(&str) -> bool) -> Documents {
    let Some(replica) = world.hosts[host].replica() else { return Documents::new() };
    let collections = replica.state().collections().filter(|(collection, _)| is_chosen(collection));
    let stored = collections.flat_map(|(collection, _)| replica.state().collection(collection));
    stored
        .filter_map(|(name, stored)| Some((name.to_string(), replica.documents().view_of(name, stored)?.fields)))
        .collect()
}
