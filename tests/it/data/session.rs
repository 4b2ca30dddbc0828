//! A session never reads an older state than before. These tests use clock tokens at several nodes, receipts for
//! several disks, and watches that resume.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use folkmoot_core::clock::ReplicaId;
use folkmoot_node::SessionToken;
use serde_json::{Value, json};

use crate::harness::conflict::merge;
use crate::harness::{Cluster, Events, Http, Reply, eventually};

#[tokio::test]
async fn a_session_reads_its_own_writes_at_another_node() {
    let cluster = Cluster::start(3).await;
    let mut clock = String::new();
    for n in 0..200 {
        let here = &cluster[n % 3].http;
        let there = &cluster[(n + 1) % 3].http;
        let path = format!("/v1/docs/machines/vm-{}", n % 20);
        // This write does not wait for the disk. So the answer arrives before the other nodes can have the write.
        let put = format!("{path}?durability=memory");
        let wrote = here.ask("PUT", &put, &[("folkmoot-clock", &clock)], json!({ "n": n })).await;
        wrote.ok();
        clock = wrote.header("folkmoot-clock").to_owned();
        assert!(clock.len() < 4096);
        let read = there.ask("GET", &path, &[("folkmoot-clock", &clock)], Value::Null).await;
        assert_eq!(read.ok()["fields"], json!({ "n": n }), "stale after {n}");
        clock = read.header("folkmoot-clock").to_owned();
    }
}

#[tokio::test]
async fn a_node_that_is_behind_a_session_refuses_its_requests() {
    let cluster = Cluster::start(2).await;
    cluster.partition(&[&[0], &[1]]).await;
    let wrote = cluster[0].http.put("machines/vm-1", json!({ "n": 1 })).await;
    let clock = wrote.header("folkmoot-clock").to_owned();
    let start = Instant::now();
    let read = async |more: &str| {
        let path = format!("/v1/docs/machines/vm-1{more}");
        cluster[1].http.ask("GET", &path, &[("folkmoot-clock", &clock)], Value::Null).await
    };
    let behind = read("").await;
    let waited = start.elapsed();
    assert!(behind.refused(503, "behind").contains("consistency=local") && behind.header("retry-after") == "1");
    assert_eq!(behind.header("folkmoot-clock"), clock, "the answer returns the token of the session unchanged");
    assert!(behind.refused(503, "behind").contains("after 2000 ms"), "{behind:?}");
    assert!(waited >= Duration::from_millis(1_900), "{waited:?}");
    read("?consistency=local").await.refused(404, "not-found");
    let path = "/v1/docs/machines/vm-2?wait_ms=0";
    let put = cluster[1].http.ask("PUT", path, &[("folkmoot-clock", &clock)], json!({})).await;
    put.refused(503, "behind");
    cluster[1].http.get("/v1/docs/machines/vm-2").await.refused(404, "not-found");
    cluster.heal().await;
    cluster.agree().await;
    read("").await.ok();
}

#[tokio::test]
async fn the_clock_of_an_export_or_a_refusal_covers_what_it_shows() {
    let cluster = Cluster::start(2).await;
    cluster.partition(&[&[0], &[1]]).await;
    let here = &cluster[0].http;
    here.ask("PUT", "/v1/schemas/seats", &[], json!({ "fields": { "owner": { "type": "fww" } } })).await.ok();
    here.put("seats/1", json!({ "owner": "ada" })).await.ok();
    let export = here.get("/v1/export").await;
    let merge_patch = [("content-type", "application/merge-patch+json")];
    let refusal = here.ask("PATCH", "/v1/docs/seats/1", &merge_patch, json!({ "owner": "bob" })).await;
    assert_eq!((export.status, refusal.status), (200, 422));
    for answer in [export, refusal] {
        let clock = [("folkmoot-clock", answer.header("folkmoot-clock"))];
        cluster[1].http.ask("GET", "/v1/docs/seats/1?wait_ms=0", &clock, Value::Null).await.refused(503, "behind");
    }
}

