//! An in-memory index of the tasks of each queue, which is updated from the changes of their documents. So claims,
//! counts and lists read no more tasks than they return.

mod contention;
mod picking;
mod reach;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use folkmoot_core::document::{Address, Document};
use folkmoot_core::engine::Now;
use folkmoot_core::engine::arrivals::STAMP_ERROR_MS;
use folkmoot_core::engine::hooks::Mutant;

use self::contention::Contention;
pub use self::picking::PATIENCE_MS;
use self::picking::{Lookahead, PassedOver, ReadyTasks, Shape};
pub(super) use self::picking::{Pick, Turn, Wish};
use super::admissions::Admissions;
use super::attempts::own_name;
use super::metrics::QueueMetrics;
use super::offline::runs_offline;
use super::prerequisites::{DependencyGraph, Edges, PrerequisiteCounts, PrerequisiteState};
use super::tally::AttemptTally;
use super::workflow::read;
use super::{ATTEMPTS, Blocker, COLLECTION, Outcome, Requirements, Task, TaskState, is_task};
use crate::host::{FellBehind, Host, read_fields};
use crate::partitions::evidence;
use crate::workers::Resources;

/// The depth of a queue: the number of its tasks in each state.
pub type Depth = BTreeMap<TaskState, u64>;

/// A queue remembers this many of the nodes that have served its offline tasks.
const SERVING_HOSTS_MAX: usize = 1_024;

/// The conditions by which a list selects tasks. The default selects all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TaskFilter<'a> {
    /// Only tasks of this queue.
    pub queue: Option<&'a str>,
    /// Only tasks in this state.
    pub state: Option<TaskState>,
    /// Only pending tasks that wait for a prerequisite.
    pub blocked: bool,
    /// Only tasks whose id starts with this text.
    pub prefix: &'a str,
}

/// Statistics of one task queue: how many tasks it has in each state, how long they have waited, and when a worker last
/// made progress.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueActivity {
    /// The name of the queue.
    pub queue: String,
    /// The number of tasks in each state.
    pub depth: Depth,
    /// The number of pending tasks that wait for a prerequisite.
    pub blocked: u64,
    /// The number of blocked tasks that go on only if somebody retries or creates a prerequisite.
    pub stuck: u64,
    /// The longest time that a task has been ready for a worker. `None` if no task is ready.
    pub waiting_ms: Option<u64>,
    /// The time since a task last became claimed, running, done or failed. `None` if this node saw no such task.
    pub idle_ms: Option<u64>,
}

/// A node's in-memory index of all tasks, by queue, state, priority and worker. It finds the next task to claim, and
/// answers counts and lists, without a scan of the documents. It uses about 400 bytes of memory for each task.
#[derive(Debug, Default)]
pub struct QueueIndex {
    /// The last change that the index contains. `None` before the first call of `refresh`.
    followed: Option<u64>,
    tasks: BTreeMap<Arc<str>, IndexedTask>,
    queues: BTreeMap<String, IndexedQueue>,
    graph: DependencyGraph,
    /// Tasks that this node is asking a quorum about.
    busy: BTreeSet<String>,
    admissions: Admissions,
    /// For each pool of this node, the first task for which it has too little room.
    passed_over: BTreeMap<String, PassedOver>,
    /// Each distinct requirement, so that its tasks share one copy.
    requirements: BTreeSet<Arc<Requirements>>,
    /// Pending tasks that somebody asked to cancel.
    cancel_requested: BTreeSet<String>,
    /// Tasks that reuse the id of a deleted task, and whose documents still show the decisions about that task.
    with_leftovers: BTreeSet<String>,
    /// Tasks that are held by a worker.
    held: BTreeSet<String>,
    /// The same tasks, by worker.
    held_by: BTreeMap<String, BTreeSet<String>>,
    tally: AttemptTally,
    /// The times that this node has measured. They outlast the tasks.
    pub metrics: QueueMetrics,
    /// Tasks with a provisional entry. The value is true if its attempt has ended, so that the voters can settle it.
    unsettled: BTreeMap<String, bool>,
    /// Tasks with attempts that run offline, and the members that serve these. A duplicate can outlast its task.
    running_offline: BTreeMap<String, Vec<String>>,
    /// Tasks that a partition may have harmed, and that have changed since this node last recorded them.
    remarkable: BTreeSet<String>,
}

