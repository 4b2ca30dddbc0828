//! Converts a trace to writes in time order, and chooses a worker for each task.
//!
//! A task goes to the first worker, by id, that has enough free CPU, memory and GPU capacity. A share of a GPU is never
//! split across several GPUs.

use folkmoot_core::document;
use folkmoot_core::document::{Address, Edit};
use serde_json::{Value, json};

use super::rows::{Task, Worker};
use crate::documents::{address, put};

/// A trace and its writes.
#[derive(Debug, Clone)]
pub struct Plan {
    /// The workers, sorted by id.
    pub workers: Vec<Worker>,
    pub tasks: Vec<Task>,
    /// The first steps create the workers. The events of the tasks follow in time order. Each step is one transaction.
    pub steps: Vec<Vec<Write>>,
    pub counts: Counts,
}

/// A write to one document. The same writer (a `Lane`) sends all writes of a document, so they keep their planned
/// order.
#[derive(Debug, Clone, PartialEq)]
pub struct Write {
    pub address: Address,
    /// A put, or edits.
    pub write: document::Write,
    /// The number of steps that this write adds to the progress bar. Only the first write of a step counts.
    pub steps: u64,
    /// The number of increments of a worker's counters in this write.
    pub counted: u64,
}

/// The counts of a trace. At the end, every node must have the same counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counts {
    pub workers: u64,
    pub tasks: u64,
    /// Tasks with a scheduling time; some may be unplaceable.
    pub scheduled: u64,
    pub never_scheduled: u64,
    pub deleted: u64,
    pub unplaceable: u64,
    /// Tasks that ran and were deleted.
    pub finished: u64,
}

/// The free capacity of a worker.
struct Free {
    cpu_milli: u64,
    memory_mib: u64,
    /// The free capacity of each GPU, in thousandths.
    gpus: Vec<u64>,
}

const GPU_WHOLE_MILLI: u64 = 1_000;

impl Plan {
    pub fn new(mut workers: Vec<Worker>, tasks: Vec<Task>) -> Self {
        workers.sort_by(|a, b| a.id.cmp(&b.id));
        let mut free: Vec<Free> = workers.iter().map(Free::whole).collect();
        // The worker and the GPUs that each task has.
        let mut held: Vec<Option<(usize, Vec<usize>)>> = vec![None; tasks.len()];
        let mut counts = Counts { workers: workers.len() as u64, tasks: tasks.len() as u64, ..Counts::default() };
        let mut steps: Vec<Vec<Write>> = workers.iter().map(|worker| vec![Write::worker(worker)]).collect();
        for (at, step, index) in in_time_order(&tasks) {
            let (task, held) = (&tasks[index], &mut held[index]);
            steps.push(match step {
                Step::Create => vec![Write::task(task)],
                Step::Schedule => {
                    counts.scheduled += 1;
                    *held = free.iter_mut().enumerate().find_map(|(worker, free)| Some((worker, free.take(task)?)));
                    let worker = held.as_ref().map(|(worker, _)| &workers[*worker]);
                    counts.unplaceable += u64::from(worker.is_none());
                    scheduled(task, worker, at)
                }
                Step::EndEarlier | Step::EndAtOnce => {
                    counts.deleted += 1;
                    let held = held.take();
                    if let Some((worker, gpus)) = &held {
                        counts.finished += 1;
                        free[*worker].release(task, gpus);
                    }
                    deleted(task, held.map(|(worker, _)| &workers[worker]), at)
                }
            });
        }
        counts.never_scheduled = counts.tasks - counts.scheduled;
        Self { workers, tasks, steps, counts }
    }
}

/// The order of changes at one instant. If a task starts and ends at the same instant, its start comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Create,
    EndEarlier,
    Schedule,
    EndAtOnce,
}

fn in_time_order(tasks: &[Task]) -> Vec<(u64, Step, usize)> {
    let mut steps = Vec::with_capacity(tasks.len() * 3);
    for (index, task) in tasks.iter().enumerate() {
        steps.push((task.created, Step::Create, index));
        steps.extend(task.scheduled.map(|at| (at, Step::Schedule, index)));
        steps.extend(task.deleted.map(|at| match task.scheduled == Some(at) {
            true => (at, Step::EndAtOnce, index),
            false => (at, Step::EndEarlier, index),
        }));
    }
    steps.sort_unstable();
    steps
}

impl Free {
    fn whole(worker: &Worker) -> Self {
        let gpus = vec![GPU_WHOLE_MILLI; worker.gpus as usize];
        Self { cpu_milli: worker.cpu_milli, memory_mib: worker.memory_mib, gpus }
    }