#[tokio::test]
async fn a_command_can_follow_the_advice_of_a_node_that_is_behind() {
    let cluster = Cluster::start(2).await;
    cluster.partition(&[&[0], &[1]]).await;
    let wrote = cluster[0].http.put("notes/a", json!({})).await;
    let put = ["put", "notes/b", "{}", "--clock", wrote.header("folkmoot-clock")];
    let ended = cluster[1].cli(&put).await;
    let advice = ended.failed(1);
    assert!(!advice.contains("wait_ms") && !advice.contains("consistency"), "{advice}");
    assert!(advice.contains("`--api`") && advice.contains("leave out `--clock`"), "{advice}");
    cluster[1].cli(&[&put[..], &["--api", cluster[0].http.base.as_str()]].concat()).await.ok();
    cluster[1].cli(&put[..3]).await.ok();
}

#[tokio::test]
async fn a_receipt_for_two_replicas_means_two_disks() {
    let mut cluster = Cluster::start(2).await;
    let replicated = async |http: &Http, id: &str| {
        http.ask("PUT", &format!("/v1/docs/machines/{id}?durability=replicas:2"), &[], json!({ "n": 1 })).await
    };
    for n in 0..20 {
        assert_eq!(replicated(&cluster[0].http, &format!("vm-{n}")).await.ok()["durability"], "replicas:2");
    }
    // Both processes are killed at once. The data of the writer is lost for good.
    cluster[0].kill();
    cluster[1].kill();
    cluster[1].launch.join.clear();
    cluster.restart(1).await;
    assert_eq!(cluster[1].http.list("machines").await.len(), 20);
}

#[tokio::test]
async fn a_watch_resumes_without_loss_across_disconnects_and_shows_what_other_nodes_write() {
    let cluster = Cluster::start(2).await;
    let watched = &cluster[0].http;
    let mut events = Events::open(watched, "/v1/watch?prefix=machines/", None).await;
    let ready = events.next().await;
    assert_eq!(ready.name, "ready");
    let mut last = ready.id;
    let mut seen = BTreeMap::new();
    for round in 0..5 {
        // Write at both nodes while nobody listens. Some of the documents are not watched.
        drop(events);
        for n in 0..20 {
            let id = format!("machines/r{round}-{n}");
            cluster[n % 2].http.put(&id, json!({ "n": n })).await.ok();
            cluster[n % 2].http.put(&format!("chores/r{round}-{n}"), json!({})).await.ok();
        }
        cluster[1].http.delete(&format!("machines/r{round}-1")).await.ok();
        events = Events::open(watched, "/v1/watch?prefix=machines/", Some(&last)).await;
        assert_eq!(events.next().await.name, "ready");
        while seen.len() < (round + 1) * 20 || seen[&format!("r{round}-1")] != Value::Null {
            let event = events.next().await;
            assert_eq!(event.data["collection"], "machines");
            assert_eq!(event.name == "delete", event.data["fields"].is_null(), "{event:?}");
            seen.insert(event.data["id"].as_str().unwrap().to_owned(), event.data["fields"].clone());
            last = event.id;
        }
    }
    for (id, fields) in seen {
        let n: usize = id.split('-').nth(1).unwrap().parse().unwrap();
        assert_eq!(fields, if n == 1 { Value::Null } else { json!({ "n": n }) });
    }
}

#[tokio::test]
async fn a_watch_refuses_a_position_of_another_node_or_an_earlier_run() {
    let mut cluster = Cluster::start(2).await;
    let position = Events::open(&cluster[0].http, "/v1/watch", None).await.next().await.id;
    let resume = async |http: &Http| http.ask("GET", "/v1/watch", &[("last-event-id", &position)], Value::Null).await;
    let detail = resume(&cluster[1].http).await.refused(410, "position-expired");
    assert!(detail.contains("then list"), "it says how to resync: {detail}");
    cluster[0].stop().await;
    cluster.restart(0).await;
    resume(&cluster[0].http).await.refused(410, "position-expired");
    let nonsense = cluster[0].http.get("/v1/watch?since=nonsense").await;
    assert_eq!(nonsense.status, 400);
}

