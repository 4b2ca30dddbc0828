//! Virtual machines. Each has one worker at a time, even if the network splits.

use std::cell::Cell;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::harness::conflict::{listed, merge};
use crate::harness::{Cluster, Http, LIMIT, Reply, until};

async fn run(http: &Http, worker: &str, lease_ms: u64, wait_ms: u64) -> Reply {
    http.post("/v1/vms/7/run", json!({ "worker": worker, "lease_ms": lease_ms, "wait_ms": wait_ms })).await
}

async fn stop(http: &Http, worker: &str, token: u64) -> Reply {
    http.ask("DELETE", "/v1/vms/7/run", &[], json!({ "worker": worker, "token": token })).await
}

/// Starts a cluster in which all nodes vote, with one VM.
async fn cluster(nodes: usize) -> Cluster {
    let cluster = Cluster::voting(nodes).await;
    cluster[0].http.post("/v1/vms/7", json!({ "cpus": 2, "memory_mb": 512, "disks": { "root": 10 } })).await.ok();
    cluster.agree().await;
    cluster
}

#[tokio::test]
async fn a_vm_is_created_run_migrated_and_stopped_over_http() {
    let cluster = cluster(3).await;
    let [a, b, c] = [0, 1, 2].map(|node| cluster[node].http.clone());
    let granted = run(&a, "ash", 600_000, 0).await.ok();
    let token = granted["token"].as_u64().unwrap();
    let refused = run(&b, "oak", 600_000, 0).await;
    assert!(refused.refused(423, "held").contains("`ash` runs VM `7`"), "{refused:?}");
    assert_eq!(refused.json()["holder"], "ash");
    cluster.agree().await;
    let vm = c.get("/v1/vms/7").await.ok();
    assert_eq!((&vm["host"], &vm["power"], &vm["running_on"]), (&json!("ash"), &json!("running"), &json!(["ash"])));
    c.ask("PUT", "/v1/vms/7/run", &[], json!({ "token": token })).await.ok();
    c.ask("PUT", "/v1/vms/7/run", &[], json!({ "token": 99 })).await.refused(409, "not-holder");
    // Other writes of these fields are refused.
    b.ask("PATCH", "/v1/docs/vms/7", &[], json!({ "host": "oak" })).await.refused(422, "does-not-fit");
    let wrong = b.ask("PATCH", "/v1/docs/vms/7?durability=quorum", &[], json!({ "host": "oak" })).await;
    wrong.refused(422, "does-not-fit");
    b.ask("DELETE", "/v1/locks/vms/7", &[], json!({ "token": token })).await.refused(422, "does-not-fit");

    a.post("/v1/vms/7/migrate", json!({ "token": 99, "to": "oak" })).await.refused(409, "not-holder");
    let moves = a.post("/v1/vms/7/migrate", json!({ "token": token, "to": "oak" })).await.ok();
    assert_eq!(moves, json!({ "from": "ash", "to": "oak" }));
    let waits = tokio::spawn({
        let b = b.clone();
        async move { run(&b, "oak", 600_000, 15_000).await.ok() }
    });
    let stopped = a.ask("DELETE", "/v1/vms/7/run", &[], json!({ "worker": "ash", "token": token })).await.ok();
    assert_eq!(stopped, json!({ "released": true }));
    let next = waits.await.unwrap()["token"].as_u64().unwrap();
    assert!(next > token);
    let vm = b.get("/v1/vms/7").await.ok();
    assert_eq!((&vm["host"], &vm["migration"]), (&json!("oak"), &Value::Null));

    a.post("/v1/vms/7/disks", json!({ "disk": "root", "size_mb": 20 })).await.ok();
    let shrinks = a.post("/v1/vms/7/disks", json!({ "disk": "root", "size_mb": 5 })).await;
    assert!(shrinks.refused(422, "bad-vm").contains("cannot shrink"), "{shrinks:?}");
    a.post("/v1/vms/7/snapshots", json!({ "name": "s1" })).await.ok();
    a.post("/v1/vms/7/snapshots", json!({ "name": "s1", "hidden": true })).await.ok();
    a.post("/v1/vms/7/snapshots", json!({ "name": "s1" })).await.refused(422, "bad-vm");
    a.post("/v1/vms/7", json!({ "cpus": 1, "memory_mb": 1 })).await.refused(412, "precondition-failed");
    a.post("/v1/vms/8", json!({ "cpus": 0, "memory_mb": 1 })).await.refused(422, "bad-vm");
    run(&a, "", 20_000, 0).await.refused(422, "bad-vm");
    a.get("/v1/vms/none").await.refused(404, "not-found");
    let all = a.get("/v1/vms").await.ok();
    assert_eq!((all["items"].as_array().unwrap().len(), &all["next"]), (1, &Value::Null));
    assert_eq!(all["items"][0]["disks"], json!({ "root": 20 }));
}

