//! The clients of a soak. Each request goes to a random node, even if that node is down or cut off.

use std::collections::BTreeSet;
use std::time::Duration;

use folkmoot_client::{Body, Client, Terms};
use folkmoot_contract::{
    Acknowledgement, InboxItem, LockRequest, NewMessage, QueueClaim, QueueClaimRequest, TaskResult,
};
use folkmoot_fleet::tasks::TaskSpec;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::faults::RECOVERY;
use super::requests::Requests;
use crate::load::latency::Recent;
use crate::load::ledger::{COLLECTION, COUNTER, Ledger};
use crate::load::report::Criterion;

/// A node and a filtered watch each keep their last 65,536 events. At about 40 writes per second, these buffers are
/// full after half an hour. If they filled later, their growth would look like a leak.
const WRITE_PAUSE: Duration = Duration::from_millis(20);
/// The writes go to a window of this many documents, which moves over all documents during the run. So documents get
/// their last write throughout the run. If a watch loses such a write, no later write hides that from the final check.
const WINDOW: usize = 20;
/// The pause between two locks, two tasks, or two messages.
const PAUSE: Duration = Duration::from_secs(1);
/// The pause after the end of the load, while tasks or messages are left.
const DRAIN_PAUSE: Duration = Duration::from_millis(100);
const LEASE_MS: u64 = 3_000;
/// The name of the lock, the queue, the worker and the inbox.
const NAME: &str = "soak";

#[derive(Debug)]
pub struct Workload<'a> {
    pub clients: &'a [Client],
    pub ledger: &'a Ledger,
    pub recent: &'a Recent,
    pub start: Instant,
    pub length: Duration,
    /// It must be longer than a fault.
    pub message_ttl: Duration,
    pub requests: Mutex<Requests>,
}

