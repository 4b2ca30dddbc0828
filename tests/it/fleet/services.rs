//! Health checks on real nodes, with mock services that fail, recover and flap.

use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::join_all;
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::harness::{Cluster, Node, eventually, free_port, process};

mod faults;

/// The mocks send this text in their responses. No node may store or show it.
const SECRET: &str = "the-content-of-an-answer";
/// The time that a check and the delivery of its report may take on a busy machine.
const DELIVERY: Duration = Duration::from_millis(700);

/// An HTTP server. It answers with the statuses of its script in turn.
struct Mock {
    port: u16,
    script: Arc<Mutex<Vec<u16>>>,
    requests: Arc<AtomicUsize>,
    server: JoinHandle<()>,
}

impl Mock {
    async fn start(port: u16, script: &[u16]) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let script = Arc::new(Mutex::new(script.to_vec()));
        let requests = Arc::new(AtomicUsize::new(0));
        let statuses = script.clone();
        let count = requests.clone();
        let server = tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut lines = BufReader::new(&mut stream).lines();
                while lines.next_line().await.is_ok_and(|line| line.is_some_and(|line| !line.is_empty())) {}
                let statuses = statuses.lock().unwrap().clone();
                let status = statuses[count.fetch_add(1, Ordering::SeqCst) % statuses.len()];
                let head = format!("HTTP/1.1 {status} {SECRET}\r\nlocation: /{SECRET}\r\nconnection: close");
                let _ = stream.write_all(format!("{head}\r\n\r\n{SECRET}").as_bytes()).await;
            }
        });
        Self { port, script, requests, server }
    }

    fn url(&self) -> String {
        format!("http://127.0.0.1:{}/health", self.port)
    }

    fn answer(&self, status: u16) {
        *self.script.lock().unwrap() = vec![status];
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }

    async fn stop(self) {
        self.server.abort();
        let _ = self.server.await;
    }
}

/// Starts nodes with these flags.
async fn cluster_with(nodes: usize, flags: &[String]) -> Cluster {
    let mut cluster = Cluster::empty().await;
    for _ in 0..nodes {
        cluster.launch(flags.iter().fold(cluster.next("memory"), |launch, flag| launch.with(flag))).await;
    }
    cluster.all_joined().await;
    cluster
}

async fn add(node: &Node, name: &str, spec: Value) {
    node.http.ask("PUT", &format!("/v1/services/{name}"), &[], spec).await.ok();
}

/// Waits until all running nodes show a status.
async fn all_show(cluster: &Cluster, name: &str, good: impl Fn(&Value) -> bool) {
    let path = format!("/v1/services/{name}");
    join_all(cluster.running().map(|node| eventually(name, async || node.http.get(&path).await.json(), &good))).await;
}

/// The events of a service that have this kind.
async fn events(node: &Node, name: &str, kind: &str) -> Vec<Value> {
    let all = node.http.get(&format!("/v1/services/{name}/events")).await.ok();
    all["items"].as_array().unwrap().iter().filter(|event| event["kind"] == kind).cloned().collect()
}

