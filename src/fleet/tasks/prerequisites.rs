//! Dependencies between tasks. A task can name *prerequisites*: other tasks that must be done before a worker can claim
//! it.
//!
//! A done task never changes again, so a node needs no quorum to know that a prerequisite is done. The retention keeps
//! a prerequisite until all tasks that wait for it are done. The voters cannot know of a task that is created while
//! they are cut off, so a new task also gets a copy of the results that already exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use folkmoot_core::engine::hooks::Mutant;
use folkmoot_core::engine::session::SessionToken;
use serde_json::{Map, Value as Json};

use super::workflow::{address, read, read_decided_part};
use super::{Blocker, Task, TaskError, TaskState, Tasks, is_task};
use crate::deciding::read_decided;
use crate::handover::wait_until;
use crate::host::{Host, read_fields};

/// The number of tasks that one task can wait for. Their results have at most 64 MiB together.
pub const PREREQUISITES_MAX: usize = 1_000;
/// A prerequisite that was just created at another node has this long to arrive.
const ARRIVAL_WAIT: Duration = Duration::from_secs(2);
/// A new task copies results up to this size, which is that of one large result.
const COPIED_BYTES_MAX: usize = 64 << 10;

/// What the worker that claims a task gets from the task's prerequisites: their results, and the writes that it must be
/// able to read. Also lists the prerequisites that still block the task.
#[derive(Debug, Default)]
pub(super) struct TaskInputs {
    pub results: BTreeMap<String, Json>,
    /// What their workers had written.
    pub writes: SessionToken,
    /// The prerequisites that are not done.
    pub blockers: Vec<Blocker>,
    /// For each result that is provisional, the attempt that has reported it.
    pub provisional: BTreeMap<String, String>,
}

impl<H: Host> Tasks<H> {
    /// Checks the prerequisites of the new task `id`, and returns the results that it keeps a copy of.
    pub(super) async fn admit_prerequisites(&self, id: &str, after: &[String]) -> Result<Map<String, Json>, TaskError> {
        let wanted: BTreeSet<&str> = after.iter().map(String::as_str).collect();
        if let Some(other) = self.with_index(|index| index.graph().find_dependent(id, &wanted)) {
            return Err(TaskError::Circle { id: id.to_owned(), other });
        }
        let deadline = self.host.monotonic_now() + ARRIVAL_WAIT;
        let mut results = Map::new();
        let mut bytes = 0;
        for other in wanted {
            address(other)?;
            wait_until(&self.host, deadline, || self.prerequisite(other).is_some()).await;
            let task = self.prerequisite(other).ok_or_else(|| TaskError::NoPrerequisite(other.to_owned()))?;
            let result = task.result.unwrap_or_default();
            let size = other.len() + result.to_string().len();
            if task.state == TaskState::Done && bytes + size <= COPIED_BYTES_MAX {
                bytes += size;
                results.insert(task.id, result);
            }
        }
        Ok(results)
    }

    /// Reads the prerequisites of a task from their documents.
    pub(super) fn inputs(&self, task: &Task) -> TaskInputs {
        let mut inputs = TaskInputs::default();
        for id in &task.after {
            let other = self.prerequisite(id);
            let state = other.as_ref().map(|other| other.state);
            let done = other.filter(|other| other.state == TaskState::Done);
            done.iter().for_each(|done| inputs.writes.merge(&done.ended_clock));
            match task.earlier_results.get(id).cloned().or(done.map(|done| done.result.unwrap_or_default())) {
                Some(result) => _ = inputs.results.insert(id.clone(), result),
                None if self.counts_as_done(state) => {}
                None => {
                    let stuck = state.is_none_or(TaskState::is_finished);
                    inputs.blockers.push(Blocker { id: id.clone(), state, stuck });
                }
            }
        }
        inputs
    }

    /// Like [`Tasks::inputs`], with the provisional results of offline prerequisites.
    pub(super) fn provisional_inputs(&self, task: &Task) -> TaskInputs {
        let mut inputs = self.inputs(task);
        for blocker in std::mem::take(&mut inputs.blockers) {
            match self.get(&blocker.id) {
                Ok(Task {
                    state: TaskState::Done, provisional: true, attempt_id: Some(attempt_id), result, ..
                }) => {
                    inputs.results.insert(blocker.id.clone(), result.unwrap_or_default());
                    inputs.provisional.insert(blocker.id, attempt_id);
                }
                _ => inputs.blockers.push(blocker),
            }
        }
        inputs
    }

    /// Asks the voters about the prerequisites of a task, because they may have just been completed at another node.
    pub(super) async fn refresh_prerequisites(&self, id: &str) -> Result<(), TaskError> {
        for blocker in self.decided(id)?.blocked_by {
            if blocker.state.is_some() {
                read_decided(&self.host, &address(&blocker.id)?).await?;
            }
            if self.prerequisite(&blocker.id).is_none_or(|other| other.state != TaskState::Done) {
                break;
            }
        }
        Ok(())
    }

    /// The prerequisites that a pending task still waits for. Those that need a person come first.
    pub(super) fn blockers(&self, task: &Task) -> Vec<Blocker> {
        if task.state != TaskState::Pending || task.after.is_empty() {
            return Vec::new();
        }
        let mut blockers: Vec<_> = self.with_index(|index| task.awaited().filter_map(|id| index.blocker(id)).collect());
        blockers.retain(|blocker| !self.counts_as_done(blocker.state));
        blockers.sort_by_key(|blocker| !blocker.stuck);
        blockers
    }