/// The summary that the [`QueueIndex`] keeps of one task: just enough to order, count and select it without reading its
/// document.
#[derive(Clone, Debug, PartialEq, Eq)]
struct IndexedTask {
    queue: String,
    state: TaskState,
    cancel: bool,
    sort_key: QueueSortKey,
    requires: Arc<Requirements>,
    /// No worker gets the task before this time. The time is in ms on the monotonic clock.
    due_ms: u64,
    /// When the task got its state, or when a pending task is due. This can be before the monotonic clock began.
    since_ms: i64,
    /// The worker that holds the task.
    holder: Option<String>,
    /// The id of the attempt that holds the task.
    attempt_id: Option<Box<str>>,
    /// True if the entry of the latest attempt has arrived, and has counted as a claim of its node.
    is_counted: bool,
    created_ms: u64,
    awaited: PrerequisiteCounts,
    /// True if a task that is not done has this one as a prerequisite.
    is_needed: bool,
    is_expired: bool,
    is_offline: bool,
    /// True if the voters have not decided `state` yet.
    is_provisional: bool,
    is_unsettled: bool,
}

/// The sort key of a task in its queue: higher priorities come first, then older tasks. Both times are the time of the
/// task's creation. The first is capped at the time when the task arrived here, because its creator's clock may be
/// ahead. The second is uncapped, and breaks ties. A node creates many tasks within one millisecond, so the seq of the
/// op that created the task comes last.
type QueueSortKey = (Reverse<i64>, (u64, u64, u64));

/// The in-memory index of one task queue: the ids of its tasks, sorted by state, age, priority and due time. It finds
/// the next task to hand out, and counts tasks, without reading their documents.
#[derive(Debug, Default)]
struct IndexedQueue {
    /// The ids in each state. No set is empty.
    ids: BTreeMap<TaskState, BTreeSet<Arc<str>>>,
    /// Ready tasks, and finished ones that nobody needs. They are sorted by state and then by `since_ms`.
    by_age: BTreeSet<(TaskState, i64, Arc<str>)>,
    /// The highest `since_ms` of the tasks that a worker has or had.
    worked_ms: Option<i64>,
    ready: ReadyTasks,
    /// The number of offline tasks, in any state.
    offline: u64,
    /// The nodes that have served offline tasks, each with the time of its last attempt, like `since_ms`.
    serving_hosts: BTreeMap<String, i64>,
    /// Tasks that are not due yet, sorted by due time.
    later: BTreeSet<(u64, Arc<str>)>,
    /// Pending tasks that wait for a prerequisite. A claim never looks at them.
    blocked: BTreeSet<Arc<str>>,
    /// The number of those that are stuck.
    stuck: u64,
    contention: Contention,
    lookahead: Lookahead,
}

impl QueueIndex {
    /// True if the index has this task, and it is done, failed or cancelled.
    pub fn is_finished(&self, id: &str) -> bool {
        self.tasks.get(id).is_some_and(|task| task.state.is_finished())
    }

    /// True if the task shows a state that the voters have not decided yet.
    pub fn is_provisional(&self, id: &str) -> bool {
        self.tasks.get(id).is_some_and(|task| task.is_provisional)
    }

    /// True if the index has this task, and it can finish without a quorum. That is so for an offline task, unless it
    /// waits to be cancelled, or for a prerequisite that is no offline task.
    pub fn can_finish_offline(&self, id: &str) -> bool {
        let is_offline = |id: &str| self.tasks.get(id).is_some_and(|task| task.is_offline);
        let mut awaited = self.graph.prerequisites_of(id);
        is_offline(id)
            && !self.cancel_requested.contains(id)
            && awaited.all(|other| is_offline(other) || self.prerequisite_state(other) != PrerequisiteState::Open)
    }

    /// What a pending task waits for, besides its prerequisites.
    pub fn queue_and_requirements_if_pending(&self, id: &str) -> Option<(String, Arc<Requirements>)> {
        let task = self.tasks.get(id).filter(|task| task.state == TaskState::Pending)?;
        Some((task.queue.clone(), task.requires.clone()))
    }

