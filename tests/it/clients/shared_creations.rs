//! Pushes and messages share requests and syncs, and keep all that they promise in a request of their own.

use folkmoot_client::{Client, ProblemKind, SessionOptions};
use folkmoot_contract::NewMessage;
use folkmoot_contract::base::tasks::TaskSpec;
use futures::future::join_all;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, Node};

const MANY: usize = 300;
/// The number of messages that a mailbox keeps.
const KEPT: usize = 1_000;

fn client_of(node: &Node) -> Client {
    Client::new(&format!("127.0.0.1:{}", node.ready.api_port())).unwrap()
}

fn task(n: usize) -> TaskSpec {
    TaskSpec { payload: n.into(), ..TaskSpec::default() }
}

/// Runs `writes`, and checks that they take far fewer than [`MANY`] syncs.
async fn sharing_syncs<T>(http: &Http, writes: impl Future<Output = T>) -> T {
    let before = http.metric("folkmoot_commits_total").await;
    let results = writes.await;
    let syncs = http.metric("folkmoot_commits_total").await - before;
    assert!(syncs <= (MANY / 4) as f64, "{syncs} syncs");
    results
}

fn post(path: &str, body: Value) -> String {
    format!("{}\n{body}\n", json!({ "method": "POST", "path": path, "content-type": "application/json" }))
}

async fn share(http: &Http, headers: &[(&str, &str)], writes: &[String]) -> Vec<Value> {
    let headers = [headers, &[("content-type", "application/x-ndjson")]].concat();
    let answer = http.send("POST", "/v1/writes", &headers, writes.concat()).await.unwrap().ok();
    answer["results"].as_array().unwrap().clone()
}

fn applied(results: &[Value]) -> Vec<bool> {
    results.iter().map(|result| result["dot"].is_string()).collect()
}

async fn next_payload(http: &Http, queue: &str) -> Value {
    let claim = json!({ "worker": "ash", "lease_ms": 600_000, "wait_ms": 20_000 });
    http.post(&format!("/v1/queues/{queue}/claim"), claim).await.ok()["task"]["payload"].clone()
}

#[tokio::test]
async fn the_pushes_and_messages_of_a_session_share_syncs_and_keep_their_order() {
    let cluster = Cluster::voting(1).await;
    let http = &cluster[0].http;
    let session = client_of(&cluster[0]).session(SessionOptions::default());

    let pushes = async { join_all((0..MANY).map(|n| session.push("mail", &task(n)).unwrap())).await };
    let pushed = sharing_syncs(http, pushes).await;
    let last = &pushed[MANY - 1].as_ref().unwrap().id;
    assert_eq!(http.get(&format!("/v1/tasks/{last}")).await.ok()["payload"], MANY - 1);
    for n in 0..20 {
        assert_eq!(next_payload(http, "mail").await, n);
    }

    let sends = async { join_all((0..MANY).map(|n| session.send(&NewMessage::new("ada", n.into())).unwrap())).await };
    let sent = sharing_syncs(http, sends).await;
    let inbox = http.get("/v1/inboxes/ada?limit=256").await.ok();
    assert_eq!(inbox["items"].as_array().unwrap().len(), 256);
    for (n, (item, sent)) in inbox["items"].as_array().unwrap().iter().zip(sent).enumerate() {
        assert_eq!((&item["body"], &item["id"]), (&json!(n), &json!(sent.unwrap().id)));
    }

    let requests = async |label: &str| http.metric_where("folkmoot_http_requests_total", label).await;
    assert_eq!(requests("\"/v1/queues/{queue}\"").await, MANY as f64);
    assert_eq!(requests("\"/v1/messages\"").await, MANY as f64);
    assert!((2.0..=(MANY / 4) as f64).contains(&requests("/v1/writes").await));
}

#[tokio::test]
async fn the_concurrent_tasks_of_a_plain_client_share_syncs_and_get_their_own_errors() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let client = client_of(&cluster[0]);
    // The last task has the id of the first, and the one before is not valid.
    let create = async |n: usize| {
        let spec = TaskSpec { max_attempts: u32::from(n != MANY - 2), ..task(n) };
        client.tasks().create(&format!("t {}", n % (MANY - 1)), &spec).await
    };
    let created = sharing_syncs(http, join_all((0..MANY).map(create))).await;
    let refusals = Vec::from_iter(created.into_iter().filter_map(Result::err).map(|error| error.kind()));
    assert_eq!(refusals.len(), 2);
    assert!(
        refusals.contains(&Some(ProblemKind::BadTask)) && refusals.contains(&Some(ProblemKind::PreconditionFailed))
    );
    assert_eq!(http.get("/v1/tasks/t%207").await.ok()["payload"], 7);
    assert!(http.metric_where("folkmoot_http_requests_total", "/v1/writes").await >= 1.0);
}

