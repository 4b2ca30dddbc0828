//! Waiting for tasks and locks, in Rust and on the command line.

use std::time::Duration;

use folkmoot::quorum::LockOptions;
use folkmoot::tasks::{AttemptFailed, WorkOptions};
use folkmoot_client::{Client, ProblemKind, SessionError, SessionOptions, Target, WatchOptions};
use folkmoot_contract::base::task_state::TaskState;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::harness::{Cluster, Http, LIMIT, run};

async fn create_cancelled(http: &Http, id: &str) {
    http.post(&format!("/v1/tasks/{id}"), json!({})).await.ok();
    http.post(&format!("/v1/tasks/{id}/cancel"), Value::Null).await.ok();
}

async fn secret(http: &Http, role: &str, scope: &str) -> String {
    let issued = http.post("/v1/tokens", json!({ "name": role, "role": role, "collections": [scope] })).await.ok();
    issued["secret"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn many_waits_for_tasks_that_come_later_share_a_few_requests() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let client = Client::new(&http.base).unwrap().with_token(&secret(http, "read", "tasks/t*").await).unwrap();
    let session = client.session(SessionOptions::default());
    let wait = |id: String| {
        let session = session.clone();
        tokio::spawn(async move { timeout(LIMIT, session.finished_task(&id)).await.unwrap() })
    };
    let mut waits = Vec::from_iter((0..1_500).map(|n| wait(format!("t{n:04}"))));
    create_cancelled(http, "hidden").await;
    assert_eq!(wait("hidden".to_owned()).await.unwrap().unwrap_err().kind(), Some(ProblemKind::Forbidden));
    sleep(Duration::from_secs(2)).await;
    assert!(http.metric_where("folkmoot_http_requests_total", "/v1/results").await < 20.0);
    for n in [1_499, 0] {
        create_cancelled(http, &format!("t{n:04}")).await;
        assert_eq!(waits.remove(n).await.unwrap().unwrap().state, TaskState::Cancelled);
    }
    session.close().await.unwrap();
    assert!(matches!(waits.remove(0).await.unwrap(), Err(SessionError::Unavailable(_))));
}

#[tokio::test]
async fn a_command_waits_for_a_task() {
    let cluster = Cluster::start(1).await;
    let node = &cluster[0];
    assert!(node.cli(&["task", "show", "t", "--wait=100ms"]).await.failed(4).contains("task"));
    let (shown, ()) = tokio::join!(node.cli(&["task", "show", "t", "--wait=1h"]), create_cancelled(&node.http, "t"));
    assert!(shown.failed(11).contains("task t is cancelled"), "{shown:?}");
}

#[tokio::test]
async fn a_wait_names_the_prerequisite_at_the_root_unless_the_token_may_not_read_it() {
    let cluster = Cluster::voting(1).await;
    let node = &cluster[0];
    let http = &node.http;
    create_cancelled(http, "compile").await;
    http.post("/v1/tasks/test", json!({ "after": ["compile"] })).await.ok();
    http.post("/v1/tasks/ship", json!({ "after": ["test"] })).await.ok();
    http.post("/v1/tasks/sound", json!({})).await.ok();
    let awaited = json!({ "ids": ["ship", "sound", "not-here-yet"] });
    let answer = http.post("/v1/results", awaited.clone()).await.ok();
    assert_eq!(Vec::from_iter(answer["stalled"].as_object().unwrap().keys()), ["ship"]);
    assert_eq!(answer["unknown"], json!(["not-here-yet"]));
    let said = node.cli(&["task", "show", "ship", "--wait=1s"]).await;
    assert!(said.failed(10).contains("within 1s: its prerequisite compile is cancelled"), "{said:?}");

    let limited = format!("Bearer {}", secret(http, "read", "tasks/s*").await);
    let hidden = http.ask("POST", "/v1/results", &[("authorization", limited.as_str())], awaited.clone()).await.ok();
    assert_eq!(hidden["stalled"], Value::Null);
    assert_eq!(hidden["unknown"], Value::Null);

    node.cli(&["task", "retry", "compile"]).await.ok();
    assert_eq!(http.post("/v1/results", awaited).await.ok()["stalled"], Value::Null);
}

#[test]
fn an_id_is_reported_once_when_it_has_been_unknown_for_five_seconds_however_short_the_requests_are() {
    let mut reports = folkmoot_contract::StallReports::default();
    for second in 0..20 {
        let unknown = if second < 3 { vec!["late".into(), "typo".into()] } else { vec!["typo".into()] };
        let warnings = reports.news(Default::default(), unknown, Duration::from_secs(100 + second));
        assert_eq!(warnings.len(), usize::from(second == 5), "{second}: {warnings:?}");
        assert!(warnings.iter().all(|text| text.contains("task typo: the node does not know it")), "{warnings:?}");
    }
}

#[tokio::test]
async fn only_the_token_that_began_a_wait_ends_it() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let [owner, stranger] =
        [secret(http, "write", "tasks").await, secret(http, "read", "other").await].map(|it| format!("Bearer {it}"));
    let headers = [("authorization", owner.as_str()), ("folkmoot-wait", "w")];
    let claim = json!({ "worker": "ash", "lease_ms": 9_000, "wait_ms": 30_000 });
    let mut waiting = std::pin::pin!(http.ask("POST", "/v1/queues/q/claim", &headers, claim));
    for (token, attempts, expected) in [(&stranger, 10, false), (&owner, 100, true)] {
        let mut has_ended = false;
        for _ in 0..attempts {
            http.ask("DELETE", "/v1/waits/w", &[("authorization", token.as_str())], Value::Null).await.ok();
            has_ended = has_ended || timeout(Duration::from_millis(100), &mut waiting).await.is_ok();
        }
        assert_eq!(has_ended, expected);
    }
}