    /// True if the index remembers nothing about any task.
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty() && self.graph.is_empty()
    }

    pub(super) fn graph(&self) -> &DependencyGraph {
        &self.graph
    }

    /// Describes a prerequisite, unless it is done.
    pub(super) fn blocker(&self, id: &str) -> Option<Blocker> {
        let state = self.tasks.get(id).filter(|it| !it.is_expired).map(|it| it.state);
        let outlook = self.prerequisite_state(id);
        (outlook != PrerequisiteState::Done).then(|| Blocker {
            id: id.to_owned(),
            state,
            stuck: outlook == PrerequisiteState::Stuck,
        })
    }

    /// For each of these tasks that is stuck, finds the prerequisite at which the trouble begins, however far away. It
    /// has failed, is cancelled or missing, or else belongs to a cycle.
    pub fn root_blockers<'a>(&'a self, ids: impl IntoIterator<Item = &'a str>) -> BTreeMap<&'a str, Blocker> {
        let is_unfinished = |id: &str| self.tasks.get(id).is_some_and(|task| !task.state.is_finished());
        let stuck_prerequisite = |id: &str| {
            let stuck =
                self.graph.prerequisites_of(id).find(|it| self.prerequisite_state(it) == PrerequisiteState::Stuck);
            stuck.filter(|_| is_unfinished(id)).map(|it| &**it)
        };
        // Many of the tasks can be on one long chain, which is then followed only once.
        let mut roots: BTreeMap<&str, &str> = BTreeMap::new();
        let mut blockers = BTreeMap::new();
        for id in ids {
            let is_pending = self.tasks.get(id).is_some_and(|task| task.state == TaskState::Pending);
            let Some(mut current) = stuck_prerequisite(id).filter(|_| is_pending) else { continue };
            let mut chain = BTreeSet::new();
            while !roots.contains_key(current) && chain.insert(current) {
                current = stuck_prerequisite(current).unwrap_or(current);
            }
            let root = roots.get(current).copied().unwrap_or(current);
            roots.extend(chain.into_iter().map(|link| (link, root)));
            blockers.extend(self.blocker(root).map(|blocker| (id, blocker)));
        }
        blockers
    }

    /// Since when a pending task is ready for a worker, in ms on the monotonic clock.
    pub(super) fn pending_since_ms(&self, id: &str) -> Option<i64> {
        self.tasks.get(id).filter(|task| task.state == TaskState::Pending).map(|task| task.since_ms)
    }

    pub(super) fn created_ms(&self, id: &str) -> Option<u64> {
        self.tasks.get(id).map(|task| task.created_ms)
    }

    /// The task that the worker holds under an attempt with such an id.
    pub(super) fn find_held(&self, worker: &str, is_wanted: impl Fn(&str) -> bool) -> Option<String> {
        let attempt_of = |id: &str| self.tasks.get(id)?.attempt_id.as_deref();
        self.held_by.get(worker)?.iter().find(|id| attempt_of(id).is_some_and(&is_wanted)).cloned()
    }

    /// True if no task waits for this one, and the voters have given it to this attempt. Without the id of the attempt,
    /// any holder will do, unless the task has resources to free.
    pub(super) fn is_held_and_unawaited(&self, id: &str, attempt_id: Option<&str>) -> bool {
        let Some(task) = self.tasks.get(id) else { return false };
        let is_holder = match attempt_id {
            Some(_) => task.attempt_id.as_deref() == attempt_id,
            None => task.state.is_held() && task.requires.needs.is_empty(),
        };
        is_holder && !task.is_needed && !task.is_unsettled
    }

    /// True if this node has the task.
    pub fn contains(&self, id: &str) -> bool {
        self.tasks.contains_key(id)
    }

    fn prerequisite_state(&self, id: &str) -> PrerequisiteState {
        self.tasks.get(id).map_or(PrerequisiteState::Stuck, IndexedTask::prerequisite_state)
    }

    /// Applies the changes since the last call.
    pub fn refresh<H: Host>(&mut self, host: &H) {
        let prefix = format!("{COLLECTION}/");
        let mut count = self.followed.unwrap_or_default();
        // A decision and its entry are two changes, but one read shows both.
        let mut names = Vec::new();
        let mut seen = BTreeSet::new();
        loop {
            let changed =
                if self.followed.is_some() { host.next_changed(&mut count, &prefix) } else { Err(FellBehind) };
            match changed {
                Ok(Some(name)) if seen.insert(name.clone()) => names.push(name),
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(FellBehind) => {
                    names.clear();
                    seen.clear();
                    count = host.change_count();
                    self.followed = Some(count);
                    self.read_all(host);
                }
            }
        }
        for name in &names {
            self.index_document(host, name);
        }
        self.followed = Some(count);
        self.admissions.expire(host.now().mono_ms());
    }

    fn read_all<H: Host>(&mut self, host: &H) {
        self.admissions.doubt_all(host.now().mono_ms());
        self.requirements.clear();
        (self.tasks, self.queues, self.graph, self.tally) = Default::default();
        self.cancel_requested.clear();
        self.with_leftovers.clear();
        self.held.clear();
        self.held_by.clear();
        self.unsettled.clear();
        self.running_offline.clear();
        self.remarkable.clear();
        host.document_names(&format!("{COLLECTION}/")).iter().for_each(|name| self.index_document(host, name));
    }

    fn index_document<H: Host>(&mut self, host: &H, name: &str) {
        let Ok(address) = Address::parse(name) else { return };
        if !is_task(address.id()) {
            return;
        }
        let task = read_fields(host, &address).map(|(fields, stale)| read(host, address.id(), &fields, stale));
        let now = host.now();
        self.with_leftovers.remove(address.id());
        self.with_leftovers.extend(task.iter().filter(|task| task.has_leftovers()).map(|task| task.id.clone()));
        self.index_attempts(address.id(), task.as_ref());
        if !host.planted(Mutant::TaskRoomLeaks) || task.as_ref().is_some_and(|task| task.state.is_held()) {
            self.admissions.update(address.id(), task.as_ref(), now.mono_ms());
        }
        let Some(task) = task else { return self.update(address.id(), None, Edges::new()) };
        let (created_seq, [age_ms, state_age_ms, queue_age_ms, attempts_age_ms]) = host.read_replica(|replica| {
            let document = replica.state().document(name);
            let ages_ms = ["created_ms", "state", "queue", ATTEMPTS]
                .map(|field| replica.arrival_times().age_ms(document?, field, now));
            (document.and_then(creation_seq).unwrap_or_default(), ages_ms)
        });
        let provisional_age_ms = attempts_age_ms.filter(|_| task.offline && task.provisional);
        let state_age_ms = provisional_age_ms.or(state_age_ms).or(queue_age_ms).unwrap_or_default();
        let brief = IndexedTask::of(&task, created_seq, age_ms.unwrap_or_default(), state_age_ms, now);
        let is_new_claim = self.tasks.get(address.id()).is_some_and(|old| brief.is_claim_after(old));
        self.update(address.id(), Some(brief), DependencyGraph::edges_of(&task));
        if task.state.is_finished() && host.planted(Mutant::PrerequisiteDeleted) {
            self.refile(address.id(), |brief| brief.is_needed = false);
        }
        // Otherwise the first claim would have to sort in all tasks.
        if let Some(pending) = self.queues.get_mut(&task.queue) {
            pending.move_due(now.mono_ms(), &self.tasks);
            if let Some(name) = task.latest_attempt().filter(|_| is_new_claim).and_then(|it| it.host.as_deref()) {
                pending.contention.note_claim(name, now.mono_ms().saturating_sub(attempts_age_ms.unwrap_or_default()));
                let is_of_queue = |id: &String| self.tasks.get(id.as_str()).is_some_and(|it| it.queue == task.queue);
                if self.busy.iter().any(is_of_queue) && host.read_replica(own_name).is_some_and(|own| own != name) {
                    pending.contention.note_overlap(now.mono_ms());
                }
            }
            if let Some(name) = task.attempts.last().filter(|_| task.offline).and_then(|last| last.host.clone()) {
                pending.note_serving_host(name, now.mono_ms() as i64 - attempts_age_ms.unwrap_or_default() as i64);
            }
        }
    }

    fn index_attempts(&mut self, id: &str, task: Option<&Task>) {
        self.tally.update(id, task.map_or(&[], |task| &task.attempts));
        self.unsettled.remove(id);
        self.running_offline.remove(id);
        self.remarkable.remove(id);
        let Some(task) = task else { return };
        self.remarkable.extend(evidence::is_remarkable(task).then(|| id.to_owned()));
        let unsettled = task.attempts.iter().filter(|attempt| attempt.is_unsettled());
        if let Some(has_ended) = unsettled.map(|attempt| attempt.outcome != Outcome::Running).max() {
            self.unsettled.insert(id.to_owned(), has_ended);
        }
        let running = task.attempts.iter().filter(|attempt| runs_offline(task, attempt));
        let hosts = Vec::from_iter(running.filter_map(|attempt| attempt.host.clone()));
        if !hosts.is_empty() {
            self.running_offline.insert(id.to_owned(), hosts);
        }
    }

    /// Stores a task with its prerequisites, and tells the tasks that wait for it.
    fn update(&mut self, id: &str, mut brief: Option<IndexedTask>, edges: Edges) {
        if !self.graph.has_edges(id, &edges) {
            // A missing task is stuck, and so is every task that waits for it. So the task is removed first: if the new
            // edges close a circle, the tasks of that circle then stay stuck.
            if !edges.is_empty() && self.tasks.contains_key(id) {
                self.update(id, None, Edges::new());
            }
            for other in self.graph.replace(id, edges) {
                let is_needed = self.graph.is_needed(&other);
                self.refile(&other, |brief| brief.is_needed = is_needed);
            }
        }
        if let Some(brief) = &mut brief {
            brief.is_needed = self.graph.is_needed(id);
            for other in self.graph.prerequisites_of(id) {
                brief.count_prerequisite(self.tasks.get(other).map(|it| it.since_ms), self.prerequisite_state(other));
            }
        }
        let before = self.prerequisite_state(id);
        self.set(id, brief);
        let mut changes = vec![(Arc::<str>::from(id), before, self.prerequisite_state(id))];
        while let Some((id, before, now)) = changes.pop() {
            if before == now {
                continue;
            }
            let since_ms = self.tasks.get(&id).map(|it| it.since_ms);
            for dependent in Vec::from_iter(self.graph.dependents_of(&id).cloned()) {
                let was = self.prerequisite_state(&dependent);
                self.refile(&dependent, |brief| {
                    brief.awaited.remove(before);
                    brief.count_prerequisite(since_ms, now);
                });
                let is = self.prerequisite_state(&dependent);
                changes.push((dependent, was, is));
            }
        }
    }

    /// Changes what decides the place of a task within its queue.
    fn refile(&mut self, id: &str, change: impl FnOnce(&mut IndexedTask)) {
        let only = (Bound::Included(id), Bound::Included(id));
        let Some((key, brief)) = self.tasks.range_mut::<str, _>(only).next() else { return };
        let Some(queue) = self.queues.get_mut(&brief.queue) else { return };
        queue.leave(key, brief);
        change(brief);
        queue.enter(key, brief);
    }

    fn set(&mut self, id: &str, brief: Option<IndexedTask>) {
        let brief = brief.map(|brief| IndexedTask { requires: self.shared(brief.requires), ..brief });
        let old = self.tasks.remove_entry(id);
        if let Some((key, old)) = &old {
            self.cancel_requested.remove(id);
            self.held.remove(id);
            if let Some(holder) = &old.holder
                && self.held_by.get_mut(holder).is_some_and(|ids| ids.remove(id) && ids.is_empty())
            {
                self.held_by.remove(holder);
            }
            let pending = self.queues.entry(old.queue.clone()).or_default();
            pending.leave(key, old);
            if pending.ids.is_empty() {
                self.queues.remove(&old.queue);
            }
            // Only the set and this task are left.
            if Arc::strong_count(&old.requires) == 2 {
                self.requirements.remove(&old.requires);
            }
        }
        let Some(brief) = brief else { return };
        if brief.state == TaskState::Pending && brief.cancel {
            self.cancel_requested.insert(id.to_owned());
        }
        if brief.state.is_held() {
            self.held.insert(id.to_owned());
        }
        if let Some(holder) = &brief.holder {
            self.held_by.entry(holder.clone()).or_default().insert(id.to_owned());
        }
        let key = old.map_or_else(|| id.into(), |(key, _)| key);
        self.queues.entry(brief.queue.clone()).or_default().enter(&key, &brief);
        self.tasks.insert(key, brief);
    }

    fn shared(&mut self, requires: Arc<Requirements>) -> Arc<Requirements> {
        let shared = self.requirements.get(&requires).cloned().unwrap_or(requires);
        self.requirements.insert(shared.clone());
        shared
    }

    /// The resources that tasks use on a worker. For a host, that includes those of its automatic workers.
    pub fn used_by_tasks(&self, pool: &str) -> Resources {
        self.admissions.used(pool, None)
    }

    /// Each worker on which tasks use resources, with their sum.
    pub fn resources_in_use(&self) -> impl Iterator<Item = (&str, Resources)> {
        self.admissions.pools(None).map(|pool| (pool, self.used_by_tasks(pool)))
    }

    pub(super) fn used_by_other_attempts(&self, pool: &str, attempt_id: &str) -> Resources {
        self.admissions.used(pool, Some(attempt_id))
    }

    pub(super) fn forget_attempt(&mut self, id: &str, attempt_id: &str) {
        self.admissions.forget(id, attempt_id);
    }

    pub(super) fn has_offline_tasks(&self, queue: &str) -> bool {
        self.queues.get(queue).is_some_and(|indexed| indexed.offline > 0)
    }

    /// The time when the next task of the queue is due, in ms on the monotonic clock.
    pub fn next_due_ms(&self, queue: &str) -> Option<u64> {
        self.queues.get(queue)?.later.first().map(|(at_ms, _)| *at_ms)
    }

    /// The name of each queue, with the counts of its tasks.
    pub fn depths(&self) -> impl Iterator<Item = (&str, Depth)> {
        self.queues.iter().map(|(queue, pending)| (queue.as_str(), pending.depth()))
    }

    /// The activity of each queue that has tasks, sorted by name.
    pub fn activity(&mut self, now_ms: u64) -> Vec<QueueActivity> {
        self.queues.iter_mut().map(|(queue, pending)| pending.activity(queue, now_ms, &self.tasks)).collect()
    }

    /// Like [`QueueActivity::waiting_ms`], without the tasks whose requirements are among the `unfit` ones.
    pub fn waiting_ms_without(&self, queue: &str, unfit: &BTreeSet<Requirements>, now_ms: u64) -> Option<u64> {
        let mut ready = self.queues.get(queue)?.oldest(TaskState::Pending);
        let (since_ms, _) = ready.find(|(_, id)| !unfit.contains(&self.tasks[*id].requires))?;
        Some(now_ms.saturating_sub_signed(since_ms))
    }

    /// The activity of one queue.
    pub fn activity_of(&mut self, queue: &str, now_ms: u64) -> QueueActivity {
        self.queues.get_mut(queue).unwrap_or(&mut IndexedQueue::default()).activity(queue, now_ms, &self.tasks)
    }

    /// The first `limit` ids after the id `after` that `filter` selects.
    pub fn ids(&self, filter: TaskFilter<'_>, after: Option<&str>, limit: usize) -> Vec<Arc<str>> {
        let TaskFilter { queue, state, blocked, prefix } = filter;
        let start = after.filter(|after| *after >= prefix).map_or(Bound::Included(prefix), Bound::Excluded);
        let queues = self.queues.iter().filter(|(name, _)| queue.is_none_or(|queue| queue == name.as_str()));
        let sets = queues.flat_map(|(_, it)| match blocked {
            true => vec![(&TaskState::Pending, &it.blocked)],
            false => it.ids.iter().collect(),
        });
        let sets = sets.filter(|(of, _)| state.is_none_or(|state| state == **of));
        let mut first = BTreeSet::new();
        for (_, ids) in sets {
            for id in ids.range::<str, _>((start, Bound::Unbounded)).take_while(|id| id.starts_with(prefix)) {
                first.insert(id);
                if first.len() > limit && first.pop_last() == Some(id) {
                    break;
                }
            }
        }
        first.into_iter().cloned().collect()
    }

    /// The finished tasks that no other task needs, for each queue and state. Those that finished first come first.
    pub fn finished(&self) -> impl Iterator<Item = (&str, TaskState, impl Iterator<Item = &str>)> {
        self.queues.iter().flat_map(|(queue, pending)| {
            let states = pending.ids.keys().copied().filter(|state| state.is_finished());
            states.map(move |state| (queue.as_str(), state, pending.oldest(state).map(|(_, id)| id)))
        })
    }

    /// Each queue that has failed tasks, with their number and the first of their ids.
    pub fn failed(&self) -> impl Iterator<Item = (&str, usize, &str)> {
        self.queues.iter().filter_map(|(queue, indexed)| {
            let ids = indexed.ids.get(&TaskState::Failed)?;
            Some((queue.as_str(), ids.len(), &**ids.first()?))
        })
    }

    /// Tasks that reuse the id of a deleted task, and whose documents still show the decisions about that task.
    pub fn with_leftovers(&self) -> impl Iterator<Item = &str> {
        self.with_leftovers.iter().map(String::as_str)
    }

    /// The tasks that each worker holds.
    pub fn held_by(&self) -> &BTreeMap<String, BTreeSet<String>> {
        &self.held_by
    }

    /// The attempts of each worker.
    pub fn tally(&self) -> &AttemptTally {
        &self.tally
    }

    /// Tasks that are held by a worker.
    pub fn held(&self) -> impl Iterator<Item = &str> {
        self.held.iter().map(String::as_str)
    }

    /// Tasks that have a provisional entry.
    pub fn unsettled(&self) -> impl Iterator<Item = &str> {
        self.unsettled.keys().map(String::as_str)
    }

    pub(super) fn is_unsettled(&self, id: &str) -> bool {
        self.unsettled.contains_key(id)
    }

    /// Tasks with a provisional outcome, in the order of their creation.
    pub fn awaiting_settlement(&self) -> Vec<String> {
        let mut ids =
            Vec::from_iter(self.unsettled.iter().filter(|(_, has_ended)| **has_ended).map(|(id, _)| id.clone()));
        ids.sort_by_cached_key(|id| self.tasks.get(id.as_str()).map(|task| task.sort_key.1));
        ids
    }

    pub(super) fn running_offline(&self) -> impl Iterator<Item = (&str, &[String])> {
        self.running_offline.iter().map(|(id, hosts)| (id.as_str(), hosts.as_slice()))
    }

    /// Removes and returns tasks whose [evidence] may be out of date.
    pub(crate) fn take_remarkable(&mut self, limit: usize) -> Vec<String> {
        std::iter::from_fn(|| self.remarkable.pop_first()).take(limit).collect()
    }

    /// Pending tasks that somebody asked to cancel.
    pub fn cancel_requested(&self) -> impl Iterator<Item = &str> {
        self.cancel_requested.iter().map(String::as_str)
    }
}

