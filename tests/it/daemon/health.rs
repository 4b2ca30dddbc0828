//! The alerts about work, tokens and limits. Each test also has ordinary work, which must raise no alert.

use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use folkmoot_node::monitoring::alerts::limits::Limit;
use serde_json::{Value, json};

use super::alerts::{read, with_file};
use crate::harness::{Cluster, Node, Reaped, eventually, free_port, program, until};

/// An expensive inspection pauses for 30 s.
const LIMIT: Duration = Duration::from_secs(90);

async fn start(rules: &str, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::empty().await;
    let (launch, _) = with_file(&cluster, &format!("sample_every = '200ms'\n[rules]\n{rules}"));
    cluster.launch(flags.iter().fold(launch, |launch, flag| launch.with(*flag))).await;
    cluster
}

async fn run(node: &Node, line: &str) -> String {
    node.cli(&line.split(' ').collect::<Vec<_>>()).await.ok().to_owned()
}

/// Waits until the node has exactly these alerts, each as `kind subject`, and all fire. Returns them in this order.
async fn firing(node: &Node, expected: &[&str], score: u32) -> Vec<Value> {
    let title = |alert: &Value| format!("{} {}", alert["kind"].as_str().unwrap(), alert["subject"].as_str().unwrap());
    until(&format!("{expected:?}"), LIMIT, async || {
        let list = node.http.get("/v1/alerts").await.ok();
        let mut alerts = list["alerts"].as_array().unwrap().clone();
        alerts.sort_by_key(title);
        if alerts.iter().map(title).collect::<Vec<_>>() != expected || alerts.iter().any(|it| it["state"] != "firing") {
            return Err(list["alerts"].to_string());
        }
        assert_eq!(list["health"]["score"], score);
        Ok(alerts)
    })
    .await
}

/// Waits until all alerts have ended, and checks how many have ever fired.
async fn all_end(node: &Node, fired: usize) {
    firing(node, &[], 100).await;
    let resolved = node.http.get("/v1/alerts").await.ok()["resolved"].take();
    assert_eq!(resolved.as_array().unwrap().len(), fired, "{resolved}");
}

/// Runs the first command in the advice.
async fn follow(node: &Node, alert: &Value) -> String {
    let command = alert["advice"].as_str().unwrap().split('`').nth(1).unwrap();
    run(node, &command.strip_prefix("folkmoot ").unwrap().replace("COMMAND", "true")).await
}

#[track_caller]
fn message(alert: &Value, words: &str) {
    assert!(alert["text"].as_str().unwrap().contains(words), "{alert}");
}

async fn put_many(node: &Node, collection: &str, count: usize, fields: Value) {
    let write = |n| json!({ "op": "put", "collection": collection, "id": format!("{n}"), "fields": fields });
    node.http.post("/v1/batch", json!({ "writes": (0..count).map(write).collect::<Value>() })).await.ok();
}

