//! Adds to a worker how many tasks it has started and finished, and to a host the work of its automatic workers.

use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::Tasks;
use folkmoot_fleet::tasks::tally::AttemptCounts;
use folkmoot_fleet::workers::automatic::HOSTNAME;
use folkmoot_fleet::workers::{COLLECTION, Worker, figures};
use serde_json::{Map, Value as Json};

use crate::data::DataNode;
use crate::fleet::hosted_workers::HostedWorkers;

/// Works out the figures of the workers in one answer.
pub(super) struct WorkerFigures {
    tasks: Tasks<DataNode>,
    hosted: HostedWorkers,
}

impl WorkerFigures {
    pub fn of(node: &DataNode) -> Self {
        Self { tasks: Tasks::on(node.clone()), hosted: HostedWorkers::of(node) }
    }

    /// Completes the worker whose document has these fields. This locks the replica.
    pub fn add_to(&self, mut worker: Worker, fields: &Map<String, Json>) -> Worker {
        let mut counts = self.tasks.with_index(|index| figures::count(&worker.id, fields, index.tally()));
        if worker.hosts().next().is_none() {
            for (id, resolved) in self.hosted.on(&worker.id) {
                counts.add(self.tasks.with_index(|index| figures::count(&id, &resolved.view.fields, index.tally())));
                let running = self.tasks.with_index(|index| index.held_by().get(&id).cloned()).unwrap_or_default();
                let requester = &self.tasks.host.requester;
                worker.running_tasks.extend(running.into_iter().filter(|task| requester.may_read_task(task)));
            }
        }
        if worker.node.is_some() {
            let hostname = fields.get(HOSTNAME).and_then(Json::as_str).unwrap_or(&worker.id);
            counts.add(self.of_ended_processes(&worker.id, hostname));
        }
        let AttemptCounts { started, finished, failed, lost } = counts;
        Worker { tasks_started: started, tasks_finished: finished, tasks_failed: failed, tasks_lost: lost, ..worker }
    }

    /// The attempts of the workers that were called `HOST-PID`, as the clients name them, and have been removed.
    /// Without them, a host would lose its figures ten minutes after each restart of its workers.
    fn of_ended_processes(&self, member: &str, hostname: &str) -> AttemptCounts {
        let prefix = format!("{hostname}-");
        let mut sum = AttemptCounts::default();
        for (worker, counts) in self.tasks.with_index(|index| index.tally().served_by(member, &prefix)) {
            let name = format!("{COLLECTION}/{worker}");
            let is_process = worker[prefix.len()..].parse::<u32>().is_ok();
            if is_process && !self.tasks.host.read_replica(|replica| replica.state().is_visible(&name)) {
                sum.add(counts);
            }
        }
        sum
    }
}