#[tokio::test]
async fn sigterm_is_not_held_up_by_an_open_watch() {
    let mut cluster = Cluster::start(1).await;
    let mut events = Events::open(&cluster[0].http, "/v1/watch", None).await;
    events.next().await;
    cluster[0].stop().await;
    // The node logs this warning if it has waited in vain for a request to end.
    assert!(!cluster[0].stderr().contains("requests were still running"), "{}", cluster[0].stderr());
}

#[tokio::test]
async fn a_full_clock_keeps_the_latest_write_and_says_what_it_dropped() {
    let cluster = Cluster::start(2).await;
    let mut full = SessionToken::default();
    for n in 0..350_u16 {
        let id = std::array::from_fn(|at| n.to_le_bytes()[at % 2]);
        full.merge(&SessionToken::of_write(ReplicaId::from_bytes(&id).key(), 1));
    }
    let full = full.to_string();
    cluster.partition(&[&[0], &[1]]).await;
    // One request has a receipt, and the other has none.
    for (method, path, body) in [
        ("PUT", "docs/notes/a", json!({ "n": 1 })),
        ("POST", "import", json!({ "documents": [{ "collection": "notes", "id": "b", "fields": { "n": 1 } }] })),
    ] {
        let path = format!("/v1/{path}?consistency=local");
        let wrote = cluster[0].http.ask(method, &path, &[("folkmoot-clock", &full)], body).await;
        wrote.ok();
        assert_eq!(wrote.header("folkmoot-clock-dropped"), "writes", "{path}");
        let clock = [("folkmoot-clock", wrote.header("folkmoot-clock"))];
        for (node, missing) in [(0, "of 349 replicas"), (1, "of 350 replicas")] {
            let read = cluster[node].http.ask("GET", "/v1/docs/notes/a?wait_ms=0", &clock, Value::Null).await;
            assert!(read.refused(503, "behind").contains(missing), "{path}");
        }
    }
}

#[tokio::test]
async fn the_clock_of_a_write_that_changed_nothing_covers_the_value() {
    let cluster = Cluster::start(2).await;
    cluster.partition(&[&[0], &[1]]).await;
    cluster[0].http.put("notes/a", json!({ "n": 1 })).await.ok();
    let again = cluster[0].http.put("notes/a", json!({ "n": 1 })).await;
    let clock = [("folkmoot-clock", again.header("folkmoot-clock"))];
    let read = cluster[1].http.ask("GET", "/v1/docs/notes/a?wait_ms=0", &clock, Value::Null).await;
    assert!(read.refused(503, "behind").contains("of 1 replicas"));
}

#[tokio::test]
async fn a_session_covers_the_part_of_a_write_that_another_writer_has_made_already() {
    let cluster = Cluster::start(3).await;
    for name in ["a/put", "a/deleted"] {
        cluster[0].http.put(name, json!({ "x": 0 })).await.ok();
    }
    cluster.agree().await;
    // The third node gets the writes of the second at once, and those of the first a second later.
    cluster[2].http.ask("POST", "/v1/chaos/block", &[], json!({ "peers": [cluster[0].id()] })).await.ok();
    let read = async |name: &str, clock: &str| {
        let path = format!("/v1/docs/{name}?wait_ms=20000");
        cluster[2].http.ask("GET", &path, &[("folkmoot-clock", clock)], Value::Null).await
    };
    merge(&cluster[0].http, "a/put", json!({ "x": 1 })).await;
    eventually("the patch arrives", async || cluster[1].http.fields("a/put").await, |fields| fields["x"] == 1).await;
    let wrote = cluster[1].http.put("a/put", json!({ "x": 1, "y": 2 })).await;
    assert_eq!(read("a/put", wrote.header("folkmoot-clock")).await.ok()["fields"], json!({ "x": 1, "y": 2 }));

    let path = "/v1/docs/a/deleted";
    cluster[0].http.ask("DELETE", path, &[], Value::Null).await.ok();
    eventually("the deletion arrives", async || cluster[1].http.get(path).await.status, |status| *status == 404).await;
    let again = cluster[1].http.ask("DELETE", path, &[], Value::Null).await;
    read("a/deleted", again.header("folkmoot-clock")).await.refused(404, "not-found");
}