#[tokio::test]
async fn the_command_line_runs_and_stops_a_vm() {
    let cluster = cluster(1).await;
    let at = async |args: &[&str]| cluster[0].cli(args).await;
    let made = at(&["vm", "create", "web", "--cpus", "2", "--memory-mb", "1024", "--disk", "root=100"]).await;
    assert_eq!(made.ok(), "created VM web\n");
    let granted = at(&["vm", "run", "web", "--worker", "ash"]).await;
    let token = granted.ok().trim().to_owned();
    assert!(at(&["vm", "run", "web", "--worker", "oak"]).await.failed(6).contains("`ash` runs VM `web`"));
    assert!(at(&["vm", "renew", "web", "--token", &token]).await.ok().starts_with("renewed for "));
    assert_eq!(
        at(&["vm", "migrate", "web", "--token", &token, "--to", "oak"]).await.ok(),
        "oak can run VM web after you stop it here\n"
    );
    assert_eq!(at(&["vm", "ls"]).await.rows(), "7\tstopped\t-\t-\nweb\trunning\tash\t-\n");
    assert_eq!(at(&["vm", "stop", "web", "--worker", "ash", "--token", &token]).await.ok(), "VM web is free\n");
    at(&["vm", "set", "web", "--disk", "root=200"]).await.ok();
    at(&["vm", "set", "web", "--snapshot", "s1"]).await.ok();
    let shown = at(&["vm", "show", "web", "--json"]).await.json();
    assert_eq!((&shown["disks"], &shown["snapshots"]), (&json!({ "root": 200 }), &json!(["s1"])));
    at(&["vm", "create", "web", "--cpus", "1", "--memory-mb", "1"]).await.failed(5);
    at(&["vm", "create", "x", "--cpus", "1", "--memory-mb", "1", "--disk", "root"]).await.failed(2);
}

#[tokio::test]
async fn no_plain_write_lists_a_held_vm_as_stopped() {
    let cluster = cluster(1).await;
    let http = &cluster[0].http;
    let token = run(http, "ash", 600_000, 0).await.ok()["token"].as_u64().unwrap();
    for state in [json!("stopped"), json!("off"), Value::Null] {
        http.ask("PATCH", "/v1/docs/vms/7", &[], json!({ "power_state": state })).await.refused(423, "held");
    }
    http.put("vms/7", json!({ "power_state": "stopped" })).await.refused(423, "held");
    http.ops("vms/7", json!([{ "field": "power_state", "set": "stopped" }])).await.refused(423, "held");
    let json_patch = [("content-type", "application/json-patch+json")];
    let removal = json!([{ "op": "remove", "path": "/power_state" }]).to_string().into_bytes();
    http.send("PATCH", "/v1/docs/vms/7", &json_patch, removal).await.unwrap().refused(423, "held");
    http.ask("PATCH", "/v1/docs/vms/7", &[], json!({ "power_state": "paused" })).await.ok();
    stop(http, "ash", token).await.ok();
    http.put("vms/7", json!({ "power_state": "stopped" })).await.ok();
}

/// The lease of an owner that is cut off.
const CUT_LEASE_MS: u64 = 3_000;

/// Ash runs the VM at the first of five nodes, and renews its lease until a partition makes a renewal fail. Returns
/// its token, and the time at which it asked for its last lease.
async fn cut_off_the_owner(cluster: &Cluster) -> (u64, Instant) {
    let minority = &cluster[0].http;
    let mut asked = Instant::now();
    let token = run(minority, "ash", CUT_LEASE_MS, 0).await.ok()["token"].as_u64().unwrap();
    let is_cutting = Cell::new(false);
    let cut = async {
        cluster.agree().await;
        is_cutting.set(true);
        cluster.partition(&[&[0, 1], &[2, 3, 4]]).await;
    };
    let renew = until("ash is told", 2 * LIMIT, async || {
        let sent = Instant::now();
        let reply = minority.ask("PUT", "/v1/vms/7/run", &[], json!({ "token": token })).await;
        if reply.status == 200 {
            asked = sent;
        }
        if reply.status == 503 && is_cutting.get() { Ok(()) } else { Err(format!("{reply:?}")) }
    });
    tokio::join!(cut, renew);
    (token, asked)
}