fn lines(file: &Path) -> Vec<String> {
    std::fs::read_to_string(file).unwrap_or_default().lines().map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn each_change_shows_on_every_node_and_a_flapping_service_keeps_its_breaker_closed() {
    let cluster = Cluster::start_alone(3).await;
    let web = Mock::start(free_port(), &[200]).await;
    let db = Mock::start(free_port(), &[200]).await;
    let flapping = Mock::start(free_port(), &[500, 500, 200, 200]).await;
    let interval = Duration::from_millis(300);
    let db_port = db.port;
    cluster[0].cli(&["service", "add", "web", "--http", &web.url(), "--every", "300ms"]).await.ok();
    add(&cluster[1], "db", json!({ "check": { "tcp": format!("localhost:{db_port}") }, "interval_ms": 200 })).await;
    add(&cluster[2], "flapping", json!({ "check": { "http": flapping.url() }, "interval_ms": 200 })).await;
    for name in ["web", "db"] {
        all_show(&cluster, name, |it| it["health"] == "healthy" && it["available"] == true).await;
    }

    let failed = Instant::now();
    web.answer(503);
    db.stop().await;
    all_show(&cluster, "web", |it| it["health"] == "failing" && it["last_check"]["answer"]["code"] == 503).await;
    let failure_took = failed.elapsed();
    all_show(&cluster, "web", |it| it["breaker"] != "closed" && it["available"] == false).await;
    assert!(failed.elapsed() >= 4 * interval, "the breaker opened after {:?}", failed.elapsed());
    all_show(&cluster, "db", |it| it["breaker"] != "closed" && it["last_check"]["answer"]["outcome"] == "refused")
        .await;
    assert_eq!(cluster[2].http.metric_where("folkmoot_service_breaker_open", "service=\"web\"").await, 1.0);
    assert!(cluster[2].cli(&["service", "show", "web", "--check"]).await.failed(1).contains("not available"));

    let recovered = Instant::now();
    web.answer(200);
    let _db = Mock::start(db_port, &[200]).await;
    all_show(&cluster, "web", |it| it["health"] == "healthy").await;
    let recovery_took = recovered.elapsed();
    println!("all nodes showed the failure after {failure_took:?}, and the recovery after {recovery_took:?}");
    assert!(failure_took.max(recovery_took) < interval + DELIVERY, "{failure_took:?}, {recovery_took:?}");
    for name in ["web", "db"] {
        all_show(&cluster, name, |it| it["available"] == true).await;
    }
    cluster[2].cli(&["service", "show", "web", "--check"]).await.ok();

    // This mock fails six times before its fourth flap, but never five times in a row.
    let flaps = async || events(&cluster[0], "flapping", "failing").await.len();
    eventually("four flaps", flaps, |flaps| *flaps >= 4).await;
    assert_eq!(events(&cluster[0], "flapping", "opened").await, [Value::Null; 0]);
    assert_eq!(events(&cluster[1], "web", "opened").await.len(), 1);
    assert!(!cluster[1].http.get("/v1/docs/services").await.ok().to_string().contains(SECRET));
    let past = cluster[0].http.get("/v1/docs/services/web?at=-1s").await.ok().to_string();
    assert!(past.contains("health_check") && !past.contains("took_ms"), "a check is in the history: {past}");

    cluster[1].cli(&["service", "rm", "web"]).await.ok();
    let listed = async || cluster[0].http.get("/v1/services").await.ok()["items"].as_array().unwrap().len();
    eventually("the removal", listed, |count| *count == 2).await;
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it has huge pages")]
async fn a_check_command_does_not_inherit_the_huge_page_setting_of_the_allocator() {
    let test = std::process::id();
    let compare = format!(r#"test "$(grep THP_ /proc/$$/status)" = "$(grep THP_ /proc/{test}/status)""#);
    let cluster = cluster_with(1, &[format!("--check-commands=same={compare}")]).await;
    add(&cluster[0], "same", json!({ "check": { "command": "same" }, "interval_ms": 300 })).await;
    all_show(&cluster, "same", |it| it["available"] == true).await;
}

#[tokio::test]
async fn a_standby_takes_over_from_a_killed_owner_but_never_checks_its_loopback_target() {
    let dir = tempfile::tempdir().unwrap();
    let down = dir.path().join("down");
    let web = Mock::start(free_port(), &[200]).await;
    let mut cluster = cluster_with(2, &[format!("--check-commands=is-up=test ! -e {}", down.display())]).await;
    // This node is the first standby, but it lacks the command.
    cluster.add("memory").await;
    cluster.all_joined().await;
    let shared = json!({ "check": { "command": "is-up" }, "interval_ms": 300, "standbys": ["node-2", "node-1"] });
    add(&cluster[0], "shared", shared).await;
    add(&cluster[0], "local", json!({ "check": { "http": web.url() }, "interval_ms": 300 })).await;
    // Only the address shows that this target is a loopback target.
    let hidden = format!("http://0x7f.1:{}/", web.port);
    add(&cluster[0], "hidden", json!({ "check": { "http": hidden }, "interval_ms": 300 })).await;
    for name in ["shared", "local", "hidden"] {
        all_show(&cluster, name, |it| it["available"] == true && it["last_check"]["node"] == "node-0").await;
    }

    cluster[0].kill();
    let killed = Instant::now();
    all_show(&cluster, "local", |it| it["stale"] == true && it["available"] == false).await;
    let requests = web.requests();
    all_show(&cluster, "shared", |it| it["available"] == true && it["last_check"]["node"] == "node-1").await;
    println!("the second standby took over after {:?}", killed.elapsed());
    assert_eq!(events(&cluster[2], "shared", "opened").await, [Value::Null; 0]);
    assert_eq!(events(&cluster[2], "shared", "took_over").await.last().unwrap()["node"], "node-1");

    std::fs::write(&down, "").unwrap();
    all_show(&cluster, "shared", |it| it["breaker"] != "closed" && it["last_check"]["answer"]["code"] == 1).await;
    for name in ["local", "hidden"] {
        all_show(&cluster, name, |it| it["stale"] == true && it["breaker"] == "closed").await;
    }
    assert_eq!(web.requests(), requests, "a standby checked a loopback target");
}

#[tokio::test]
async fn a_recovery_command_runs_with_a_growing_backoff_and_a_hanging_command_is_killed() {
    let dir = tempfile::tempdir().unwrap();
    let runs = dir.path().join("runs");
    let pids = dir.path().join("pids");
    let flags = [
        // The third recovery repairs the service. A command must not get the variable FOLKMOOT_LOG of the node.
        format!("--check-commands=is-up=test $(wc -l < {}) -ge 3", runs.display()),
        format!(
            "--recovery-commands=restart for db ap*=echo $FOLKMOOT_SERVICE_NAME$FOLKMOOT_LOG >> {}",
            runs.display()
        ),
        format!("--check-commands=hangs=sleep 60 & echo $! >> {}; wait", pids.display()),
    ];
    let mut cluster = Cluster::empty().await;
    let mut launch = flags.iter().fold(cluster.next("memory"), |launch, flag| launch.with(flag));
    launch.variables.push(("FOLKMOOT_LOG", "info".to_owned()));
    cluster.launch(launch).await;
    let node = &cluster[0];
    // The interval is also the timeout of a check. A timeout after the repair would cause a fourth recovery.
    let spec = json!({ "check": { "command": "is-up" }, "interval_ms": 1_000, "failures": 2, "recover": "restart" });
    add(node, "app", spec).await;
    add(node, "hanging", json!({ "check": { "command": "hangs" }, "interval_ms": 300 })).await;
    add(node, "abuse", json!({ "check": { "command": "restart" }, "interval_ms": 200 })).await;
    // The writer of another service must not restart this one.
    let failing = json!({ "tcp": format!("127.0.0.1:{}", free_port()) });
    add(node, "db2", json!({ "check": failing, "interval_ms": 300, "failures": 1, "recover": "restart" })).await;

    all_show(&cluster, "app", |it| it["health"] == "healthy" && it["breaker"] == "closed").await;
    assert_eq!(lines(&runs), ["app"; 3]);
    let openings = [events(node, "app", "opened").await, events(node, "app", "reopened").await].concat();
    assert_eq!(openings.iter().map(|event| event["backoff_ms"].clone()).collect::<Vec<_>>(), [1_000, 2_000, 4_000]);
    assert_eq!(events(node, "app", "recovery").await.len(), 3);
    all_show(&cluster, "abuse", |it| it["last_check"]["answer"]["outcome"] == "unknown_command").await;
    assert_eq!(events(node, "db2", "recovery").await[0]["answer"]["outcome"], "unknown_command");
    let for_anybody = cluster.next("memory").with("--recovery-commands=restart=reboot");
    assert!(for_anybody.refused().await.failed(2).contains("the services that may use the command"));

    all_show(&cluster, "hanging", |it| it["last_check"]["answer"]["outcome"] == "timed_out").await;
    let first = lines(&pids).remove(0);
    eventually("the end of the child", async || process::runs(first.parse().unwrap()), |runs| !runs).await;
}

#[tokio::test]
async fn a_check_reaches_only_the_targets_that_the_host_allows() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("folkmoot.toml");
    std::fs::write(&config, "").unwrap();
    let cluster = cluster_with(1, &[format!("--config={}", config.display())]).await;
    let node = &cluster[0];
    let web = Mock::start(free_port(), &[200]).await;
    let moved = Mock::start(free_port(), &[302]).await;
    let is_forbidden = |it: &Value| {
        it["health"] == "blocked" && it["breaker"] == "closed" && it["last_check"]["answer"]["outcome"] == "forbidden"
    };
    let forbidden = [
        json!({ "http": "http://169.254.169.254/latest/meta-data/" }),
        json!({ "http": "http://2852039166/" }),
        json!({ "http": "http://[2002:a9fe:a9fe::]/" }),
        json!({ "tcp": "[::ffff:169.254.169.254]:80" }),
        json!({ "tcp": format!("0.0.0.0:{}", web.port) }),
        json!({ "tcp": "203.0.113.7:80" }),
    ];
    for (n, check) in forbidden.iter().enumerate() {
        add(node, &format!("forbidden-{n}"), json!({ "check": check, "failures": 1 })).await;
    }
    add(node, "moved", json!({ "check": { "http": moved.url() }, "interval_ms": 3_600_000 })).await;
    let by_name = format!("http://localhost:{}/", web.port);
    add(node, "web", json!({ "check": { "http": by_name }, "interval_ms": 200 })).await;
    let closed = format!("http://localhost:{}/", free_port());
    add(node, "closed", json!({ "check": { "http": closed } })).await;
    for n in 0..forbidden.len() {
        all_show(&cluster, &format!("forbidden-{n}"), is_forbidden).await;
    }
    assert!(node.cli(&["service", "show", "forbidden-4"]).await.stderr.contains("write 127.0.0.1"));
    // This API trusts other clients on loopback.
    node.http.get("/v1/tokens").await.ok();
    add(node, "api", json!({ "check": { "http": format!("{}/v1/tokens", node.http.base) } })).await;
    all_show(&cluster, "api", |it| it["last_check"]["answer"]["code"] == 401).await;
    all_show(&cluster, "moved", |it| it["health"] == "failing" && it["last_check"]["answer"]["code"] == 302).await;
    assert_eq!(moved.requests(), 1, "the check followed a redirect");
    all_show(&cluster, "closed", |it| it["last_check"]["answer"]["outcome"] == "refused").await;
    all_show(&cluster, "web", |it| it["health"] == "healthy").await;

    std::fs::write(&config, "check_targets = [\"private\"]").unwrap();
    node.signal(Signal::HUP);
    all_show(&cluster, "web", is_forbidden).await;
    assert!(node.cli(&["service", "show", "web"]).await.stderr.contains("check_targets"));

    let wrong = node.cli(&["service", "add", "x", "--tcp", "10.0.0.1:1", "--owner", "nobody"]).await;
    assert!(wrong.failed(2).contains("no member `nobody`"));
    node.cli(&["service", "rm", "x"]).await.failed(4);
}
