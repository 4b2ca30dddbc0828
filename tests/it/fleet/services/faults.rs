//! Faults of the checking node, and writers that misbehave. None of them may change the status of a healthy service.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::{sleep, timeout};

use super::{Mock, add, all_show, cluster_with, events, lines};
use crate::harness::{Cluster, LIMIT, eventually, free_port, process, stays};

#[tokio::test]
async fn a_standby_takes_over_an_http_check_and_gives_it_back() {
    // The node does not treat this address as loopback, so the service has standbys. Linux connects it to this host.
    let cluster = cluster_with(2, &["--check-targets=0.0.0.0".to_owned()]).await;
    let web = Mock::start(free_port(), &[200]).await;
    let check = json!({ "http": format!("http://0.0.0.0:{}/", web.port) });
    add(&cluster[0], "web", json!({ "check": check, "interval_ms": 1_000, "failures": 2 })).await;
    all_show(&cluster, "web", |it| it["available"] == true && it["last_check"]["node"] == "node-0").await;

    cluster[0].freeze();
    let standby = &cluster[1].http;
    let path = "/v1/services/web";
    standby.shows(path, |it| it["available"] == true && it["last_check"]["node"] == "node-1").await;
    assert_eq!(events(&cluster[1], "web", "opened").await, [Value::Null; 0]);
    web.answer(500);
    standby.shows(path, |it| it["breaker"] != "closed" && it["last_check"]["answer"]["code"] == 500).await;

    web.answer(200);
    cluster[0].thaw();
    all_show(&cluster, "web", |it| it["available"] == true && it["last_check"]["node"] == "node-0").await;
    let reports = async || standby.fields("services/web").await["health_reports"].clone();
    eventually("the end of the standby's reports", reports, |reports| reports.get("node-1").is_none()).await;
}

#[tokio::test]
async fn the_time_for_which_a_service_has_failed_survives_a_restart_and_ends_with_a_pass() {
    let mut cluster = Cluster::start_on(&["redb"]).await;
    cluster.launch(cluster.next("memory").with("--vote=off")).await;
    cluster.all_joined().await;
    let web = Mock::start(free_port(), &[500, 503]).await;
    let streak_ms = |it: &Value| it["last_check"]["streak_ms"].as_u64().unwrap_or_default();
    let began = Instant::now();
    add(&cluster[0], "web", json!({ "check": { "http": web.url() }, "interval_ms": 100 })).await;
    // Each of these failures replaces the report.
    all_show(&cluster, "web", |it| it["failures"].as_u64() > Some(20)).await;
    let before_ms = streak_ms(&cluster[1].http.get("/v1/services/web").await.ok());
    assert!((1_500..=began.elapsed().as_millis() as u64).contains(&before_ms), "{before_ms} ms");

    cluster.nodes[0].stop().await;
    cluster.restart(0).await;
    web.answer(502);
    all_show(&cluster, "web", |it| it["last_check"]["answer"]["code"] == 502).await;
    let after_ms = streak_ms(&cluster[1].http.get("/v1/services/web").await.ok());
    assert!(after_ms >= before_ms, "{before_ms} ms, and then {after_ms} ms");

    let recovered = Instant::now();
    web.answer(200);
    all_show(&cluster, "web", |it| it["health"] == "healthy").await;
    let passing_ms = streak_ms(&cluster[1].http.get("/v1/services/web").await.ok());
    assert!(passing_ms <= recovered.elapsed().as_millis() as u64 + 200, "{passing_ms} ms");
}

#[tokio::test]
async fn a_pause_of_the_node_or_a_missing_program_is_not_a_failure_of_the_service() {
    let cluster = cluster_with(1, &["--check-commands=typo=no-such-program".to_owned()]).await;
    let node = &cluster[0];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let check = json!({ "http": format!("http://{}/", listener.local_addr().unwrap()) });
    add(node, "web", json!({ "check": check, "timeout_ms": 3_000, "failures": 1 })).await;
    let (mut stream, _) = listener.accept().await.unwrap();
    assert!(stream.read(&mut [0; 1_024]).await.unwrap() > 0);
    // The pause is longer than the timeout. The service then needs a small part of the timeout.
    node.freeze();
    sleep(Duration::from_millis(3_100)).await;
    node.thaw();
    sleep(Duration::from_millis(50)).await;
    let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
    add(node, "typo", json!({ "check": { "command": "typo" }, "failures": 1 })).await;
    for (name, health) in [("web", "healthy"), ("typo", "blocked")] {
        all_show(&cluster, name, |it| it["health"] != "unknown").await;
        let status = node.http.get(&format!("/v1/services/{name}")).await.ok();
        assert!(status["health"] == health && status["breaker"] == "closed", "{status}");
    }
}

