//! Voters and locks. A lock has one holder at a time, even if the network splits or a holder dies.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::{Cluster, Http, Reply, eventually};

async fn acquire(http: &Http, lock: &str, holder: &str, lease_ms: u64, wait_ms: u64) -> Reply {
    let body = json!({ "holder": holder, "lease_ms": lease_ms, "wait_ms": wait_ms });
    http.ask("POST", &format!("/v1/locks/{lock}"), &[], body).await
}

async fn renew(http: &Http, lock: &str, token: u64) -> Reply {
    http.ask("PUT", &format!("/v1/locks/{lock}"), &[], json!({ "token": token })).await
}

async fn release(http: &Http, lock: &str, token: u64) -> Reply {
    http.ask("DELETE", &format!("/v1/locks/{lock}"), &[], json!({ "token": token })).await
}

fn token(granted: &Value) -> u64 {
    granted["token"].as_u64().unwrap()
}

#[tokio::test]
#[ignore = "slow"]
async fn members_of_a_fresh_cluster_are_voters_within_five_seconds() {
    for nodes in [3, 5] {
        let cluster = Cluster::start_alone(nodes).await;
        let since = Instant::now();
        let seen = cluster.voters(nodes).await;
        assert!(since.elapsed() < Duration::from_secs(5), "{nodes} nodes took {:?}", since.elapsed());
        assert!(seen.iter().all(|view| view["is_voter"] == true && view["quorum"] == true), "{seen:?}");
    }
}

#[tokio::test]
async fn a_lock_is_acquired_renewed_awaited_and_released_over_http() {
    let cluster = Cluster::start(3).await;
    cluster.voters(3).await;
    let [a, b, c] = [0, 1, 2].map(|node| cluster[node].http.clone());
    let free = a.get("/v1/locks/vm/7").await.ok();
    assert_eq!((&free["token"], &free["holder"], &free["waiting"]), (&json!(0), &Value::Null, &json!([])));

    let granted = acquire(&a, "vm/7", "ada", 600_000, 0).await.ok();
    assert_eq!((token(&granted), &granted["holder"]), (1, &json!("ada")));
    let left = granted["expires_in_ms"].as_u64().unwrap();
    assert!((540_000..=600_000).contains(&left), "{left}");
    let refused = acquire(&b, "vm/7", "bob", 10_000, 0).await;
    assert!(refused.refused(423, "held").contains("`ada` has the lock"), "{refused:?}");
    assert_eq!(refused.json()["token"], 1);
    assert_eq!(token(&renew(&c, "vm/7", 1).await.ok()), 1);
    renew(&b, "vm/7", 9).await.refused(409, "not-holder");
    release(&b, "vm/7", 9).await.refused(409, "not-holder");

    // Bob waits in the queue, and gets the lock when it is released. His wait would end long before the lease.
    let waits = tokio::spawn({
        let b = b.clone();
        async move { acquire(&b, "vm/7", "bob", 600_000, 15_000).await.ok() }
    });
    a.shows("/v1/locks/vm/7", |lock| lock["waiting"] == json!(["bob"])).await;
    release(&a, "vm/7", 1).await.ok();
    assert_eq!(token(&waits.await.unwrap()), 2);
    release(&b, "vm/7", 2).await.ok();
    assert_eq!(release(&b, "vm/7", 2).await.ok()["released"], true, "a repeated release succeeds");
    assert_eq!(a.get("/v1/locks/vm/7").await.ok()["token"], 2, "a free lock keeps its token");

    // A repeated request gets the same grant, at every node.
    let request = json!({ "holder": "ada", "lease_ms": 600_000, "request": "0123456789abcdef0123456789abcdef" });
    for http in [&a, &b, &c] {
        assert_eq!(token(&http.ask("POST", "/v1/locks/vm/7", &[], request.clone()).await.ok()), 3);
    }
    for body in [
        json!({ "holder": "ada", "lease_ms": 1 }),
        json!({ "holder": "", "lease_ms": 1_000 }),
        json!({ "holder": "ada", "lease_ms": 1_000, "request": "x" }),
        json!({ "holder": "ada", "lease_ms": 1_000, "wait_ms": 31_000 }),
    ] {
        a.ask("POST", "/v1/locks/l", &[], body).await.refused(400, "bad-parameter");
    }
    a.ask("POST", "/v1/locks/l", &[], json!({ "holder": "ada" })).await.refused(400, "bad-json");
}