#[tokio::test]
#[ignore = "deep timed: the answer must come within a lease of 3 s"]
async fn an_owner_that_is_cut_off_gets_an_error_while_its_lease_still_runs() {
    let cluster = cluster(5).await;
    let (_, asked) = cut_off_the_owner(&cluster).await;
    assert!(asked.elapsed() < Duration::from_millis(CUT_LEASE_MS), "{:?}", asked.elapsed());
}

#[tokio::test]
async fn the_majority_takes_over_a_vm_after_the_lease_and_a_split_brain_is_detected() {
    let cluster = cluster(5).await;
    let minority = &cluster[0].http;
    let majority = &cluster[3].http;
    let (token, asked) = cut_off_the_owner(&cluster).await;
    cluster[0].without_quorum().await;
    let vm = minority.get("/v1/vms/7").await.ok();
    assert_eq!((&vm["stale"], &vm["lease"]), (&json!(["host", "granted_to"]), &json!("unknown")));
    run(minority, "yew", CUT_LEASE_MS, 0).await.refused(503, "no-quorum");

    let taken = run(majority, "oak", 600_000, 20_000).await.ok();
    assert!(asked.elapsed() >= Duration::from_millis(CUT_LEASE_MS), "before its lease ended: {:?}", asked.elapsed());
    assert!(taken["token"].as_u64().unwrap() > token);

    // Ash continued to run the VM. After the partition, all nodes list this as a conflict.
    let healed = Instant::now();
    cluster.heal().await;
    for node in cluster.running() {
        until("the split is listed", LIMIT, async || {
            let listed = listed(&node.http, "&collection=vms").await;
            if listed.len() == 1 { Ok(()) } else { Err(format!("{listed:?}")) }
        })
        .await;
    }
    println!("found {:?} after the heal", healed.elapsed());
    // Only the worker that runs the VM can end the conflict, and only with its own token.
    for (worker, wrong) in [("ash", 99), ("ash", 0), ("ash", taken["token"].as_u64().unwrap()), ("yew", token)] {
        let refused = stop(&cluster[2].http, worker, wrong).await.refused(409, "not-holder");
        assert!(refused.contains("nothing was changed"), "{refused}");
    }
    assert_eq!(listed(majority, "&collection=vms").await.len(), 1);
    assert_eq!(majority.get("/v1/vms/7").await.ok()["split"], true);
    let found = cluster[4].http.metric("folkmoot_split_brain_total").await;
    assert!(found >= 1.0, "{found}");
    let stopped = stop(minority, "ash", token).await.ok();
    assert_eq!(stopped["released"], false, "oak has the lock, so nothing is released");
    cluster.agree().await;
    for node in cluster.running() {
        assert_eq!(listed(&node.http, "&collection=vms").await, [] as [Value; 0]);
        let vm = node.http.get("/v1/vms/7").await.ok();
        assert_eq!((&vm["host"], &vm["power"], &vm["running_on"]), (&json!("oak"), &json!("running"), &json!(["oak"])));
    }
}

#[tokio::test]
async fn the_minority_accepts_a_stop_only_from_the_worker_that_runs_the_vm() {
    let cluster = cluster(3).await;
    let minority = &cluster[0].http;
    let token = run(minority, "ash", 60_000, 0).await.ok()["token"].as_u64().unwrap();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1, 2]]).await;
    cluster[0].without_quorum().await;
    for (worker, wrong) in [("ash", token + 1), ("oak", token)] {
        stop(minority, worker, wrong).await.refused(409, "not-holder");
    }
    assert_eq!(minority.get("/v1/vms/7").await.ok()["running_on"], json!(["ash"]));
    assert!(cluster[0].cli(&["vm", "ls"]).await.stderr.contains("reaches no quorum"));
    assert_eq!(stop(minority, "ash", token).await.ok()["released"], false);
    assert_eq!(minority.get("/v1/vms/7").await.ok()["running_on"], json!([]));
}

