//! The writes of the demo, as data.
//!
//! `elm` is the node that is cut off; `oak` and `ash` stay together.

use folkmoot_client::Client;
use folkmoot_core::document::{Address, Edit, Write};
use folkmoot_terminal::exit::Error;
use reqwest::Method;
use serde_json::{Value, json};

use crate::documents;
use crate::documents::{address, put};

pub const NAMES: [&str; 3] = ["oak", "ash", "elm"];
pub const OAK: usize = 0;
pub const ASH: usize = 1;
pub const ELM: usize = 2;

/// A group of writes that the demo sends to one node.
#[derive(Debug, Clone)]
pub struct DemoStep {
    pub node: usize,
    /// The description of the step in the report.
    pub words: String,
    request: DemoRequest,
}

#[derive(Debug, Clone)]
enum DemoRequest {
    /// An atomic batch of writes, and how many times to send it.
    Writes(Vec<(Address, Write)>, u64),
    /// The schema of the VMs.
    Schema(Value),
}

impl DemoStep {
    fn new(node: usize, words: impl Into<String>, request: DemoRequest) -> Self {
        Self { node, words: words.into(), request }
    }

    /// The number of documents and operations that this step writes.
    pub fn writes(&self) -> u64 {
        match &self.request {
            DemoRequest::Writes(writes, times) => writes.len() as u64 * times,
            DemoRequest::Schema(_) => 1,
        }
    }

    pub async fn play(&self, client: &Client) -> Result<(), Error> {
        match &self.request {
            DemoRequest::Writes(writes, times) => {
                for _ in 0..*times {
                    documents::send(client, writes, "local").await?;
                }
            }
            DemoRequest::Schema(schema) => drop(client.call::<Value>(Method::PUT, "/v1/schemas/vms", schema).await?),
        }
        Ok(())
    }
}

pub const VMS: u64 = 30;
pub const TASKS_TOGETHER: u64 = 20;
pub const TASKS_WEST: u64 = 60;
pub const TASKS_EAST: u64 = 40;
/// The value of the counter after all writes.
pub const REQUESTS: i64 = (100 + 3 + 4) + (10 * 5 + 20) + 7 * 10;

const TOTALS: &str = "fleet/totals";
pub const CONTESTED: &str = "vms/vm-07";
const CONTESTED_TOO: &str = "vms/vm-12";
const DELETED: &str = "vms/vm-21";

/// A step that increments the counter. `times` is the number of increments.
fn count(node: usize, by: i64, times: u64) -> DemoStep {
    let words = match times {
        1 => format!("{TOTALS} requests +{by}"),
        2 => format!("{TOTALS} requests +{by}, twice"),
        times => format!("{TOTALS} requests +{by}, {times} times"),
    };
    let edit = Edit::Incr { field: "requests".to_owned(), by };
    DemoStep::new(node, words, DemoRequest::Writes(vec![(address(TOTALS), Write::Upsert(vec![edit]))], times))
}

fn tasks(node: usize, prefix: &str, count: u64) -> DemoStep {
    let task = |n| put(&format!("tasks/{prefix}-{n:02}"), json!({ "payload": n, "priority": n % 3 }));
    DemoStep::new(node, format!("{count} tasks in one batch"), DemoRequest::Writes((1..=count).map(task).collect(), 1))
}

/// The writes before the split.
pub fn together() -> Vec<DemoStep> {
    let vm = |n| {
        let fields = json!({ "power_state": "running", "note": "new", "labels": ["eu", "old"] });
        put(&format!("vms/vm-{n:02}"), fields)
    };
    // Without a schema, an array merges as a single value. The labels need to merge element by element.
    let schema = json!({ "fields": { "labels": { "type": "orset" } } });
    vec![
        DemoStep::new(OAK, "the labels of VMs are a set", DemoRequest::Schema(schema)),
        DemoStep::new(OAK, format!("{VMS} VMs in one batch"), DemoRequest::Writes((1..=VMS).map(vm).collect(), 1)),
        tasks(ASH, "t", TASKS_TOGETHER),
        count(OAK, 100, 1),
        count(ASH, 1, 3),
        count(ELM, 2, 2),
    ]
}

/// Adds a value to a field, or removes one.
type LabelEdit = fn(String, Value) -> Edit;

/// The writes during the split, in order. If two writes change the same field, the later one must win.
pub fn apart() -> Vec<DemoStep> {
    let labels = |node, words: &str, edits: &[(LabelEdit, &str)]| {
        let edits = edits.iter().map(|(edit, label)| edit("labels".to_owned(), json!(label))).collect();
        let write = (address(CONTESTED), Write::Upsert(edits));
        DemoStep::new(node, format!("{CONTESTED} labels: {words}"), DemoRequest::Writes(vec![write], 1))
    };
    let add = |field, value| Edit::Add { field, value };
    let remove = |field, value| Edit::Remove { field, value };
    let set = |node, document: &str, field: &str, value: &str| {
        let write = (address(document), Write::Edits(vec![Edit::Set { field: field.to_owned(), value: json!(value) }]));
        DemoStep::new(node, format!("{document} {field} = {value}"), DemoRequest::Writes(vec![write], 1))
    };
    let delete = DemoRequest::Writes(vec![(address(DELETED), Write::Delete)], 1);
    vec![
        set(OAK, CONTESTED, "power_state", "stopped"),
        set(ELM, CONTESTED, "power_state", "paused"),
        set(ELM, CONTESTED_TOO, "note", "drain it"),
        set(ASH, CONTESTED_TOO, "note", "keep it"),
        labels(OAK, "add gpu, remove old, remove eu", &[(add, "gpu"), (remove, "old"), (remove, "eu")]),
        labels(ELM, "add spot, remove eu", &[(add, "spot"), (remove, "eu")]),
        labels(ELM, "add eu again", &[(add, "eu")]),
        DemoStep::new(OAK, format!("{DELETED} deleted"), delete),
        set(ELM, DELETED, "note", "busy"),
        count(OAK, 10, 5),
        count(ASH, 1, 20),
        count(ELM, 7, 10),
        tasks(OAK, "west", TASKS_WEST),
        tasks(ELM, "east", TASKS_EAST),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_counter_is_the_sum_of_all_increments() {
        let added = |step: &DemoStep| {
            let DemoRequest::Writes(writes, times) = &step.request else { return 0 };
            let Write::Upsert(edits) = &writes[0].1 else { return 0 };
            if let Edit::Incr { by, .. } = &edits[0] { by * *times as i64 } else { 0 }
        };
        assert_eq!(together().iter().chain(&apart()).map(added).sum::<i64>(), REQUESTS);
    }
}