    /// Reserves capacity for the task, and returns the indexes of the chosen GPUs. Lower indexes are preferred. If the
    /// task does not fit, nothing is reserved.
    fn take(&mut self, task: &Task) -> Option<Vec<usize>> {
        let wanted = usize::try_from(task.gpus).ok()?;
        let fitting = self.gpus.iter().enumerate().filter(|(_, free)| **free >= task.gpu_milli);
        let gpus: Vec<usize> = fitting.map(|(gpu, _)| gpu).take(wanted).collect();
        if task.cpu_milli > self.cpu_milli || task.memory_mib > self.memory_mib || gpus.len() < wanted {
            return None;
        }
        self.cpu_milli -= task.cpu_milli;
        self.memory_mib -= task.memory_mib;
        for gpu in &gpus {
            self.gpus[*gpu] -= task.gpu_milli;
        }
        Some(gpus)
    }

    fn release(&mut self, task: &Task, gpus: &[usize]) {
        self.cpu_milli += task.cpu_milli;
        self.memory_mib += task.memory_mib;
        for gpu in gpus {
            self.gpus[*gpu] += task.gpu_milli;
        }
    }
}

impl Write {
    fn new((address, write): (Address, document::Write)) -> Self {
        Self { address, write, steps: 1, counted: 0 }
    }

    pub fn edits(document: &str, edits: Vec<Edit>) -> Self {
        Self::new((address(document), document::Write::Upsert(edits)))
    }

    fn worker(worker: &Worker) -> Self {
        let Worker { id, cpu_milli, memory_mib, gpus, gpu_model } = worker;
        let mut fields = json!({ "cpu_milli": cpu_milli, "memory_mib": memory_mib, "gpus": gpus });
        if let Some(model) = gpu_model {
            fields["gpu_model"] = json!(model);
        }
        Self::new(put(&format!("workers/{id}"), fields))
    }

    fn task(task: &Task) -> Self {
        let mut fields = json!({
            "state": "pending",
            "cpu_milli": task.cpu_milli,
            "memory_mib": task.memory_mib,
            "gpus": task.gpus,
            "gpu_milli": task.gpu_milli,
            "created_at": task.created,
        });
        if let Some(qos) = &task.qos {
            fields["qos"] = json!(qos);
        }
        Self::new(put(&format!("pods/{}", task.id), fields))
    }
}

/// The writes that schedule a task. `worker` is `None` if no worker has enough free capacity.
fn scheduled(task: &Task, worker: Option<&Worker>, at: u64) -> Vec<Write> {
    let Some(worker) = worker else {
        return vec![set(task, vec![("state", json!("unplaceable")), ("scheduled_at", json!(at))])];
    };
    let fields = vec![("state", json!("running")), ("worker", json!(worker.id)), ("scheduled_at", json!(at))];
    vec![set(task, fields), count(worker, "tasks_started", task, |field, value| Edit::Add { field, value })]
}

/// The writes that mark a task as deleted. `worker` is `None` if the task never ran.
fn deleted(task: &Task, worker: Option<&Worker>, at: u64) -> Vec<Write> {
    let mut fields = vec![("state", json!("deleted")), ("deleted_at", json!(at))];
    fields.extend(task.phase.iter().map(|phase| ("phase", json!(phase))));
    let end = |worker| count(worker, "tasks_finished", task, |field, value| Edit::Remove { field, value });
    std::iter::once(set(task, fields)).chain(worker.map(end)).collect()
}

fn set(task: &Task, fields: Vec<(&str, Value)>) -> Write {
    let set = |(field, value): (&str, Value)| Edit::Set { field: field.to_owned(), value };
    Write::edits(&format!("pods/{}", task.id), fields.into_iter().map(set).collect())
}