/// Asks for a document as a session does, and keeps the clock of the answer.
async fn read_in_session(http: &Http, name: &str, clock: &mut String) -> Reply {
    let read = http.ask("GET", &format!("/v1/docs/{name}"), &[("folkmoot-clock", clock)], Value::Null).await;
    read.header("folkmoot-clock").clone_into(clock);
    read
}

#[tokio::test]
async fn a_node_that_restarts_while_it_is_cut_off_serves_only_its_own_sessions() {
    let mut cluster = Cluster::start(2).await;
    cluster[0].http.put("notes/a", json!({ "n": 1 })).await.ok();
    cluster.agree().await;
    let mut own = cluster[0].http.get("/v1/docs/notes/a").await.header("folkmoot-clock").to_owned();
    let mut foreign = own.clone();
    read_in_session(&cluster[1].http, "notes/a", &mut foreign).await.ok();
    cluster[1].stop().await;
    cluster[0].stop().await;
    cluster.restart(0).await;
    let http = &cluster[0].http;

    let mut new = http.get("/v1/docs/notes/a").await.header("folkmoot-clock").to_owned();
    read_in_session(http, "notes/a?wait_ms=0", &mut new).await.ok();
    // Its disk could be a copy, so it first tries to reach the member.
    assert_eq!(read_in_session(http, "notes/a?wait_ms=5000", &mut own).await.ok()["fields"], json!({ "n": 1 }));
    read_in_session(http, "notes/a?wait_ms=0", &mut own).await.ok();
    let refused = read_in_session(http, "notes/a?wait_ms=0", &mut foreign).await;
    assert!(refused.refused(503, "behind").contains("since its start"), "{refused:?}");
}

#[tokio::test]
async fn a_holder_keeps_and_ends_its_leases_at_a_node_that_is_behind_its_session() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    http.post("/v1/vms/7", json!({ "cpus": 1, "memory_mb": 64 })).await.ok();
    http.post("/v1/tasks/7", json!({ "queue": "jobs" })).await.ok();
    let worker = json!({ "worker": "ash", "lease_ms": 30_000 });
    let vm = http.post("/v1/vms/7/run", worker.clone()).await.ok()["token"].clone();
    let task = http.post("/v1/tasks/7/claim", worker).await.ok()["token"].clone();
    let lock = http.post("/v1/locks/7", json!({ "holder": "ash", "lease_ms": 30_000 })).await.ok()["token"].clone();

    let ahead = SessionToken::of_write(7, 7).to_string();
    let session = [("folkmoot-clock", ahead.as_str())];
    http.ask("GET", "/v1/vms/7?wait_ms=0", &session, Value::Null).await.refused(503, "behind");
    for (method, path, body) in [
        ("PUT", "/v1/vms/7/run", json!({ "token": vm })),
        ("POST", "/v1/vms/7/heartbeat", json!({ "worker": "ash", "host": "ash" })),
        ("DELETE", "/v1/vms/7/run", json!({ "worker": "ash", "token": vm })),
        ("PUT", "/v1/tasks/7/claim", json!({ "token": task })),
        ("POST", "/v1/tasks/7/complete", json!({ "token": task, "result": 1 })),
        ("PUT", "/v1/locks/7", json!({ "token": lock })),
        ("DELETE", "/v1/locks/7", json!({ "token": lock })),
    ] {
        let answer = http.ask(method, path, &session, body).await;
        assert_eq!(answer.status, 200, "{method} {path}: {answer:?}");
    }
}
