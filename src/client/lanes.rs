//! Lets the concurrent writes of a [`Client`] and its clones share requests.
//!
//! A write that is alone in its lane is sent at once, by its caller. Any further write joins the lane's queue, and a
//! sender takes it as soon as the other ready tasks have run. Unlike the writes of a session, these writes have no
//! order and are never repeated, so several requests can be on their way.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use folkmoot_contract::{ProblemKind, Receipt, SHARED_WRITES_MAX};
use tokio::runtime::{Handle, Id};
use tokio::sync::oneshot;

use super::nodes::Request;
use super::retry::locked;
use super::shared::{self, Applied, Outcome, Terms};
use super::{Answer, Client, Error};

/// With three requests on their way, the node applies one, its disk syncs another, and the client prepares the third. So
/// each sender takes only its part of the callers. With 64 callers, two or four senders made 6 to 10 % fewer writes.
const SENDERS_MAX: usize = 3;
/// Fewer writes are not worth a further request.
const PART_MIN: usize = 16;
/// A sender waits this long for an answer before it takes the next writes. So a slow request holds up no other.
const PATIENCE: Duration = Duration::from_millis(5);
/// If a node or a proxy does not accept a shared request, all writes travel alone for this time.
const PAUSE: Duration = Duration::from_secs(10);

/// The lanes that are in use.
#[derive(Debug, Default)]
pub(super) struct Lanes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    lanes: Vec<Weak<Lane>>,
    refused_at: Option<Instant>,
}

/// Each write holds its lane until it has its result or is cancelled, so the references count the callers.
#[derive(Debug)]
struct Lane {
    /// Each runtime has its own lanes, because its senders stand still while nobody drives it.
    runtime: Id,
    terms: Terms,
    queue: Mutex<Weak<Queue>>,
}

/// Only the senders hold the queue, so the references count them.
#[derive(Debug, Default)]
struct Queue(Mutex<VecDeque<Waiting>>);

#[derive(Debug)]
struct Waiting {
    write: Arc<Request>,
    outcome: oneshot::Sender<Outcome>,
}

/// Says how a write has succeeded.
enum Reply {
    Shared(Applied),
    Alone(Answer),
}

/// Sends the write of one document, together with others if there are any.
pub(super) async fn write(client: &Client, request: Request) -> Result<Receipt, Error> {
    let answer = match share_or_send(client, request).await? {
        Reply::Shared(Applied::Written(receipt)) => return Ok(receipt),
        Reply::Shared(applied) => applied.into_answer(),
        Reply::Alone(answer) => answer,
    };
    Ok(Receipt { replayed: answer.replayed, ..client.parse(&answer)? })
}

/// Like [`write()`], for a new task or a message.
pub(super) async fn create(client: &Client, request: Request) -> Result<Answer, Error> {
    Ok(match share_or_send(client, request).await? {
        Reply::Shared(applied) => applied.into_answer(),
        Reply::Alone(answer) => answer,
    })
}

async fn share_or_send(client: &Client, request: Request) -> Result<Reply, Error> {
    let request = Arc::new(request.marked());
    let lane = enter(client, &request);
    if let Some(lane) = &lane
        && Arc::strong_count(lane) > 1
    {
        let Ok(outcome) = enqueue(client, lane, request.clone()).await else {
            let cause = "the runtime has stopped".to_owned();
            return Err(Error::NoAnswer { api: client.api().to_owned(), cause, is_write: true });
        };
        if let Some(result) = outcome {
            return result.map(Reply::Shared);
        }
    }
    client.send_request(&request).await.map(Reply::Alone)
}

/// Returns `None` if the write cannot share a request.
fn enter(client: &Client, request: &Request) -> Option<Arc<Lane>> {
    let runtime = Handle::try_current().ok()?.id();
    let terms = Terms::of(request)?;
    let mut state = locked(&client.lanes.0);
    if client.has_own_terms() || state.refused_at.is_some_and(|at| at.elapsed() < PAUSE) {
        return None;
    }
    state.lanes.retain(|lane| lane.strong_count() > 0);
    let mut open = state.lanes.iter().filter_map(Weak::upgrade);
    if let Some(lane) = open.find(|lane| lane.runtime == runtime && lane.terms == terms) {
        return Some(lane);
    }
    let lane = Arc::new(Lane { runtime, terms, queue: Mutex::default() });
    state.lanes.push(Arc::downgrade(&lane));
    Some(lane)
}