/// Increments a counter of the worker, and changes its set of running tasks.
fn count(worker: &Worker, counter: &str, task: &Task, change: fn(String, Value) -> Edit) -> Write {
    let count = Edit::Incr { field: counter.to_owned(), by: 1 };
    let edits = vec![count, change("running_tasks".to_owned(), json!(task.id))];
    Write { steps: 0, counted: 1, ..Write::edits(&format!("workers/{}", worker.id), edits) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn worker(id: &str, cpu_milli: u64, gpus: u64) -> Worker {
        Worker { id: id.to_owned(), cpu_milli, memory_mib: 1_000, gpus, ..Worker::default() }
    }

    fn task(id: &str, cpu_milli: u64, created: u64, scheduled: Option<u64>, deleted: Option<u64>) -> Task {
        Task { id: id.to_owned(), cpu_milli, memory_mib: 10, created, scheduled, deleted, ..Task::default() }
    }

    fn on_gpus(id: &str, gpus: u64, gpu_milli: u64, scheduled: u64, deleted: Option<u64>) -> Task {
        Task { gpus, gpu_milli, ..task(id, 1, 0, Some(scheduled), deleted) }
    }

    /// Describes a step: the task, its new state, and its worker, if any.
    fn words(step: &[Write]) -> String {
        let state = match &step[0].write {
            document::Write::Put(fields) => &fields["state"],
            document::Write::Upsert(edits) => match &edits[0] {
                Edit::Set { value, .. } => value,
                edit => panic!("{edit:?}"),
            },
            write => panic!("{write:?}"),
        };
        let worker = step.get(1).map(|write| format!(" {}", write.address.id()));
        format!("{} {}{}", step[0].address.id(), state.as_str().unwrap(), worker.unwrap_or_default())
    }

    /// Plans the tasks, and checks the last steps.
    fn check<const N: usize>(workers: Vec<Worker>, tasks: Vec<Task>, expected: [&str; N]) -> Counts {
        let plan = Plan::new(workers, tasks);
        let steps: Vec<String> = plan.steps[plan.workers.len()..].iter().map(|step| words(step)).collect();
        assert_eq!(steps[steps.len() - N..], expected);
        plan.counts
    }

    #[test]
    fn a_task_goes_to_the_first_worker_in_id_order_that_has_room() {
        let tasks = vec![task("a", 600, 0, Some(1), None), task("b", 600, 0, Some(2), None)];
        check(vec![worker("w2", 1_000, 0), worker("w1", 1_000, 0)], tasks, ["a running w1", "b running w2"]);
    }

    #[test]
    fn a_task_without_room_is_unplaceable_and_a_deletion_frees_room() {
        let tasks = vec![
            task("a", 800, 0, Some(1), Some(5)),
            task("b", 800, 0, Some(2), Some(9)),
            task("c", 800, 0, Some(5), None),
        ];
        let expected = ["a running w", "b unplaceable", "a deleted w", "c running w", "b deleted"];
        let counts = check(vec![worker("w", 1_000, 0)], tasks, expected);
        assert_eq!((counts.scheduled, counts.unplaceable, counts.deleted, counts.finished), (3, 1, 2, 1));
    }

    #[test]
    fn a_task_that_ends_when_it_starts_still_starts_first() {
        let tasks = vec![task("a", 1, 3, Some(3), Some(3))];
        check(vec![worker("w", 1_000, 0)], tasks, ["a pending", "a running w", "a deleted w"]);
    }

    #[test]
    fn an_unscheduled_task_uses_no_capacity() {
        let tasks = vec![task("a", 10, 0, None, Some(4)), task("b", 10, 0, None, None)];
        let counts = check(vec![worker("w", 10, 0)], tasks, ["b pending", "a deleted"]);
        assert_eq!((counts.never_scheduled, counts.deleted, counts.finished), (2, 1, 0));
    }

    #[test]
    fn a_share_of_a_gpu_comes_from_one_gpu() {
        let tasks = ["a", "b", "c"].into_iter().zip(1..).map(|(id, at)| on_gpus(id, 1, 600, at, None)).collect();
        // Task c needs 600 thousandths of one GPU, but each of the two GPUs has only 400 left.
        check(vec![worker("w", 1_000, 2)], tasks, ["a running w", "b running w", "c unplaceable"]);
    }

    #[test]
    fn whole_gpus_are_taken_together_and_given_back() {
        let two = |id: &str, at, end| on_gpus(id, 2, 1_000, at, end);
        let tasks = vec![two("a", 1, Some(3)), two("b", 2, None), two("c", 4, None)];
        let expected = ["a running w", "b unplaceable", "a deleted w", "c running w"];
        check(vec![worker("w", 1_000, 3)], tasks, expected);
    }

    #[test]
    fn a_worker_counts_each_task_that_starts_or_ends() {
        let steps = Plan::new(vec![worker("w", 1, 0)], vec![task("t", 1, 0, Some(1), Some(2))]).steps;
        let summary = |write: &Write| (write.address.to_string(), write.steps, write.counted);
        let summary: Vec<_> = steps.iter().flatten().map(summary).collect();
        let (task, counted) = (("pods/t".to_owned(), 1, 0), ("workers/w".to_owned(), 0, 1));
        let described = ("workers/w".to_owned(), 1, 0);
        assert_eq!(summary, [described, task.clone(), task.clone(), counted.clone(), task, counted]);
        let edits = |counter: &str, change| vec![Edit::Incr { field: counter.into(), by: 1 }, change];
        let (field, value) = (String::from("running_tasks"), json!("t"));
        let started = edits("tasks_started", Edit::Add { field: field.clone(), value: value.clone() });
        let finished = edits("tasks_finished", Edit::Remove { field, value });
        assert_eq!(steps[2][1].write, document::Write::Upsert(started));
        assert_eq!(steps[3][1].write, document::Write::Upsert(finished));
    }
}
