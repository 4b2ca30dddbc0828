//! A queue with workers. Each acknowledged task must end as done, with the right result.

use std::cell::RefCell;
use std::collections::BTreeMap;

use folkmoot_client::Client;
use folkmoot_terminal::exit::Error;
use reqwest::Method;
use serde_json::{Value, json};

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
    [1, roles.thin(), roles.behind_nat()[0]].map(job).to_vec()
}

#[derive(Debug, Default)]
pub struct Tasks {
    /// The payloads of the tasks of this round, by id.
    pushed: RefCell<BTreeMap<String, usize>>,
}

impl Tasks {
    pub async fn push(&self, client: &Client, payload: usize, journal: &Journal) {
        match client.call::<Value>(Method::POST, &format!("/v1/queues/{QUEUE}"), &json!({ "payload": payload })).await {
            Ok(task) => {
                self.pushed.borrow_mut().insert(task["id"].as_str().unwrap_or_default().to_owned(), payload);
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
