//! Tasks for `queue work`. Each acknowledged task must end as done, with its payload as the result.

use std::cell::RefCell;
use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_contract::base::tasks::TaskSpec;
use folkmoot_terminal::exit::Error;
use serde_json::Value;

use super::fault::{Roles, name};
use super::fleet::Job;
use super::journal::{Journal, Oracle};

pub const QUEUE: &str = "work";

/// A worker returns the payload as the result.
pub fn workers(roles: Roles, lease: &str) -> Vec<Job> {
    let job = |host| {
        let arguments = ["queue", "work", QUEUE, lease, "--worker", &name(host), "--", "cat"];
        Job { host, arguments: arguments.map(String::from).to_vec() }
    };
    roles.workers().map(job).to_vec()
}

/// A task that needs no resources.
pub fn plain(payload: usize) -> TaskSpec {
    TaskSpec { queue: QUEUE.to_owned(), payload: payload.into(), ..TaskSpec::default() }
}

#[derive(Debug, Default)]
pub struct Tasks {
    /// The payloads of the tasks of this round, by id.
    pushed: RefCell<BTreeMap<String, Value>>,
}

impl Tasks {
    pub async fn push(&self, client: &Client, spec: TaskSpec, journal: &Journal) {
        match client.queues().push(&spec.queue, &spec).await {
            Ok(task) => {
                self.pushed.borrow_mut().insert(task.id, spec.payload);
            }
            Err(error) if error.may_retry() => journal.count("tasks: refused for the moment", 1),
            Err(error) => journal.violation(Oracle::Operation, &format!("cannot push a task: {error}")),
        }
    }

    pub async fn check(&self, client: &Client, journal: &Journal) {
        let pushed = self.pushed.take();
        let check = async || {
            for (id, payload) in &pushed {
                let task: Value = client.read(&format!("/v1/docs/tasks/{id}")).await?;
                if task["fields"]["state"] != "done" || task["fields"]["result"] != *payload {
                    return Err(Error::Oracle(format!("{} shows {task}", client.api())));
                }
            }
            Ok(pushed.len())
        };
        journal.settle(Oracle::Tasks, check).await;
    }
}
