//! A lock or a task brings the writes of its earlier holders, or says that some may be missing.

use std::time::Duration;

use folkmoot::quorum::LockOptions;
use folkmoot_client::Client;
use folkmoot_node::SessionToken;
use serde_json::{Value, json};

use crate::harness::{Cluster, Http, eventually, program_path};

async fn acquire(http: &Http, lease_ms: u64) -> Value {
    http.post("/v1/locks/l", json!({ "holder": "ada", "lease_ms": lease_ms, "wait_ms": 30_000 })).await.ok()
}

async fn release(http: &Http, grant: &Value, clock: &str) {
    http.ask("DELETE", "/v1/locks/l", &[("folkmoot-clock", clock)], json!({ "token": grant["token"] })).await.ok();
}

async fn claim(http: &Http, lease_ms: u64) -> Value {
    http.post("/v1/queues/q/claim", json!({ "worker": "ada", "lease_ms": lease_ms, "wait_ms": 30_000 })).await.ok()
}

/// Three voters and a fourth member. The first and the last node have no link, but both have a quorum.
async fn with_one_link_down() -> Cluster {
    let mut cluster = Cluster::voting(3).await;
    cluster.add("sled").await;
    cluster[0].http.put("accounts/ada", json!({ "turns": 0 })).await.ok();
    cluster.all_joined().await;
    cluster.agree().await;
    for (node, other) in [(0, 3), (3, 0)] {
        cluster[node].http.post("/v1/chaos/block", json!({ "peers": [cluster[other].id()] })).await.ok();
    }
    cluster[3].http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    cluster
}

