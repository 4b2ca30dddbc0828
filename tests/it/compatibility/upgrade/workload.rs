//! Writes at all hosts during an upgrade, and remembers what they have acknowledged.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use serde_json::{Value, json};

use super::PROGRESS_LIMIT;
use crate::harness::{Cluster, Http, Node, until};

const PAUSE: Duration = Duration::from_millis(100);
/// The costlier writes come once in this many rounds.
pub const CYCLE: usize = 10;
const JSON: &str = "application/json";
const OPS: &str = "application/vnd.folkmoot.ops+json";

pub struct Workload {
    hosts: Vec<Http>,
    /// For each host, the number of rounds whose document it has acknowledged.
    progress: Vec<Cell<usize>>,
    /// The acknowledged values, by the document's name and a JSON pointer into its fields. `None` is a deletion.
    values: RefCell<BTreeMap<(String, String), Option<Value>>>,
    increments: Cell<u64>,
    /// Increments that may have reached their node, but were not acknowledged. Each may count once.
    doubtful_increments: Cell<u64>,
    pub tasks: RefCell<BTreeSet<String>>,
}

#[derive(PartialEq)]
enum Outcome {
    Acknowledged,
    Unknown,
    NotSent,
}

impl Workload {
    pub async fn new(cluster: &Cluster) -> Self {
        let schema = json!({ "fields": { "owner": { "type": "quorum" } } });
        cluster[0].http.ask("PUT", "/v1/schemas/notes", &[], schema).await.ok();
        cluster[0].http.incr("counters/all", "n", 1).await.ok();
        cluster.agree().await;
        Self {
            hosts: cluster.nodes.iter().map(|node| node.http.clone()).collect(),
            progress: vec![Cell::new(0); cluster.nodes.len()],
            values: RefCell::default(),
            increments: Cell::new(1),
            doubtful_increments: Cell::new(0),
            tasks: RefCell::default(),
        }
    }

    /// Writes at the first `hosts` hosts until the steps have ended. Each host has a writer of its own, so that one
    /// that restarts or has no quorum does not slow down the others.
    pub async fn during(&self, hosts: usize, steps: impl Future<Output = ()>) {
        let is_done = &Cell::new(false);
        let writers = join_all((0..hosts).map(|host| async move {
            for round in (0..).take_while(|_| !is_done.get()) {
                self.write(host, round).await;
                tokio::time::sleep(PAUSE).await;
            }
        }));
        let steps = async {
            steps.await;
            is_done.set(true);
        };
        tokio::join!(writers, steps);
    }

    /// Waits until each running host has acknowledged a further cycle of writes.
    pub async fn goes_on(&self, cluster: &Cluster) {
        let before = self.progress.clone();
        until("further writes at each host", PROGRESS_LIMIT, async || {
            let lags = |host: &usize| cluster[*host].runs() && self.progress[*host].get() < before[*host].get() + CYCLE;
            (0..self.hosts.len()).find(lags).map_or(Ok(()), |host| Err(format!("not at host {host}")))
        })
        .await;
    }

    /// Writes a document, an increment and a leaf of a nested object. Once in each cycle, it also creates a task,
    /// deletes the document, or lets a quorum decide one of its fields.
    pub async fn write(&self, host: usize, round: usize) {
        let accepts =
            async |method, path: &str, body| self.send(host, method, path, JSON, body).await == Outcome::Acknowledged;
        let id = format!("{host}-{round}");
        let note = format!("notes/{id}");
        let path = format!("/v1/docs/{note}");
        if accepts("PUT", &path, json!({ "round": round })).await {
            self.progress[host].update(|rounds| rounds + 1);
            if round % CYCLE != 3 {
                self.expect(&note, "/round", Some(json!(round)));
            } else if accepts("DELETE", &path, Value::Null).await {
                self.expect(&note, "", None);
            }
            if round % CYCLE == 6
                && accepts("PATCH", &format!("{path}?durability=quorum"), json!({ "owner": id })).await
            {
                self.expect(&note, "/owner", Some(json!(id)));
            }
        }

        match self.send(host, "PATCH", "/v1/docs/counters/all", OPS, json!([{ "field": "n", "incr": 1 }])).await {
            Outcome::Acknowledged => self.increments.update(|count| count + 1),
            Outcome::Unknown => self.doubtful_increments.update(|count| count + 1),
            Outcome::NotSent => {}
        }

        // Each host edits only its own object, so no leaf may be overruled.
        let nested = format!("nested/{}", round / 100);
        let leaf = json!({ "hosts": { host.to_string(): { round.to_string(): round } } });
        if accepts("PATCH", &format!("/v1/docs/{nested}?upsert=true"), leaf).await {
            self.expect(&nested, &format!("/hosts/{host}/{round}"), Some(json!(round)));
        }

        let task = json!({ "queue": "work", "payload": id });
        if round.is_multiple_of(CYCLE) && accepts("POST", &format!("/v1/tasks/{id}"), task).await {
            self.expect(&format!("tasks/{id}"), "/payload", Some(json!(id)));
            self.tasks.borrow_mut().insert(id);
        }
    }

    /// Checks that every node has every acknowledged write.
    pub async fn check(&self, cluster: &Cluster) {
        cluster.agree_within(PROGRESS_LIMIT).await;
        for node in &cluster.nodes {
            self.check_node(node).await;
        }
        let values = self.values.borrow();
        let decisions = values.keys().filter(|(_, pointer)| pointer == "/owner").count();
        let deletions = values.values().filter(|value| value.is_none()).count();
        let leaves = values.keys().filter(|(name, _)| name.starts_with("nested/")).count();
        let tasks = self.tasks.borrow().len();
        let increments = self.increments.get() - 1;
        assert!(decisions > 0 && deletions > 0 && leaves > 0 && tasks > 0 && increments > 0);
        println!(
            "{} values, with {decisions} decisions, {deletions} deletions, {leaves} leaves and {tasks} tasks; \
             {increments} increments, and {} in doubt",
            values.len(),
            self.doubtful_increments.get(),
        );
    }

    async fn check_node(&self, node: &Node) {
        let mut documents = BTreeMap::new();
        for collection in ["notes", "nested", "tasks"] {
            let listed = node.http.list(collection).await;
            documents.extend(listed.into_iter().map(|(id, fields)| (format!("{collection}/{id}"), fields)));
        }
        let count = node.http.fields("counters/all").await["n"].as_u64().unwrap();
        let possible = self.increments.get()..=self.increments.get() + self.doubtful_increments.get();
        assert!(possible.contains(&count), "{} counts {count}, outside {possible:?}", node.launch.name);
        for ((name, pointer), expected) in self.values.borrow().iter() {
            let found = documents.get(name).and_then(|fields| fields.pointer(pointer));
            assert_eq!(found, expected.as_ref(), "{pointer} of {name} at {}", node.launch.name);
        }
    }

    fn expect(&self, document: &str, pointer: &str, value: Option<Value>) {
        self.values.borrow_mut().insert((document.to_owned(), pointer.to_owned()), value);
    }

    async fn send(&self, host: usize, method: &str, path: &str, media: &str, body: Value) -> Outcome {
        let body = if body.is_null() { String::new() } else { body.to_string() };
        match self.hosts[host].send(method, path, &[("content-type", media)], body).await {
            Ok(reply) if reply.status < 300 => Outcome::Acknowledged,
            Err(error) if error.is_connect() => Outcome::NotSent,
            _ => Outcome::Unknown,
        }
    }
}