/// The seq of the op that wrote the time of a task's creation. It is the same at all nodes.
fn creation_seq(task: &Document) -> Option<u64> {
    task.cells_of("created_ms").flat_map(|cell| cell.live_entries()).map(|entry| entry.dot.seq()).min()
}

impl IndexedTask {
    fn of(task: &Task, created_seq: u64, age_ms: u64, state_age_ms: u64, now: Now) -> Self {
        // The clock of the task's creator may be ahead. Without this limit, the task would wait behind newer tasks.
        // It is rounded, so that tasks that arrived together get the same limit.
        let limit_ms = (now.wall_ms.saturating_sub(age_ms) + STAMP_ERROR_MS).next_multiple_of(STAMP_ERROR_MS);
        let signed = |ms: u64| i64::try_from(ms).unwrap_or(i64::MAX);
        let mut lasted_ms = signed(state_age_ms);
        if task.state == TaskState::Pending {
            lasted_ms = lasted_ms.min(signed(now.wall_ms) - signed(task.not_before_ms));
        }
        Self {
            queue: task.queue.clone(),
            state: task.state,
            cancel: task.cancel,
            sort_key: (Reverse(task.priority), (task.created_ms.min(limit_ms), task.created_ms, created_seq)),
            requires: Arc::new(task.requires.clone()),
            due_ms: now.mono_ms() + task.not_before_ms.saturating_sub(now.wall_ms),
            since_ms: signed(now.mono_ms()).saturating_sub(lasted_ms),
            holder: task.worker.clone().filter(|_| task.state.is_held()),
            attempt_id: task.attempt_id.as_deref().filter(|_| task.state.is_held()).map(Box::from),
            is_counted: task.latest_attempt().is_some_and(|attempt| attempt.host.is_some()),
            created_ms: task.created_ms,
            awaited: PrerequisiteCounts::default(),
            is_needed: false,
            is_expired: task.is_expired(),
            is_offline: task.offline,
            is_provisional: task.offline && task.provisional,
            is_unsettled: task.attempts.iter().any(|attempt| attempt.is_unsettled()),
        }
    }