#[tokio::test]
async fn the_command_of_lock_run_reads_what_the_last_one_wrote() {
    let cluster = with_one_link_down().await;
    let program = program_path();
    let script = r#"echo "[$FOLKMOOT_WRITES_MAY_BE_MISSING]"
        "$0" get accounts/ada "$1"; "$0" put accounts/ada "$2" "$1" >&2"#;
    for (turn, node) in [0, 3, 0, 3].into_iter().enumerate() {
        let api = format!("--api=127.0.0.1:{}", cluster[node].ready.api_port());
        let next = json!({ "turns": turn + 1 }).to_string();
        let args =
            ["lock", "run", "l", "--wait=30s", &api, "--", "sh", "-c", script, program.to_str().unwrap(), &api, &next];
        let ended = crate::harness::run(&args, Duration::from_secs(60)).await;
        assert_eq!(String::from_iter(ended.ok().split_whitespace()), format!(r#"[]{{"turns":{turn}}}"#));
    }
}

#[tokio::test]
async fn a_task_brings_the_writes_of_its_creator_of_earlier_attempts_and_of_its_worker() {
    let cluster = with_one_link_down().await;
    let [first, between, last] = [0, 1, 3].map(|node| &cluster[node].http);
    let written = first.put("accounts/ada", json!({ "turns": 1 })).await;
    let session = [("folkmoot-clock", written.header("folkmoot-clock"))];
    between.ask("POST", "/v1/tasks/t", &session, json!({ "queue": "q", "backoff_ms": 0 })).await.ok();
    for (turn, http, verb, member) in [(1, last, "fail", "error"), (2, first, "complete", "result")] {
        let claimed = claim(http, 60_000).await;
        assert_eq!(claimed["writes_may_be_missing"], false);
        assert_eq!(http.fields("accounts/ada").await["turns"], turn);
        // The report goes through the node in between, so it overtakes the write.
        let written = http.put("accounts/ada", json!({ "turns": turn + 1 })).await;
        let session = [("folkmoot-clock", written.header("folkmoot-clock"))];
        between.ask("GET", "/v1/tasks/t?wait_ms=30000", &session, Value::Null).await.ok();
        between
            .ask("POST", &format!("/v1/tasks/t/{verb}"), &session, json!({ "token": claimed["token"], member: "x" }))
            .await
            .ok();
    }
    last.get("/v1/docs/tasks/t?consistency=quorum").await.ok();
    let finished = last.post("/v1/results", json!({ "ids": ["t"], "wait_ms": 30_000 })).await.ok();
    assert_eq!(
        (&finished["items"][0]["state"], finished["items"][0].get("writes_may_be_missing")),
        (&json!("done"), None)
    );
    assert_eq!(last.fields("accounts/ada").await["turns"], 3);
}

#[tokio::test]
async fn the_warning_after_a_crash_ends_by_itself_and_that_of_a_lost_write_by_a_dismissal() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    assert_eq!(acquire(http, 100).await["writes_may_be_missing"], false);
    let [lost, incomplete] = [SessionToken::of_write(7, 7), SessionToken::INCOMPLETE].map(|it| it.to_string());
    for (is_warned, clock) in [(true, "AQ"), (false, &incomplete), (true, "AQ"), (false, &lost), (true, "AQ")] {
        let grant = acquire(http, 60_000).await;
        assert_eq!(grant["writes_may_be_missing"], is_warned, "before the release with {clock}");
        release(http, &grant, clock).await;
    }
    let grant = acquire(http, 60_000).await;
    assert_eq!(grant["writes_may_be_missing"], true);
    let api = format!("--api=127.0.0.1:{}", cluster[0].ready.api_port());
    let args = ["lock", "release", "l", "--token", &grant["token"].to_string(), "--dismiss-warning", &api];
    crate::harness::run(&args, Duration::from_secs(60)).await.ok();
    let grant = acquire(http, 60_000).await;
    assert_eq!(grant["writes_may_be_missing"], false);
    release(http, &grant, &lost).await;

    let lock = Client::new(&format!("http://127.0.0.1:{}", cluster[0].ready.api_port())).unwrap().lock("l");
    for (is_warned, dismisses) in [(true, false), (true, true), (false, false)] {
        let mut guard = lock.acquire(&LockOptions::of("ada")).await.unwrap();
        assert_eq!(guard.writes_may_be_missing(), is_warned);
        if dismisses {
            guard.dismiss_warning();
        }
        guard.release().await.unwrap();
    }

    http.post("/v1/tasks/t", json!({ "queue": "q", "backoff_ms": 0 })).await.ok();
    assert_eq!(claim(http, 100).await["writes_may_be_missing"], false);
    let second = claim(http, 60_000).await;
    assert_eq!(second["writes_may_be_missing"], true);
    let token = json!({ "token": second["token"] });
    http.ask("PUT", "/v1/tasks/t/claim", &[("folkmoot-clock", &lost)], token.clone()).await.ok();
    assert_eq!(http.post("/v1/tasks/t/complete", token).await.ok().get("writes_may_be_missing"), None);
}

/// The last member takes the lock and the task `t`, is cut off, and then writes.
async fn with_dead_holder() -> Cluster {
    let mut cluster = Cluster::voting(3).await;
    cluster.add("sled").await;
    cluster[0].http.put("accounts/ada", json!({ "turns": 0 })).await.ok();
    cluster[0].http.post("/v1/tasks/t", json!({ "queue": "q", "backoff_ms": 0, "max_attempts": 100 })).await.ok();
    cluster.all_joined().await;
    cluster.agree().await;
    cluster[3].http.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    acquire(&cluster[3].http, 100).await;
    // The voters take a task back by themselves, and must not hear from its worker's node after that.
    claim(&cluster[3].http, 3_000).await;
    cluster.partition(&[&[0, 1, 2], &[3]]).await;
    cluster[3].http.put("accounts/ada", json!({ "turns": 1 })).await.ok();
    cluster
}

/// Takes the lock, and gives it up without any work. Returns true if the holder was warned.
async fn is_holder_warned(http: &Http) -> bool {
    let grant = acquire(http, 60_000).await;
    release(http, &grant, "AQ").await;
    grant["writes_may_be_missing"] == true
}

/// The same for an attempt of the task.
async fn is_worker_warned(http: &Http) -> bool {
    let claimed = claim(http, 60_000).await;
    http.post("/v1/tasks/t/fail", json!({ "token": claimed["token"], "error": "refused" })).await.ok();
    claimed["writes_may_be_missing"] == true
}

#[tokio::test]
#[ignore = "slow"]
async fn all_holders_are_warned_until_the_writes_have_arrived_also_at_a_node_without_a_link_to_their_node() {
    let cluster = with_dead_holder().await;
    for node in [1, 2, 1] {
        assert!(is_holder_warned(&cluster[node].http).await);
        assert!(is_worker_warned(&cluster[node].http).await);
    }
    // The first node goes on blocking the last one.
    for node in 1..4 {
        cluster[node].http.ask("DELETE", "/v1/chaos/block", &[], Value::Null).await.ok();
    }
    let http = &cluster[0].http;
    eventually("the lock's warning ends", async || is_holder_warned(http).await, |is_warned| !is_warned).await;
    assert_eq!(http.fields("accounts/ada").await["turns"], 1);
    eventually("the task's warning ends", async || is_worker_warned(http).await, |is_warned| !is_warned).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_warning_ends_when_the_node_of_the_dead_holder_is_evicted() {
    let cluster = with_dead_holder().await;
    let http = &cluster[1].http;
    assert!(is_holder_warned(http).await && is_holder_warned(http).await);
    let evict = ["members", "rm", cluster[3].id(), "--yes"];
    eventually("the eviction", async || cluster[1].cli(&evict).await.code, |code| *code == Some(0)).await;
    eventually("the warning ends", async || is_holder_warned(http).await, |is_warned| !is_warned).await;
}
