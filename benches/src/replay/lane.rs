//! A lane is the only writer of its share of the documents. It writes through one node.
//!
//! A batch with an unknown outcome must not be repeated blindly, because it increments counters. The lane is the only
//! writer of these counters, so their values show if the batch was applied.

use std::collections::BTreeMap;
use std::time::Duration;

use folkmoot_client::Client;
use folkmoot_client::address::encode;
use folkmoot_core::document;
use folkmoot_core::document::Address;
use folkmoot_lab::documents;
use folkmoot_lab::trace::Write;
use folkmoot_terminal::exit::Error;
use indicatif::ProgressBar;
use serde_json::Value;

/// The maximum number of writes in a batch. They share one fsync and one round trip. A write has about 300 bytes, so
/// the batch stays far below a node's size limit.
const BATCH_WRITES_MAX: usize = 100;
/// The maximum number of waiting writes that a lane examines to fill a batch.
const WAITING_MAX: usize = 400;
const TRIES_MAX: u32 = 10;
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// A worker's counters. They count the tasks that have started and finished on the worker.
const COUNTERS: [&str; 2] = ["tasks_started", "tasks_finished"];

/// The writes and batches that a lane has sent.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sent {
    pub writes: u64,
    pub batches: u64,
    pub retries: u64,
}

#[derive(Debug)]
pub struct Lane {
    client: Client,
    bar: ProgressBar,
    sent: Sent,
    /// How many times this lane has incremented the counters of each worker.
    counted: BTreeMap<Address, u64>,
}

impl Lane {
    pub fn new(client: Client, bar: ProgressBar) -> Self {
        Self { client, bar, sent: Sent::default(), counted: BTreeMap::new() }
    }

    /// Sends all writes in order.
    pub async fn run(mut self, writes: Vec<Write>) -> Result<Sent, Error> {
        let (mut writes, mut waiting) = (writes.into_iter(), Vec::new());
        loop {
            waiting.extend(writes.by_ref().take(WAITING_MAX - waiting.len()));
            if waiting.is_empty() {
                return Ok(self.sent);
            }
            let batch = cut(&mut waiting, BATCH_WRITES_MAX);
            self.send(&batch).await?;
            self.on_written(&batch);
        }
    }

    async fn send(&mut self, batch: &[Write]) -> Result<(), Error> {
        let writes: Vec<_> = batch.iter().map(|write| (write.address.clone(), write.write.clone())).collect();
        let mut tries = 0;
        loop {
            let Err(error) = documents::send(&self.client, &writes, "local").await else { return Ok(()) };
            let unknown = error.is_unknown();
            tries += 1;
            if !(unknown || error.may_retry()) || tries >= TRIES_MAX {
                return Err(error.into());
            }
            self.sent.retries += 1;
            tokio::time::sleep(Duration::from_millis(100 << tries.min(6)).min(BACKOFF_MAX)).await;
            if unknown && self.arrived(batch).await? {
                return Ok(());
            }
        }
    }

    /// Checks if the node applied a batch whose outcome is unknown. A batch is atomic, so it is enough to check the
    /// counters of one worker.
    async fn arrived(&self, batch: &[Write]) -> Result<bool, Error> {
        // A batch without counters may be repeated: it sets the same values again.
        let Some(Write { address, counted, .. }) = batch.iter().find(|write| write.counted > 0) else {
            return Ok(false);
        };
        let path = format!("/v1/docs/{}", encode(address.as_str(), true));
        let mut tries = 0;
        let worker: Value = loop {
            match self.client.read(&path).await {
                Ok(worker) => break worker,
                Err(error) if tries >= TRIES_MAX => return Err(error.into()),
                Err(_) => tries += 1,
            }
            tokio::time::sleep(BACKOFF_MAX / 5).await;
        };
        let now: u64 = COUNTERS.iter().filter_map(|counter| worker["fields"][*counter].as_u64()).sum();
        let before = self.counted.get(address).copied().unwrap_or(0);
        if now != before && now != before + counted {
            return Err(Error::Failed(format!(
                "{address}: another program changes its counters; stop it and try again"
            )));
        }
        Ok(now != before)
    }

    fn on_written(&mut self, batch: &[Write]) {
        for write in batch.iter().filter(|write| write.counted > 0) {
            *self.counted.entry(write.address.clone()).or_default() += write.counted;
        }
        self.sent.writes += batch.len() as u64;
        self.sent.batches += 1;
        self.bar.inc(batch.iter().map(|write| write.steps).sum());
    }
}

/// Takes the next batch from the waiting writes, the oldest first.
///
/// A batch contains at most one write per document. Later edits of the document are merged into that write. A write
/// that cannot be merged waits for a later batch. All later writes of the same document also wait.
fn cut(waiting: &mut Vec<Write>, writes_max: usize) -> Vec<Write> {
    let mut batch: Vec<Write> = Vec::new();
    // The index of each document in the batch, or `None` if a write to the document has to wait.
    let mut places: BTreeMap<Address, Option<usize>> = BTreeMap::new();
    for write in std::mem::take(waiting) {
        match places.get(&write.address) {
            None if batch.len() < writes_max => {
                places.insert(write.address.clone(), Some(batch.len()));
                batch.push(write);
            }
            Some(Some(place)) if join(&mut batch[*place], &write) => {}
            _ => {
                places.insert(write.address.clone(), None);
                waiting.push(write);
            }
        }
    }
    batch
}

