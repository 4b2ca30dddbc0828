//! The report of a partition names exactly the work that an operator should check.

use serde_json::{Value, json};

use crate::daemon::alerts::with_file;
use crate::harness::conflict::{merge, next_millisecond, put_text};
use crate::harness::{Cluster, Http, LIMIT, until};

const LONG_MS: u64 = 600_000;
/// A lease that the partition outlasts. It only has to last until the cut, which is the next step.
const SHORT_MS: u64 = 10_000;
const ALLOW: [(&str, &str); 1] = [("folkmoot-provisional", "allow")];

/// Repeats a request until it succeeds.
async fn post_when_possible(http: &Http, path: &str, headers: &[(&str, &str)], body: Value) -> Value {
    until(path, 3 * LIMIT, async || {
        let reply = http.ask("POST", path, headers, body.clone()).await;
        if reply.status < 300 { Ok(reply.json()) } else { Err(format!("{reply:?}")) }
    })
    .await
}

async fn claim(http: &Http, id: &str, worker: &str, lease_ms: u64) -> Value {
    let request = json!({ "worker": worker, "lease_ms": lease_ms });
    post_when_possible(http, &format!("/v1/tasks/{id}/claim"), &ALLOW, request).await
}

/// `verb` is `complete` or `fail`.
async fn end(http: &Http, claim: &Value, verb: &str) {
    let task = &claim["task"];
    let mut report = json!({ "attempt_id": task["attempt_id"] });
    report[if verb == "fail" { "error" } else { "result" }] = task["worker"].clone();
    http.ask("POST", &format!("/v1/tasks/{}/{verb}", task["id"].as_str().unwrap()), &ALLOW, report).await.ok();
}

async fn run(http: &Http, id: &str, worker: &str) {
    end(http, &claim(http, id, worker, LONG_MS).await, "complete").await;
}

async fn give_back(http: &Http, claim: &Value) {
    let path = format!("/v1/tasks/{}/claim", claim["task"]["id"].as_str().unwrap());
    http.ask("DELETE", &path, &ALLOW, json!({ "attempt_id": claim["task"]["attempt_id"] })).await.ok();
}

/// Waits until all nodes have the same complete report, with these names for each kind of finding.
async fn report_with(cluster: &Cluster, expected: &Value) -> Value {
    until("the findings", 3 * LIMIT, async || {
        let mut reports = Vec::new();
        for node in cluster.running() {
            let newest = node.http.get("/v1/partitions").await.ok()["items"][0].clone();
            let id = newest["id"].as_str().filter(|_| newest["complete"] == true).ok_or(newest.to_string())?;
            reports.push(node.http.get(&format!("/v1/partitions/{id}")).await.ok());
        }
        let names =
            |findings: &Value| findings["items"].as_array().unwrap().iter().map(|it| it["name"].clone()).collect();
        let findings = reports[0]["findings"].as_object().unwrap();
        let found = Value::Object(findings.iter().map(|(kind, findings)| (kind.clone(), names(findings))).collect());
        let is_right = found == *expected && reports.iter().all(|report| *report == reports[0]);
        if is_right { Ok(reports.remove(0)) } else { Err(found.to_string()) }
    })
    .await
}