#[tokio::test]
async fn a_lock_does_not_wait_for_itself() {
    let cluster = Cluster::start(1).await;
    let client = Client::new(&cluster[0].http.base).unwrap();
    let options = LockOptions::of("ash");
    let [a, b] = ["a", "b"].map(|name| client.lock(name));
    let nested = a.run(&options, |_| b.run(&options, |_| a.run(&options, |_| async {})));
    let error = timeout(LIMIT, nested).await.unwrap().unwrap().unwrap().unwrap_err();
    assert!(error.to_string().contains("would wait for itself"), "{error}");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn a_limited_wait_ends_at_a_frozen_node() {
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let lock = Client::new(&frozen.local_addr().unwrap().to_string()).unwrap().lock("a");
    let options = LockOptions { wait: Duration::ZERO, ..LockOptions::of("ash") };
    let error = timeout(LIMIT, lock.run(&options, |_| async {})).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("it hangs"), "{error}");
    let api = format!("--api=http://{}", frozen.local_addr().unwrap());
    let ended = run(&["task", "claim", "--queue", "q", "--worker=ash", "--wait=1ms", &api], LIMIT).await;
    assert!(ended.failed(3).contains("it hangs"));
    for command in ["vm run v --wait=1ms API -- true", "worker drain w --wait=1ms API", "task show t --wait=1ms API"] {
        let ended = run(&Vec::from_iter(command.replace("API", &api).split(' ')), LIMIT).await;
        assert!(ended.stderr.contains("it hangs"), "{command}: {ended:?}");
    }
}

#[tokio::test]
async fn a_wait_and_a_watch_without_a_limit_leave_a_frozen_node() {
    let cluster = Cluster::start(1).await;
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = vec![frozen.local_addr().unwrap().to_string(), cluster[0].http.base.clone()];
    let client = || Client::of(&Target { addresses: addresses.clone(), ..Target::default() }).unwrap();
    // By itself, the request would wait for 36 s, and the watch for 60 s.
    let limit = Duration::from_secs(30);
    let lock = client().lock("a");
    let options = LockOptions::of("ash");
    let watched = WatchOptions { prefix: Some("a/".into()), filter: Some("true".into()), ..WatchOptions::default() };
    let mut watch = client().watch(watched);
    let (locked, event) =
        timeout(limit, async { tokio::join!(lock.run(&options, |_| async {}), watch.next()) }).await.unwrap();
    assert!(locked.is_ok() && event.is_ok(), "{locked:?} {event:?}");
}

#[tokio::test]
async fn an_attempt_that_fails_during_a_stop_does_not_count() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let stop = Notify::new();
    http.post("/v1/tasks/t", json!({ "max_attempts": 1 })).await.ok();
    let handler = |_| async {
        stop.notify_one();
        Err(AttemptFailed { error: "the subprocess got SIGTERM".to_owned(), retry: true })
    };
    let queue = Client::new(&http.base).unwrap().queue("default");
    queue.work(&WorkOptions::of("ash"), stop.notified(), handler).await.unwrap();
    let task = http.get("/v1/tasks/t").await.ok();
    assert_eq!(json!([task["state"], task["attempt"]]), json!(["pending", 0]));
}
