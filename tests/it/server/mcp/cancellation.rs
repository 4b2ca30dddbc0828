//! `notifications/cancelled` at `/mcp`, from a client that leaves its request open.

use serde_json::{Value, json};
use tokio::task::JoinHandle;

use super::agent::{call, post, request, succeeded};
use crate::harness::{Cluster, Http, Reply};

/// A client after `initialize`. All its calls have the id 1.
#[derive(Clone)]
struct Session {
    http: Http,
    headers: Vec<(&'static str, String)>,
}

impl Session {
    async fn begin(http: &Http) -> Self {
        let client = json!({ "name": "test", "version": "1" });
        let params = json!({ "protocolVersion": "2025-11-25", "capabilities": {}, "clientInfo": client });
        let reply =
            post(http, &[], json!({ "jsonrpc": "2.0", "id": 0, "method": "initialize", "params": params })).await;
        Self { http: http.clone(), headers: vec![("mcp-session-id", reply.header("mcp-session-id").to_owned())] }
    }

    async fn send(&self, message: Value) -> Reply {
        let headers = Vec::from_iter(self.headers.iter().map(|(name, value)| (*name, value.as_str())));
        post(&self.http, &headers, message).await
    }

    fn start(&self, tool: &str, arguments: Value) -> JoinHandle<Reply> {
        let (session, message) = (self.clone(), request(tool, arguments));
        tokio::spawn(async move { session.send(message).await })
    }

    async fn cancel(&self, id: Value) {
        let message = json!({ "jsonrpc": "2.0", "method": "notifications/cancelled", "params": { "requestId": id } });
        assert_eq!(self.send(message).await.status, 202);
    }

    /// Cancels until the call ends, because a cancellation that comes long before its request does not count.
    async fn interrupt(&self, mut call: JoinHandle<Reply>) -> Reply {
        loop {
            self.cancel(json!(1)).await;
            if let Ok(reply) = tokio::time::timeout(std::time::Duration::from_millis(100), &mut call).await {
                return reply.unwrap();
            }
        }
    }
}

#[track_caller]
fn assert_unanswered(reply: &Reply) {
    assert_eq!((reply.status, reply.header("content-type"), &*reply.body), (200, "text/event-stream", &b""[..]));
}

fn lock(holder: &str) -> Value {
    json!({ "name": "l", "holder": holder, "lease_seconds": 3_600, "wait_seconds": 30 })
}

fn claim(queue: &str, worker: &str) -> Value {
    json!({ "queue": queue, "worker": worker, "lease_seconds": 3_600, "wait_seconds": 30 })
}

#[tokio::test]
async fn a_cancelled_wait_ends_and_takes_nothing() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let grant = call(http, "acquire_lock", lock("ada")).await;
    for (tool, arguments, sign_of_waiting) in [
        ("claim_task", claim("q", "gone"), Some("/v1/workers")),
        ("acquire_lock", lock("gone"), Some("/v1/locks/l")),
        ("read_messages", json!({ "name": "gone", "wait_seconds": 30 }), None),
    ] {
        let session = Session::begin(http).await;
        let waiting = session.start(tool, arguments);
        if let Some(path) = sign_of_waiting {
            http.shows(path, |answer| answer.to_string().contains("gone")).await;
        }
        assert_unanswered(&session.interrupt(waiting).await);
    }
    http.post("/v1/queues/q", json!({ "payload": 1 })).await.ok();
    assert_eq!(call(http, "claim_task", claim("q", "bob")).await["task"]["attempt"], 1);
    call(http, "release_lock", json!({ "name": "l", "token": grant["token"] })).await;
    call(http, "acquire_lock", lock("bob")).await;
}

#[tokio::test]
async fn only_its_own_client_cancels_a_request_and_only_before_the_answer() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let grant = call(http, "acquire_lock", lock("ada")).await;
    let bob = Session::begin(http).await;
    let waiting = bob.start("acquire_lock", lock("bob"));
    http.shows("/v1/locks/l", |lock| lock["waiting"].to_string().contains("bob")).await;

    Session::begin(http).await.cancel(json!(1)).await;
    Session { headers: Vec::new(), ..bob.clone() }.cancel(json!(1)).await;
    let token = http.post("/v1/tokens", json!({ "name": "other", "role": "read" })).await.ok();
    let mut with_other_token = bob.clone();
    with_other_token.headers.push(("authorization", format!("Bearer {}", token["secret"].as_str().unwrap())));
    with_other_token.cancel(json!(1)).await;
    bob.cancel(json!(2)).await;
    bob.cancel(json!("1")).await;
    call(http, "release_lock", json!({ "name": "l", "token": grant["token"] })).await;
    let grant = succeeded(waiting.await.unwrap().ok());

    // The official SDK also cancels the finished calls of an interrupted turn, whose locks the agent relies on.
    bob.cancel(json!(1)).await;
    call(http, "acquire_lock", json!({ "name": "l", "holder": "bob", "token": grant["token"] })).await;
}

#[tokio::test]
async fn a_claim_that_is_cancelled_while_the_voters_decide_is_given_back() {
    let cluster = Cluster::voting(3).await;
    let http = &cluster[0].http;
    // The cancellation meets the claim at another step in each round. The outcome must be right at every step.
    for round in 0..20 {
        let queue = format!("q{round}");
        http.post(&format!("/v1/queues/{queue}"), json!({ "payload": 1 })).await.ok();
        let session = Session::begin(http).await;
        let claiming = session.start("claim_task", claim(&queue, "ada"));
        tokio::time::sleep(std::time::Duration::from_millis(round)).await;
        let reply = session.interrupt(claiming).await;
        let claimed = if reply.body.is_empty() {
            call(http, "claim_task", claim(&queue, "bob")).await
        } else {
            succeeded(reply.ok())
        };
        assert_eq!(claimed["task"]["attempt"], 1, "round {round}: {claimed}");
    }
}