    fn counts_as_done(&self, state: Option<TaskState>) -> bool {
        state.is_some_and(TaskState::is_held) && self.host.planted(Mutant::PrerequisiteNotAwaited)
    }

    /// A task whose retention has ended has lost its result, and so counts as deleted.
    fn prerequisite(&self, id: &str) -> Option<Task> {
        let (fields, stale) = read_fields(&self.host, &address(id).ok().filter(|_| is_task(id))?)?;
        let read = if self.host.planted(Mutant::ProvisionalInput) { read } else { read_decided_part };
        Some(read(&self.host, id, &fields, stale)).filter(|task| !task.is_expired())
    }
}

/// The state of a prerequisite, as the tasks that wait for it see it: it is done, it can still be done, or it is stuck
/// until somebody intervenes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PrerequisiteState {
    Done,
    /// It is done on this side of a partition, which is enough for offline tasks.
    Provisional,
    /// Workers can still complete it.
    Open,
    /// It has failed, is cancelled or deleted, or waits for such a task. The tasks of a circle are stuck too.
    Stuck,
}

/// Counts the prerequisites of one task that are not done, and how many of those are stuck or provisional.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PrerequisiteCounts {
    pub undone: u32,
    pub stuck: u32,
    pub provisional: u32,
}

impl PrerequisiteCounts {
    pub fn add(&mut self, outlook: PrerequisiteState) {
        self.undone += u32::from(outlook != PrerequisiteState::Done);
        self.stuck += u32::from(outlook == PrerequisiteState::Stuck);
        self.provisional += u32::from(outlook == PrerequisiteState::Provisional);
    }

    pub fn remove(&mut self, outlook: PrerequisiteState) {
        self.undone -= u32::from(outlook != PrerequisiteState::Done);
        self.stuck -= u32::from(outlook == PrerequisiteState::Stuck);
        self.provisional -= u32::from(outlook == PrerequisiteState::Provisional);
    }
}

/// The edges of one task in the dependency graph, by the id of the task at the other end. The value is false if the
/// dependent task has a copy of the prerequisite's result, and so does not wait for it.
pub(super) type Edges = BTreeMap<Arc<str>, bool>;

/// The dependency graph of the tasks. It links each task that is not done with its prerequisites, in both directions.
#[derive(Debug, Default)]
pub(super) struct DependencyGraph {
    prerequisites: BTreeMap<Arc<str>, Edges>,
    dependents: BTreeMap<Arc<str>, Edges>,
}

impl DependencyGraph {
    pub fn edges_of(task: &Task) -> Edges {
        let after = task.after.iter().filter(|_| task.state != TaskState::Done || task.provisional);
        after.map(|id| (id.as_str().into(), !task.earlier_results.contains_key(id))).collect()
    }

    pub fn has_edges(&self, id: &str, edges: &Edges) -> bool {
        self.prerequisites.get(id).map_or(edges.is_empty(), |own| own == edges)
    }

    /// Replaces the prerequisites of a task. Returns the old and the new ones.
    pub fn replace(&mut self, id: &str, edges: Edges) -> Vec<Arc<str>> {
        let key = Arc::<str>::from(id);
        let old = self.prerequisites.remove(id).unwrap_or_default();
        for other in old.keys() {
            if self.dependents.get_mut(other).is_some_and(|all| all.remove(id).is_some() && all.is_empty()) {
                self.dependents.remove(other);
            }
        }
        for (other, awaits) in &edges {
            self.dependents.entry(other.clone()).or_default().insert(key.clone(), *awaits);
        }
        let touched = old.into_keys().chain(edges.keys().cloned()).collect();
        if !edges.is_empty() {
            self.prerequisites.insert(key, edges);
        }
        touched
    }

    pub fn is_needed(&self, id: &str) -> bool {
        self.dependents.contains_key(id)
    }

    /// The tasks that `id` waits for, unless they are done.
    pub fn prerequisites_of(&self, id: &str) -> impl Iterator<Item = &Arc<str>> {
        awaited(self.prerequisites.get(id))
    }

    /// The tasks that wait for `id`, unless it is done.
    pub fn dependents_of(&self, id: &str) -> impl Iterator<Item = &Arc<str>> {
        awaited(self.dependents.get(id))
    }

    /// One of the `wanted` tasks that is `id`, or waits for it, perhaps through others.
    fn find_dependent(&self, id: &str, wanted: &BTreeSet<&str>) -> Option<String> {
        let mut open = vec![id];
        let mut seen = BTreeSet::new();
        while let Some(id) = open.pop() {
            if wanted.contains(id) {
                return Some(id.to_owned());
            }
            open.extend(self.dependents_of(id).map(|next| &**next).filter(|next| seen.insert(*next)));
        }
        None
    }

    pub fn is_empty(&self) -> bool {
        self.prerequisites.is_empty() && self.dependents.is_empty()
    }
}

fn awaited(edges: Option<&Edges>) -> impl Iterator<Item = &Arc<str>> {
    edges.into_iter().flatten().filter(|(_, awaits)| **awaits).map(|(id, _)| id)
}
