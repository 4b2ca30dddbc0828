//! Counts the documents of a node after a replay, to compare them with the trace.

use std::iter::once;

use folkmoot_client::Client;
use folkmoot_lab::documents;
use folkmoot_lab::trace::{Counts, Plan};
use folkmoot_terminal::exit::Error;
use folkmoot_terminal::output::Table;
use serde::Serialize;
use serde_json::Value;

/// The counts of one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct NodeCounts {
    pub api: String,
    #[serde(flatten)]
    pub counts: Counts,
    pub tasks_started: u64,
    pub tasks_finished: u64,
    pub running: u64,
}

impl NodeCounts {
    /// The counts that every node must have at the end.
    pub fn expected(counts: Counts) -> Self {
        let (started, finished) = (counts.scheduled - counts.unplaceable, counts.finished);
        let api = String::from("TRACE");
        Self { api, counts, tasks_started: started, tasks_finished: finished, running: started - finished }
    }

    /// Counts the planned documents that the node has. Other documents are ignored.
    pub async fn read(client: &Client, plan: &Plan) -> Result<Self, Error> {
        let mut held = Self { api: client.api().to_owned(), ..Self::default() };
        let workers = documents::read(client, "workers").await?;
        plan.workers.iter().filter_map(|worker| workers.get(&worker.id)).for_each(|worker| held.worker(worker));
        let tasks = documents::read(client, "pods").await?;
        plan.tasks.iter().filter_map(|task| tasks.get(&task.id)).for_each(|task| held.task(task));
        Ok(held)
    }

    fn worker(&mut self, fields: &Value) {
        self.counts.workers += 1;
        self.tasks_started += fields["tasks_started"].as_u64().unwrap_or(0);
        self.tasks_finished += fields["tasks_finished"].as_u64().unwrap_or(0);
        self.running += fields["running_tasks"].as_array().map_or(0, Vec::len) as u64;
    }

    fn task(&mut self, fields: &Value) {
        let (scheduled, placed) = (!fields["scheduled_at"].is_null(), !fields["worker"].is_null());
        let deleted = fields["state"] == "deleted";
        self.counts.tasks += 1;
        self.counts.scheduled += u64::from(scheduled);
        self.counts.never_scheduled += u64::from(!scheduled);
        self.counts.deleted += u64::from(deleted);
        self.counts.unplaceable += u64::from(scheduled && !placed);
        self.counts.finished += u64::from(deleted && placed);
    }

    /// True if all counts match the trace.
    pub fn agrees(&self, expected: &Self) -> bool {
        *self == Self { api: self.api.clone(), ..expected.clone() }
    }
}

type Count = fn(&NodeCounts) -> u64;

/// A table that shows the expected counts next to the counts of each node.
pub fn table(expected: &NodeCounts, held: &[NodeCounts]) -> Table {
    let columns = || once(expected).chain(held);
    let mut table = Table::new(once("").chain(columns().map(|held| held.api.as_str())));
    let rows: [(&str, Count); 9] = [
        ("workers", |held| held.counts.workers),
        ("tasks", |held| held.counts.tasks),
        ("scheduled", |held| held.counts.scheduled),
        ("never scheduled", |held| held.counts.never_scheduled),
        ("unplaceable", |held| held.counts.unplaceable),
        ("deleted", |held| held.counts.deleted),
        ("started (counters)", |held| held.tasks_started),
        ("finished (counters)", |held| held.tasks_finished),
        ("running (sets)", |held| held.running),
    ];
    for (name, count) in rows {
        table.add_row(once(name.to_owned()).chain(columns().map(|held| count(held).to_string())));
    }
    table
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_wrong_counter_or_set_does_not_match_the_trace() {
        let counts =
            Counts { workers: 1, tasks: 2, scheduled: 1, never_scheduled: 1, deleted: 1, unplaceable: 0, finished: 1 };
        let agrees = |started: u64, running: Value| {
            let mut held = NodeCounts::default();
            held.worker(&json!({ "tasks_started": started, "tasks_finished": 1, "running_tasks": running }));
            held.task(&json!({ "state": "deleted", "scheduled_at": 1, "worker": "w" }));
            held.task(&json!({ "state": "pending" }));
            held.agrees(&NodeCounts::expected(counts))
        };
        assert!(agrees(1, json!([])));
        assert!(!agrees(2, json!([])) && !agrees(1, json!(["t"])));
    }
}