fn join(first: &mut Write, later: &Write) -> bool {
    let (document::Write::Upsert(edits), document::Write::Upsert(more)) = (&mut first.write, &later.write) else {
        return false;
    };
    edits.extend(more.iter().cloned());
    first.steps += later.steps;
    first.counted += later.counted;
    true
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::Router;
    use axum::extract::State;
    use axum::http::StatusCode;
    use axum::routing::{get, post};
    use folkmoot_core::document::Edit;
    use folkmoot_lab::trace::{Plan, Task, Worker};
    use serde_json::json;
    use tokio::net::TcpListener;

    use super::*;

    /// A fake node that stores one worker's counter. It answers the first batch with a timeout error. If `applies` is
    /// true, it still applies that batch.
    #[derive(Debug, Default)]
    struct Flaky {
        applies: bool,
        batches: u32,
        started: u64,
    }

    type Shared = Arc<Mutex<Flaky>>;

    async fn batch(State(flaky): State<Shared>, batch: String) -> StatusCode {
        let batch: Value = serde_json::from_str(&batch).unwrap();
        let mut flaky = flaky.lock().unwrap();
        flaky.batches += 1;
        let first = flaky.batches == 1;
        if !first || flaky.applies {
            let operations = batch["writes"].as_array().unwrap().iter().flat_map(|w| w["ops"].as_array().unwrap());
            flaky.started += operations.filter(|operation| operation["field"] == "tasks_started").count() as u64;
        }
        if first { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::OK }
    }

    async fn worker(State(flaky): State<Shared>) -> String {
        json!({ "fields": { "tasks_started": flaky.lock().unwrap().started } }).to_string()
    }

    /// Places three tasks in one batch. Returns the node's task counter and the number of batches that it received.
    async fn place_three(node: Flaky) -> Result<(u64, u32), Error> {
        let flaky = Arc::new(Mutex::new(node));
        let router = Router::new().route("/v1/batch", post(batch)).route("/v1/docs/workers/w", get(worker));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(&listener.local_addr().unwrap().to_string()).unwrap();
        let router = router.with_state(flaky.clone());
        tokio::spawn(async move { axum::serve(listener, router).await });
        let task = |id: &str| Task { id: id.to_owned(), scheduled: Some(1), ..Task::default() };
        let worker = Worker { id: "w".into(), ..Worker::default() };
        let plan = Plan::new(vec![worker], ["a", "b", "c"].map(task).to_vec());
        let writes = plan.steps.into_iter().flatten().filter(|write| write.counted > 0).collect();
        Lane::new(client, ProgressBar::hidden()).run(writes).await?;
        let flaky = flaky.lock().unwrap();
        Ok((flaky.started, flaky.batches))
    }

    #[tokio::test]
    async fn a_batch_of_unknown_outcome_counts_once_whether_it_arrived_or_not() {
        let arrived = place_three(Flaky { applies: true, ..Flaky::default() }).await.unwrap();
        assert_eq!(arrived, (3, 1), "it had arrived and must not be sent again");
        let lost = place_three(Flaky::default()).await.unwrap();
        assert_eq!(lost, (3, 2), "it had not arrived and must be sent again");
        let error = place_three(Flaky { started: 1, ..Flaky::default() }).await.unwrap_err();
        assert!(error.to_string().contains("another program changes its counters"), "{error}");
    }

    fn put_of(name: &str) -> Write {
        Write { write: document::Write::Put(Default::default()), ..Write::edits(name, Vec::new()) }
    }

    fn edits(name: &str, of: &[i64]) -> Write {
        let edits = of.iter().map(|by| Edit::Incr { field: "n".into(), by: *by }).collect();
        Write { steps: of.len() as u64, ..Write::edits(name, edits) }
    }

    #[test]
    fn a_documents_writes_keep_their_order_over_batches() {
        let (a, b) = ("t/a", "t/b");
        let mut waiting = vec![put_of(a), edits(a, &[1]), edits(b, &[2]), edits(a, &[3]), edits(b, &[4])];
        assert_eq!(cut(&mut waiting, 10), [put_of(a), edits(b, &[2, 4])]);
        assert_eq!(cut(&mut waiting, 10), [edits(a, &[1, 3])]);
        assert!(waiting.is_empty() && cut(&mut waiting, 10).is_empty());
    }

    #[test]
    fn a_put_after_edits_makes_later_writes_wait() {
        let mut waiting = vec![edits("t/a", &[1]), put_of("t/a"), edits("t/a", &[2])];
        assert_eq!(cut(&mut waiting, 10), [edits("t/a", &[1])]);
        assert_eq!(cut(&mut waiting, 10), [put_of("t/a")]);
        assert_eq!(cut(&mut waiting, 10), [edits("t/a", &[2])]);
    }

    #[test]
    fn a_full_batch_leaves_the_rest_in_order() {
        let mut waiting: Vec<Write> = (0..5).map(|n| edits(&format!("t/{n}"), &[0])).collect();
        waiting.push(edits("t/4", &[1]));
        assert_eq!(cut(&mut waiting, 3).len(), 3);
        assert_eq!(cut(&mut waiting, 3)[1], edits("t/4", &[0, 1]));
    }
}
