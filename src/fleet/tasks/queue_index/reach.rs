//! Tells whether it is worth a worker's while to wait for the pending tasks of a queue.

use std::collections::BTreeMap;
use std::sync::Arc;

use folkmoot_base::tasks::BACKOFF_MAX;

use super::{IndexedTask, QueueIndex};
use crate::tasks::fit::{Offer, Unreachable};
use crate::tasks::{Requirements, TaskState};

impl QueueIndex {
    /// What the tasks of all queues require, each once.
    pub fn requirements(&self) -> impl Iterator<Item = &Requirements> {
        self.requirements.iter().map(|wanted| &**wanted)
    }

    /// `None` if some pending task of the queue can come to the worker with this `offer` within an hour. `is_served`
    /// says whether any worker can get a prerequisite in the given queue, with the given requirements.
    pub fn unreachable(
        &mut self,
        queue: &str,
        offer: &Offer,
        now_ms: u64,
        is_served: impl Fn(&str, &Requirements) -> bool,
    ) -> Option<Unreachable> {
        let mut counts = Unreachable::default();
        self.has_ready(queue, now_ms);
        let Some(pending) = self.queues.get(queue) else { return Some(counts) };
        for (wanted, count) in pending.ready.counts() {
            if offer.could_take(wanted) {
                return None;
            }
            counts.unfit += count as u64;
        }

        let horizon_ms = now_ms + BACKOFF_MAX.as_millis() as u64;
        for (_, id) in pending.later.iter().take_while(|(due_ms, _)| *due_ms <= horizon_ms) {
            if offer.could_take(&self.tasks[id].requires) {
                return None;
            }
            counts.unfit += 1;
        }
        counts.delayed = pending.later.range((horizon_ms + 1, Arc::<str>::default())..).count() as u64;

        let is_obstacle = |task: &IndexedTask| task.due_ms > horizon_ms || !is_served(&task.queue, &task.requires);
        let mut known = BTreeMap::new();
        for id in &pending.blocked {
            let task = &self.tasks[id];
            if !offer.could_take(&task.requires) {
                counts.unfit += 1;
            } else if task.due_ms > horizon_ms {
                counts.delayed += 1;
            } else if task.awaited.stuck > 0 || self.waits_for(id, is_obstacle, &mut known) {
                counts.blocked += 1;
            } else {
                return None;
            }
        }
        Some(counts)
    }

    /// True if a pending prerequisite of the task is an obstacle, however far away. `known` keeps the answer for each
    /// task on the way, so that a long chain is followed only once.
    fn waits_for<'a>(
        &'a self,
        id: &'a str,
        is_obstacle: impl Fn(&IndexedTask) -> bool,
        known: &mut BTreeMap<&'a str, bool>,
    ) -> bool {
        let mut path = vec![(id, self.graph.prerequisites_of(id))];
        while let Some((_, prerequisites)) = path.last_mut() {
            let Some(next) = prerequisites.next().map(|id| &**id) else {
                path.pop();
                continue;
            };
            let Some(task) = self.tasks.get(next).filter(|task| task.state == TaskState::Pending) else { continue };
            if known.get(next) == Some(&true) || is_obstacle(task) {
                known.extend(path.into_iter().map(|(id, _)| (id, true)));
                return true;
            }
            if known.insert(next, false).is_none() {
                path.push((next, self.graph.prerequisites_of(next)));
            }
        }
        false
    }
}