    /// True if this shows a claim, with the node that has made it, that the `old` summary did not.
    fn is_claim_after(&self, old: &Self) -> bool {
        let was_ready = old.state == TaskState::Pending && self.state != TaskState::Pending;
        self.is_counted && (was_ready || !old.is_counted)
    }

    /// Counts a prerequisite, which has had its state since `since_ms`.
    fn count_prerequisite(&mut self, since_ms: Option<i64>, outlook: PrerequisiteState) {
        self.awaited.add(outlook);
        // The time for which a task was blocked does not count as waiting for a worker.
        if self.state == TaskState::Pending
            && matches!(outlook, PrerequisiteState::Done | PrerequisiteState::Provisional)
        {
            self.since_ms = self.since_ms.max(since_ms.unwrap_or(i64::MIN));
        }
    }

    fn prerequisite_state(&self) -> PrerequisiteState {
        match self.state {
            TaskState::Done if self.is_provisional => PrerequisiteState::Provisional,
            TaskState::Done if !self.is_expired => PrerequisiteState::Done,
            state if state.is_finished() || self.awaited.stuck > 0 => PrerequisiteState::Stuck,
            _ => PrerequisiteState::Open,
        }
    }

    fn shape(&self) -> Shape {
        (self.requires.clone(), self.is_offline)
    }