#[tokio::test]
#[ignore = "slow"]
async fn every_node_lists_an_expired_lease_and_a_restarted_node_lists_a_lease_as_unknown() {
    let mut cluster = cluster(3).await;
    let capacity = ["worker", "register", "ash", "--cpus", "2", "--memory-mb", "512"];
    cluster[0].cli(&capacity).await.ok();
    let assign = ["worker", "assign", "--cpus", "2", "--memory-mb", "512"];
    run(&cluster[0].http, "ash", 1_000, 0).await.ok();
    cluster.agree().await;
    for node in 0..3 {
        until("an expired VM", LIMIT, async || {
            let vms = cluster[node].cli(&["vm", "ls"]).await;
            let locks = cluster[node].cli(&["lock", "ls"]).await;
            if vms.rows() == "7\texpired\t-\t-\n" && locks.rows().is_empty() {
                Ok(())
            } else {
                Err(format!("{vms:?} {locks:?}"))
            }
        })
        .await;
        assert!(cluster[node].cli(&assign).await.rows().starts_with("ash\t1\t"), "its room is free");
    }
    let token = run(&cluster[1].http, "ash", 60_000, 0).await.ok()["token"].as_u64().unwrap();
    cluster.agree().await;
    assert_eq!(cluster[2].cli(&["vm", "ls"]).await.rows(), "7\trunning\tash\t-\n");
    assert!(cluster[2].cli(&assign).await.failed(4).contains("1 full"));

    // A restarted node has seen no renewal.
    cluster[0].stop().await;
    cluster.restart(0).await;
    cluster.all_joined().await;
    cluster[0].http.shows("/v1/vms/7", |vm| vm.get("stale").is_none()).await;
    assert_eq!(cluster[0].http.get("/v1/vms/7").await.ok()["lease"], "unknown");
    assert!(cluster[0].cli(&["vm", "ls"]).await.ok().contains("lease unknown"));
    assert!(cluster[0].cli(&["lock", "ls"]).await.ok().contains("lease unknown"));
    cluster[1].http.ask("PUT", "/v1/vms/7/run", &[], json!({ "token": token })).await.ok();
    cluster[0].http.shows("/v1/vms/7", |vm| vm["lease"] == "held").await;
}

#[tokio::test]
async fn a_put_of_a_running_vm_leaves_it_running() {
    let cluster = cluster(1).await;
    let http = &cluster[0].http;
    let token = run(http, "ash", 60_000, 0).await.ok()["token"].clone();
    http.put("vms/7", json!({ "note": "new" })).await.ok();
    let vm = http.get("/v1/vms/7").await.ok();
    assert_eq!((&vm["power"], &vm["host"], &vm["running_on"]), (&json!("running"), &json!("ash"), &json!(["ash"])));
    assert_eq!((&http.fields("vms/7").await["note"], &vm["size"]), (&json!("new"), &Value::Null));
    let other = http.put("vms/7", json!({ "host": "oak" })).await;
    assert!(other.refused(422, "does-not-fit").contains("`host`"), "{other:?}");
    assert_eq!(stop(http, "ash", token.as_u64().unwrap()).await.ok()["released"], true);
    http.put("vms/7", json!({ "note": "last" })).await.ok();
    assert_eq!(http.fields("vms/7").await, json!({ "note": "last" }));
}

#[tokio::test]
async fn a_side_without_a_quorum_does_not_delete_a_vm_that_may_run() {
    let cluster = cluster(3).await;
    run(&cluster[0].http, "ash", 60_000, 0).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0, 1], &[2]]).await;
    let cut_off = &cluster[2].http;
    cut_off.shows("/v1/vms/7", |vm| vm["lease"] == "unknown").await;
    cut_off.ask("DELETE", "/v1/docs/vms/7", &[], Value::Null).await.refused(423, "held");
}