fn enqueue(client: &Client, lane: &Arc<Lane>, write: Arc<Request>) -> oneshot::Receiver<Outcome> {
    let (outcome, answered) = oneshot::channel();
    let mut open = locked(&lane.queue);
    let queue = open.upgrade().unwrap_or_default();
    locked(&queue.0).push_back(Waiting { write, outcome });
    if Arc::strong_count(&queue) <= SENDERS_MAX {
        *open = Arc::downgrade(&queue);
        // After the answer 429, each write waits for as long as its own client allows.
        let client = client.clone().with_rate_wait(Duration::ZERO);
        tokio::spawn(run_sender(client, Arc::downgrade(lane), queue));
    }
    answered
}

/// Empties the queue of a lane. The requests belong to no caller, so a cancelled write ends no other.
async fn run_sender(client: Client, lane: Weak<Lane>, queue: Arc<Queue>) {
    loop {
        // The tasks that are ready add their writes first.
        tokio::task::yield_now().await;
        let mut part = queue.take(lane.strong_count().div_ceil(SENDERS_MAX).clamp(PART_MIN, SHARED_WRITES_MAX));
        let Some((request, len)) = shared::pack(part.iter().map(|waiting| &waiting.write)) else { return };
        for unpacked in part.drain(len..).rev() {
            locked(&queue.0).push_front(unpacked);
        }
        if len == 1 {
            answer(part, Vec::new());
            continue;
        }
        let _ = tokio::time::timeout(PATIENCE, tokio::spawn(send(client.clone(), request, part))).await;
    }
}

impl Queue {
    /// Drops the cancelled writes on its way.
    fn take(&self, len_max: usize) -> Vec<Waiting> {
        let mut queue = locked(&self.0);
        std::iter::from_fn(|| queue.pop_front()).filter(|waiting| !waiting.outcome.is_closed()).take(len_max).collect()
    }
}

/// A write can come just before the last sender ends.
impl Drop for Queue {
    fn drop(&mut self) {
        answer(self.take(usize::MAX), Vec::new());
    }
}

async fn send(client: Client, request: Arc<Request>, part: Vec<Waiting>) {
    let sent = client.send_request(&request).await;
    let outcomes = match sent.and_then(|answer| shared::results_of(&client, &answer)) {
        Ok(outcomes) => outcomes,
        // Nothing was written. Each write gets its own error when it travels alone, or passes a proxy that refused it.
        Err(Error::Refused(problem)) if problem.applied() == Some(false) => {
            let has_lost_lock = problem.kind() == Some(ProblemKind::NotHolder);
            if !has_lost_lock && !Error::Refused(problem).is_temporary() {
                locked(&client.lanes.0).refused_at = Some(Instant::now());
            }
            Vec::new()
        }
        Err(error) => vec![Some(Err(error)); part.len()],
    };
    answer(part, outcomes);
}

