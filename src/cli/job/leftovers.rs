//! Decides when `queue work --until-empty` has done all that it can.

use std::collections::{BTreeMap, BTreeSet};

use folkmoot_client::{Client, DECISION_TIME, Failover};
use folkmoot_contract::OutOfReach;
use folkmoot_contract::base::shell;
use folkmoot_contract::base::tasks::BACKOFF_MAX;
use folkmoot_fleet::tasks::{Task, TaskState};
use folkmoot_terminal::output::{each, many};
use jiff::Timestamp;

use crate::queues::{QueueList, look_up, paused};

/// The pending tasks for which a worker does not wait.
#[derive(Debug, Default)]
pub struct Leftovers {
    /// Describes the tasks that the worker cannot get, or not soon.
    pub notes: Vec<String>,
    /// Names a paused queue with tasks that the worker would otherwise have done.
    pub pause: Option<String>,
}

impl Leftovers {
    /// `None` if a task can still come to the worker, or if no node can tell.
    pub async fn of(nodes: &Failover, queues: &QueueList, worker: &str) -> Option<Self> {
        let mut leftovers = Self::default();
        for queue in queues.names() {
            let counted = look_up(nodes, queue).await?;
            if counted.tasks.get(&TaskState::Pending).is_none_or(|pending| *pending == counted.stuck) {
                leftovers.note(queue, OutOfReach { blocked: counted.stuck, ..OutOfReach::default() });
                continue;
            }
            let ask = |client: Client| async move { client.queues().get_for(queue, worker).await };
            match nodes.each(DECISION_TIME, ask).await.ok()?.out_of_reach {
                Some(counts) => leftovers.note(queue, counts),
                None if counted.paused => leftovers.pause = Some(paused(queue)),
                None => return None,
            }
        }
        Some(leftovers)
    }

    fn note(&mut self, queue: &str, OutOfReach { unfit, delayed, blocked }: OutOfReach) {
        let list = format!("folkmoot task ls {} --state", shell::option("--queue", queue));
        if blocked > 0 {
            self.notes.push(format!("{} cannot go on: `{list} blocked` says why", many(blocked, "blocked task")));
        }
        if unfit > 0 {
            self.notes
                .push(format!("left {} that this worker does not fit: see `{list} pending`", many(unfit, "task")));
        }
        if delayed > 0 {
            self.notes.push(format!("left {} due in over an hour: see `{list} pending`", many(delayed, "task")));
        }
    }
}

/// The number of pending tasks that need a quorum. `None` if there are none, if an offline task can still be handed out
/// without one, or if no node can tell.
pub async fn count_if_all_need_quorum(nodes: &Failover, queues: &QueueList) -> Option<u64> {
    let mut tasks = BTreeMap::new();
    for queue in queues.names() {
        let page = async |after: Option<String>| {
            let (after, state) = (&after, TaskState::Pending.name());
            let list = |client: Client| async move {
                client.tasks().list(Some(queue.to_owned()), Some(state.to_owned()), after.clone()).await
            };
            nodes.each(DECISION_TIME, list).await
        };
        let keep = |task: Task| {
            tasks.extend(is_expected(&task).then(|| (task.id.clone(), Prospect::of(task))));
            Ok(())
        };
        each(page, keep).await.ok()?;
    }
    let pending = Vec::from_iter(tasks.keys().cloned());
    for id in &pending {
        if !needs_quorum(nodes, id, &mut tasks).await? {
            return None;
        }
    }
    Some(pending.len() as u64).filter(|count| *count > 0)
}

/// True if a worker would wait for this pending task if its node had a quorum.
fn is_expected(task: &Task) -> bool {
    let horizon_ms = Timestamp::now().as_millisecond().cast_unsigned() + BACKOFF_MAX.as_millis() as u64;
    let is_stuck = task.blocked_by.iter().any(|blocker| blocker.stuck);
    !task.cancel && !is_stuck && task.unfit.is_none() && task.not_before_ms <= horizon_ms
}

/// What decides whether a task can finish without a quorum.
struct Prospect {
    needs_quorum: bool,
    blockers: Vec<String>,
}

impl Prospect {
    fn of(task: Task) -> Self {
        Self { needs_quorum: !task.offline, blockers: task.blocked_by.into_iter().map(|blocker| blocker.id).collect() }
    }
}

/// True if the task is an ordinary one, or waits for one, however far away. `known` grows by the tasks on the way.
async fn needs_quorum(nodes: &Failover, id: &str, known: &mut BTreeMap<String, Prospect>) -> Option<bool> {
    let mut seen = BTreeSet::new();
    let mut open = vec![id.to_owned()];
    while let Some(next) = open.pop() {
        let next = next.as_str();
        if !known.contains_key(next) {
            let read = |client: Client| async move { client.tasks().get(next).await };
            known.insert(next.to_owned(), Prospect::of(nodes.each(DECISION_TIME, read).await.ok()?));
        }
        if known[next].needs_quorum {
            known.get_mut(id)?.needs_quorum = true;
            return Some(true);
        }
        open.extend(known[next].blockers.iter().filter(|blocker| seen.insert((*blocker).clone())).cloned());
    }
    Some(false)
}
