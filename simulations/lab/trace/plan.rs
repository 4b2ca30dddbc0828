//! Converts a trace to writes in time order, and chooses a worker for each task.
//!
//! A task goes to the first worker, by id, that has enough free CPU, memory and GPU capacity. A share of a GPU is never
//! split across several GPUs.

use folkmoot_core::document::{Address, Edit, Write};
use serde_json::{Value, json};

use super::rows::{Task, Worker};
use crate::documents::{address, put};

/// The writes of one transaction.
pub type Writes = Vec<(Address, Write)>;

/// The free capacity of a worker.
struct Free {
    cpu_milli: u64,
    memory_mib: u64,
    /// The free capacity of each GPU, in thousandths.
    gpus: Vec<u64>,
}

const GPU_WHOLE_MILLI: u64 = 1_000;

/// The first steps create the workers. The events of the tasks follow in time order.
pub fn steps(mut workers: Vec<Worker>, tasks: &[Task]) -> Vec<Writes> {
    workers.sort_by(|a, b| a.id.cmp(&b.id));
    let mut free: Vec<Free> = workers.iter().map(Free::whole).collect();
    // The worker and the GPUs that each task has.
    let mut held: Vec<Option<(usize, Vec<usize>)>> = vec![None; tasks.len()];
    let mut steps: Vec<Writes> = workers.iter().map(|worker| vec![put_worker(worker)]).collect();
    for (at, step, index) in in_time_order(tasks) {
        let task = &tasks[index];
        let held = &mut held[index];
        steps.push(match step {
            ChangeOrder::Create => vec![put_task(task)],
            ChangeOrder::Schedule => {
                *held = free.iter_mut().enumerate().find_map(|(worker, free)| Some((worker, free.take(task)?)));
                scheduled(task, held.as_ref().map(|(worker, _)| &workers[*worker]), at)
            }
            ChangeOrder::EndEarlier | ChangeOrder::EndAtOnce => {
                let held = held.take();
                if let Some((worker, gpus)) = &held {
                    free[*worker].release(task, gpus);
                }
                deleted(task, held.map(|(worker, _)| &workers[worker]), at)
            }
        });
    }
    steps
}

/// The order of changes at one instant. If a task starts and ends at the same instant, its start comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ChangeOrder {
    Create,
    EndEarlier,
    Schedule,
    EndAtOnce,
}