    fn is_blocked(&self) -> bool {
        let enough = if self.is_offline { self.awaited.provisional } else { 0 };
        self.state == TaskState::Pending && self.awaited.undone > enough
    }
}

impl IndexedQueue {
    fn enter(&mut self, id: &Arc<str>, brief: &IndexedTask) {
        self.ids.entry(brief.state).or_default().insert(id.clone());
        self.offline += u64::from(brief.is_offline);
        if brief.is_blocked() {
            self.blocked.insert(id.clone());
            self.stuck += u64::from(brief.awaited.stuck > 0);
        } else if brief.state == TaskState::Pending && !brief.cancel {
            self.later.insert((brief.due_ms, id.clone()));
        } else if brief.state.is_finished() && (brief.is_expired || !brief.is_needed && !brief.is_unsettled) {
            self.by_age.insert((brief.state, brief.since_ms, id.clone()));
        }
        if !matches!(brief.state, TaskState::Pending | TaskState::Cancelled) {
            self.worked_ms = self.worked_ms.max(Some(brief.since_ms));
        }
    }

    fn leave(&mut self, id: &Arc<str>, brief: &IndexedTask) {
        if self.ids.get_mut(&brief.state).is_some_and(|ids| ids.remove(id) && ids.is_empty()) {
            self.ids.remove(&brief.state);
        }
        if self.blocked.remove(id) {
            self.stuck -= u64::from(brief.awaited.stuck > 0);
        }
        self.by_age.remove(&(brief.state, brief.since_ms, id.clone()));
        self.ready.remove(id, brief);
        self.later.remove(&(brief.due_ms, id.clone()));
        self.offline -= u64::from(brief.is_offline);
    }

