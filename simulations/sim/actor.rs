//! The user's own clients. Each one is a table `[[actor]]`, or a closure. `acting.rs` runs them.

mod tasks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use folkmoot_core::clock::Millis;
use folkmoot_fleet::capacity::Amounts;
use folkmoot_fleet::tasks::COLLECTION as TASKS;
pub use folkmoot_fleet::tasks::{Ended, Task, TaskSpec};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value as Json, json};

pub use self::tasks::{Claim, Fail, NewTask};
use super::expression::{Expression, Template, Variables};
use super::invariant::{Closure, Documents, add_document, lists};
use super::names::{self, node_name};

/// The variables of `document`. All other expressions also have `doc` and `id`.
pub(super) const VARIABLES: [&str; 6] = ["node", "turn", "now_ms", "random", "token", "writes_may_be_missing"];
/// The further variable of an actor that has a `claim`.
pub(super) const TASK: &str = "task";

/// A program that runs on some nodes. In each turn, it reads the state of its node, and may write some documents.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Actor {
    /// Identifies the actor in reports.
    pub name: String,
    /// A copy of the actor runs on each of these nodes. The default is all first nodes.
    #[serde(with = "names")]
    pub nodes: Option<Vec<usize>>,
    /// The average time between two turns of one copy.
    pub every: Millis,
    /// When the actor begins, from the start of the run.
    pub from: Millis,
    /// When it stops. The default is two seconds after the last fault, and at least four after `from`.
    pub until: Option<Millis>,
    /// Each copy stops after this many turns.
    pub turns: Option<u64>,
    /// The lock that the actor takes before it reads.
    pub lock: Option<Lock>,
    /// The actor claims a task before it reads, and reports on it at the end of the turn.
    pub claim: Option<Claim>,
    /// The actor writes and creates tasks only if this is true.
    #[serde(rename = "if")]
    pub condition: Option<Expression>,
    /// The document that it writes.
    pub document: Option<Template>,
    /// Gives all fields of the document.
    pub put: Option<Expression>,
    /// Gives a merge patch.
    pub patch: Option<Expression>,
    /// Gives an amount for each counter.
    pub incr: Option<Expression>,
    /// Gives an element to add, for each set.
    pub add: Option<Expression>,
    /// Gives an element to remove, for each set.
    pub remove: Option<Expression>,
    /// Deletes the document.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub delete: bool,
    /// Gives the values that quorum fields must have. Otherwise the turn writes nothing.
    pub test: Option<Expression>,
    /// Further documents that the turn writes, in the same batch.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub also: Vec<Target>,
    /// Gives a merge patch for the turns in which the actor does not get its lock.
    pub otherwise: Option<Expression>,
    /// The capacity that the actor reserves before it writes.
    pub reserve: Option<Reserve>,
    /// The worker on which the actor releases the reservation of the document, after it has written.
    pub release: Option<Template>,
    /// The tasks that the actor creates, one after another, after it has written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub create: Vec<NewTask>,
    /// Gives the result of the claimed task. The default is null.
    pub complete: Option<Expression>,
    /// Lets the attempt fail instead.
    pub fail: Option<Fail>,
    #[serde(skip)]
    closure: Option<Closure<Decide>>,
}

type Decide = dyn Fn(&Turn<'_>) -> Option<Action> + Send + Sync;

/// A document that an actor writes. The fields mean the same as in [`Actor`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Target {
    pub(super) document: Option<Template>,
    pub(super) put: Option<Expression>,
    pub(super) patch: Option<Expression>,
    pub(super) incr: Option<Expression>,
    pub(super) add: Option<Expression>,
    pub(super) remove: Option<Expression>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) delete: bool,
}

/// The lock of an actor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lock {
    /// The name of the lock.
    pub name: String,
    /// The length of the lease.
    #[serde(default = "default_lease")]
    pub lease: Millis,
    /// If true, the actor keeps the lock, and renews it in each turn. Otherwise it releases the lock after each turn.
    #[serde(default)]
    pub keep: bool,
}

fn default_lease() -> Millis {
    Millis(1_000)
}

/// A reservation of capacity. It has the name of the document.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reserve {
    /// A worker in the scenario's `capacity`.
    pub worker: Template,
    /// Gives the amount of each resource.
    pub amounts: Expression,
}

/// The facts that an actor knows in one turn.
#[derive(Debug)]
pub struct Turn<'a> {
    /// The index of its node. See [`node_name`].
    pub node: usize,
    /// Counts the turns of this copy, from 1.
    pub number: u64,
    /// The milliseconds since the start of the run, by the clock of the node.
    pub now_ms: i64,
    /// A number below a million that the seed draws.
    pub random: u64,
    /// The fencing token of its lock or task, which is 0 for a task that it got without a quorum. `None` if it holds
    /// neither.
    pub token: Option<u64>,
    /// True if it has just got its lock or task, and its node may lack writes of the earlier holders.
    pub writes_may_be_missing: bool,
    /// The task that it has claimed. An actor with a [`Claim`] decides only in the turns in which it gets one.
    pub task: Option<&'a Task>,
    /// The result of each prerequisite of that task, by its id.
    pub results: &'a BTreeMap<String, Json>,
    /// The documents of its node. A closure gets all collections that are not Folkmoot's own. Once actors use tasks,
    /// each document in `tasks` is a [`Task`] as JSON.
    pub documents: &'a Documents,
}