impl Workload<'_> {
    /// Returns the criteria of the locks, the tasks and the messages.
    pub async fn run(&self) -> [Criterion; 3] {
        let ((), locks, tasks, messages) = tokio::join!(self.documents(), self.locks(), self.tasks(), self.messages());
        [locks, tasks, messages]
    }

    async fn documents(&self) {
        while self.is_loading() {
            let progress = self.start.elapsed().div_duration_f64(self.length).min(1.0);
            let first = (progress * (self.ledger.documents() - WINDOW) as f64) as usize;
            let document = first + rand::random_range(0..WINDOW);
            let (node, path) = (rand::random_range(0..self.clients.len()), format!("/v1/docs/{COLLECTION}/{document}"));
            // Each node has its own text, so the sides of a partition cause no conflicts.
            let text = format!("{:032x}", rand::random::<u128>());
            let ops = json!([{ "field": COUNTER, "incr": 1 }, { "field": format!("text{node}"), "set": text }]);
            let (client, upsert, terms) = (&self.clients[node], format!("{path}?upsert=true"), Terms::default());
            let write = client.send(Method::PATCH, &upsert, Some(Body::operations(ops)), &terms);
            match self.timed("write", Some(node), write).await {
                Ok(_) => {
                    self.ledger.on_acknowledged(document);
                    let _ = self.timed("read", Some(node), client.get(&path)).await;
                }
                Err(error) if error.may_retry() => {}
                Err(_) => self.ledger.on_unknown(document),
            }
            sleep(WRITE_PAUSE).await;
        }
    }

    async fn locks(&self) -> Criterion {
        let (mut grants, mut last, mut wrong) = (0, 0, Vec::new());
        while self.adds_more(grants) {
            // Each request has its own holder. So no grant can repeat an earlier one.
            let holder = format!("{NAME}-{}", self.start.elapsed().as_millis());
            let request = LockRequest { holder, lease_ms: LEASE_MS, wait_ms: 0, request: None };
            if let Ok(grant) = self.timed("lock", None, self.any().locks().acquire(NAME, &request)).await {
                if grant.token <= last {
                    wrong.push(format!("the token {} came after {last}", grant.token));
                }
                (grants, last) = (grants + 1, grant.token);
                let _ = self.counted(self.any().locks().release(NAME, grant.token)).await;
            }
            sleep(PAUSE).await;
        }
        Criterion::without("each grant of the lock has a higher token", &wrong, grants, "grants")
    }

    async fn tasks(&self) -> Criterion {
        let (mut open, mut completed, mut wrong, mut created) = (BTreeSet::new(), BTreeSet::new(), Vec::new(), 0);
        let spec = TaskSpec { queue: NAME.to_owned(), max_attempts: 1_000, backoff_ms: 100, ..TaskSpec::default() };
        let claim = QueueClaimRequest { worker: NAME.to_owned(), lease_ms: LEASE_MS, wait_ms: 0, host: None };
        while self.adds_more(created) || self.waits_for(&open) {
            let id = format!("{NAME}-{}", self.start.elapsed().as_millis());
            if self.adds_more(created) && self.counted(self.any().tasks().create(&id, &spec)).await.is_ok() {
                open.insert(id);
                created += 1;
            }
            while let Ok(QueueClaim::Claimed(it)) =
                self.timed("claim", None, self.any().queues().claim(NAME, &claim)).await
            {
                let (id, result) = (it.task.id, TaskResult { token: it.token, result: json!(null) });
                if completed.contains(&id) {
                    wrong.push(format!("the completed task {id} was claimed again"));
                    break;
                }
                if self.counted(self.any().tasks().complete(&id, &result)).await.is_ok() {
                    completed.insert(id);
                }
            }
            // A cluster keeps finished tasks until somebody deletes them.
            let client = self.any();
            let done = self.counted(client.tasks().list(Some(NAME.to_owned()), Some("done".to_owned()), None)).await;
            for task in done.map(|page| page.items).unwrap_or_default() {
                open.remove(&task.id);
                let _ = self.counted(client.delete(&format!("/v1/docs/tasks/{}", task.id))).await;
            }
            self.pause().await;
        }
        wrong.extend(open.iter().map(|id| format!("the task {id} was never done")));
        Criterion::without("each task is done, and not claimed again", &wrong, created, "tasks")
    }

    async fn messages(&self) -> Criterion {
        let (mut open, mut received, mut wrong, mut sent) = (BTreeSet::new(), BTreeSet::new(), Vec::new(), 0);
        let mut position: Option<String> = None;
        while self.adds_more(sent) || self.waits_for(&open) {
            let (id, ttl_ms) = (self.start.elapsed().as_millis().to_string(), self.message_ttl.as_millis() as u64);
            let message = NewMessage { id: Some(id.clone()), ttl_ms: Some(ttl_ms), ..NewMessage::new(NAME, "hello") };
            if self.adds_more(sent) && self.timed("message", None, self.any().messages().send(&message)).await.is_ok() {
                open.insert(id);
                sent += 1;
            }
            let client = self.any();
            if let Ok(page) = self.counted(client.messages().read(NAME, None, None, position.clone(), 256)).await {
                for item in page.items {
                    match item {
                        InboxItem::Message(it) if received.insert(it.id.clone()) => _ = open.remove(&it.id),
                        InboxItem::Message(it) => wrong.push(format!("the message {} came twice", it.id)),
                        InboxItem::Dropped(_) => wrong.push("the mailbox dropped messages".to_owned()),
                    }
                }
                let handled = Acknowledgement { position: page.next.clone(), task: None };
                let _ = self.counted(client.messages().acknowledge(NAME, &handled)).await;
                position = Some(page.next);
            }
            self.pause().await;
        }
        wrong.extend(open.iter().map(|id| format!("the message {id} never came")));
        Criterion::without("each message comes once", &wrong, sent, "messages")
    }

    fn any(&self) -> &Client {
        &self.clients[rand::random_range(0..self.clients.len())]
    }

    fn is_loading(&self) -> bool {
        self.start.elapsed() < self.length
    }

    /// In a short run, each request of a client can meet a fault. The client then continues until one succeeds.
    fn adds_more(&self, successes: u64) -> bool {
        self.is_loading() || successes == 0 && self.has_time()
    }

    /// After the load, a client waits for the `open` items.
    fn waits_for(&self, open: &BTreeSet<String>) -> bool {
        !open.is_empty() && self.has_time()
    }

    fn has_time(&self) -> bool {
        self.start.elapsed() < self.length + RECOVERY
    }

    async fn pause(&self) {
        sleep(if self.is_loading() { PAUSE } else { DRAIN_PAUSE }).await;
    }

    /// Like [`Workload::counted_at`], and records the latency of a success.
    async fn timed<T>(
        &self,
        kind: &'static str,
        node: Option<usize>,
        request: impl Future<Output = Result<T, folkmoot_client::Error>>,
    ) -> Result<T, folkmoot_client::Error> {
        let before = Instant::now();
        self.counted_at(node, request).await.inspect(|_| self.recent.lock().add(kind, before.elapsed()))
    }

    async fn counted<T>(
        &self,
        request: impl Future<Output = Result<T, folkmoot_client::Error>>,
    ) -> Result<T, folkmoot_client::Error> {
        self.counted_at(None, request).await
    }

    /// Pass the `node` if the request needs no other node.
    async fn counted_at<T>(
        &self,
        node: Option<usize>,
        request: impl Future<Output = Result<T, folkmoot_client::Error>>,
    ) -> Result<T, folkmoot_client::Error> {
        let (before, result) = (self.start.elapsed(), request.await);
        self.requests.lock().add(
            node,
            before..self.start.elapsed(),
            result.as_ref().err().map(folkmoot_client::Error::cause),
        );
        result
    }
}