#[tokio::test]
#[ignore = "slow"]
async fn concurrent_resizes_keep_the_larger_values_within_the_capacity_and_a_later_one_shrinks() {
    let cluster = cluster(3).await;
    let [a, b] = [0, 2].map(|node| cluster[node].http.clone());
    let size = |cpus: u32, memory_mb: u64| json!({ "cpus": cpus, "memory_mb": memory_mb });
    let resize = async |http: &Http, size| merge(http, "vms/7", json!({ "size": size })).await;
    a.ask("PUT", "/v1/capacity/ash", &[], size(8, 8192)).await.ok();
    cluster.partition(&[&[0, 1], &[2]]).await;
    resize(&a, size(16, 1024)).await;
    resize(&b, size(4, 8192)).await;
    cluster.heal().await;
    cluster.agree().await;
    for http in [&a, &b] {
        assert_eq!(http.get("/v1/vms/7").await.ok()["size"], size(16, 8192));
    }
    let refused = run(&a, "ash", 600_000, 0).await;
    assert!(refused.json()["detail"].as_str().is_some_and(|detail| detail.contains("cpus")), "{refused:?}");
    // This patch builds on the merged size, which neither side has written.
    resize(&b, json!({ "memory_mb": 256 })).await;
    assert_eq!(b.get("/v1/vms/7").await.ok()["size"], size(16, 256));
    resize(&b, size(2, 256)).await;
    cluster.agree().await;
    assert_eq!(a.get("/v1/vms/7").await.ok()["size"], size(2, 256));
    run(&a, "ash", 600_000, 0).await.ok();
}

#[tokio::test]
async fn a_vm_of_unknown_size_cannot_run_on_a_worker_with_limits() {
    let cluster = cluster(1).await;
    let http = &cluster[0].http;
    http.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": 4096 })).await.ok();
    for size in [json!({ "memory_mb": 999_999 }), json!("large"), json!({ "cpus": 1.5, "memory_mb": 1 })] {
        http.ask("PUT", "/v1/docs/vms/8", &[], json!({ "size": size })).await.ok();
        let refused = http.post("/v1/vms/8/run", json!({ "worker": "ash", "lease_ms": 9_000 })).await;
        assert!(refused.refused(422, "bad-vm").contains("`size`"), "{refused:?}");
    }
}

#[tokio::test]
async fn a_vm_that_runs_cannot_be_deleted_until_it_is_stopped() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.post("/v1/vms/7", json!({ "cpus": 1, "memory_mb": 64 })).await.ok();
    let token = run(http, "ash", 600_000, 0).await.ok()["token"].as_u64().unwrap();
    assert!(http.delete("vms/7").await.refused(423, "held").contains("ash runs vms/7"));
    stop(http, "ash", token).await.ok();
    http.delete("vms/7").await.ok();
}

#[tokio::test]
#[ignore = "slow"]
async fn a_vm_keeps_its_reservation_if_two_requests_start_it_at_once() {
    let cluster = Cluster::voting(3).await;
    let [a, b] = [0, 1].map(|node| cluster[node].http.clone());
    a.ask("PUT", "/v1/capacity/ash", &[], json!({ "memory_mb": 100_000 })).await.ok();
    for n in 0..12 {
        a.ask("POST", &format!("/v1/vms/{n}"), &[], json!({ "cpus": 1, "memory_mb": 1_000 })).await.ok();
        cluster.agree().await;
        let path = format!("/v1/vms/{n}/run");
        let body = json!({ "worker": "ash", "lease_ms": 60_000 });
        let both = tokio::join!(a.ask("POST", &path, &[], body.clone()), b.ask("POST", &path, &[], body));
        assert_eq!([both.0.status, both.1.status].iter().filter(|status| **status == 200).count(), 1, "{both:?}");
    }
    cluster.agree().await;
    let capacity = a.get("/v1/capacity/ash").await.ok();
    let placed = capacity["placements"].as_array().unwrap().iter();
    let things: std::collections::BTreeSet<&str> = placed.map(|placed| placed["thing"].as_str().unwrap()).collect();
    assert_eq!(things.len(), 12, "{capacity}");
}