#[tokio::test]
async fn hanging_checks_are_limited_and_do_not_delay_a_healthy_service() {
    let cluster = cluster_with(1, &[]).await;
    let web = Mock::start(free_port(), &[200]).await;
    let node = &cluster[0];
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = socket.listen(512).unwrap();
    add(node, "web", json!({ "check": { "http": web.url() }, "interval_ms": 200 })).await;
    all_show(&cluster, "web", |it| it["available"] == true).await;
    let check = json!({ "http": format!("http://{}/", silent.local_addr().unwrap()) });
    for n in 0..205 {
        add(node, &format!("hangs-{n}"), json!({ "check": check, "interval_ms": 60_000, "timeout_ms": 60_000 })).await;
    }
    let mut open = Vec::new();
    while open.len() < 175 {
        open.push(timeout(LIMIT, silent.accept()).await.unwrap().unwrap());
    }
    let before = web.requests();
    eventually("more checks of the healthy service", async || web.requests(), |now| *now >= before + 3).await;
    assert!(timeout(Duration::from_millis(50), silent.accept()).await.is_err(), "too many checks run at once");
}

#[tokio::test]
async fn the_first_check_shows_a_wrong_target_and_a_wrong_recovery_command() {
    let cluster = cluster_with(1, &[]).await;
    let web = Mock::start(free_port(), &[404, 200, 404]).await;
    let define = async |failures: u32| {
        let spec = json!({ "check": { "http": web.url() }, "failures": failures, "recover": "typo" });
        add(&cluster[0], "web", spec).await;
    };
    define(5).await;
    all_show(&cluster, "web", |it| it["health"] == "failing" && it["available"] == false).await;
    assert!(cluster[0].cli(&["service", "show", "web"]).await.stderr.contains("`typo for web=COMMAND`"));
    assert!(cluster[0].cli(&["service", "ls"]).await.stdout.contains("no recovery command for this service"));
    // Each new definition starts a check. After one pass, a single failure leaves the service available.
    define(6).await;
    all_show(&cluster, "web", |it| it["health"] == "healthy").await;
    define(7).await;
    all_show(&cluster, "web", |it| it["health"] == "failing" && it["available"] == true).await;
}

#[tokio::test]
async fn a_new_definition_ends_the_running_check() {
    let dir = tempfile::tempdir().unwrap();
    let pids = dir.path().join("pids");
    let cluster = cluster_with(1, &[format!("--check-commands=hangs=echo $$ >> {}; sleep 60", pids.display())]).await;
    for failures in [1, 2] {
        let check = json!({ "command": "hangs" });
        let ms = 60_000;
        add(&cluster[0], "app", json!({ "check": check, "interval_ms": ms, "timeout_ms": ms, "failures": failures }))
            .await;
        eventually("the start of the check", async || lines(&pids).len(), |count| *count == failures).await;
    }
    eventually("the end of the check", async || process::runs(lines(&pids)[0].parse().unwrap()), |runs| !runs).await;
}

#[tokio::test]
async fn services_that_begin_together_are_spread_over_their_interval() {
    let cluster = cluster_with(1, &[]).await;
    let web = Mock::start(free_port(), &[200]).await;
    // Without spreading, no second check would begin within the limit of this test.
    let spec = json!({ "check": { "http": web.url() }, "interval_ms": 25_000, "owner": "node-0" });
    let fields = json!({ "health_check": spec });
    let put = |n| json!({ "op": "put", "collection": "services", "id": format!("s{n}"), "fields": fields });
    cluster[0].http.post("/v1/batch", json!({ "writes": (0..100).map(put).collect::<Vec<_>>() })).await.ok();
    eventually("a second check", async || web.requests(), |requests| *requests > 100).await;
}

#[tokio::test]
async fn a_copy_of_an_old_report_does_not_make_a_service_available() {
    let mut cluster = cluster_with(2, &[]).await;
    let web = Mock::start(free_port(), &[200]).await;
    add(&cluster[0], "web", json!({ "check": { "http": web.url() }, "interval_ms": 600_000, "failures": 1 })).await;
    all_show(&cluster, "web", |it| it["available"] == true).await;
    let mut old = cluster[1].http.fields("services/web").await;
    old["health_reports"]["node-0"]["at_ms"] = json!(1);

    // The owner itself writes this copy, so readers accept it. The owner must check again.
    web.answer(500);
    cluster[0].http.put("services/web", old.clone()).await.ok();
    all_show(&cluster, "web", |it| it["health"] == "failing" && it["breaker"] == "open").await;

    cluster[0].kill();
    cluster[1].http.put("services/web", old).await.ok();
    stays(Duration::from_millis(100), async || {
        assert_eq!(cluster[1].http.get("/v1/services/web").await.ok()["available"], false);
    })
    .await;
}