    fn note_serving_host(&mut self, name: String, at_ms: i64) {
        let last_ms = self.serving_hosts.entry(name).or_insert(at_ms);
        *last_ms = at_ms.max(*last_ms);
        if self.serving_hosts.len() > SERVING_HOSTS_MAX {
            let oldest_ms = self.serving_hosts.values().min().copied();
            self.serving_hosts.retain(|_, ms| Some(*ms) != oldest_ms);
        }
    }

    fn depth(&self) -> Depth {
        self.ids.iter().map(|(state, ids)| (*state, ids.len() as u64)).collect()
    }

    fn oldest(&self, state: TaskState) -> impl Iterator<Item = (i64, &str)> {
        let from = self.by_age.range((state, i64::MIN, Arc::<str>::default())..);
        from.take_while(move |(of, ..)| *of == state).map(|(_, since_ms, id)| (*since_ms, &**id))
    }

    fn activity(&mut self, queue: &str, now_ms: u64, tasks: &BTreeMap<Arc<str>, IndexedTask>) -> QueueActivity {
        self.move_due(now_ms, tasks);
        let age_ms = |since_ms: i64| now_ms.saturating_sub_signed(since_ms);
        let waiting_ms = self.oldest(TaskState::Pending).next().map(|(since_ms, _)| age_ms(since_ms));
        let blocked = self.blocked.len() as u64;
        let stuck = self.stuck;
        let idle_ms = self.worked_ms.map(age_ms);
        QueueActivity { queue: queue.to_owned(), depth: self.depth(), blocked, stuck, waiting_ms, idle_ms }
    }

    /// Moves all due tasks from `later` to `ready`.
    fn move_due(&mut self, now_ms: u64, tasks: &BTreeMap<Arc<str>, IndexedTask>) {
        while self.later.first().is_some_and(|(at_ms, _)| *at_ms <= now_ms) {
            let Some((_, id)) = self.later.pop_first() else { return };
            if let Some(brief) = tasks.get(&id) {
                self.by_age.insert((brief.state, brief.since_ms, id.clone()));
                self.ready.insert(id, brief);
            }
        }
    }
}

#[cfg(test)]
mod tests;