#[tokio::test]
#[ignore = "slow"]
async fn waiters_get_a_lock_in_order_and_need_few_ballots() {
    let cluster = Cluster::voting(3).await;
    let [a, _, c] = [0, 1, 2].map(|node| cluster[node].http.clone());
    let held = acquire(&c, "l", "first", 60_000, 0).await.ok();
    let mut waiters = Vec::new();
    for (n, http) in [&a, &c, &c, &c, &a, &c].into_iter().enumerate() {
        let http = http.clone();
        let holder = format!("w{n}");
        waiters.push(tokio::spawn(async move {
            let token = token(&acquire(&http, "l", &holder, 60_000, 30_000).await.ok());
            release(&http, "l", token).await.ok();
            token
        }));
        a.shows("/v1/locks/l", |lock| lock["waiting"].as_array().is_some_and(|waiting| waiting.len() == n + 1)).await;
    }
    let decided = async || {
        let mut sum = 0;
        for node in 0..3 {
            sum += cluster[node].http.metric_where("folkmoot_ballots_total", "\"decided\"").await as u64;
        }
        sum
    };
    let before = decided().await;
    release(&c, "l", token(&held)).await.ok();
    for (waiter, token) in waiters.into_iter().zip(2..) {
        assert_eq!(waiter.await.unwrap(), token, "the waiters get the lock in the order of the queue");
    }
    // Each holder claims and releases the lock. Now and then a waiter asks whether it missed a notification.
    let ballots = decided().await - before;
    assert!((1..60).contains(&ballots), "{ballots} ballots for 6 holders");
}

#[tokio::test]
async fn two_holders_that_send_one_request_id_do_not_both_get_the_lock() {
    let cluster = Cluster::voting(1).await;
    let ask = async |holder: &str| {
        let body = json!({ "holder": holder, "lease_ms": 60_000, "request": "ab".repeat(16) });
        cluster[0].http.post("/v1/locks/nightly", body).await
    };
    let token = ask("ada").await.ok()["token"].clone();
    assert_eq!(ask("ada").await.ok()["token"], token, "the same holder may repeat its request");
    ask("eve").await.refused(423, "held");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_lock_survives_voter_restarts_and_a_voter_on_a_copied_disk_is_readmitted() {
    let mut cluster = Cluster::start(3).await;
    let before = cluster.voters(3).await[0]["version"].clone();
    let held = token(&acquire(&cluster[0].http, "l", "ada", 60_000, 0).await.ok());
    for node in 0..3 {
        cluster[node].kill();
    }
    for node in 0..3 {
        cluster.restart(node).await;
    }
    cluster.all_joined().await;
    acquire(&cluster[1].http, "l", "bob", 60_000, 0).await.refused(423, "held");
    assert_eq!(cluster.voters(3).await[0]["version"], before, "a restart changes nobody's vote");
    assert_eq!(token(&renew(&cluster[2].http, "l", held).await.ok()), held);

    // Replace the data directory by a copy. The node then counts as another voter.
    cluster[2].kill();
    let dir = cluster.dir().join("node-2");
    let aside = cluster.dir().join("aside");
    std::fs::rename(&dir, &aside).unwrap();
    let copied = std::process::Command::new("cp").arg("-a").args([&aside, &dir]).status().unwrap();
    assert!(copied.success());
    cluster.restart(2).await;
    cluster.all_joined().await;
    cluster[0].http.shows("/v1/voters", |now| now["version"].as_u64() > before.as_u64()).await;
    let seen = cluster.voters(3).await;
    assert!(seen.iter().all(|view| view["is_voter"] == true), "{seen:?}");
    assert_eq!(token(&renew(&cluster[2].http, "l", held).await.ok()), held, "the new voter knows the lock");
}

#[tokio::test]
async fn the_command_line_acquires_locks_and_reports_refusals_by_exit_code() {
    let cluster = Cluster::start(3).await;
    cluster.voters(3).await;
    let cli = async |node: usize, args: &[&str]| cluster[node].cli(args).await;
    let acquired = cli(0, &["lock", "acquire", "vm/7", "--holder", "ada", "--lease", "10m"]).await;
    assert_eq!(acquired.ok(), "1\n");
    let held = cli(1, &["lock", "acquire", "vm/7", "--holder", "bob"]).await;
    assert!(held.failed(6).contains("`ada` has the lock") && held.stderr.contains("--holder"), "{held:?}");
    assert!(cli(1, &["lock", "show", "vm/7"]).await.rows().contains("ada\t1\t"));
    cli(2, &["lock", "renew", "vm/7", "--token", "1"]).await.ok();
    cli(2, &["lock", "release", "vm/7", "--token", "1"]).await.ok();
    assert!(cli(2, &["lock", "show", "vm/7"]).await.rows().contains("nobody\t1\t"));
    let voters = cli(2, &["members", "ls", "--voters"]).await;
    assert_eq!(voters.rows().lines().count(), 3);
    assert!(voters.rows().contains(&format!("node-1\t{}\t-\n", cluster[1].id())), "{voters:?}");
    cluster.partition(&[&[0], &[1, 2]]).await;
    eventually("exit code 7", async || cli(0, &["lock", "acquire", "vm/7"]).await, |ended| ended.code == Some(7)).await;
    assert!(cli(0, &["lock", "acquire", "vm/7"]).await.failed(7).contains("1 of the 3 voters"));
    renew(&cluster[0].http, "vm/7", 1).await.refused(503, "no-quorum");
    let marks = [(0, "-"), (1, "unreachable"), (2, "unreachable")];
    let marks = marks.map(|(n, mark)| format!("node-{n}  {}  {mark}\n", cluster[n].id()));
    let is_marked = |ended: &crate::harness::Ended| marks.iter().all(|mark| ended.stdout.contains(mark));
    eventually("two marked voters", async || cli(0, &["members", "ls", "--voters"]).await, is_marked).await;
}