/// A write without an outcome goes back to its caller, which sends it alone.
fn answer(writes: Vec<Waiting>, outcomes: Vec<Outcome>) {
    let mut outcomes = outcomes.into_iter();
    for waiting in writes {
        let _ = waiting.outcome.send(outcomes.next().flatten());
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use axum::Router;
    use axum::http::{HeaderMap, StatusCode, Uri};
    use futures_util::FutureExt;
    use futures_util::future::join_all;
    use serde_json::{Map, Value, json};

    use super::*;
    use crate::WriteOptions;
    use crate::http::tests::serve;

    /// The token of each request, and the ids of its writes.
    type Requests = Arc<parking_lot::Mutex<Vec<(String, Vec<String>)>>>;

    /// A node that returns the id of a document as its dot. It never answers a request with the id `slow`. It refuses
    /// shared requests with the status `refusal`, if that is set.
    async fn node(refusal: Option<u16>) -> (Client, Requests) {
        let requests = Requests::default();
        let noted = requests.clone();
        let answer = move |uri: Uri, headers: HeaderMap, body: String| async move {
            let id = |path: &str| path.rsplit('/').next().unwrap().to_owned();
            let id_in = |head: &str| id(serde_json::from_str::<Value>(head).unwrap()["path"].as_str().unwrap());
            let is_shared = uri.path() == shared::PATH;
            let ids: Vec<_> =
                if is_shared { body.lines().step_by(2).map(id_in).collect() } else { vec![id(uri.path())] };
            let token = headers.get("authorization").map_or("", |value| value.to_str().unwrap()).to_owned();
            noted.lock().push((token, ids.clone()));
            if ids.iter().any(|id| id == "slow") {
                std::future::pending::<()>().await;
            }
            let results = Vec::from_iter(ids.iter().map(|id| (id != "returned").then(|| json!({ "dot": id }))));
            let body = json!({ "dot": ids[0], "results": results, "clock": "AQ", "durability": "local" });
            (StatusCode::from_u16(refusal.filter(|_| is_shared).unwrap_or(200)).unwrap(), body.to_string())
        };
        (serve(Router::new().fallback(answer)).await, requests)
    }

    async fn put(client: &Client, id: &str) -> Result<String, Error> {
        let address = format!("docs/{id}").parse().unwrap();
        let options = WriteOptions::default();
        Ok(client.documents().put(&address, Map::new(), &options).await?.dot.unwrap())
    }

    async fn put_all(client: &Client, ids: &[&str]) {
        let dots = join_all(ids.iter().map(|id| put(client, id))).await;
        assert_eq!(Vec::from_iter(dots.into_iter().map(Result::unwrap)), ids);
    }

    /// The ids of the requests so far, sorted.
    fn taken(requests: &Requests) -> Vec<String> {
        let mut ids = Vec::from_iter(requests.lock().drain(..).map(|(_, ids)| ids.join(" ")));
        ids.sort();
        ids
    }

    #[tokio::test]
    async fn the_first_write_goes_at_once_and_the_others_share_a_request() {
        let (client, requests) = node(None).await;
        put_all(&client, &["a", "b", "returned", "c"]).await;
        assert_eq!(taken(&requests), ["a", "b returned c", "returned"]);
    }

    #[tokio::test]
    async fn slow_and_cancelled_writes_hold_up_no_other() {
        let (client, requests) = node(None).await;
        // These writes occupy all senders.
        let mut slow = pin!(join_all((0..SENDERS_MAX * PART_MIN).map(|_| put(&client, "slow"))));
        assert!(slow.as_mut().now_or_never().is_none());
        assert!(put(&client, "cancelled").now_or_never().is_none());
        let shared_requests = || requests.lock().iter().filter(|(_, ids)| ids.len() > 1).count();
        let others = async {
            while shared_requests() < SENDERS_MAX {
                tokio::task::yield_now().await;
            }
            put_all(&client, &["a", "b"]).await;
        };
        tokio::time::timeout(Duration::from_secs(20), others).await.unwrap();
        assert!(taken(&requests).iter().all(|ids| !ids.contains("cancelled")));
    }

    #[tokio::test]
    async fn writes_travel_alone_to_a_node_that_lacks_shared_requests() {
        let (client, requests) = node(Some(404)).await;
        put_all(&client, &["a", "b", "c"]).await;
        assert_eq!(taken(&requests), ["a", "b", "b c", "c"]);
        put_all(&client, &["a", "b", "c"]).await;
        assert_eq!(taken(&requests), ["a", "b", "c"]);
    }

    #[tokio::test]
    async fn writes_that_may_be_applied_are_not_sent_again() {
        let (client, requests) = node(Some(504)).await;
        let results = join_all(["a", "b", "c"].map(|id| put(&client, id))).await;
        assert!(results[1..].iter().all(|result| result.as_ref().is_err_and(Error::is_unknown)), "{results:?}");
        assert_eq!(taken(&requests), ["a", "b c"]);
    }

    #[tokio::test]
    async fn a_clone_with_another_token_shares_no_request() {
        let (client, requests) = node(None).await;
        let other = client.clone().with_token("fmt1_ci_s3cret").unwrap();
        tokio::join!(put_all(&client, &["own"; 3]), put_all(&other, &["other"; 3]));
        for (token, ids) in requests.lock().iter() {
            assert!(ids.iter().all(|id| (id == "own") == token.is_empty()), "{token}: {ids:?}");
        }
    }
}