#[tokio::test]
#[ignore = "slow: a link that flaps on a busy host changes the findings"]
async fn a_report_names_what_ran_twice_what_lost_its_lease_and_what_was_overruled() {
    let cluster = Cluster::voting(3).await;
    let (east, west) = (&cluster[0].http, &cluster[2].http);
    for id in ["once", "retried", "crashed", "given-back", "twice", "late", "abandoned"] {
        east.post(&format!("/v1/tasks/{id}"), json!({ "backoff_ms": 0 })).await.ok();
    }
    east.post("/v1/vms/web", json!({ "cpus": 1, "memory_mb": 64 })).await.ok();
    put_text(east, "/v1/schemas/apps", "fields.image = { type = \"lww\" }").await.ok();
    east.put("apps/a", json!({ "image": "old" })).await.ok();
    cluster.agree().await;
    let lease = |holder: &str| json!({ "holder": holder, "lease_ms": SHORT_MS });
    let (unused, late, ..) = tokio::join!(
        claim(west, "given-back", "west", SHORT_MS),
        claim(west, "late", "west", SHORT_MS),
        claim(west, "twice", "west", SHORT_MS),
        claim(west, "abandoned", "west", SHORT_MS),
        post_when_possible(west, "/v1/locks/taken", &[], lease("west")),
        post_when_possible(west, "/v1/locks/left", &[], lease("west")),
        post_when_possible(west, "/v1/vms/web/run", &[], json!({ "worker": "west", "lease_ms": SHORT_MS })),
    );
    cluster.partition(&[&[0, 1], &[2]]).await;
    cluster[2].without_quorum().await;
    give_back(west, &unused).await;
    end(west, &late, "complete").await;
    merge(west, "apps/a", json!({ "image": "west" })).await;
    next_millisecond().await;
    merge(east, "apps/a", json!({ "image": "east" })).await;
    end(east, &claim(east, "retried", "east", LONG_MS).await, "fail").await;
    claim(east, "crashed", "east", 1_000).await;
    post_when_possible(east, "/v1/locks/crashed", &[], json!({ "holder": "east", "lease_ms": 1_000 })).await;
    for lock in ["taken", "crashed", "free"] {
        post_when_possible(east, &format!("/v1/locks/{lock}"), &[], json!({ "holder": "next", "lease_ms": LONG_MS }))
            .await;
    }
    for id in ["once", "retried", "crashed", "given-back", "twice", "late"] {
        run(east, id, "east").await;
    }
    east.shows("/v1/tasks/abandoned", |task| task["state"] == "pending").await;
    cluster.heal().await;

    let expected = json!({
        "ran_twice": ["tasks/late", "tasks/twice", "tasks/crashed"],
        "lost_lease": ["left", "taken", "tasks/abandoned", "vms/web"],
        "overruled": ["tasks/late"],
    });
    let report = report_with(&cluster, &expected).await;
    assert_eq!(report["findings"]["lost_lease"]["items"][1]["leases"][0]["holder"], "west");
    let path = format!("/v1/partitions/{}/findings?limit=1", report["id"].as_str().unwrap());
    let mut page = west.get(&path).await.ok();
    for cause in ["both_sides", "worker_lost"] {
        page = west.get(&format!("{path}&after={}", page["next"].as_str().unwrap().replace(' ', "%20"))).await.ok();
        assert_eq!(page["items"][0]["cause"], cause, "{page}");
    }
    assert_eq!(page["next"], Value::Null);
    assert_eq!(report["overruled_values"][0]["field"], "image");
    let text = cluster[1].cli(&["partition", "show"]).await.ok().to_owned();
    let twice = "\n  tasks/twice  on both sides: west at node-2: lost (lease lost); east at node-0: done\n";
    assert!(text.find(twice).is_some_and(|at| Some(at) < text.find("tasks/once")), "{text}");
    assert!(text.contains("apps/a image: node-0 wrote \"east\", which overruled: node-2 wrote \"west\""), "{text}");
    let command = text.lines().find_map(|line| line.strip_prefix("  folkmoot history")).unwrap();
    let arguments = Vec::from_iter(["history"].into_iter().chain(command.split_whitespace()));
    assert!(cluster[0].cli(&arguments).await.ok().contains("tasks/once"));

    // The findings outlive their tasks.
    east.ask("PATCH", "/v1/queues/default", &[], json!({ "retention_ms": 1_000 })).await.ok();
    west.shows("/v1/tasks?state=done", |page| page["items"] == json!([])).await;
    report_with(&cluster, &expected).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn all_offline_tasks_that_ran_on_both_sides_are_listed_whatever_the_clocks_say() {
    let cluster = Cluster::voting(3).await;
    let (east, west) = (&cluster[0].http, &cluster[2].http);
    let both = Vec::from_iter((0..60).map(|n| format!("both-{n:02}")));
    for id in both.iter().map(String::as_str).chain(["east", "west", "retried", "given-back", "deleted", "reused"]) {
        east.post(&format!("/v1/tasks/{id}"), json!({ "offline": true, "backoff_ms": 0 })).await.ok();
    }
    east.post("/v1/tasks/dependent", json!({ "offline": true, "after": ["both-00"] })).await.ok();
    cluster.agree().await;
    west.post("/v1/chaos/clock", json!({ "offset_ms": -8_000 })).await.ok();
    cluster.partition(&[&[0, 1], &[2]]).await;
    for id in &both {
        run(west, id, "west").await;
        run(east, id, "east").await;
    }
    end(west, &claim(west, "retried", "west", LONG_MS).await, "fail").await;
    give_back(west, &claim(west, "given-back", "west", LONG_MS).await).await;
    for id in ["west", "retried", "dependent", "deleted", "reused"] {
        run(west, id, "west").await;
    }
    for id in ["east", "given-back"] {
        run(east, id, "east").await;
    }
    for id in ["deleted", "reused"] {
        east.delete(&format!("tasks/{id}")).await.ok();
    }
    east.post("/v1/tasks/reused", json!({})).await.ok();
    cluster.heal().await;

    let names = Vec::from_iter(both.iter().map(|id| format!("tasks/{id}")));
    let expected = json!({
        "ran_twice": names[..50], "overruled": names[..50],
        "input_lost": ["tasks/dependent"], "lost_to_deletion": ["tasks/deleted", "tasks/reused"],
    });
    let id = report_with(&cluster, &expected).await["id"].as_str().unwrap().to_owned();
    west.shows(&format!("/v1/partitions/{id}"), |report| report["findings"]["ran_twice"]["count"] == 60).await;
    let path = format!("/v1/partitions/{id}/findings");
    let first = west.get(&format!("{path}?kind=ran_twice&limit=59")).await.ok();
    let after = first["next"].as_str().unwrap().replace(' ', "%20");
    let rest = west.get(&format!("{path}?kind=ran_twice&after={after}")).await.ok();
    assert_eq!((&rest["items"][0]["name"], &rest["next"]), (&json!("tasks/both-59"), &Value::Null));
    west.get(&format!("{path}?kind=other")).await.refused(400, "bad-parameter");
    assert_eq!(
        west.get(&format!("{path}?kind=lost_to_deletion")).await.ok()["items"][0]["attempts"][0]["result"],
        "west"
    );

    let text = cluster[2].cli(&["partition", "show"]).await.ok().to_owned();
    let command = text.lines().find_map(|line| line.strip_prefix("  and 10 more: folkmoot ")).unwrap();
    let rows = cluster[2].cli(&Vec::from_iter(command.split(' '))).await.rows();
    assert_eq!(Vec::from_iter(rows.lines().filter_map(|row| row.split('\t').next())), names);
    let is_lost = |alert: &Value| alert["kind"] == "task_result_lost" && alert["value"] == 2.0;
    west.shows("/v1/alerts", |alerts| alerts["alerts"].as_array().unwrap().iter().any(is_lost)).await;
}

/// No node runs from the beginning of this partition to its end, so none can write a report.
#[tokio::test]
#[ignore = "slow"]
async fn laptops_that_take_turns_still_show_what_ran_twice_and_which_result_was_lost() {
    let mut cluster = Cluster::voting(3).await;
    for id in ["twice", "deleted", "once"] {
        cluster[0].http.post(&format!("/v1/tasks/{id}"), json!({ "offline": true })).await.ok();
    }
    cluster.agree().await;
    for node in [0, 1] {
        cluster[node].kill();
    }
    for id in ["twice", "deleted", "once"] {
        run(&cluster[2].http, id, "west").await;
    }
    cluster[2].kill();
    for node in [0, 1] {
        cluster.restart(node).await;
    }
    cluster.all_have_quorum().await;
    run(&cluster[0].http, "twice", "east").await;
    cluster[0].http.delete("tasks/deleted").await.ok();
    cluster.restart(2).await;

    let east = &cluster[0];
    let advice = until("the alert", 3 * LIMIT, async || {
        let alerts = east.http.get("/v1/alerts").await.ok();
        let alert = alerts["alerts"].as_array().unwrap().iter().find(|alert| alert["kind"] == "task_result_lost");
        alert.map(|alert| alert["advice"].as_str().unwrap().to_owned()).ok_or(alerts.to_string())
    })
    .await;
    let command = shlex::split(advice.split('`').nth(1).unwrap()).unwrap();
    let lost = east.cli(&Vec::from_iter(command[1..].iter().map(String::as_str))).await.ok().to_owned();
    assert!(lost.starts_with("tasks/deleted") && lost.contains(r#""result":"west""#), "{lost}");
    assert_eq!(lost.lines().count(), 1, "{lost}");

    cluster.agree().await;
    let tasks = east.cli(&["task", "ls"]).await.ok().to_owned();
    let repeated = Vec::from_iter(tasks.lines().filter(|row| row.contains("ran 2 times")));
    assert!(matches!(repeated[..], [row] if row.starts_with("twice")), "{tasks}");
}

#[tokio::test]
async fn a_crashed_worker_leaves_no_record_in_a_healthy_cluster() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.ask("PATCH", "/v1/queues/default", &[], json!({ "retention_ms": 1_000 })).await.ok();
    http.post("/v1/tasks/t", json!({ "backoff_ms": 0 })).await.ok();
    claim(http, "t", "ash", 200).await;
    run(http, "t", "elm").await;
    // The retention records a task before it deletes it.
    http.shows("/v1/tasks", |page| page["items"] == json!([])).await;
    assert_eq!(http.list("partition_findings").await, []);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_stuck_queue_stops_firing_once_the_side_without_a_quorum_works_on_it() {
    let mut cluster = Cluster::voting(3).await;
    let (launch, _) = with_file(&cluster, "[rules]\nqueue_stuck = { above = 0.5, for = '0s' }");
    let laptop = cluster.launch(launch).await;
    let http = &cluster[laptop].http;
    cluster.all_joined().await;
    http.post("/v1/tasks/t", json!({ "offline": true })).await.ok();
    let is_stuck = |list: &Value| list["alerts"].to_string().contains("queue_stuck");
    http.shows("/v1/alerts", is_stuck).await;
    cluster.partition(&[&[0, 1, 2], &[laptop]]).await;
    run(http, "t", "laptop").await;
    http.shows("/v1/alerts", |list| !is_stuck(list)).await;
}
