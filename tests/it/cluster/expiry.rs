//! Hosts that do not return, and one that does.

use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Cluster, Http, LIMIT, Launch, Node, eventually, stays, until};

async fn names(http: &Http, path: &str, field: &str) -> Vec<String> {
    let page = http.get(path).await.ok();
    let items = page.get("items").unwrap_or(&page["members"]).as_array().unwrap();
    let mut names = Vec::from_iter(items.iter().map(|item| item[field].as_str().unwrap().to_owned()));
    names.sort();
    names
}

#[tokio::test]
#[ignore = "slow: waits for the expiry"]
async fn an_ephemeral_host_leaves_nothing_behind_and_a_permanent_one_keeps_its_drain() {
    let mut cluster = Cluster::start(1).await;
    for kind in ["--ephemeral", "--vote=off"] {
        cluster.launch(cluster.next("sled").with(kind).with("--expire-after=5s").with("--host-report=on")).await;
    }
    cluster.all_joined().await;
    let stays_here = cluster[0].http.clone();
    for host in [1, 2] {
        let http = &cluster[host].http;
        http.ask("PUT", "/v1/instances/web/web", &[], json!({ "port": 80 })).await.ok();
        http.shows(&format!("/v1/workers/node-{host}"), |worker| worker["alive"] == true).await;
    }
    for words in ["update node-1 --cpus 4", "capacity place node-1 job cpus=1", "capacity set shared cpus=8"] {
        cluster[1].cli(&Vec::from_iter(["worker"].into_iter().chain(words.split(' ')))).await.ok();
    }
    cluster[1].cli(&["worker", "capacity", "place", "shared", "job", "cpus=1"]).await.ok();
    cluster[2].cli(&["worker", "drain", "node-2"]).await.ok();
    stays_here.put("notes/deleted", json!({})).await.ok();
    cluster.agree().await;
    cluster.partition(&[&[0], &[1], &[2]]).await;
    cluster[1].http.put("notes/offline", json!({ "n": 1 })).await.ok();
    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    stays_here.ask("DELETE", "/v1/docs/notes/deleted", &[], Value::Null).await.ok();

    let left_over = async || {
        let shared = stays_here.get("/v1/capacity/shared").await.ok();
        let found = json!({
            "members": names(&stays_here, "/v1/cluster", "name").await,
            "workers": names(&stays_here, "/v1/workers", "id").await,
            "instances": names(&stays_here, "/v1/docs/instances", "id").await,
            "capacity": names(&stays_here, "/v1/capacity", "worker").await,
            "free": shared["free"],
            "alerts": stays_here.get("/v1/alerts").await.ok()["alerts"],
        });
        let wanted = json!({
            "members": ["node-0"], "workers": [], "instances": ["web/node-2/web"], "capacity": ["shared"],
            "free": { "cpus": 7 }, "alerts": [],
        });
        if found == wanted { Ok(()) } else { Err(found.to_string()) }
    };
    until("both hosts have expired", 2 * LIMIT, left_over).await;
    assert_eq!(names(&stays_here, "/v1/instances", "node").await, [""; 0]);

    cluster.heal().await;
    for host in [1, 2] {
        cluster.restart(host).await;
    }
    cluster.all_joined().await;
    let both = ["node-1", "node-2"];
    eventually("the instances", async || names(&stays_here, "/v1/instances", "node").await, |it| *it == both).await;
    eventually("the workers", async || names(&stays_here, "/v1/workers", "id").await, |it| *it == both).await;
    cluster.agree().await;
    for node in cluster.running() {
        assert_eq!(names(&node.http, "/v1/docs/notes", "id").await, ["offline"]);
    }
    assert_eq!(stays_here.get("/v1/workers/node-2").await.ok()["status"], "draining");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_host_gets_neither_the_instances_nor_the_drain_of_one_that_has_left() {
    let mut cluster = Cluster::start(1).await;
    let launch = cluster.next("sled").with("--host-report=on");
    cluster.launch(launch.clone()).await;
    cluster.all_joined().await;
    cluster[1].http.ask("PUT", "/v1/instances/web/web", &[], json!({ "port": 80 })).await.ok();
    cluster[1].http.shows("/v1/workers/node-1", |worker| worker["alive"] == true).await;
    cluster[1].cli(&["worker", "drain", "node-1"]).await.ok();
    cluster[1].cli(&["members", "leave", "--yes"]).await.ok();
    cluster[1].ended(LIMIT).await;
    std::fs::remove_dir_all(&launch.data_dir).unwrap();

    let new = launch.start().await;
    cluster[0].http.shows("/v1/workers/node-1", |worker| worker["state"] == "active").await;
    for http in [&cluster[0].http, &new.http] {
        eventually("no instance", async || names(http, "/v1/docs/instances", "id").await, Vec::is_empty).await;
    }
    stays(Duration::from_secs(2), async || assert!(names(&cluster[0].http, "/v1/instances", "id").await.is_empty()))
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_new_host_with_the_name_of_an_ephemeral_one_has_only_what_it_registers_itself() {
    let mut cluster = Cluster::start(1).await;
    let launch = cluster.next("sled").with("--ephemeral").with("--host-report=on");
    cluster.launch(launch.clone()).await;
    cluster.all_joined().await;
    let register = async |http: &Http, id: &str| {
        http.ask("PUT", &format!("/v1/instances/web/{id}"), &[], json!({ "port": 80 })).await.ok();
    };
    register(&cluster[1].http, "again").await;
    register(&cluster[1].http, "old").await;
    cluster[1].http.shows("/v1/workers/node-1", |worker| worker["alive"] == true).await;
    let worker = async |node: &Node, words: &str| {
        node.cli(&Vec::from_iter(["worker"].into_iter().chain(words.split(' ')))).await.ok();
    };
    for words in ["update node-1 --cpus 4", "capacity place node-1 old cpus=3", "drain node-1"] {
        worker(&cluster[1], words).await;
    }
    cluster.agree().await;
    cluster[1].kill();
    std::fs::remove_dir_all(&launch.data_dir).unwrap();

    let new = launch.start().await;
    new.http.shows("/v1/docs/instances/web/node-1/again", |_| true).await;
    // A boot script does not wait until the cluster has removed the earlier host.
    worker(&new, "register node-1 --cpus 6").await;
    register(&new.http, "again").await;
    let stored = async || names(&cluster[0].http, "/v1/docs/instances", "id").await;
    eventually("one instance", &stored, |ids| ids.len() < 2).await;
    assert_eq!(stored().await, ["web/node-1/again"]);
    new.http.shows("/v1/workers/node-1", |worker| worker["node"] == new.id() && worker["state"] == "active").await;
    for words in ["capacity show node-1", "capacity place node-1 new cpus=6"] {
        worker(&new, words).await;
    }
}

#[tokio::test]
#[ignore = "slow: waits for a confirmation in vain"]
async fn a_host_leaves_only_when_a_permanent_member_has_its_writes() {
    let mut cluster = Cluster::start(1).await;
    for _ in 0..2 {
        cluster.launch(cluster.next("sled").with("--ephemeral")).await;
    }
    cluster.all_joined().await;
    cluster.partition(&[&[0], &[1, 2]]).await;
    cluster[1].http.put("notes/last", json!({ "n": 1 })).await.ok();
    cluster[2].http.shows("/v1/docs/notes/last", |_| true).await;
    let leave = async || cluster[1].cli(&["members", "leave", "--yes"]).await;
    let refused = leave().await;
    assert!(refused.failed(7).contains("no permanent member"), "{refused:?}");

    cluster.heal().await;
    eventually("the departure", leave, |ended| ended.code == Some(0)).await;
    assert_eq!(cluster[0].http.fields("notes/last").await, json!({ "n": 1 }));
}

/// Starts an ephemeral node with a new name, and waits until it has the data of the first one.
async fn start_job(cluster: &Cluster, number: usize) -> Node {
    let launch = Launch::new(cluster.dir(), &format!("job-{number}"), "sled").joining(cluster[0].address());
    let job = launch.with("--ephemeral").with("--expire-after=5s").start().await;
    eventually("the job is ready", async || job.http.get("/readyz").await.status, |status| *status == 200).await;
    job
}

#[tokio::test]
#[ignore = "slow"]
async fn jobs_that_leave_at_once_keep_no_history_and_leave_no_gap_in_it() {
    let cluster = Cluster::start(1).await;
    for number in 0..4 {
        cluster[0].http.put("settings/main", json!({ "version": number })).await.ok();
        let mut job = start_job(&cluster, number).await;
        job.http.put(&format!("results/{number}"), json!({ "ok": true })).await.ok();
        // A question about the past would make the permanent member fetch the job's ops, so only the last job asks.
        if number == 3 {
            assert_eq!(job.http.get("/v1/history/settings/main").await.ok()["items"].as_array().unwrap().len(), 4);
            assert_eq!(job.http.metric("folkmoot_history_bytes").await, 0.0);
        }
        job.http.post("/v1/leave", json!({})).await.ok();
        job.ended(LIMIT).await;
    }
    let versions = cluster[0].http.get("/v1/history/settings/main").await.ok();
    let complete = Vec::from_iter(versions["items"].as_array().unwrap().iter().map(|it| it["complete"] == true));
    assert_eq!(complete, [true; 4], "{versions}");
}

#[tokio::test]
#[ignore = "slow"]
async fn jobs_that_are_killed_at_once_leave_no_gap_in_the_history() {
    let cluster = Cluster::start(1).await;
    for number in 0..6 {
        cluster[0].http.put("settings/main", json!({ "version": number })).await.ok();
        let mut job = start_job(&cluster, number).await;
        job.http.put(&format!("results/{number}?durability=replicas:2"), json!({ "ok": true })).await.ok();
        job.kill();
    }
    let versions = cluster[0].http.get("/v1/history/settings/main").await.ok();
    let complete = Vec::from_iter(versions["items"].as_array().unwrap().iter().map(|it| it["complete"] == true));
    assert_eq!(complete, [true; 6], "{versions}");
}

#[tokio::test]
#[ignore = "slow: waits for the rounds of the clean-up"]
async fn expired_documents_are_freed_although_some_host_has_always_just_ended() {
    let cluster = Cluster::start(1).await;
    let http = &cluster[0].http;
    let schema = json!({ "ttl_delete": true, "fields": { "beat": { "type": "lww", "ttl_ms": 1_000 } } });
    http.ask("PUT", "/v1/schemas/sessions", &[], schema).await.ok();
    for number in 0..80 {
        let mut job = start_job(&cluster, number).await;
        http.shows(&format!("/v1/docs/members/{}", job.id()), |_| true).await;
        job.kill();
        if number == 0 {
            for id in 0..20 {
                http.put(&format!("sessions/{id}"), json!({ "beat": true, "data": "x".repeat(50_000) })).await.ok();
            }
        } else if http.cluster().await["bytes"].as_u64().unwrap() < 500_000 {
            return;
        }
        // This is the pace of the jobs: each ends well before the one before it has expired.
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    panic!("the expired sessions still take their megabyte");
}

#[tokio::test]
#[ignore = "slow: waits until a member is forgotten"]
async fn a_forgotten_host_keeps_its_unsent_writes_aside_and_joins_as_a_new_member() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--ephemeral").with("--expire-after=5s").with("--forget-after=5s")).await;
    cluster.all_joined().await;
    cluster[1].cli(&["incr", "stats/all", "n", "5"]).await.ok();
    cluster.agree().await;
    let http = cluster[0].http.clone();
    let member = format!("/v1/docs/members/{}", cluster[1].id());
    let etag = async || http.get("/v1/docs/stats/all").await.header("etag").to_owned();
    let unfolded = etag().await;
    cluster.partition(&[&[0], &[1]]).await;
    cluster[1].cli(&["incr", "stats/all", "n", "100"]).await.ok();
    eventually("the member is forgotten", async || http.get(&member).await.status, |status| *status == 404).await;
    eventually("its share is folded", etag, |etag| *etag != unfolded).await;

    cluster.heal().await;
    eventually("it is a member again", async || names(&http, "/v1/cluster", "name").await, |it| it.len() == 2).await;
    assert_eq!(http.get(&member).await.status, 404);
    let add = async || cluster[1].cli(&["incr", "stats/all", "n", "1"]).await;
    eventually("it takes writes again", add, |ended| ended.code == Some(0)).await;
    http.shows("/v1/docs/stats/all", |document| document["fields"]["n"] == 6).await;

    // The old store can also be read apart from the cluster.
    cluster[1].kill();
    let log = cluster[1].stderr();
    let file = cluster.dir().join("unsent").display().to_string();
    let store = log.split("are only in ").nth(1).unwrap().split(". ").next().unwrap();
    cluster[0].cli(&["checkpoint", "rescue", store, &file]).await.ok();
    let apart = Launch::new(cluster.dir(), "apart", "sled").with(format!("--restore={file}")).start().await;
    assert_eq!(apart.http.fields("stats/all").await, json!({ "n": 105 }));
}

#[tokio::test]
#[ignore = "slow: waits until a member is forgotten"]
async fn a_forgotten_host_that_restarts_takes_no_write_under_its_old_id() {
    let mut cluster = Cluster::start(1).await;
    cluster.launch(cluster.next("sled").with("--ephemeral").with("--expire-after=5s").with("--forget-after=5s")).await;
    cluster.all_joined().await;
    let http = cluster[0].http.clone();
    let old = cluster[1].id().to_owned();
    cluster[1].kill();
    let member = format!("/v1/docs/members/{old}");
    eventually("the member is forgotten", async || http.get(&member).await.status, |status| *status == 404).await;
    let again = cluster[1].launch.clone().start().await;
    assert_ne!(again.id(), old);
    eventually("it is ready", async || again.http.get("/readyz").await.status, |status| *status == 200).await;
    again.http.put("notes/first", json!({ "n": 1 })).await.ok();
    http.shows("/v1/docs/notes/first", |document| document["fields"]["n"] == 1).await;
}