#[tokio::test]
#[ignore = "slow: waits for a lease, and for an alert"]
async fn a_member_that_does_not_vote_sees_that_a_vm_with_manual_failover_is_down_and_accepts_its_stop() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--vote=off").with("--host-report=on")).await;
    cluster.all_joined().await;
    let voter = &cluster[0].http;
    let host = &cluster[1].http;
    // This worker stays alive, so only the end of its lease allows the report.
    host.shows("/v1/workers/node-1", |worker| worker["alive"] == true).await;
    let mut tokens = Vec::new();
    for (id, lease_ms) in [("7", 1_000), ("healthy", 600_000)] {
        voter.post(&format!("/v1/vms/{id}"), json!({ "cpus": 1, "memory_mb": 1, "failover": "manual" })).await.ok();
        let request = json!({ "worker": "node-1", "lease_ms": lease_ms, "supervisor": true });
        let granted = voter.post(&format!("/v1/vms/{id}/run"), request).await.ok();
        assert_eq!(granted["failover"], "manual");
        tokens.push(granted["token"].as_u64().unwrap());
    }
    for http in [voter, host] {
        http.shows("/v1/vms/7", |vm| vm["lease"] == "expired" && vm["power"] == "expired").await;
        http.shows("/v1/vms/healthy", |vm| vm["lease"] == "held" && vm["condition"] == "running").await;
        http.shows("/v1/alerts", |list| list["alerts"].to_string().contains("the VM 7 is down")).await;
    }
    let early = json!({ "worker": "node-1", "token": tokens[1] });
    host.ask("DELETE", "/v1/vms/healthy/run", &[], early).await.refused(423, "held");
    assert_eq!(stop(host, "node-1", tokens[0]).await.ok()["released"], true);
    run(host, "oak", 60_000, 0).await.ok();
    host.shows("/v1/vms/7", |vm| vm["lease"] == "held" && vm["host"] == "oak").await;
}

#[tokio::test]
async fn a_member_that_does_not_vote_learns_from_two_reads_that_the_lease_of_a_lock_has_ended() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--vote=off")).await;
    cluster.all_joined().await;
    let other = &cluster[1].http;
    other.shows("/v1/voters", |voters| voters["quorum"] == true).await;
    cluster[0].http.post("/v1/locks/l", json!({ "holder": "ada", "lease_ms": 500 })).await.ok();
    other.shows("/v1/locks/l", |lock| lock["lease"] == "expired").await;
}

#[tokio::test]
async fn a_clone_with_the_same_node_and_name_does_not_get_a_vm_with_manual_failover() {
    let cluster = cluster(1).await;
    let http = &cluster[0].http;
    http.ask("PUT", "/v1/vms/7/failover", &[], json!({ "failover": "manual" })).await.ok();
    let run_on = async |machine: &str| {
        let request = json!({ "worker": "ash", "lease_ms": 100, "supervisor": true, "machine": machine });
        http.post("/v1/vms/7/run", request).await
    };
    run_on("first").await.ok();
    http.shows("/v1/vms/7", |vm| vm["lease"] == "expired").await;
    let refusal = run_on("clone").await.refused(423, "held");
    assert!(refusal.contains("on machine first") && refusal.contains("--token 1`"), "{refusal}");
    run_on("a b").await.refused(422, "bad-vm");
    let heartbeat = json!({ "worker": "ash", "host": "ash", "machine": "clone" });
    assert!(http.post("/v1/vms/7/heartbeat", heartbeat).await.ok()["namesake"].is_string());
    assert!(refusal.contains("on other hardware"), "{refusal}");
    // After a reboot, the host itself goes on, even with one more network card.
    run_on("card-first").await.ok();
}

#[tokio::test]
async fn a_host_with_new_hardware_gets_a_vm_with_automatic_failover_when_the_lease_has_ended() {
    let cluster = cluster(1).await;
    let http = &cluster[0].http;
    let run_on = async |machine: &str| {
        let request = json!({ "worker": "ash", "lease_ms": 60_000, "supervisor": true, "machine": machine });
        http.post("/v1/vms/7/run", request).await
    };
    let old = json!({ "worker": "ash", "lease_ms": 100, "supervisor": true, "machine": "old" });
    http.post("/v1/vms/7/run", old).await.ok();
    http.shows("/v1/vms/7", |vm| vm["host"].is_null() && vm["running_on"] == json!(["ash"])).await;
    let heartbeat = json!({ "worker": "ash", "host": "ash", "machine": "new" });
    assert!(http.post("/v1/vms/7/heartbeat", heartbeat).await.ok()["namesake"].is_null());
    run_on("new").await.ok();
    assert!(run_on("old").await.refused(423, "held").contains("wait until its lease has ended"));
}