#[tokio::test]
async fn a_split_vm_fires_on_each_node_until_somebody_follows_the_advice() {
    let cluster = Cluster::start(2).await;
    for (vm, lease) in [("good", "10m"), ("split", "1s")] {
        run(&cluster[0], &format!("vm create {vm} --cpus 1 --memory-mb 1")).await;
        run(&cluster[0], &format!("vm run {vm} --worker x --lease {lease}")).await;
    }
    run(&cluster[0], "vm run split --worker y --lease 10m --wait 15s").await;
    firing(&cluster[0], &["vm_split split"], 86).await;
    let alerts = firing(&cluster[1], &["vm_split split"], 86).await;
    message(&alerts[0], "y owns it, but x");
    assert!(run(&cluster[1], "alerts").await.contains("vm stop split --worker x"));
    follow(&cluster[1], &alerts[0]).await;
    all_end(&cluster[0], 1).await;
    all_end(&cluster[1], 1).await;
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it supervises a VM")]
async fn a_vm_fires_while_its_lease_is_over_and_nobody_runs_it() {
    let cluster = start("vm_down.for = '0s'", &[]).await;
    let node = &cluster[0];
    for vm in ["good", "down", "unused"] {
        run(node, &format!("vm create {vm} --cpus 1 --memory-mb 1")).await;
    }
    run(node, "vm run good --worker x --lease 10m").await;
    run(node, "vm run down --worker x --lease 1s").await;
    follow(node, &firing(node, &["vm_down down"], 93).await[0]).await;
    all_end(node, 1).await;
    node.cli(&["vm", "run", "down", "--worker", "x", "--wait", "10s", "--", "false"]).await.failed(1);
    follow(node, &firing(node, &["vm_down down"], 93).await[0]).await;
    all_end(node, 2).await;
}

#[tokio::test]
async fn critical_conflicts_fire_among_many_others_and_none_is_dropped_silently() {
    let cluster = start("conflict_backlog.enabled = false\nconflict_critical.for = '0s'", &[]).await;
    let node = &cluster[0];
    let rule = async |collection: &str, severity: &str| {
        let schema = json!({ "rules": [{ "name": "small", "severity": severity, "check": "doc.size == 's'" }] });
        node.http.ask("PUT", &format!("/v1/schemas/{collection}?force=true"), &[], schema).await.ok();
    };
    put_many(node, "bags", 600, json!({ "size": "l" })).await;
    put_many(node, "boxes", 1, json!({ "size": "l" })).await;
    rule("bags", "warning").await;
    rule("boxes", "critical").await;
    let alerts = firing(node, &["conflict_critical boxes/0"], 94).await;
    assert!(follow(node, &alerts[0]).await.contains("small"));
    node.http.put("boxes/0", json!({ "size": "s" })).await.ok();
    all_end(node, 1).await;
    rule("bags", "critical").await;
    node.http.shows("/v1/alerts", |list| list["alerts"].to_string().contains("at least 536 more")).await;
}

#[tokio::test]
async fn a_service_fires_while_it_is_down() {
    let cluster = start("service_unavailable.for = '0s'", &[]).await;
    let node = &cluster[0];
    // Nobody else may get this port while the service is down.
    let listener = std::net::TcpListener::bind(("127.0.0.1", free_port())).unwrap();
    let address = listener.local_addr().unwrap();
    run(node, &format!("service add good --tcp 127.0.0.1:{}", node.ready.api_port())).await;
    let check = json!({ "tcp": address.to_string() });
    let spec = json!({ "check": check, "interval_ms": 1_000, "failures": 1, "backoff_ms_max": 2_000 });
    node.http.ask("PUT", "/v1/services/db", &[], spec).await.ok();
    node.http.shows("/v1/services/db", |service| service["available"] == true).await;
    drop(listener);
    let alerts = firing(node, &["service_unavailable db"], 93).await;
    message(&alerts[0], "connection refused");
    follow(node, &alerts[0]).await;
    let _listener = std::net::TcpListener::bind(address).unwrap();
    all_end(node, 1).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_job_fires_if_it_fails_or_its_holder_dies_but_not_while_it_runs() {
    let cluster = start("", &[]).await;
    let node = &cluster[0];
    let [_alive, dying] = [("alive", "10m"), ("dying", "3s")].map(|(name, lease)| {
        let mut holder = program();
        holder.args(["lock", "run", name, "--api", &node.ready.api, "--once", "1", "--lease", lease, "--", "cat"]);
        Reaped(holder.stdin(Stdio::piped()).spawn().unwrap())
    });
    for name in ["alive", "dying"] {
        let record = async || node.http.get(&format!("/v1/docs/locks/{name}")).await.json().to_string();
        eventually("the start", record, |record| record.contains("running")).await;
    }
    drop(dying);
    run(node, "lock run failing --once test -- true").await;
    assert_eq!(node.cli(&["lock", "run", "failing", "--once", "1", "--", "sh", "-c", "exit 7"]).await.code, Some(7));
    // Neither the trial nor an older period hides the failure.
    run(node, "lock run failing --once 0 --again -- true").await;
    let alerts = firing(node, &["job_failed dying", "job_failed failing"], 93).await;
    message(&alerts[0], "unknown");
    message(&alerts[1], "exit code 7");
    follow(node, &alerts[0]).await;
    run(node, "lock run failing --once 2 -- true").await;
    all_end(node, 2).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_member_that_does_not_vote_notices_that_the_holder_of_a_job_has_died() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--vote=off")).await;
    cluster.all_joined().await;
    let mut holder = program();
    holder.args(["lock", "run", "j", "--api", &cluster[0].ready.api, "--once", "1", "--lease", "3s", "--", "cat"]);
    let holder = Reaped(holder.stdin(Stdio::piped()).spawn().unwrap());
    let http = &cluster[1].http;
    let record = async || http.get("/v1/docs/locks/j").await.json().to_string();
    eventually("the start", record, |record| record.contains("running")).await;
    drop(holder);
    until("the alert", LIMIT, async || {
        let alerts = http.get("/v1/alerts").await.ok()["alerts"].to_string();
        if alerts.contains("its outcome is unknown") { Ok(()) } else { Err(alerts) }
    })
    .await;
}

#[tokio::test]
async fn a_paused_guest_fires_until_it_runs_again() {
    let cluster = start("vm_down.for = '0s'", &[]).await;
    let node = &cluster[0];
    run(node, "vm create web --cpus 1 --memory-mb 1").await;
    node.http.post("/v1/vms/web/run", json!({ "worker": "ash", "lease_ms": 600_000, "supervisor": true })).await.ok();
    let power_after = async |worker: &str, paused: bool| {
        node.http.post("/v1/vms/web/heartbeat", json!({ "worker": worker, "host": "h", "paused": paused })).await.ok();
        node.http.get("/v1/vms/web").await.ok()["power"].take()
    };
    assert_eq!(power_after("oak", true).await, "running", "only the host knows");
    assert_eq!(power_after("ash", true).await, "paused");
    node.http.shows("/v1/alerts", |list| list["alerts"].to_string().contains("is paused on ash")).await;
    assert_eq!(power_after("ash", false).await, "running");
    node.http.shows("/v1/alerts", |list| list["alerts"] == json!([])).await;
}

#[tokio::test]
async fn a_late_job_fires_until_it_starts_or_is_retired() {
    let cluster = start("job_missed.for = '0s'", &[]).await;
    let node = &cluster[0];
    for job in ["late --every 1s", "retired --every 1s", "nightly --every 1d", "by-hand"] {
        run(node, &format!("lock run {job} --once 1 -- true")).await;
    }
    let alerts = firing(node, &["job_missed late", "job_missed retired"], 93).await;
    run(node, "lock run late --once 2 --every 1h -- true").await;
    follow(node, &alerts[1]).await;
    all_end(node, 2).await;
    run(node, "lock run nightly --once 2 -- true").await;
    assert_eq!(node.http.fields("locks/nightly").await["runs"]["every_ms"], 86_400_000, "a run by hand keeps it");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_queue_fires_if_nobody_claims_and_later_if_its_workers_hang() {
    let cluster = start("queue_stuck = { above = 0.5, for = '0s' }", &[]).await;
    let node = &cluster[0];
    for line in ["task create --queue delayed --delay 1h", "task create --queue q", "task create --queue q"] {
        run(node, line).await;
    }
    let alerts = firing(node, &["queue_stuck q"], 93).await;
    message(&alerts[0], "no worker claims");
    run(node, "task claim --queue q --worker w --lease 10m").await;
    all_end(node, 1).await;
    message(&firing(node, &["queue_stuck q"], 93).await[0], "finish nothing");
    run(node, "task claim --queue q --worker w --lease 10m").await;
    all_end(node, 2).await;
}

#[tokio::test]
async fn a_job_fires_after_a_run_by_hand_and_if_its_command_is_missing() {
    let cluster = start("job_failed.for = '0s'", &[]).await;
    let node = &cluster[0];
    run(node, "lock run report --once manual-run -- true").await;
    assert_eq!(node.cli(&["lock", "run", "report", "--once", "2027-03-03", "--", "false"]).await.code, Some(1));
    node.cli(&["lock", "run", "gone", "--once", "2027-03-03", "--", "no-such-program"]).await.failed(127);
    let alerts = firing(node, &["job_failed gone", "job_failed report"], 93).await;
    message(&alerts[0], "could not start its command");
    for alert in &alerts {
        follow(node, alert).await;
    }
    all_end(node, 2).await;
    let listed = node.cli(&["lock", "show", "report", "--runs"]).await.rows();
    assert!(listed.starts_with("manual-run\t"), "{listed}");
}

#[tokio::test]
async fn failed_tasks_fire_until_somebody_acts_even_after_their_retention() {
    let mut cluster = start("", &[]).await;
    for (id, queue) in [("a", "retried"), ("b", "removed"), ("c", "discarded"), ("d", "discarded"), ("e", "short")] {
        run(&cluster[0], &format!("task create {id} --queue {queue} --max-attempts 1")).await;
        let token = run(&cluster[0], &format!("task claim {id} --worker ash --lease 10m")).await;
        run(&cluster[0], &format!("task fail {id} --token {} --error lost", token.trim())).await;
    }
    run(&cluster[0], "queue set short --failed-retention 1s").await;
    eventually("the deletion", async || cluster[0].http.get("/v1/tasks/e").await.status, |status| *status == 404).await;
    cluster[0].stop().await;
    cluster.restart(0).await;
    let node = &cluster[0];
    let expected = ["task_failed discarded", "task_failed removed", "task_failed retried", "task_failed short"];
    let alerts = firing(node, &expected, 93).await;
    message(&alerts[0], "has 2 failed tasks, such as c");
    message(&alerts[3], "has lost 1 failed task to its retention, the last of which was e");
    let commands = |alert: &Value| {
        let quoted = alert["advice"].as_str().unwrap().split("`folkmoot ").skip(1);
        Vec::from_iter(quoted.map(|rest| rest.split('`').next().unwrap().to_owned()))
    };
    node.cli(&["task", "discard", "--queue", "discarded"]).await.failed(2);
    assert!(run(node, &commands(&alerts[0])[0]).await.contains("lost"));
    assert!(run(node, &commands(&alerts[0])[2]).await.contains("discarded 2 failed tasks"));
    run(node, "rm tasks/b").await;
    run(node, &commands(&alerts[2])[1]).await;
    follow(node, &alerts[3]).await;
    all_end(node, 4).await;
    assert_eq!(Vec::from_iter(node.http.list("tasks").await.into_iter().map(|(id, _)| id)), ["a"]);
}

#[tokio::test]
async fn a_queue_fires_while_its_tasks_wait_for_a_cancelled_prerequisite() {
    let cluster = start("queue_stuck.for = '0s'", &[]).await;
    let node = &cluster[0];
    for line in ["task create a --queue q", "task create b --queue q --after a", "task cancel a"] {
        run(node, line).await;
    }
    assert!(follow(node, &firing(node, &["queue_stuck q"], 93).await[0]).await.contains("blocked by a"));
    run(node, "queue pause q").await;
    all_end(node, 1).await;
    run(node, "queue resume q").await;
    firing(node, &["queue_stuck q"], 93).await;
    run(node, "task cancel b").await;
    all_end(node, 2).await;
}

#[tokio::test]
async fn a_token_fires_in_its_last_days_until_it_is_replaced_or_revoked() {
    let cluster = start("", &[]).await;
    let node = &cluster[0];
    for token in ["ci --ttl 90d", "old --ttl 90d", "later --ttl 95d", "expired --ttl 1h"] {
        run(node, &format!("token create {token} --role read")).await;
    }
    node.http.post("/v1/chaos/clock", json!({ "offset_ms": 80 * 86_400_000_u64 })).await.ok();
    run(node, "token create short --role read --ttl 1h").await;
    let alerts = firing(node, &["token_expiring ci", "token_expiring old"], 98).await;
    run(node, "token create ci --role read").await;
    follow(node, &alerts[1]).await;
    all_end(node, 2).await;
}

#[tokio::test]
async fn a_limit_fires_at_four_fifths_and_not_below() {
    let cluster = start("limit_near.for = '0s'", &["--idempotency-keys=10"]).await;
    let node = &cluster[0];
    let write = async |key: u32| {
        node.http.ask("PUT", "/v1/docs/things/a", &[("idempotency-key", &key.to_string())], json!({})).await.ok();
    };
    for key in 0..7 {
        write(key).await;
    }
    put_many(node, "vms", 300, json!({ "power_state": "stopped" })).await;
    for (vm, count) in [("vms/below", 51), ("vms/full", 52)] {
        node.http.put(vm, json!({ "snapshots": (0..count).map(|n| format!("s{n}")).collect::<Value>() })).await.ok();
    }
    message(&firing(node, &["limit_near snapshots of vms/full"], 98).await[0], "52 of 64");
    assert_eq!(node.http.metric_where("folkmoot_limit_ratio", "idempotency_keys").await, 0.7);
    node.http.delete("vms/full").await.ok();
    all_end(node, 1).await;
    write(7).await;
    message(&firing(node, &["limit_near idempotency_keys"], 98).await[0], "8 of 10");
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it lowers the limit of another process")]
async fn open_watches_fill_a_limit_of_the_api_and_one_of_the_process() {
    let cluster = start("limit_near.for = '0s'", &[]).await;
    let node = &cluster[0];
    let mut watches = Vec::new();
    for _ in 0..310 {
        watches.push(node.http.open("/v1/watch?prefix=things/", &[]).await);
    }
    #[cfg(not(portable))]
    {
        use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
        let open = node.http.metric("process_open_fds").await as u64;
        let limit = Rlimit { current: Some(open + 40), ..getrlimit(Resource::Nofile) };
        prlimit(Pid::from_raw(node.pid().cast_signed()), Resource::Nofile, limit).unwrap();
    }
    firing(node, &["limit_near http_watches", "limit_near open_files"], 98).await;
    drop(watches);
    all_end(node, 2).await;
}

#[tokio::test]
async fn each_limit_is_measured_and_in_the_runbook() {
    let cluster = start("", &["--disk-budget=1GiB"]).await;
    let manual = read("docs/cluster/alerts.md");
    let node = &cluster[0];
    node.http.ask("PUT", "/v1/schemas/a", &[], json!({ "rules": [{ "name": "r", "exclusive": "ip" }] })).await.ok();
    node.http.put("a/1", json!({ "ip": "1" })).await.ok();
    node.http.put("vms/1", json!({ "snapshots": ["s"] })).await.ok();
    for line in [
        "worker register w",
        "worker capacity set w cpus=2",
        "worker capacity place w thing cpus=1",
        "token create t --role read",
        "agent knowledge add text",
        "service add s --tcp 127.0.0.1:1",
    ] {
        run(node, line).await;
    }
    let once = [
        ("rule_documents", 131_072.0),
        ("vms", 10_000.0),
        ("reservations", 256.0),
        ("capacity_rights", 160.0),
        ("tokens", 10_000.0),
        ("knowledge_items", 100_000.0),
        ("services", 1_000.0),
        ("replicas", 1_048_576.0),
    ];
    for (limit, max) in once {
        let share = async || node.http.metric_where("folkmoot_limit_ratio", limit).await;
        eventually(limit, share, |share| (share * max - 1.0).abs() < 1e-9).await;
    }
    let metrics = String::from_utf8(node.http.get("/metrics").await.body).unwrap();
    for name in Limit::ALL.iter().map(|limit| limit.name()) {
        assert!(metrics.contains(&format!("limit=\"{name}\"")) && manual.contains(&format!("| `{name}` |")), "{name}");
    }
}

#[tokio::test]
async fn a_rule_checks_each_worker_separately() {
    let rule = "hot = { metric = 'folkmoot_worker_metric', labels.metric = 'heat', by = 'worker', above = 80, \
                advice = 'Cool it' }";
    let cluster = start(rule, &[]).await;
    cluster[0].http.keep_workers_alive().await;
    let node = &cluster[0];
    for (worker, heat) in [("a", 70), ("b", 70), ("c", 90), ("d\",x=", 95)] {
        run(node, &format!("worker register {worker}")).await;
        run(node, &format!("worker update {worker} heat={heat} other=99")).await;
    }
    let alerts = firing(node, &["hot c", "hot d\",x="], 95).await;
    assert_eq!((&alerts[0]["value"], &alerts[0]["advice"]), (&json!(90.0), &json!("Cool it")));
    for (collection, is_shown) in [("services,workers", true), ("workers", false), ("things", false)] {
        let secret = run(node, &format!("token create t --role read --collections {collection} --bearer")).await;
        let bearer = format!("Bearer {}", secret.trim());
        let metrics = node.http.open("/metrics", &[("authorization", &bearer)]).await.text().await.unwrap();
        assert_eq!((metrics.contains("\"heat\""), metrics.contains("process_")), (is_shown, is_shown));
    }
    run(node, "worker update c heat=60").await;
    run(node, "worker leave d\",x=").await;
    all_end(node, 2).await;
}

#[tokio::test]
#[ignore = "needs `promtool`"]
async fn promtool_accepts_the_metrics_and_the_queries_of_the_panels() {
    let cluster = start("", &[]).await;
    let node = &cluster[0];
    for line in [
        "checkpoint create",
        "worker register w\"\\",
        "worker update w\"\\ timeMs=1",
        "worker capacity set w cpus=2",
        "worker capacity place w thing cpus=1",
        "task create --queue q",
        "service add s --tcp 127.0.0.1:1",
    ] {
        run(node, line).await;
    }
    node.http.shows("/v1/services/s", |service| service["last_check"].is_object()).await;
    let metrics = cluster.dir().join("metrics");
    let rules = cluster.dir().join("rules");
    fs::write(&metrics, node.http.get("/metrics").await.body).unwrap();
    let grafana = read("packaging/monitoring/grafana.json").replace("$__rate_interval", "1m");
    let grafana: Value = serde_json::from_str(&grafana).unwrap();
    let targets = grafana["panels"].as_array().unwrap().iter().filter_map(|it| it["targets"].as_array()).flatten();
    let queries = targets.enumerate().map(|(n, target)| json!({ "record": format!("q{n}"), "expr": target["expr"] }));
    fs::write(&rules, json!({ "groups": [{ "name": "a", "rules": queries.collect::<Value>() }] }).to_string()).unwrap();
    for args in [&["check", "metrics"][..], &["check", "rules", rules.to_str().unwrap()]] {
        let output = Command::new("promtool").args(args).stdin(File::open(&metrics).unwrap()).output();
        let output = output.expect("this test needs `promtool`");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }
}

#[tokio::test]
#[cfg_attr(portable, ignore = "needs Linux: it counts the threads of the node")]
async fn the_metrics_of_the_process_have_the_standard_units() {
    let now_s = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs_f64();
    let before_s = now_s();
    let cluster = start("", &[]).await;
    let node = &cluster[0];
    // The kernel rounds the time of its boot to seconds.
    assert!((before_s - 2.0..now_s() + 1.0).contains(&node.http.metric("process_start_time_seconds").await));
    let memory = node.http.metric("process_resident_memory_bytes").await / node.memory_bytes() as f64;
    assert!((0.1..10.0).contains(&memory), "{memory}");
    let cpu_s = node.http.metric("process_cpu_seconds_total").await;
    let threads = node.http.metric("process_threads").await;
    assert!(cpu_s > 0.0 && cpu_s < (now_s() - before_s) * threads);
}
