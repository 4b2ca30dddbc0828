//! Lets the concurrent writes of a [`Client`] and its clones share requests.
//!
//! A write that is alone in its lane is sent at once, by its caller. Any further write joins the lane's queue, and a
//! sender takes it as soon as the other ready tasks have run. Unlike the writes of a session, these writes have no
//! order and are never repeated, so several requests can be on their way.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use folkmoot_contract::{Durability, Receipt};
use tokio::runtime::{Handle, Id};
use tokio::sync::oneshot;

use super::nodes::Request;
use super::retry::locked;
use super::shared::{self, Outcome, SharedRequest};
use super::{Client, Error};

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
    lanes: Vec<Lane>,
    refused_at: Option<Instant>,
}

/// Each runtime has its own lanes, because its senders stand still while nobody drives it.
type Key = (Id, Durability);

#[derive(Debug)]
struct Lane {
    key: Key,
    /// The number of writes that have no result yet.
    callers: usize,
    senders: usize,
    queue: VecDeque<Waiting>,
}

#[derive(Debug)]
struct Waiting {
    lines: String,
    outcome: oneshot::Sender<Outcome>,
}

/// Sends the write of one document, together with others if there are any.
pub(super) async fn write(client: &Client, request: Request) -> Result<Receipt, Error> {
    let caller = Caller::enter(client, &request);
    if let Some(caller) = caller.as_ref().filter(|caller| caller.has_company)
        && let Some(result) = caller.share(&request).await
    {
        return result;
    }
    let answer = client.send(request.method, &request.path, request.body, &request.options).await?;
    Ok(Receipt { replayed: answer.replayed, ..client.parse(&answer)? })
}

impl Lanes {
    /// Opens the lane if needed, and closes it if `change` leaves it unused.
    fn change<T>(&self, key: Key, change: impl FnOnce(&mut Lane) -> T) -> T {
        let mut state = locked(&self.0);
        let lanes = &mut state.lanes;
        let at = lanes.iter().position(|lane| lane.key == key).unwrap_or(lanes.len());
        if at == lanes.len() {
            lanes.push(Lane { key, callers: 0, senders: 0, queue: VecDeque::new() });
        }
        let result = change(&mut lanes[at]);
        if lanes[at].callers == 0 && lanes[at].senders == 0 {
            lanes.swap_remove(at);
        }
        result
    }

    fn is_paused(&self) -> bool {
        locked(&self.0).refused_at.is_some_and(|at| at.elapsed() < PAUSE)
    }
}

/// Counts a write in its lane, until it has its result or is cancelled.
struct Caller<'c> {
    client: &'c Client,
    key: Key,
    has_company: bool,
}

impl<'c> Caller<'c> {
    /// Returns `None` if the write cannot share a request.
    fn enter(client: &'c Client, request: &Request) -> Option<Self> {
        if client.has_own_headers() || client.lanes.is_paused() {
            return None;
        }
        let key = (Handle::try_current().ok()?.id(), shared::durability_of(request)?);
        let has_company = client.lanes.change(key, |lane| {
            lane.callers += 1;
            lane.callers > 1
        });
        Some(Self { client, key, has_company })
    }

    async fn share(&self, request: &Request) -> Outcome {
        let (outcome, answered) = oneshot::channel();
        let waiting = Waiting { lines: shared::lines_of(request), outcome };
        let needs_sender = self.client.lanes.change(self.key, |lane| {
            lane.queue.push_back(waiting);
            let needs_sender = lane.senders < SENDERS_MAX;
            lane.senders += usize::from(needs_sender);
            needs_sender
        });
        if needs_sender {
            // After the answer 429, each write waits for as long as its own client allows.
            let client = self.client.clone().with_rate_wait(Duration::ZERO);
            tokio::spawn(Sender { client, key: self.key }.run());
        }
        answered.await.unwrap_or_else(|_| {
            let api = self.client.api().to_owned();
            let cause = "the runtime has stopped".to_owned();
            Some(Err(Error::NoAnswer { api, cause, is_write: true }))
        })
    }
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        self.client.lanes.change(self.key, |lane| lane.callers -= 1);
    }
}

/// A task that empties the queue of a lane. The requests belong to no caller, so a cancelled write ends no other.
struct Sender {
    client: Client,
    key: Key,
}

impl Sender {
    async fn run(self) {
        loop {
            // The tasks that are ready add their writes first.
            tokio::task::yield_now().await;
            let (request, callers) = self.client.lanes.change(self.key, Lane::take);
            match callers.len() {
                0 => return,
                1 => callers.into_iter().for_each(|caller| _ = caller.send(None)),
                _ => {
                    let sending = tokio::spawn(send(self.client.clone(), request.finish(), callers));
                    let _ = tokio::time::timeout(PATIENCE, sending).await;
                }
            }
        }
    }
}

/// A write can come just before the last sender ends. Its caller then sends it.
impl Drop for Sender {
    fn drop(&mut self) {
        let left = self.client.lanes.change(self.key, |lane| {
            lane.senders -= 1;
            if lane.senders == 0 { std::mem::take(&mut lane.queue) } else { VecDeque::new() }
        });
        left.into_iter().for_each(|waiting| _ = waiting.outcome.send(None));
    }
}

impl Lane {
    /// Removes the writes for the next request from the queue, and drops those that are cancelled.
    fn take(&mut self) -> (SharedRequest, Vec<oneshot::Sender<Outcome>>) {
        let mut request = SharedRequest::new(self.key.1);
        let mut callers = Vec::new();
        while callers.len() < self.callers.div_ceil(SENDERS_MAX).max(PART_MIN)
            && let Some(waiting) = self.queue.pop_front()
        {
            if waiting.outcome.is_closed() {
                continue;
            }
            // A write that does not even fit into an empty request goes back to its caller, like any single write.
            let fits = request.add(&waiting.lines);
            if fits || callers.is_empty() {
                callers.push(waiting.outcome);
            } else {
                self.queue.push_front(waiting);
            }
            if !fits {
                break;
            }
        }
        (request, callers)
    }
}

async fn send(client: Client, request: Request, callers: Vec<oneshot::Sender<Outcome>>) {
    let answer = client.send(request.method, &request.path, request.body, &request.options).await;
    let outcomes = match answer.and_then(|answer| shared::results_of(&client, &answer)) {
        Ok(outcomes) => outcomes,
        // Nothing was written. Each write gets its own error when it travels alone, or passes a proxy that refused it.
        Err(Error::Refused(problem)) if problem.applied() == Some(false) => {
            if !Error::Refused(problem).is_temporary() {
                locked(&client.lanes.0).refused_at = Some(Instant::now());
            }
            Vec::new()
        }
        Err(error) => vec![Some(Err(error)); callers.len()],
    };
    let mut outcomes = outcomes.into_iter();
    for caller in callers {
        let _ = caller.send(outcomes.next().flatten());
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;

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