#[tokio::test]
async fn tasks_of_one_millisecond_keep_their_order_whatever_their_ids_also_after_a_restart() {
    let mut cluster = Cluster::voting(1).await;
    let create = |n: usize| post(&format!("/v1/tasks/{}", 9 - n), json!({ "queue": "mail", "payload": n }));
    assert_eq!(applied(&share(&cluster[0].http, &[], &Vec::from_iter((0..10).map(create))).await), [true; 10]);
    for n in 0..10 {
        if n == 5 {
            cluster[0].stop().await;
            cluster.restart(0).await;
            cluster.all_have_quorum().await;
        }
        assert_eq!(next_payload(&cluster[0].http, "mail").await, n);
    }
}

#[tokio::test]
async fn a_repeat_gets_the_same_ids_and_creates_nothing() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let number = format!("{}:1", http.get("/v1/ticket").await.ok()["ticket"].as_str().unwrap());
    let named = post("/v1/messages", json!({ "to": "ada", "body": 2, "id": "two" }));
    let writes = [
        post("/v1/queues/mail", json!({ "payload": 1 })),
        post("/v1/messages", json!({ "to": "ada", "body": 1 })),
        named.clone(),
        named,
        post("/v1/tasks/a", json!({ "queue": "mail" })),
        post("/v1/tasks/a", json!({ "queue": "mail" })),
        post("/v1/queues/mail", json!({ "payload": "after the refusal" })),
    ];
    let first = share(http, &[("folkmoot-write", &*number)], &writes).await;
    assert_eq!(applied(&first), [true, true, true, false, true, false]);
    assert_eq!((&first[3], &first[5]), (&json!({ "dot": null, "id": "two", "dropped": [] }), &Value::Null));
    assert_eq!(share(http, &[("folkmoot-write", &*number)], &writes).await, first[..5]);
    assert_eq!(http.get("/v1/queues/mail").await.ok()["tasks"]["pending"], 2);
    assert_eq!(http.get("/v1/inboxes/ada").await.ok()["items"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn what_is_forbidden_unusual_or_slow_goes_back_to_the_client() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.post("/v1/tasks/secret", json!({})).await.ok();
    let scopes = ["tasks/own-*", "messages/ada"];
    let token = http.post("/v1/tokens", json!({ "name": "own", "role": "write", "collections": scopes })).await.ok();
    let bearer = format!("Bearer {}", token["secret"].as_str().unwrap());
    let writes = [
        post("/v1/tasks/own-1", json!({})),
        post("/v1/messages", json!({ "to": "ada", "body": 1 })),
        post("/v1/tasks/other", json!({})),
        post("/v1/tasks/own-2", json!({ "after": ["secret"] })),
        post("/v1/queues/mail", json!({})),
        post("/v1/messages", json!({ "to": "bob", "body": 1 })),
        post("/v1/messages", json!({ "to": "ada", "body": 1, "task": "secret" })),
    ];
    let results = share(http, &[("authorization", &*bearer)], &writes).await;
    assert_eq!(applied(&results), [true, true, false, false, false, false, false]);
    assert_eq!(http.get("/v1/inboxes/ada").await.ok()["items"][0]["token"], "own");

    let writes = [
        post("/v1/tasks/secret/cancel", json!({})),
        post("/v1/tasks/secret%2Fagents%2Fa", json!({})),
        post("/v1/queues/mail?wait_ms=0", json!({})),
        post("/v1/queues/mail", json!({ "queue": "other" })),
        post("/v1/queues/mail", json!({ "after": ["not-here-yet"] })),
        post("/v1/messages?durability=memory", json!({ "to": "ada", "body": 1 })),
        post("/v1/queues/mail", json!({ "after": ["secret"] })),
    ];
    assert_eq!(applied(&share(http, &[], &writes).await), [false, false, false, false, false, false, true]);
    assert_eq!(http.list("tasks").await.len(), 3);
}

#[tokio::test]
async fn a_full_mailbox_refuses_or_drops_exactly_the_messages_beyond_its_limit() {
    let cluster = Cluster::start(1).await;
    let session = client_of(&cluster[0]).session(SessionOptions::default());
    let send = async |to: &str, count: usize| {
        let mut results = Vec::new();
        for chunk in Vec::from_iter(0..count).chunks(MANY) {
            results.extend(join_all(chunk.iter().map(|n| session.send(&NewMessage::new(to, json!(n))).unwrap())).await);
        }
        results
    };
    let refused = |results: &[Result<_, folkmoot_client::SessionError>]| {
        let is_full = |n: &usize| results[*n].as_ref().is_err_and(|it| it.kind() == Some(ProblemKind::MailboxFull));
        Vec::from_iter((0..results.len()).filter(is_full))
    };
    assert_eq!(refused(&send("ada", KEPT + 2).await), [KEPT, KEPT + 1]);
    let page = cluster[0].http.get("/v1/inboxes/ada?limit=3").await.ok();
    session.inbox("ada").acknowledge(page["next"].as_str().unwrap()).unwrap().await.unwrap();
    assert_eq!(refused(&send("ada", 4).await), [3]);

    let sent = Vec::from_iter(send("all", KEPT + 3).await.into_iter().map(Result::unwrap));
    assert!(sent[..KEPT].iter().all(|it| it.dropped.is_empty()));
    for (oldest, newest) in sent.iter().zip(&sent[KEPT..]) {
        assert_eq!(newest.dropped, [oldest.id.as_str()]);
    }
}