/// The steps of an actor in one turn.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Action {
    /// The document, as `collection/id`. It may be empty if the turn only creates tasks, or reports on one.
    pub document: String,
    /// They are applied together.
    pub changes: Vec<Change>,
    /// The values that quorum fields of the document must have. The voters decide this together with the quorum fields
    /// in a [`Change::Patch`]. Only then is the rest written.
    pub test: Map<String, Json>,
    /// Further documents with their changes, for the same batch.
    pub also: Vec<(String, Vec<Change>)>,
    /// A worker, and the amounts to reserve there first. Without the reservation, nothing is written.
    pub reserve: Option<(String, Amounts)>,
    /// The worker on which the reservation of the document is released afterwards.
    pub release: Option<String>,
    /// The id and the spec of each task to create after the write. An id that the node already has is skipped.
    pub create: Vec<(String, TaskSpec)>,
    /// How the claimed task ends. By default, it is done with the result null.
    pub report: Option<Ended>,
}

/// A change of a document. All but `Delete` create a missing document.
#[derive(Clone, Debug, PartialEq)]
pub enum Change {
    /// Replaces the document by this object.
    Put(Json),
    /// Applies a merge patch.
    Patch(Json),
    /// Adds to a counter.
    Incr(String, i64),
    /// Adds an element to a set.
    Add(String, Json),
    /// Removes an element from a set.
    Remove(String, Json),
    /// Deletes the document.
    Delete,
}

impl Default for Actor {
    fn default() -> Self {
        Self {
            name: String::new(),
            nodes: None,
            every: Millis(300),
            from: Millis(1_000),
            until: None,
            turns: None,
            lock: None,
            claim: None,
            condition: None,
            document: None,
            put: None,
            patch: None,
            incr: None,
            add: None,
            remove: None,
            delete: false,
            test: None,
            also: Vec::new(),
            otherwise: None,
            reserve: None,
            release: None,
            create: Vec::new(),
            complete: None,
            fail: None,
            closure: None,
        }
    }
}