fn in_time_order(tasks: &[Task]) -> Vec<(u64, ChangeOrder, usize)> {
    let mut steps = Vec::with_capacity(tasks.len() * 3);
    for (index, task) in tasks.iter().enumerate() {
        steps.push((task.created, ChangeOrder::Create, index));
        steps.extend(task.scheduled.map(|at| (at, ChangeOrder::Schedule, index)));
        steps.extend(task.deleted.map(|at| match task.scheduled == Some(at) {
            true => (at, ChangeOrder::EndAtOnce, index),
            false => (at, ChangeOrder::EndEarlier, index),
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

fn put_worker(worker: &Worker) -> (Address, Write) {
    let Worker { id, cpu_milli, memory_mib, gpus, gpu_model } = worker;
    let mut fields = json!({ "hostname": id, "cpu_milli": cpu_milli, "memory_mib": memory_mib, "gpus": gpus });
    if let Some(model) = gpu_model {
        fields["gpu_model"] = json!(model);
    }
    put(&format!("workers/{id}"), fields)
}

fn put_task(task: &Task) -> (Address, Write) {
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
    put(&format!("pods/{}", task.id), fields)
}

/// The writes that schedule a task. `worker` is `None` if no worker has enough free capacity.
fn scheduled(task: &Task, worker: Option<&Worker>, at: u64) -> Writes {
    let Some(worker) = worker else {
        return vec![set(task, vec![("state", json!("unplaceable")), ("scheduled_at", json!(at))])];
    };
    let fields = vec![("state", json!("running")), ("worker", json!(worker.id)), ("scheduled_at", json!(at))];
    vec![set(task, fields), count(worker, "tasks_started", task, |field, value| Edit::Add { field, value })]
}

/// The writes that mark a task as deleted. `worker` is `None` if the task never ran.
fn deleted(task: &Task, worker: Option<&Worker>, at: u64) -> Writes {
    let mut fields = vec![("state", json!("deleted")), ("deleted_at", json!(at))];
    fields.extend(task.phase.iter().map(|phase| ("phase", json!(phase))));
    let end = |worker| count(worker, "tasks_finished", task, |field, value| Edit::Remove { field, value });
    std::iter::once(set(task, fields)).chain(worker.map(end)).collect()
}

fn set(task: &Task, fields: Vec<(&str, Value)>) -> (Address, Write) {
    let set = |(field, value): (&str, Value)| Edit::Set { field: field.to_owned(), value };
    (address(&format!("pods/{}", task.id)), Write::Upsert(fields.into_iter().map(set).collect()))
}

/// Increments a counter of the worker, and changes its set of running tasks.
fn count(worker: &Worker, counter: &str, task: &Task, change: fn(String, Value) -> Edit) -> (Address, Write) {
    let count = Edit::Incr { field: counter.to_owned(), by: 1 };
    let edits = vec![count, change("running_tasks".to_owned(), json!(task.id))];
    (address(&format!("workers/{}", worker.id)), Write::Upsert(edits))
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
    fn words(step: &Writes) -> String {
        let state = match &step[0].1 {
            Write::Put(fields) => &fields["state"],
            Write::Upsert(edits) => match &edits[0] {
                Edit::Set { value, .. } => value,
                edit => panic!("{edit:?}"),
            },
            write => panic!("{write:?}"),
        };
        let worker = step.get(1).map(|(address, _)| format!(" {}", address.id()));
        format!("{} {}{}", step[0].0.id(), state.as_str().unwrap(), worker.unwrap_or_default())
    }

    /// Plans the tasks, and checks the last steps.
    fn check<const N: usize>(workers: Vec<Worker>, tasks: &[Task], expected: [&str; N]) {
        let steps = steps(workers, tasks);
        assert_eq!(steps[steps.len() - N..].iter().map(words).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_task_goes_to_the_first_worker_in_id_order_that_has_room() {
        let tasks = [task("a", 600, 0, Some(1), None), task("b", 600, 0, Some(2), None)];
        check(vec![worker("w2", 1_000, 0), worker("w1", 1_000, 0)], &tasks, ["a running w1", "b running w2"]);
    }

    #[test]
    fn a_task_without_room_is_unplaceable_and_a_deletion_frees_room() {
        let tasks = [
            task("a", 800, 0, Some(1), Some(5)),
            task("b", 800, 0, Some(2), Some(9)),
            task("c", 800, 0, Some(5), None),
        ];
        let expected = ["a running w", "b unplaceable", "a deleted w", "c running w", "b deleted"];
        check(vec![worker("w", 1_000, 0)], &tasks, expected);
    }

    #[test]
    fn a_task_that_ends_when_it_starts_still_starts_first() {
        let tasks = [task("a", 1, 3, Some(3), Some(3))];
        check(vec![worker("w", 1_000, 0)], &tasks, ["a pending", "a running w", "a deleted w"]);
    }

    #[test]
    fn an_unscheduled_task_uses_no_capacity() {
        let tasks = [task("a", 10, 0, None, Some(4)), task("b", 10, 0, None, None)];
        check(vec![worker("w", 10, 0)], &tasks, ["b pending", "a deleted"]);
    }

    #[test]
    fn a_share_of_a_gpu_comes_from_one_gpu() {
        let tasks = [("a", 1), ("b", 2), ("c", 3)].map(|(id, at)| on_gpus(id, 1, 600, at, None));
        // Task c needs 600 thousandths of one GPU, but each of the two GPUs has only 400 left.
        check(vec![worker("w", 1_000, 2)], &tasks, ["a running w", "b running w", "c unplaceable"]);
    }

    #[test]
    fn whole_gpus_are_taken_together_and_given_back() {
        let two = |id: &str, at, end| on_gpus(id, 2, 1_000, at, end);
        let tasks = [two("a", 1, Some(3)), two("b", 2, None), two("c", 4, None)];
        let expected = ["a running w", "b unplaceable", "a deleted w", "c running w"];
        check(vec![worker("w", 1_000, 3)], &tasks, expected);
    }

    #[test]
    fn a_worker_counts_each_task_that_starts_or_ends() {
        let steps = steps(vec![worker("w", 1, 0)], &[task("t", 1, 0, Some(1), Some(2))]);
        let documents: Vec<_> = steps.iter().flatten().map(|(address, _)| address.to_string()).collect();
        assert_eq!(documents, ["workers/w", "pods/t", "pods/t", "workers/w", "pods/t", "workers/w"]);
        let edits = |counter: &str, change| vec![Edit::Incr { field: counter.into(), by: 1 }, change];
        let field = String::from("running_tasks");
        let value = json!("t");
        let started = edits("tasks_started", Edit::Add { field: field.clone(), value: value.clone() });
        let finished = edits("tasks_finished", Edit::Remove { field, value });
        assert_eq!(steps[2][1].1, Write::Upsert(started));
        assert_eq!(steps[3][1].1, Write::Upsert(finished));
    }
}
