//! Adds to a worker how many tasks it has started and finished, and to a host the work of its automatic workers.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use folkmoot_fleet::Host;
use folkmoot_fleet::tasks::Tasks;
use folkmoot_fleet::tasks::tally::AttemptCounts;
use folkmoot_fleet::workers::automatic::HOSTNAME;
use folkmoot_fleet::workers::{COLLECTION, Worker, figures, worker_of};
use serde_json::{Map, Value as Json};

use crate::data::DataNode;

/// Works out the figures of the workers in one answer.
pub(super) struct WorkerFigures {
    tasks: Tasks<DataNode>,
    /// It takes a pass over all workers to find those of a host, so one pass serves the whole answer.
    on_hosts: OnceCell<BTreeMap<String, HostedWork>>,
}

/// The work of the automatic workers of one host.
#[derive(Default)]
struct HostedWork {
    counts: AttemptCounts,
    running: BTreeSet<String>,
}

impl WorkerFigures {
    pub fn of(node: &DataNode) -> Self {
        Self { tasks: Tasks::on(node.clone()), on_hosts: OnceCell::new() }
    }

    /// Completes the worker whose document has these fields. This locks the replica.
    pub fn add_to(&self, mut worker: Worker, fields: &Map<String, Json>) -> Worker {
        let mut counts = self.tasks.with_index(|index| figures::count(&worker.id, fields, index.tally()));
        if worker.hosts().next().is_none()
            && let Some(hosted) = self.on_hosts.get_or_init(|| self.work_on_hosts()).get(&worker.id)
        {
            counts.add(hosted.counts);
            let requester = &self.tasks.host.requester;
            worker.running_tasks.extend(hosted.running.iter().filter(|id| requester.may_read_task(id)).cloned());
        }
        if worker.node.is_some() {
            let hostname = fields.get(HOSTNAME).and_then(Json::as_str).unwrap_or(&worker.id);
            counts.add(self.of_ended_processes(&worker.id, hostname));
        }
        let AttemptCounts { started, finished, failed, lost } = counts;
        Worker { tasks_started: started, tasks_finished: finished, tasks_failed: failed, tasks_lost: lost, ..worker }
    }

    fn work_on_hosts(&self) -> BTreeMap<String, HostedWork> {
        let mut on_hosts = BTreeMap::<String, HostedWork>::new();
        for (id, resolved) in self.tasks.host.documents(COLLECTION, None) {
            let worker = worker_of(&id, &resolved.view.fields, false);
            for host in BTreeSet::from_iter(worker.hosts()) {
                let hosted = on_hosts.entry(host.to_owned()).or_default();
                self.tasks.with_index(|index| {
                    hosted.counts.add(figures::count(&id, &resolved.view.fields, index.tally()));
                    hosted.running.extend(index.held_by().get(&id).into_iter().flatten().cloned());
                });
            }
        }
        on_hosts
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