impl Actor {
    /// An actor that calls `decide` in each turn, also if it did not get its lock. The result must depend only on the
    /// turn, or the seed does not repeat the run.
    pub fn new(name: &str, decide: impl Fn(&Turn<'_>) -> Option<Action> + Send + Sync + 'static) -> Self {
        let decide: Arc<Decide> = Arc::new(decide);
        Self { name: name.to_owned(), closure: Some(Closure(decide)), ..Self::default() }
    }

    pub(super) fn is_closure(&self) -> bool {
        self.closure.is_some()
    }

    /// The time when the actor stops, if the last fault ends at `healed_ms`.
    pub(super) fn until_ms(&self, healed_ms: u64) -> u64 {
        let default = healed_ms.saturating_add(2_000).max(self.from.0.saturating_add(4_000));
        self.until.map_or(default, |until| until.0)
    }

    /// The nodes on which it runs, in a cluster that begins with `nodes`.
    pub(super) fn homes(&self, nodes: usize) -> Vec<usize> {
        self.nodes.clone().unwrap_or_else(|| (0..nodes).collect())
    }

    /// The actor's own document, and then those of `also`.
    pub(super) fn targets(&self) -> Vec<Target> {
        let Self { document, put, patch, incr, add, remove, delete, also, .. } = self.clone();
        [vec![Target { document, put, patch, incr, add, remove, delete }], also].concat()
    }

    /// The collections of its documents and tasks.
    pub(super) fn collections(&self) -> impl Iterator<Item = &str> {
        let documents = self.document.iter().chain(self.also.iter().filter_map(|target| target.document.as_ref()));
        let written = documents.filter_map(|document| Some(document.start().split_once('/')?.0));
        written.chain(self.uses_tasks().then_some(TASKS))
    }

    /// Each expression besides those of its [targets](Actor::targets), with the path of its key.
    pub(super) fn expressions(&self) -> Vec<(&'static str, &Expression)> {
        let plain = [("if", &self.condition), ("test", &self.test), ("otherwise", &self.otherwise)];
        let mut all: Vec<_> = plain.into_iter().filter_map(|(key, it)| Some((key, it.as_ref()?))).collect();
        for reserve in self.reserve.iter() {
            all.extend(reserve.worker.expressions().chain([&reserve.amounts]).map(|it| ("reserve", it)));
        }
        all.extend(self.release.iter().flat_map(Template::expressions).map(|it| ("release", it)));
        all
    }

    pub(super) fn decide(&self, turn: &Turn<'_>, collections: &BTreeSet<String>) -> Result<Option<Action>, String> {
        if let Some(decide) = &self.closure {
            return Ok(decide.0(turn));
        }
        let mut variables = lists(collections, turn.documents);
        let Turn { node, number, now_ms, random, token, .. } = turn;
        let values = [json!(node_name(*node)), json!(number), json!(now_ms), json!(random), json!(token.unwrap_or(0))];
        variables.extend(
            VARIABLES.map(str::to_owned).into_iter().zip(values.into_iter().chain([json!(turn.writes_may_be_missing)])),
        );
        let Some(task) = turn.task else { return self.action(turn, variables) };
        let mut task = json!(task);
        task["results"] = json!(turn.results);
        variables.insert(TASK.to_owned(), task);
        let report = Some(self.report(&variables)?);
        Ok(Some(Action { report, ..self.action(turn, variables)?.unwrap_or_default() }))
    }

    /// What the turn writes and creates.
    fn action(&self, turn: &Turn<'_>, mut variables: Variables) -> Result<Option<Action>, String> {
        let lacks_lock = self.lock.is_some() && turn.token.is_none();
        if lacks_lock && self.otherwise.is_none() {
            return Ok(None);
        }
        let holds = |variables: &Variables| self.condition.as_ref().map_or(Ok(true), |it| it.holds(variables));
        // The condition may guard the name of the document, as `size(jobs) > 0` does for `jobs/{jobs[0].id}`.
        let comes_first = !self.condition.as_ref().is_some_and(|it| it.uses("doc") || it.uses("id"));
        if !lacks_lock && comes_first && !holds(&variables)? {
            return Ok(None);
        }
        let Some(document) = &self.document else {
            return Ok(Some(Action { create: self.new_tasks(&variables)?, ..Action::default() }));
        };
        let document = document.fill(&variables)?;
        add_document(&mut variables, turn.documents, &document);
        if let Some(otherwise) = self.otherwise.as_ref().filter(|_| lacks_lock) {
            let changes = vec![Change::Patch(otherwise.object(&variables)?.into())];
            return Ok(Some(Action { document, changes, ..Action::default() }));
        }
        if !comes_first && !holds(&variables)? {
            return Ok(None);
        }
        let reserve = self.reserve.as_ref().map(|reserve| reserve.evaluate(&variables)).transpose()?;
        let release = self.release.as_ref().map(|worker| worker.fill(&variables)).transpose()?;
        let test = self.test.as_ref().map(|test| test.object(&variables)).transpose()?.unwrap_or_default();
        let write = |target: &Target| -> Result<_, String> {
            Ok((target.document.as_ref().ok_or("it has no `document`")?.fill(&variables)?, target.changes(&variables)?))
        };
        let mut also = self.targets().iter().map(write).collect::<Result<Vec<_>, _>>()?;
        let create = self.new_tasks(&variables)?;
        Ok(Some(Action { document, changes: also.remove(0).1, test, also, reserve, release, create, report: None }))
    }
}

impl Target {
    /// Each expression that gives a change, with its key.
    pub(super) fn expressions(&self) -> impl Iterator<Item = (&'static str, &Expression)> {
        let Self { put, patch, incr, add, remove, .. } = self;
        let all = [("put", put), ("patch", patch), ("incr", incr), ("add", add), ("remove", remove)];
        all.into_iter().filter_map(|(key, expression)| Some((key, expression.as_ref()?)))
    }

    fn changes(&self, variables: &Variables) -> Result<Vec<Change>, String> {
        let object = |it: &Option<Expression>| it.as_ref().map(|it| it.object(variables)).transpose();
        let members = |it| object(it).map(Option::<Map<String, Json>>::unwrap_or_default);
        let mut changes = Vec::from_iter(self.delete.then_some(Change::Delete));
        changes.extend(object(&self.put)?.map(|fields| Change::Put(fields.into())));
        changes.extend(object(&self.patch)?.map(|fields| Change::Patch(fields.into())));
        for (field, by) in members(&self.incr)? {
            let by = by.as_i64().ok_or_else(|| format!("`incr` gives {by} for `{field}` instead of an integer"))?;
            changes.push(Change::Incr(field, by));
        }
        changes.extend(members(&self.add)?.into_iter().map(|(field, value)| Change::Add(field, value)));
        changes.extend(members(&self.remove)?.into_iter().map(|(field, value)| Change::Remove(field, value)));
        Ok(changes)
    }
}

impl Reserve {
    fn evaluate(&self, variables: &Variables) -> Result<(String, Amounts), String> {
        let amounts = Json::from(self.amounts.object(variables)?);
        let wrong = |_| format!("`amounts` gives {amounts}, but each amount must be an integer from 0");
        Ok((self.worker.fill(variables)?, Amounts::deserialize(&amounts).map_err(wrong)?))
    }
}
